"""`alluvium restore --object-store`: tiered files go into an object store, not onto the disk."""

import contextlib
import json
import os
import shutil
import subprocess
import tarfile
import time
import types

import pytest

from harness import ROOT
from harness.dev_cluster import DevCluster
from harness.ports import free_ports
from harness.server import Server
from lifecycle.test_backup import DAY_NS, back_up, run, start, wait_until, write
from lifecycle.test_erase import ERASE, KEPT, find_traces, lines, rows_per_device

OLD_BACKUPS = ROOT / "tests" / "fixtures" / "0.1" / "tier.tar.xz"
ROWS = "SELECT * FROM m ORDER BY time, device_id"
FILES = "SELECT tier, checksum FROM system.files ORDER BY 1, 2"
TIER_AFTER = "ALTER DATABASE \"default\" SET tier_after = '7d'"
OLD_LOCAL_FILES = "SELECT * FROM system.files WHERE tier = 'local' AND min_time < '2026-01-01'"


def make_source(directory, *flags):
    """Backs up a node that has tiered and local files."""
    store, target = directory / "store", directory / "target"
    node = Server(directory / "data", "--shards", 2, "--object-store", store.as_uri(), *flags)
    try:
        write(node, [lines("m", [0, 1_000, 2_000]), f"m,device_id={KEPT[0]} v=1"])
        node.sql(TIER_AFTER)
        node.sql("COMPACT")
        wait_until(lambda: not node.sql(OLD_LOCAL_FILES))
        backup = back_up(node.url, target.as_uri())
        rows, files = node.sql(ROWS), node.sql(FILES)
        node.sql(f"{ERASE} WAIT")
        back_up(node.url, target.as_uri())
    finally:
        node.kill()
    assert {file["tier"] for file in files} == {"local", "object_store"}
    return types.SimpleNamespace(store=store, target=target, id=backup, rows=rows, files=files)


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    return make_source(tmp_path_factory.mktemp("source"))


def restore_command(source, directory, store, target=None):
    """Returns the arguments that restore the first backup of `source` as it was."""
    return [
        *["restore", "--from", (target or source.target).as_uri(), "--backup", source.id],
        *["--data-dir", directory, "--object-store", store.as_uri(), "--without-later-erasures"],
    ]


@contextlib.contextmanager
def served(directory, url, *flags):
    node = Server(directory, "--object-store", url, *flags)
    try:
        yield node
    finally:
        node.kill()


def objects(store):
    return {path: path.stat().st_ino for path in store.rglob("*.parquet")}


@pytest.mark.parametrize("shared_with", ["store", "target"])
def test_tiered_files_are_restored_beside_other_objects(source, tmp_path, shared_with):
    store = getattr(source, shared_with)
    before = objects(store)
    result = run(*restore_command(source, tmp_path / "new", store))
    assert f"--object-store {store.as_uri()}" in result.stderr
    assert "no corruption found" in run("doctor", tmp_path / "new").stdout

    with served(tmp_path / "new", store.as_uri()) as node:
        assert (node.sql(FILES), node.sql(ROWS)) == (source.files, source.rows)
        # An erasure ends with a sweep of the entire store.
        write(node, ["t,device_id=nobody v=1"], db="other")
        node.sql("ERASE DEVICE 'nobody' WAIT", db="other")
        assert node.sql(ROWS) == source.rows
    assert before.items() < objects(store).items()
    assert "no corruption found" in run("doctor", tmp_path / "new").stdout
    run("backup", "--to", source.target.as_uri(), "--verify")


def write_fixture(tmp_path):
    """Makes OLD_BACKUPS, with a binary that can run at the cluster version of release 0.1."""
    source = make_source(tmp_path, "--max-cluster-version", 11)
    contents = {"id": source.id, "rows": source.rows, "files": source.files}
    (tmp_path / "contents.json").write_text(json.dumps(contents))
    with tarfile.open(OLD_BACKUPS, "w:xz") as archive:
        for name in ["target", "contents.json"]:
            archive.add(tmp_path / name, name)


