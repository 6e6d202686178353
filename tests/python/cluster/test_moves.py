"""Shard moves and splits under write load lose no data, and the system tables stay accurate."""

import itertools
import subprocess
import threading

import pytest

from harness import TIMEOUT_S
from harness.dev_cluster import DevCluster
from harness.load import Reader, Writer

pytestmark = [pytest.mark.slow, pytest.mark.serial]


@pytest.fixture
def cluster(tmp_path):
    cluster = DevCluster(tmp_path / "c", "--storage", "4", "--shards", "2")
    yield cluster
    cluster.terminate()


class SystemTableChecker(threading.Thread):
    """Polls the system tables. Their totals for an idle table must not change during moves."""

    ROWS = 500

    def __init__(self, cluster, writer):
        super().__init__(daemon=True)
        self.cluster, self.writer, self.check_count, self.errors = cluster, writer, 0, []
        body = "\n".join(f"still,device_id=d{n % 97} v={n}i {n + 1}" for n in range(self.ROWS))
        cluster.request_until(lambda a: a[0] == 204, "ingest-1", "/write?db=default", body)
        cluster.request_until(lambda a: a[0] == 200, "query-1", "/sql", "FLUSH")

    def run(self):
        while not self.writer.stopped.is_set():
            try:
                self.check(f"query-{self.check_count % 3 + 1}")
            except AssertionError as error:
                self.errors.append(str(error))
            self.check_count += 1

    def check(self, node):
        files = self.cluster.sql(
            "SELECT shard_id, path, level, rows FROM system.files WHERE \"table\" = 'still'", node
        )
        assert sum(f["rows"] for f in files) == self.ROWS, files
        shards = self.cluster.sql(
            "SELECT hash_start, hash_end, leader, replicas FROM system.shards ORDER BY hash_start",
            node,
        )
        assert (shards[0]["hash_start"], shards[-1]["hash_end"]) == (0, (1 << 64) - 1), shards
        assert all(a["hash_end"] + 1 == b["hash_start"] for a, b in itertools.pairwise(shards)), (
            shards
        )
        roles = {
            n["node_id"]: n["roles"]
            for n in self.cluster.sql("SELECT node_id, roles FROM system.nodes", node)
        }
        assert roles == {name: n["role"] for name, n in self.cluster.nodes.items()}
        assert all(
            roles.get(name) == "storage"
            for s in shards
            for name in [*s["replicas"].split(","), s["leader"]]
            if name
        ), shards


