"""Injects all kinds of faults at once into a real cluster while shards are moved and split.

Every query result must be correct, and the cluster must recover fully afterwards.
"""

import collections
import contextlib
import itertools
import json
import shutil
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import BINARY, TIMEOUT_S, loop_disk
from harness.history_checker import rounds, seeded_rng
from harness.netns_cluster import create_cluster, nodes_with_role
from harness.network import CUT, Link

pytestmark = [pytest.mark.slow, pytest.mark.serial]

# One more storage node than the replication factor, so that a move always has a target.
NODES = [
    "storage-1",
    "storage-2",
    "storage-3",
    "storage-4",
    "ingest-1",
    "ingest-2",
    "query-1",
    "query-2",
]
FAULTY_LINKS = [
    CUT,
    CUT,
    Link(loss_rate=0.3),
    Link(delay_s=0.3),
    Link(duplicate_rate=0.3, jitter_s=1),
]
DAY_S = 86_400
CLOCK_OFFSETS_S = [0, 3, -3, 2 * DAY_S, -2 * DAY_S, 400 * DAY_S, -400 * DAY_S]
FAULTS_PER_ROUND = 12
# The history checker has too few devices to fill more shards.
MAX_SHARDS = 8
# Number of devices in each table created during the test.
DEVICES = 20


class Nemesis:
    """Injects faults, which last until `recover`, and requests cluster changes asynchronously."""

    def __init__(self, cluster, disks, rng, pool):
        self.cluster, self.disks, self.rng, self.pool = cluster, disks, rng, pool
        self.hanging, self.pending, self.action_counts = set(), [], collections.Counter()
        self.shards = len(cluster.status()["shards"])
        self.schema_changes = []

    def inject(self):
        faults = [
            self.degrade_links,
            self.partition,
            self.heal,
            self.kill,
            self.hang,
            self.revive,
            self.revive,
            self.set_clock_offset,
        ]
        changes = [
            self.move,
            self.move,
            self.split,
            self.drain,
            self.transfer_leadership,
            self.flush,
            self.change_schema,
            self.change_schema,
        ]
        action = self.rng.choice(faults + changes)
        self.action_counts[action.__name__] += 1
        print(action.__name__, action() or "")

    def recover(self):
        self.heal()
        while self.revive():
            pass
        for request, response in self.pending:
            response = response.result()
            # A change that is not possible right now is rejected or fails with a retryable error.
            assert response is None or response[0] in (200, 202, 204, 400, 409, 503), (
                f"{request}: {response}"
            )
        self.pending.clear()

    def lose_disk(self):
        """Kills a storage node and wipes its disk, so that it restarts empty."""
        node = self.rng.choice(self.cluster.nodes_with_role("storage"))
        self.cluster.kill(node)
        for path in (self.cluster.directory / node).iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        self.action_counts["lose_disk"] += 1
        print("lose_disk", node)

    def degrade_links(self):
        fraction = self.rng.uniform(0.05, 0.3)
        self.cluster.network.links = {
            pair: self.rng.choice(FAULTY_LINKS)
            for pair in itertools.permutations(NODES, 2)
            if self.rng.random() < fraction
        }

    def partition(self):
        isolated = self.rng.sample(NODES, self.rng.randint(1, 4))
        self.cluster.partition(isolated, [node for node in NODES if node not in isolated])
        return isolated

    def heal(self):
        self.cluster.heal()

    def pick_victim(self):
        """Picks a running node, with a bias towards storage nodes."""
        running = [node for node in NODES if node in self.cluster.processes] or [None]
        return self.rng.choice(
            running
            + 2 * [node for node in self.cluster.nodes_with_role("storage") if node in running]
        )

    def kill(self):
        if node := self.pick_victim():
            self.cluster.kill(node)
            self.hanging.discard(node)
            if node in self.disks and self.rng.random() < 0.7:
                self.disks[node].lose_power()
        return node

    def hang(self):
        if node := self.pick_victim():
            self.cluster.processes[node].send_signal(signal.SIGSTOP)
            self.hanging.add(node)
        return node

    def revive(self):
        node = self.rng.choice(
            [node for node in NODES if node in self.hanging or node not in self.cluster.processes]
            or [None]
        )
        if node in self.hanging:
            self.cluster.processes[node].send_signal(signal.SIGCONT)
            self.hanging.remove(node)
        elif node:
            self.cluster.start_node(node)
        return node

    def set_clock_offset(self):
        node, offset_s = self.rng.choice(NODES), self.rng.choice(CLOCK_OFFSETS_S)
        self.cluster.set_clock_offset(node, offset_s)
        return node, offset_s

    def submit_request(self, role, path, body):
        request = (
            self.rng.choice(self.cluster.nodes_with_role(role)),
            path,
            body if isinstance(body, str) else json.dumps(body),
        )
        self.pending.append((request, self.pool.submit(self.cluster.request, *request, 10)))
        return request

    def move(self):
        return self.submit_request(
            "query",
            "/cluster/v1/move",
            {
                "shard": self.rng.randrange(self.shards),
                "to": self.rng.choice(self.cluster.nodes_with_role("storage")),
            },
        )

    def split(self):
        return (
            self.submit_request(
                "query", "/cluster/v1/split", {"shard": self.rng.randrange(self.shards)}
            )
            if self.shards < MAX_SHARDS
            else self.move()
        )

    def drain(self):
        return self.submit_request(
            "query",
            "/cluster/v1/drain",
            {
                "node": self.rng.choice(self.cluster.nodes_with_role("storage")),
                "stop": self.rng.random() < 0.5,
            },
        )

    def transfer_leadership(self):
        return self.submit_request(
            "storage", "/cluster/v1/transfer_leadership", {"timeout_ms": 2_000}
        )

    def change_schema(self):
        table, nodes = (
            f"t{len(self.schema_changes)}",
            [
                self.rng.choice(self.cluster.nodes_with_role(role))
                for role in ("ingest", "ingest", "query")
            ],
        )
        self.schema_changes.append(
            self.pool.submit(
                create_table, self.cluster, table, *nodes, should_drop=self.rng.random() < 0.5
            )
        )
        return table

    def flush(self):
        return self.submit_request("query", "/sql", self.rng.choice(["FLUSH", "COMPACT"]))