def test_backup_of_an_old_cluster_version_is_split_by_tier_after(tmp_path):
    with tarfile.open(OLD_BACKUPS) as archive:
        archive.extractall(tmp_path, filter="data")
    contents = json.loads((tmp_path / "contents.json").read_text())
    source = types.SimpleNamespace(target=tmp_path / "target", **contents)
    run(*restore_command(source, tmp_path / "new", tmp_path / "cold"))
    tiered = [file for file in source.files if file["tier"] == "object_store"]
    assert len(objects(tmp_path / "cold")) == len(tiered)
    with served(tmp_path / "new", (tmp_path / "cold").as_uri()) as node:
        assert node.sql(ROWS) == source.rows


def test_node_starts_only_with_the_store_that_has_its_objects(source, tmp_path):
    store, moved = tmp_path / "cold", tmp_path / "moved"
    run(*restore_command(source, tmp_path / "new", store))
    serve = ["serve", "--data-dir", tmp_path / "new", "--listen", "127.0.0.1:0"]
    for url in ["", moved.as_uri(), source.store.as_uri()]:
        error = run(*serve, "--object-store", url, code=1).stderr
        assert f"start the node with --object-store {store.as_uri()}" in error

    store.rename(moved)
    with served(tmp_path / "new", moved.as_uri()) as node:
        assert node.sql(ROWS) == source.rows


@pytest.mark.slow
def test_later_erasure_leaves_the_restored_objects(source, tmp_path):
    store = tmp_path / "cold"
    run(*restore_command(source, tmp_path / "new", store)[:-1])
    assert find_traces(store)
    with served(tmp_path / "new", store.as_uri()) as node:
        assert rows_per_device(node.sql, "m").keys() == set(KEPT)
        wait_until(lambda: node.sql("SELECT state FROM system.erasures") == [{"state": "complete"}])
        assert find_traces(store) == find_traces(node.data_dir) == []


def test_killed_restore_keeps_its_cluster_id_and_its_objects(source, tmp_path):
    directory, store = tmp_path / "new", tmp_path / "cold"
    target = shutil.copytree(source.target, tmp_path / "target")
    command = restore_command(source, directory, store, target)
    tiered = [file["checksum"] for file in source.files if file["tier"] == "object_store"]
    *others, blocked = (next((target / "files").glob(f"{checksum}-*")) for checksum in tiered)

    # Opening a pipe blocks, so the restore cannot get past this object.
    blocked.unlink()
    os.mkfifo(blocked)
    process = start(*command)
    try:
        wait_until(lambda: len(objects(store)) == len(others))
    finally:
        process.kill()
        process.communicate()
    uploaded = objects(store)

    other_store = restore_command(source, directory, tmp_path / "other", target)
    assert f"--object-store {store.as_uri()}" in run(*other_store, code=1).stderr

    for file in [*others, blocked]:
        file.unlink()
    shutil.copy(source.target / "files" / blocked.name, blocked)
    run(*command)
    assert len(list(store.iterdir())) == 1 and uploaded.items() < objects(store).items()
    with served(directory, store.as_uri()) as node:
        assert node.sql(ROWS) == source.rows


def test_corrupt_file_of_the_backup_does_not_reach_the_store(source, tmp_path):
    target = shutil.copytree(source.target, tmp_path / "target")
    [victim] = (target / "files").glob(f"{source.files[-1]['checksum']}-*")
    victim.write_bytes(bytes(victim.stat().st_size))
    command = restore_command(source, tmp_path / "new", tmp_path / "cold", target)
    assert victim.name in run(*command, code=1).stderr
    assert all(path.read_bytes().startswith(b"PAR1") for path in objects(tmp_path / "cold"))


