"""The cost of many shards on three nodes, under writes and while idle."""

import os
import statistics
import time

from suite.node import read_terms, settle
from suite.process import busy_loops, expect
from suite.scale.curve import ScaleCase

# A cluster has settled once no term has changed for this long.
STABLE_S = 5
# The further time in which the timers and threads of the last write expire.
COOL_DOWN_S = 5
IDLE_S, BUSY_S = 15, 10
BUSY_LOOPS_PER_CORE = 2
THREAD_SAMPLES = 10


def warm_up(run, nodes, path):
    """Writes `path`, and returns the terms once the elections and leader transfers have ended."""
    nodes[0].retry("the first write", lambda: nodes[0].load(path))
    return settle(nodes[0], run.scaled(STABLE_S, minimum=1))


def total_cpu_seconds(nodes):
    return sum(node.cpu_seconds() for node in nodes)


def measure_writes(run):
    with run.step("generating lines"):
        counts = [run.scaled(rows, minimum=100) for rows in [100_000, *[500_000] * 3]]
        devices = run.scaled(10_000, minimum=10)
        lines = run.generate_lines(run.directory, devices, counts)

    def measure(point):
        with run.start_cluster(point.build, point.size) as nodes:
            warm_up(run, nodes, lines.paths[0])
            os.sync()
            cpu_before = total_cpu_seconds(nodes)
            # With a third for each node, two thirds are forwarded, wherever the leaders are.
            seconds = sum(
                node.load(path, connections=run.context.arguments.connections)["seconds"]
                for node, path in zip(nodes, lines.paths[1:], strict=True)
            )
            cpu_seconds = total_cpu_seconds(nodes) - cpu_before
            peak_mib = statistics.mean(node.memory_mib("VmHWM") for node in nodes)
            expect("the number of shards", len(read_terms(nodes[0])), point.size)
            lines.check(nodes[0])
        rows = sum(counts[1:])
        point.add(
            rows_per_s=rows / seconds,
            cpu_s_per_million_rows=cpu_seconds / rows * 1e6,
            peak_memory_mib=peak_mib,
        )

    run.measure_points(measure)


def write_ratios(run):
    connections = run.context.arguments.connections
    for row in run.growth_rows("rows_per_s"):
        yield row | {"ratio": f"{connections} connections, {row['ratio']}"}


def observe_idle(nodes, seconds):
    """Returns the figures of the average node over `seconds` without requests."""
    started, cpu_before, threads = time.monotonic(), total_cpu_seconds(nodes), []
    for _ in range(THREAD_SAMPLES):
        time.sleep(seconds / THREAD_SAMPLES)
        threads.append([node.process_status("Threads") for node in nodes])
    cores = (total_cpu_seconds(nodes) - cpu_before) / (time.monotonic() - started)
    return {
        "cpu_percent": 100 * cores / len(nodes),
        # The minimum leaves out the threads that a pool is about to release.
        "threads": statistics.mean(map(min, zip(*threads, strict=True))),
        "memory_mib": statistics.mean(node.memory_mib() for node in nodes),
    }


def measure_idle(run):
    # Every shard receives a few rows, as in a cluster that is in use.
    devices = 20 * run.sizes[-1]
    lines = run.generate_lines(run.directory, devices, [devices])

    def measure(point):
        with run.start_cluster(point.build, point.size) as nodes:
            terms = warm_up(run, nodes, lines.paths[0])
            expect("the number of shards", len(terms), point.size)
            time.sleep(run.scaled(COOL_DOWN_S, minimum=0))
            point.add(**observe_idle(nodes, run.scaled(IDLE_S, minimum=1)))
            with busy_loops(BUSY_LOOPS_PER_CORE):
                time.sleep(run.scaled(BUSY_S, minimum=1))
            point.add(elections=sum(read_terms(nodes[0])) - sum(terms))
            lines.check(nodes[0])
            for node in nodes:
                node.kill()
            point.add(wal_mib=statistics.mean(node.wal_mib() for node in nodes))

    run.measure_points(measure)


def idle_ratios(run):
    yield from run.growth_rows("cpu_percent")
    yield from run.growth_rows("threads")
    label = f"elections with {run.sizes[-1]} shards"
    yield from run.ratio_rows(label, lambda curve: curve[-1].median("elections"))


SHARDS = ScaleCase(
    "Bulk writes to three nodes by the number of shards",
    "shards",
    (2, 16, 64),
    {
        "rows_per_s": "rows/s",
        "cpu_s_per_million_rows": "CPU-s per million rows, all nodes",
        "peak_memory_mib": "peak memory per node in MiB",
    },
    measure_writes,
    write_ratios,
)
IDLE = ScaleCase(
    "An idle node of three by the number of shards",
    "shards",
    (2, 32, 256),
    {
        "cpu_percent": "CPU in % of a core",
        "wal_mib": "WAL in MiB",
        "memory_mib": "memory in MiB",
        "threads": "threads",
        "elections": "elections",
    },
    measure_idle,
    idle_ratios,
    rounds=1,
)
