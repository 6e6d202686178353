"""Generates random deterministic SQL statements that alluvium and DuckDB interpret identically.

A statement is a chain of WITH queries. Every step consumes and produces rows with `COLUMNS`, so
steps can be combined in any order and any step can be removed to shrink a failing statement. Steps
that truncate their input order by all columns. Floats are multiples of 0.5, so their sums are exact
in any order.
"""

import duckdb

COLUMNS = ["device_id", "os", "time", "n", "v"]
ALL_COLUMNS = ", ".join(COLUMNS)
CONSTANTS = {
    "device_id": "'d1'",
    "os": "NULL::TEXT",
    "time": "TIMESTAMP '1970-01-02'",
    "n": "1",
    "v": "0.5::DOUBLE",
}
CONDITIONS = [
    *[
        "n > 0",
        "n = 1",
        "n = v",
        "v IS NULL",
        "v <= 0.5",
        "n < 3 OR v > 1",
        "n IS DISTINCT FROM 2",
        "1 = 0",
    ],
    *[
        "device_id = 'd1'",
        "device_id IN ('d1', 'd2', 'd3')",
        "device_id > 'd1'",
        "os = 'a'",
        "os IS NULL",
        "os <> 'a' OR device_id = 'd2'",
    ],
    *[
        "time >= '1970-01-02'",
        "time = '1970-01-02'",
        "time < '1970-01-02 12:00:00' AND device_id = 'd2'",
    ],
]
COMPUTED = {
    "device_id": ["upper(device_id)", "os"],
    "os": ["coalesce(os, 'a')", "device_id"],
    "time": [
        "date_trunc('day', time)::TIMESTAMP",
        "time_bucket(INTERVAL '8 hours', time)",
        "time - INTERVAL '12 hours'",
    ],
    "n": ["-n", "n / 2", "abs(n)", "coalesce(n, 0)", "1"],
    "v": ["-v", "v + n", "floor(v)", "n::DOUBLE"],
}


def connect_oracle():
    """Returns a DuckDB without its optimizer, which sorts NULL and divides like PostgreSQL."""
    oracle = duckdb.connect(
        config={"threads": 1, "default_null_order": "NULLS_LAST_ON_ASC_FIRST_ON_DESC"}
    )
    oracle.execute("SET integer_division = true; PRAGMA disable_optimizer")
    return oracle


def build_statement(steps):
    """Joins steps into one statement. In each step, `@` refers to the previous step."""
    *named, last = [step.replace("@", f"q{i - 1}") for i, step in enumerate(steps)]
    return "WITH " + ", ".join(f"q{i} AS ({step})" for i, step in enumerate(named)) + " " + last


