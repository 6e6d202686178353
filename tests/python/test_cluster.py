"""A whole cluster of processes on this machine, as `alluvium cluster dev` starts it: write anywhere, read anywhere, kill one."""

import json
import os
import pathlib
import shutil
import signal
import subprocess
import threading

import pytest

from dev_cluster import PATIENCE_S, PROGRAM, DevCluster

SHARDS = 4


@pytest.fixture
def cluster(tmp_path):
    one = DevCluster(tmp_path / "c", "--shards", str(SHARDS))
    yield one
    one.abandon()


def write(cluster, node, numbers):
    """Writes points until the node says that they are kept."""
    lines = "\n".join(f"m,device_id=d{n % 50} v={n}i {n}" for n in numbers)
    cluster.until(lambda a: a[0] == 204, node, "/write?db=default", lines)


def test_three_of_each_write_anywhere_read_anywhere_lose_nothing(cluster):
    roles = sorted(n["role"] for n in cluster.nodes.values())
    assert roles == ["ingest"] * 3 + ["query"] * 3 + ["storage"] * 3
    for node in cluster.nodes.values():
        assert os.path.exists(node["log"]) and os.path.isdir(node["data_dir"])
        assert cluster.ask(node["id"], "/ready")[0] == 200

    write(cluster, "ingest-1", range(1, 101))
    for node in ["query-1", "query-3"]:
        assert cluster.count(node) == 100, node

    # The leader of a shard dies while devices write; they send again what was not answered.
    cluster.wait("every shard is led", lambda: all(s["leader"] for s in cluster.status()["shards"]))
    status = cluster.status()
    assert len(status["shards"]) == SHARDS
    victim = status["shards"][0]["leader"]
    written = threading.Event()

    def keep_writing():
        for start in range(101, 1101, 50):
            write(cluster, "ingest-2", range(start, start + 50))
        written.set()

    writer = threading.Thread(target=keep_writing)
    writer.start()
    cluster.kill(victim)
    writer.join(PATIENCE_S)
    assert written.is_set()
    assert cluster.count("query-2") == 1100

    # It stays dead until it is asked for, and then takes part again.
    assert cluster.ask(victim, "/ready") is None
    cluster.restart(victim)
    assert cluster.ask(victim, "/ready")[0] == 200
    write(cluster, "ingest-3", range(1101, 1201))
    assert cluster.count() == 1200

    assert cluster.stop() == 0
    for node in cluster.nodes.values():
        with pytest.raises(ProcessLookupError):
            os.kill(node["pid"], 0)

    # The same folder is the same cluster.
    again = DevCluster(cluster.folder)
    try:
        assert again.count("query-3") == 1200
        assert again.stop() == 0
    finally:
        again.abandon()


def test_a_rolling_restart_under_writes_is_no_error_to_clients_that_retry(cluster):
    write(cluster, "ingest-1", range(1, 101))
    ended, kept, wrong = threading.Event(), set(range(1, 101)), []

    def keep_writing():
        """Sends each body to one node after another until one says that it is kept."""
        start, turn = 101, 0
        while not ended.is_set():
            body = "\n".join(f"m,device_id=d{n % 50} v={n}i {n}" for n in range(start, start + 20))
            answer = cluster.ask(f"ingest-{turn % 3 + 1}", "/write?db=default", body)
            if answer and answer[0] == 204:
                kept.update(range(start, start + 20))
                start += 20
            else:
                turn += 1
                if answer and answer[0] != 503:
                    wrong.append(answer)

    writer = threading.Thread(target=keep_writing)
    writer.start()
    for node in sorted(cluster.nodes):
        before = len(kept)
        cluster.stop_node(node)
        cluster.restart(node)
        cluster.until(lambda _: len(kept) > before, node, "/ready")
    ended.set()
    writer.join(PATIENCE_S)
    assert not wrong, wrong[:3]
    found = [row["v"] for row in cluster.sql("SELECT v FROM m")]
    # The last body may have been kept without its writer being told.
    assert kept <= set(found) and len(found) - len(kept) in (0, 20) and len(found) == len(set(found))
    assert cluster.stop() == 0
    assert cluster.trouble() == []


