#!/usr/bin/env python3
"""Measures the latency that clients see during leader failures and rolling restarts.

    tests/python/measure_leaders.py
        50 kills, 10 hangs, 10 leadership transfers, one rolling restart of all nine nodes
    tests/python/measure_leaders.py --kills 5 --hangs 0 --transfers 0 --rolling 0

The script starts `alluvium cluster dev` with one shard led by each storage node. Each shard has
three clients: one writes a line at a time, one queries a device's rows, and one runs the same query
with `consistency=stale`. Each client waits for its response, sleeps briefly and repeats. After a
503 or a broken connection it immediately retries on the next node, as client libraries do. Any
other failure response is counted as an error.

    resume   time from the kill to the first response to a request sent after the kill
    gap      longest request, including its retries, between the event and full recovery

All random choices derive from `--seed`, which is printed. The exit code is 1 if a client or a node
log reported an error. The results are only meaningful on an otherwise idle machine.
"""

import argparse
import http.client
import json
import pathlib
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time

from dev_cluster import TIMEOUT_S, BINARY, DevCluster

SHARDS = 3
WRITE_INTERVAL_S = 0.02
QUERY_INTERVAL_S = 0.05
REQUEST_TIMEOUT_S = 10
# Time for which clients are still observed after an event, to capture its aftereffects.
OBSERVE_AFTER_S = 0.5


class Client(threading.Thread):
    """Sends requests sequentially and records when each was sent and when it completed."""

    def __init__(self, kind, shard, cluster, role, path, body, interval):
        super().__init__(daemon=True)
        self.kind, self.shard, self.cluster, self.path, self.body, self.interval = (
            kind,
            shard,
            cluster,
            path,
            body,
            interval,
        )
        self.nodes = cluster.nodes_with_role(role)
        self.timings = []
        self.errors = []
        self.retries = 0
        self.stopped = threading.Event()

    def run(self):
        connection, node_index, sequence = None, self.shard, 0
        while not self.stopped.wait(self.interval):
            sequence += 1
            body = self.body(sequence)
            sent = time.monotonic()
            while not self.stopped.is_set():
                try:
                    if connection is None:
                        host = self.cluster.nodes[self.nodes[node_index % len(self.nodes)]]["http"]
                        connection = http.client.HTTPConnection(host, timeout=REQUEST_TIMEOUT_S)
                    connection.request("POST", self.path, body)
                    response = connection.getresponse()
                    response_body = response.read()
                    if response.status in (200, 204):
                        self.timings.append((sent, time.monotonic()))
                        break
                    if response.status != 503:
                        self.errors.append(
                            f"{self.kind} of shard {self.shard}: {response.status} "
                            f"{response_body.decode()}"
                        )
                except (OSError, http.client.HTTPException):
                    pass
                self.retries += 1
                node_index += 1
                connection.close()
                connection = None
                time.sleep(0.005)

    def resume_time(self, event):
        """Returns the time from `event` to the response to the first request sent after it.

        Returns None if no such request has completed yet.
        """
        return next(
            (completed - event for sent, completed in list(self.timings)[-2000:] if sent > event),
            None,
        )

    def gap(self, since, until):
        """Returns the duration of the longest request in flight between `since` and `until`."""
        return max(
            (
                completed - sent
                for sent, completed in self.timings
                if completed > since and sent < until
            ),
            default=0.0,
        )


def quantile(values, q):
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(q * len(ordered)))]


class LatencyStats:
    """Named series of durations, in seconds."""

    def __init__(self):
        self.durations = {}

    def add(self, name, seconds):
        self.durations.setdefault(name, []).append(seconds)

    def summary(self):
        summarize = lambda v: {
            "runs": len(v),
            "median": quantile(v, 0.5),
            "p99": quantile(v, 0.99),
            "min": min(v),
            "max": max(v),
        }
        return {name: summarize(values) for name, values in self.durations.items()}

    def print_table(self):
        print(f"{'milliseconds':58} {'runs':>5} {'min':>6} {'median':>6} {'p99':>6} {'max':>7}")
        for name, f in self.summary().items():
            print(
                f"{name:58} {f['runs']:5} "
                + " ".join(f"{1000 * f[k]:6.0f}" for k in ("min", "median", "p99", "max"))
            )


