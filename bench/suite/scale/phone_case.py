"""Queries about the present state of many phones, each of which reports twice a day.

Ids are random UUIDs. 30 % of the phones also send `heart_rate`, all send `firmware` only with their
first row, and 1 % stop after that row. Every node takes its turn with each query, after `COMPACT`.
"""

import contextlib
import dataclasses
import random
import re
import time
import uuid

from suite.contestants import ALLUVIUM, BASELINE
from suite.fleet import DAY_NS, SECOND_NS, write_lines
from suite.process import BenchmarkError, expect
from suite.progress import log
from suite.report import ratio_row
from suite.scale.curve import ScaleCase
from suite.scale.present_case import divide
from suite.timing import turn_order

DEVICES = (20_000, 2_000_000)
# A larger fleet than the last of these gets proportionally more memory.
MEMORY_MIB = 512
REPORTS = 4
INTERVAL_NS = DAY_NS // 2
# A node skips the remaining rounds of a query once it has spent this many CPU-ms on it.
QUERY_BUDGET_MS = 15_000
# Number of devices that one turn reads one by one.
LOOKUPS = 20

# The console's queries, as of `server/console/src/pages`. `{silence}` is in seconds.
FLEET = """WITH aged AS (
    SELECT device_id, last_seen, clock_ahead, to_unixtime(now()) - to_unixtime(last_seen) AS age
    FROM system.devices),
fleet AS (SELECT *, age IS NULL OR age > {silence} AS silent FROM aged)"""
SEARCH = "strpos(lower(device_id), lower('')) > 0"
MAP = """SELECT count(*) AS n, min(device) AS device, avg(lat) AS lat, avg(lon) AS lon,
    min(lat) AS south, min(lon) AS west, max(lat) AS north, max(lon) AS east
FROM (
    SELECT device, last(lat, time) AS lat, last(lon, time) AS lon
    FROM (SELECT device_id AS device, time, lat, lon FROM phone)
    WHERE device IS NOT NULL AND lat IS NOT NULL AND lon IS NOT NULL
        AND time <= now() + INTERVAL '24 hours'
    GROUP BY device) p
WHERE lat BETWEEN -90 AND 90 AND (lat <> 0 OR lon <> 0) AND lon BETWEEN -180 AND 180
GROUP BY geohash(p.lat, p.lon, 2)"""
THRESHOLD = "SELECT count(*) AS n FROM device_state(phone) WHERE "
PER_DAY = "SELECT time_bucket('1d', time), count(DISTINCT device_id) AS n{} FROM phone GROUP BY 1"
HISTORY = "one device's history"
ERASED_COUNT = "count(*) after an erasure"

# Each query, and the attribute of `Phones` that is the sum of its column `n`, or its row count.
QUERIES = {
    "latest()": ("SELECT count(*) AS n FROM latest(phone)", "devices"),
    "threshold on a common field": (THRESHOLD + "battery < 2", "low_batteries"),
    "threshold on an optional field": (THRESHOLD + "heart_rate > 148", "high_heart_rates"),
    "threshold on a rare field": (THRESHOLD + "firmware = 7", "old_firmwares"),
    "silence alert": (
        """SELECT device_id, time AS last_seen FROM device_state(phone)
           WHERE time IS NULL OR time < now() - INTERVAL '{silence} seconds'""",
        "silent",
    ),
    "threshold alert": (
        "SELECT device_id, battery FROM device_state(phone) WHERE battery < 2",
        "low_batteries",
    ),
    "overview: totals": (
        f"""{FLEET} SELECT count(*) AS n, count(*) FILTER (WHERE silent) AS silent,
            count(*) FILTER (WHERE {SEARCH} AND silent) AS matching FROM fleet""",
        "devices",
    ),
    "overview: silent devices": (
        f"""{FLEET} SELECT * FROM fleet WHERE {SEARCH} AND silent
            ORDER BY last_seen DESC NULLS LAST, device_id LIMIT 50""",
        "silent_page",
    ),
    "overview: map": (MAP, "devices"),
    "first page of devices": (
        f"""{FLEET} SELECT * FROM fleet WHERE {SEARCH}
            ORDER BY device_id ASC NULLS FIRST LIMIT 50 OFFSET 0""",
        "page",
    ),
    "active devices per day": (PER_DAY.format(""), "device_days"),
    "the same with an average": (PER_DAY.format(", avg(battery)"), "device_days"),
    "average by region": ("SELECT region, avg(battery) FROM phone GROUP BY 1", "regions"),
}
# The queries that should cost little more than `latest()`, and must not spill.
STREAMED = [name for name in QUERIES if "alert" in name or name.startswith("overview")]


