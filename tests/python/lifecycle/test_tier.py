"""Tests the object-store tier with a directory, and in the slow suite with a real S3 server.

DuckDB is the oracle: it reads the objects in place and must find each written row once.
"""

import contextlib
import os
import random
import shutil
import time

import duckdb
import pyarrow.fs
import pytest

from harness import wait_until
from harness.dev_cluster import DevCluster
from harness.s3 import connect_duckdb
from harness.server import Server

DAY_S = 86_400
TODAY_S = int(time.time()) // DAY_S * DAY_S
SUMS = "SELECT count(*) AS n, sum(v) AS total FROM m"
RECENT_SUMS = f"{SUMS} WHERE time > now() - INTERVAL '3 days'"
LOCAL_OLD_FILES = (
    "SELECT count(*) AS n FROM system.files "
    "WHERE tier = 'local' AND min_time < now() - INTERVAL '9 days'"
)


def readings(days_ago, devices=20, per_device=10, offset=0):
    """Returns {(device, time in seconds): value} for one day."""
    start = TODAY_S - days_ago * DAY_S + offset
    rng = random.Random(start)
    keys = ((f"d{d:04}", start + 10 * i) for d in range(devices) for i in range(per_device))
    return {key: rng.randrange(10**9) for key in keys}


def lines(rows):
    return "\n".join(f"m,device_id={device} v={v}i {at}" for (device, at), v in rows.items())


def sums(rows):
    return [{"n": len(rows), "total": sum(rows.values())}]


def write(server, db, rows):
    status, _, body = server.request("/write", lines(rows), db=db, precision="s")
    assert status == 204, body


def metric(server, name):
    samples = (line.split() for line in server.request("/metrics")[2].decode().splitlines())
    return next(float(sample[1]) for sample in samples if sample[0] == name)


class Store:
    """The objects below one directory or S3 prefix."""

    def __init__(self, filesystem, root):
        self.filesystem, self.root = filesystem, str(root)

    def objects(self, db):
        """Returns the paths of a database's objects, relative to the root."""
        selector = pyarrow.fs.FileSelector(self.root, recursive=True, allow_not_found=True)
        files = (info for info in self.filesystem.get_file_info(selector) if info.is_file)
        paths = (info.path.removeprefix(self.root + "/") for info in files)
        return sorted(path for path in paths if path.split("/")[1] == db)

    def rows(self, db):
        """Returns the rows that DuckDB finds in a database's objects, in the form of `readings`."""
        connection, scheme = duckdb.connect(), ""
        if isinstance(self.filesystem, pyarrow.fs.S3FileSystem):
            connection, scheme = connect_duckdb(self.filesystem), "s3://"
        paths = [f"{scheme}{self.root}/{path}" for path in self.objects(db)]
        query = "SELECT device_id, epoch(time)::BIGINT, v FROM read_parquet(?)"
        found = connection.execute(query, [paths]).fetchall()
        rows = {(device, at): v for device, at, v in found}
        assert len(rows) == len(found), "a row is stored twice"
        return rows


def tiered_paths(sql):
    query = "SELECT DISTINCT path FROM system.files WHERE tier = 'object_store' AND database = 'd'"
    return sorted(row["path"] for row in sql(query))


@contextlib.contextmanager
def node(directory, url, *arguments):
    """Runs a node whose database `d` moves days after a week."""
    server = Server(directory / "data", "--shards", 2, "--object-store", url, *arguments)
    try:
        server.sql("CREATE DATABASE d")
        server.sql("ALTER DATABASE d SET tier_after = '7d'")
        yield server
        assert server.stop() == 0, "".join(server.output)
    finally:
        server.kill()


@pytest.fixture
def store(tmp_path):
    return Store(pyarrow.fs.LocalFileSystem(), tmp_path / "cold")


@pytest.fixture
def tiered(request, tmp_path, store):
    with node(tmp_path, f"file://{store.root}", *getattr(request, "param", ())) as server:
        yield server