def create_table(cluster, table, first, second, query_node, should_drop):
    """Creates a table, adds a column and optionally drops the table.

    Returns the table name and its expected state, which is None if the outcome is unknown.
    """

    def succeeds(expected, *request):
        # Do not retry: a request that got no response may still take effect.
        response = cluster.request(*request, 20)
        assert response is None or response[0] in (expected, 503), f"{request}: {response}"
        return response is not None and response[0] == expected

    for node, field in [(first, "a"), (second, "b")]:
        if not succeeds(
            204,
            node,
            "/write?db=default",
            "".join(f"{table},device_id=d{n} {field}=1i 1\n" for n in range(DEVICES)),
        ):
            return table, None
    if not should_drop:
        return table, "exists"
    return table, "dropped" if succeeds(200, query_node, "/sql", f"DROP TABLE {table}") else None


def check_tables(cluster, expected_states):
    for node in cluster.nodes_with_role("query"):
        existing = {row["table"] for row in cluster.sql("SHOW TABLES", node)}
        assert not [
            table for table, state in expected_states if state == "dropped" and table in existing
        ], node
        for table in [table for table, state in expected_states if state == "exists"]:
            assert cluster.sql(f"SELECT count(*) AS n, sum(a + b) AS sum FROM {table}", node) == [
                {"n": DEVICES, "sum": 2 * DEVICES}
            ], (node, table)


def settle(cluster):
    """Cancels all drains and waits until every started operation has finished."""
    for node in cluster.nodes_with_role("storage"):
        cluster.request_until(
            lambda a: a[0] == 202,
            "query-1",
            "/cluster/v1/drain",
            json.dumps({"node": node, "stop": True}),
        )
    return cluster.wait_until_settled()


@pytest.fixture
def disks(tmp_path):
    """A loop disk that supports power loss for each storage node, if this machine allows it."""
    by_node = {}
    with contextlib.suppress(loop_disk.UnsupportedError):
        for node in nodes_with_role("storage", NODES):
            by_node[node] = loop_disk.LoopDisk(tmp_path / node, "ext4", 8 << 30)
    yield by_node
    for disk in by_node.values():
        disk.close()


@pytest.mark.parametrize("replicas", [3, 1])
def test_results_stay_correct_under_combined_faults_and_all_operations_finish(
    tmp_path, disks, replicas
):
    rng = seeded_rng()
    with (
        create_cluster(tmp_path, NODES, replicas=replicas) as cluster,
        ThreadPoolExecutor(FAULTS_PER_ROUND) as pool,
    ):
        cluster.start()
        nemesis = Nemesis(cluster, disks, rng, pool)
        with cluster.create_checker(rng) as checker:
            checker.wait()
            for number in rounds(2):
                # Three replicas tolerate the loss of only one disk at a time.
                if replicas == 3 and number % 4 == 1:
                    settle(cluster)
                    nemesis.lose_disk()
                for _ in range(FAULTS_PER_ROUND):
                    nemesis.inject()
                    # Delay until the next fault. There is no condition to wait for instead.
                    checker.stopped.wait(rng.choice([0.02, 0.2, 2]) * rng.random())
                nemesis.recover()
                print(f"all clients resumed after {checker.wait():.1f} s")
                nemesis.shards = len(cluster.status()["shards"])
            tables = [change.result() for change in nemesis.schema_changes]
            settle(cluster)
            checker.wait()
        check_tables(cluster, tables)
        print(
            dict(nemesis.action_counts),
            collections.Counter(state for _, state in tables),
            cluster.sql("SELECT kind, state, count(*) AS n FROM system.moves GROUP BY 1, 2"),
        )
        assert not cluster.find_errors()
    for node in cluster.nodes_with_role("storage"):
        doctor = subprocess.run(
            [BINARY, "doctor", tmp_path / node], capture_output=True, text=True, timeout=TIMEOUT_S
        )
        assert doctor.returncode == 0, doctor.stdout + doctor.stderr
