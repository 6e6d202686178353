"""Generates deterministic grouped aggregates over the tables of `random_history`.

A statement has both dialects: `either` marks the parts in which DuckDB's differs. Result columns
whose names start with `r` are values. The others identify the row.
"""

import re

from harness.random_sql import build_statement

# This is DuckDB's spelling of a function that it lacks.
NO_ORACLE = "NO_ORACLE"
# Fields cannot store NaN and infinity.
SPECIAL_FLOAT = (
    "CASE WHEN n = 8 THEN 'NaN'::DOUBLE WHEN n BETWEEN 9 AND 11 THEN 'Infinity'::DOUBLE "
    "WHEN n BETWEEN 12 AND 14 THEN '-Infinity'::DOUBLE ELSE v END"
)
FINITE_NUMBERS = ["n", "v", "rare", "km", "v * 2 + n"]
NUMBERS = [*FINITE_NUMBERS, SPECIAL_FLOAT]
VALUES = [*NUMBERS, "s", "ok", "time", "os", "device_id"]
CONDITIONS = [
    *["ok", "n > 2", "v IS NOT NULL", "rare IS NOT NULL", "s LIKE 'a state%'", "n > 1000000000"],
    *["os = 'a'", "os IS NULL", "device_id = 'd2'", "device_id IN ('d1', 'd2', 'd7')"],
    *["device_id IS NULL", "device_id > 'd1'", "time >= '2026-03-29'"],
    "time >= '2026-03-28 20:00:00' AND time < '2026-10-25 07:30:00'",
]
# The clocks of the first two change at night, and those of the last two around midnight.
ZONES = ["Europe/Berlin", "Antarctica/Troll", "Asia/Kathmandu", "Atlantic/Azores", "America/Nuuk"]
SPREADS = ["var_pop", "var_samp", "stddev_pop", "stddev_samp"]
REGRESSIONS = ["count", "avgx", "avgy", "sxx", "sxy", "syy", "slope", "intercept", "r2"]


def either(ours, theirs):
    """Returns a text with a spelling for alluvium and one for DuckDB. It may be nested."""
    return f"«{ours}¦{theirs}»"


def spell(statement, for_oracle=False):
    """Returns a statement in the dialect of alluvium or DuckDB."""
    while "«" in statement:
        statement = re.sub("«([^«¦»]*)¦([^«¦»]*)»", r"\2" if for_oracle else r"\1", statement)
    return statement


def clause(keyword, items):
    return f" {keyword} {', '.join(items)}" if items else ""


