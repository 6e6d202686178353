"""A cluster in which each node has its own network namespace and clock.

Tests can inject faults into the links (`network.py`) and skew the clocks (`wrong_clock.c`). The
clients run on an additional host with healthy links and a correct clock.
"""

import contextlib
import itertools
import json
import os
import pathlib
import signal
import struct
import subprocess
import time

import pytest

from harness import BINARY, TIMEOUT_S, history_checker
from harness.dev_cluster import ANSI_COLORS, ERROR_PATTERN
from harness.network import CUT, Network, UnsupportedError

TOKEN = "the-admin-token-of-the-tests"
HEADERS = {"Authorization": f"Bearer {TOKEN}"}
ROLES = ["storage", "ingest", "query"]
NODES = [f"{role}-{number}" for role in ROLES for number in (1, 2, 3)]
# A node is cordoned for this long after it transfers leadership. A move to it waits until then.
CORDON_S = 60


def nodes_with_role(role, nodes=NODES):
    return [node for node in nodes if node.startswith(role)]


@contextlib.contextmanager
def create_cluster(directory, nodes=NODES, shards=2, replicas=3):
    """Yields a cluster that has not been started yet, with this thread on the clients' host.

    Skips the test if this machine cannot create the network.
    """
    try:
        cluster = NetnsCluster(
            directory, nodes, ["--shards", str(shards), "--replicas", str(replicas)]
        )
    except UnsupportedError as reason:
        pytest.skip(f"{reason}; cluster/tests/peers covers partitions between in-process nodes")
    try:
        with cluster.network.hosts["clients"].entered():
            yield cluster
    finally:
        cluster.close()


