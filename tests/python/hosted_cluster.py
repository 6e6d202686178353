"""A cluster whose nodes have a host of their own each, with its links (`network.py`) and its clock (`wrong_clock.c`).

Its clients have one more, whose links are always whole and whose clock is right.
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

import witness
from dev_cluster import COLOURS, PATIENCE_S, PROGRAM, TROUBLE
from network import CUT, Network, Unable

TOKEN = "the-admin-token-of-the-tests"
HEADERS = {"Authorization": f"Bearer {TOKEN}"}
ROLES = ["storage", "ingest", "query"]
NODES = [f"{role}-{number}" for role in ROLES for number in (1, 2, 3)]


def of_role(role, nodes=NODES):
    return [node for node in nodes if node.startswith(role)]


@contextlib.contextmanager
def hosted(folder, nodes=NODES, shards=2, replicas=3):
    """For `with`: a cluster that is not started yet, and this thread on the host of its clients. Skips the test where there can be none."""
    try:
        cluster = HostedCluster(folder, nodes, ["--shards", str(shards), "--replicas", str(replicas)])
    except Unable as why_not:
        pytest.skip(f"{why_not}; cluster/tests/peers cuts the connections between nodes of one process")
    try:
        with cluster.network.hosts["clients"].entered():
            yield cluster
    finally:
        cluster.close()


class HostedCluster:
    """Nodes that are named for their role: `storage-1`."""

    def __init__(self, folder, nodes, storage_flags):
        self.folder, self.nodes, self.storage_flags = folder, nodes, storage_flags
        self.network = Network([*nodes, "clients"])
        self.processes = {}
        (folder / "secret").write_text("the-cluster-secret-of-the-tests")
        source = pathlib.Path(__file__).with_name("wrong_clock.c")
        subprocess.run(["cc", "-shared", "-fPIC", "-o", folder / "wrong_clock.so", source, "-ldl"], check=True)
        for node in nodes:
            (folder / f"{node}.clock").write_bytes(bytes(8))

    def of_role(self, role):
        return of_role(role, self.nodes)

    def start(self):
        for node in self.nodes:
            self.start_node(node)
        for node in self.nodes:
            self.until(lambda a: a[0] == 200, node, "/ready")

    def start_node(self, node):
        """Does not wait for it."""
        role, host, storage = node.split("-")[0], self.network.hosts[node], self.of_role("storage")
        join = ",".join(f"{self.network.hosts[other].address}:2559" for other in storage)
        command = [PROGRAM, "serve", "--node-id", node, "--data-dir", self.folder / node, "--roles", role, "--listen", f"{host.address}:2558",
                   "--rpc-listen", f"{host.address}:2559", "--join", join, "--cluster-secret-file", self.folder / "secret"]
        if role == "storage":
            command += ["--bootstrap-expect", str(len(storage)), "--flush-bytes", "1MiB", *self.storage_flags]
        environment = {k: v for k, v in os.environ.items() if not k.startswith("ALLUVIUM")}
        environment |= {"ALLUVIUM_ADMIN_TOKEN": TOKEN, "LD_PRELOAD": self.folder / "wrong_clock.so", "WRONG_CLOCK": self.folder / f"{node}.clock"}
        with open(self.log(node), "a") as log, host.entered():
            self.processes[node] = subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=log, env=environment)

    def kill(self, node):
        process = self.processes.pop(node)
        assert process.poll() is None, f"{node} has ended with {process.poll()}: {self.log(node).read_text()}"
        process.kill()
        process.wait()

    def set_clock(self, node, off_s):
        """From now on the node's time of day is so many seconds ahead."""
        with open(self.folder / f"{node}.clock", "r+b") as clock:
            clock.write(struct.pack("q", off_s))

    def log(self, node):
        return self.folder / f"{node}.log"

    def url(self, node):
        return f"http://{self.network.hosts[node].address}:2558"

    def partition(self, *sides):
        """Cuts the network: each side is a list of names."""
        self.network.links = {pair: CUT for one, other in itertools.permutations(sides, 2) for pair in itertools.product(one, other)}

    def heal(self):
        self.network.links = {}

    def ask(self, node, path, body=None, timeout=30, headers=None):
        """(status, body) of any answer; None where there is none."""
        return witness.ask(self.url(node), path, body, HEADERS | (headers or {}), timeout)

    def until(self, what, *request, patience_s=PATIENCE_S):
        """Asks until the answer is what is waited for."""
        node, end, answer = request[0], time.monotonic() + patience_s, None
        while time.monotonic() < end:
            ended = self.processes[node].poll()
            assert ended is None, f"{node} has ended with {ended}: {self.log(node).read_text()}"
            answer = self.ask(*request)
            if answer and what(answer):
                return answer
            # Nothing tells from outside when a cluster has healed: it is asked again and again.
            time.sleep(0.05)
        raise AssertionError(f"{request} was never answered as expected, last {answer}")

    def sql(self, sql, node="query-1", db="default"):
        """The rows of a statement, asked until it is answered."""
        status, answer = self.until(lambda a: a[0] != 503, node, f"/sql?db={db}&format=json", sql)
        assert status == 200, answer
        return json.loads(answer)

    def status(self, node="query-1", once=lambda _: True):
        """How the cluster is, as soon as it is as it is waited for."""
        return json.loads(self.until(lambda a: a[0] == 200 and once(json.loads(a[1])), node, "/cluster/v1/status")[1])

    def witness(self, rng):
        to_write, to_ask = ([self.url(node) for node in self.of_role(role)] for role in ("ingest", "query"))
        return witness.Witness(rng, to_write, to_ask, HEADERS, timeout=5)

    def trouble(self):
        """What nodes have said that none may say, and which have ended."""
        said = [(node, line) for node in self.nodes for line in COLOURS.sub("", self.log(node).read_text()).splitlines() if TROUBLE.search(line)]
        return said + [(node, f"ended with {process.poll()}") for node, process in self.processes.items() if process.poll() is not None]

    def close(self):
        self.heal()
        for process in self.processes.values():
            process.send_signal(signal.SIGCONT)
            process.terminate()
        for process in self.processes.values():
            try:
                process.wait(PATIENCE_S)
            except subprocess.TimeoutExpired:
                process.kill()
        self.network.close()
