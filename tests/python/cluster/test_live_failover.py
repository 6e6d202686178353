"""Tests that a subscriber of a real cluster receives every row once, or a gap in its place."""

import contextlib
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import netns_cluster, wait_until
from harness.dev_cluster import DevCluster
from harness.history_checker import send_request
from harness.tail import Tail

pytestmark = [pytest.mark.slow, pytest.mark.serial]

DEVICES = [f"d{n}" for n in range(24)]


class Workload:
    """Writes the values 1, 2, … for each device, and checks what the subscribers receive."""

    def __init__(self, cluster, nodes, token):
        self.url = cluster.url("ingest-1")
        self.headers = {"Authorization": f"Bearer {token}"} if token else {}
        self.should_stop = threading.Event()
        self.write(0)
        # The devices of each subscriber.
        self.tails = {Tail(cluster.url(node), token, table="m"): DEVICES for node in nodes}
        self.tails[Tail(self.url, token, table="m", tag="device_id=d0")] = ["d0"]

    def write(self, value):
        # A new column must reach the subscriber's node together with its first rows.
        body = "".join(f"m,device_id={d} v={value}i,c{value // 50}=1 {value}\n" for d in DEVICES)
        headers = self.headers | {"Idempotency-Key": str(value)}

        def is_stored():
            response = send_request(self.url, "/write?db=default", body, headers)
            return response and response[0] == 204

        for _ in ("original", "duplicate"):
            wait_until(f"value {value} is stored", is_stored)
        self.value = value

    def run(self):
        while not self.should_stop.wait(0.02):
            self.write(self.value + 1)

    def count_gaps(self):
        """Waits until new rows of all devices arrive, checks all events and counts the gaps."""
        target = self.value + 3
        for tail, devices in self.tails.items():
            wait_until("rows arrive", lambda: min(check(tail, devices).values()) >= target)
        return sum(len(tail.gaps) for tail in self.tails)


def check(tail, devices):
    """Returns the last value of each device. Values may skip only across a gap."""
    last = dict.fromkeys(devices, 0)
    may_skip = set()
    for kind, row in list(tail.events):
        if kind == "gap":
            may_skip = set(devices)
            continue
        device, value = row["device_id"], row["v"]
        assert value == last[device] + 1 or (value > last[device] and device in may_skip), row
        assert row[f"c{value // 50}"] == 1
        last[device] = value
        may_skip.discard(device)
    return last


@contextlib.contextmanager
def run_workload(cluster, nodes, token=None):
    workload = Workload(cluster, nodes, token)
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(1) as pool:
        for tail in workload.tails:
            stack.enter_context(tail)
        writer = pool.submit(workload.run)
        try:
            yield workload
        finally:
            workload.should_stop.set()
        writer.result()
    assert cluster.find_errors() == []


@contextlib.contextmanager
def start_cluster(directory, storage=3):
    cluster = DevCluster(directory, "--ingest=1", "--query=2", f"--storage={storage}", "--shards=2")
    try:
        yield cluster
    finally:
        cluster.terminate()


def leader(cluster):
    wait_until("shard 0 has a leader", lambda: cluster.status()["shards"][0]["leader"])
    return cluster.status()["shards"][0]["leader"] or leader(cluster)


def other_storage_node(cluster, node):
    return next(other for other in cluster.nodes_with_role("storage") if other != node)


def test_split_and_failover_lose_no_row_silently(tmp_path):
    with start_cluster(tmp_path) as cluster:
        victim = leader(cluster)
        with run_workload(cluster, ["query-1", other_storage_node(cluster, victim)]) as workload:
            workload.count_gaps()
            cluster.run_cluster_command("split", "0", "--wait")
            assert workload.count_gaps() > 0
            cluster.kill(victim)
            workload.count_gaps()


def test_transfer_pause_and_restart_lose_no_row_silently(tmp_path):
    with start_cluster(tmp_path) as cluster, run_workload(cluster, ["query-1"]) as workload:
        source = leader(cluster)
        response = cluster.request(
            source, "/cluster/v1/transfer_leadership", '{"timeout_ms": 5000}'
        )
        assert response[0] == 204, response
        # The follower serves the subscription for longer than a stale replica could.
        deadline = time.monotonic() + 6
        while time.monotonic() < deadline:
            assert workload.count_gaps() == 0

        cluster.signal(source, signal.SIGSTOP)
        try:
            assert workload.count_gaps() > 0
        finally:
            cluster.signal(source, signal.SIGCONT)

        source = leader(cluster)
        cluster.stop_node(source)
        workload.count_gaps()
        cluster.restart(source)
        workload.count_gaps()


def test_move_loses_no_row_silently(tmp_path):
    with (
        start_cluster(tmp_path, storage=4) as cluster,
        run_workload(cluster, ["query-1"]) as workload,
    ):
        cluster.run_cluster_command("drain", leader(cluster), "--wait")
        assert workload.count_gaps() > 0


def test_deposed_leader_reports_a_gap(tmp_path):
    nodes = ["storage-1", "storage-2", "storage-3", "ingest-1", "query-1"]
    with netns_cluster.create_cluster(tmp_path, nodes) as cluster:
        cluster.start()
        cluster.wait_until_settled()
        source = leader(cluster)
        with run_workload(cluster, [source, "query-1"], netns_cluster.TOKEN) as workload:
            workload.count_gaps()
            # The query node still reaches the old leader, so no connection of its own fails.
            cluster.partition([source], [n for n in nodes if n not in (source, "query-1")])
            for tail in list(workload.tails)[:2]:
                wait_until("the gap arrives", lambda: any("shard" in gap for gap in tail.gaps))
            cluster.heal()
            workload.count_gaps()
