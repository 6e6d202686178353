"""Queries about the present after 3 and after 30 days, and the size of a settled load.

A node for each length of history receives the same last days. All nodes run at the same time, and
take turns with each query.
"""

import contextlib
import dataclasses
import datetime
import math
import operator
import random
import statistics
import time
from collections.abc import Callable

from suite.fleet import DAY_NS, SECOND_NS, START_NS, write_lines
from suite.node import Node
from suite.process import BenchmarkError, expect
from suite.progress import log
from suite.scale.curve import Point, ScaleCase
from suite.scale.history_cases import HOUR_NS, SILENT_EVERY
from suite.server import DATABASE
from suite.timing import is_close, turn_order

DAYS = (3, 30)
END_NS = START_NS + DAYS[-1] * DAY_NS
DEVICES = 1200
# One report per device and minute, which makes 52 million rows in 30 days.
ROWS_PER_DAY = DEVICES * 1440
WALK_STRIDE = 41
# This is added to both times of a ratio, so that the noise of very short queries does not count.
ALLOWANCE_MS = 5
# A node skips the remaining rounds of a query once it has spent this long on it.
QUERY_BUDGET_S = 10
DEVICE = "d00042"
PREFIX = "d0000"


@dataclasses.dataclass(frozen=True)
class Row:
    device_id: str
    time_ns: int
    temp: float
    # Only one device in a hundred reports this field.
    alarm: int | None


