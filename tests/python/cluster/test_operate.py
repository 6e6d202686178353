"""Runs the commands of docs/guides/operate-a-cluster.md on real nodes while a client writes.

ALLUVIUM_PREVIOUS names the binary from which the upgrade starts. The default is the one under test.
"""

import filecmp
import http.client
import json
import os
import random
import re
import shlex
import subprocess
import threading
import time
import urllib.error
import urllib.request
import warnings

import pytest

from harness import BINARY, ROOT, TIMEOUT_S
from harness.dev_cluster import ERROR_PATTERN

pytestmark = [pytest.mark.slow, pytest.mark.serial]

GUIDE = ROOT / "docs" / "guides" / "operate-a-cluster.md"
PREVIOUS_BINARY = os.environ.get("ALLUVIUM_PREVIOUS", BINARY)
DEVICES = 50
ROWS_PER_WRITE = 20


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
        self.binary = BINARY
        join = [f"{self.subnet}{n}:2559" for n in (1, 2, 3)]
        (directory / "alluvium.toml").write_text(f"join = {json.dumps(join)}\nshards = 4\n")

    def run(self, command, environment=None):
        """Runs a command. `serve` first stops the node of that name, and runs in the background."""
        command = command.replace("10.0.0.", self.subnet).replace("/mnt", str(self.directory))
        words = shlex.split(command)
        if words[0] == "alluvium":
            words[0] = os.path.abspath(self.binary)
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

    def is_running(self, name, binary):
        return os.path.samefile(f"/proc/{self.processes[name].pid}/exe", binary)

    def post(self, node, path, body):
        url = f"http://{self.subnet}{node}:2558{path}"
        with urllib.request.urlopen(url, body.encode(), TIMEOUT_S) as response:
            return response.read()

    def try_sql(self, node, sql):
        """Runs a statement, and returns False if it must be retried."""
        try:
            self.post(node, "/sql", sql)
        except urllib.error.HTTPError as error:
            assert error.code == 503, error.read()
            return False
        return True


class Client(threading.Thread):
    """Repeats `send` on each node in turn. Only a 503 or a lost connection is retried."""

    def __init__(self, machines):
        super().__init__(daemon=True)
        self.machines, self.count, self.errors, self.is_stopping = machines, 0, [], False
        self.start()

    def run(self):
        node, is_retry = 1, False
        while (is_retry or not self.is_stopping) and self.machines.processes:
            try:
                self.send(node)
                self.count, is_retry = self.count + 1, False
            except urllib.error.HTTPError as error:
                if error.code != 503:
                    self.errors.append((node, error.code, error.read()))
                is_retry = True
            except (urllib.error.URLError, ConnectionError, http.client.IncompleteRead):
                is_retry = True
            except Exception as error:
                self.errors.append((node, error))
            node = node % 4 + 1
            time.sleep(0.02)

    def wait_for_progress(self):
        target = self.count + 10
        self.machines.wait_until(lambda: self.errors or self.count >= target)
        assert self.errors == []

    def stop(self):
        self.is_stopping = True
        self.join(TIMEOUT_S)
        assert self.errors == []
        assert self.count > 0 and not self.is_alive()


class Writer(Client):
    """Writes consecutive numbers, each at the time that equals its value."""

    @property
    def rows(self):
        """The number of acknowledged rows."""
        return self.count * ROWS_PER_WRITE

    def send(self, node):
        numbers = range(self.rows, self.rows + ROWS_PER_WRITE)
        lines = (f"m,device_id=d{n % DEVICES} v={n}i {n}" for n in numbers)
        self.machines.post(node, "/write", "\n".join(lines))

    def verify(self):
        self.stop()
        sql = "SELECT time::BIGINT AS t, device_id, v FROM m ORDER BY t"
        expected = [{"t": n, "device_id": f"d{n % DEVICES}", "v": n} for n in range(self.rows)]
        assert json.loads(self.machines.post(1, "/sql", sql)) == expected


class Reader(Client):
    """Checks that an aggregate over all shards includes each acknowledged row once."""

    def __init__(self, machines, writer):
        self.writer = writer
        super().__init__(machines)

    def send(self, node):
        rows = self.writer.rows
        sql = f"SELECT count(*) AS n, sum(v) AS total FROM m WHERE v < {rows}"
        result = json.loads(self.machines.post(node, "/sql", sql))
        assert result == [{"n": rows, "total": sum(range(rows))}]


@pytest.fixture
def machines(tmp_path):
    machines = Machines(tmp_path)
    yield machines
    for process in machines.processes.values():
        process.kill()
        process.wait()
    machines.processes.clear()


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


def test_rolling_upgrade_causes_no_error(machines):
    if filecmp.cmp(PREVIOUS_BINARY, BINARY, shallow=False):
        warnings.warn("upgrading to the same binary: set ALLUVIUM_PREVIOUS", stacklevel=1)
    machines.binary = PREVIOUS_BINARY
    bootstrap(machines, {})
    writer = Writer(machines)
    writer.wait_for_progress()
    reader = Reader(machines, writer)

    machines.binary = BINARY
    for n in (1, 2, 3):
        # Every mix of binaries exchanges files as well as log entries and query plans.
        machines.wait_until(lambda: machines.try_sql(n, "COMPACT"))
        writer.wait_for_progress()
        assert machines.is_running(f"s{n}", PREVIOUS_BINARY)
        machines.follow(upgrade_commands(n))
        assert machines.is_running(f"s{n}", BINARY)
        writer.wait_for_progress()
        reader.wait_for_progress()

    reader.stop()
    writer.verify()
    for log in machines.directory.glob("*.log"):
        assert list(filter(ERROR_PATTERN.search, log.read_text().splitlines())) == []
    print(f"{PREVIOUS_BINARY} to {BINARY}: {writer.rows} rows, {reader.count} queries, no error")


def test_status_fails_while_a_storage_node_is_down_until_it_is_drained(machines):
    bootstrap(machines, {"ALLUVIUM_DEAD_NODE_TIMEOUT": "10s"})
    machines.stop("s3")
    status = machines.status()
    assert status.returncode == 1 and "4 of 4 shards are under-replicated" in status.stderr, status
    machines.wait_until(lambda: json.loads(machines.status().stdout)["nodes"][2]["state"] == "gone")
    assert machines.status().returncode == 1
    machines.follow(["alluvium cluster drain s3 --wait --url http://10.0.0.1:2558"])
