"""Shards that move and become two while devices write: nothing is lost, and the system tables tell the truth of it."""

import subprocess
import threading

import pytest

from dev_cluster import PATIENCE_S, DevCluster


@pytest.fixture
def cluster(tmp_path):
    one = DevCluster(tmp_path / "c", "--storage", "4", "--shards", "2")
    yield one
    one.abandon()


class Writer(threading.Thread):
    """Sends one body after another, each until a node says that it is kept."""

    def __init__(self, cluster):
        super().__init__(daemon=True)
        self.cluster, self.ended, self.kept, self.wrong = cluster, threading.Event(), 0, []

    def run(self):
        turn = 0
        while not self.ended.is_set():
            body = "\n".join(f"m,device_id=d{n % 97} v={n}i {n + 1}" for n in range(self.kept, self.kept + 20))
            answer = self.cluster.ask(f"ingest-{turn % 3 + 1}", "/write?db=default", body)
            if answer and answer[0] == 204:
                self.kept += 20
            else:
                turn += 1
                if answer and answer[0] != 503:
                    self.wrong.append(answer)

    def go_on(self):
        """Waits until more was kept after this call."""
        before = self.kept
        self.cluster.wait("writes go on", lambda: self.kept >= before + 40)


class Reader(threading.Thread):
    """Counts again and again: every answer has all that was kept before it was asked for."""

    def __init__(self, cluster, writer):
        super().__init__(daemon=True)
        self.cluster, self.writer, self.asked, self.wrong = cluster, writer, 0, []

    def run(self):
        while not self.writer.ended.is_set():
            kept = self.writer.kept
            question = (f"query-{self.asked % 3 + 1}", "/sql?format=csv", "SELECT count(*), count(DISTINCT v) FROM m", 30)
            try:
                # A shard may have no leader for longer than a question waits: then it is asked again.
                answer = self.cluster.until(lambda a: a[0] != 503, *question)
            except AssertionError as error:
                answer = (0, str(error))
            self.asked += 1
            if answer[0] != 200:
                self.wrong.append(answer)
                continue
            rows, different = map(int, answer[1].split()[-1].split(","))
            if rows != different or rows < kept:
                self.wrong.append((kept, rows, different))


class Watcher(threading.Thread):
    """Reads the system tables again and again: of a table that nobody writes to they say the same whatever moves."""

    ROWS = 500

    def __init__(self, cluster, writer):
        super().__init__(daemon=True)
        self.cluster, self.writer, self.looked, self.wrong = cluster, writer, 0, []
        body = "\n".join(f"still,device_id=d{n % 97} v={n}i {n + 1}" for n in range(self.ROWS))
        cluster.until(lambda a: a[0] == 204, "ingest-1", "/write?db=default", body)
        cluster.until(lambda a: a[0] == 200, "query-1", "/sql", "FLUSH")

    def run(self):
        while not self.writer.ended.is_set():
            try:
                self.look(f"query-{self.looked % 3 + 1}")
            except AssertionError as error:
                self.wrong.append(str(error))
            self.looked += 1

    def look(self, node):
        files = self.cluster.sql("SELECT shard_id, path, level, rows FROM system.files WHERE \"table\" = 'still'", node)
        assert sum(f["rows"] for f in files) == self.ROWS, files
        shards = self.cluster.sql("SELECT hash_start, hash_end, leader, replicas FROM system.shards ORDER BY hash_start", node)
        assert (shards[0]["hash_start"], shards[-1]["hash_end"]) == (0, (1 << 64) - 1), shards
        assert all(a["hash_end"] + 1 == b["hash_start"] for a, b in zip(shards, shards[1:])), shards
        roles = {n["node_id"]: n["roles"] for n in self.cluster.sql("SELECT node_id, roles FROM system.nodes", node)}
        assert roles == {name: n["role"] for name, n in self.cluster.nodes.items()}
        assert all(roles.get(name) == "storage" for s in shards for name in [*s["replicas"].split(","), s["leader"]] if name), shards