def check_lifecycle(server, store):
    """Moves days, adds late rows, overwrites, deletes and erases."""
    old, recent = readings(10) | readings(11) | readings(30), readings(1)
    write(server, "d", old | recent)
    server.sql("COMPACT")
    assert server.sql(LOCAL_OLD_FILES) == [{"n": 0}], "".join(server.output)
    assert store.objects("d") == tiered_paths(server.sql)
    assert store.rows("d") == old
    local = [str(path) for path in server.data_dir.rglob("*.parquet")]
    assert duckdb.read_parquet(local).count("*").fetchall() == [(len(recent),)]

    # Late rows move by themselves, without a rewrite of their day.
    before, late = store.objects("d"), readings(10, per_device=1, offset=5)
    write(server, "d", late)
    server.sql("FLUSH")
    wait_until("the late rows have moved", lambda: server.sql(LOCAL_OLD_FILES) == [{"n": 0}])
    assert set(before) < set(store.objects("d"))
    old |= late

    overwrites = dict.fromkeys(readings(11, per_device=2), 7)
    write(server, "d", overwrites)
    server.sql("DELETE FROM m WHERE device_id = 'd0003' PURGE", db="d")
    old = {key: v for key, v in (old | overwrites).items() if key[0] != "d0003"}
    recent = {key: v for key, v in recent.items() if key[0] != "d0003"}
    server.kill()
    server.start()
    assert server.sql(SUMS, db="d") == sums(old | recent)
    server.sql("COMPACT")
    wait_until(
        "replaced objects are deleted", lambda: store.objects("d") == tiered_paths(server.sql)
    )
    assert store.rows("d") == old

    server.sql("ERASE DEVICE 'd0005' WAIT", db="d")
    wait_until("the rewritten days have moved", lambda: server.sql(LOCAL_OLD_FILES) == [{"n": 0}])
    assert store.rows("d") == {key: v for key, v in old.items() if key[0] != "d0005"}


def check_outage(server, outage):
    """Only the query on old days may fail while the context manager `outage` is active."""
    old, recent = readings(20), readings(1, offset=1)
    write(server, "d", old | recent)
    server.sql("COMPACT")
    server.kill()
    with outage:
        server.start()
        status, headers, body = server.request("/sql", SUMS, db="d")
        assert (status, "Retry-After" in headers) == (503, True), body
        assert b"object store unavailable" in body
        late, more = readings(21), readings(1, offset=2)
        write(server, "d", late | more)
        server.sql("FLUSH")
        assert server.sql(RECENT_SUMS, db="d") == sums(recent | more)
        assert server.sql(LOCAL_OLD_FILES) != [{"n": 0}]
        assert server.sql("SELECT count(stopped) AS n FROM system.shards") == [{"n": 0}]
    assert server.sql(SUMS, db="d") == sums(old | recent | late | more)
    server.sql("COMPACT")
    assert server.sql(LOCAL_OLD_FILES) == [{"n": 0}]


@contextlib.contextmanager
def unmounted(directory):
    shutil.move(directory, f"{directory}-away")
    yield
    with pytest.raises(FileNotFoundError):
        shutil.rmtree(directory)
    shutil.move(f"{directory}-away", directory)


def test_old_days_move_to_a_directory_that_duckdb_reads(tiered, store):
    check_lifecycle(tiered, store)


def test_outage_fails_only_queries_on_old_days(tiered, store):
    check_outage(tiered, unmounted(store.root))


def test_column_is_widened_during_an_outage(tiered, store):
    write(tiered, "d", readings(20))
    tiered.sql("COMPACT")
    assert tiered_paths(tiered.sql)
    tiered.kill()
    with unmounted(store.root):
        tiered.start()
        status, _, body = tiered.request("/write", "m,device_id=d0000 v=1.5", db="d")
        assert status == 204, body


