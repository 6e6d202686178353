"""A query of the suite `wide`, and the literals that it gets in each round."""

import dataclasses
import random

from suite.compare.queries import DAY, HOUR, MINUTE, Query, Statement
from suite.compare.wide.fleets import MODELS, PROBLEMS, REGIONS, ZONES, Fleet


@dataclasses.dataclass(frozen=True, kw_only=True)
class WideQuery(Query):
    """A query whose columns are compared by position. Its first columns must identify a row.

    A peer runs the text for alluvium unless it has its own. A text can use the literals of
    `choose_literals`, the window also as `$start_ms` and `$stop_ms`, and `$bucket` and `$period`,
    which round `time` down to the two widths of the fleet.
    """

    # One of `means.FAMILIES`.
    family: str
    # The window: `most` of the rows, `all` of them, or a `quarter` in whole buckets.
    span: str = "most"

    def choose_span(self, fleet: Fleet, rng: random.Random) -> tuple[int, int]:
        start = fleet.start_ms
        stop = start + 1000 * fleet.duration_s
        if self.span == "quarter":
            length = (stop - start) // 4
            start = rng.randrange(start, stop - length + 1, 1000 * fleet.bucket_s)
            return start, start + length
        margin = 1000 * rng.randint(1, fleet.duration_s // 50)
        return (start - margin, stop + margin) if self.span == "all" else (start + margin, stop)

    def bind_round(self, dialect: str, fleet: Fleet, number: int) -> Statement:
        """Returns the statement of a round. It has the same literals in every dialect."""
        rng = random.Random(f"{self.name} {number}")
        buckets = {
            "bucket": round_down(dialect, fleet.bucket_s),
            "period": round_down(dialect, fleet.period_s),
        }
        start_ms, stop_ms = self.choose_span(fleet, rng)
        literals = choose_literals(fleet, rng) | {"start_ms": start_ms, "stop_ms": stop_ms}
        statement: Statement = self.bind(dialect, (start_ms, stop_ms), literals | buckets)
        return statement


def round_down(dialect: str, seconds: int) -> str:
    units = [("day", DAY), ("hour", HOUR), ("minute", MINUTE)]
    unit, count = next((unit, seconds // size) for unit, size in units if seconds % size == 0)
    return {
        "sql": f"time_bucket('{count}{unit[0]}', time)",
        # DuckDB's `time_bucket` is slower than this arithmetic.
        "duckdb": f"make_timestamp(epoch_us(time) // {seconds}000000 * {seconds}000000)",
        "clickhouse": f"toStartOfInterval(time, INTERVAL {count} {unit})",
    }[dialect]


def choose_literals(fleet: Fleet, rng: random.Random) -> dict[str, str | int]:
    def threshold(low: float, high: float) -> str:
        # No mean of a few readings has these digits, so rounding errors decide no comparison.
        return f"{rng.uniform(low, high):.2f}7"

    def quote_device() -> str:
        return f"'{fleet.prefix}-{rng.randrange(fleet.devices):06}'"

    def seconds_of(low: float, high: float) -> int:
        return max(1, round(rng.uniform(low, high) * fleet.interval_ms / 1000))

    return {
        "device": quote_device(),
        "ten_devices": ", ".join(quote_device() for _ in range(10)),
        "owner": f"'owner-{rng.randrange(fleet.owners)}'",
        "model": f"'m{rng.randrange(MODELS):02}'",
        "region": f"'{rng.choice(REGIONS)}'",
        "zone": f"'{rng.choice(ZONES[:2])}'",
        "problem": rng.choice(PROBLEMS),
        "fast": threshold(105, 115),
        "jump": threshold(85, 95),
        "hot": threshold(37, 39),
        "low": threshold(10, 15),
        "lat": threshold(47, 53),
        "lon": threshold(8, 17),
        "weak": rng.randint(-104, -98),
        "rows": rng.randint(9, 14),
        "top": rng.randint(90, 110),
        # These are about ten and about four report intervals.
        "frame_s": seconds_of(9, 11),
        "gap_s": seconds_of(3.2, 4.8),
        "bucket_s": fleet.bucket_s,
        "period_s": fleet.period_s,
    }
