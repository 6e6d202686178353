"""Tests of a local multi-process cluster started by `alluvium cluster dev`.

They write to any node, read from any node and kill nodes.
"""

import json
import os
import pathlib
import shutil
import signal
import subprocess
import threading
import time

import pytest

from harness import BINARY, TIMEOUT_S
from harness.dev_cluster import DevCluster

pytestmark = pytest.mark.serial

SHARDS = 4


@pytest.fixture
def cluster(tmp_path):
    cluster = DevCluster(tmp_path / "c", "--shards", str(SHARDS))
    yield cluster
    cluster.terminate()


def write(cluster, node, numbers):
    """Writes points, retrying until the node acknowledges them."""
    lines = "\n".join(f"m,device_id=d{n % 50} v={n}i {n}" for n in numbers)
    cluster.request_until(lambda a: a[0] == 204, node, "/write?db=default", lines)


def test_nine_node_cluster_serves_from_any_node_and_loses_no_writes(cluster):
    roles = sorted(n["role"] for n in cluster.nodes.values())
    assert roles == ["ingest"] * 3 + ["query"] * 3 + ["storage"] * 3
    for node in cluster.nodes.values():
        assert os.path.exists(node["log"]) and os.path.isdir(node["data_dir"])
        assert cluster.request(node["id"], "/ready")[0] == 200

    write(cluster, "ingest-1", range(1, 101))
    for node in ["query-1", "query-3"]:
        assert cluster.count(node) == 100, node

    # Kill a shard leader while devices write. They retry unacknowledged requests.
    cluster.wait(
        "every shard has a leader", lambda: all(s["leader"] for s in cluster.status()["shards"])
    )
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
    writer.join(TIMEOUT_S)
    assert written.is_set()
    assert cluster.count("query-2") == 1100

    # The node stays down until it is restarted explicitly, and then rejoins.
    assert cluster.request(victim, "/ready") is None
    cluster.restart(victim)
    assert cluster.request(victim, "/ready")[0] == 200
    write(cluster, "ingest-3", range(1101, 1201))
    assert cluster.count() == 1200

    assert cluster.stop() == 0
    for node in cluster.nodes.values():
        with pytest.raises(ProcessLookupError):
            os.kill(node["pid"], 0)

    # Starting from the same directory restores the same cluster.
    restarted = DevCluster(cluster.directory)
    try:
        assert restarted.count("query-3") == 1200
        assert restarted.stop() == 0
    finally:
        restarted.terminate()


def test_rolling_restart_causes_no_errors_for_retrying_writers(cluster):
    write(cluster, "ingest-1", range(1, 101))
    stopped, acknowledged, errors = threading.Event(), set(range(1, 101)), []

    def keep_writing():
        """Sends each body to the ingest nodes in turn until one acknowledges it."""
        start, node_index = 101, 0
        while not stopped.is_set():
            body = "\n".join(f"m,device_id=d{n % 50} v={n}i {n}" for n in range(start, start + 20))
            response = cluster.request(f"ingest-{node_index % 3 + 1}", "/write?db=default", body)
            if response and response[0] == 204:
                acknowledged.update(range(start, start + 20))
                start += 20
            else:
                node_index += 1
                if response and response[0] != 503:
                    errors.append(response)

    writer = threading.Thread(target=keep_writing)
    writer.start()
    for node in sorted(cluster.nodes):
        before = len(acknowledged)
        cluster.stop_node(node)
        cluster.restart(node)
        cluster.request_until(lambda _: len(acknowledged) > before, node, "/ready")
    stopped.set()
    writer.join(TIMEOUT_S)
    assert not errors, errors[:3]
    stored = [row["v"] for row in cluster.sql("SELECT v FROM m")]
    # The last body may have been stored without the writer receiving the acknowledgement.
    assert (
        acknowledged <= set(stored)
        and len(stored) - len(acknowledged) in (0, 20)
        and len(stored) == len(set(stored))
    )
    assert cluster.stop() == 0
    assert cluster.find_errors() == []


