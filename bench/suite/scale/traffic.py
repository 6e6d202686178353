"""What the nodes of a cluster send each other while it is idle, and for its status.

The counters are those of the whole machine, so nothing else may use its loopback interface.
"""

import pathlib
import statistics
import time

from suite.node import settle, start_cluster
from suite.report import ratio_row

NODES = (6, 18)
# The time from the last use of all nodes to the measurement, and the length of that.
PAUSE_S = 10
IDLE_S = 5
STATUS_REQUESTS = 100
TABLES = 20
DEVICES = 1_000


def read_counters():
    """Returns the TCP segments that were sent, and the bytes on loopback."""
    snmp = pathlib.Path("/proc/net/snmp").read_text().splitlines()
    names, values = (line.split() for line in snmp if line.startswith("Tcp:"))
    loopback = pathlib.Path("/proc/net/dev").read_text().partition("lo:")[2]
    return int(values[names.index("OutSegs")]), int(loopback.split()[0])


def count_during(work):
    """Returns the seconds that `work()` took, and the segments and bytes that were sent."""
    before, started = read_counters(), time.monotonic()
    work()
    after = read_counters()
    return time.monotonic() - started, after[0] - before[0], after[1] - before[1]


def status_bytes(node):
    """Returns the bytes of one `system.shards`. The median leaves out most other traffic."""
    sql = "SELECT count(*) FROM system.shards"
    return statistics.median(count_during(lambda: node.sql(sql))[2] for _ in range(STATUS_REQUESTS))


def measure_cluster(run, build, size):
    def lines(table):
        return "\n".join(f"t{table},device_id=d{device} v=1" for device in range(DEVICES))

    with start_cluster(run.context, build=build, size=size) as nodes:
        nodes[0].retry("the first write", lambda: nodes[0].write(lines(0)))
        shards = len(settle(nodes[0], run.scaled(IDLE_S, minimum=1)))
        for node in nodes:
            node.write(lines(0))
            node.count("t0")

        time.sleep(run.scaled(PAUSE_S, minimum=1))
        seconds, segments, _ = count_during(lambda: time.sleep(run.scaled(IDLE_S, minimum=1)))
        without_files = status_bytes(nodes[0])

        for table in range(1, TABLES):
            nodes[0].write(lines(table))
        nodes[0].sql("FLUSH")
        return {
            "idle packets per second and node": segments / seconds / size,
            "bytes of system.shards per shard": without_files / shards,
            "the same with files": status_bytes(nodes[0]) / shards,
        }


def measure_traffic(run, build):
    """Returns the figures and the ratios of one build, as rows of ratios."""
    small, large = (run.scaled(size, minimum=3 + number) for number, size in enumerate(NODES))
    figures = {}
    for size in (small, large):
        with run.step(f"{build.name}, the traffic of {size} nodes"):
            figures[size] = measure_cluster(run, build, size)

    rows = []
    for name in figures[small]:
        rows += [(f"{name}, {size} nodes", figures[size][name]) for size in figures]
        rows.append(
            (f"{name}, {large} nodes to {small}", figures[large][name] / figures[small][name])
        )
    _, without_files, with_files = figures[large].values()
    rows.append(("bytes of system.shards with files to without", with_files / without_files))
    return [ratio_row(f"{label} ({build.name})", value) for label, value in rows]
