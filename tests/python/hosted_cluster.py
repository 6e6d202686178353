"""A cluster whose nodes have a host of their own each (`network.py`). Its clients have one more, whose links are always whole."""

import itertools
import os
import subprocess
import time

import witness
from dev_cluster import COLOURS, PATIENCE_S, PROGRAM, TROUBLE
from network import CUT, Network

TOKEN = "the-admin-token-of-the-tests"
HEADERS = {"Authorization": f"Bearer {TOKEN}"}
ROLES = ["storage", "ingest", "query"]
NODES = [f"{role}-{number}" for role in ROLES for number in (1, 2, 3)]


def of_role(role):
    return [node for node in NODES if node.startswith(role)]


class HostedCluster:
    """Three nodes of each role, `storage-1` to `query-3`. They are reached from within `clients.entered()`."""

    def __init__(self, folder):
        self.folder = folder
        self.network = Network([*NODES, "clients"])
        self.clients = self.network.hosts["clients"]
        self.processes = {}

    def start(self, shards):
        secret = self.folder / "secret"
        secret.write_text("the-cluster-secret-of-the-tests")
        join = ",".join(f"{self.network.hosts[node].address}:2559" for node in of_role("storage"))
        environment = {k: v for k, v in os.environ.items() if not k.startswith("ALLUVIUM")} | {"ALLUVIUM_ADMIN_TOKEN": TOKEN}
        for node in NODES:
            role, host = node.split("-")[0], self.network.hosts[node]
            command = [PROGRAM, "serve", "--node-id", node, "--data-dir", self.folder / node, "--roles", role,
                       "--listen", f"{host.address}:2558", "--rpc-listen", f"{host.address}:2559", "--join", join, "--cluster-secret-file", secret]
            if role == "storage":
                command += ["--bootstrap-expect", "3", "--shards", str(shards), "--flush-bytes", "1MiB"]
            with open(self.log(node), "w") as log, host.entered():
                self.processes[node] = subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=log, env=environment)
        for node in NODES:
            self.until(lambda a: a[0] == 200, node, "/ready")

    def log(self, node):
        return self.folder / f"{node}.log"

    def url(self, node):
        return f"http://{self.network.hosts[node].address}:2558"

    def partition(self, *sides):
        """Cuts the network: each side is a list of names."""
        self.network.links = {pair: CUT for one, other in itertools.permutations(sides, 2) for pair in itertools.product(one, other)}

    def heal(self):
        self.network.links = {}

    def ask(self, node, path, body=None, timeout=30):
        """(status, body) of any answer; None where there is none."""
        return witness.ask(self.url(node), path, body, HEADERS, timeout)

    def until(self, what, *request):
        """Asks until the answer is what is waited for."""
        node, end, answer = request[0], time.monotonic() + PATIENCE_S, None
        while time.monotonic() < end:
            ended = self.processes[node].poll()
            assert ended is None, f"{node} has ended with {ended}: {self.log(node).read_text()}"
            answer = self.ask(*request)
            if answer and what(answer):
                return answer
            # Nothing tells from outside when a cluster has healed: it is asked again and again.
            time.sleep(0.05)
        raise AssertionError(f"{request} was never answered as expected, last {answer}")

    def trouble(self):
        """What nodes have said that none may say, and which have ended."""
        said = [(node, line) for node in NODES for line in COLOURS.sub("", self.log(node).read_text()).splitlines() if TROUBLE.search(line)]
        return said + [(node, f"ended with {process.poll()}") for node, process in self.processes.items() if process.poll() is not None]

    def close(self):
        self.heal()
        for process in self.processes.values():
            process.terminate()
        for process in self.processes.values():
            try:
                process.wait(PATIENCE_S)
            except subprocess.TimeoutExpired:
                process.kill()
        self.network.close()
