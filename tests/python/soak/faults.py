"""The faults. Each is a context manager that ends its fault on exit."""

import collections
import contextlib
import signal
import time

from harness.network import CUT
from soak.workload import DEADLINE_S, Client, Workload

# These nodes are paused and partitioned but never restarted, so that a leak has time to show.
LONG_LIVED = ["storage-1", "ingest-1", "query-1"]
# The share of rounds with two faults at once, which can leave shards without a quorum.
DOUBLE_FAULT_SHARE = 0.2


class Faults(Workload):
    """Starts a round of faults every `--every` seconds, or earlier to hit a split while it runs."""

    pause_s = 0.1

    def __init__(self, cluster, args, s3):
        super().__init__(cluster, args)
        self.s3 = s3
        self.last_round = time.monotonic()
        self.log_offsets = collections.Counter()
        self.automatic_splits = 0
        self.schedule = []

    def step(self):
        interval_s = 0 if self.has_split_started() else self.args.every
        if time.monotonic() < self.last_round + interval_s:
            return
        self.last_round = time.monotonic()

        # A scan of a whole table can take longer than the time between two faults.
        if Client.longest_wait_s() > DEADLINE_S / 2:
            self.counts["rounds left out for a waiting request"] += 1
            return

        if not self.schedule:
            self.schedule = 4 * [self.kill] + 2 * [self.pause, self.partition]
            self.schedule += [self.stop, self.one_way_partition, self.object_store_outage]
            self.rng.shuffle(self.schedule)
        faults = [self.schedule.pop()]
        if self.rng.random() < DOUBLE_FAULT_SHARE:
            faults.append(self.kill)
        duration_s = self.rng.uniform(0.05, 0.6) * self.args.every

        with contextlib.ExitStack() as stack:
            for fault in faults:
                victim = stack.enter_context(fault())
                self.counts[fault.__name__] += 1
                self.record(f"{fault.__name__} {victim}")
            self.stopped.wait(duration_s)
        self.record("healed")

        # Otherwise a slow machine would never have a quorum.
        for node in self.cluster.nodes:
            self.cluster.request_until(lambda r: r[0] == 200, node, "/ready", timeout_s=DEADLINE_S)
        self.record("ready")

    def finish(self):
        self.has_split_started()
        assert self.counts, "no fault was injected; decrease --every"
        assert self.automatic_splits, "no shard was split automatically; increase --minutes"

    def record(self, event):
        with open(self.cluster.directory / "faults.log", "a") as log:
            print(time.strftime("%FT%TZ", time.gmtime()), event, file=log)

    def has_split_started(self):
        before = self.automatic_splits
        for node in self.cluster.nodes_with_role("storage"):
            with open(self.cluster.log(node), "rb") as log:
                log.seek(self.log_offsets[node])
                lines, newline, _ = log.read().rpartition(b"\n")
            self.log_offsets[node] += len(lines) + len(newline)
            self.automatic_splits += lines.count(b"splitting shard automatically")
        return self.automatic_splits > before

    def pick_victim(self, excluded=()):
        """Picks a running node, with a bias towards storage nodes."""
        nodes = self.cluster.nodes + self.cluster.nodes_with_role("storage")
        return self.rng.choice(
            [n for n in nodes if n in self.cluster.processes and n not in excluded]
        )

    @contextlib.contextmanager
    def kill(self):
        node = self.pick_victim(LONG_LIVED)
        self.cluster.kill(node)
        yield node
        self.cluster.start_node(node)

    @contextlib.contextmanager
    def stop(self):
        node = self.pick_victim(LONG_LIVED)
        self.cluster.stop_node(node)
        yield node
        self.cluster.start_node(node)

    @contextlib.contextmanager
    def pause(self):
        node = self.pick_victim()
        process = self.cluster.processes[node]
        process.send_signal(signal.SIGSTOP)
        yield node
        process.send_signal(signal.SIGCONT)

    @contextlib.contextmanager
    def partition(self):
        isolated = sorted({self.pick_victim() for _ in range(self.rng.randint(1, 3))})
        self.cluster.partition(isolated, [n for n in self.cluster.nodes if n not in isolated])
        yield isolated
        self.cluster.heal()

    @contextlib.contextmanager
    def one_way_partition(self):
        node = self.pick_victim()
        self.cluster.network.links = {(node, n): CUT for n in self.cluster.nodes if n != node}
        yield node
        self.cluster.heal()

    @contextlib.contextmanager
    def object_store_outage(self):
        with self.s3.paused():
            yield "S3"