def test_storage_nodes_killed_together_can_restart_one_at_a_time(cluster):
    write(cluster, "ingest-1", range(1, 1001))
    for node in cluster.nodes_with_role("storage"):
        cluster.kill(node)
    for node in cluster.nodes_with_role("storage"):
        cluster.restart(node)
    assert cluster.count() == 1000
    write(cluster, "ingest-2", range(1001, 1101))
    assert cluster.count("query-3") == 1100
    assert cluster.stop() == 0
    assert cluster.find_errors() == []


def test_hung_leader_is_replaced_and_rejoins(cluster):
    write(cluster, "ingest-1", range(1, 101))
    cluster.wait(
        "every shard has a leader", lambda: all(s["leader"] for s in cluster.status()["shards"])
    )
    hung = cluster.status()["shards"][0]["leader"]
    cluster.signal(hung, signal.SIGSTOP)
    try:
        # This write reaches every shard, because each shard owns some of the devices.
        write(cluster, "ingest-2", range(101, 201))
        assert cluster.count("query-2") == 200
    finally:
        cluster.signal(hung, signal.SIGCONT)
    write(cluster, "ingest-3", range(201, 301))
    assert cluster.count("query-3") == 300
    assert cluster.stop() == 0
    assert cluster.find_errors() == []


def count_sockets(cluster, node):
    descriptors = pathlib.Path(f"/proc/{cluster.nodes[node]['pid']}/fd").iterdir()
    return sum("socket:" in os.path.realpath(descriptor) for descriptor in descriptors)


@pytest.mark.slow
@pytest.mark.parametrize("failure", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "hung"])
def test_first_write_after_a_minute_of_silence_outlives_a_dead_leader(cluster, failure):
    write(cluster, "ingest-1", range(1, 101))
    assert cluster.count() == 100
    sockets = count_sockets(cluster, "ingest-1")
    time.sleep(60)
    assert count_sockets(cluster, "ingest-1") < sockets, "unused connections are closed"

    victim = cluster.status()["shards"][0]["leader"]
    cluster.signal(victim, failure)
    started = time.monotonic()
    lines = "\n".join(f"m,device_id=d{n % 50} v={n}i {n}" for n in range(101, 201))
    response = cluster.request("ingest-1", "/write?db=default", lines)
    seconds = time.monotonic() - started
    print(f"the write took {seconds:.2f} s")
    assert response == (204, "") and seconds < 3

    assert cluster.count("query-2") == 200
    if failure == signal.SIGSTOP:
        cluster.signal(victim, signal.SIGCONT)


def test_empty_disk_under_an_existing_name_becomes_a_new_replica(cluster):
    for node in ("ingest-1", "ingest-2"):
        start = 1 if node == "ingest-1" else 5001
        for first in range(start, start + 5000, 500):
            write(cluster, node, range(first, first + 500))
    cluster.request_until(lambda a: a[0] == 200, "query-1", "/sql", "FLUSH")
    before = {node["name"]: node["id"] for node in cluster.status()["nodes"]}
    cluster.stop_node("storage-2")
    shutil.rmtree(cluster.nodes["storage-2"]["data_dir"])
    cluster.restart("storage-2")

    def has_caught_up():
        """Returns whether the new node has replaced the old one and caught up on every shard."""
        nodes = [
            node
            for node in cluster.status()["nodes"]
            if node["name"] == "storage-2" and node["state"] == "active"
        ]
        return [n["id"] != before["storage-2"] for n in nodes] == [
            True
        ] and cluster.applied_indexes("storage-2") == cluster.applied_indexes(
            "storage-1"
        ) == cluster.applied_indexes("storage-3") != {}

    def rows_in_files():
        inspected = subprocess.run(
            [
                BINARY,
                "inspect",
                "manifest",
                cluster.nodes["storage-2"]["data_dir"],
                "--format",
                "json",
            ],
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )
        # The manifest may be in an intermediate state while a file is being received.
        return (
            sum(file["rows"] for file in json.loads(inspected.stdout))
            if inspected.returncode == 0
            else 0
        )

    cluster.wait("the new replicas have caught up", has_caught_up)
    cluster.wait("the new replicas have all files", lambda: rows_in_files() == 10_000)
    assert cluster.count() == 10_000
    write(cluster, "ingest-3", range(10_001, 10_101))
    assert cluster.count("query-3") == 10_100
    assert cluster.stop() == 0
    assert cluster.find_errors() == []


