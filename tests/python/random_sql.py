"""Statements at random that have exactly one right answer, in SQL that alluvium and DuckDB read alike.

A statement is a chain of WITH queries. Each step takes rows with `COLUMNS` and gives such rows, so any may follow any, and any may be left out
of one that fails. What cuts rows off orders by all columns, and floats are halves, whose sums are exact in any order.
"""

COLUMNS = ["device_id", "os", "time", "n", "v"]
ALL = ", ".join(COLUMNS)
CONSTANTS = {"device_id": "'d1'", "os": "NULL::TEXT", "time": "TIMESTAMP '1970-01-02'", "n": "1", "v": "0.5::DOUBLE"}
CONDITIONS = [
    *["n > 0", "n = 1", "n = v", "v IS NULL", "v <= 0.5", "n < 3 OR v > 1", "n IS DISTINCT FROM 2", "1 = 0"],
    *["device_id = 'd1'", "device_id IN ('d1', 'd2', 'd3')", "device_id > 'd1'", "os = 'a'", "os IS NULL", "os <> 'a' OR device_id = 'd2'"],
    *["time >= '1970-01-02'", "time = '1970-01-02'", "time < '1970-01-02 12:00:00' AND device_id = 'd2'"],
]
COMPUTED = {
    "device_id": ["upper(device_id)", "os"],
    "os": ["coalesce(os, 'a')", "device_id"],
    "time": ["date_trunc('day', time)::TIMESTAMP", "time_bucket(INTERVAL '8 hours', time)", "time - INTERVAL '12 hours'"],
    "n": ["-n", "n / 2", "abs(n)", "coalesce(n, 0)", "1"],
    "v": ["-v", "v + n", "floor(v)", "n::DOUBLE"],
}


def text(steps):
    """The statement of steps in which `@` is the one before."""
    *named, last = [step.replace("@", f"q{i - 1}") for i, step in enumerate(steps)]
    return "WITH " + ", ".join(f"q{i} AS ({step})" for i, step in enumerate(named)) + " " + last


