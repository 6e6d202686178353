"""A restore applies the erasures that were requested after its backup."""

import gzip
import json
import tarfile
import time

import pytest

from harness import ROOT
from harness.server import Server
from lifecycle.test_backup import back_up, restored, run, wait_until, write
from lifecycle.test_erase import (
    ERASE,
    ERASED,
    KEPT,
    START_NS,
    find_traces,
    lines,
    rows_per_device,
)

PENDING = "SELECT id FROM system.erasures WHERE state = 'pending'"
OLD_BACKUPS = ROOT / "tests" / "fixtures" / "0.1" / "erasures.tar.xz"
ONLY_KEPT = dict.fromkeys(KEPT, 2)


@pytest.fixture
def target(tmp_path):
    return (tmp_path / "target").as_uri()


def restore(target, directory, backup, *flags, code=0):
    """Restores `backup`, and returns the messages."""
    arguments = ["--from", target, "--data-dir", directory, "--backup", backup, *flags]
    return run("restore", *arguments, code=code).stderr


def fill(server, table="m", db="default"):
    write(server, [lines(table, range(2))], db=db)


def test_later_erasures_are_hidden_purged_and_blocked(server, target, tmp_path):
    fill(server)
    fill(server, "dropped")
    fill(server, "purged")
    server.sql(
        "CREATE MATERIALIZED VIEW daily AS SELECT time_bucket('1d', time) AS time, device_id, "
        "count(*) AS n FROM m GROUP BY 1, 2"
    )
    server.sql("COMPACT")
    server.sql("DROP TABLE dropped")
    old = back_up(server.url, target)

    server.sql("DROP TABLE purged PURGE")
    server.sql(f"ERASE DEVICE '{ERASED[0]}' WAIT")
    server.sql(f"ALTER DATABASE \"default\" ALLOW DEVICE '{ERASED[0]}'")
    back_up(server.url, target)
    server.sql(f"ERASE DEVICE '{ERASED[1]}'")
    back_up(server.url, target)

    messages = restore(target, tmp_path / "new", old)
    assert "applied 2 later erasures (2 devices) requested from 20" in messages
    assert "warning" not in messages
    node = Server(tmp_path / "new")
    try:
        for table in ["m", "purged"]:
            assert rows_per_device(node.sql, table) == ONLY_KEPT
        for table in ["daily", "latest(m)"]:
            assert rows_per_device(node.sql, table).keys() == set(KEPT)

        assert node.request("/write", f"m,device_id={ERASED[1]} v=1 {START_NS}")[0] != 204
        node.sql("ERASE DEVICE 'another' WAIT")
        assert [row["id"] for row in node.sql("SELECT id FROM system.erasures")] == [1, 2, 3]
        assert (node.sql(PENDING), find_traces(node.data_dir)) == ([], [])
        write(node, [f"m,device_id={ERASED[0]} v=1 {START_NS}"])
    finally:
        node.kill()

    with restored(target, tmp_path / "all", "--backup", old, "--without-later-erasures") as node:
        assert rows_per_device(node.sql, "m").keys() == {*KEPT, *ERASED}


def test_later_erasure_purges_the_saved_rows_of_its_database(server, target, tmp_path):
    for db in ["default", "other"]:
        gateway = ERASED[0] if db == "default" else "another"
        write(server, [f"m,device_id=a,gateway={gateway} v=1 {START_NS}"], db=db)
        assert server.request("/sql", "DELETE FROM m", db=db)[0] == 200
    old = back_up(server.url, target)
    server.sql(f"ERASE DEVICE '{ERASED[0]}' WAIT")
    back_up(server.url, target)

    assert "purged 1 saved change" in restore(target, tmp_path / "new", old)
    node = Server(tmp_path / "new")
    try:
        assert node.sql("SELECT database FROM system.dropped") == [{"database": "other"}]
        node.sql("ERASE DEVICE 'last' WAIT")
        assert find_traces(node.data_dir) == []
    finally:
        node.kill()


def test_erasures_follow_renamed_purged_and_recreated_databases(server, target, tmp_path):
    names = ["renamed", "purged", "recreated", "untouched"]
    for name in names:
        fill(server, db=name)
    status, _, body = server.request(
        "/query", "", q='CREATE RETENTION POLICY "long" ON "renamed" DURATION INF REPLICATION 1'
    )
    assert status == 200, body
    fill(server, db="renamed/long")
    old = back_up(server.url, target)

    server.sql("DROP DATABASE renamed")
    [dropped] = server.sql("SELECT id FROM system.dropped")
    server.sql(f"UNDROP {dropped['id']} AS other")
    server.sql(f"{ERASE} WAIT", db="other")
    server.sql(f"{ERASE} WAIT", db="purged")
    server.sql("DROP DATABASE purged PURGE")
    server.sql("DROP DATABASE recreated PURGE")
    for name in ["recreated", "later"]:
        fill(server, db=name)
        server.sql(f"{ERASE} WAIT", db=name)
    back_up(server.url, target)

    with restored(target, tmp_path / "new", "--backup", old) as node:
        for name in [*names, "renamed/long"]:
            counts = rows_per_device(lambda sql, db=name: node.sql(sql, db=db), "m")
            assert len(counts) == len(KEPT) + 2 * (name == "untouched"), name
        # These take the ids that the original has given to its later databases.
        for name in ["unrelated_1", "unrelated_2"]:
            fill(node, db=name)
        wait_until(lambda: not node.sql(PENDING))


