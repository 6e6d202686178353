#!/usr/bin/env python3
"""Measures the CPU time of writes on each node of a cluster, for docs/design/capacity.md.

    tests/python/measure_scale.py
        one idle minute, then 10 million points written to one shard
    tests/python/measure_scale.py --seconds 5 --points 100000

The script starts `alluvium cluster dev` with three storage nodes and reads the CPU time of each
process from /proc. Results are per million rows in requests of 5,000 lines. They include flush and
compaction, and exclude idle usage.

    c3   the ingest node and the leader together
    f    a follower

The results are only meaningful on an otherwise idle machine.
"""

import argparse
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import time

from dev_cluster import BINARY, DevCluster

# Time allowed for elections, transfers to the preferred leaders, and replication of the last files
# to the followers.
SETTLE_S = 10


def cpu_seconds(cluster):
    """Returns the user plus system CPU time of each node's process."""
    used = {}
    for name, node in cluster.nodes.items():
        fields = pathlib.Path(f"/proc/{node['pid']}/stat").read_text().rsplit(")", 1)[1].split()
        used[name] = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return used


def measure_idle(cluster, seconds):
    """Returns the fraction of a core that each node uses while there are no requests."""
    time.sleep(SETTLE_S)
    since, before = time.monotonic(), cpu_seconds(cluster)
    time.sleep(seconds)
    after, elapsed = cpu_seconds(cluster), time.monotonic() - since
    return {node: (after[node] - before[node]) / elapsed for node in after}


def measure_writes(cluster, binary, points, idle_usage):
    """Returns the leader of the only shard and each node's CPU seconds per million rows."""
    leader = cluster.status()["shards"][0]["leader"]
    since, before = time.monotonic(), cpu_seconds(cluster)
    subprocess.run(
        [
            binary,
            "simulate",
            "--url",
            cluster.url("ingest-1"),
            "--devices",
            "10000",
            "--points",
            str(points),
        ],
        check=True,
    )
    cluster.request_until(lambda a: a[0] == 200, "query-1", "/sql", "FLUSH")
    time.sleep(SETTLE_S)
    after, elapsed = cpu_seconds(cluster), time.monotonic() - since
    assert cluster.status()["shards"][0]["leader"] == leader, (
        "the shard's leader changed during the measurement; run it again"
    )
    return leader, {
        node: (after[node] - before[node] - idle_usage[node] * elapsed) / points * 1_000_000
        for node in after
    }


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--binary",
        default=BINARY,
        help="alluvium binary to run [default: $ALLUVIUM, else %(default)s]",
    )
    parser.add_argument(
        "--seconds",
        type=int,
        default=60,
        help="duration of the idle measurement [default: %(default)s]",
    )
    parser.add_argument("--points", type=int, default=10_000_000)
    args = parser.parse_args()
    directory = pathlib.Path(tempfile.mkdtemp(prefix="alluvium-scale-"))
    print(f"in {directory}", flush=True)
    nodes = ["--shards", 1, "--ingest", 1, "--query", 1]
    cluster = DevCluster(directory / "cluster", *nodes, binary=args.binary)
    try:
        idle_usage = measure_idle(cluster, args.seconds)
        leader, cost = measure_writes(cluster, args.binary, args.points, idle_usage)
        assert cluster.stop() == 0
    finally:
        cluster.terminate()
    followers = [cost[node] for node in cluster.nodes_with_role("storage") if node != leader]
    print(
        f"c3 = {cost['ingest-1'] + cost[leader]:.2f} CPU-s "
        f"(ingest node {cost['ingest-1']:.2f}, leader {cost[leader]:.2f})"
    )
    print(
        f"f = {sum(followers) / len(followers):.2f} CPU-s "
        f"({' and '.join(f'{f:.2f}' for f in followers)})"
    )
    shutil.rmtree(directory)


if __name__ == "__main__":
    sys.exit(main())