def test_deleting_a_series_evicts_only_it_from_latest(tiered):
    write(tiered, "d", readings(20))
    tiered.sql("FLUSH")
    tiered.sql("DELETE FROM m WHERE device_id = 'd0000' PURGE", db="d")
    latest = tiered.sql("SELECT device_id FROM latest(m) ORDER BY 1", db="d")
    assert [row["device_id"] for row in latest] == [f"d{d:04}" for d in range(1, 20)]


def test_tier_after_needs_an_object_store(server):
    server.sql("CREATE DATABASE d")
    status, _, body = server.request("/sql", "ALTER DATABASE d SET tier_after = '7d'")
    assert status == 400 and b"--object-store" in body


@pytest.mark.slow
def test_days_move_once_the_setting_makes_them_due(tiered, store):
    tiered.sql("ALTER DATABASE d SET tier_after = none")
    rows = readings(10)
    write(tiered, "d", rows)
    tiered.sql("COMPACT")
    assert store.objects("d") == []
    tiered.sql("ALTER DATABASE d SET tier_after = '7d'")
    wait_until("the day has moved", lambda: tiered.sql(LOCAL_OLD_FILES) == [{"n": 0}])
    assert store.rows("d") == rows


@pytest.mark.slow
@pytest.mark.parametrize("tiered", [("--page-cache-bytes", 0)], indirect=True)
def test_corrupt_object_is_an_error_but_a_corrupt_cache_is_not(tiered, store, tmp_path):
    def corrupt(path):
        path.write_bytes(bytes(byte ^ 1 for byte in path.read_bytes()))

    rows = readings(10)
    write(tiered, "d", rows)
    tiered.sql("COMPACT")
    assert tiered.sql(SUMS, db="d") == sums(rows)
    cached = list((tiered.data_dir / "object-cache").iterdir())
    assert cached
    for path in cached:
        corrupt(path)
    assert tiered.sql(SUMS, db="d") == sums(rows)

    name = store.objects("d")[0]
    corrupt(tmp_path / "cold" / name)
    tiered.kill()
    tiered.start()
    status, _, body = tiered.request("/sql", SUMS, db="d")
    assert status >= 500 and name.encode() in body


@pytest.mark.slow
def test_one_device_fetches_a_tenth_of_its_day_and_the_cache_is_bounded(tmp_path, store):
    limit = 512 << 10
    caches = ["--object-cache-bytes", limit, "--page-cache-bytes", 0]
    with node(tmp_path, f"file://{store.root}", *caches) as server:
        rows = readings(10, devices=400, per_device=1_000)
        write(server, "d", rows)
        server.sql("COMPACT")
        day_bytes = server.sql("SELECT sum(bytes) AS n FROM system.files")[0]["n"]

        def fetched_bytes(query, expected):
            before = metric(server, "alluvium_tier_fetched_bytes_total")
            assert server.sql(query, db="d") == sums(expected)
            return metric(server, "alluvium_tier_fetched_bytes_total") - before

        query = f"{SUMS} WHERE device_id = 'd0007'"
        device = {key: v for key, v in rows.items() if key[0] == "d0007"}
        assert 0 < fetched_bytes(query, device) <= day_bytes / 10
        assert fetched_bytes(query, device) == 0
        assert fetched_bytes(SUMS, rows) > limit
        cached = (server.data_dir / "object-cache").iterdir()
        assert 0 < sum(path.stat().st_size for path in cached) <= limit


@pytest.mark.slow
def test_kill_during_uploads_loses_nothing_and_leaves_no_garbage(tiered, store):
    rows = {}
    for attempt in range(8):
        days = [readings(10 + day, offset=attempt) for day in range(20)]
        for day in days:
            write(tiered, "d", day)
            rows |= day
        uploaded = metric(tiered, "alluvium_tier_uploaded_bytes_total")
        tiered.sql("FLUSH")
        wait_until(
            "uploads run", lambda: metric(tiered, "alluvium_tier_uploaded_bytes_total") > uploaded
        )
        tiered.kill()
        tiered.start()
        assert tiered.sql(SUMS, db="d") == sums(rows)
    tiered.sql("COMPACT")
    wait_until("garbage is deleted", lambda: store.objects("d") == tiered_paths(tiered.sql))
    assert store.rows("d") == rows


