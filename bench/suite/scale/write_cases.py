"""The write rate of a standalone node, by the number of devices and by the size of a request."""

import functools
import os

from suite.contestants import ALLUVIUM, BASELINE
from suite.report import ratio_row
from suite.scale.curve import ScaleCase, ratio

FIGURES = {
    "rows_per_s": "rows/s",
    "cpu_s_per_million_rows": "CPU-s per million rows",
    "peak_memory_mib": "peak memory in MiB",
}
# The rows and the connections for each number of lines per request.
REQUEST_SHAPES = {1: (150_000, 64), 10: (700_000, 64), 5000: (3_000_000, 2)}


def measure_load(run, point, lines, lines_per_request, connections):
    """Sends a warm-up, which creates the tables, and then times the second file of `lines`."""
    with run.create_node(point.build, shards=2) as node:
        node.start()
        node.load(lines.paths[0])
        # Otherwise the node's syncs would wait for the pages that others have left dirty.
        os.sync()
        cpu_before = node.cpu_seconds()
        load = node.load(
            lines.paths[1], lines_per_request=lines_per_request, connections=connections
        )
        node.wait_until_idle()
        cpu_seconds = node.cpu_seconds() - cpu_before
        peak_mib = node.memory_mib("VmHWM")
        lines.check(node)
    point.add(
        rows_per_s=lines.counts[1] / load["seconds"],
        cpu_s_per_million_rows=cpu_seconds / lines.counts[1] * 1e6,
        peak_memory_mib=peak_mib,
    )


def measure_devices(run):
    @functools.cache
    def generate(devices, directory):
        rows = run.scaled(6_000_000, minimum=1000)
        return run.generate_lines(directory, devices, [100, rows])

    def measure(point):
        measure_load(run, point, generate(point.size, point.directory.parent), 5000, 2)

    run.measure_points(measure)


def measure_requests(run):
    @functools.cache
    def generate(rows, directory):
        devices = run.scaled(10_000, minimum=10)
        counts = [2 * devices, run.scaled(rows, minimum=200)]
        return run.generate_lines(directory, devices, counts)

    def measure(point):
        rows, connections = REQUEST_SHAPES[point.size]
        measure_load(run, point, generate(rows, point.directory.parent), point.size, connections)

    run.measure_points(measure)


def ratios_to_baseline(run):
    if BASELINE not in run.curves:
        return

    for name, index in [("one-line", 0), ("bulk", -1)]:
        for figure in ("rows_per_s", "cpu_s_per_million_rows"):
            value = ratio(run.curves[ALLUVIUM][index], run.curves[BASELINE][index], figure)
            yield ratio_row(f"{name} {FIGURES[figure]} to {BASELINE}", value)


DEVICES = ScaleCase(
    "Bulk writes by the number of devices",
    "devices",
    (1000, 30_000, 1_000_000),
    FIGURES,
    measure_devices,
    lambda run: run.growth_rows("rows_per_s"),
)
CPU = ScaleCase(
    "Writes by the size of a request",
    "lines per request",
    tuple(REQUEST_SHAPES),
    FIGURES,
    measure_requests,
    ratios_to_baseline,
    rounds=5,
    has_fixed_sizes=True,
    is_relative_to_baseline=True,
)