def test_storage_nodes_that_were_killed_together_are_started_again_one_after_the_other(cluster):
    write(cluster, "ingest-1", range(1, 1001))
    for node in cluster.of_role("storage"):
        cluster.kill(node)
    for node in cluster.of_role("storage"):
        cluster.restart(node)
    assert cluster.count() == 1000
    write(cluster, "ingest-2", range(1001, 1101))
    assert cluster.count("query-3") == 1100
    assert cluster.stop() == 0
    assert cluster.trouble() == []


def test_a_leader_that_hangs_is_replaced_and_takes_part_again(cluster):
    write(cluster, "ingest-1", range(1, 101))
    cluster.wait("every shard is led", lambda: all(s["leader"] for s in cluster.status()["shards"]))
    hung = cluster.status()["shards"][0]["leader"]
    cluster.signal(hung, signal.SIGSTOP)
    try:
        # To all shards: each of them has some of the devices.
        write(cluster, "ingest-2", range(101, 201))
        assert cluster.count("query-2") == 200
    finally:
        cluster.signal(hung, signal.SIGCONT)
    write(cluster, "ingest-3", range(201, 301))
    assert cluster.count("query-3") == 300
    assert cluster.stop() == 0
    assert cluster.trouble() == []


def test_an_empty_disk_under_an_old_name_is_a_new_replica(cluster):
    for node in ("ingest-1", "ingest-2"):
        start = 1 if node == "ingest-1" else 5001
        for first in range(start, start + 5000, 500):
            write(cluster, node, range(first, first + 500))
    cluster.until(lambda a: a[0] == 200, "query-1", "/sql", "FLUSH")
    before = {node["name"]: node["id"] for node in cluster.status()["nodes"]}
    cluster.stop_node("storage-2")
    shutil.rmtree(cluster.nodes["storage-2"]["data_dir"])
    cluster.restart("storage-2")

    def is_whole():
        """Whether the node of the new disk, and not the old one, has every shard."""
        nodes = [node for node in cluster.status()["nodes"] if node["name"] == "storage-2" and node["state"] == "active"]
        return [n["id"] != before["storage-2"] for n in nodes] == [True] and \
            cluster.applied("storage-2") == cluster.applied("storage-1") == cluster.applied("storage-3") != {}

    def rows_in_files():
        inspected = subprocess.run([PROGRAM, "inspect", "manifest", cluster.nodes["storage-2"]["data_dir"], "--format", "json"],
                                   capture_output=True, text=True, timeout=PATIENCE_S)
        # While a file comes in, a manifest may be between two states.
        return sum(file["rows"] for file in json.loads(inspected.stdout)) if inspected.returncode == 0 else 0

    cluster.wait("the new replicas have everything", is_whole)
    cluster.wait("its files are there", lambda: rows_in_files() == 10_000)
    assert cluster.count() == 10_000
    write(cluster, "ingest-3", range(10_001, 10_101))
    assert cluster.count("query-3") == 10_100
    assert cluster.stop() == 0
    assert cluster.trouble() == []


def test_a_storage_node_that_was_away_for_longer_than_the_log_has_all_rows_again(tmp_path):
    folder = tmp_path / "c"
    folder.mkdir()
    (folder / "alluvium.toml").write_text('flush_bytes = "16MiB"\n')
    cluster = DevCluster(folder, "--shards", "1")
    try:
        leader = lambda: cluster.status()["shards"][0]["leader"]
        write(cluster, "ingest-1", range(1, 101))
        cluster.wait("the shard is led", leader)
        away = next(name for name in cluster.of_role("storage") if name != leader())
        cluster.stop_node(away)

        # The others keep 256 MiB of the log for it. Large rows that are written again and again fill that, and no files.
        large = "\n".join(f'large,device_id=d text="{"x" * 1_000_000}" {n}' for n in range(16))
        written, longest = 100, 0
        while (log := cluster.status()["shards"][0]["wal_bytes"] or longest) >= longest / 2:
            longest = max(longest, log)
            assert longest < 1 << 29, "the log is never let go of"
            cluster.until(lambda a: a[0] == 204, "ingest-2", "/write?db=default", large)
            write(cluster, "ingest-3", range(written + 1, written + 101))
            written += 100
        cluster.restart(away)
        cluster.wait("it lacks nothing", lambda: (led := leader()) and cluster.applied(away) == cluster.applied(led) != {})

        # What it has is what it answers once it leads.
        cluster.operate("move", "0", away)
        cluster.wait("it leads", lambda: leader() == away)
        rows = cluster.sql("SELECT count(*) AS n, count(DISTINCT v) AS different, min(v) AS first, max(v) AS last FROM m")
        assert rows == [{"n": written, "different": written, "first": 1, "last": written}]
        assert cluster.sql("SELECT count(*) AS n, min(length(text)) AS length FROM large") == [{"n": 16, "length": 1_000_000}]
        write(cluster, "ingest-1", range(written + 1, written + 101))
        assert cluster.count("query-3") == written + 100
        assert cluster.stop() == 0
        assert cluster.trouble() == []
    finally:
        cluster.abandon()


