"""The capacity of a cluster with default settings, by its number of nodes.

All nodes share this machine, so throughput cannot grow with their number. Capacity is therefore the
work per CPU-second of the busiest node, less what that node uses while it is idle.
"""

import os
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

from suite.fleet import split_lines, write_lines
from suite.node import start_cluster
from suite.process import expect
from suite.scale.curve import ScaleCase
from suite.scale.shard_cases import warm_up
from suite.scale.traffic import measure_traffic

DEVICES = 120_000
REGIONS = 8
IDLE_S = 5
INDEPENDENT_REQUESTS_PER_S = 1_000
# The rows of each load, and the shape of each node's part.
ROWS = {"bulk": 3_600_000, "devices": 720_000, "independent": 60_000}
SHAPES = {
    "bulk": {"lines_per_request": 5_000, "connections": 8},
    "devices": {"lines_per_request": 3, "connections": 128},
    "independent": {"lines_per_request": 3, "connections": 128},
}
QUERIED_ROWS = 300_000
BY_REGION = "SELECT region, count(*) AS n, avg(watts) AS watts FROM meter GROUP BY region"
ONE_DEVICE = "SELECT count(*) AS n, avg(watts) AS watts FROM meter WHERE device_id = 'm{}'"
COUNTERS = {
    "shard writes": "group_commit_writes_sum",
    "entries": "group_commit_writes_count",
    "syncs": "wal_syncs_total",
}
CAPACITIES = {
    "bulk": "capacity in bulk rows/s",
    "devices": "capacity in device requests/s",
    "by_region": "capacity in aggregates/s",
    "one_device": "capacity in device queries/s",
}


def meter_lines(table, devices, rows):
    """Yields three consecutive readings of one device after the other."""
    for row in range(rows):
        device = row // 3 % devices
        tags = f"device_id=m{device},region=r{device % REGIONS}"
        fields = f"watts={row * 7 % 3_000 / 10},volts={225 + row % 10}i,is_on=true"
        yield f"{table},{tags} {fields} {1_767_225_600_000 + row}000000"


class Cluster:
    """Nodes whose CPU time is measured."""

    def __init__(self, nodes, idle_s):
        self.nodes = nodes
        self.idle_cores = [0] * len(nodes)
        _, seconds = self.run(lambda *_: time.sleep(idle_s))
        self.idle_cores = [used / idle_s for used in seconds]

    def run(self, work):
        """Calls `work(number, node)` for all nodes at once. Returns the results and CPU times."""
        before = [node.cpu_seconds() for node in self.nodes]
        started = time.monotonic()
        with ThreadPoolExecutor(len(self.nodes)) as pool:
            results = list(pool.map(work, range(len(self.nodes)), self.nodes))
        elapsed = time.monotonic() - started
        return results, [
            node.cpu_seconds() - earlier - idle * elapsed
            for node, earlier, idle in zip(self.nodes, before, self.idle_cores, strict=True)
        ]

    def read_counters(self):
        metrics = [node.metrics() for node in self.nodes]
        return {label: sum(m[name] for m in metrics) for label, name in COUNTERS.items()}

    def measure_queries(self, count, sql_of, expected_rows):
        """Returns the capacity for about `count` queries, which the nodes share evenly."""
        per_node = max(1, count // len(self.nodes))

        def query(number, node):
            for serial in range(number * per_node, (number + 1) * per_node):
                sql = sql_of(serial)
                expect(sql, sum(row["n"] for row in node.rows(sql)), expected_rows)

        for node in self.nodes:
            node.rows(sql_of(0))
        return per_node * len(self.nodes) / max(self.run(query)[1])

    def measure_load(self, name, path, rows):
        """Sends an equal part of `path` to each node, and returns the figures."""
        size = len(self.nodes)
        parts = split_lines(path, [rows // (3 * size) * 3] * (size - 1) + [None], "node")
        flags = ["--rate", INDEPENDENT_REQUESTS_PER_S // size] if name == "independent" else []
        os.sync()

        before = self.read_counters()
        loads, seconds = self.run(lambda n, node: node.load(parts[n], *flags, **SHAPES[name]))
        requests = sum(load["requests"] for load in loads)
        figures = {
            f"{name} {label}": (value - before[label]) / requests
            for label, value in self.read_counters().items()
        }

        figures[f"{name} CPU-ms"] = 1_000 * sum(seconds) / requests
        if name == "independent":
            return figures | {"latency": statistics.median(load["ack_p50_ms"] for load in loads)}
        return figures | {name: (rows if name == "bulk" else requests) / max(seconds)}


def measure_nodes(run):
    devices = run.scaled(DEVICES, minimum=100)
    rows = {name: run.scaled(count, minimum=900) for name, count in ROWS.items()}
    meters = run.scaled(QUERIED_ROWS // 30, minimum=REGIONS)
    with run.step("generating lines"):
        fleet = run.generate_lines(run.directory, devices, [devices, rows["bulk"]])
        paths = {"bulk": fleet.paths[1]}
        for table in ("devices", "independent"):
            lines = meter_lines(table, devices, rows[table])
            paths[table] = write_lines(run.directory / table, lines)
        queried = write_lines(run.directory / "meter", meter_lines("meter", meters, 30 * meters))

    def measure(point):
        with start_cluster(run.context, build=point.build, size=point.size) as nodes:
            warm_up(run, nodes, fleet.paths[0])
            nodes[0].load(queried)
            for table in ("devices", "independent"):
                nodes[0].write(next(meter_lines(table, devices, 1)))
            cluster = Cluster(nodes, run.scaled(IDLE_S, minimum=1))

            # The largest loads come last, because their flushes outlast them.
            count = run.scaled(240, minimum=12)
            point.add(
                by_region=cluster.measure_queries(count, lambda _: BY_REGION, 30 * meters),
                one_device=cluster.measure_queries(
                    10 * count, lambda serial: ONE_DEVICE.format(serial % meters), 30
                ),
            )
            for name in reversed(ROWS):
                point.add(**cluster.measure_load(name, paths[name], rows[name]))

            fleet.check(nodes[0])
            for table in ("devices", "independent"):
                expect(f"the rows of {table}", nodes[0].count(table), rows[table])
            point.add(holders=sum(node.metrics()["applied_rows_total"] > 0 for node in nodes))

    run.measure_points(measure)
    for build in run.context.builds:
        run.other_ratios += measure_traffic(run, build)


def node_ratios(run):
    for figure in CAPACITIES:
        yield from run.growth_rows(figure)
    for figure in ("independent syncs", "latency"):
        label = f"{run.case.figures[figure]} on {run.sizes[0]} nodes"
        yield from run.ratio_rows(label, lambda curve, figure=figure: curve[0].median(figure))


NODES = ScaleCase(
    "Capacity per core of the busiest node, by the number of nodes",
    "nodes",
    (3, 6, 12),
    {
        **CAPACITIES,
        "holders": "nodes that hold data",
        **{
            f"{name} {label}": f"{name}: {label} per request"
            for name in ROWS
            for label in [*COUNTERS, "CPU-ms"]
        },
        "latency": "independent: median latency in ms",
    },
    measure_nodes,
    node_ratios,
    has_fixed_sizes=True,
)
