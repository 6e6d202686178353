"""The cost of a long history: `latest()`, and the restart of a node with many tables.

Both cases build a data directory for each point first. Each measurement then starts a node on a
copy of it.
"""

import itertools
import os
import statistics
import time

from suite.fleet import DAY_NS, START_NS
from suite.node import copy_data
from suite.scale.curve import ScaleCase
from suite.timing import timed

HOUR_NS = DAY_NS // 24
# One meter in this many reports only on the first day, so recent files alone give a wrong result.
SILENT_EVERY = 100
# Far less than a cached row takes, so that the last-value cache cannot hold the table.
CACHE_BYTES_PER_DEVICE = 16
REPEATED_QUERIES = 3
RESTART_DAYS = 30


def meter_lines(serials):
    """Returns one line for each meter, with placeholders for its day and time."""
    return "".join(
        f"meter,device_id=meter-{serial:07},region=r{serial % 16} "
        f"serial={serial}i,day=DAYi,volts={220 + serial % 199 / 10} TIME\n"
        for serial in serials
    ).encode()


class MeterHistory:
    """Meters that report once a day."""

    def __init__(self, run):
        self.run, self.devices = run, run.scaled(1_000_000, minimum=2 * SILENT_EVERY)
        self.active = [serial for serial in range(self.devices) if serial % SILENT_EVERY]
        self.first_day, self.later_day = meter_lines(range(self.devices)), meter_lines(self.active)

    def create_node(self, build, copy_of=None):
        flag = f"--last-cache-bytes={CACHE_BYTES_PER_DEVICE * self.devices}"
        return self.run.create_node(build, 2, flag, copy_of=copy_of)

    def extend(self, point, previous):
        """Builds the data of `point` by adding days to that of the `previous` point, if any."""
        path = self.run.directory / "day.lp"
        with self.create_node(point.build, previous and previous.directory / "data") as node:
            node.start()
            for day in range(previous.size if previous else 0, point.size):
                lines = (self.later_day if day else self.first_day).replace(b"DAY", b"%d" % day)
                path.write_bytes(lines.replace(b"TIME", b"%d" % (START_NS + day * DAY_NS)))
                node.load(path)
            node.sql("FLUSH")
            node.wait_until_idle()
            node.stop()
            copy_data(node.data, point.directory / "data")

    def time_latest(self, node, days):
        """Returns the milliseconds that the latest rows of all meters take."""
        sql = "SELECT count(*) AS n, sum(serial) AS serials, sum(day * serial) AS days"
        expected = {
            "n": self.devices,
            "serials": sum(range(self.devices)),
            "days": (days - 1) * sum(self.active),
        }
        return 1000 * node.check("latest()", f"{sql} FROM latest(meter)", expected)

    def measure(self, point):
        with self.create_node(point.build, point.directory / "data") as node:
            os.sync()
            start_ms = 1000 * timed(node.start)[0]
            first_ms = self.time_latest(node, point.size)
            node.wait_until_idle()
            times = [self.time_latest(node, point.size) for _ in range(REPEATED_QUERIES)]
        point.add(repeated_ms=statistics.median(times), first_ms=first_ms, start_ms=start_ms)


def measure_latest(run):
    history = MeterHistory(run)
    for curve in run.curves.values():
        for previous, point in itertools.pairwise([None, *curve]):
            point.error = previous and previous.error
            if not point.error:
                with run.working_on(point, "loading"):
                    history.extend(point, previous)
    run.measure_points(history.measure)


def latest_ratios(run):
    yield from run.growth_rows("repeated_ms")
    yield from run.growth_rows("first_ms")


def check_table(node, table):
    hours = 24 * RESTART_DAYS
    expected = {"n": hours, "total": sum(range(hours)) + table * hours}
    node.check(f"t{table}", f"SELECT count(*) AS n, sum(value) AS total FROM t{table}", expected)


def time_start(node):
    """Starts a node, and returns the milliseconds until the end of its first query."""
    os.sync()
    started = time.perf_counter()
    node.start()
    # A linearizable query waits until the shard has applied its whole log.
    node.retry("the start", lambda: node.sql("SELECT count(*) FROM t0"), interval_s=0.002)
    return 1000 * (time.perf_counter() - started)


def build_tables(run, point):
    """Saves a directory as `kill -9` leaves it after COMPACT, and again with nothing to replay."""
    path = run.directory / "day.lp"
    with run.create_node(point.build, shards=1) as node:
        node.start()
        for day in range(RESTART_DAYS):
            lines = (
                f"t{table},device_id=d value={table + hour}i {START_NS + hour * HOUR_NS}\n"
                for hour in range(24 * day, 24 * day + 24)
                for table in range(point.size)
            )
            path.write_text("".join(lines))
            node.load(path)
            node.sql("FLUSH")
        node.sql("COMPACT")
        files = node.count("system.files")
        node.kill()
        point.add(files=files)
        copy_data(node.data, point.directory / "killed")

        time_start(node)
        for table in range(point.size):
            check_table(node, table)
        # Replay starts at the last flush, so one more flush leaves nothing to replay.
        path.write_text(f"marker,device_id=d value=0i {START_NS}\n")
        node.load(path)
        node.sql("FLUSH")
        node.stop()
        copy_data(node.data, point.directory / "clean")


def measure_restart(run):
    def measure(point):
        for state in ("killed", "clean"):
            with run.create_node(point.build, shards=1, copy_of=point.directory / state) as node:
                start_ms = time_start(node)
                check_table(node, point.size - 1)
            point.add(**{f"{state}_ms": start_ms})

    for curve in run.curves.values():
        for point in curve:
            with run.working_on(point, "loading and compacting"):
                build_tables(run, point)
    run.measure_points(measure)


def restart_ratios(run):
    def replay_ratio(curve):
        return (
            None
            if curve[-1].error
            else curve[-1].median("killed_ms") / curve[-1].median("clean_ms")
        )

    def file_ratio(curve):
        return None if curve[-1].error else curve[-1].median("files") / (tables * RESTART_DAYS)

    tables = run.sizes[-1]
    label = f"start after kill -9 to a clean start, {tables} tables"
    yield from run.ratio_rows(label, replay_ratio)
    yield from run.ratio_rows(f"files per table and day, {tables} tables", file_ratio)


LATEST = ScaleCase(
    "latest() by the length of history",
    "days",
    (1, 3, 10, 30),
    {
        "repeated_ms": "repeated query in ms",
        "first_ms": "first query after a start in ms",
        "start_ms": "start in ms",
    },
    measure_latest,
    latest_ratios,
    rounds=5,
    has_fixed_sizes=True,
)
RESTART = ScaleCase(
    "Restart after 30 daily flushes and COMPACT",
    "tables",
    (50, 200, 800),
    {"killed_ms": "start after kill -9 in ms", "clean_ms": "clean start in ms", "files": "files"},
    measure_restart,
    restart_ratios,
    rounds=5,
)
