#!/usr/bin/env python3
"""Kills random nodes of a real cluster while a simulated fleet writes, then verifies every point.

    tests/python/torture.py
        5 minutes, 3 million points, automatic splits, kill -9 of a storage node every 10 s
    tests/python/torture.py --victims ingest,query
        the same with the stateless nodes
    tests/python/torture.py --victims storage,ingest,query --stop 0.3 \\
            --late 2 --duplicate 2 --offline 5
    tests/python/torture.py --storage 4 --move 4 --split 40 --replicas 1
        with an operator who also moves and splits shards
    tests/python/torture.py --short
        a quick run of half a minute

The script starts `alluvium cluster dev` in a new directory and runs `alluvium simulate --verify`
against all ingest nodes. It periodically kills and restarts a node. Meanwhile it queries the row
count, which must never decrease and must finally include every acknowledged row. All random choices
derive from `--seed`, which is printed.

The split limits are so low that the shards split by rate at first and by size later. A kill is
brought forward when a split starts, to hit it while it runs. The exit code is 0 if:

- the simulation exited with 0: no lost, unexpected, mismatched or duplicated points, no rejections
  and no unknown outcomes;
- the row count never decreased, and no query failed with a non-retryable error;
- at least one shard was split automatically;
- every node restarted each time, and no log contains an error or a panic;
- the cluster stopped cleanly, and `alluvium doctor` finds no corruption on any storage node.

The directory is removed on success. On failure it is kept, with all logs.
"""

import argparse
import json
import pathlib
import random
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time

from harness import BINARY, TIMEOUT_S
from harness.dev_cluster import ANSI_COLORS, DevCluster

KINDS = ["phone", "watch"]
QUERY_INTERVAL_S = 0.5
# A query may have to wait for several elections. This is a client timeout, not a server guarantee.
QUERY_TIMEOUT_S = 30
VERIFY_TIMEOUT_S = 300
SPLIT_BYTES = 2 << 20
AUTOMATIC_SPLIT = re.compile(r"splitting shard automatically.* bytes=(\d+)")


def parse_args():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add(
        "--binary",
        default=BINARY,
        help="alluvium binary to run [default: $ALLUVIUM, else %(default)s]",
    )
    add(
        "--seed",
        type=int,
        default=random.SystemRandom().randrange(1 << 32),
        help="random seed [default: chosen at random]",
    )
    add(
        "--victims",
        default="storage",
        help="comma-separated roles whose nodes are killed [default: %(default)s]",
    )
    add(
        "--every",
        type=float,
        default=10,
        metavar="S",
        help="seconds between kills [default: %(default)s]",
    )
    add(
        "--down",
        type=float,
        default=3,
        metavar="S",
        help="a killed node stays down for 0 to S seconds [default: %(default)s]",
    )
    add(
        "--stop",
        type=float,
        default=0,
        metavar="SHARE",
        help="fraction of kills that are clean stops (SIGTERM) [default: 0]",
    )
    add("--devices", type=int, default=10_000)
    add("--points", type=int, default=3_000_000)
    add(
        "--rate",
        type=int,
        default=10_000,
        help="points per second [default: %(default)s]; with --points, sets the duration",
    )
    add("--connections", type=int, default=4)
    add("--batch", type=int, default=500, help="lines per request [default: %(default)s]")
    for option in ("late", "duplicate", "offline"):
        add(f"--{option}", type=float, default=0, metavar="PCT", help="as in 'alluvium simulate'")
    add("--shards", type=int, default=6)
    add("--storage", type=int, default=3, help="storage nodes [default: %(default)s]")
    add(
        "--replicas",
        type=int,
        default=3,
        help=(
            "replicas per shard [default: %(default)s]; with 1, "
            "a dead node's rows are unavailable until it restarts"
        ),
    )
    add(
        "--move",
        type=float,
        metavar="S",
        help="move a shard to another storage node every S seconds",
    )
    add("--split", type=float, metavar="S", help="split a shard every S seconds")
    add("--no-auto-split", action="store_true", help="do not lower the limits for automatic splits")
    add(
        "--flush-bytes",
        default="4MiB",
        help="flush threshold, small to force many flushes and compactions [default: %(default)s]",
    )
    add(
        "--dir",
        type=pathlib.Path,
        help="data directory, which must not exist yet [default: a temporary directory]",
    )
    add("--short", action="store_true", help="150,000 points at 5,000 per second, a kill every 5 s")
    args = parser.parse_args()
    if args.short:
        args.points, args.rate, args.every, args.down = 150_000, 5_000, 5, 2
    return args