@pytest.mark.slow
def test_storage_node_catches_up_after_the_log_was_purged(tmp_path):
    directory = tmp_path / "c"
    directory.mkdir()
    (directory / "alluvium.toml").write_text('flush_bytes = "16MiB"\n')
    cluster = DevCluster(directory, "--shards", "1")
    try:

        def leader():
            return cluster.status()["shards"][0]["leader"]

        write(cluster, "ingest-1", range(1, 101))
        cluster.wait("the shard has a leader", leader)
        offline = next(name for name in cluster.nodes_with_role("storage") if name != leader())
        cluster.stop_node(offline)

        # The other replicas retain 256 MiB of log for the stopped node. Overwriting the same large
        # rows repeatedly fills that log without growing the data files. They are random, because
        # the log is compressed.
        texts = (os.urandom(500_000).hex() for _ in range(16))
        large = "\n".join(f'large,device_id=d text="{text}" {n}' for n, text in enumerate(texts))
        written, max_wal_bytes = 100, 0
        while (
            wal_bytes := cluster.status()["shards"][0]["wal_bytes"] or max_wal_bytes
        ) >= max_wal_bytes / 2:
            max_wal_bytes = max(max_wal_bytes, wal_bytes)
            assert max_wal_bytes < 1 << 29, "the log was never purged"
            cluster.request_until(lambda a: a[0] == 204, "ingest-2", "/write?db=default", large)
            write(cluster, "ingest-3", range(written + 1, written + 101))
            written += 100
        cluster.restart(offline)
        cluster.wait(
            "the restarted node has caught up",
            lambda: (
                (current_leader := leader())
                and cluster.applied_indexes(offline)
                == cluster.applied_indexes(current_leader)
                != {}
            ),
        )

        # Make it the leader, so that queries read its copy of the data.
        cluster.run_cluster_command("move", "0", offline)
        cluster.wait("the restarted node is the leader", lambda: leader() == offline)
        rows = cluster.sql(
            "SELECT count(*) AS n, count(DISTINCT v) AS different, min(v) AS first, "
            "max(v) AS last FROM m"
        )
        assert rows == [{"n": written, "different": written, "first": 1, "last": written}]
        assert cluster.sql("SELECT count(*) AS n, min(length(text)) AS length FROM large") == [
            {"n": 16, "length": 1_000_000}
        ]
        write(cluster, "ingest-1", range(written + 1, written + 101))
        assert cluster.count("query-3") == written + 100
        assert cluster.stop() == 0
        assert cluster.find_errors() == []
    finally:
        cluster.terminate()


def test_corrupt_replica_is_set_aside_and_rebuilt(cluster):
    write(cluster, "ingest-1", range(1, 101))
    node = next(
        name
        for name in cluster.nodes_with_role("storage")
        if name != cluster.status()["shards"][0]["leader"]
    )
    directory = pathlib.Path(cluster.nodes[node]["data_dir"]) / "shards" / "0"

    def status():
        return subprocess.run(
            [BINARY, "cluster", "status", "--url", cluster.url("query-1")],
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )

    cluster.wait("the cluster is healthy", lambda: status().returncode == 0)
    cluster.stop_node(node)
    content = bytearray((directory / "replica").read_bytes())
    content[-1] ^= 1
    (directory / "replica").write_bytes(content)
    cluster.restart(node)
    cluster.request_until(lambda response: response[0] == 200, node, "/ready")
    cluster.wait("the cluster is healthy", lambda: status().returncode == 0)
    assert (directory / "set-aside" / "replica").read_bytes() == content
    assert 'alluvium_shard_stopped{shard="0"} 0' in cluster.request(node, "/metrics")[1]
    assert cluster.count() == 100


