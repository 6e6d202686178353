"""Bulk ingest beside 20 alerts against none, and a silence alert over 30 days against one day.

Empty nodes take the same load in turns, with and without the alerts. The alerts start at even steps
within the first interval, so the load should last at least that long. Two look for silence, and the
others compare the last value of a field with a threshold.

    ingest_ratio        the rate with the alerts to that without
    month_to_day        the time of the silence alert over 30 days to that over one
"""

import concurrent.futures
import itertools
import os
import statistics
import time

from suite.context import Case
from suite.fleet import DAY_NS, SECOND_NS, TABLES, simulate, split_lines, write_lines
from suite.node import start_node
from suite.options import number
from suite.process import BenchmarkError, expect
from suite.progress import step
from suite.timing import medians, paired_ratios, take_turns

ALERTS = 20
SILENCE = "SELECT device_id FROM {} GROUP BY 1 HAVING max(time) < now() - INTERVAL '{}'"
THRESHOLD = (
    "SELECT device_id, last({column}, time) AS value FROM {table} "
    "GROUP BY 1 HAVING last({column}, time) > 1000000000"
)
# One device in this many has been silent since its first row.
SILENT_EVERY = 1_000


def wait_for_runs(node):
    """Returns the rows of `system.tasks` once each task has run."""

    def attempt():
        tasks = node.rows("SELECT last_run, error, elapsed_us, rows FROM system.tasks")
        if not all(task["last_run"] for task in tasks):
            raise BenchmarkError("an alert has not run")
        return tasks

    tasks = node.retry("the runs of the alerts", attempt)
    expect("the errors of the alerts", {task["error"] for task in tasks}, {None})
    return tasks


def list_queries(node):
    numeric = "SELECT * FROM system.columns WHERE type IN ('float', 'integer') ORDER BY position"
    thresholds = (THRESHOLD.format(**field) for field in itertools.cycle(node.rows(numeric)))
    silences = (SILENCE.format(table, "100 years") for table in TABLES)
    return list(itertools.islice(itertools.chain(silences, thresholds), ALERTS))


def measure_ingest(context):
    arguments = context.arguments
    counts = [2 * arguments.devices, arguments.rows]
    with step("generating lines"):
        path = simulate(
            context.build.binary, context.directory / "lines", arguments.devices, sum(counts)
        )
        first, rest = split_lines(path, counts)
        path.unlink()
    run_ms = []

    def load(side, index):
        with (
            step(f"round {index + 1}: {side}"),
            start_node(context) as node,
            concurrent.futures.ThreadPoolExecutor() as pool,
        ):
            node.load(first)
            queries = list_queries(node) if side == "alerts" else []
            os.sync()

            loading = pool.submit(node.load, rest)
            started = time.monotonic()
            for n, query in enumerate(queries):
                time.sleep(max(0, started + n * arguments.interval / ALERTS - time.monotonic()))
                node.sql(f"CREATE ALERT a{n} EVERY '{arguments.interval}s' AS {query}")
            seconds = loading.result()["seconds"]
            if queries:
                run_ms.extend(task["elapsed_us"] / 1000 for task in wait_for_runs(node))
            return seconds, None

    seconds = take_turns(["plain", "alerts"], load, arguments.rounds)
    rates = {side: round(arguments.rows / s) for side, s in medians(seconds).items()}
    ratios = paired_ratios(seconds["plain"], seconds["alerts"])
    return {
        "rows_per_s": rates,
        "ingest_ratio": statistics.median(ratios),
        "ingest_ratios": ratios,
        "run_ms": {"median": statistics.median(run_ms), "max": max(run_ms)},
    }


def measure_silence(context, node):
    devices = context.arguments.devices
    now_ns = time.time_ns() // SECOND_NS * SECOND_NS
    for table, days in {"day": 1, "month": 30}.items():
        times = range(now_ns - days * DAY_NS, now_ns + 1, DAY_NS // 2)
        lines = (
            f"{table},device_id=d{device} v=1 {time_ns}"
            for time_ns in times
            for device in range(devices)
            if device % SILENT_EVERY or time_ns == times[0]
        )
        node.load(write_lines(context.directory / "lines", lines))
    node.compact()

    def run(table, _):
        node.sql(f"CREATE ALERT {table} EVERY '1h' AS " + SILENCE.format(f'"{table}"', "6 hours"))
        [task] = wait_for_runs(node)
        node.sql(f"DROP ALERT {table}")
        expect("the silent devices", task["rows"], len(range(0, devices, SILENT_EVERY)))
        return task["elapsed_us"] / 1000, None

    run_ms = medians(take_turns(["day", "month"], run, context.arguments.runs, warm_up=1))
    return {"silence_ms": run_ms, "month_to_day": run_ms["month"] / run_ms["day"]}


def measure(context):
    ingest = measure_ingest(context)
    with step("timing a silence alert"), start_node(context) as node:
        return ingest | measure_silence(context, node)


CASE = Case(
    __doc__,
    measure,
    [
        number("--devices", "simulated devices", 100_000, minimum=2),
        number("--rows", "rows of each load", 12_000_000),
        number("--interval", "seconds between two runs of an alert", 30),
        number("--rounds", "turns with and without alerts", 3),
        number("--runs", "runs of each silence alert", 7),
    ],
)
