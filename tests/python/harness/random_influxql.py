"""Generates points and InfluxQL queries for the comparison with InfluxDB 1.

The generator avoids the differences that docs/reference/influxql.md lists; comments mark each
place. The points span the night in which Europe changed to summer time in 2024.
"""

import datetime
import random

HOUR = 3600
START = 1_711_756_800  # 2024-03-30T00:00:00Z
END = START + 72 * HOUR
SERIES = ["device_id=d1,site=north", "device_id=d2,site=north", "device_id=d3,site=south"]
SERIES += ["device_id=d.4"]
NUMBERS = {"power": ["watts", "pulses", "level"], "climate": ["celsius", "humidity", "level"]}
AGGREGATES = ["count", "sum", "mean", "median", "spread", "stddev"]
SELECTORS = ["first", "last", "min", "max"]
FILLS = ["", "fill(null)", "fill(none)", "fill(0)", "fill(-1.5)", "fill(previous)", "fill(linear)"]
TAG_CONDITIONS = [
    "\"device_id\"::tag = 'd1'",
    "device_id != 'd2'",
    "site <> 'south'",
    "site = ''",
    "site = 'north'",
    "rack != 'r1'",
    r"device_id =~ /^(d1|d\.4)$/",
    "device_id =~ /^d3$/",
    "device_id =~ /[12]/",
    "site !~ /^n/",
    "site =~ /.*/",
    "(\"site\" = 'south' OR device_id = 'd1')",
]
FIELD_CONDITIONS = {
    "power": ["watts > 0", '"level"::field <= 2', "(watts * 2 < 900 OR site = 'south')"],
    "climate": ["celsius >= 10.5", "state = 'on'", "ok = true", "state !~ /^of/", "level != 3"],
}