class RowCountChecker(threading.Thread):
    """Repeatedly queries the row count on random query nodes and checks that it never decreases."""

    def __init__(self, cluster, rng):
        super().__init__(daemon=True)
        self.cluster, self.rng = cluster, rng
        self.stopped = threading.Event()
        self.query_count = self.max_rows = 0
        self.max_latency = 0.0
        self.started = time.monotonic()
        self.errors = []

    def record_error(self, message):
        self.errors.append(f"at {time.monotonic() - self.started:.1f} s: {message}")

    def run(self):
        sql = " UNION ALL ".join(f"SELECT count(*) AS n FROM {kind}" for kind in KINDS)
        nodes = self.cluster.nodes_with_role("query")
        tables_exist = False
        while not self.stopped.wait(QUERY_INTERVAL_S):
            started = time.monotonic()
            while True:
                response = self.cluster.request(
                    self.rng.choice(nodes), "/sql?format=json", sql, QUERY_TIMEOUT_S
                )
                if response and response[0] == 200:
                    break
                missing = (
                    response
                    and response[0] == 400
                    and not tables_exist
                    and "not found" in response[1]
                )
                if response and response[0] != 503 and not missing:
                    self.record_error(f"query failed with {response}")
                if missing or self.stopped.is_set() or time.monotonic() > started + TIMEOUT_S:
                    break
                time.sleep(0.02)
            if not response or response[0] != 200:
                if tables_exist and not self.stopped.is_set():
                    self.record_error(
                        f"no query succeeded for {TIMEOUT_S} s; last response: {response}"
                    )
                continue
            tables_exist = True
            self.query_count += 1
            self.max_latency = max(self.max_latency, time.monotonic() - started)
            rows = sum(row["n"] for row in json.loads(response[1]))
            if rows < self.max_rows:
                self.record_error(f"row count decreased from {self.max_rows} to {rows}")
            self.max_rows = max(self.max_rows, rows)

    def stop(self):
        self.stopped.set()
        self.join(QUERY_TIMEOUT_S + TIMEOUT_S)


class Operator(threading.Thread):
    """Moves and splits shards. Like a human operator, it tries again later after a rejection."""

    def __init__(self, args, cluster, rng):
        super().__init__(daemon=True)
        self.args, self.cluster, self.rng = args, cluster, rng
        self.stopped = threading.Event()
        self.completed = {"move": 0, "split": 0}
        self.rejected = 0

    def run_command(self, operation, *arguments):
        url = self.cluster.url(self.rng.choice(self.cluster.nodes_with_role("query")))
        argv = [self.args.binary, "cluster", operation, *map(str, arguments), "--url", url]
        try:
            code = subprocess.run(argv, capture_output=True, timeout=TIMEOUT_S).returncode
        except subprocess.TimeoutExpired:
            code = None
        if code == 0:
            self.completed[operation] += 1
        else:
            self.rejected += 1

    def run(self):
        shards = self.args.shards
        due = {
            operation: interval
            for operation, interval in (("move", self.args.move), ("split", self.args.split))
            if interval
        }
        started = time.monotonic()
        while due and not self.stopped.wait(0.2):
            for operation, due_at in due.items():
                if time.monotonic() - started < due_at:
                    continue
                due[operation] = due_at + getattr(self.args, operation)
                shard = self.rng.randrange(shards + self.completed["split"])
                self.run_command(
                    operation,
                    shard,
                    *(
                        [self.rng.choice(self.cluster.nodes_with_role("storage"))]
                        if operation == "move"
                        else []
                    ),
                )

    def stop(self):
        self.stopped.set()
        self.join(2 * TIMEOUT_S)


class SplitLog:
    """Follows the logs of the storage nodes, and records the size of each shard that they split."""

    def __init__(self, cluster):
        self.offsets = {cluster.nodes[n]["log"]: 0 for n in cluster.nodes_with_role("storage")}
        self.sizes = []

    def poll(self):
        """Returns whether an automatic split has started since the last call."""
        before = len(self.sizes)
        for path, offset in self.offsets.items():
            with open(path, "rb") as log:
                log.seek(offset)
                lines, newline, _ = log.read().rpartition(b"\n")
            self.offsets[path] += len(lines) + len(newline)
            text = ANSI_COLORS.sub("", lines.decode(errors="replace"))
            self.sizes += map(int, AUTOMATIC_SPLIT.findall(text))
        return len(self.sizes) > before


def settings(args):
    """Returns the contents of alluvium.toml."""
    values = {"flush_bytes": args.flush_bytes}
    if not args.no_auto_split:
        values |= {
            "split_bytes": SPLIT_BYTES,
            # Each initial shard exceeds this rate, and its halves do not.
            "split_rows_per_second": max(1, int(0.7 * args.rate / args.shards)),
            # A rate is known only for an interval in which no replica restarts.
            "split_interval": f"{max(1, int(args.every / 4))}s",
            "split_max_shards_per_node": 4 * args.shards,
        }
    return "".join(f"{key} = {json.dumps(value)}\n" for key, value in values.items())


