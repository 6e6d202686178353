#!/usr/bin/env python3
"""Measures the cost of idle shards and of followers, for docs/design/capacity.md.

    tests/python/measure_scale.py
        1 and 101 idle shards for a minute each, then 10 million points written to one shard
    tests/python/measure_scale.py --shards 10 --seconds 5 --points 100000

The script starts `alluvium cluster dev` with three storage nodes and reads the CPU time of each
process from /proc.

    h    CPU added by each of the `--shards` extra idle shards, summed over its three replicas
    f    CPU time of a follower per million rows, written in requests of 5,000 lines, including
         flush and compaction and excluding the follower's idle usage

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
        "--shards",
        type=int,
        default=100,
        help="idle shards in addition to the first [default: %(default)s]",
    )
    parser.add_argument(
        "--seconds",
        type=int,
        default=60,
        help="duration of each idle measurement [default: %(default)s]",
    )
    parser.add_argument("--points", type=int, default=10_000_000)
    args = parser.parse_args()
    directory = pathlib.Path(tempfile.mkdtemp(prefix="alluvium-scale-"))
    print(f"in {directory}", flush=True)
    idle_usage = {}
    for shards in (1 + args.shards, 1):
        cluster = DevCluster(
            directory / f"{shards}",
            "--shards",
            shards,
            "--ingest",
            1,
            "--query",
            1,
            binary=args.binary,
        )
        try:
            idle_usage[shards] = measure_idle(cluster, args.seconds)
            storage = cluster.nodes_with_role("storage")
            print(
                f"{shards} idle shards, % of a core:",
                ", ".join(
                    f"{n} {100 * idle_usage[shards][n]:.1f}" for n in sorted(idle_usage[shards])
                ),
                flush=True,
            )
            if shards == 1:
                leader, write_cost = measure_writes(
                    cluster, args.binary, args.points, idle_usage[shards]
                )
            assert cluster.stop() == 0
        finally:
            cluster.terminate()
    many_shards, one_shard = (
        sum(idle_usage[shards][node] for node in storage) for shards in (1 + args.shards, 1)
    )
    followers = [write_cost[node] for node in storage if node != leader]
    print(f"h = {100 * (many_shards - one_shard) / args.shards:.3f} % of a core")
    print(
        f"f = {sum(followers) / len(followers):.2f} CPU-s "
        f"({' and '.join(f'{f:.2f}' for f in followers)});"
        f" leader {write_cost[leader]:.2f}, ingest node {write_cost['ingest-1']:.2f}"
    )
    shutil.rmtree(directory)


if __name__ == "__main__":
    sys.exit(main())