@pytest.mark.slow
@pytest.mark.serial
def test_restored_node_grows_into_a_cluster_that_shares_the_objects(source, tmp_path):
    store = tmp_path / "cold"
    run(*restore_command(source, tmp_path / "s1", store))
    uploaded = objects(store)
    addresses = [f"127.0.0.1:{port}" for port in free_ports(2)]
    with contextlib.ExitStack() as stack:
        nodes = []
        for name, address in zip(["s1", "s2"], addresses, strict=True):
            flags = ["--node-id", name, "--rpc-listen", address, "--join", ",".join(addresses)]
            nodes.append(stack.enter_context(served(tmp_path / name, store.as_uri(), *flags)))

        replicas = "SELECT replicas FROM system.shards"
        wait_until(lambda: any("s2" in (row["replicas"] or "") for row in nodes[1].sql(replicas)))
        wait_until(lambda: nodes[1].run("cluster", "status", "--url", nodes[1].url).returncode == 0)
        assert nodes[1].sql(ROWS) == source.rows
    assert objects(store) == uploaded


@contextlib.contextmanager
def small_disk(path, size):
    """Mounts a file system of `size` bytes."""
    path.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", path]).returncode:
        pytest.skip("needs the permission to mount a tmpfs")
    try:
        yield path
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


@pytest.mark.slow
@pytest.mark.serial
def test_tier_of_five_times_the_disk_is_restored_to_s3(s3, tmp_path, monkeypatch):
    disk_bytes = 64 << 20
    store, target = s3.url("history"), s3.url("backups")
    for name, value in s3.env.items():
        monkeypatch.setenv(name, value)
    digest = "SELECT count(*) AS n, max(s) AS top, sum(v * ascii(s)) AS total FROM m"
    digest += " GROUP BY device_id ORDER BY device_id"
    tiered = "SELECT DISTINCT checksum, bytes FROM system.files WHERE tier = 'object_store'"

    (tmp_path / "cluster").mkdir()
    (tmp_path / "cluster" / "alluvium.toml").write_text(f'object_store = "{store}"\n')
    flags = ["--ingest", 1, "--storage", 3, "--query", 1, "--shards", 2, "--replicas", 1]
    cluster = DevCluster(tmp_path / "cluster", *flags)
    try:
        # 112 requests of 3 MB that do not compress, in 28 periods that get separate files.
        for batch in range(112):
            first_ns = (batch // 4) * 40 * DAY_NS + batch * 1_000
            body = "\n".join(
                f'm,device_id=d{n % 8} v={n}i,s="{os.urandom(8_000).hex()}" {first_ns + n}'
                for n in range(384)
            )
            cluster.request_until(lambda a: a[0] == 204, "ingest-1", "/write?db=default", body)
            if batch % 4 == 3:
                cluster.sql("FLUSH")
        recent = f'm,device_id=d0 v=1i,s="local" {time.time_ns()}'
        cluster.request_until(lambda a: a[0] == 204, "ingest-1", "/write?db=default", recent)
        cluster.sql(TIER_AFTER)
        cluster.sql("FLUSH")
        deadline = time.monotonic() + 600
        while cluster.sql(OLD_LOCAL_FILES):
            assert time.monotonic() < deadline, "the files did not move"
            time.sleep(1)
        assert sum(file["bytes"] for file in cluster.sql(tiered)) >= 5 * disk_bytes
        expected = cluster.sql(digest)
        back_up(cluster.url("query-1"), target)
    finally:
        cluster.terminate()
    # The restored node must not depend on the objects of the original.
    s3.filesystem.delete_dir_contents(f"{s3.bucket}/history")

    with small_disk(tmp_path / "disk", disk_bytes) as disk:
        restore = ["restore", "--from", target, "--data-dir", disk / "data"]
        error = run(*restore, code=1).stderr
        assert "not enough disk space" in error and "--object-store" in error
        assert not list(disk.rglob("*.parquet"))

        run(*restore, "--object-store", store)
        assert "no corruption found" in run("doctor", disk / "data").stdout
        with served(disk / "data", store, "--object-cache-bytes", "4MiB") as node:
            assert node.sql(digest) == expected
            write(node, ['m,device_id=d0 v=1i,s="new"'])
            run("cluster", "status", "--url", node.url)