def test_writes_blocked_on_a_dead_shard_do_not_starve_other_shards(tmp_path):
    (tmp_path / "c").mkdir()
    (tmp_path / "c" / "alluvium.toml").write_text('max_in_flight_bytes = "1MiB"')
    cluster = DevCluster(
        tmp_path / "c", "--storage", 3, "--ingest", 1, "--query", 1, "--shards", 3, "--replicas", 1
    )
    stopped = threading.Event()
    try:
        write(cluster, "ingest-1", range(1, 101))

        def devices():
            return {
                row["device_id"]
                for row in cluster.sql("SELECT device_id FROM m", db="default&partial=allow")
            }

        all_devices = devices()
        cluster.kill("storage-3")
        cluster.wait("some devices are missing", lambda: set() < devices() < all_devices)
        alive = devices()
        served, stalled = min(alive), min(all_devices - alive)

        def body(device, kilobytes):
            return f"m,device_id={device} v=1i 1\n#" + "x" * 1000 * kilobytes

        def write_to_stalled_shard():
            while not stopped.is_set():
                cluster.request(
                    "ingest-1", "/write?db=default", body(stalled, 600), timeout=TIMEOUT_S
                )

        threading.Thread(target=write_to_stalled_shard, daemon=True).start()

        def is_rejected(response):
            return response[0] == 503 and "half of max_in_flight_bytes" in response[1]

        cluster.request_until(is_rejected, "ingest-1", "/write?db=default", body(stalled, 0), 1)
        assert (
            cluster.request("ingest-1", "/write?db=default", body(served, 300), timeout=TIMEOUT_S)[
                0
            ]
            == 204
        )
    finally:
        stopped.set()
        cluster.terminate()