class Statements:
    """Of the tables `phone` and `watch`."""

    def __init__(self, chance):
        self.chance = chance

    def steps(self):
        kinds = [self.filtered, self.filtered, self.sorted, self.computed, self.distinct, self.grouped, self.windowed, self.with_another]
        between = [self.any(*kinds)() for _ in range(self.chance.randrange(5))]
        return [f"SELECT {ALL} FROM {self.any('phone', 'phone', 'phone', 'latest(phone)')}", *between, self.last()]

    def any(self, *choices):
        return self.chance.choice(choices)

    def keys(self):
        return self.any(self.chance.sample(COLUMNS, self.any(1, 2)), COLUMNS[: self.any(1, 2, 3)])

    def order(self, columns):
        return ", ".join(column + self.any("", "", "", " DESC", " DESC", " NULLS FIRST") for column in columns)

    def whole_order(self, first=()):
        rest = self.any(COLUMNS, self.chance.sample(COLUMNS, len(COLUMNS)))
        return self.order(dict.fromkeys([*first, *rest]))

    def select(self, value_of, kept=()):
        return ", ".join(column if column in kept else f"{value_of(column)} AS {column}" for column in COLUMNS)

    def filtered(self):
        return f"SELECT * FROM @ WHERE {self.any(*CONDITIONS)}"

    def sorted(self):
        cut = self.any("LIMIT 1", "LIMIT 7", "LIMIT 5 OFFSET 2", "OFFSET 3")
        return "SELECT * FROM @ " + self.any(f"ORDER BY {self.order(self.keys())}", f"ORDER BY {self.whole_order()} {cut}")

    def computed(self):
        values = self.select(lambda column: self.any(column, column, *COMPUTED[column]))
        return f"SELECT {self.any(values, values, values, 'device_id, os, time, unnest([n, 1]) AS n, v')} FROM @"

    def distinct(self):
        keys = self.keys()
        return self.any(
            f"SELECT DISTINCT {self.select(CONSTANTS.get, keys)} FROM @",
            f"SELECT DISTINCT ON ({', '.join(keys)}) {ALL} FROM @ ORDER BY {self.whole_order(keys)}",
        )

    def aggregate(self, column):
        return self.any(
            f"min({column})",
            f"max({column})",
            f"max({column}) FILTER (WHERE {self.any(*CONDITIONS)})",
            f"{self.any('first_value', 'last_value')}({column} ORDER BY {self.whole_order()})",
            *{"n": ["sum(n)::BIGINT", "count(*)", "count(DISTINCT os)", "count(n ORDER BY v)"], "v": ["sum(v)"]}.get(column, []),
        )

    def grouped(self):
        keys = self.any(self.keys(), self.keys(), [])
        groups = self.any("GROUP BY {}", "GROUP BY {}", "GROUP BY ROLLUP ({})").format(", ".join(keys)) if keys else ""
        return f"SELECT {self.select(self.aggregate, keys)} FROM @ {groups}"

    def windowed(self):
        partitions = self.any("", f"PARTITION BY {', '.join(self.keys())}")
        each_row = f"{partitions} ORDER BY {self.whole_order()}"
        value = self.any(
            f"{self.any('row_number()', 'lag(n)', 'lead(n, 2)', 'first_value(n)')} OVER ({each_row})",
            f"{self.any('sum(n)', 'min(n)')} OVER ({each_row} ROWS BETWEEN 2 PRECEDING AND 1 FOLLOWING)",
            f"{self.any('rank()', 'sum(n)', 'count(*)')} OVER ({partitions} {self.any('', 'ORDER BY ' + self.order(self.keys()))})",
        )
        return self.any(f"SELECT device_id, os, time, ({value})::BIGINT AS n, v FROM @", f"SELECT {ALL} FROM @ QUALIFY {value} <= 2")

    def with_another(self):
        watch, key = f"(SELECT {ALL} FROM watch)", self.any(*COLUMNS)
        other = self.any("@", "q0", watch)
        on = " AND ".join(f"(x.{key} {self.any('=', '=', '=', '<', 'IS NOT DISTINCT FROM')} y.{key})" for key in self.keys())
        either = self.select(lambda column: f"{self.any('x', 'y')}.{column}")
        matching = f"FROM {other} y WHERE x.{key} = y.{key}"
        return self.any(
            f"SELECT * FROM @ {self.any('UNION', 'UNION ALL', 'EXCEPT', 'INTERSECT')} SELECT * FROM {other}",
            f"SELECT {either} FROM @ x {self.any('', 'LEFT', 'RIGHT', 'FULL')} JOIN {watch} y ON {on}",
            f"SELECT * FROM @ WHERE {key} {self.any('IN', 'NOT IN')} (SELECT {key} FROM {other})",
            f"SELECT * FROM @ x WHERE {self.any('', 'NOT')} EXISTS (SELECT 1 {matching})",
            f"SELECT device_id, os, time, (SELECT {self.any('count(*)', 'max(y.n)')} {matching}) AS n, v FROM @ x",
        )

    def last(self):
        """Its rows have an order where it says ORDER BY."""
        keys = self.any(self.keys(), self.keys(), COLUMNS)
        rows = f"SELECT {self.any('', 'DISTINCT')} {', '.join(keys)} FROM @"
        extremes = f"SELECT {self.any('min', 'max')}({self.any(*COLUMNS)}) AS m FROM @ GROUP BY {', '.join(keys)}"
        return self.any(
            rows,
            f"{rows} ORDER BY {self.order(keys)}",
            f"{rows} ORDER BY {self.order(keys)} LIMIT 3",
            f"SELECT count(*) AS n FROM ({rows} {self.any('', 'LIMIT 3 OFFSET 1')})",
            f"{extremes} ORDER BY {self.order(['m'])} LIMIT 2",
        )
