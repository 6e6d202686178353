"""The CPU time of aggregates and its division, by the number of cores that a node is told to have.

The machine need not have those cores. `EXPLAIN ANALYZE` has the time of each operator in each
partition. With enough cores, the partitions of an operator run at once, so the longest chain of
work is at most the sum of each operator's slowest partition. Its share is that sum divided by the
time of all partitions. Planning and the response are in neither.
"""

import collections
import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from suite.contestants import ALLUVIUM, BASELINE
from suite.node import Node
from suite.phones import simulate_phones
from suite.process import expect
from suite.progress import log
from suite.report import ratio_row
from suite.scale.curve import CaseRun, Point, ScaleCase, ratio
from suite.timing import take_turns

DEVICES = 10_000
ROWS = {"small": 2_000_000, "large": 12_000_000}

AGGREGATES = {
    "by region, filtered": """SELECT region, avg(cpu_temp) FROM phone WHERE battery_pct < 50
        GROUP BY 1 ORDER BY 1""",
    "by device and day": """SELECT count(*), max(mean) FROM (SELECT device_id,
        time_bucket('1d', time), avg(cpu_temp) AS mean FROM phone GROUP BY 1, 2)""",
    "by hour": "SELECT time_bucket('1h', time), avg(cpu_temp) FROM phone GROUP BY 1 ORDER BY 1",
    "top 10 devices": """SELECT device_id, max(cpu_temp) FROM phone
        GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 10""",
}
QUERIES = AGGREGATES | {
    "one device": """SELECT time_bucket('1m', time), avg(cpu_temp) FROM phone
        WHERE device_id = 'phone-000002' GROUP BY 1 ORDER BY 1"""
}
CPU_FIGURES = {f"{size} {name}": f"CPU-ms, {size}, {name}" for size in ROWS for name in QUERIES}
SHARE_FIGURES = {
    **{
        f"{size} {name} chain": f"longest chain's share, {size}, {name}"
        for size in ROWS
        for name in AGGREGATES
    },
    **{f"{size} partition": f"largest partition's share of a {size} scan" for size in ROWS},
}
# The suffixes of times and counts in a plan.
UNITS = {"ns": 1e-9, "µs": 1e-6, "ms": 1e-3, "s": 1, "": 1, "K": 1e3, "M": 1e6, "B": 1e9}


def explain(node: Node, sql: str) -> str:
    """Runs a query, and returns its plan with the metrics of each partition."""
    return "\n".join(row["plan"] for row in node.rows(f"EXPLAIN ANALYZE VERBOSE {sql}"))


def critical_share(plan: str, metric: str) -> float:
    """Returns the share of a metric that is in the largest partition of each operator."""
    pattern = rf"\b(?:{metric})\{{partition=(\d+)[^}}]*\}}=([\d.]+) ?(\w*)"
    longest = 0.0
    total = 0.0
    for operator in plan.splitlines():
        partitions: dict[str, float] = collections.defaultdict(float)
        for partition, value, unit in re.findall(pattern, operator):
            partitions[partition] += float(value) * UNITS[unit]
        longest += max(partitions.values(), default=0)
        total += sum(partitions.values())
    return longest / total


@contextlib.contextmanager
def without_preemption(node: Node) -> Iterator[None]:
    """Lets each thread run until it waits. An operator's time is then its CPU time."""
    assert node.process, "the node must be running"
    tasks = Path(f"/proc/{node.process.pid}/task")

    def set_policy(policy: int) -> None:
        parameters = os.sched_param(os.sched_get_priority_min(policy))
        for task in tasks.iterdir():
            with contextlib.suppress(ProcessLookupError):
                os.sched_setscheduler(int(task.name), policy, parameters)

    try:
        set_policy(os.SCHED_FIFO)
    except PermissionError:
        log("warning: without CAP_SYS_NICE, the longest chain includes waits for a core")
    try:
        yield
    finally:
        set_policy(os.SCHED_OTHER)


def measure_shares(node: Node, point: Point, size: str) -> None:
    with without_preemption(node):
        plans = {name: explain(node, sql) for name, sql in AGGREGATES.items()}
    for name, plan in plans.items():
        share = critical_share(plan, "elapsed_compute|repartition_time")
        point.add(**{f"{size} {name} chain": share})
    point.add(**{f"{size} partition": critical_share(plans["by hour"], "rows_scanned")})


def measure_size(run: CaseRun, points: list[Point], size: str) -> None:
    """Queries the same compacted files of two shards with each number of cores."""
    rows = run.scaled(ROWS[size], minimum=200)
    rounds = run.context.arguments.rounds or run.case.rounds
    with contextlib.ExitStack() as cleanup:
        source = cleanup.enter_context(run.create_node(points[0].build, 2))
        with run.step(f"loading {rows:,} rows"):
            devices = run.scaled(DEVICES, minimum=10)
            lines = simulate_phones(source.program, run.directory / "lines.lp", devices, rows)
            source.start()
            source.load(lines)
            source.compact()
            expect("the stored rows", source.count("phone"), rows)
            source.stop()

        nodes = {}
        for point in points:
            node = run.create_node(point.build, 2, f"--cores={point.size}", copy_of=source.data)
            nodes[point.size] = cleanup.enter_context(node)
            node.start()
            node.wait_until_idle()

        for name, sql in QUERIES.items():

            def take_turn(cores: int, _: int) -> tuple[float, Any]:
                requests = [sql] * (1 if name in AGGREGATES else 50)
                figures, results = nodes[cores].time_requests(nodes[cores].sql, requests)
                return figures["cpu_ms"], results[0]

            with run.step(f"querying {name}"):
                cpu_ms = take_turns(nodes, take_turn, rounds, warm_up=2)
            for point in points:
                point.samples[f"{size} {name}"] = cpu_ms[point.size]

        with run.step("analyzing the plans"):
            for point in points * rounds:
                measure_shares(nodes[point.size], point, size)


def measure(run: CaseRun) -> None:
    # Older binaries have no setting `cores`.
    run.curves.pop(BASELINE, None)
    for size in ROWS:
        measure_size(run, run.curves[ALLUVIUM], size)


def ratios(run: CaseRun) -> Iterator[dict[str, Any]]:
    few, *_, many = run.curves[ALLUVIUM]
    for figure, label in CPU_FIGURES.items():
        yield ratio_row(f"{label}, {many.size} cores to {few.size}", ratio(many, few, figure))
    for figure, label in SHARE_FIGURES.items():
        yield ratio_row(f"{label}, {many.size} cores", many.median(figure))


AGGREGATE = ScaleCase(
    "Aggregates by the number of cores",
    "cores",
    (2, 8, 32),
    CPU_FIGURES | SHARE_FIGURES,
    measure,
    ratios,
    rounds=7,
    has_fixed_sizes=True,
)