def test_each_erasure_uses_the_device_tag_of_its_time(server, target, tmp_path):
    pairs = [("a", "1"), ("1", "a"), ("b", "2"), ("2", "b")]
    write(server, (f"m,device_id={first},serial={second} v=1 1" for first, second in pairs))
    old = back_up(server.url, target)
    server.sql("ERASE DEVICE 'a' WAIT")
    server.sql("ALTER TABLE m SET device_tag = 'serial'")
    server.sql("ERASE DEVICE 'b' WAIT")
    back_up(server.url, target)

    query = "SELECT device_id FROM m ORDER BY 1"
    with restored(target, tmp_path / "new", "--backup", old) as node:
        assert node.sql(query) == server.sql(query) == [{"device_id": "1"}, {"device_id": "b"}]


def test_backlog_is_rejected_under_the_name_that_its_tag_has_in_the_backup(
    server, target, tmp_path
):
    write(server, ["m,vin=A v=1 1", "m,vin=B v=1 1"])
    old = back_up(server.url, target)
    server.sql("ALTER TABLE m RENAME COLUMN vin TO serial")
    server.sql("ALTER TABLE m SET device_tag = 'serial'")
    server.sql("ERASE DEVICE 'A' WAIT")
    back_up(server.url, target)

    with restored(target, tmp_path / "new", "--backup", old) as node:
        for series in ["m,vin=A", "m,device_id=gateway,vin=A", "m,serial=A", "later,vin=A"]:
            # The second write of a series is checked in the parser's cache.
            write(node, [f"{series} v=1", f"{series.replace('=A', '=B')} v=1 2"])
            status, _, body = node.request("/write", f"{series} v=1 2")
            assert status == 400 and b"erased" in body, series


def test_damaged_newest_backup_is_refused_with_the_option(server, target, tmp_path):
    fill(server)
    old, newest = back_up(server.url, target), back_up(server.url, target)
    (tmp_path / "target" / "backups" / f"{newest}.json.gz").write_bytes(b"damaged")
    error = restore(target, tmp_path / "new", old, code=1)
    assert newest in error and "--without-later-erasures" in error
    restore(target, tmp_path / "new", old, "--without-later-erasures")


def test_restored_cluster_continues_in_the_same_location(server, target, tmp_path):
    fill(server)
    old = back_up(server.url, target)
    server.sql(f"ERASE DEVICE '{ERASED[0]}' WAIT")
    back_up(server.url, target)
    with restored(target, tmp_path / "second", "--backup", old) as second:
        back_up(second.url, target)
        first_kept = back_up(second.url, target)
        second.sql(f"ERASE DEVICE '{ERASED[1]}' WAIT")
        back_up(second.url, target, "--keep", 2)

    with restored(target, tmp_path / "third", "--backup", first_kept) as node:
        assert rows_per_device(node.sql, "m") == ONLY_KEPT
        assert node.request("/write", f"m,device_id={ERASED[0]} v=1 {START_NS}")[0] != 204
    messages = restore(target, tmp_path / "fourth", old)
    assert "applied 1 later erasure " in messages and "1 other cluster" in messages


def test_backup_older_than_the_memory_gets_a_warning(target, tmp_path):
    server = Server(tmp_path / "data", "--shards", 1, "--erasure-memory", "1s")
    try:
        fill(server)
        old = back_up(server.url, target)
    finally:
        server.kill()
    expires = time.monotonic() + 1
    wait_until(lambda: time.monotonic() > expires)
    assert "older than erasure_memory (1s)" in restore(target, tmp_path / "new", old)


def write_fixture(tmp_path):
    """Makes OLD_BACKUPS, with a binary that can run at the cluster version of release 0.1."""
    target = (tmp_path / "target").as_uri()
    server = Server(tmp_path / "data", "--shards", 2, "--max-cluster-version", 11)
    try:
        fill(server)
        back_up(server.url, target)
        server.sql(f"ERASE DEVICE '{ERASED[0]}' WAIT")
        # An erasure waits for the temporary files of queries.
        (server.data_dir / "spill").mkdir(exist_ok=True)
        (server.data_dir / "spill" / "in-use").touch()
        server.sql(f"ERASE DEVICE '{ERASED[1]}'")
        back_up(server.url, target)
    finally:
        server.kill()
    with tarfile.open(OLD_BACKUPS, "w:xz") as archive:
        archive.add(tmp_path / "target", "target")


def test_old_cluster_version_knows_only_its_pending_erasures(target, tmp_path):
    with tarfile.open(OLD_BACKUPS) as archive:
        archive.extractall(tmp_path, filter="data")
    first, newest = sorted((tmp_path / "target" / "backups").glob("*.json.gz"))
    assert json.loads(gzip.decompress(newest.read_bytes()))["metadata"]["version"] == 11
    old = first.name.removesuffix(".json.gz")

    messages = restore(target, tmp_path / "new", old)
    assert "applied 1 later erasure " in messages and "could not apply 1 later erasure" in messages
    node = Server(tmp_path / "new")
    try:
        assert rows_per_device(node.sql, "m").keys() == {*KEPT, ERASED[0]}
    finally:
        node.kill()


@pytest.mark.slow
def test_restore_applies_100_000_later_ids(server, target, tmp_path):
    fill(server)
    write(server, (f"m,device_id=e{n} v=1 {START_NS}" for n in range(0, 100_000, 10)))
    old = back_up(server.url, target)
    for first in range(0, 100_000, 5_000):
        server.sql("ERASE DEVICE " + ", ".join(f"'e{n}'" for n in range(first, first + 5_000)))
    server.sql(f"{ERASE} WAIT")
    back_up(server.url, target)

    with restored(target, tmp_path / "new", "--backup", old) as node:
        assert rows_per_device(node.sql, "m") == ONLY_KEPT
        wait_until(lambda: not node.sql(PENDING))
        assert find_traces(node.data_dir) == []
