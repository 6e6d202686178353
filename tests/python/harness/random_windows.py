"""Generates deterministic window queries, with the conventions of `random_aggregates`.

A call that depends on the order of peers gets a window whose keys identify each row. Other calls
keep their ties.
"""

import dataclasses

from harness.random_aggregates import (
    SPECIAL_FLOAT,
    VALUES,
    AggregateGenerator,
    clause,
    either,
)
from harness.random_history import COLUMNS
from harness.random_sql import build_statement

DEFAULTS = {"n": "-1", "v": "0.5", "rare": "0.5", "s": "'none'", "os": "'none'", "ok": "false"}
ROW_OFFSETS = [1, 0, 2, 3, 10, 59, 9000]
NUMBER_OFFSETS = [1, 0, 2, 5]
FLOAT_OFFSETS = [1, 0, 0.25, 1.5]
SECONDS = {
    "30 minutes": 1800,
    "0 seconds": 0,
    "30 seconds": 30,
    "10 minutes": 600,
    "3 hours": 10_800,
    "1 day": 86_400,
    "7 months": 7 * 30 * 86_400,
}
# For each sort key that takes RANGE offsets, these are their texts and their sizes.
RANGE_OFFSETS = {
    "time": {f"INTERVAL '{text}'": seconds for text, seconds in SECONDS.items()},
    "n": {offset: offset for offset in NUMBER_OFFSETS},
    "v": {offset: offset for offset in FLOAT_OFFSETS},
    "rare": {offset: offset for offset in FLOAT_OFFSETS},
    SPECIAL_FLOAT: {offset: offset for offset in FLOAT_OFFSETS},
}
UNBOUNDED = float("inf")


@dataclasses.dataclass(frozen=True)
class Window:
    partition: list
    keys: list
    # The direction of each key, and of those that may be appended.
    directions: list

    def missing(self, row_key):
        """Returns the columns of `row_key` that the window needs to order its rows totally."""
        return [column for column in row_key if column not in self.partition + self.keys]

    def total(self, row_key):
        return dataclasses.replace(self, keys=self.keys + self.missing(row_key))

    def over(self, frame=""):
        order = [key + way for key, way in zip(self.keys, self.directions, strict=False)]
        text = clause("PARTITION BY", self.partition) + clause("ORDER BY", order) + frame
        return f" OVER ({text.strip()})"