class Sensors:
    """Devices that report three random walks at a fixed interval.

    A few more devices report only once, at the start of a node's history. Recent files alone
    therefore give a wrong result.
    """

    def __init__(self, devices, rows_per_day):
        self.devices = devices
        self.ticks_per_day = math.ceil(rows_per_day / devices)
        self.interval_ns = DAY_NS // self.ticks_per_day // SECOND_NS * SECOND_NS
        self.silent = [f"silent{number}" for number in range(self.devices // SILENT_EVERY)]

        self.prefixes = [format_prefix(device) for device in range(self.devices)]

        # One day of each walk, by tick and walk. Formatting every day anew would take minutes.
        rng = random.Random(1)
        walks = [[rng.randrange(150, 300), 500, 1000] for _ in range(self.devices)]
        self.temps = []
        self.fields = []
        for _ in range(self.ticks_per_day):
            steps = iter(rng.choices((-1, 0, 1), k=3 * self.devices))
            walks = [[value + next(steps) for value in walk] for walk in walks]
            self.temps.append([walk[0] / 10 for walk in walks])
            self.fields.append(list(map(format_fields, walks)))

    def walk_of(self, device, day):
        """Returns the walk of a device. It changes daily, or repeats would compress too well."""
        return (device + WALK_STRIDE * day) % self.devices

    def temp(self, device, day, tick):
        return self.temps[tick][self.walk_of(device, day)]

    def time_ns(self, day, tick):
        return START_NS + day * DAY_NS + tick * self.interval_ns

    def write_day(self, path, day):
        first = self.walk_of(0, day)
        with path.open("wb") as file:
            for tick, fields in enumerate(self.fields):
                end = b" %d\n" % self.time_ns(day, tick)
                lines = map(
                    operator.add, self.prefixes, fields[first:] + fields[:first], strict=False
                )
                file.write(end.join(lines) + end)

    def load_days(self, node, days):
        """Loads the days with the given numbers, without the silent devices, and compacts them."""
        path = node.directory / "day.lp"
        for day in days:
            self.write_day(path, day)
            node.load(path)
        node.compact()

    def silent_rows(self, days):
        return [Row(name, END_NS - days * DAY_NS, 0.5, None) for name in self.silent]

    def write_silent(self, path, days):
        lines = (
            f"m,device_id={row.device_id},region=r0 temp={row.temp} {row.time_ns}"
            for row in self.silent_rows(days)
        )
        return write_lines(path, lines)

    def count(self, days):
        return days * self.ticks_per_day * self.devices + len(self.silent)

    def list_rows(self, day, ticks):
        return [
            Row(f"d{n:05}", self.time_ns(day, tick), self.temp(n, day, tick), alarm_of(n))
            for tick in ticks
            for n in range(self.devices)
        ]


def alarm_of(device):
    return device if device % SILENT_EVERY == 0 else None


def format_prefix(device):
    """Returns the part of a device's lines that never changes."""
    alarm = "" if alarm_of(device) is None else f"alarm={alarm_of(device)}i,"
    return f"m,device_id=d{device:05},region=r{device % 16} {alarm}".encode()


def format_fields(walk):
    temp, humidity, pressure = walk
    return f"temp={temp / 10},humidity={humidity / 10},pressure={pressure}i".encode()


class Present:
    """The rows from which the correct results follow, for a history of `days`."""

    def __init__(self, sensors, days):
        today = DAYS[-1] - 1
        ticks = range(sensors.ticks_per_day)
        self.last_ns = sensors.time_ns(today, ticks[-1])
        self.hour_start_ns = self.last_ns - HOUR_NS
        recent = [tick for tick in ticks if sensors.time_ns(today, tick) > self.hour_start_ns]
        self.last_hour = sensors.list_rows(today, recent)
        self.latest = self.last_hour[-sensors.devices :] + sensors.silent_rows(days)

        history = range(DAYS[-1] - days, DAYS[-1])
        self.prefix_max = [
            max(sensors.temp(device, day, tick) for day in history for tick in ticks)
            for device in range(10)
        ]


@dataclasses.dataclass(frozen=True)
class PresentQuery:
    # `{hour}` stands for the condition on the last hour.
    text: str
    # Takes a Present, and returns the correct rows in any order. Other columns are ignored.
    expected: Callable
    is_influxql: bool = False


def select(rows, columns="device_id time temp", prefix=""):
    """Returns `columns` of the rows of the devices that start with `prefix`."""
    return [
        {name: getattr(row, "time_ns" if name == "time" else name) for name in columns.split()}
        for row in rows
        if row.device_id.startswith(prefix)
    ]


def latest(columns="device_id time temp", prefix=""):
    return lambda present: select(present.latest, columns, prefix)


def last_hour(prefix):
    return lambda present: select(present.last_hour, prefix=prefix)


def hourly_mean(present):
    return [{"temp": statistics.fmean(row.temp for row in present.last_hour)}]


def newest_hundred(present):
    # All devices report at the same time, so any hundred of them are correct.
    return [{"time": present.last_ns}] * 100


def device_list(present):
    rows = sorted(present.latest, key=lambda row: (row.time_ns, row.device_id))[:50]
    return select(rows, "device_id time")


def prefix_maxima(present):
    return [{"device_id": f"{PREFIX}{n}", "temp": t} for n, t in enumerate(present.prefix_max)]


LAST_TEMP = "SELECT device_id, last_value(temp ORDER BY time) AS temp FROM m"
OF_PREFIX = f"device_id LIKE '{PREFIX}%'"
OF_DEVICE = f"device_id = '{DEVICE}'"
# The first three are plotted.
QUERIES = {
    "InfluxQL: last row of each series": PresentQuery(
        "SELECT * FROM m GROUP BY * ORDER BY time DESC LIMIT 1", latest(), is_influxql=True
    ),
    "row_number() = 1": PresentQuery(
        """SELECT * FROM (
               SELECT *, row_number() OVER (PARTITION BY device_id ORDER BY time DESC) AS n FROM m)
           WHERE n = 1""",
        latest(),
    ),
    "the console's device list": PresentQuery(
        """WITH aged AS (
               SELECT device_id, last_seen, to_unixtime(now()) - to_unixtime(last_seen) AS age
               FROM system.devices),
           fleet AS (SELECT *, age > 3600 AS silent FROM aged)
           SELECT *, last_seen AS time FROM fleet WHERE strpos(lower(device_id), '') > 0
           ORDER BY last_seen, device_id LIMIT 50""",
        device_list,
    ),
    "latest()": PresentQuery("SELECT * FROM latest(m)", latest()),
    "device_state()": PresentQuery("SELECT * FROM device_state(m)", latest()),
    "last() of every field": PresentQuery(
        """SELECT max(time) AS time, device_id, last(alarm, time) AS alarm,
                  last(temp, time) AS temp, last(humidity, time) AS humidity,
                  last(pressure, time) AS pressure
           FROM m GROUP BY device_id""",
        latest(),
    ),
    "DISTINCT ON": PresentQuery(
        "SELECT DISTINCT ON (device_id) * FROM m ORDER BY device_id, time DESC", latest()
    ),
    "last value by device": PresentQuery(f"{LAST_TEMP} GROUP BY 1", latest("device_id temp")),
    "last value of a rare field": PresentQuery(
        "SELECT device_id, last(alarm, time) AS alarm FROM m GROUP BY 1", latest("device_id alarm")
    ),
    "newest 100 rows": PresentQuery("SELECT * FROM m ORDER BY time DESC LIMIT 100", newest_hundred),
    "last row of one device": PresentQuery(
        f"SELECT * FROM m WHERE {OF_DEVICE} ORDER BY time DESC LIMIT 1", latest(prefix=DEVICE)
    ),
    "mean of the last hour": PresentQuery(
        "SELECT avg(temp) AS temp FROM m WHERE {hour}", hourly_mean
    ),
    "LIKE: last values": PresentQuery(
        f"{LAST_TEMP} WHERE {OF_PREFIX} GROUP BY 1", latest("device_id temp", PREFIX)
    ),
    "LIKE: newest 10 rows": PresentQuery(
        f"SELECT * FROM m WHERE {OF_PREFIX} ORDER BY time DESC LIMIT 10", latest(prefix=PREFIX)
    ),
    "IN (SELECT): last hour": PresentQuery(
        f"""SELECT * FROM m
            WHERE {{hour}} AND device_id IN (SELECT device_id FROM latest(m) WHERE {OF_PREFIX})""",
        last_hour(PREFIX),
    ),
    "InfluxQL: last() by device": PresentQuery(
        "SELECT last(temp) AS temp FROM m GROUP BY device_id", latest(), is_influxql=True
    ),
    "InfluxQL: newest 100 rows": PresentQuery(
        "SELECT * FROM m ORDER BY time DESC LIMIT 100", newest_hundred, is_influxql=True
    ),
    "InfluxQL: last hour of one device": PresentQuery(
        f"SELECT * FROM m WHERE {OF_DEVICE} AND {{hour}}", last_hour(DEVICE), is_influxql=True
    ),
    "InfluxQL: tag values": PresentQuery(
        "SHOW TAG VALUES FROM m WITH KEY = device_id",
        lambda present: [{"value": row.device_id} for row in present.latest],
        is_influxql=True,
    ),
    # This one reads the past of ten devices, so it may grow with their rows.
    "LIKE: maxima of all days": PresentQuery(
        f"SELECT device_id, max(temp) AS temp FROM m WHERE {OF_PREFIX} GROUP BY 1",
        prefix_maxima,
    ),
}


def run_influxql(node, text):
    """Returns the seconds that a statement took, and its rows with their tags."""
    seconds, body = node.request_json("GET", "/query", db=DATABASE, q=text)
    [result] = body["results"]
    if "error" in result:
        raise BenchmarkError(result["error"])
    return seconds, [
        series.get("tags", {}) | dict(zip(series["columns"], values, strict=True))
        for series in result.get("series", [])
        for values in series["values"]
    ]


def normalize(rows, columns):
    """Returns `columns` of `rows` as sorted lists. Times, which are whole seconds, become ns."""

    def read(row, column):
        value = row.get(column)
        if column == "time" and isinstance(value, str):
            parsed = datetime.datetime.fromisoformat(value).replace(tzinfo=datetime.UTC)
            return round(parsed.timestamp()) * SECOND_NS
        return value

    return sorted(([read(row, column) for column in columns] for row in rows), key=str)


def time_query(node, query, present):
    """Returns the seconds that a query took. Raises BenchmarkError if its result is wrong."""
    start = datetime.datetime.fromtimestamp(present.hour_start_ns // SECOND_NS, datetime.UTC)
    text = query.text.format(hour=f"time > '{start:%Y-%m-%dT%H:%M:%SZ}'")
    seconds, rows = run_influxql(node, text) if query.is_influxql else node.sql(text)

    expected = query.expected(present)
    expect("the number of rows", len(rows), len(expected))
    columns = list(expected[0])
    for got, want in zip(normalize(rows, columns), normalize(expected, columns), strict=True):
        if not is_close(got, want):
            raise BenchmarkError(f"wrong result: {got} instead of {want}")
    return seconds


def stored_bytes(node):
    """Returns the size of the live Parquet files, after a flush of the rows that are in none."""
    node.sql("FLUSH")
    return node.rows("SELECT sum(bytes) AS bytes FROM system.files")[0]["bytes"]


@dataclasses.dataclass
class Contestant:
    """The running node of a point."""

    point: Point
    node: Node
    present: Present
    rows: int
    # The failed queries. They fail the point only at the end, so the others are still measured.
    failures: list = dataclasses.field(default_factory=list)


def load(run, sensors, contestants):
    """Loads the nodes of one build so that they end together, and measures them after the wait."""
    path = run.directory / "day.lp"
    for day in range(DAYS[-1]):
        sensors.write_day(path, day)
        for contestant in contestants:
            point = contestant.point
            first_day = DAYS[-1] - point.size
            if day >= first_day and not point.error:
                with run.working_on(point, f"loading day {day - first_day + 1}"):
                    if day == first_day:
                        contestant.node.start()
                        silent = sensors.write_silent(run.directory / "silent.lp", point.size)
                        contestant.node.load(silent)
                    contestant.node.load(path)

    settle_s = run.context.arguments.settle_seconds
    with run.step(f"waiting {settle_s} s without writes"):
        time.sleep(settle_s)
    for contestant in reversed(loaded(contestants)):
        with run.working_on(contestant.point, "measuring the files"):
            contestant.point.add(settled_bytes=stored_bytes(contestant.node) / contestant.rows)
            expect("the stored rows", contestant.node.count("m"), contestant.rows)
            contestant.node.wait_until_idle()


def loaded(contestants):
    return [contestant for contestant in contestants if not contestant.point.error]


def time_rounds(run, name, contestants):
    """Times one query on all nodes. Round 0 warms the caches, and counts only if it is the last."""
    active = loaded(contestants)
    for number in range((run.context.arguments.rounds or run.case.rounds) + 1):
        for contestant in turn_order(active, number):
            point = contestant.point
            try:
                seconds = time_query(contestant.node, QUERIES[name], contestant.present)
            except BenchmarkError as error:
                log(f"error: {name}: {error}")
                contestant.failures.append(f"{name}: {error}")
                point.samples.pop(name, None)
                active.remove(contestant)
                continue

            if number > 0 or seconds > QUERY_BUDGET_S:
                point.add(**{name: 1000 * seconds})
            if sum(point.samples.get(name, [])) > 1000 * QUERY_BUDGET_S:
                active.remove(contestant)


def measure(run):
    with run.step("generating lines"):
        sensors = Sensors(
            run.scaled(DEVICES, minimum=SILENT_EVERY), run.scaled(ROWS_PER_DAY, minimum=1)
        )
        presents = {days: Present(sensors, days) for days in DAYS}

    with contextlib.ExitStack() as cleanup:
        contestants = []
        for curve in run.curves.values():
            for point in curve:
                node = cleanup.enter_context(run.create_node(point.build, shards=2))
                rows = sensors.count(point.size)
                contestants.append(Contestant(point, node, presents[point.size], rows))
            load(run, sensors, contestants[-len(curve) :])

        for name in QUERIES:
            with run.step(name):
                time_rounds(run, name, contestants)

        for contestant in loaded(contestants):
            point = contestant.point
            with run.working_on(point, "compacting"):
                contestant.node.sql("COMPACT")
                point.add(compacted_bytes=stored_bytes(contestant.node) / contestant.rows)
                point.add(million_rows=contestant.rows / 1e6)
            point.error = point.error or "\n".join(contestant.failures) or None


def divide(dividends, divisors, allowance=0):
    """Returns the ratio of two medians, or None if a list of samples is missing."""
    if not (dividends and divisors):
        return None
    return (statistics.median(dividends) + allowance) / (statistics.median(divisors) + allowance)


def ratios(run):
    for name in QUERIES:

        def growth(curve):
            return divide(curve[-1].samples.get(name), curve[0].samples.get(name), ALLOWANCE_MS)

        label = f"{name}, {DAYS[-1]} days to {DAYS[0]}"
        yield from run.ratio_rows(label, growth)

    def shorthand_ratio(curve):
        samples = curve[-1].samples
        return divide(samples.get("device_state()"), samples.get("last() of every field"))

    yield from run.ratio_rows("device_state() to last() of every field", shorthand_ratio)

    def size_ratio(curve):
        samples = curve[-1].samples
        return divide(samples.get("settled_bytes"), samples.get("compacted_bytes"))

    settle_s = run.context.arguments.settle_seconds
    label = f"bytes {settle_s} s after loading {DAYS[-1]} days to those after COMPACT"
    yield from run.ratio_rows(label, size_ratio)


HISTORY = ScaleCase(
    "Queries about the present by the length of history",
    "days",
    DAYS,
    {name: f"{name} in ms" for name in QUERIES}
    | {
        "million_rows": "million rows",
        "settled_bytes": "bytes per row after the wait",
        "compacted_bytes": "bytes per row after COMPACT",
    },
    measure,
    ratios,
    rounds=7,
    has_fixed_sizes=True,
)