def torture(args, directory):
    """Runs the test and returns a description of each failure."""
    rng = random.Random(args.seed)
    directory.mkdir(parents=True)
    (directory / "alluvium.toml").write_text(settings(args))
    cluster = DevCluster(
        directory,
        "--shards",
        args.shards,
        "--storage",
        args.storage,
        "--replicas",
        args.replicas,
        binary=args.binary,
    )
    errors = []
    try:
        report = directory / "report.json"
        urls = ",".join(cluster.url(node) for node in cluster.nodes_with_role("ingest"))
        simulate = [
            args.binary,
            "simulate",
            "--url",
            urls,
            "--devices",
            args.devices,
            "--points",
            args.points,
            "--rate",
            args.rate,
            "--batch",
            args.batch,
            "--connections",
            args.connections,
            "--kinds",
            ",".join(KINDS),
            "--seed",
            args.seed,
            "--late",
            args.late,
            "--duplicate",
            args.duplicate,
            "--offline",
            args.offline,
            "--verify",
            "--report",
            report,
        ]
        print("+", " ".join(map(str, simulate)), flush=True)
        fleet = subprocess.Popen(list(map(str, simulate)), stdin=subprocess.DEVNULL)
        checker = RowCountChecker(cluster, random.Random(args.seed + 1))
        checker.start()
        operator = Operator(args, cluster, random.Random(args.seed + 2))
        operator.start()
        victims = [
            node for role in args.victims.split(",") for node in cluster.nodes_with_role(role)
        ]
        kills, splits = 0, SplitLog(cluster)
        started = last_kill = time.monotonic()
        # Stop injecting faults when the writes end, so that verification runs undisturbed.
        writes_end = started + args.points / args.rate
        while fleet.poll() is None:
            if time.monotonic() > 2 * writes_end - started + VERIFY_TIMEOUT_S:
                errors.append("the simulation timed out")
                fleet.kill()
            if time.monotonic() > writes_end:
                operator.stopped.set()
            has_split_started = splits.poll()
            kill_at = last_kill + (args.every / 2 if has_split_started else args.every)
            if time.monotonic() < kill_at or time.monotonic() > writes_end:
                time.sleep(0.05)
                continue
            if has_split_started:
                # A split takes about this long. Timing must not change the sequence of `rng`.
                time.sleep(random.Random(args.seed + kills).uniform(0, 0.5))
            last_kill = time.monotonic()
            victim, downtime = rng.choice(victims), rng.uniform(0, args.down)
            clean = rng.random() < args.stop
            print(
                (
                    f"{time.monotonic() - started:7.1f} s  {'stop' if clean else 'kill -9'} "
                    f"{victim}, restart after {downtime:.1f} s"
                ),
                flush=True,
            )
            (cluster.stop_node if clean else cluster.kill)(victim)
            kills += 1
            time.sleep(downtime)
            cluster.restart(victim)
        operator.stop()
        checker.stop()
        errors += checker.errors
        if fleet.returncode != 0:
            errors.append(f"the simulation exited with {fleet.returncode}")
        # The report is empty if the simulation was killed.
        acknowledged = (
            json.loads(report.read_text())["acknowledged"]
            if report.exists() and report.stat().st_size
            else None
        )
        splits.poll()
        print(
            f"{kills} kills, {len(splits.sizes)} automatic splits "
            f"({sum(size > SPLIT_BYTES for size in splits.sizes)} above the size limit); "
            f"operator: {operator.completed['move']} moves, "
            f"{operator.completed['split']} splits, {operator.rejected} rejected; "
            f"{checker.query_count} row counts, last {checker.max_rows}, "
            f"slowest {checker.max_latency:.2f} s; "
            f"acknowledged {acknowledged}",
            flush=True,
        )
        if kills == 0:
            errors.append("no node was killed; increase --points or decrease --every")
        if not splits.sizes and not args.no_auto_split:
            errors.append("no shard was split automatically; increase --points or lower --rate")
        code = cluster.stop()
        if code != 0:
            errors.append(f"cluster dev exited with {code}")
    except (AssertionError, OSError, subprocess.SubprocessError) as error:
        errors.append(f"{type(error).__name__}: {error}")
    finally:
        cluster.terminate()
    errors += [f"{node}: {line}" for node, line in cluster.find_errors()]
    for node in cluster.nodes_with_role("storage"):
        doctor = subprocess.run(
            [args.binary, "doctor", cluster.nodes[node]["data_dir"]],
            capture_output=True,
            text=True,
        )
        if doctor.returncode != 0:
            errors.append(
                f"doctor on {node} exited with {doctor.returncode}: {doctor.stdout}{doctor.stderr}"
            )
    return errors


def main():
    args = parse_args()
    directory = args.dir or pathlib.Path(tempfile.mkdtemp(prefix="alluvium-torture-")) / "cluster"
    print(f"seed {args.seed}, in {directory}", flush=True)
    errors = torture(args, directory)
    for error in errors:
        print("ERROR", re.sub(r"\s+", " ", error))
    if errors:
        print(f"failed with --seed {args.seed}; data and logs are in {directory}")
        sys.exit(1)
    shutil.rmtree(directory if args.dir else directory.parent)
    print("passed")


if __name__ == "__main__":
    main()