class StatementGenerator:
    """Generates statements over the tables `phone` and `watch`."""

    def __init__(self, rng):
        self.rng = rng

    def steps(self):
        kinds = [
            self.filtered,
            self.filtered,
            self.sorted,
            self.computed,
            self.distinct,
            self.grouped,
            self.windowed,
            self.combined,
        ]
        middle = [self.pick(*kinds)() for _ in range(self.rng.randrange(5))]
        return [
            f"SELECT {ALL_COLUMNS} FROM {self.pick('phone', 'phone', 'phone', 'latest(phone)')}",
            *middle,
            self.final_step(),
        ]

    def pick(self, *choices):
        return self.rng.choice(choices)

    def keys(self):
        return self.pick(self.rng.sample(COLUMNS, self.pick(1, 2)), COLUMNS[: self.pick(1, 2, 3)])

    def order(self, columns):
        return ", ".join(
            column + self.pick("", "", "", " DESC", " DESC", " NULLS FIRST") for column in columns
        )

    def total_order(self, first=()):
        rest = self.pick(COLUMNS, self.rng.sample(COLUMNS, len(COLUMNS)))
        return self.order(dict.fromkeys([*first, *rest]))

    def select(self, value_of, unchanged=()):
        return ", ".join(
            column if column in unchanged else f"{value_of(column)} AS {column}"
            for column in COLUMNS
        )

    def filtered(self):
        return f"SELECT * FROM @ WHERE {self.pick(*CONDITIONS)}"

    def sorted(self):
        limit = self.pick("LIMIT 1", "LIMIT 7", "LIMIT 5 OFFSET 2", "OFFSET 3")
        return "SELECT * FROM @ " + self.pick(
            f"ORDER BY {self.order(self.keys())}", f"ORDER BY {self.total_order()} {limit}"
        )

    def computed(self):
        values = self.select(lambda column: self.pick(column, column, *COMPUTED[column]))
        unnested = "device_id, os, time, unnest([n, 1]) AS n, v"
        return f"SELECT {self.pick(values, values, values, unnested)} FROM @"

    def distinct(self):
        keys = self.keys()
        return self.pick(
            f"SELECT DISTINCT {self.select(CONSTANTS.get, keys)} FROM @",
            (
                f"SELECT DISTINCT ON ({', '.join(keys)}) {ALL_COLUMNS} FROM @ "
                f"ORDER BY {self.total_order(keys)}"
            ),
        )

    def aggregate(self, column):
        return self.pick(
            f"min({column})",
            f"max({column})",
            f"max({column}) FILTER (WHERE {self.pick(*CONDITIONS)})",
            f"{self.pick('first_value', 'last_value')}({column} ORDER BY {self.total_order()})",
            *{
                "n": ["sum(n)::BIGINT", "count(*)", "count(DISTINCT os)", "count(n ORDER BY v)"],
                "v": ["sum(v)"],
            }.get(column, []),
        )

    def grouped(self):
        keys = self.pick(self.keys(), self.keys(), [])
        groups = (
            self.pick("GROUP BY {}", "GROUP BY {}", "GROUP BY ROLLUP ({})").format(", ".join(keys))
            if keys
            else ""
        )
        return f"SELECT {self.select(self.aggregate, keys)} FROM @ {groups}"

    def windowed(self):
        partitions = self.pick("", f"PARTITION BY {', '.join(self.keys())}")
        row_window = f"{partitions} ORDER BY {self.total_order()}"
        value = self.pick(
            (
                f"{self.pick('row_number()', 'lag(n)', 'lead(n, 2)', 'first_value(n)')} "
                f"OVER ({row_window})"
            ),
            (
                f"{self.pick('sum(n)', 'min(n)')} "
                f"OVER ({row_window} ROWS BETWEEN 2 PRECEDING AND 1 FOLLOWING)"
            ),
            (
                f"{self.pick('rank()', 'sum(n)', 'count(*)')} "
                f"OVER ({partitions} {self.pick('', 'ORDER BY ' + self.order(self.keys()))})"
            ),
        )
        return self.pick(
            f"SELECT device_id, os, time, ({value})::BIGINT AS n, v FROM @",
            f"SELECT {ALL_COLUMNS} FROM @ QUALIFY {value} <= 2",
        )

    def combined(self):
        watch, key = f"(SELECT {ALL_COLUMNS} FROM watch)", self.pick(*COLUMNS)
        other = self.pick("@", "q0", watch)
        on = " AND ".join(
            f"(x.{key} {self.pick('=', '=', '=', '<', 'IS NOT DISTINCT FROM')} y.{key})"
            for key in self.keys()
        )
        mixed_columns = self.select(lambda column: f"{self.pick('x', 'y')}.{column}")
        matching = f"FROM {other} y WHERE x.{key} = y.{key}"
        return self.pick(
            (
                f"SELECT * FROM @ {self.pick('UNION', 'UNION ALL', 'EXCEPT', 'INTERSECT')} SELECT "
                f"* FROM {other}"
            ),
            (
                f"SELECT {mixed_columns} FROM @ x {self.pick('', 'LEFT', 'RIGHT', 'FULL')} "
                f"JOIN {watch} y ON {on}"
            ),
            f"SELECT * FROM @ WHERE {key} {self.pick('IN', 'NOT IN')} (SELECT {key} FROM {other})",
            f"SELECT * FROM @ x WHERE {self.pick('', 'NOT')} EXISTS (SELECT 1 {matching})",
            (
                f"SELECT device_id, os, time, (SELECT {self.pick('count(*)', 'max(y.n)')} "
                f"{matching}) AS n, v FROM @ x"
            ),
        )

    def final_step(self):
        """Returns the final step. Its row order is defined only if it contains ORDER BY."""
        keys = self.pick(self.keys(), self.keys(), COLUMNS)
        rows = f"SELECT {self.pick('', 'DISTINCT')} {', '.join(keys)} FROM @"
        extremes = (
            f"SELECT {self.pick('min', 'max')}({self.pick(*COLUMNS)}) AS m FROM @ "
            f"GROUP BY {', '.join(keys)}"
        )
        return self.pick(
            rows,
            f"{rows} ORDER BY {self.order(keys)}",
            f"{rows} ORDER BY {self.order(keys)} LIMIT 3",
            f"SELECT count(*) AS n FROM ({rows} {self.pick('', 'LIMIT 3 OFFSET 1')})",
            f"{extremes} ORDER BY {self.order(['m'])} LIMIT 2",
        )