class AggregateGenerator:
    """Generates one statement. In a call, `#` marks the place of `FILTER` and `OVER`."""

    def __init__(self, choices, tables):
        self.pick = choices.pick
        self.rarely = choices.rarely
        self.some = choices.some
        self.table = self.pick(*tables)
        # The aggregates that collect a list must agree on its order.
        self.list_order = self.total_order()

    def statement(self):
        tag = self.pick("device_id", "device_id", "device_id", self.tag_key)
        keys = [
            self.pick("", tag, tag),
            self.rarely(self.tag_key, 4),
            self.pick("", self.calendar_key),
            self.rarely(self.calendar_key, 8),
            self.rarely(self.field_key, 4),
            self.rarely("CASE WHEN extract(hour FROM time) < 6 THEN os ELSE device_id END", 15),
        ]
        keys = list(dict.fromkeys(filter(None, keys)))
        keys = self.pick(keys, keys[::-1])
        calls = self.some(*[self.grouped_aggregate] * 6)
        counter = self.counter().replace("#", "")
        calls += self.rarely([counter], 3 if "device_id" in keys else 20, [])
        calls = self.rarely([] if keys else calls, 15, calls)

        names = [f"k{number}" for number in range(len(keys))]
        columns = [f"{key} AS {name}" for key, name in zip(keys, names, strict=True)]
        columns += [f"{call} AS r{number}" for number, call in enumerate(calls)]
        groups = clause("GROUP BY", names)
        if self.rarely(True, 12) and keys in (["device_id"], ["device_id", "os"], ["os"]):
            columns.append(f"grouping({keys[0]}) AS level")
            names.append("level")
            groups = f" GROUP BY ROLLUP ({', '.join(keys)})"
        having = self.rarely(" HAVING count(*) > 2", 8)
        order = clause("ORDER BY", self.order(names)) + self.pick("", " LIMIT 7")
        grouped = f"SELECT {', '.join(columns)} FROM @{groups}{having}"
        return build_statement([self.source(), grouped + self.rarely(order, 4)])

    def source(self):
        return f"SELECT * FROM {self.table.name}" + self.rarely(f" WHERE {self.condition()}", 3)

    def condition(self):
        return self.pick(*CONDITIONS)

    def filter(self):
        return self.rarely(f" FILTER (WHERE {self.condition()})", 5)

    def order(self, keys):
        directions = ["", "", "", "", " DESC", " DESC", " NULLS FIRST", " DESC NULLS LAST"]
        return self.pick(lambda: [key + self.pick(*directions) for key in keys])

    def tag_key(self):
        return self.pick(
            "os",
            "os",
            "upper(os)",
            "coalesce(os, 'a')",
            "os IS NULL",
            "substr(device_id, 1, 2)",
            "device_id || os",
            "CASE WHEN device_id LIKE 'd1%' THEN os ELSE 'other' END",
        )

    def field_key(self):
        bucket = "CASE WHEN v < -2 THEN 0 WHEN v >= 2 THEN 5 ELSE floor(v) + 3 END"
        return self.pick(
            *["n", "ok", "s", "v", "floor(v)", "n / 3", SPECIAL_FLOAT],
            either("width_bucket(v, -2, 2, 4)", bucket),
        )

    def calendar_key(self):
        zone = self.pick(*ZONES)
        clock = f"timezone('{zone}', time AT TIME ZONE 'UTC')"
        local = either(f"(time AT TIME ZONE '{zone}')", clock)
        time = self.pick("time", local)
        width = self.pick("1 hour", "10 minutes", "6 hours", "1 day", "1 month")
        unit = self.pick("day", "week", "month")
        part = self.pick("hour", "hour", "minute", "dow", "day", "doy", "month")

        # DuckDB resolves an ambiguous midnight in another way, so only its date is compared.
        def local_start(start):
            if zone in ZONES[-2:]:
                day = f"date_trunc('{unit}', {clock})::DATE"
                return either(f"({start} AT TIME ZONE '{zone}')::DATE", day)
            return either(start, f"timezone('{zone}', date_trunc('{unit}', {clock}))")

        return self.pick(
            f"{time}::DATE",
            f"time_bucket(INTERVAL '{width}', time)",
            f"date_trunc('{self.pick('hour', 'minute', unit)}', time)",
            f"extract({part} FROM {time})",
            f"extract(hour FROM {time}) BETWEEN 2 AND 5",
            local_start(f"time_bucket('1 {unit}', time, '{zone}')"),
            local_start(f"date_trunc('{unit}', {local})"),
            either(
                f"time_bucket('1h', time, '{zone}')",
                f"time - ({clock} - date_trunc('hour', {clock}))",
            ),
            f"date_trunc('hour', {either(f'to_local_time({local})', clock)})",
            either(f"to_char({time}, 'MM-DD HH24')", f"strftime({time}, '%m-%d %H')"),
            either("date_bin('2 hours', time)", "time_bucket(INTERVAL '2 hours', time)"),
        )

    def exact_aggregate(self):
        """Returns a call whose result is not rounded, and that takes any frame."""
        value = self.pick(*VALUES)
        number = self.pick(*NUMBERS)
        return self.pick(
            "count(*)#",
            f"count({value})#",
            f"sum({number})#",
            f"sum({number})#",
            f"min({value})#",
            f"max({value})#",
            f"{self.pick('bool_or', 'bool_and')}({self.pick('ok', 'n > 6')})#",
            f"{self.pick('bit_or', 'bit_and', 'bit_xor')}({self.pick('n', 'km')})#",
            f"sum(CASE WHEN {self.condition()} THEN 1 ELSE 0 END)#",
        )

    def statistic(self):
        """Returns a call whose result is rounded, and that takes any frame."""
        x = self.pick(*FINITE_NUMBERS)
        y = self.pick(*FINITE_NUMBERS)
        pair = self.pick("corr", "covar_pop", "covar_samp", *(f"regr_{r}" for r in REGRESSIONS))
        call = f"{pair}({y}, {x})#"
        return self.pick(
            f"avg({self.pick(*NUMBERS)})#",
            f"avg({self.pick(*NUMBERS)})#",
            f"{self.pick(*SPREADS)}({x})#",
            # Without variance, the result is NULL, as in PostgreSQL.
            either(call, f"nullif({call}, 'NaN'::DOUBLE)"),
        )

    def holistic_aggregate(self):
        """Returns a call that keeps the values of its rows, and that takes any frame."""
        number = self.pick("v", "rare", "n::DOUBLE")
        return self.pick(
            f"count(DISTINCT {self.pick(*VALUES)})#",
            f"count(DISTINCT {self.pick(*VALUES)})#",
            f"median({number})#",
            f"quantile_cont({number}, {self.pick(0.25, 0.9, 0, 1)})#",
        )

    def growing_aggregate(self):
        """Returns a call that takes only frames from which no row leaves."""
        value = self.pick(*VALUES)
        few = self.pick("n", "v", "s", "os", "ok")
        number = self.pick(*NUMBERS)
        signed = self.pick("n", "v", "rare")
        fraction = self.pick(0.5, 0.25, 1)
        counts = f"map_entries(histogram({few})#)"
        modes = f"list_sort(list_transform({counts}, lambda e: (-e.value::BIGINT, e.key)))"
        # The digest depends on the order of its values, unless they are all equal.
        digest = self.pick(
            "approx_median(v * 0 + 1)#",
            "approx_percentile_cont(v * 0 + 1, 0.9)#",
            "approx_percentile_cont_with_weight(v * 0 + 1, 1.0, 0.9)#",
        )

        def select(extreme, key):
            """Returns the value of the extreme pair, so that ties are decided by the value."""
            is_complete = f"({value}) IS NOT NULL AND ({key}) IS NOT NULL"
            return f"({extreme}(CASE WHEN {is_complete} THEN ({key}, {value}) END)#)[2]"

        return self.pick(
            either(f"first({value}, time)#", select("min", "time")),
            either(f"last({value}, time)#", select("max", "time")),
            either(f"arg_min({value}, {number})#", select("min", number)),
            either(f"arg_max({value}, {signed})#", select("min", f"-{signed}")),
            either(f"mode({few})#", f"{modes}[1][2]"),
            f"{either('percentile_disc', 'quantile_disc')}({value}, {fraction})#",
            f"{either('approx_percentile', 'quantile_disc')}(v, {fraction})#",
            f"{either('approx_distinct(', 'count(DISTINCT ')}{self.pick('v', 's', 'os')})#",
            f"{self.pick('sum', 'avg', 'max')}(DISTINCT {self.pick('n', 'v')})#",
            either(digest, "max(v * 0 + 1)#"),
            "any_value(n * 0)#",
        )

    def total_order(self):
        keys = dict.fromkeys([self.pick("time", "time", "n", "s"), *self.table.key])
        return clause("ORDER BY", self.order(keys))

    def ordered_aggregate(self):
        value = self.pick(*VALUES)
        end = self.pick("first", "last")
        order = self.list_order
        return self.pick(
            *[f"{either(f'{end}_value', end)}({value}{self.total_order()})#"] * 2,
            either(f"nth_value({value}, 2{order})#", f"(array_agg({value}{order})#)[2]"),
            f"string_agg(s, ','{order})#",
            f"array_agg({self.pick('n', 's', 'os')}{order})#",
            "array_length(array_agg(DISTINCT n)#)",
        )

    def grouped_aggregate(self):
        common = [self.exact_aggregate, self.growing_aggregate, self.statistic]
        call = self.pick(*common * 2, self.holistic_aggregate, self.ordered_aggregate)
        return call.replace("#", self.filter())

    def counter(self):
        """Returns a call over one series. It is refused for many groups."""
        x = self.pick("km", "km", "v", "rare")
        call = self.pick(
            f"{self.pick('delta', 'increase', 'rate', 'integral')}({x}, time)#",
            f"increase({x}, time, 'strict')#",
            f"integral({x}, time, '1h', '2h')#",
            f"time_weighted_avg({x}, time)#",
            f"time_weighted_avg({x}, time, 'locf')#",
            "time_in_state(ok, time)#",
            self.pick("lttb(time, v, 5)#", "forecast(v, time, 2)#"),
        )
        return either(call, NO_ORACLE)
