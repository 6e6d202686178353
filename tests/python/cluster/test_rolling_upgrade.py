"""Upgrades a cluster of release 0.3 node by node, as the guide says, while clients verify it.

ALLUVIUM_PREVIOUS names the binary of that release. Without it, only the first test runs, and the
binary under test stands in for the old one, limited to its cluster version.

Each node must return the same results as a standalone node of its release with the same history.
"""

import contextlib
import itertools
import json
import os
import subprocess
import urllib.error

import pytest

from harness import BINARY, TIMEOUT_S
from harness import upgrade_queries as queries
from harness.dev_cluster import ERROR_PATTERN
from harness.issuer import Signer
from harness.machines import TOKEN, Machines, Reader, Writer, upgrade_commands
from harness.server import Server
from harness.upgrade_queries import sql, write

PREVIOUS = os.environ.get("ALLUVIUM_PREVIOUS")
OLD = "old"
NEW = "new"
BINARIES = {OLD: os.path.abspath(PREVIOUS or BINARY), NEW: os.path.abspath(BINARY)}
OLD_VERSION = 14
NEW_VERSION = 15
KEEP_OLD_VERSION = {"ALLUVIUM_MAX_CLUSTER_VERSION": str(OLD_VERSION)}
# A node with this setting supports what one of release 0.2 does.
KEEP_EARLIER_VERSION = {"ALLUVIUM_MAX_CLUSTER_VERSION": str(OLD_VERSION - 1)}

pytestmark = [pytest.mark.slow, pytest.mark.serial]
needs_previous = pytest.mark.skipif(
    not PREVIOUS,
    reason="no real upgrade is tested; set ALLUVIUM_PREVIOUS to a binary of release 0.3",
)

BY_DAY = "SELECT time_bucket('1d', time) AS time, {} FROM car GROUP BY 1"
OLD_STATEMENTS = [
    "ALTER DATABASE cars SET device_tag = 'vin'",
    "CREATE VIEW fast AS SELECT vin FROM car WHERE speed > 10",
    "CREATE TABLE service (time TIMESTAMP, vin TAG, due DATE)",
    "CREATE MATERIALIZED VIEW top AS " + BY_DAY.format("max(speed) AS speed"),
    "CREATE MATERIALIZED VIEW spread AS " + BY_DAY.format("stddev(speed) AS speed"),
]
OLD_COMMANDS = [
    "token create acme --db cars --permissions read --scope customer=acme",
    "issuer create vendor --db cars --tables car --scope-tag customer --public-key vendor.pub",
]
CARS = [f"car,vin=v{n},customer={'acme' if n < 3 else 'bolt'} speed={n}i 1" for n in range(12)]


def decode(body):
    """Returns a result in a form that depends on neither column names nor the order of rows."""
    result = json.loads(body or "[]", parse_float=lambda text: float(f"{float(text):.9g}"))
    if isinstance(result, list):
        return sorted((list(row.values()) for row in result), key=repr)
    assert "error" not in result["results"][0], result
    return result


def send_standalone(server, request):
    status, _, body = server.request(*request, {"Authorization": f"Bearer {TOKEN}"})
    assert status in (200, 204), (request, body)
    return decode(body)