def test_splits_and_moves_under_load_lose_nothing_and_appear_in_system_tables(cluster):
    writer = Writer(cluster)
    checker = SystemTableChecker(cluster, writer)
    writer.start()
    writer.wait_for_progress()
    reader = Reader(cluster, writer)
    reader.start()
    checker.start()

    assert "shard 0 was split (new shard: 2)" in cluster.run_cluster_command("split", "0", "--wait")
    checker.check("query-2")
    writer.wait_for_progress()
    assert "shard 1 was split (new shard: 3)" in cluster.run_cluster_command(
        "split", "1", "--at", str((1 << 64) - (1 << 62)), "--wait"
    )
    checker.check("query-3")
    writer.wait_for_progress()

    shards = cluster.sql(
        "SELECT shard_id, hash_start, hash_end FROM system.shards ORDER BY hash_start"
    )
    assert [s["shard_id"] for s in shards] == [0, 2, 1, 3]
    assert (shards[0]["hash_start"], shards[-1]["hash_end"]) == (0, (1 << 64) - 1)
    assert all(a["hash_end"] + 1 == b["hash_start"] for a, b in itertools.pairwise(shards))
    assert shards[3]["hash_start"] == (1 << 64) - (1 << 62)

    # Move a newly split shard, with its existing data, to a node that has no replica of it.
    placement = next(s for s in cluster.status()["shards"] if s["shard"] == 2)["placed"]
    target = next(name for name in cluster.nodes_with_role("storage") if name not in placement)
    cluster.run_cluster_command("move", "2", target)
    cluster.wait(
        "the shard has moved",
        lambda: all(
            target in s["replicas"] and set(s["replicas"]) == set(s["placed"])
            for s in cluster.status()["shards"]
            if s["shard"] == 2
        ),
    )
    cluster.wait(
        "the move is done",
        lambda: not cluster.sql("SELECT * FROM system.moves WHERE state = 'running'"),
    )
    checker.check("query-1")
    assert target in cluster.sql("SELECT replicas FROM system.shards WHERE shard_id = 2")[0][
        "replicas"
    ].split(",")
    writer.wait_for_progress()
    cluster.wait(
        "the reader has run several queries", lambda: reader.query_count > 2 or reader.errors
    )
    writer.stopped.set()
    for thread in (writer, reader, checker):
        thread.join(TIMEOUT_S)
    assert not reader.errors, reader.errors[:3]
    assert checker.check_count > 2 and not checker.errors, checker.errors[:3]
    assert not writer.errors, writer.errors[:3]

    splits = cluster.sql(
        "SELECT shard_id, new_shard_id, state, finished >= started AS timely "
        "FROM system.moves WHERE kind = 'split' ORDER BY 1"
    )
    assert splits == [
        {"shard_id": n, "new_shard_id": n + 2, "state": "done", "timely": True} for n in (0, 1)
    ]
    moved = cluster.sql("SELECT to_nodes FROM system.moves WHERE kind = 'move' AND shard_id = 2")
    assert any(target in row["to_nodes"].split(",") for row in moved)

    def is_complete():
        rows = cluster.sql("SELECT count(*) AS n, count(DISTINCT v) AS different FROM m")[0]
        # The last body may have been stored without the writer receiving the acknowledgement.
        return rows["n"] == rows["different"] and rows["n"] - writer.acknowledged in (0, 20)

    assert is_complete()
    cluster.request_until(lambda a: a[0] == 200, "query-1", "/sql", "COMPACT")
    assert is_complete()
    rows = cluster.count("query-3")
    cluster.wait(
        "each row is stored once after COMPACT, in the shard that owns it",
        lambda: (
            cluster.sql("SELECT sum(rows) AS n FROM system.files WHERE \"table\" = 'm'")
            == [{"n": rows}]
        ),
    )
    assert all(
        f["n"] > 0
        for f in cluster.sql("SELECT shard_id, sum(rows) AS n FROM system.files GROUP BY 1")
    )
    devices = cluster.sql("SELECT count(*) AS devices, sum(rows) AS n FROM system.devices")[0]
    assert devices == {"devices": 97, "n": rows + SystemTableChecker.ROWS}

    # Invalid splits are rejected with an explanation.
    for arguments, message in [
        (["9"], "shard 9 not found"),
        (["0", "--at", "0"], "invalid split point"),
    ]:
        rejected = subprocess.run(
            [cluster.binary, "cluster", "split", *arguments, "--url", cluster.url("query-1")],
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )
        assert rejected.returncode == 1 and message in rejected.stderr, rejected.stderr

    # Starting from the same directory restores the same cluster, including the split shards.
    assert cluster.stop() == 0
    assert cluster.find_errors() == []
    restarted = DevCluster(cluster.directory)
    try:
        assert restarted.count("query-3") == rows
        assert len(restarted.sql("SELECT * FROM system.shards")) == 4
        assert restarted.stop() == 0
    finally:
        restarted.terminate()