@pytest.mark.slow
def test_shard_that_permanently_lost_its_quorum_recovers_from_the_remaining_replica(tmp_path):
    cluster = DevCluster(tmp_path / "c", "--storage", 5, "--ingest", 1, "--query", 1, "--shards", 5)
    try:
        write(cluster, "ingest-1", range(1, 1001))

        def applied(node):
            return set(cluster.applied_indexes(node).items())

        def max_applied():
            return {
                shard: max(
                    index
                    for node in cluster.nodes_with_role("storage")
                    for s, index in applied(node)
                    if s == shard
                )
                for node in cluster.nodes_with_role("storage")
                for shard, _ in applied(node)
            }

        cluster.wait(
            "every replica has caught up",
            lambda: all(
                max_applied()[shard] == index
                for node in cluster.nodes_with_role("storage")
                for shard, index in applied(node)
            ),
        )
        recover = [BINARY, "cluster", "recover", "--url", cluster.url("ingest-1")]
        rejected = subprocess.run(
            [*recover, "--accept-loss", "0"], capture_output=True, text=True, timeout=TIMEOUT_S
        )
        assert rejected.returncode == 1 and "no data is lost" in rejected.stderr
        assert (
            subprocess.run([*recover, "0"], capture_output=True, timeout=TIMEOUT_S).returncode == 2
        )

        dead = {"storage-1", "storage-2"}
        without_quorum = [
            s["shard"]
            for s in cluster.status()["shards"]
            if len(dead.intersection(s["placed"])) == 2
        ]
        assert without_quorum
        for node in dead:
            cluster.kill(node)

        def report():
            """Returns the reported unresponsive nodes and shard states.

            A slow node may be reported as unresponsive in a single call, so callers poll.
            """
            result = subprocess.run(
                [
                    BINARY,
                    "cluster",
                    "status",
                    "--url",
                    cluster.url("ingest-1"),
                    "--format",
                    "jsonl",
                ],
                capture_output=True,
                text=True,
                timeout=TIMEOUT_S,
            )
            assert (
                result.returncode == 1
                and "shards are unavailable for writes and reads" in result.stderr
            ), result.stdout + result.stderr
            rows = [json.loads(line) for line in result.stdout.splitlines()]
            return (
                {
                    row["node"]: row["leads"]
                    for row in rows
                    if row.get("state") == "does not answer"
                },
                {row["shard"]: row["state"] for row in rows if "shard" in row},
            )

        cluster.wait("the dead nodes are reported", lambda: report()[0] == dict.fromkeys(dead, 0))
        states = report()[1]
        assert all("no quorum" in states[shard] for shard in without_quorum), states
        for shard in without_quorum:
            result = subprocess.run(
                [*recover, "--accept-loss", str(shard)],
                capture_output=True,
                text=True,
                timeout=TIMEOUT_S,
            )
            assert result.returncode == 0, result.stderr
            assert (
                "storage-1" in result.stdout
                and "storage-2" in result.stdout
                and "for routing hashes" in result.stdout
            ), result.stdout
        assert cluster.count() == 1000
        write(cluster, "ingest-1", range(1001, 1101))
        assert cluster.count() == 1100
        cluster.wait(
            "every shard has three replicas again",
            lambda: all(
                len(s["placed"]) == 3
                and sorted(s["placed"]) == sorted(s["replicas"])
                and not dead.intersection(s["placed"])
                for s in cluster.status()["shards"]
            ),
        )
        # A removed node that restarts is rejected. Once its directory is empty, it joins as a new
        # node.
        restart = [
            BINARY,
            "cluster",
            "dev",
            "--data-dir",
            str(cluster.directory),
            "--restart",
            "storage-1",
        ]
        rejected = subprocess.run(restart, capture_output=True, text=True, timeout=TIMEOUT_S)
        assert rejected.returncode == 1, rejected
        node = cluster.nodes["storage-1"]
        assert (
            "belongs to a node that was removed from the cluster"
            in pathlib.Path(node["log"]).read_text()
        )
        assert cluster.count() == 1100
        shutil.rmtree(node["data_dir"])
        cluster.restart("storage-1")
        assert cluster.count() == 1100
    finally:
        cluster.terminate()


def test_admin_token_from_the_environment_protects_every_node(tmp_path, monkeypatch):
    monkeypatch.setenv("ALLUVIUM_ADMIN_TOKEN", "0123456789abcdef0123")
    cluster = DevCluster(
        tmp_path / "c", "--storage", "1", "--replicas", "1", "--ingest", "1", "--query", "1"
    )
    try:
        for node in cluster.nodes:
            assert cluster.request(node, "/cluster/v1/status")[0] == 401, node
        cluster.request_until(
            lambda a: a[0] == 204,
            "ingest-1",
            "/write?db=default&p=0123456789abcdef0123",
            "m,device_id=d v=1",
        )
    finally:
        cluster.terminate()


def test_nodes_omitted_from_one_start_are_started_by_the_next(tmp_path):
    starts = [
        (["--storage", "3", "--ingest", "0", "--query", "1"], 4),
        (["--storage", "2", "--query", "0"], 2),
        ([], 4),
    ]
    for arguments, nodes in starts:
        cluster = DevCluster(tmp_path / "c", *arguments)
        try:
            assert len(cluster.nodes) == nodes
            assert ("starting only 2 of 3 existing storage nodes" in "".join(cluster.output)) == (
                nodes == 2
            )

            def voters():
                return cluster.status("storage-1")["metadata_voters"] or []

            cluster.wait("all three nodes are voters", lambda: len(voters()) == 3)
            assert cluster.stop() == 0
        finally:
            cluster.terminate()