class UpgradeCluster:
    """A cluster of old nodes under load, and a standalone node of each release as a reference."""

    def __init__(self, machines, cleanup, size):
        self.machines = machines
        self.directory = machines.directory
        self.releases = dict.fromkeys(range(1, size + 1), OLD)
        self.rounds = itertools.count()
        self.freezers = []
        self.vendor = Signer(self.directory / "vendor.pub", "vendor", "cars")

        machines.binary = BINARIES[OLD]
        machines.bootstrap(KEEP_OLD_VERSION)
        for node in range(4, size + 1):
            self.restart(node, OLD)

        self.references = {}
        for release in BINARIES:
            data = self.directory / release
            self.references[release] = Server(data, "--shards", 1, binary=BINARIES[OLD])
            cleanup.callback(self.references[release].kill)
        self.apply(1, queries.setup())
        upgraded = self.references[NEW]
        assert upgraded.stop() == 0
        upgraded.command[0] = BINARIES[NEW]
        upgraded.start()

        self.send(1, write(*CARS, db="cars"))
        for statement in OLD_STATEMENTS:
            self.send(1, sql(statement, "cars"))
        self.acme, _ = (self.run(1, command) for command in OLD_COMMANDS)
        self.send(1, write("freezer,device_id=cold v=-9", db="alarms"))
        alert = "CREATE ALERT warm EVERY '1s' AS SELECT device_id FROM latest(freezer) WHERE v > 0"
        self.send(1, sql(alert, "alarms"))

        self.writer = Writer(machines)
        self.writer.wait_for_progress()
        self.reader = Reader(machines, self.writer)

    def nodes(self, release):
        return [node for node in self.releases if self.releases[node] == release]

    def one_node_per_release(self):
        return [nodes[0] for nodes in map(self.nodes, BINARIES) if nodes]

    def try_send(self, node, request, token=TOKEN):
        """Returns the status and the body, once the response is not a 503."""
        response = None

        def is_available():
            nonlocal response
            try:
                response = 200, self.machines.request(node, *request, token)
            except urllib.error.HTTPError as error:
                response = error.code, error.read()
            if response[0] == 503:
                print("retrying:", node, request[1][:200], response)
            return response[0] != 503

        self.machines.wait_until(is_available)
        return response

    def send(self, node, request, token=TOKEN):
        status, body = self.try_send(node, request, token)
        assert status == 200, (self.releases, node, request, body)
        return decode(body)

    def apply(self, node, requests):
        for request in requests:
            self.send(node, request)
            for reference in self.references.values():
                send_standalone(reference, request)

    def command(self, node, command):
        """Runs a command of the new binary against a node."""
        return self.machines.run(f"{BINARIES[NEW]} {command} --url http://10.0.0.{node}:2558")

    def run(self, node, command):
        result = self.command(node, command)
        assert result.returncode == 0, (self.releases, result)
        return result.stdout.strip()

    def status(self, node=1):
        return json.loads(self.machines.request(node, "/cluster/v1/status"))

    def versions(self):
        return {self.status(node)["cluster_version"] for node in self.releases}

    def restart(self, node, release, environment=None):
        self.machines.binary = BINARIES[release]
        settings = KEEP_OLD_VERSION if release == OLD else environment
        self.machines.follow(upgrade_commands(node), settings)
        self.releases[node] = release
        process = self.machines.processes[f"s{node}"]
        assert os.path.samefile(f"/proc/{process.pid}/exe", BINARIES[release])

    def leads_metadata(self, node):
        return b"\nalluvium_metadata_under_replicated " in self.machines.request(node, "/metrics")

    def move_metadata_leader_to(self, release):
        if any(map(self.leads_metadata, self.nodes(release))):
            return
        others = [node for node in self.releases if self.releases[node] != release]
        # A transfer cordons the node, so that it cannot take over from the next one.
        for node in others:
            command = "cluster transfer-leadership"
            self.machines.wait_until(lambda: self.command(node, command).returncode == 0)
        # A restart ends the cordon.
        for node in others:
            self.restart(node, self.releases[node])
        assert any(map(self.leads_metadata, self.nodes(release)))

    def spread_shard_leaders(self):
        """Makes every query run on nodes of both releases."""
        nodes = itertools.cycle(self.releases)
        for shard in self.status()["shards"]:
            leader = next(f"s{node}" for node in nodes if f"s{node}" in shard["replicas"])
            command = f"cluster move {shard['shard']} {leader}"
            self.machines.wait_until(lambda: self.command(1, command).returncode == 0)

        def leading_releases():
            leaders = {shard["leader"] for shard in self.status()["shards"]}
            return {self.releases[node] for node in self.releases if f"s{node}" in leaders}

        self.machines.wait_until(lambda: leading_releases() == set(self.releases.values()))

    def verify(self):
        """Changes rows through a node of each release, and checks all results on every node."""
        print("verifying", self.releases)
        self.spread_shard_leaders()
        self.send(1, sql("COMPACT"))
        for node in self.one_node_per_release():
            self.apply(node, queries.changes(next(self.rounds)))
            self.verify_alert(node)
        self.verify_queries()
        self.verify_plans_stay_within_a_release()
        self.writer.wait_for_progress()
        self.reader.wait_for_progress()

    def verify_queries(self):
        for request in queries.STABLE + queries.CHANGED:
            expected = {r: send_standalone(self.references[r], request) for r in BINARIES}
            assert expected[NEW], request
            if request in queries.STABLE:
                assert expected[OLD] == expected[NEW], request
            for node, release in self.releases.items():
                assert self.send(node, request) == expected[release], (self.releases, node, request)

        # Without a previous binary, both references are at the new version.
        is_upgraded = self.versions() == {NEW_VERSION}
        for request in queries.CHANGED_WITH_VERSION if is_upgraded or PREVIOUS else []:
            expected = send_standalone(self.references[NEW if is_upgraded else OLD], request)
            for node in self.releases:
                assert self.send(node, request) == expected, (self.releases, node, request)

    def verify_plans_stay_within_a_release(self):
        """Release 0.3 distributes its plans to every node, and a later one only to its own."""
        for node, release in self.releases.items():
            plan = str(self.send(node, sql("EXPLAIN SELECT max(n) FROM meter")))
            reads_remotely = bool(PREVIOUS and release == NEW and self.nodes(OLD))
            assert "forwarded" in plan or ("Stage" not in plan) == reads_remotely, (node, plan)

    def verify_alert(self, node):
        self.freezers.append(f"f{len(self.freezers):02}")
        self.send(node, write(f"freezer,device_id={self.freezers[-1]} v=1", db="alarms"))
        firing = sql("SELECT device FROM system.alerts WHERE state = 'firing'")
        expected = [[freezer] for freezer in self.freezers]
        self.machines.wait_until(lambda: self.send(node, firing) == expected)

    def verify_backup(self, node, release):
        """Makes a backup through `node`, and restores it with the binary of `release`."""
        url = f"file://{self.directory}/backup"
        self.run(node, f"backup --to {url}")
        data = self.directory / f"restored{len(list(self.directory.glob('restored*')))}"
        command = [BINARIES[release], "restore", "--from", url, "--data-dir", data]
        result = subprocess.run(command, capture_output=True, timeout=TIMEOUT_S)
        assert result.returncode == 0, result

        restored = Server(data, "--admin-token", TOKEN, binary=BINARIES[release])
        try:
            for request in (queries.ALL_ROWS, sql("SELECT * FROM daily")):
                expected = send_standalone(self.references[release], request)
                assert send_standalone(restored, request) == expected
        finally:
            restored.kill()

    def verify_old_objects_work(self):
        nodes = itertools.cycle(self.releases)
        replaced = BY_DAY.format("max(speed) AS speed, count(DISTINCT vin) AS cars")
        self.send(
            next(nodes), sql(f"CREATE OR REPLACE MATERIALIZED VIEW top AS {replaced}", "cars")
        )

        acme = self.acme
        device = self.vendor.sign("sold", scope_value="acme")
        self.send(next(nodes), write("car,vin=sold speed=20i 1", db="cars"), device)
        self.send(next(nodes), write('service,vin=v1 due="2027-02-03" 1', db="cars"))
        self.send(next(nodes), sql("ERASE DEVICE 'v0'", "cars"))

        state = sql("SELECT vin, speed FROM device_state(car)", "cars")
        for node in self.releases:
            assert self.send(node, state, acme) == [["sold", 20], ["v1", 1], ["v2", 2]]
            assert self.send(node, sql("SELECT * FROM fast", "cars"), acme) == [["sold"]]
            assert self.send(node, sql("SELECT * FROM fast", "cars")) == [["sold"], ["v11"]]
            assert self.send(node, sql("SELECT due FROM service", "cars")) == [["2027-02-03"]]
            assert self.try_send(node, write(CARS[0], db="cars"))[0] == 400
            assert self.send(node, sql("SELECT speed, cars FROM top", "cars")) == [[20, 12]]

        self.send(1, sql("ALTER DATABASE cars ALLOW DEVICE 'v0'"))
        self.send(1, write(CARS[0], db="cars"))

    def verify_old_binary_is_locked_out(self, node):
        self.machines.binary = BINARIES[OLD]
        serve, _ = upgrade_commands(node)
        self.machines.run(serve, KEEP_OLD_VERSION)
        assert self.machines.processes.pop(f"s{node}").wait(TIMEOUT_S) != 0
        # It decodes the commands of the new version before it applies the change to that version.
        log = (self.directory / f"s{node}.log").read_text()
        assert "upgrade alluvium" in log or "malformed metadata command" in log
        self.restart(node, NEW)

    def finish(self):
        self.reader.stop()
        self.writer.verify()
        for log in self.directory.glob("*.log"):
            assert list(filter(ERROR_PATTERN.search, log.read_text().splitlines())) == [], log
        print(f"verified {self.writer.rows} rows and {self.reader.count} concurrent queries")


