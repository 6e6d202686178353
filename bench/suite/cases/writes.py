"""Prints rows/s, CPU time, acknowledgement latency, memory and bytes per row of one node.

Because machines differ and vary over time, each run also measures two baselines: a write and sync
on the same disk, and a null server that discards requests.

With `--against`, which may be repeated, all binaries instead receive the load in short interleaved
rounds, and speeds are relative to the first of the others. All servers run at the same time, so the
result compares the acknowledgement path, not the background work.
"""

import contextlib
import dataclasses
import os
import threading
import time

from suite.context import Case
from suite.fleet import TABLES, first_lines, simulate, split_lines
from suite.node import start_node
from suite.options import number
from suite.progress import step
from suite.report import describe_machine
from suite.server import generate_load
from suite.timing import paired_ratios, quantile, quartiles, take_turns, timed

NULL_SERVER_REQUESTS = 200_000
# The number of interleaved rounds, if there are enough requests.
ROUNDS = 60


@dataclasses.dataclass(frozen=True)
class Workload:
    lines_per_request: int
    connections: int
    # The workload sends `--rows` divided by `divisor`, but at most `max_rows`.
    divisor: int = 1
    max_rows: float = float("inf")

    @property
    def shape(self):
        return {"lines_per_request": self.lines_per_request, "connections": self.connections}

    def describe(self):
        return (
            f"Writes with {self.lines_per_request:,}-line requests, {self.connections} at a time."
        )


WORKLOADS = {
    "hundred": Workload(lines_per_request=100, connections=1, divisor=20, max_rows=300_000),
    "one": Workload(lines_per_request=1, connections=64, divisor=10, max_rows=500_000),
    "ten": Workload(lines_per_request=10, connections=64, divisor=5, max_rows=2_000_000),
    "bulk": Workload(lines_per_request=5000, connections=2),
}


def measure_sync_baseline(directory):
    """Times in-place writes of 4 KiB with `fdatasync`, the lower bound of a durable write."""
    with (directory / "sync-baseline").open("wb", buffering=0) as file:
        file.write(bytes(1 << 20))
        os.fsync(file)

        def write(index):
            os.pwrite(file.fileno(), bytes([index % 256]) * 4096, index % 256 * 4096)
            os.fdatasync(file)

        times_ms = [1000 * timed(write, index)[0] for index in range(500)]
    return {"p50_ms": quantile(times_ms, 0.5), "p99_ms": quantile(times_ms, 0.99)}


@contextlib.contextmanager
def sample_memory(node):
    """Yields a dictionary that receives the resident memory in MiB every 100 ms, by time."""
    samples = {}
    is_done = threading.Event()

    def sample():
        while not is_done.wait(0.1):
            samples[time.monotonic()] = node.memory_mib()

    thread = threading.Thread(target=sample, daemon=True)
    thread.start()
    try:
        yield samples
    finally:
        is_done.set()
        thread.join()