def has_local_parquet(directory):
    """Unlike `Path.rglob`, this tolerates directories that a node removes meanwhile."""
    return any(name.endswith(".parquet") for _, _, names in os.walk(directory) for name in names)


@pytest.mark.slow
@pytest.mark.serial
def test_replicas_and_the_halves_of_a_split_share_objects(tmp_path, store):
    (tmp_path / "c").mkdir()
    (tmp_path / "c" / "alluvium.toml").write_text(f'object_store = "file://{store.root}"\n')
    cluster = DevCluster(tmp_path / "c", "--ingest", 1, "--query", 2, "--shards", 1)

    def write_and_compact(rows):
        path = "/write?db=d&precision=s"
        cluster.request_until(lambda response: response[0] == 204, "ingest-1", path, lines(rows))
        cluster.sql("COMPACT", db="d")
        # If the leader changes during COMPACT, the next one uploads the file.
        cluster.wait("no replica has a copy", lambda: not has_local_parquet(cluster.directory))
        cluster.wait("garbage is deleted", lambda: store.objects("d") == tiered_paths(cluster.sql))

    try:
        cluster.sql("CREATE DATABASE d WITH (tier_after = '7d')")
        rows = readings(10) | readings(11)
        write_and_compact(rows)
        assert store.rows("d") == rows

        # One half rewrites its share of a day, which the other half must still be able to read.
        shared = store.objects("d")
        cluster.run_cluster_command("split", "0", "--wait")
        overwrite = {("d0000", TODAY_S - 10 * DAY_S): 7}
        write_and_compact(overwrite)
        assert set(shared) < set(store.objects("d"))
        rows |= overwrite
        for storage in cluster.nodes_with_role("storage"):
            cluster.kill_all([storage])
            assert cluster.sql(SUMS, db="d") == sums(rows)
            cluster.restart(storage)

        # The shared object goes once both halves have rewritten it.
        overwrites = dict.fromkeys(readings(10), 8)
        write_and_compact(overwrites)
        assert store.rows("d") == rows | overwrites
        assert cluster.find_errors() == []
    finally:
        cluster.terminate()


@pytest.fixture
def s3_node(tmp_path, s3, monkeypatch):
    for name, value in s3.env.items():
        monkeypatch.setenv(name, value)
    with node(tmp_path, s3.url(tmp_path.name)) as server:
        yield server, Store(s3.filesystem, f"{s3.bucket}/{tmp_path.name}")


@pytest.mark.slow
def test_old_days_move_to_s3_where_duckdb_reads_them(s3_node):
    check_lifecycle(*s3_node)


@pytest.mark.slow
def test_large_file_is_uploaded_to_s3_in_parts(s3_node):
    server, store = s3_node
    rng, start = random.Random(1), TODAY_S - 10 * DAY_S
    for batch in range(10):
        body = "\n".join(
            f'm,device_id=d v=1i,text="{rng.randbytes(10_000).hex()}" {start + 100 * batch + i}'
            for i in range(100)
        )
        assert server.request("/write", body, db="d", precision="s")[0] == 204
    server.sql("COMPACT")
    [file] = server.sql("SELECT tier, bytes FROM system.files")
    assert file["tier"] == "object_store" and file["bytes"] > 8 << 20
    assert len(store.rows("d")) == 1_000
    assert server.sql("SELECT sum(length(text)) AS n FROM m", db="d") == [{"n": 20_000_000}]


@pytest.mark.slow
def test_unresponsive_s3_fails_only_queries_on_old_days(s3_node, s3):
    check_outage(s3_node[0], s3.paused())