@contextlib.contextmanager
def old_cluster(directory, size, shards):
    with Machines(directory, shards) as machines, contextlib.ExitStack() as cleanup:
        cluster = UpgradeCluster(machines, cleanup, size)
        yield cluster
        cluster.finish()


def test_every_stage_returns_correct_results_and_the_version_waits_for_the_last_node(tmp_path):
    with old_cluster(tmp_path, size=3, shards=4) as cluster:
        cluster.verify()
        for node in (1, 2):
            cluster.restart(node, NEW)
            for leader in (OLD, NEW):
                cluster.move_metadata_leader_to(leader)
                cluster.verify()
                assert cluster.versions() == {OLD_VERSION}
                assert any(map(cluster.leads_metadata, cluster.nodes(leader)))
            for source in cluster.one_node_per_release():
                cluster.verify_backup(source, OLD)

        cluster.restart(3, NEW)
        cluster.machines.wait_until(lambda: cluster.versions() == {NEW_VERSION})
        cluster.verify()
        cluster.verify_backup(1, NEW)
        cluster.verify_old_binary_is_locked_out(2)
        cluster.verify_old_objects_work()


@needs_previous
def test_cluster_returns_to_the_old_release_while_its_version_is_held(tmp_path):
    with old_cluster(tmp_path, size=3, shards=4) as cluster:
        for node in cluster.releases:
            cluster.restart(node, NEW, KEEP_OLD_VERSION)
        # Only new nodes write these files, and old ones must then read and rewrite them.
        cluster.verify()
        cluster.verify()
        assert cluster.versions() == {OLD_VERSION}
        cluster.verify_backup(1, OLD)

        for node in cluster.releases:
            cluster.restart(node, OLD)
            cluster.verify_queries()
        cluster.verify()
        assert cluster.versions() == {OLD_VERSION}