def test_a_replica_that_has_stopped_is_told_until_it_is_made_anew(cluster):
    write(cluster, "ingest-1", range(1, 101))
    node = next(name for name in cluster.of_role("storage") if name != cluster.status()["shards"][0]["leader"])
    folder = pathlib.Path(cluster.nodes[node]["data_dir"]) / "shards" / "0"
    status = lambda: subprocess.run([PROGRAM, "cluster", "status", "--url", cluster.url("query-1")], capture_output=True, text=True,
                                    timeout=PATIENCE_S)
    cluster.wait("all is fine", lambda: status().returncode == 0)
    cluster.stop_node(node)
    number = bytearray((folder / "replica").read_bytes())
    number[-1] ^= 1
    (folder / "replica").write_bytes(number)
    cluster.restart(node)
    cluster.wait("it is told", lambda: f"a replica has stopped: {node}: " in status().stderr)
    told = status()
    assert told.returncode == 1, told
    assert "1 of 4 shards go on without a replica" in told.stderr, told
    ready = cluster.ask(node, "/ready")
    assert ready[0] == 503 and "the replica of shard 0 on this node has stopped" in ready[1], ready
    assert 'alluvium_shard_stopped{shard="0"} 1' in cluster.ask(node, "/metrics")[1]
    assert all(cluster.ask(other, "/ready")[0] == 200 for other in cluster.nodes if other != node)
    assert cluster.count() == 100

    cluster.stop_node(node)
    shutil.rmtree(folder)
    cluster.restart(node)
    assert cluster.ask(node, "/ready")[0] == 200
    cluster.wait("all is fine", lambda: status().returncode == 0)


def test_writes_that_wait_for_a_dead_shard_leave_room_for_those_of_others(tmp_path):
    (tmp_path / "c").mkdir()
    (tmp_path / "c" / "alluvium.toml").write_text('max_in_flight_bytes = "1MiB"')
    cluster = DevCluster(tmp_path / "c", "--storage", 3, "--ingest", 1, "--query", 1, "--shards", 3, "--replicas", 1)
    is_over = threading.Event()
    try:
        write(cluster, "ingest-1", range(1, 101))
        devices = lambda: {row["device_id"] for row in cluster.sql("SELECT device_id FROM m", db="default&partial=allow")}
        everyone = devices()
        cluster.kill("storage-3")
        cluster.wait("some devices are missing", lambda: set() < devices() < everyone)
        alive = devices()
        served, stalled = min(alive), min(everyone - alive)
        body = lambda device, kilobytes: f"m,device_id={device} v=1i 1\n#" + "x" * 1000 * kilobytes

        def keep_waiting():
            while not is_over.is_set():
                cluster.ask("ingest-1", "/write?db=default", body(stalled, 600), timeout=PATIENCE_S)

        threading.Thread(target=keep_waiting, daemon=True).start()
        is_refused = lambda answer: answer[0] == 503 and "half of max_in_flight_bytes" in answer[1]
        cluster.until(is_refused, "ingest-1", "/write?db=default", body(stalled, 0), 1)
        assert cluster.ask("ingest-1", "/write?db=default", body(served, 300), timeout=PATIENCE_S)[0] == 204
    finally:
        is_over.set()
        cluster.abandon()


