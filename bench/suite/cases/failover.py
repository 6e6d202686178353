"""The latency that clients see during leader failures and rolling restarts.

The case starts `alluvium cluster dev` with one shard led by each storage node. Each shard has
three clients: one writes a line at a time, one queries a device's rows, and one runs the same query
with `consistency=stale`. Each client waits for its response, sleeps briefly and repeats. After a
503 or a broken connection it immediately retries on the next node, as client libraries do. Any
other failure response is counted as an error.

    resume   time from the kill to the first response to a request sent after the kill
    gap      longest request, including its retries, between the event and full recovery

The run fails if a client or a node's log reported an error. The logs are then copied to `--out` or
TARGET/failover.
"""

import collections
import http.client
import json
import random
import re
import shutil
import signal
import threading
import time

from harness import TIMEOUT_S
from suite.context import Case
from suite.node import start_dev_cluster
from suite.options import Option, number
from suite.process import BenchmarkError, expect, run
from suite.progress import log, step
from suite.timing import quantile

SHARDS = 3
# The role that each kind of client connects to, its path, and the seconds between its requests.
KINDS = {
    "write": ("ingest", "/write?db=default", 0.02),
    "read": ("query", "/sql?format=json", 0.05),
    "stale read": ("query", "/sql?format=json&consistency=stale", 0.05),
}
REQUEST_TIMEOUT_S = 10
# Time for which clients are still observed after an event, to capture its aftereffects.
OBSERVE_AFTER_S = 0.5


class Client(threading.Thread):
    """Sends requests sequentially and records when each was sent and when it completed."""

    def __init__(self, cluster, kind, shard, device):
        super().__init__(daemon=True)
        self.cluster = cluster
        self.kind = kind
        self.shard = shard
        self.device = device
        role, self.path, self.interval = KINDS[kind]
        self.nodes = cluster.nodes_with_role(role)
        self.timings = []
        self.errors = []
        self.retries = 0
        self.stopped = threading.Event()

    def body(self, sequence):
        if self.kind == "write":
            return f"m,device_id={self.device} v={sequence}i {sequence}".encode()
        return f"SELECT count(*) AS n FROM m WHERE device_id = '{self.device}'".encode()

    def run(self):
        connection = None
        node_index = self.shard
        sequence = 0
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
                except OSError, http.client.HTTPException:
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


class Benchmark:
    """A cluster and the clients that measure it."""

    def __init__(self, cluster, seed):
        self.cluster = cluster
        self.rng = random.Random(seed)
        # Named series of durations, in seconds.
        self.durations = collections.defaultdict(list)
        self.cluster.request_until(
            lambda a: a[0] == 204,
            "ingest-1",
            "/write?db=default",
            "".join(f"m,device_id=d{i} v=0i 1\n" for i in range(50)),
        )
        self.clients = [
            Client(cluster, kind, shard, device)
            for shard, device in self.find_device_per_shard().items()
            for kind in KINDS
        ]
        for client in self.clients:
            client.start()

    def stop_clients(self):
        for client in self.clients:
            client.stopped.set()
        for client in self.clients:
            client.join(REQUEST_TIMEOUT_S)

    def find_device_per_shard(self):
        devices = {}
        for i in range(50):
            plan = json.dumps(self.cluster.sql(f"EXPLAIN SELECT v FROM m WHERE device_id = 'd{i}'"))
            shards = set(re.findall(r"shard[s=: ]+\[?(\d+)", plan))
            expect(f"the number of shards in {plan}", len(shards), 1)
            devices.setdefault(int(shards.pop()), f"d{i}")
        expect("the number of shards", len(devices), SHARDS)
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
        raise BenchmarkError(f"shard leaders are not balanced: {leaders}")

    def record_gaps(self, name, since, shards):
        until = time.monotonic()
        for kind in KINDS:
            clients = [c for c in self.clients if c.kind == kind and c.shard in shards]
            self.durations[f"{name}: {kind}s"].append(max(c.gap(since, until) for c in clients))

    def fail_leader(self, label, fail, recover):
        """Fails a leader's node and records how long the clients of its shards take to resume."""
        leaders = self.wait_until_balanced()
        victim = self.rng.choice(sorted(set(leaders.values())))
        led_shards = {shard for shard, leader in leaders.items() if leader == victim}
        time.sleep(self.rng.uniform(0, 0.2))

        fail(victim)
        event = time.monotonic()
        affected = [client for client in self.clients if client.shard in led_shards]
        self.cluster.wait(
            "the clients resume", lambda: all(c.resume_time(event) is not None for c in affected)
        )
        time.sleep(OBSERVE_AFTER_S)
        for client in affected:
            name = f"leader {label}, its shard: time to next {client.kind}"
            self.durations[name].append(client.resume_time(event))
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
        run(self.cluster.binary, "cluster", "transfer-leadership", "--url", self.cluster.url(node))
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
        self.wait_until_balanced()
        event = time.monotonic()
        time.sleep(seconds)
        self.record_gaps(f"idle for {seconds} s: slowest", event, set(range(SHARDS)))


def summarize(seconds):
    fractions = {"min_ms": 0, "median_ms": 0.5, "p99_ms": 0.99, "max_ms": 1}
    times = {name: round(1000 * quantile(seconds, f)) for name, f in fractions.items()}
    return {"runs": len(seconds), **times}


def run_events(benchmark, arguments):
    benchmark.idle(5)
    for name, event, count in [
        ("kill", benchmark.kill_leader, arguments.kills),
        ("hang", benchmark.hang_leader, arguments.hangs),
        ("transfer", benchmark.transfer_leadership, arguments.transfers),
        ("rolling restart", benchmark.rolling_restart, arguments.rolling),
    ]:
        for index in range(count):
            with step(f"{name} {index + 1} of {count}"):
                event()


def keep_logs(context, cluster):
    out = context.create_report_directory()
    for name, node in cluster.nodes.items():
        shutil.copy(node["log"], out / f"{context.build.name}-{name}.log")
    log(f"the logs are in {out}")


def measure(context):
    arguments = context.arguments
    seed = random.randrange(1 << 32) if arguments.seed is None else arguments.seed
    log(f"seed {seed}")

    with start_dev_cluster(context, f"--shards={SHARDS}") as cluster:
        benchmark = Benchmark(cluster, seed)
        try:
            run_events(benchmark, arguments)
        except Exception:
            keep_logs(context, cluster)
            raise
        finally:
            benchmark.stop_clients()
        code = cluster.stop()

    errors = [error for client in benchmark.clients for error in client.errors]
    errors += [f"{node}: {line}" for node, line in cluster.find_errors()]
    if code != 0:
        errors.append(f"cluster dev exited with {code}")
    if errors or arguments.keep:
        keep_logs(context, cluster)

    return {
        "seed": seed,
        "requests": sum(len(client.timings) for client in benchmark.clients),
        "retries": sum(client.retries for client in benchmark.clients),
        "events": {name: summarize(seconds) for name, seconds in benchmark.durations.items()},
        "errors": errors,
        "samples": benchmark.durations,
    }


CASE = Case(
    __doc__,
    measure,
    [
        number("--kills", "leaders to kill", 50, minimum=0),
        number("--hangs", "leaders to pause", 10, minimum=0),
        number("--transfers", "leadership transfers", 10, minimum=0),
        number("--rolling", "rolling restarts of all nine nodes", 1, minimum=0),
        number("--seed", "seed of all random choices [default: chosen at random]", None, minimum=0),
        Option("--keep", "copy the logs even without an error", action="store_true"),
    ],
)