class Benchmark:
    """A cluster and the clients that measure it."""

    def __init__(self, directory, args):
        self.cluster = DevCluster(directory, "--shards", SHARDS, binary=args.binary)
        self.binary = args.binary
        self.rng = random.Random(args.seed)
        self.stats = LatencyStats()
        self.cluster.request_until(
            lambda a: a[0] == 204,
            "ingest-1",
            "/write?db=default",
            "".join(f"m,device_id=d{i} v=0i 1\n" for i in range(50)),
        )
        self.clients = []
        for shard, device in self.find_device_per_shard().items():
            line = lambda number, device=device: (
                f"m,device_id={device} v={number}i {number}".encode()
            )
            sql = f"SELECT count(*) AS n FROM m WHERE device_id = '{device}'".encode()
            query = lambda _number, sql=sql: sql
            self.clients += [
                Client(
                    "write",
                    shard,
                    self.cluster,
                    "ingest",
                    "/write?db=default",
                    line,
                    WRITE_INTERVAL_S,
                ),
                Client(
                    "read",
                    shard,
                    self.cluster,
                    "query",
                    "/sql?format=json",
                    query,
                    QUERY_INTERVAL_S,
                ),
                Client(
                    "stale read",
                    shard,
                    self.cluster,
                    "query",
                    "/sql?format=json&consistency=stale",
                    query,
                    QUERY_INTERVAL_S,
                ),
            ]
        for client in self.clients:
            client.start()

    def find_device_per_shard(self):
        devices = {}
        for i in range(50):
            plan = json.dumps(self.cluster.sql(f"EXPLAIN SELECT v FROM m WHERE device_id = 'd{i}'"))
            shards = set(re.findall(r"shard[s=: ]+\[?(\d+)", plan))
            assert len(shards) == 1, plan
            devices.setdefault(int(shards.pop()), f"d{i}")
        assert len(devices) == SHARDS, devices
        return devices

    def leaders(self):
        response = self.cluster.request("query-1", "/cluster/v1/status")
        if not response or response[0] != 200:
            return {}
        return {shard["shard"]: shard["leader"] for shard in json.loads(response[1])["shards"]}

    def wait_until_balanced(self, timeout_s=TIMEOUT_S):
        """Waits until each storage node leads a shard, and returns the leaders.

        In that state no leadership transfer is pending.
        """
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            leaders = self.leaders()
            if len(set(leaders.values())) == SHARDS and None not in leaders.values():
                return leaders
            time.sleep(0.1)
        raise AssertionError(f"shard leaders are not balanced: {leaders}")

    def record_gaps(self, name, since, shards):
        until = time.monotonic()
        for kind in ("write", "read", "stale read"):
            self.stats.add(
                f"{name}: {kind}s",
                max(
                    c.gap(since, until)
                    for c in self.clients
                    if c.kind == kind and c.shard in shards
                ),
            )

    def fail_leader(self, label, fail, recover):
        """Fails a leader's node and records how long the clients of its shards take to resume."""
        leaders = self.wait_until_balanced()
        victim = self.rng.choice(sorted(set(leaders.values())))
        led_shards = {shard for shard, leader in leaders.items() if leader == victim}
        time.sleep(self.rng.uniform(0, 0.2))
        fail(victim)
        event = time.monotonic()
        affected = [client for client in self.clients if client.shard in led_shards]
        while any(client.resume_time(event) is None for client in affected):
            assert time.monotonic() < event + TIMEOUT_S, "the clients did not resume"
            time.sleep(0.01)
        time.sleep(OBSERVE_AFTER_S)
        for client in affected:
            self.stats.add(
                f"leader {label}, its shard: time to next {client.kind}", client.resume_time(event)
            )
        self.record_gaps(f"leader {label}, other shards: slowest", event, set(leaders) - led_shards)
        recovery_started = time.monotonic()
        recover(victim)
        self.wait_until_balanced()
        time.sleep(OBSERVE_AFTER_S)
        self.record_gaps(
            f"leader {label}, rejoins and leads again: slowest", recovery_started, set(leaders)
        )

    def kill_leader(self):
        self.fail_leader("killed", self.cluster.kill, self.cluster.restart)

    def hang_leader(self):
        """Pauses a leader. Its connections stay open but silent, as if its network had failed."""
        self.fail_leader(
            "paused",
            lambda node: self.cluster.signal(node, signal.SIGSTOP),
            lambda node: self.cluster.signal(node, signal.SIGCONT),
        )

    def transfer_leadership(self):
        leaders = self.wait_until_balanced()
        node = self.rng.choice(sorted(set(leaders.values())))
        event = time.monotonic()
        result = subprocess.run(
            [self.binary, "cluster", "transfer-leadership", "--url", self.cluster.url(node)],
            capture_output=True,
            text=True,
        )
        assert result.returncode == 0, result.stderr
        # The node is cordoned for a minute and receives no leadership during that time.
        self.wait_until_balanced(2 * TIMEOUT_S)
        time.sleep(OBSERVE_AFTER_S)
        self.record_gaps("transfer and back, all shards: slowest", event, set(leaders))

    def rolling_restart(self):
        for node in sorted(self.cluster.nodes):
            leaders = self.wait_until_balanced()
            event = time.monotonic()
            self.cluster.stop_node(node)
            self.cluster.restart(node)
            time.sleep(OBSERVE_AFTER_S)
            self.record_gaps(
                f"{self.cluster.nodes[node]['role']} node restarted, all shards: slowest",
                event,
                set(leaders),
            )

    def idle(self, seconds):
        event = time.monotonic()
        time.sleep(seconds)
        self.record_gaps(f"idle for {seconds} s: slowest", event, set(range(SHARDS)))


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
        "--seed",
        type=int,
        default=random.SystemRandom().randrange(1 << 32),
        help="random seed [default: chosen at random]",
    )
    parser.add_argument("--kills", type=int, default=50)
    parser.add_argument("--hangs", type=int, default=10)
    parser.add_argument("--transfers", type=int, default=10)
    parser.add_argument(
        "--rolling", type=int, default=1, help="rolling restarts [default: %(default)s]"
    )
    parser.add_argument(
        "--report", type=pathlib.Path, help="write all measurements to this file as JSON"
    )
    parser.add_argument("--keep", action="store_true", help="keep the directory with the logs")
    args = parser.parse_args()
    directory = pathlib.Path(tempfile.mkdtemp(prefix="alluvium-leaders-"))
    print(f"seed {args.seed}, in {directory}", flush=True)
    benchmark = Benchmark(directory / "cluster", args)
    errors = []
    try:
        benchmark.wait_until_balanced()
        benchmark.idle(5)
        for _ in range(args.kills):
            benchmark.kill_leader()
        for _ in range(args.hangs):
            benchmark.hang_leader()
        for _ in range(args.transfers):
            benchmark.transfer_leadership()
        for _ in range(args.rolling):
            benchmark.rolling_restart()
        for client in benchmark.clients:
            client.stopped.set()
        for client in benchmark.clients:
            client.join(REQUEST_TIMEOUT_S)
            errors += client.errors
        code = benchmark.cluster.stop()
        if code != 0:
            errors.append(f"cluster dev exited with {code}")
    finally:
        benchmark.cluster.terminate()
    errors += [f"{node}: {line}" for node, line in benchmark.cluster.find_errors()]
    benchmark.stats.print_table()
    print(
        f"{sum(len(c.timings) for c in benchmark.clients)} requests, "
        f"{sum(c.retries for c in benchmark.clients)} retries, {len(errors)} errors"
    )
    for error in errors[:20]:
        print("ERROR", re.sub(r"\s+", " ", error))
    if args.report:
        args.report.write_text(
            json.dumps(
                {"seed": args.seed, "wrong": errors, "spans": benchmark.stats.durations}, indent=1
            )
        )
    if not args.keep and not errors:
        shutil.rmtree(directory)
    sys.exit(1 if errors else 0)


if __name__ == "__main__":
    main()