def test_a_shard_that_lost_its_majority_for_ever_goes_on_with_what_is_left(tmp_path):
    cluster = DevCluster(tmp_path / "c", "--storage", 5, "--ingest", 1, "--query", 1, "--shards", 5)
    try:
        write(cluster, "ingest-1", range(1, 1001))
        applied = lambda node: set(cluster.applied(node).items())
        furthest = lambda: {shard: max(index for node in cluster.of_role("storage") for s, index in applied(node) if s == shard)
                            for node in cluster.of_role("storage") for shard, _ in applied(node)}
        cluster.wait("every replica has everything", lambda: all(
            furthest()[shard] == index for node in cluster.of_role("storage") for shard, index in applied(node)))
        recover = [PROGRAM, "cluster", "recover", "--url", cluster.url("ingest-1")]
        refused = subprocess.run([*recover, "--accept-loss", "0"], capture_output=True, text=True, timeout=PATIENCE_S)
        assert refused.returncode == 1 and "nothing of it is lost" in refused.stderr
        assert subprocess.run([*recover, "0"], capture_output=True, timeout=PATIENCE_S).returncode == 2

        dead = {"storage-1", "storage-2"}
        halves = [s["shard"] for s in cluster.status()["shards"] if len(dead.intersection(s["placed"])) == 2]
        assert halves
        for node in dead:
            cluster.kill(node)

        def told():
            """What is told of nodes that do not answer, and of shards; a slow node may take too long to be told once."""
            done = subprocess.run([PROGRAM, "cluster", "status", "--url", cluster.url("ingest-1"), "--format", "jsonl"],
                                  capture_output=True, text=True, timeout=PATIENCE_S)
            assert done.returncode == 1 and "shards cannot be written or read" in done.stderr, done.stdout + done.stderr
            rows = [json.loads(line) for line in done.stdout.splitlines()]
            return ({row["node"]: row["leads"] for row in rows if row.get("state") == "does not answer"},
                    {row["shard"]: row["state"] for row in rows if "shard" in row})

        cluster.wait("those that are dead are told", lambda: told()[0] == dict.fromkeys(dead, 0))
        states = told()[1]
        assert all("has no majority" in states[shard] for shard in halves), states
        for shard in halves:
            done = subprocess.run([*recover, "--accept-loss", str(shard)], capture_output=True, text=True, timeout=PATIENCE_S)
            assert done.returncode == 0, done.stderr
            assert "storage-1" in done.stdout and "storage-2" in done.stdout and "of routing hashes" in done.stdout, done.stdout
        assert cluster.count() == 1000
        write(cluster, "ingest-1", range(1001, 1101))
        assert cluster.count() == 1100
        cluster.wait("every shard has three replicas again", lambda: all(
            len(s["placed"]) == 3 and sorted(s["placed"]) == sorted(s["replicas"]) and not dead.intersection(s["placed"])
            for s in cluster.status()["shards"]))
        # One that was given up and comes back is refused, and taken in as another node once its folder is empty.
        restart = [PROGRAM, "cluster", "dev", "--data-dir", str(cluster.folder), "--restart", "storage-1"]
        refused = subprocess.run(restart, capture_output=True, text=True, timeout=PATIENCE_S)
        assert refused.returncode == 1, refused
        node = cluster.nodes["storage-1"]
        assert "has given up the node whose data directory this is" in pathlib.Path(node["log"]).read_text()
        assert cluster.count() == 1100
        shutil.rmtree(node["data_dir"])
        cluster.restart("storage-1")
        assert cluster.count() == 1100
    finally:
        cluster.abandon()


def test_an_admin_token_of_the_environment_closes_every_node(tmp_path, monkeypatch):
    monkeypatch.setenv("ALLUVIUM_ADMIN_TOKEN", "0123456789abcdef0123")
    cluster = DevCluster(tmp_path / "c", "--storage", "1", "--replicas", "1", "--ingest", "1", "--query", "1")
    try:
        for node in cluster.nodes:
            assert cluster.ask(node, "/cluster/v1/status")[0] == 401, node
        cluster.until(lambda a: a[0] == 204, "ingest-1", "/write?db=default&p=0123456789abcdef0123", "m,device_id=d v=1")
    finally:
        cluster.abandon()


def test_nodes_that_one_start_left_out_are_started_by_the_next(tmp_path):
    starts = [(["--storage", "3", "--ingest", "0", "--query", "1"], 4), (["--storage", "2", "--query", "0"], 2), ([], 4)]
    for arguments, nodes in starts:
        cluster = DevCluster(tmp_path / "c", *arguments)
        try:
            assert len(cluster.nodes) == nodes
            assert ("2 of the folder's 3 storage nodes start" in "".join(cluster.said)) == (nodes == 2)
            voters = lambda: cluster.status("storage-1")["metadata_voters"] or []
            cluster.wait("all three vote", lambda: len(voters()) == 3)
            assert cluster.stop() == 0
        finally:
            cluster.abandon()