class Phones:
    """The lines of a fleet for the two days before today, and the correct results."""

    regions = 16

    def __init__(self, devices):
        self.devices = devices
        self.start_ns = (time.time_ns() // DAY_NS - 2) * DAY_NS
        self.silent = len(range(0, devices, 100))
        self.silent_page = min(50, self.silent)
        self.page = min(50, devices)
        self.rows = REPORTS * devices - (REPORTS - 1) * self.silent
        self.device_days = 2 * devices - self.silent

        last = [self.readings(n, 0 if n % 100 == 0 else REPORTS - 1) for n in range(devices)]
        self.low_batteries = sum(battery < 2 for battery, _ in last)
        self.high_heart_rates = sum((heart_rate or 0) > 148 for _, heart_rate in last)
        self.old_firmwares = len(range(7, devices, 50))

    @staticmethod
    def device_id(number):
        return uuid.UUID(int=random.Random(number).getrandbits(128), version=4)

    @staticmethod
    def readings(number, report):
        """Returns the battery level, and the heart rate or None."""
        noise = (number * REPORTS + report) * 2_654_435_761 >> 7
        return noise % 100, 50 + noise % 101 if number % 10 < 3 else None

    def write_prefixes(self, path):
        def prefix(n):
            tags = f"region=r{n % self.regions},model=m{n % 41},os=v{n % 7},carrier=c{n % 23}"
            return f"phone,device_id={self.device_id(n)},{tags}"

        return write_lines(path, map(prefix, range(self.devices)))

    def lines(self, prefixes, report):
        """Yields one report of each active device, in the order of time."""
        step_ns = INTERVAL_NS // self.devices // 1_000_000 * 1_000_000
        with prefixes.open() as file:
            for n, prefix in enumerate(file):
                if report > 0 and n % 100 == 0:
                    continue
                battery, heart_rate = self.readings(n, report)
                place = n * 40_503 + report
                fields = f"battery={battery}i,signal={-50 - place % 61}i,temp={place % 450 / 10}"
                fields += f",lat={30 + place % 29_989 / 1000:.3f},lon={place % 59_999 / 1000}"
                fields += f",heart_rate={heart_rate}i" if heart_rate else ""
                fields += f",firmware={n % 50}i" if report == 0 else ""
                time_ns = self.start_ns + report * INTERVAL_NS + n * step_ns
                yield f"{prefix[:-1]} {fields} {time_ns}"

    def silence_s(self):
        """Returns an age that only the silent devices exceed."""
        return (time.time_ns() - self.start_ns - DAY_NS) // SECOND_NS


@dataclasses.dataclass
class Contestant:
    point: object
    node: object
    phones: Phones

    def time_query(self, name):
        text, attribute = QUERIES[name]
        sql = text.format(silence=self.phones.silence_s())
        figures, [rows] = self.node.time_requests(self.node.sql, [sql])
        total = sum(row.get("n", 1) for row in rows)
        expect(f"the result of {name}", total, getattr(self.phones, attribute))
        return figures["cpu_ms"]

    def time_history(self, number):
        """Reads other devices in each round, so that their pages are not cached."""
        rng = random.Random(number)
        active = [n + (n % 100 == 0) for n in rng.sample(range(self.phones.devices - 1), LOOKUPS)]
        ids = map(self.phones.device_id, active)
        requests = [f"SELECT * FROM phone WHERE device_id = '{id}' ORDER BY time" for id in ids]
        figures, results = self.node.time_requests(self.node.sql, requests)
        expect(HISTORY, [len(rows) for rows in results], [REPORTS] * LOOKUPS)
        return figures["cpu_ms"]

    def time_erased_count(self, number):
        self.node.sql(f"ERASE DEVICE '{self.phones.device_id(100 * number + 1)}'")
        self.node.wait_until_idle()
        sql = "SELECT count(*) AS n FROM phone"
        figures, [rows] = self.node.time_requests(self.node.sql, [sql])
        expect(ERASED_COUNT, rows, [{"n": self.phones.rows - REPORTS * (number + 1)}])
        return figures["cpu_ms"]

    def count_spills(self, name):
        sql = QUERIES[name][0].format(silence=self.phones.silence_s())
        plan = str(self.node.rows(f"EXPLAIN ANALYZE {sql}"))
        return sum(map(int, re.findall(r"spill_count=(\d+)", plan)))


def load(run, contestants):
    """Loads the same lines into the nodes of one size."""
    phones = contestants[0].phones
    with run.step(f"generating {phones.devices:,} devices"):
        prefixes = phones.write_prefixes(run.directory / "prefixes")
    for report in range(REPORTS):
        with run.step(f"generating report {report + 1} of {REPORTS}"):
            path = write_lines(run.directory / "phones.lp", phones.lines(prefixes, report))
        for contestant in turn_order(contestants, report):
            with run.working_on(contestant.point, f"loading report {report + 1}"):
                contestant.node.load(path)
                contestant.node.wait_until_idle()

    for contestant in contestants:
        with run.working_on(contestant.point, "compacting"):
            node = contestant.node
            node.compact()
            last_values = sum(path.stat().st_size for path in node.data.glob("**/*.last"))
            contestant.point.add(
                load_us=1e6 * node.cpu_seconds() / phones.rows,
                row_bytes=node.parquet_bytes() / phones.rows,
                last_bytes=last_values / phones.devices,
            )


def time_rounds(run, name, contestants, measure):
    """Takes turns with `measure(contestant, round)`. Round 0 counts only if it is the last."""
    active = [contestant for contestant in contestants if not contestant.point.error]
    for number in range((run.context.arguments.rounds or run.case.rounds) + 1):
        for contestant in turn_order(active, number):
            point = contestant.point
            try:
                cpu_ms = measure(contestant, number)
            except BenchmarkError as error:
                log(f"error: {point.build.name}, {name}: {error}")
                if point.build.name == ALLUVIUM:
                    point.error = f"{name}: {error}"
                active.remove(contestant)
                continue

            if number > 0 or cpu_ms > QUERY_BUDGET_MS:
                point.add(**{name: cpu_ms})
            if sum(point.samples.get(name, [])) > QUERY_BUDGET_MS:
                active.remove(contestant)


def measure(run):
    with contextlib.ExitStack() as cleanup:
        contestants = []
        for points in zip(*run.curves.values(), strict=True):
            phones = Phones(max(points[0].size, 1_000))
            memory = f"--memory-bytes={MEMORY_MIB * max(1, phones.devices // DEVICES[-1])}MiB"
            for point in points:
                node = cleanup.enter_context(run.create_node(point.build, 2, memory))
                node.start()
                contestants.append(Contestant(point, node, phones))
            load(run, contestants[-len(points) :])

        for name in QUERIES:
            with run.step(name):
                time_rounds(run, name, contestants, lambda c, _, name=name: c.time_query(name))
        for contestant in contestants:
            with run.working_on(contestant.point, "counting spills"):
                contestant.point.add(spills=sum(map(contestant.count_spills, STREAMED)))

        with run.step(HISTORY):
            time_rounds(run, HISTORY, contestants, Contestant.time_history)
        with run.step(ERASED_COUNT):
            time_rounds(run, ERASED_COUNT, contestants, Contestant.time_erased_count)


def ratios(run):
    def between(dividend, divisor, index=-1):
        def read(curve):
            samples = curve[index].samples
            return divide(samples.get(dividend), samples.get(divisor))

        return run.ratio_rows(f"{dividend} to {divisor}, {run.sizes[index]:,} devices", read)

    common = "threshold on a common field"
    for index in (-1, 0):
        yield from between("threshold on an optional field", common, index)
    yield from between("threshold on a rare field", common)
    for name in [*STREAMED, "first page of devices"]:
        yield from between(name, "latest()")
    yield from between("the same with an average", "active devices per day")
    yield from between(ERASED_COUNT, "average by region")

    def growth(curve):
        return divide(curve[-1].samples.get(HISTORY), curve[0].samples.get(HISTORY))

    yield from run.ratio_rows(f"{HISTORY}, {run.sizes[-1]:,} devices to {run.sizes[0]:,}", growth)

    if BASELINE in run.curves:
        new, old = (run.curves[build][-1].samples for build in (ALLUVIUM, BASELINE))
        for name in ["latest()", common, "active devices per day", "average by region", "load_us"]:
            label = f"{run.case.figures[name]}, to the {BASELINE}"
            yield ratio_row(label, divide(new.get(name), old.get(name)))


PHONES = ScaleCase(
    "The current state of a fleet by its number of devices",
    "devices",
    DEVICES,
    {name: f"{name} in CPU-ms" for name in [*QUERIES, HISTORY, ERASED_COUNT]}
    | {
        "spills": "spills of the alerts and the overview",
        "load_us": "CPU-µs per row, through COMPACT",
        "row_bytes": "bytes per row",
        "last_bytes": "bytes of last values per device",
    },
    measure,
    ratios,
    rounds=5,
)
