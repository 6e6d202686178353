"""Memory and compaction of one node, by the number of cores that it is told to have.

The machine need not have those cores: bytes, rows and CPU time hardly depend on it.
"""

import collections
import concurrent.futures
import contextlib
import pathlib
import re
import threading

from suite.contestants import ALLUVIUM, BASELINE
from suite.dashboard_load import DashboardClient, MemorySampler
from suite.node import Node
from suite.report import ratio_row
from suite.scale.curve import ScaleCase

MEMORY_GIB = (1, 2, 4)
DEVICES = 10_000
CLIENTS = 16
LOAD_ROWS = 3_000_000
# Half of these are in the table `phone`.
COMPACTED_ROWS = 24_000_000
SAMPLE_INTERVAL_S = 0.01

FIGURES = {
    **{f"peak_{gib}": f"peak anonymous memory to {gib} GiB" for gib in MEMORY_GIB},
    **{f"errors_{gib}": f"failed requests with {gib} GiB" for gib in MEMORY_GIB},
    "chain_share": "longest chain's share of COMPACT",
}


def peak_under_load(node, lines, devices):
    """Returns the peak of the anonymous memory in MiB, and the errors of all requests.

    The clients query the first file of `lines` while the second is written.
    """
    clients = [DashboardClient(node, devices, seed, sorts=False) for seed in range(CLIENTS)]
    is_loaded = threading.Event()
    with MemorySampler(node) as sampler, concurrent.futures.ThreadPoolExecutor(CLIENTS) as pool:
        node.load(lines.paths[0])
        runs = [pool.submit(client.run, is_loaded) for client in clients]
        try:
            load = node.load(lines.paths[1], "--allow-failures", connections=CLIENTS)
        finally:
            is_loaded.set()
        for run in runs:
            run.result()

    if not load["failed_requests"]:
        lines.check(node)
    errors = [error for client in clients for error in client.errors]
    return sampler.peak_mib, errors + ["a write was refused"] * load["failed_requests"]


def measure_memory(run, points):
    devices = run.scaled(DEVICES, minimum=10)
    lines = run.generate_lines(run.directory, devices, [run.scaled(LOAD_ROWS, minimum=200)] * 2)
    for point in points:
        for gib in MEMORY_GIB:
            flags = [f"--cores={point.size}", f"--memory-bytes={gib}GiB"]
            with run.working_on(point, f"{gib} GiB"), Node(run.context, *flags) as node:
                node.start()
                peak_mib, errors = peak_under_load(node, lines, devices)
                point.add(**{f"peak_{gib}": peak_mib / 1024 / gib, f"errors_{gib}": len(errors)})


def sample_threads(pid, threads):
    """Updates `threads`, which has the name and the CPU seconds of each thread by its id."""
    for task in pathlib.Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(OSError):
            seconds = int((task / "schedstat").read_text().split()[0]) / 1e9
            threads[int(task.name)] = ((task / "comm").read_text().strip(), seconds)


def longest_chain(threads):
    """Returns the CPU seconds of the longest chain of a shard's compactions.

    A shard's jobs run in turn. Each takes the time of its own thread, `compact-SHARD`, and of the
    busiest thread of each pool that it starts, `compact-SHARD.NUMBER`.
    """
    steps = collections.defaultdict(list)
    for _, (name, seconds) in sorted(threads.items()):
        if match := re.fullmatch(r"compact-(\w+)(\.\d+)?", name):
            chain = steps[match[1]]
            if match[2] in (None, ".0") or not chain:
                chain.append(0)
            chain[-1] = max(chain[-1], seconds)
    return max(map(sum, steps.values()), default=0)


def measure_compaction(node):
    """Returns the share of the CPU time of COMPACT that is in its longest chain."""
    threads = {}
    cpu_before = node.cpu_seconds()
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        compacted = pool.submit(node.sql, "COMPACT TABLE phone")
        while not concurrent.futures.wait([compacted], SAMPLE_INTERVAL_S).done:
            sample_threads(node.process.pid, threads)
        compacted.result()
    return longest_chain(threads) / (node.cpu_seconds() - cpu_before)


def measure_compactions(run, points):
    """Compacts the same files of two shards with each number of cores."""
    devices = run.scaled(DEVICES, minimum=10)
    lines = run.generate_lines(run.directory, devices, [run.scaled(COMPACTED_ROWS, minimum=200)])
    with run.create_node(points[0].build, 2) as source:
        with run.step("loading the rows to compact"):
            source.start()
            source.load(lines.paths[0])
            source.sql("FLUSH")
            source.stop()

        for point in points:
            node = run.create_node(point.build, 2, f"--cores={point.size}", copy_of=source.data)
            with node, run.step(f"compacting with {point.size} cores"):
                node.start()
                point.add(chain_share=measure_compaction(node))


def measure(run):
    # Older binaries have no setting `cores`.
    run.curves.pop(BASELINE, None)
    measure_compactions(run, run.curves[ALLUVIUM])
    measure_memory(run, run.curves[ALLUVIUM])


def ratios(run):
    points = {point.size: point for point in run.curves[ALLUVIUM]}
    for gib in MEMORY_GIB:
        peaks = [point.median(f"peak_{gib}") for point in points.values()]
        yield ratio_row(f"highest {FIGURES[f'peak_{gib}']}", None if None in peaks else max(peaks))
    yield ratio_row(f"{FIGURES['chain_share']}, 8 cores", points[8].median("chain_share"))


CORES = ScaleCase(
    "One node by its number of cores",
    "cores",
    (2, 8, 16, 32, 64),
    FIGURES,
    measure,
    ratios,
    has_fixed_sizes=True,
)
