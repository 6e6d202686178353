"""With default settings, nodes that join take their share, and nodes that leave return it."""

import collections
import contextlib
import json
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import wait_until
from harness.ports import free_ports
from harness.server import Server

pytestmark = [pytest.mark.slow, pytest.mark.serial]

CHANGE_TIMEOUT_S = 150


class Cluster:
    """Nodes that have all roles. The first three found the cluster."""

    def __init__(self, directory):
        self.directory = directory
        self.addresses = [f"127.0.0.1:{port}" for port in free_ports(12)]
        self.nodes = {}

    def start(self, numbers):
        def start_one(number):
            name = f"n{number}"
            flags = ["--node-id", name, "--rpc-listen", self.addresses[number]]
            flags += ["--join", ",".join(self.addresses[:3])]
            flags += ["--bootstrap-expect", 3] if number < 3 else []
            self.nodes[name] = Server(self.directory / name, *flags)
            self.nodes[name].pin_port()

        with ThreadPoolExecutor(len(numbers)) as pool:
            list(pool.map(start_one, numbers))

    def crash(self, name):
        self.nodes[name].kill()
        self.nodes[name].start()

    def command(self, *arguments):
        return self.nodes["n0"].run("cluster", *arguments, "--url", self.nodes["n0"].url)

    def shards(self):
        return json.loads(self.nodes["n0"].request("/cluster/v1/status")[2])["shards"]

    def wait(self, description, condition, since):
        while not condition():
            assert time.monotonic() - since < CHANGE_TIMEOUT_S, (
                f"timed out waiting until {description}: {self.command('status')}"
            )
            time.sleep(1)

    def is_balanced_over(self, names):
        shards = self.shards()
        replicas = collections.Counter(name for shard in shards for name in shard["replicas"])
        return (
            {shard["leader"] for shard in shards} == replicas.keys() == set(names)
            and max(replicas.values()) - min(replicas.values()) <= 1
            and all(sorted(shard["replicas"]) == sorted(shard["placed"]) for shard in shards)
        )

    def applied_rows(self):
        pages = (node.request("/metrics")[2] for node in self.nodes.values())
        return [int(re.search(rb"\nalluvium_applied_rows_total (\d+)", page)[1]) for page in pages]

    @contextlib.contextmanager
    def verified_load(self):
        """Runs the simulator repeatedly. Each run compares its stored points with those it sent."""
        node = self.nodes["n0"]
        is_done = threading.Event()
        flags = ["--url", node.url, "--devices", 4_000, "--kinds", "phone", "--rate", 400]
        digest = "SELECT count(*) AS n, sum(mem_free_mb) AS total FROM phone"

        def simulate():
            digests = {}
            while not is_done.is_set():
                db = f"run{len(digests)}"
                result = node.run("simulate", *flags, "--db", db, "--duration", "20s", "--verify")
                assert result.returncode == 0, result
                digests[db] = node.sql(digest, db)
            return digests

        with ThreadPoolExecutor(1) as pool:
            runs = pool.submit(simulate)
            try:
                yield
            finally:
                is_done.set()
        # Later splits and moves must not have changed the earlier runs.
        assert {db: node.sql(digest, db) for db in runs.result()} == runs.result()


@pytest.fixture
def cluster(tmp_path):
    cluster = Cluster(tmp_path)
    try:
        cluster.start(range(3))
        yield cluster
    finally:
        for name, node in cluster.nodes.items():
            node.kill()
            (tmp_path / f"{name}.log").write_text("".join(node.output))
    assert not any("panicked" in line for node in cluster.nodes.values() for line in node.output)


def test_cluster_grows_to_twelve_nodes_and_shrinks_under_load_and_crashes(cluster):
    founders = list(cluster.nodes)
    with cluster.verified_load():
        started = time.monotonic()
        cluster.start(range(3, 12))
        assert "rebalancing: " in cluster.command("status").stderr
        cluster.wait("splits have begun", lambda: len(cluster.shards()) > 4, started)
        cluster.crash("n1")
        cluster.wait("all nodes share", lambda: cluster.is_balanced_over(cluster.nodes), started)
        print(f"grown in {time.monotonic() - started:.0f} s")

        before = cluster.applied_rows()
        wait_until("rows arrive", lambda: sum(cluster.applied_rows()) > sum(before) + 12_000)
        applied = [rows - old for rows, old in zip(cluster.applied_rows(), before, strict=True)]
        print("applied rows:", applied)
        assert min(applied) > 0 and max(applied) <= 1.35 * sum(applied) / len(applied)
        shards = len(cluster.shards())

        started = time.monotonic()
        for name in cluster.nodes.keys() - founders:
            cluster.wait(
                "it drains", lambda: not cluster.command("drain", name).returncode, started
            )
        cluster.crash("n2")
        cluster.wait("three nodes remain", lambda: cluster.is_balanced_over(founders), started)
        print(f"shrunk in {time.monotonic() - started:.0f} s")
        assert len(cluster.shards()) == shards