def measure_build(context, workload, path, rows):
    """Returns the figures of the build under test."""
    null_rows = NULL_SERVER_REQUESTS * workload.lines_per_request
    null_path = first_lines(path, null_rows) if null_rows < rows else path
    null_load = generate_load(null_path, **workload.shape)

    with start_node(context) as node:
        node.load(first_lines(path, workload.lines_per_request))
        # Otherwise the node's syncs would wait for the dirty pages of the lines.
        os.sync()
        cpu_before = node.cpu_seconds()
        with sample_memory(node) as samples:
            load = node.load(path, "--allow-failures", **workload.shape)
            # The generator reads its file first, which is not part of the load.
            started = time.monotonic() - load["seconds"]
            cpu_loaded = node.cpu_seconds()
            node.wait_until_idle()
            cpu_idle = node.cpu_seconds()

        node.sql("COMPACT")
        cpu_compacted = node.cpu_seconds()
        stored = node.count(*TABLES)
        node.stop()
        parquet_bytes = node.parquet_bytes()

    seconds = load["seconds"]
    text_bytes = path.stat().st_size
    request_rate = load["requests"] / seconds
    null_rate = null_load["requests"] / null_load["seconds"]
    memory = [mib for at, mib in samples.items() if at >= started]
    cpu = "cpu_s_per_million_rows"
    return {
        "rows": rows,
        "rows_stored": stored,
        **workload.shape,
        "seconds": seconds,
        "rows_per_s": round(rows / seconds),
        "requests_per_s": round(request_rate),
        "null_server_requests_per_s": round(null_rate),
        "ratio_to_null_server": request_rate / null_rate,
        "text_bytes_per_s": round(text_bytes / seconds),
        "text_bytes_per_row": text_bytes / rows,
        **{key: load[key] for key in ("ack_p50_ms", "ack_p99_ms", "ack_max_ms")},
        f"server_{cpu}": (cpu_loaded - cpu_before) / rows * 1e6,
        f"server_{cpu}_until_idle": (cpu_idle - cpu_before) / rows * 1e6,
        f"server_{cpu}_with_full_compaction": (cpu_compacted - cpu_before) / rows * 1e6,
        f"client_{cpu}": load["client_cpu_s"] / rows * 1e6,
        "server_rss_peak_mb": max(memory),
        "server_rss_first_half_mb": max(memory[: len(memory) // 2]),
        "server_rss_second_half_mb": max(memory[len(memory) // 2 :]),
        "parquet_bytes_per_row": parquet_bytes / max(1, stored),
        "failed_requests": load["failed_requests"],
    }


def compare_builds(context, workload, path, rows):
    """Returns the figures of each build, with the build under test last."""
    total_requests = max(1, rows // workload.lines_per_request)
    rounds = min(ROUNDS, max(1, total_requests // workload.connections))
    requests = total_requests // rounds
    parts = split_lines(path, [requests * workload.lines_per_request] * rounds)
    builds = [*context.builds[1:], context.build]

    def load(node, index):
        return node.load(parts[index], **workload.shape)["seconds"], None

    with contextlib.ExitStack() as cleanup:
        nodes = [cleanup.enter_context(start_node(context, build=build)) for build in builds]
        for node in nodes:
            node.load(first_lines(path, workload.lines_per_request))
        os.sync()
        cpu_before = {node: node.cpu_seconds() for node in nodes}
        seconds = take_turns(nodes, load, rounds)
        cpu_seconds = {node: node.cpu_seconds() - cpu_before[node] for node in nodes}

    return [
        {
            "binary": str(node.program),
            "requests_per_s": round(rounds * requests / sum(seconds[node])),
            "server_cpu_us_per_request": cpu_seconds[node] / (rounds * requests) * 1e6,
            "relative_speed": quartiles(paired_ratios(seconds[nodes[0]], seconds[node])),
        }
        for node in nodes
    ]


def measure_workload(context, workload, rows):
    path = context.directory / "lines.lp"
    simulate(context.build.binary, path, context.arguments.devices, rows)
    if context.arguments.against:
        return compare_builds(context, workload, path, rows)
    return measure_build(context, workload, path, rows)


def measure(context):
    arguments = context.arguments
    with context.scratch() as scratch:
        baseline = measure_sync_baseline(scratch.directory)
    results = {"machine": describe_machine(), "baseline_sync_4k": baseline}

    for name, workload in WORKLOADS.items():
        if arguments.case in (name, "all"):
            rows = min(arguments.rows // workload.divisor, workload.max_rows)
            with step(f"{name}: writing {rows:,} rows"), context.scratch() as scratch:
                results[name] = measure_workload(scratch, workload, rows)
    return results


OPTIONS = [
    number("--rows", "rows of `bulk`; the other workloads use fewer", 10_000_000, minimum=100),
    number("--devices", "simulated devices", 10_000, minimum=2),
]
SUMMARIES = {name: workload.describe() for name, workload in WORKLOADS.items()}
SUMMARIES["all"] = "The four write workloads above. This is the default."
CASES = {
    name: Case(f"{summary}\n\n{__doc__}", measure, OPTIONS, compares_builds=True)
    for name, summary in SUMMARIES.items()
}
