"""A benchmark query in all dialects, and the choice of its parameters for one round."""

import dataclasses
import datetime
import string

MINUTE, HOUR, DAY = 60, 3600, 86400


@dataclasses.dataclass(frozen=True)
class Inexpressible:
    """Takes the place of a text in a dialect that cannot express the query."""

    reason: str


@dataclasses.dataclass(frozen=True)
class Statement:
    """A text with its parameters filled in. MetricsQL takes the times separately."""

    text: str
    start_ms: int
    stop_ms: int
    step_s: int


@dataclasses.dataclass(frozen=True)
class Query:
    """One query. All texts return the columns of the DuckDB text, under the same names.

    A text is a `string.Template`. It can use the parameters of its data set, and the time window
    as `$start` (inclusive), `$stop` (exclusive), `$length` (such as `600s`) and `$window` (a
    condition on the time column).
    """

    name: str
    # The text for alluvium. DuckDB also runs it unless `duckdb` is set.
    sql: str
    questdb: str | Inexpressible | None = None
    influxql: str | Inexpressible | None = None
    metricsql: str | Inexpressible | None = None
    duckdb: str | None = None
    # ClickHouse takes part in a suite if all its queries have this text.
    clickhouse: str | None = None
    # The length of the window. Without it, the window covers all rows.
    window_s: int | None = None
    # Whether the window ends with the last row, instead of at a random time.
    is_recent: bool = False
    # The width of the buckets in the column `bucket`, if the result has one.
    step_s: int = 0
    # Whether the result is a ranking of (key, value) that may be cut off within a tie.
    has_ties: bool = False
    # The dialects whose values may be anywhere within `bounds`, or off them by a fraction.
    approximate_in: tuple = ()
    tolerance: float = 0.02
    # A DuckDB text that returns each approximate value as the list [lowest, highest].
    bounds: str | None = None

    def text(self, dialect):
        return getattr(self, dialect) or self.sql

    def checked_by(self, dialect):
        """Returns the name of the text that the oracle runs to check a result in `dialect`."""
        return "bounds" if dialect in self.approximate_in else "duckdb"

    def choose_window(self, time_range, rng):
        """Returns the start and stop in milliseconds. Unless recent, both align with buckets."""
        default_s = 10 * MINUTE if self.window_s else DAY
        unit = 1000 * (1 if self.is_recent else self.step_s or default_s)
        first, last = time_range[0] // unit, -(-time_range[1] // unit)
        if not self.window_s:
            return first * unit, last * unit
        length = self.window_s * 1000 // unit
        latest = last - length
        start = latest if self.is_recent else rng.randint(min(first, latest), latest)
        return start * unit, (start + length) * unit

    def bind(self, dialect, window, parameters):
        start, stop = map(format_time, window)
        if dialect == "clickhouse":
            start, stop = start.removesuffix("Z"), stop.removesuffix("Z")
        column = "timestamp" if dialect == "questdb" else "time"
        text = string.Template(self.text(dialect)).substitute(
            parameters,
            start=start,
            stop=stop,
            length=f"{(window[1] - window[0]) // 1000}s",
            window=f"{column} >= '{start}' AND {column} < '{stop}'",
        )
        return Statement(" ".join(text.split()), *window, self.step_s)


def format_time(milliseconds):
    time = datetime.datetime(1970, 1, 1) + datetime.timedelta(milliseconds=milliseconds)
    return time.isoformat(timespec="milliseconds") + "Z"


def count_values(table, field):
    """Returns the query that checks a load. InfluxQL and MetricsQL count values, not rows."""
    sql = f'SELECT count({field}) AS value FROM "{table}"'
    metricsql = f"sum(count_over_time({table}_{field}[$length]))"
    return Query(f"values of {table}.{field}", sql, sql, sql, metricsql)