class NetnsCluster:
    """A cluster of nodes in separate network namespaces, named by role, such as `storage-1`."""

    def __init__(self, directory, nodes, storage_flags, binary=BINARY):
        self.directory, self.nodes, self.storage_flags = directory, nodes, storage_flags
        self.network = Network([*nodes, "clients"])
        self.binary = binary
        # Further variables for the nodes that are started from now on.
        self.environment = {"ALLUVIUM_FLUSH_BYTES": "1MiB"}
        self.processes = {}
        (directory / "secret").write_text("the-cluster-secret-of-the-tests")
        source = pathlib.Path(__file__).with_name("wrong_clock.c")
        subprocess.run(
            ["cc", "-shared", "-fPIC", "-o", directory / "wrong_clock.so", source, "-ldl"],
            check=True,
        )
        for node in nodes:
            (directory / f"{node}.clock").write_bytes(bytes(8))

    def nodes_with_role(self, role):
        return nodes_with_role(role, self.nodes)

    def start(self):
        for node in self.nodes:
            self.start_node(node)
        for node in self.nodes:
            self.request_until(lambda a: a[0] == 200, node, "/ready")

    def start_node(self, node):
        """Starts a node without waiting for it to become ready."""
        role, host, storage = (
            node.split("-")[0],
            self.network.hosts[node],
            self.nodes_with_role("storage"),
        )
        join = ",".join(f"{self.network.hosts[other].address}:2559" for other in storage)
        command = [
            self.binary,
            "serve",
            "--node-id",
            node,
            "--data-dir",
            self.directory / node,
            "--roles",
            role,
            "--listen",
            f"{host.address}:2558",
            "--rpc-listen",
            f"{host.address}:2559",
            "--join",
            join,
            "--cluster-secret-file",
            self.directory / "secret",
        ]
        if role == "storage":
            command += ["--bootstrap-expect", str(len(storage)), *self.storage_flags]
        environment = {k: v for k, v in os.environ.items() if not k.startswith("ALLUVIUM")}
        environment |= self.environment | {
            "ALLUVIUM_ADMIN_TOKEN": TOKEN,
            "LD_PRELOAD": self.directory / "wrong_clock.so",
            "WRONG_CLOCK": self.directory / f"{node}.clock",
        }
        with open(self.log(node), "a") as log, host.entered():
            self.processes[node] = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stderr=log, env=environment
            )

    def kill(self, node):
        process = self.processes.pop(node)
        assert process.poll() is None, (
            f"{node} exited with {process.poll()}: {self.log(node).read_text()}"
        )
        process.kill()
        process.wait()

    def stop_node(self, node):
        """Stops a node with SIGTERM, as Kubernetes would, and waits until it has exited."""
        self.processes[node].terminate()
        exit_code = self.processes[node].wait(TIMEOUT_S)
        assert exit_code == 0, f"{node} exited with {exit_code} after SIGTERM"
        del self.processes[node]

    def set_clock_offset(self, node, offset_s):
        """Sets the node's wall clock `offset_s` seconds ahead of the real time."""
        with open(self.directory / f"{node}.clock", "r+b") as clock:
            clock.write(struct.pack("q", offset_s))

    def log(self, node):
        return self.directory / f"{node}.log"

    def url(self, node):
        return f"http://{self.network.hosts[node].address}:2558"

    def partition(self, *sides):
        """Partitions the network. Each side is a list of node names."""
        self.network.links = {
            pair: CUT
            for side, other in itertools.permutations(sides, 2)
            for pair in itertools.product(side, other)
        }

    def heal(self):
        self.network.links = {}

    def request(self, node, path, body=None, timeout=30, headers=None):
        """Returns (status, body) of the response, or None if no response arrived."""
        return history_checker.send_request(
            self.url(node), path, body, HEADERS | (headers or {}), timeout
        )

    def request_until(self, predicate, *request, timeout_s=TIMEOUT_S):
        """Repeats a request until the response satisfies `predicate`, and returns that response."""
        node, deadline, response = request[0], time.monotonic() + timeout_s, None
        while time.monotonic() < deadline:
            exit_code = self.processes[node].poll()
            assert exit_code is None, (
                f"{node} exited with {exit_code}: {self.log(node).read_text()}"
            )
            response = self.request(*request)
            if response and predicate(response):
                return response
            # The cluster does not signal that it has recovered, so poll.
            time.sleep(0.05)
        raise AssertionError(f"no expected response to {request}; last response: {response}")

    def sql(self, sql, node="query-1", db="default"):
        """Returns the rows of a statement, retrying while the cluster is unavailable."""
        status, body = self.request_until(
            lambda a: a[0] != 503, node, f"/sql?db={db}&format=json", sql
        )
        assert status == 200, body
        return json.loads(body)

    def status(self, node="query-1", condition=lambda _: True):
        """Returns the cluster status as soon as it satisfies `condition`."""
        return json.loads(
            self.request_until(
                lambda a: a[0] == 200 and condition(json.loads(a[1])), node, "/cluster/v1/status"
            )[1]
        )

    def wait_until_settled(self):
        """Waits until all moves and splits have finished, and returns the healthy status."""

        def is_healthy(status):
            responsive = {node["name"] for node in status["nodes"] if node["answers"]}
            shards_healthy = all(
                s["leader"]
                and sorted(s["replicas"]) == sorted(s["placed"])
                and not s.get("stopped")
                for s in status["shards"]
            )
            return shards_healthy and responsive == set(self.nodes) and not status.get("undecided")

        self.request_until(
            lambda a: a == (200, "[]"),
            "query-1",
            "/sql?format=json",
            "SELECT * FROM system.moves WHERE state = 'running'",
            timeout_s=CORDON_S + 2 * TIMEOUT_S,
        )
        return self.status(condition=is_healthy)

    def create_checker(self, rng, pause_s=0):
        write_urls, query_urls = (
            [self.url(node) for node in self.nodes_with_role(role)] for role in ("ingest", "query")
        )
        return history_checker.HistoryChecker(
            rng, write_urls, query_urls, HEADERS, timeout=5, pause_s=pause_s
        )

    def find_errors(self):
        """Returns (node, description) for every logged error or panic and every exited node."""
        logged = [
            (node, line)
            for node in self.nodes
            for line in ANSI_COLORS.sub("", self.log(node).read_text()).splitlines()
            if ERROR_PATTERN.search(line)
        ]
        return logged + [
            (node, f"exited with {process.poll()}")
            for node, process in self.processes.items()
            if process.poll() is not None
        ]

    def close(self):
        self.heal()
        for process in self.processes.values():
            process.send_signal(signal.SIGCONT)
            process.terminate()
        for process in self.processes.values():
            try:
                process.wait(TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()
        self.network.close()