def test_splits_and_moves_under_load_lose_nothing_and_can_be_watched(cluster):
    writer = Writer(cluster)
    watcher = Watcher(cluster, writer)
    writer.start()
    writer.go_on()
    reader = Reader(cluster, writer)
    reader.start()
    watcher.start()

    assert "shard 0 has given a part to shard 2" in cluster.operate("split", "0", "--wait")
    watcher.look("query-2")
    writer.go_on()
    assert "shard 1 has given a part to shard 3" in cluster.operate("split", "1", "--at", str((1 << 64) - (1 << 62)), "--wait")
    watcher.look("query-3")
    writer.go_on()

    shards = cluster.sql("SELECT shard_id, hash_start, hash_end FROM system.shards ORDER BY hash_start")
    assert [s["shard_id"] for s in shards] == [0, 2, 1, 3]
    assert (shards[0]["hash_start"], shards[-1]["hash_end"]) == (0, (1 << 64) - 1)
    assert all(a["hash_end"] + 1 == b["hash_start"] for a, b in zip(shards, shards[1:]))
    assert shards[3]["hash_start"] == (1 << 64) - (1 << 62)

    # A new half goes to a node that does not hold it, with its history.
    held = next(s for s in cluster.status()["shards"] if s["shard"] == 2)["placed"]
    to = next(name for name in cluster.of_role("storage") if name not in held)
    cluster.operate("move", "2", to)
    cluster.wait("the shard has moved", lambda: all(
        to in s["replicas"] and set(s["replicas"]) == set(s["placed"]) for s in cluster.status()["shards"] if s["shard"] == 2))
    cluster.wait("the move is done", lambda: not cluster.sql("SELECT * FROM system.moves WHERE state = 'running'"))
    watcher.look("query-1")
    assert to in cluster.sql("SELECT replicas FROM system.shards WHERE shard_id = 2")[0]["replicas"].split(",")
    writer.go_on()
    cluster.wait("the reader has asked some times", lambda: reader.asked > 2 or reader.wrong)
    writer.ended.set()
    for thread in (writer, reader, watcher):
        thread.join(PATIENCE_S)
    assert not reader.wrong, reader.wrong[:3]
    assert watcher.looked > 2 and not watcher.wrong, watcher.wrong[:3]
    assert not writer.wrong, writer.wrong[:3]

    splits = cluster.sql("SELECT shard_id, new_shard_id, state, finished >= started AS timely FROM system.moves WHERE kind = 'split' ORDER BY 1")
    assert splits == [{"shard_id": n, "new_shard_id": n + 2, "state": "done", "timely": True} for n in (0, 1)]
    moved = cluster.sql("SELECT to_nodes FROM system.moves WHERE kind = 'move' AND shard_id = 2")
    assert any(to in line["to_nodes"].split(",") for line in moved)

    def whole():
        rows = cluster.sql("SELECT count(*) AS n, count(DISTINCT v) AS different FROM m")[0]
        # The last body may have been kept without its writer being told.
        return rows["n"] == rows["different"] and rows["n"] - writer.kept in (0, 20)

    assert whole()
    cluster.until(lambda a: a[0] == 200, "query-1", "/sql", "COMPACT")
    assert whole()
    rows = cluster.count("query-3")
    cluster.wait("after COMPACT each row stands once, in the shard that owns it",
                 lambda: cluster.sql("SELECT sum(rows) AS n FROM system.files WHERE \"table\" = 'm'") == [{"n": rows}])
    assert all(f["n"] > 0 for f in cluster.sql("SELECT shard_id, sum(rows) AS n FROM system.files GROUP BY 1"))
    devices = cluster.sql("SELECT count(*) AS devices, sum(rows) AS n FROM system.devices")[0]
    assert devices == {"devices": 97, "n": rows + Watcher.ROWS}

    # What cannot be split says so.
    for wrong, says in [(["9"], "no shard 9"), (["0", "--at", "0"], "cannot be split")]:
        refused = subprocess.run([cluster.program, "cluster", "split", *wrong, "--url", cluster.url("query-1")],
                                 capture_output=True, text=True, timeout=PATIENCE_S)
        assert refused.returncode == 1 and says in refused.stderr, refused.stderr

    # The same folder is the same cluster, halves included.
    assert cluster.stop() == 0
    assert cluster.trouble() == []
    again = DevCluster(cluster.folder)
    try:
        assert again.count("query-3") == rows
        assert len(again.sql("SELECT * FROM system.shards")) == 4
        assert again.stop() == 0
    finally:
        again.abandon()