class WindowGenerator(AggregateGenerator):
    """Generates one statement."""

    def statement(self):
        self.main_window = self.window()
        # DuckDB needs these columns from a subquery, to emulate the current step's functions.
        self.helpers = []
        steps = [self.source(), self.rarely(self.bucket_step, 10)]
        steps.append(self.rarely(self.stacked_step, 5))

        calls = self.some(*[self.call] * 5)
        columns = [*self.table.key, *(f"{call} AS r{n}" for n, call in enumerate(calls))]
        qualify = self.rarely(self.qualify, 5)
        steps += [self.window_step(columns) + qualify, self.final_step(calls)]
        return build_statement(list(filter(None, steps)))

    def bucket_step(self):
        tags = ", ".join(self.table.key[1:])
        fields = [f"max({name}) AS {name}" for name in COLUMNS if name not in self.table.key]
        bucket = "time_bucket(INTERVAL '1 hour', time)"
        return f"SELECT {bucket} AS time, {tags}, {', '.join(fields)} FROM @ GROUP BY 1, {tags}"

    def stacked_step(self):
        value = self.pick(
            self.ranking,
            self.numbering,
            lambda: self.framed(self.pick("count(v)#", "sum(n)#", "max(n)#")),
            lambda: self.shifted("n"),
        )
        others = [name for name in COLUMNS if name != "n"]
        # The remainder keeps the values small, so that they have ties and exact sums.
        return self.window_step([*others, f"({value})::BIGINT % 16 AS n"])

    def window_step(self, columns):
        source = either("@", f"(SELECT *, {', '.join(self.helpers)} FROM @)")
        step = f"SELECT {', '.join(columns)} FROM {source if self.helpers else '@'}"
        self.helpers.clear()
        return step

    def qualify(self):
        return " QUALIFY " + self.pick(
            *[lambda: f"{self.ranking()} {self.pick('= 1', '<= 3', '> 1')}"] * 2,
            lambda: f"{self.shifted('s')} IS DISTINCT FROM s",
            lambda: f"v = {self.framed('max(v)#')}",
        )

    def final_step(self, calls):
        totals = [f"count(r{n}) AS r{n}_count" for n in range(len(calls))]
        # Infinity minus infinity is a negative NaN, which alluvium sorts first and DuckDB last.
        if SPECIAL_FLOAT not in calls[0]:
            totals.append(f"{self.pick('max', 'min')}(r0) AS r0_extreme")
        group = self.pick("device_id", "time::DATE", "device_id IS NULL")
        keys = self.pick(self.table.key, [*self.table.key[1:], "time"])
        order = clause("ORDER BY", self.order(keys))
        return self.pick(
            *["SELECT * FROM @"] * 5,
            f"SELECT * FROM @{order}",
            f"SELECT * FROM @{order} LIMIT {self.pick('5', '100 OFFSET 7')}",
            f"SELECT * FROM @ WHERE {self.pick("device_id = 'd2'", "time >= '2026-03-30'")}",
            f"SELECT {group} AS k, {', '.join(totals)} FROM @ GROUP BY 1",
            f"SELECT {', '.join(totals)} FROM @",
        )

    def window(self):
        day = self.pick("time::DATE", "date_trunc('day', time)", self.calendar_key)
        partition = self.pick(
            *[["device_id"]] * 8,
            *[["device_id", "os"], ["os", "device_id"], ["device_id", day], [day, "device_id"]],
            *[[], [], ["os"], ["device_id", "s"], [self.field_key()], [self.tag_key(), day]],
        )
        other = self.pick("n", "v", "rare", "s", "ok", "os", SPECIAL_FLOAT)
        keys = self.pick(*[["time"]] * 6, [other], [other], [other, "time"], ["time", other], [])
        return Window(partition, keys, self.order([""] * 6))

    def some_window(self):
        """Returns the main window, one with the same partitions, or any other."""

        def sibling():
            return dataclasses.replace(self.window(), partition=self.main_window.partition)

        return self.pick(*[self.main_window] * 6, sibling, self.window)

    def total_window(self):
        return self.some_window().total(self.table.key)

    def bounds(self, offsets, can_slide):
        """Returns `BETWEEN` with a valid pair of bounds. The frame between them may be empty."""

        def bound(unbounded):
            text = self.pick(*offsets)
            side = "PRECEDING" if unbounded < 0 else "FOLLOWING"
            return self.pick(
                ((0, 0), "CURRENT ROW"),
                ((-1, -offsets[text]), f"{text} PRECEDING"),
                ((1, offsets[text]), f"{text} FOLLOWING"),
                ((unbounded, 0), f"UNBOUNDED {side}"),
            )

        start = bound(-UNBOUNDED)
        end = bound(UNBOUNDED)
        start = start if can_slide else ((-UNBOUNDED, 0), "UNBOUNDED PRECEDING")
        start, end = sorted([start, end])
        return f"BETWEEN {start[1]} AND {end[1]}"

    def framed(self, call, is_ordered=False, can_slide=True, is_costly=False):
        """Completes a call with a window and a frame.

        `is_ordered` says that the call depends on the order within its frame, and `is_costly` that
        its time per row can grow with the frame.
        """
        window = self.some_window()
        unit = self.pick("", "ROWS", "ROWS", "ROWS", "RANGE", "RANGE", "GROUPS")
        offsets = {offset: offset for offset in ROW_OFFSETS}
        is_narrow = is_costly and bool(self.table.long_devices)
        if is_narrow:
            unit = "ROWS"
        if is_ordered or unit == "ROWS":
            window = window.total(self.table.key)
        if unit == "RANGE" and len(window.keys) == 1 and window.keys[0] in RANGE_OFFSETS:
            offsets = RANGE_OFFSETS[window.keys[0]]
        elif unit == "RANGE":
            unit = "GROUPS"

        bounds = self.bounds(offsets, can_slide)
        narrow = f"BETWEEN {self.pick(1, 12)} PRECEDING AND {self.pick(0, 2)} FOLLOWING"
        if is_narrow and not can_slide:
            return call.replace("#", Window(window.partition, [], []).over())
        frame = f" {unit} {narrow if is_narrow else bounds}" if unit and window.keys else ""
        return call.replace("#", window.over(frame))

    def ranking(self):
        window = self.some_window()
        rank = self.pick("rank()", "dense_rank()") + window.over()
        return self.pick("row_number()" + window.total(self.table.key).over(), rank)

    def distribution(self):
        share = self.pick("percent_rank()", "cume_dist()") + self.some_window().over()
        return self.pick(f"ntile({self.pick(4, 1, 100)})" + self.total_window().over(), share)

    def nulls(self, arguments):
        """Returns the arguments in parentheses, perhaps with `IGNORE NULLS`."""
        ignoring = either(f"({arguments}) IGNORE NULLS", f"({arguments} IGNORE NULLS)")
        return self.pick(f"({arguments})", ignoring)

    def shifted(self, value):
        offset = self.pick(1, 2, 3, 0, -1, 50, 9000)
        default = DEFAULTS.get(value, "NULL")
        arguments = self.pick(value, f"{value}, {offset}", f"{value}, {offset}, {default}")
        return self.pick("lag", "lead") + self.nulls(arguments) + self.total_window().over()

    def selected(self):
        value = self.pick(*VALUES, "rare")
        nth = "nth_value" + self.nulls(f"{value}, {self.pick(2, 1, 5, 9000)}")
        end = self.pick("last_value", "first_value") + self.nulls(value)
        return self.framed(self.pick(end, end, nth) + "#", is_ordered=True)

    def numbering(self):
        """Returns `session_number` or `state_number`, which DuckDB computes by counting starts."""
        value = self.pick(*VALUES)
        gap = self.pick("30 minutes", "30 seconds", "3 hours")
        window = self.total_window()
        over = window.over()
        call, is_start = self.pick(
            (f"state_number({value})", f"({value}) IS DISTINCT FROM lag({value}){over}"),
            (
                f"session_number(time, '{gap}')",
                f"abs(epoch(time) - epoch(lag(time){over})) > epoch(INTERVAL '{gap}')",
            ),
        )
        helper = f"start_{len(self.helpers)}"
        self.helpers.append(f"row_number(){over} = 1 OR {is_start} AS {helper}")
        return either(call + over, f"count_if({helper}){window.over(' ROWS UNBOUNDED PRECEDING')}")

    def anomaly_score(self):
        score = "abs(v - median(v)#) / 1.4826 / mad(v)#"
        without_spread = "WHEN mad(v)# = 0 THEN v * 0 + 'Infinity'::DOUBLE"
        score = f"CASE WHEN v = median(v)# THEN 0 {without_spread} ELSE {score} END"
        call = either("anomaly_score(v)#", f"CASE WHEN count(v)# >= 8 THEN {score} END")
        return self.framed(call, is_costly=True)

    def filtered(self, call):
        return call.replace("#", self.filter() + "#")

    def difference(self):
        value = self.pick("n", "v", SPECIAL_FLOAT)
        return f"{value} - {self.shifted(value)}"

    def collection(self):
        if self.table.long_devices:
            return self.distribution()
        return self.pick(
            lambda: self.framed(self.filtered("array_agg(n)#"), is_ordered=True),
            lambda: self.framed(self.filtered("string_agg(s, ',')#"), True, can_slide=False),
        )

    def exact_call(self):
        return self.pick(
            self.ranking,
            lambda: self.shifted(self.pick(*VALUES, "rare")),
            self.selected,
            *[lambda: self.framed(self.filtered(self.exact_aggregate()))] * 2,
        )

    def call(self):
        def growing(call):
            return self.framed(call, can_slide=False, is_costly=True)

        return self.pick(
            *[self.exact_call] * 8,
            *[lambda: self.framed(self.filtered(self.statistic()))] * 3,
            *[self.numbering] * 2,
            *[lambda: growing(self.filtered(self.growing_aggregate()))] * 2,
            lambda: self.framed(self.filtered(self.holistic_aggregate()), is_costly=True),
            self.difference,
            self.distribution,
            self.anomaly_score,
            self.collection,
            lambda: growing(self.counter()),
        )
