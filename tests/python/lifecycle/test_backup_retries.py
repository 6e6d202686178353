"""`alluvium backup` while nodes restart, shards split and erasures complete."""

import collections
import json
import random
import threading
import time

import pytest

from harness.dev_cluster import DevCluster
from harness.server import Server
from lifecycle.test_backup import (
    DAY_NS,
    assert_contains,
    back_up,
    background_writes,
    proxy,
    restored,
    run,
    start,
    wait_until,
    write,
)

DEVICES = "SELECT DISTINCT device_id FROM m ORDER BY 1"


def fill(server, days):
    """Writes one file per shard and day."""
    for day in range(days):
        write(server, (f"m,device_id=d{n} v={n} {day * 40 * DAY_NS}" for n in range(8)))
        server.sql("FLUSH")


def failing_file(server, fails, before_snapshot=lambda _: None):
    """Returns a proxy that fails the transfers for which `fails(file)` is true."""

    def choose_upstream(path, body):
        request = json.loads(body)
        if path.endswith("/snapshot"):
            before_snapshot(request)
        if path.endswith("/file") and fails(request["file"]):
            raise ConnectionAbortedError
        return server.url

    return proxy(choose_upstream)


def first_transfer_of_shard(shard):
    """Returns a condition that holds for the first file of `shard` that it is called with."""
    pending = threading.Lock()
    return lambda file: file["shard"] == shard and pending.acquire(blocking=False)


def test_failed_shard_is_repeated_without_the_others(server, tmp_path):
    fill(server, 2)
    snapshots, transfers = [], collections.Counter()
    is_first = first_transfer_of_shard(1)

    def fails(file):
        transfers[file["shard"]] += 1
        return is_first(file)

    with failing_file(server, fails, snapshots.append) as url:
        back_up(url, (tmp_path / "target").as_uri())
    assert [request["kept"] for request in snapshots] == [[], [[0, 1]]]
    [files] = server.sql("SELECT count(*) AS n FROM system.files WHERE shard_id = 0")
    assert transfers[0] == files["n"]


@pytest.mark.parametrize("memory", ["90d", "0s"])
def test_erasure_that_completes_between_snapshots_is_restored_in_all_shards(tmp_path, memory):
    target = (tmp_path / "target").as_uri()
    server = Server(tmp_path / "data", "--shards", 2, "--erasure-memory", memory)
    snapshots = []

    def erase_before_the_retry(request):
        snapshots.append(request)
        if len(snapshots) == 2:
            # The restart ends the leases, which would keep the erasure pending.
            server.kill()
            server.start()
            server.sql("ERASE DEVICE " + ", ".join(f"'d{n}'" for n in range(7)) + " WAIT")

    try:
        fill(server, 1)
        with failing_file(server, first_transfer_of_shard(1), erase_before_the_retry) as url:
            back_up(url, target)
    finally:
        server.kill()

    assert memory == "0s" or len(snapshots) == 2
    with restored(target, tmp_path / "new") as node:
        assert node.sql(DEVICES) == [{"device_id": "d7"}]
        wait_until(lambda: node.sql("SELECT state FROM system.erasures") == [{"state": "complete"}])


@pytest.mark.slow
def test_backup_outlasts_more_than_ten_kills_of_its_server(server, tmp_path):
    target = (tmp_path / "target").as_uri()
    fill(server, 30)
    rows = server.sql("SELECT * FROM m ORDER BY time, device_id")
    lock, kills, transfers = threading.Lock(), [], []

    def choose_upstream(path, _):
        with lock:
            if path.endswith("/snapshot"):
                transfers.clear()
            elif path.endswith("/file"):
                transfers.append(path)
                if len(transfers) == 3 and len(kills) < 12:
                    server.kill()
                    server.start()
                    kills.append(path)
            return server.url

    with proxy(choose_upstream) as url:
        back_up(url, target)
    assert len(kills) == 12
    with restored(target, tmp_path / "new") as node:
        assert node.sql("SELECT * FROM m ORDER BY time, device_id") == rows


@pytest.mark.slow
def test_backup_without_progress_ends_with_the_cause_although_writes_add_files(server, tmp_path):
    fill(server, 1)
    [broken] = server.sql("SELECT checksum FROM system.files WHERE shard_id = 1")

    def add_files(request):
        if request["kept"]:
            write(server, (f"other,device_id=d{n} v=1" for n in range(8)))

    def fails(file):
        return file["checksum"] == int(broken["checksum"], 16)

    with failing_file(server, fails, add_files) as url:
        process = start("backup", "--url", url, "--to", (tmp_path / "target").as_uri())
        error = process.communicate(timeout=240)[1].splitlines()[-1]
    assert process.returncode != 0
    assert "no progress for 60 s" in error and "of shard 1" in error


@pytest.mark.slow
@pytest.mark.serial
def test_every_backup_succeeds_during_kills_splits_and_erasures(tmp_path):
    seed = random.randrange(2**32)
    print("seed", seed)
    rng = random.Random(seed)
    target = (tmp_path / "target").as_uri()
    cluster = DevCluster(
        tmp_path / "cluster", "--ingest", 1, "--storage", 3, "--query", 1, "--shards", 3
    )
    is_done, erased, restarts = threading.Event(), [], []

    def erase_devices():
        while not is_done.is_set():
            device = f"gone-{rng.randrange(2**32)}"
            line = f"m,device_id={device} v=1i 1"
            cluster.request_until(lambda a: a[0] == 204, "ingest-1", "/write?db=gone", line)
            response = cluster.request("query-1", "/sql?db=gone", f"ERASE DEVICE '{device}' WAIT")
            if response and response[0] == 200:
                erased.append(device)

    def restart_nodes():
        # Two passes over all storage nodes include the metadata leader.
        for turn, node in enumerate(2 * cluster.nodes_with_role("storage")):
            if turn < 2:
                start("cluster", "split", turn, "--url", cluster.url("query-1")).communicate()
            time.sleep(rng.uniform(1, 4))
            cluster.kill_all([node])
            time.sleep(rng.uniform(0, 3))
            cluster.restart(node)
            restarts.append(node)

    threads = [threading.Thread(target=task) for task in (erase_devices, restart_nodes)]
    try:
        with background_writes(cluster) as acknowledged:
            for thread in threads:
                thread.start()
            while threads[1].is_alive() or not erased:
                before_backup, erased_before = list(acknowledged), list(erased)
                backup = back_up(cluster.url("query-1"), target)
    finally:
        is_done.set()
        for thread in threads:
            thread.join()
        cluster.terminate()

    assert len(restarts) == 6
    run("backup", "--to", target, "--verify")
    with restored(target, tmp_path / "new", "--backup", backup) as node:
        assert_contains(node, before_backup)
        left = {row["device_id"] for row in node.sql(DEVICES, db="gone")}
        assert not left & set(erased_before)