@needs_previous
def test_shards_split_during_the_upgrade_without_loss(tmp_path):
    with old_cluster(tmp_path, size=4, shards=2) as cluster:
        for node in (1, 2):
            cluster.restart(node, NEW)
        for shard, leader in enumerate((OLD, NEW)):
            cluster.move_metadata_leader_to(leader)
            cluster.spread_shard_leaders()
            cluster.run(1, f"cluster split {shard} --wait")
            cluster.verify()

        for node in (3, 4):
            cluster.restart(node, NEW)
        cluster.machines.wait_until(lambda: cluster.versions() == {NEW_VERSION})
        cluster.verify()


@needs_previous
def test_earlier_release_is_refused_until_the_whole_cluster_is_restarted(tmp_path):
    with Machines(tmp_path) as machines:
        machines.binary = BINARIES[OLD]
        machines.bootstrap(KEEP_EARLIER_VERSION)
        machines.request(1, "/write", "m,device_id=a v=1 1")

        machines.binary = BINARIES[NEW]
        serve, wait = zip(*map(upgrade_commands, (1, 2, 3)), strict=True)
        machines.run(serve[2])
        log = tmp_path / "s3.log"
        machines.wait_until(lambda: "must go through release 0.3" in log.read_text())
        machines.request(1, "/write", "m,device_id=b v=2 1")
        assert json.loads(machines.request(1, "/cluster/v1/status"))["cluster_version"] == 13

        for name in ["s1", "s2"]:
            machines.stop(name)
        # One node stays away, so that the others cannot wait for it.
        for command in [serve[1], wait[1], wait[2]]:
            machines.run(command)
        status = json.loads(machines.request(2, "/cluster/v1/status"))
        assert status["cluster_version"] == OLD_VERSION
        assert json.loads(machines.request(2, "/sql", "SELECT sum(v) AS v FROM m")) == [{"v": 3}]

        machines.follow([serve[0], wait[0]])
        machines.wait_until(lambda: f'"cluster_version": {NEW_VERSION}' in machines.status().stdout)
