"""The CPU time of writes on each node of a cluster, for docs/design/capacity.md.

Results are CPU seconds per million rows, written to one shard with three replicas in requests of
5,000 lines. They include flush and compaction, and exclude idle usage.

  c3   the ingest node and the leader together
  f    a follower
"""

import statistics
import time

from suite.context import Case
from suite.node import start_dev_cluster
from suite.options import number
from suite.process import BenchmarkError, cpu_seconds, run
from suite.progress import step
from suite.timing import timed

# Time allowed for elections, transfers to the preferred leaders, and replication of the last files
# to the followers.
SETTLE_S = 10


def measure_cpu(cluster, action):
    """Returns the seconds that `action()` took, and the CPU time of each node in that period."""
    pids = {name: node["pid"] for name, node in cluster.nodes.items()}
    before = {name: cpu_seconds(pid) for name, pid in pids.items()}
    seconds, _ = timed(action)
    return seconds, {name: cpu_seconds(pid) - before[name] for name, pid in pids.items()}


def measure(context):
    arguments = context.arguments

    def write():
        size = ["--devices", arguments.devices, "--points", arguments.rows]
        run(context.build.binary, "simulate", "--url", cluster.url("ingest-1"), *size)
        cluster.sql("FLUSH")
        time.sleep(SETTLE_S)

    with start_dev_cluster(context, "--shards=1", "--ingest=1", "--query=1") as cluster:
        with step("measuring idle usage"):
            time.sleep(SETTLE_S)
            idle_s, idle_cpu = measure_cpu(cluster, lambda: time.sleep(arguments.idle_seconds))

        leader = cluster.status()["shards"][0]["leader"]
        with step(f"writing {arguments.rows:,} rows"):
            busy_s, busy_cpu = measure_cpu(cluster, write)
        if cluster.status()["shards"][0]["leader"] != leader:
            raise BenchmarkError("the shard's leader changed during the measurement: run it again")

    cost = {
        node: (busy_cpu[node] - idle_cpu[node] / idle_s * busy_s) / arguments.rows * 1e6
        for node in busy_cpu
    }
    followers = [cost[node] for node in cluster.nodes_with_role("storage") if node != leader]
    return {
        "c3": cost["ingest-1"] + cost[leader],
        "f": statistics.mean(followers),
        "ingest_node": cost["ingest-1"],
        "leader": cost[leader],
        "followers": followers,
    }


CASE = Case(
    __doc__,
    measure,
    [
        number("--rows", "rows to write", 10_000_000),
        number("--devices", "simulated devices", 10_000),
        number("--idle-seconds", "duration of the idle measurement", 60),
    ],
)