def test_draining_a_node_under_load_removes_its_replicas_and_loses_nothing(cluster):
    writer = Writer(cluster)
    writer.start()
    writer.wait_for_progress()
    reader = Reader(cluster, writer)
    reader.start()
    cluster.wait(
        "every shard has a leader", lambda: all(s["leader"] for s in cluster.status()["shards"])
    )
    drained = cluster.status()["shards"][0]["leader"]
    assert f"{drained} is drained" in cluster.run_cluster_command("drain", drained, "--wait")
    for shard in cluster.status("query-2")["shards"]:
        assert len(shard["placed"]) == 3 and drained not in shard["placed"] + shard["replicas"], (
            shard
        )
    cluster.wait(
        "the drained node's replicas are removed",
        lambda: cluster.request(drained, "/metrics") and not cluster.applied_indexes(drained),
    )

    # Removing the drained node permanently has no effect on clients.
    cluster.kill(drained)
    writer.wait_for_progress()
    query_count = reader.query_count
    cluster.wait(
        "the reader makes progress", lambda: reader.query_count > query_count + 2 or reader.errors
    )
    writer.stopped.set()
    for thread in (writer, reader):
        thread.join(TIMEOUT_S)
    assert not reader.errors, reader.errors[:3]
    assert not writer.errors, writer.errors[:3]
    rows = cluster.sql("SELECT count(*) AS n, count(DISTINCT v) AS different FROM m")[0]
    # The last body may have been stored without the writer receiving the acknowledgement.
    assert rows["n"] == rows["different"] and rows["n"] - writer.acknowledged in (0, 20), (
        rows,
        writer.acknowledged,
    )

    # Only three nodes remain for three replicas per shard, so another drain is rejected.
    another = cluster.status()["shards"][0]["leader"]
    rejected = subprocess.run(
        [cluster.binary, "cluster", "drain", another, "--wait", "--url", cluster.url("query-2")],
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )
    assert (
        rejected.returncode == 1
        and "would leave 2 storage nodes for shards with 3 replicas" in rejected.stderr
    ), rejected.stderr
    assert cluster.find_errors() == []


def test_drained_metadata_voter_without_shards_can_be_removed(tmp_path):
    cluster = DevCluster(tmp_path / "c", "--storage", "2", "--replicas", "1", "--shards", "1")
    try:
        cluster.wait(
            "both nodes are voters",
            lambda: (
                sorted(cluster.status()["metadata_voters"] or [])
                == cluster.nodes_with_role("storage")
            ),
        )
        status = cluster.status()
        [empty] = set(cluster.nodes_with_role("storage")) - set(status["shards"][0]["placed"])
        cluster.run_cluster_command("drain", empty, "--wait")
        cluster.kill(empty)
        # Creating a table needs a quorum of the metadata group.
        cluster.request_until(
            lambda a: a[0] == 204, "ingest-1", "/write?db=default", "m,device_id=d v=1i 1"
        )
    finally:
        cluster.terminate()


def test_waiting_drain_command_reports_that_the_drain_was_stopped(tmp_path):
    cluster = DevCluster(
        tmp_path / "c", "--storage", "4", "--shards", "1", "--ingest", "0", "--query", "2"
    )
    waiter = None
    try:
        cluster.wait("the shard has a leader", lambda: cluster.status()["shards"][0]["leader"])
        placed = cluster.status()["shards"][0]["placed"]
        drained, (spare,) = placed[0], set(cluster.nodes_with_role("storage")) - set(placed)
        # Block the only node that could take the shard, so that the drain never finishes.
        shards = cluster.directory / spare / "shards"
        shards.mkdir(exist_ok=True)
        (shards / "0").write_text("in the way")
        command = [
            cluster.binary,
            "cluster",
            "drain",
            drained,
            "--wait",
            "--url",
            cluster.url("query-1"),
        ]
        waiter = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
        cluster.wait(
            "the node is draining",
            lambda: any(node["state"] == "draining" for node in cluster.status()["nodes"]),
        )
        cluster.run_cluster_command("drain", drained, "--cancel")
        stderr = waiter.communicate(timeout=TIMEOUT_S)[1]
        assert waiter.returncode == 1 and f"drain of {drained} was cancelled" in stderr, stderr
    finally:
        if waiter:
            waiter.kill()
        cluster.terminate()