def test_a_node_that_is_drained_under_load_holds_nothing_any_more_and_nothing_is_lost(cluster):
    writer = Writer(cluster)
    writer.start()
    writer.go_on()
    reader = Reader(cluster, writer)
    reader.start()
    cluster.wait("the shards are led", lambda: all(s["leader"] for s in cluster.status()["shards"]))
    drained = cluster.status()["shards"][0]["leader"]
    assert f"{drained} holds nothing any more" in cluster.operate("drain", drained, "--wait")
    for shard in cluster.status("query-2")["shards"]:
        assert len(shard["placed"]) == 3 and drained not in shard["placed"] + shard["replicas"], shard
    cluster.wait("its replicas are removed", lambda: cluster.ask(drained, "/metrics") and not cluster.applied(drained))

    # It is taken out for good, and nobody misses it.
    cluster.kill(drained)
    writer.go_on()
    asked = reader.asked
    cluster.wait("the reader goes on", lambda: reader.asked > asked + 2 or reader.wrong)
    writer.ended.set()
    for thread in (writer, reader):
        thread.join(PATIENCE_S)
    assert not reader.wrong, reader.wrong[:3]
    assert not writer.wrong, writer.wrong[:3]
    rows = cluster.sql("SELECT count(*) AS n, count(DISTINCT v) AS different FROM m")[0]
    # The last body may have been kept without its writer being told.
    assert rows["n"] == rows["different"] and rows["n"] - writer.kept in (0, 20), (rows, writer.kept)

    # Three are left for three replicas of each shard.
    another = cluster.status()["shards"][0]["leader"]
    refused = subprocess.run([cluster.program, "cluster", "drain", another, "--wait", "--url", cluster.url("query-2")],
                             capture_output=True, text=True, timeout=PATIENCE_S)
    assert refused.returncode == 1 and "would leave 2 storage nodes for shards of 3 replicas" in refused.stderr, refused.stderr
    assert cluster.trouble() == []


def test_a_drained_node_that_only_voted_for_the_metadata_is_not_missed(tmp_path):
    cluster = DevCluster(tmp_path / "c", "--storage", "2", "--replicas", "1", "--shards", "1")
    try:
        cluster.wait("both vote", lambda: sorted(cluster.status()["metadata_voters"] or []) == cluster.of_role("storage"))
        status = cluster.status()
        [empty] = set(cluster.of_role("storage")) - set(status["shards"][0]["placed"])
        cluster.operate("drain", empty, "--wait")
        cluster.kill(empty)
        # A new table needs a majority of the metadata group.
        cluster.until(lambda a: a[0] == 204, "ingest-1", "/write?db=default", "m,device_id=d v=1i 1")
    finally:
        cluster.abandon()


def test_whoever_waits_for_a_drain_is_told_that_it_was_stopped(tmp_path):
    cluster = DevCluster(tmp_path / "c", "--storage", "4", "--shards", "1", "--ingest", "0", "--query", "2")
    waiter = None
    try:
        cluster.wait("the shard is led", lambda: cluster.status()["shards"][0]["leader"])
        placed = cluster.status()["shards"][0]["placed"]
        drained, (spare,) = placed[0], set(cluster.of_role("storage")) - set(placed)
        # The only node that could take the shard never does.
        shards = cluster.folder / spare / "shards"
        shards.mkdir(exist_ok=True)
        (shards / "0").write_text("in the way")
        command = [cluster.program, "cluster", "drain", drained, "--wait", "--url", cluster.url("query-1")]
        waiter = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
        cluster.wait("it drains", lambda: any(node["state"] == "draining" for node in cluster.status()["nodes"]))
        cluster.operate("drain", drained, "--stop")
        said = waiter.communicate(timeout=PATIENCE_S)[1]
        assert waiter.returncode == 1 and f"the drain of {drained} was stopped" in said, said
    finally:
        if waiter:
            waiter.kill()
        cluster.abandon()
