"""Runs the commands of docs/guides/operate-a-cluster.md on real nodes while a client writes."""

import json
import os
import random
import re
import shlex
import subprocess
import threading
import time
import urllib.request

import pytest

from harness import BINARY, ROOT, TIMEOUT_S

pytestmark = [pytest.mark.slow, pytest.mark.serial]

GUIDE = ROOT / "docs" / "guides" / "operate-a-cluster.md"


def commands_of(heading):
    """Returns the commands in the `sh` blocks of one section of the guide."""
    section = GUIDE.read_text().split(f"# {heading}\n")[1].split("\n## ")[0]
    blocks = re.findall(r"^```sh\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)
    return "".join(blocks).replace("\\\n", " ").splitlines()


class Machines:
    """The machines of the guide, on loopback addresses and in a temporary directory."""

    def __init__(self, directory):
        self.directory = directory
        self.subnet = f"127.{random.randrange(1, 255)}.{random.randrange(255)}."
        self.processes = {}
        join = [f"{self.subnet}{n}:2559" for n in (1, 2, 3)]
        (directory / "alluvium.toml").write_text(f"join = {json.dumps(join)}\nshards = 4\n")

    def run(self, command, environment=None):
        """Runs a command. `serve` first stops the node of that name, and runs in the background."""
        command = command.replace("10.0.0.", self.subnet).replace("/mnt", str(self.directory))
        words = shlex.split(command)
        if words[0] == "alluvium":
            words[0] = os.path.abspath(BINARY)
        options = {"cwd": self.directory, "env": os.environ | (environment or {}), "text": True}
        if words[1] != "serve":
            return subprocess.run(words, capture_output=True, timeout=2 * TIMEOUT_S, **options)
        name = words[words.index("--node-id") + 1]
        self.stop(name)
        with open(self.directory / f"{name}.log", "a") as log:
            self.processes[name] = subprocess.Popen(words, stderr=log, **options)

    def follow(self, commands, environment=None):
        """Runs the commands of a section, then waits until the status check of the guide passes."""
        for command in commands:
            result = self.run(command, environment)
            assert result is None or result.returncode == 0, result
        (check,) = commands_of("Operate a cluster")
        self.wait_until(lambda: self.run(check).returncode == 0)

    def wait_until(self, condition):
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            assert time.monotonic() < deadline, self.status()
            time.sleep(0.2)

    def status(self):
        return self.run("alluvium cluster status --format json --url http://10.0.0.1:2558")

    def stop(self, name):
        if process := self.processes.pop(name, None):
            process.terminate()
            assert process.wait(TIMEOUT_S) == 0

    def post(self, node, path, body):
        url = f"http://{self.subnet}{node}:2558{path}"
        with urllib.request.urlopen(url, body.encode(), TIMEOUT_S) as response:
            return response.read()


class Writer(threading.Thread):
    """Writes points in sequence, retrying on the next node after a 503 or a lost connection."""

    def __init__(self, machines):
        super().__init__(daemon=True)
        self.machines, self.count, self.errors, self.is_stopping = machines, 0, [], False
        self.start()

    def run(self):
        node, is_retry = 1, False
        while is_retry or not self.is_stopping:
            try:
                line = f"m,device_id=d{self.count % 50} v=1 {self.count}"
                self.machines.post(node, "/write", line)
                self.count, is_retry = self.count + 1, False
            except OSError as error:
                if getattr(error, "code", 503) != 503:
                    self.errors.append(error)
                node, is_retry = node % 4 + 1, True
            time.sleep(0.02)

    def verify(self):
        self.is_stopping = True
        self.join(TIMEOUT_S)
        rows = json.loads(self.machines.post(1, "/sql", "SELECT count(*) AS n FROM m"))
        assert (self.errors, rows) == ([], [{"n": self.count}])
        assert self.count > 0


@pytest.fixture
def machines(tmp_path):
    machines = Machines(tmp_path)
    yield machines
    for process in machines.processes.values():
        process.kill()
        process.wait()


def upgrade_commands(n):
    """Returns the commands of the section on upgrades, for node `n` instead of node 1."""
    commands = commands_of("Upgrade")
    return [c.replace("s1", f"s{n}").replace("10.0.0.1", f"10.0.0.{n}") for c in commands]


def bootstrap(machines, environment):
    serve, wait = zip(*map(upgrade_commands, (1, 2, 3)), strict=True)
    machines.follow([*serve, *wait], environment | {"ALLUVIUM_BOOTSTRAP_EXPECT": "3"})


def test_replacing_a_disk_and_a_node_loses_no_write(machines):
    bootstrap(machines, {})
    writer = Writer(machines)
    machines.follow(commands_of("Replace a disk"))
    machines.follow(commands_of("Replace a node"))
    machines.stop("s3")
    machines.follow([])
    shards = json.loads(machines.status().stdout)["shards"]
    assert {shard["replicas"] for shard in shards} == {"s1 s2 s4"}
    writer.verify()


def test_rolling_restart_causes_no_error(machines):
    bootstrap(machines, {})
    writer = Writer(machines)
    for n in (1, 2, 3):
        machines.follow(upgrade_commands(n))
    writer.verify()


def test_status_fails_while_a_storage_node_is_down_until_it_is_drained(machines):
    bootstrap(machines, {"ALLUVIUM_DEAD_NODE_TIMEOUT": "10s"})
    machines.stop("s3")
    status = machines.status()
    assert status.returncode == 1 and "4 of 4 shards are under-replicated" in status.stderr, status
    machines.wait_until(lambda: json.loads(machines.status().stdout)["nodes"][2]["state"] == "gone")
    assert machines.status().returncode == 1
    machines.follow(["alluvium cluster drain s3 --wait --url http://10.0.0.1:2558"])