def lines(seed):
    """Returns line protocol in seconds. No two points of a measurement have the same time.

    `power` has a point every 15 minutes. `climate` has gaps of hours, and sparse fields.
    """
    rng, result = random.Random(seed), []
    for index, series in enumerate(SERIES):
        pulses = 0
        for step, slot in enumerate(range(START, END, 900)):
            time = slot + 7 * index + 60 * rng.randrange(5)
            pulses = rng.randrange(50) if rng.random() < 0.02 else pulses + rng.randrange(1, 99)
            level = 2 if step % 4 else rng.randrange(5)
            fields = f"watts={rng.uniform(-200, 900):.3f},pulses={pulses}i,level={level}i"
            result.append(f"power,{series} {fields} {time}")
            fields = [
                f"celsius={rng.uniform(-5, 30):.4f}",
                f"humidity={rng.randrange(100)}i",
                f"level={rng.randrange(5)}i",
                f'state="{rng.choice(["on", "off", "idle"])}"',
                f"ok={rng.choice(['true', 'false'])}",
            ]
            fields = [field for field in fields if rng.random() < 0.7]
            if fields and (step // 10 + index // 3) % 3:
                result.append(f"climate,{series} {','.join(fields)} {time}")
    return "\n".join(result)


class Generator:
    """Each `*_query` method returns a statement of one family."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.pick = self.rng.choice
        self.table = None

    def queries(self, count):
        families = [getattr(self, name) for name in sorted(dir(self)) if name.endswith("_query")]
        families += [self.bucket_query, self.transform_query, self.nested_query]
        result = []
        for index in range(count):
            self.table = self.pick(list(NUMBERS))
            result.append(" ".join(families[index % len(families)]().split()))
        return result

    def maybe(self, *options):
        return self.pick(options) if self.rng.random() < 0.4 else ""

    def field(self):
        return self.pick(["{}", '"{}"']).format(self.pick(NUMBERS[self.table]))

    def call(self):
        if self.rng.random() < 0.12:
            return f"percentile({self.field()}, {self.pick([50, 90, 95, 99.9])})"
        return f"{self.pick(AGGREGATES + SELECTORS)}({self.field()})"

    def time(self, seconds):
        text = datetime.datetime.fromtimestamp(seconds, datetime.UTC).strftime("%FT%TZ")
        forms = [f"{seconds}000ms", f"'{text}'", f"{seconds + HOUR}s - 1h", seconds * 10**9]
        return self.pick(forms)

    def range(self, hours=(10, 16)):
        start = START + self.rng.randrange(2, 14) * HOUR + self.pick([0, 0, 1234])
        end = start + self.rng.randrange(*hours) * HOUR
        lower, upper = self.pick([">", ">=", ">="]), self.pick(["<", "<="])
        return f"time {lower} {self.time(start)} AND time {upper} {self.time(end)}"

    def where(self, hours=(10, 16), fields=True):
        conditions = [self.maybe(*TAG_CONDITIONS), self.range(hours)]
        if fields and self.rng.random() < 0.25:
            conditions.append(self.pick(FIELD_CONDITIONS[self.table]))
        return "WHERE " + " AND ".join(filter(None, conditions))

    def tags(self):
        return self.pick(["", "", "device_id", '"site"::tag', "*", "site, rack", "/^dev/"])

    def interval(self):
        width = self.pick(["20m", "1h", "90m", "2h", "1h30m", "3600000ms"])
        return f"time({width}{self.maybe(', 15m', ', -10m')})"

    def fill(self, tags):
        # InfluxDB carries the previous value over from one series to the next.
        return self.pick([fill for fill in FILLS if not (tags and "previous" in fill)])

    def page(self):
        return self.maybe("LIMIT 3", "LIMIT 4 OFFSET 2")

    def order(self):
        return self.maybe("ORDER BY time DESC", "ORDER BY time ASC", "ORDER BY DESC")

    def raw_query(self):
        # InfluxDB 1.6 does not change the sign of an integer in abs().
        a, b, real = self.field(), self.field(), NUMBERS[self.table][0]
        columns = self.pick(
            [
                "*",
                "*::field",
                "/l/",
                a,
                f"{a}, device_id, missing",
                f"{a} AS x, {b}, site",
                f"{a} * 2 + {b}, {a} / 0",
                f"abs({real} - 20), round({b} / 3), -{a}, level % 2",
            ]
        )
        source = self.pick([self.table, f'"autogen"."{self.table}"', "/^(power|climate)$/"])
        tail = f"{self.order()} {self.page()}"
        return f"SELECT {columns} FROM {source} {self.where()} {group_by(self.tags())} {tail}"

    def math(self, argument):
        # InfluxDB cannot encode an infinite result, so no logarithm gets a zero.
        return self.pick(
            [
                f"{self.pick(['sin', 'cos', 'atan', 'sqrt', 'floor', 'ceil'])}({argument})",
                f"{self.pick(['asin', 'acos', 'tan', 'exp'])}({argument} / 9999.5)",
                f"{self.pick(['ln', 'log2', 'log10'])}({argument} + 0.00001)",
                f"log({argument} + 0.00001, 3)",
                f"pow({argument}, {self.pick([2, 0.5, 3])})",
                f"atan2(7, {argument})",
            ]
        )

    def math_query(self):
        field, tags = self.field(), self.tags()
        source = f"FROM {self.table} {self.where()}"
        buckets = f"{group_by(self.interval(), tags)} {self.fill(tags)}"
        # In a condition, InfluxDB rejects log() and finds only fields that are whole arguments.
        test = self.pick(
            ["sin({})", "sqrt({})", "ln({})", "log10({})", "pow({}, 2)", "atan2({}, 3)"]
        )
        # InfluxDB passes NaN on from a subquery, and would truncate `sqrt(…) + 1` there.
        inner = f"SELECT sqrt({field}) + 0.5 AS x {source} AND {field} > 0"
        return self.pick(
            [
                f"SELECT {self.math(field)}, {self.math(self.field())} * 2 {source}",
                f"SELECT {self.math(f'mean({field})')} {source} {buckets}",
                f"SELECT {self.pick(['sin(*)', 'pow(*, 2)', 'sqrt(max(*))'])} {source}",
                f"SELECT count({field}) FROM {self.table} WHERE {test.format(field)} > 0.001",
                f"SELECT {self.math('max(x)')} FROM ({inner}) WHERE x > 1",
                f"SELECT level & 3, level | 8, level ^ 1 {source} AND level / 2 & 1 = 1",
            ]
        )

    def listing_query(self):
        # InfluxDB applies a time range to whole shards, so there is none.
        source = self.pick(["", f"FROM {self.table}", "FROM /^(power|climate)$/"])
        condition = self.pick(["site = 'north'", "device_id !~ /1/", "site != 'north'"])
        where = self.maybe(f"WHERE {condition}")
        counted = self.pick(["SERIES", "MEASUREMENT", "TAG KEY", "FIELD KEY"])
        # InfluxDB's exact counts cover the default retention policy only.
        counts = f"EXACT CARDINALITY FROM climate {{}} {where} {self.maybe('GROUP BY site')}"
        return self.pick(
            [
                f"SHOW SERIES {source} {where} {self.maybe('LIMIT 3')}",
                f"SHOW {counted} {counts.format('')}",
                f"SHOW TAG VALUES {counts.format('WITH KEY =~ /e/')}",
            ]
        )

    def total_query(self):
        columns = self.pick(
            [
                self.call(),
                f"{self.call()}, {self.call()}, {self.call()}",
                "mean(*)",
                "last(*)",
                "count(/l/) AS n",
                f"count(distinct({self.field()})), mean(missing)",
                f"last({self.field()}) * 100 / max({self.field()})",
            ]
        )
        source = self.pick([self.table, self.table, "power, climate"])
        return f"SELECT {columns} FROM {source} {self.where()} {group_by(self.tags())}"

    def selector_query(self):
        field = self.field()
        # Which of several equal values is the percentile depends on an unstable sort.
        percentile = f"percentile({NUMBERS[self.table][0]}, 75)"
        selector = self.pick([f"{name}({field})" for name in SELECTORS] + [percentile])
        others = self.pick(["", ", device_id", f", {self.field()}, site"])
        groups = group_by(self.maybe("time(2h)"), self.tags())
        return f"SELECT {selector}{others} FROM {self.table} {self.where()} {groups}"

    def bucket_query(self):
        a, b, tags = self.call(), self.call(), self.tags()
        columns = self.pick([a, a, f"{a} * 8 AS x", f"{a}, {b}", f"round({a} - {b})", "max(*)"])
        if self.table == "climate" and self.rng.random() < 0.15:
            columns = "last(state), first(ok)"
        fill = self.fill(tags)
        # InfluxDB applies LIMIT to each function separately.
        page = self.page() if fill != "fill(none)" or columns == a else ""
        # Its SLIMIT also counts series that have no points in the range.
        series = self.maybe("SLIMIT 2", "SLIMIT 1 SOFFSET 1") if tags == "device_id" else ""
        where = f"WHERE {self.range()}" if series else self.where()
        groups = group_by(self.interval(), tags)
        tail = f"{fill} {self.order()} {page} {series}"
        return f"SELECT {columns} FROM {self.table} {where} {groups} {tail}"

    def transform(self, argument):
        return self.pick(
            [
                f"derivative({argument}{self.maybe(', 1s', ', 1h')})",
                f"difference({argument})",
                f"non_negative_derivative({argument}, 1m)",
                f"non_negative_difference({argument})",
                f"moving_average({argument}, 3)",
                f"cumulative_sum({argument})",
                f"elapsed({argument}, 1s)",
            ]
        )

    def transform_query(self):
        tags = self.tags()
        if self.rng.random() < 0.3:
            columns, groups = self.transform(self.field()), group_by(tags)
        else:
            columns = self.transform(self.call()) + self.maybe(" * 8", f", {self.call()}")
            groups = f"{group_by(self.interval(), tags)} {self.fill(tags)}"
        return f"SELECT {columns} FROM {self.table} {self.where()} {groups} {self.order()}"

    def ranking_query(self):
        field, name = self.field(), self.pick(["top", "bottom"])
        columns = self.pick(
            [
                f"{name}({field}, 3)",
                f"{name}({field}, 2), site",
                f"{name}({field}, device_id, 2)",
                "distinct(level)",
                "DISTINCT level",
            ]
        )
        groups = group_by(self.maybe("time(4h)"), self.maybe("site"))
        return f"SELECT {columns} FROM {self.table} {self.where()} {groups}"

    def energy_query(self):
        # One level is the most frequent in each series. InfluxDB misplaces the last bucket of all
        # but one series, and truncates integers between buckets.
        self.table, unit = "power", self.maybe(", 1h", ", 1m")
        columns, groups = self.pick(
            [
                (f"integral({self.field()}{unit})", ""),
                (f"integral(watts{unit})", "GROUP BY time(2h, 15m)"),
                (f"integral(watts{unit})", "GROUP BY time(4m)"),
                ("integral(watts) / 3600000", "GROUP BY time(3h)"),
                ("mode(level), mean(watts)", group_by(self.tags())),
            ]
        )
        return f"SELECT {columns} FROM power {self.where(fields=False)} {groups}"

    def zone_query(self):
        zone = self.pick(["Europe/Berlin", "Europe/London", "America/New_York", "Asia/Kolkata"])
        tags, width = self.tags(), self.pick(["1d", "1d", "1h", "6h", "1w"])
        where, groups = self.where(hours=(40, 56)), group_by(f"time({width})", tags)
        head = f"SELECT {self.call()} FROM {self.table} {where} {groups}"
        return f"{head} {self.fill(tags)} tz('{zone}')"

    def nested_query(self):
        table, field, call, where = self.table, self.field(), self.call(), self.where()
        outer = self.pick([*AGGREGATES, "min", "max"])
        fill = self.pick(["", "fill(none)", "fill(0)"])
        means = f"SELECT mean({field}) AS x FROM {table}"
        zone, days = "tz('Europe/Berlin')", self.range(hours=(40, 56))
        return self.pick(
            [
                f"SELECT {outer}(x) FROM (SELECT {call} AS x FROM {table} {where} GROUP BY *)",
                f"SELECT {outer}(x) FROM ({means} GROUP BY time(30m), device_id)"
                f" WHERE {self.range()} GROUP BY time(2h) {fill}",
                # InfluxDB does not merge series that a subquery has filled.
                f"SELECT {outer}(x) FROM ({means} GROUP BY time(30m), site {fill})"
                f" WHERE {self.range()} GROUP BY time(2h), site {fill}",
                f"SELECT difference({outer}(x)) FROM ({means} GROUP BY time(30m))"
                f" WHERE {self.range()} GROUP BY time(1h) {fill}",
                f"SELECT {outer}(x) FROM ({means} GROUP BY device_id)"
                f" WHERE {self.range()} GROUP BY time(1h), site",
                f"SELECT {outer}(x), {self.pick(SELECTORS)}(x) FROM"
                f" (SELECT {field} * 2 AS x FROM {table} {where}) WHERE x > 1 GROUP BY device_id",
                f"SELECT sum(x) FROM (SELECT non_negative_derivative(max({field}), 1s) AS x"
                f" FROM {table} GROUP BY time(1h), *) WHERE {self.range()} GROUP BY time(1h)",
                f"SELECT x / 2, device_id FROM ({means} {where} GROUP BY time(1h), *)"
                f" WHERE x > 0 GROUP BY device_id {self.order()} {self.page()}",
                f"SELECT top(x, device_id, 2) FROM (SELECT mean({NUMBERS[table][0]}) AS x"
                f" FROM {table} {where} GROUP BY device_id)",
                f"SELECT mean(x) - mean(y) FROM ({means} WHERE site = 'north'), (SELECT"
                f" max({field}) AS y FROM {table}) WHERE {self.range()} GROUP BY time(2h) {fill}",
                f"SELECT sum(integral) FROM (SELECT integral(x) / 3600000 FROM ({means}"
                f" WHERE {days} GROUP BY time(20m) fill(0) {zone})"
                f" WHERE {days} GROUP BY time(1d) {zone})",
            ]
        )


def group_by(*dimensions):
    listed = ", ".join(filter(None, dimensions))
    return f"GROUP BY {listed}" if listed else ""
