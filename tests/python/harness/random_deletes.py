"""Generates InfluxQL deletes, and the data on which they are compared with InfluxDB 1."""

import random
from dataclasses import dataclass

# The values of each tag of each measurement. None is a series without the tag.
TAGS = {
    "cpu": {"host": ["web1", "web2", "007", "7", None], "site": ["eu", "host", None]},
    "mem": {"host": ["web1", "db&1", "wéb1", None]},
    "t": {"device_id": ["a", "007", "7"]},
}
TIMES = (1, 3, 5)
VALUES = ["web1", "web2", "007", "7", "eu", "a", "host", "db&1", "absent", ""]
PATTERNS = [
    "web",
    "^web1$",
    "^(7|a|eu)$",
    ".*",
    ".+",
    "^$",
    r"\d",
    r"\bb",
    "[e&&b]",
    "(?i)^W",
    "x?",
]
# `v` and `status` are fields.
MISTAKES = [
    '"{tag}" {op} "web1"',
    "{tag} {op} web1",
    '{tag} {op} "status"',
    "host {op} site",
    "'{tag}' {op} 'web1'",
    "'{tag}' {op} \"web1\"",
    "'{tag}' {match} /web/",
    "{tag} {op} 007",
    "{tag} {op} true",
    "{tag} {op} /web/",
    "{tag} {match} 'web'",
    r"{tag} {op} 'web\1'",
    "{tag} > 'b'",
    "{tag}::field {op} 'web1'",
    "{tag}",
    "hots {op} 'web1'",
    "hots {op} ''",
    "HOST {op} 'web1'",
    "hots {match} /.*/",
    "hots::tag {op} ''",
    "v > 0",
    "v {op} 1",
    "abs(v) {op} 1",
    "status {op} 'ok'",
    "status {match} /o/",
    "time != 3",
    "(time = 3 AND 1 = 1 OR {tag} = 'a')",
    "time < '2026-01-01T00:00:00'",
    'time < "2026-01-01"',
]


def lines():
    """Returns the points. The field `v` identifies each."""
    keys = []
    for measurement, tags in TAGS.items():
        series = [measurement]
        for tag, values in tags.items():
            series = [f"{key},{tag}={v}" if v else key for key in series for v in values]
        keys += series
    points = [(key, time) for key in keys for time in TIMES]
    return "\n".join(f'{key} v={i},status="ok" {time}' for i, (key, time) in enumerate(points))


@dataclass
class Delete:
    text: str
    is_valid: bool


class Generator:
    def __init__(self, seed):
        self.random = random.Random(seed)

    def delete(self):
        """Returns a statement. About half of them have one mistake."""
        choice = self.random.choice
        verb = choice(["DELETE", "DROP SERIES"])
        source, measurements = choice(
            [
                ("", list(TAGS)),
                ("FROM cpu", ["cpu"]),
                ('FROM "t"', ["t"]),
                ("FROM mem, t", ["mem", "t"]),
                ("FROM /^(cpu|mem)$/", ["cpu", "mem"]),
                ("FROM /m/", ["mem"]),
            ]
        )
        tags = sorted({tag for measurement in measurements for tag in TAGS[measurement]})
        terms = [self.comparison(choice(tags)) for _ in range(choice([1, 1, 2, 3]))]
        if verb == "DELETE" and self.random.random() < 0.5:
            terms.append(self.time_bound())

        is_valid = self.random.random() < 0.5
        kind = self.random.random()
        if not is_valid and kind < 0.1:
            source = choice(["FROM cpu, cpuu", "FROM CPU", "FROM 'cpu'", "FROM autogen.cpu"])
        elif not is_valid and kind < 0.3 and verb == "DROP SERIES":
            terms.append(self.time_bound())
        elif not is_valid:
            operators = {"op": choice(["=", "!="]), "match": choice(["=~", "!~"])}
            terms.append(choice(MISTAKES).format(tag=choice(tags), **operators))

        self.random.shuffle(terms)
        condition = terms.pop()
        for term in terms:
            condition = choice(["{}", "({})"]).format(f"{condition} {choice(['AND', 'OR'])} {term}")
        condition = choice(["{}", "{}", "{}", "1 = 1 AND ({})"]).format(condition)
        return Delete(f"{verb} {source} WHERE {condition}", is_valid)

    def comparison(self, tag):
        choice = self.random.choice
        name = choice([tag, f'"{tag}"', f'"{tag}"::tag'])
        equality = f"{name} {choice(['=', '=', '!=', '<>'])} '{choice(VALUES)}'"
        match = f"{name} {choice(['=~', '!~'])} /{choice(PATTERNS)}/"
        return choice([equality] * 4 + [match] * 4 + [f"'{choice(VALUES)}' = {name}"])

    def time_bound(self):
        time = self.random.choice(["3", "4ns", "'1970-01-01T00:00:00.000000003Z'", "now() - 1h"])
        return f"time {self.random.choice(['<', '<=', '=', '>', '>='])} {time}"
