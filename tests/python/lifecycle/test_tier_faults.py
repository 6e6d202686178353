"""Tests lost objects, and copies of a data directory that share an object store."""

import concurrent.futures
import contextlib
import fcntl
import json
import pathlib
import shutil
import signal
import subprocess

import pyarrow.fs
import pytest

from harness import BINARY, TIMEOUT_S, wait_until
from harness.dev_cluster import DevCluster
from harness.server import Server
from lifecycle.test_tier import (
    DAY_S,
    LOCAL_OLD_FILES,
    SUMS,
    TODAY_S,
    Store,
    lines,
    metric,
    node,
    readings,
    sums,
    tiered_paths,
    unmounted,
    write,
)

CONFLICT = "alluvium_tier_conflict"
LOST = "alluvium_tier_lost_objects"
TAKEOVER = ("cluster", "recover", "--accept-loss", "object-store")
PENDING_ERASURES = "SELECT count(*) AS n FROM system.erasures WHERE completed_at IS NULL"


@pytest.fixture
def store(tmp_path):
    return Store(pyarrow.fs.LocalFileSystem(), tmp_path / "cold")


@pytest.fixture
def original(tmp_path, store):
    with node(tmp_path, f"file://{store.root}", "--erasure-deadline", "0s") as server:
        yield server


def run(*arguments):
    command = [BINARY, *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)


def move(server, rows):
    """Writes `rows`, waits until they are in the store, and returns them."""
    write(server, "d", rows)
    server.sql("COMPACT")
    wait_until("the days have moved", lambda: server.sql(LOCAL_OLD_FILES) == [{"n": 0}])
    return rows


def health(server):
    return json.loads(server.request("/cluster/v1/status")[2])["health"]


def is_healthy(server):
    return run("cluster", "status", "--url", server.url).returncode == 0


def has_logged(server, text):
    return any(text in line for line in list(server.output))


def day_range(days_ago):
    start = TODAY_S - days_ago * DAY_S
    return f"time >= to_timestamp({start}) AND time < to_timestamp({start + DAY_S})"


def object_of(sql, days_ago, table="m"):
    """Returns the path of an object with rows of one day, relative to the store."""
    day = day_range(days_ago).replace("time ", "min_time ")
    files = f"""system.files WHERE tier = 'object_store' AND "table" = '{table}' AND {day}"""
    return sql(f"SELECT min(path) AS path FROM {files}")[0]["path"]


def remedy(lost_object):
    return lost_object["remedy"].partition("accept the loss with: ")[2]


def restart(server):
    """Empties the caches, and starts an audit."""
    server.kill()
    server.start()


def copy_of(server, name="copy"):
    """Copies the data directory as a snapshot of its volume would."""
    target = server.data_dir.with_name(name)
    server.process.send_signal(signal.SIGSTOP)
    shutil.copytree(server.data_dir, target)
    server.process.send_signal(signal.SIGCONT)
    return target


@contextlib.contextmanager
def started(directory, url):
    server = Server(directory, "--object-store", url, "--erasure-deadline", "0s")
    try:
        yield server
    finally:
        server.kill()


def wait_for_conflict(server):
    wait_until("the conflict is reported", lambda: metric(server, CONFLICT) == 1)


@pytest.mark.parametrize(
    ("has_uploaded", "keeps_running"),
    [
        (True, False),
        pytest.param(True, True, marks=pytest.mark.slow),
        pytest.param(False, False, marks=pytest.mark.slow),
        pytest.param(False, True, marks=pytest.mark.slow),
    ],
)
def test_old_copy_leaves_the_store_alone(original, store, has_uploaded, keeps_running):
    shared = move(original, readings(10) | readings(11) if has_uploaded else readings(1))
    directory = copy_of(original)
    rows = shared | move(original, readings(12))
    if not keeps_running:
        original.kill()
    objects = store.objects("d")

    with started(directory, f"file://{store.root}") as copy:
        wait_for_conflict(copy)
        assert copy.sql(SUMS, db="d") == sums(shared)
        status = run("cluster", "status", "--url", copy.url)
        assert status.returncode == 1 and " ".join(TAKEOVER) in status.stderr
        assert has_logged(copy, "object store conflict")

        # The copy overtakes the original's log, and releases the objects that both reference.
        for offset in range(30):
            write(copy, "d", readings(13, per_device=1, offset=offset))
        copy.sql("DELETE FROM m WHERE device_id = 'd0003' PURGE", db="d")
        copy.sql("COMPACT")
        assert copy.sql(LOCAL_OLD_FILES) != [{"n": 0}]
        copy.sql("ALTER DATABASE d SET retention = '1d' PURGE")
        copy.sql("ERASE DEVICE 'd0005'", db="d")
        copy.sql("DROP TABLE m PURGE", db="d")
        copy.output.clear()
        wait_until("a sweep is refused", lambda: has_logged(copy, "failed to delete unreferenced"))
        assert copy.sql(PENDING_ERASURES) == [{"n": 1}]

    doctor = run("doctor", directory)
    assert doctor.returncode == 1 and "object store conflict" in doctor.stdout
    assert store.objects("d") == objects

    if not keeps_running:
        assert run("doctor", original.data_dir).returncode == 0
        original.start()
    rows |= move(original, readings(14))
    assert original.sql(SUMS, db="d") == sums(rows)
    assert is_healthy(original)


@pytest.mark.slow
def test_original_that_only_took_writes_is_ahead_once_it_stops(original, store):
    move(original, readings(10))
    directory = copy_of(original)
    write(original, "d", readings(1))
    assert original.stop() == 0

    with started(directory, f"file://{store.root}") as copy:
        wait_for_conflict(copy)
    original.start()
    move(original, readings(11))


@pytest.mark.slow
def test_fresh_copy_beside_the_original_stops_both_until_one_is_chosen(original, store):
    rows = move(original, readings(10))
    objects = store.objects("d")

    with started(copy_of(original), f"file://{store.root}") as copy:
        copy.sql("DELETE FROM m PURGE", db="d")
        copy.sql("COMPACT")
        wait_for_conflict(copy)
        wait_for_conflict(original)
    assert store.objects("d") == objects

    assert run(*TAKEOVER, "--url", original.url).returncode == 0
    rows |= move(original, readings(11))
    assert store.rows("d") == rows
    assert is_healthy(original)


def test_copy_of_a_stopped_node_deletes_objects_only_once_the_original_is_gone(original, store):
    move(original, readings(10))
    assert original.stop() == 0
    objects = store.objects("d")

    with started(copy_of(original), f"file://{store.root}") as copy:
        copy.sql("DROP TABLE m PURGE", db="d")
        wait_until("a sweep is refused", lambda: has_logged(copy, f"copy of {original.data_dir}"))
        assert objects and store.objects("d") == objects

        original.data_dir.rename(original.data_dir.with_name("retired"))
        wait_until("the objects are deleted", lambda: not store.objects("d"))


@pytest.mark.slow
def test_old_copy_takes_over_on_request(original, store):
    rows = move(original, readings(10))
    assert "no conflict" in run(*TAKEOVER, "--url", original.url).stdout
    directory = copy_of(original)
    move(original, readings(11))
    original.kill()

    with started(directory, f"file://{store.root}") as copy:
        wait_for_conflict(copy)
        assert "took over" in run(*TAKEOVER, "--url", copy.url).stdout
        assert is_healthy(copy)
        rows |= move(copy, readings(12))
        wait_until("garbage is deleted", lambda: store.objects("d") == tiered_paths(copy.sql))

        original.start()
        wait_for_conflict(original)
        rows |= move(copy, readings(13))
        assert store.rows("d") == rows
        assert is_healthy(copy)


@pytest.mark.slow
def test_restored_backup_shares_the_url_without_a_conflict(original, store, tmp_path):
    rows = move(original, readings(10))
    backups = f"file://{tmp_path}/backups"
    assert run("backup", "--url", original.url, "--to", backups).returncode == 0
    rows |= move(original, readings(11))
    assert run("restore", "--from", backups, "--data-dir", tmp_path / "restored").returncode == 0

    with started(tmp_path / "restored", f"file://{store.root}") as restored:
        move(restored, readings(12))
        restored.sql("ERASE DEVICE 'd0001' WAIT", db="d")
        assert is_healthy(restored)
    restart(original)
    assert original.sql(SUMS, db="d") == sums(rows)
    assert is_healthy(original)


@pytest.mark.slow
def test_crash_during_a_claim_is_no_conflict(original, store, tmp_path):
    rows = move(original, readings(10))
    [claims] = (tmp_path / "cold").glob("*/.claims")

    # The metadata is then ahead of the store, as after a crash before the write of a claim.
    shutil.copytree(claims, tmp_path / "claims")
    rows |= move(original, readings(11))
    original.kill()
    shutil.rmtree(claims)
    shutil.copytree(tmp_path / "claims", claims)

    for attempt in range(8):
        original.start()
        before = set(claims.iterdir())
        late = readings(12, offset=attempt)
        write(original, "d", late)
        rows |= late
        original.sql("FLUSH")
        wait_until("a claim is written", lambda: set(claims.iterdir()) != before)
        original.kill()
        assert not has_logged(original, "conflict")

    original.start()
    move(original, readings(1))
    wait_until("garbage is deleted", lambda: store.objects("d") == tiered_paths(original.sql))
    assert original.sql(SUMS, db="d") == sums(rows | readings(1))
    assert is_healthy(original)


@pytest.mark.slow
def test_dropped_tables_keep_their_objects_and_still_move(original, store):
    rows = move(original, readings(10))
    late = readings(11)
    write(original, "d", late)
    original.sql("DROP DATABASE d")

    restart(original)
    original.sql("COMPACT")
    # An erasure ends with a sweep of the entire store.
    original.sql("CREATE DATABASE other")
    original.sql("ERASE DEVICE 'nobody' WAIT", db="other")
    assert store.rows("d") == rows | late

    original.sql("UNDROP DATABASE d")
    assert original.sql(SUMS, db="d") == sums(rows | late)


def check_loss(server, store, damage, tmp_path):
    """Damages one object, checks the reports, and accepts the loss."""
    kept = readings(11) | readings(1)
    move(server, readings(10) | kept)
    name = object_of(server.sql, 10)
    damage(f"{store.root}/{name}")

    wait_until("the loss is reported", lambda: metric(server, LOST) == 1)
    [lost] = health(server)["lost_objects"]
    assert lost["object"].endswith(name) and lost["table"] == "d.m"
    status = run("cluster", "status", "--url", server.url)
    assert status.returncode == 1 and name in status.stderr and remedy(lost) in status.stderr

    server.kill()
    doctor = run("doctor", server.data_dir)
    assert doctor.returncode == 1 and name in doctor.stdout and remedy(lost) in doctor.stdout
    server.start()

    for statement in (SUMS, "DELETE FROM m WHERE v >= 0"):
        code, _, body = server.request("/sql", statement, db="d")
        assert code == 500 and name.encode() in body and b"accept the loss" in body
    assert server.sql(f"{SUMS} WHERE {day_range(11)}", db="d") == sums(readings(11))

    backup = ("backup", "--url", server.url, "--to", f"file://{tmp_path}/backups")
    failed = run(*backup)
    assert failed.returncode != 0 and name in failed.stderr and "retrying" not in failed.stderr

    # Late rows and an erasure both need the object to be rewritten.
    write(server, "d", readings(10, per_device=1, offset=5))
    code, _, body = server.request("/sql", "COMPACT")
    assert code == 500 and name.encode() in body
    devices = ", ".join(f"'d{device:04}'" for device in range(10))
    server.sql(f"ERASE DEVICE {devices}", db="d")
    wait_until("the erasure names the object", lambda: has_logged(server, "erasure is delayed"))
    kept = {key: v for key, v in kept.items() if key[0] >= "d0010"}

    server.sql(f"DELETE FROM m WHERE {day_range(10)}", db="d")
    assert server.sql(SUMS, db="d") == sums(kept)
    assert is_healthy(server) and metric(server, LOST) == 0
    done = run(*backup)
    assert done.returncode == 0, done.stderr
    wait_until("the erasure is complete", lambda: server.sql(PENDING_ERASURES) == [{"n": 0}])
    server.sql("COMPACT")

    assert server.stop() == 0
    assert run("doctor", server.data_dir).returncode == 0
    server.start()


def truncate(store):
    def damage(path):
        with store.filesystem.open_input_file(path) as file:
            start = file.read(100)
        with store.filesystem.open_output_stream(path) as file:
            file.write(start)

    return damage


@pytest.mark.slow
def test_lost_object_is_reported_until_its_day_is_deleted(original, store, tmp_path):
    check_loss(original, store, store.filesystem.delete_file, tmp_path)


@pytest.mark.slow
def test_truncated_object_is_lost(original, store, tmp_path):
    check_loss(original, store, truncate(store), tmp_path)


@pytest.fixture
def s3_original(tmp_path, s3, monkeypatch):
    for name, value in s3.env.items():
        monkeypatch.setenv(name, value)
    with node(tmp_path, s3.url(tmp_path.name), "--erasure-deadline", "0s") as server:
        yield server, Store(s3.filesystem, f"{s3.bucket}/{tmp_path.name}")


@pytest.mark.slow
@pytest.mark.parametrize("is_truncated", [False, True])
def test_object_is_lost_from_s3(s3_original, tmp_path, is_truncated):
    server, store = s3_original
    damage = truncate(store) if is_truncated else store.filesystem.delete_file
    check_loss(server, store, damage, tmp_path)


@pytest.mark.slow
def test_old_copy_leaves_s3_alone(s3_original, s3, tmp_path):
    original, store = s3_original
    rows = move(original, readings(10))
    directory = copy_of(original)
    rows |= move(original, readings(11))

    with started(directory, s3.url(tmp_path.name)) as copy:
        wait_for_conflict(copy)
        copy.sql("DELETE FROM m PURGE", db="d")
        copy.sql("COMPACT")
    assert store.rows("d") == rows
    assert is_healthy(original)


def lose(server, tmp_path, days_ago, table="m"):
    """Removes an object, and returns its description once it is reported."""
    (tmp_path / "cold" / object_of(server.sql, days_ago, table)).unlink()
    restart(server)
    wait_until("the loss is reported", lambda: metric(server, LOST) == 1)
    return health(server)["lost_objects"][0]


def test_printed_statement_accepts_the_loss_and_counts_the_rows(original, tmp_path):
    move(original, readings(10) | readings(11))
    lost = lose(original, tmp_path, 10)
    [count] = original.sql(remedy(lost))
    assert list(count.values()) == [len(readings(10))]
    assert original.sql(SUMS, db="d") == sums(readings(11))
    assert is_healthy(original)


@pytest.mark.slow
def test_object_of_many_days_is_given_up_day_by_day(original, tmp_path):
    days = [*range(20, 25), *range(26, 31)]
    move(original, {key: v for day in days for key, v in readings(day).items()})
    first_day = original.sql("SELECT min(min_time) AS at FROM system.files")
    assert original.sql("SELECT max(min_time) AS at FROM system.files") == first_day
    lost = lose(original, tmp_path, 30)
    assert remedy(lost).count("time >=") == 2, "the day without rows is spared"

    for day in days:
        assert metric(original, LOST) == 1
        original.sql(f"DELETE FROM m WHERE {day_range(day)}", db="d")
        assert original.sql(f"SELECT v FROM m WHERE {day_range(day)}", db="d") == []
    assert metric(original, LOST) == 0
    original.sql("COMPACT")
    assert tiered_paths(original.sql) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    "statement", ["DROP TABLE m", "DROP DATABASE d", "ALTER TABLE m SET retention = '5d'"]
)
def test_purge_accepts_the_loss(original, tmp_path, statement):
    move(original, readings(10))
    lose(original, tmp_path, 10)
    original.sql(statement, db="d")
    assert metric(original, LOST) == 1, "the statement can still be undone"

    [dropped] = original.sql("SELECT id FROM system.dropped")
    original.sql(f"PURGE DROPPED {dropped['id']}")
    wait_until("the report ends", lambda: metric(original, LOST) == 0)
    done = run("backup", "--url", original.url, "--to", f"file://{tmp_path}/backups")
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_rows_that_retention_hides_can_be_given_up(original, tmp_path):
    move(original, readings(10) | readings(11))
    lost = lose(original, tmp_path, 10)
    original.sql("ALTER TABLE m SET retention = '5d'", db="d")
    original.sql(remedy(lost))
    assert metric(original, LOST) == 0


@pytest.mark.slow
def test_views_recover_from_lost_objects(original, tmp_path):
    view_sums = "SELECT sum(n) AS n, sum(total) AS total FROM hourly"
    rows = move(original, readings(11))
    move(original, readings(10))
    original.sql(
        "CREATE MATERIALIZED VIEW hourly AS SELECT time_bucket('1h', time) AS time, device_id, "
        "count(*) AS n, sum(v) AS total FROM m GROUP BY 1, 2",
        db="d",
    )
    move(original, readings(10, per_device=1, offset=5))

    lost = lose(original, tmp_path, 10)
    write(original, "d", readings(10, per_device=1, offset=6))
    assert original.request("/sql", "COMPACT")[0] == 500
    original.sql(remedy(lost))
    original.sql("COMPACT")
    assert original.sql(view_sums, db="d") == sums(rows)

    # The state is computed again from the table.
    lost = lose(original, tmp_path, 11, "hourly")
    assert lost["table"] == "d.hourly"
    original.sql(remedy(lost))
    assert original.sql(view_sums, db="d") == sums(rows)
    original.sql("COMPACT")
    assert original.sql(view_sums, db="d") == sums(rows)
    assert is_healthy(original)


@pytest.mark.slow
def test_report_ends_when_a_corrupt_or_missing_object_is_put_back(original, tmp_path):
    rows = move(original, readings(10))
    path = tmp_path / "cold" / object_of(original.sql, 10)
    intact = path.read_bytes()

    path.write_bytes(bytes(byte ^ 1 for byte in intact))
    original.kill()
    assert path.name in run("doctor", original.data_dir).stdout
    original.start()
    assert original.request("/sql", SUMS, db="d")[0] == 500
    assert metric(original, LOST) == 1

    path.unlink()
    wait_until("it is missing", lambda: "missing" in health(original)["lost_objects"][0]["reason"])
    path.write_bytes(intact)
    assert original.sql(SUMS, db="d") == sums(rows)
    wait_until("the report ends", lambda: metric(original, LOST) == 0)


def test_outage_is_not_a_loss(original, store):
    move(original, readings(10))
    original.kill()
    with unmounted(store.root):
        doctor = run("doctor", original.data_dir)
        assert doctor.returncode == 0 and "was not checked" in doctor.stdout
        original.start()
        assert original.request("/sql", SUMS, db="d")[0] == 503
        # Without the field, the manifest would suffice to count and delete the rows.
        delete = f"DELETE FROM m WHERE {day_range(10)} AND v >= 0"
        assert original.request("/sql", delete, db="d")[0] == 503
        assert is_healthy(original)


def test_day_that_is_deleted_during_an_outage_stays_deleted(original, store):
    move(original, readings(10))
    expected = original.sql(f"{SUMS} WHERE NOT ({day_range(10)})", "d")
    assert original.sql(SUMS, "d") != expected
    original.kill()
    with unmounted(store.root):
        original.start()
        delete = f"DELETE FROM m WHERE {day_range(10)}"
        assert original.request("/sql", delete, db="d")[0] == 503, "the rows cannot be saved"
        original.sql(f"{delete} PURGE", "d")

    assert original.sql(SUMS, "d") == expected
    original.kill()
    original.start()
    assert original.sql(SUMS, "d") == expected


class TieredCluster(DevCluster):
    def __init__(self, directory, store):
        directory.mkdir(exist_ok=True)
        (directory / "alluvium.toml").write_text(f'object_store = "file://{store.root}"\n')
        super().__init__(directory, "--ingest", 1, "--query", 2, "--shards", 1)
        self.storage = self.nodes_with_role("storage")

    def move(self, rows):
        path = "/write?db=d&precision=s"
        self.request_until(lambda response: response[0] == 204, "ingest-1", path, lines(rows))
        self.sql("COMPACT", db="d")
        self.wait("the days have moved", lambda: self.sql(LOCAL_OLD_FILES) == [{"n": 0}])
        return rows

    def health(self):
        return self.status()["health"]


@pytest.mark.slow
@pytest.mark.serial
def test_cluster_that_is_rolled_back_reports_the_conflict(tmp_path, store):
    directory = tmp_path / "c"
    cluster = TieredCluster(directory, store)
    try:
        cluster.sql("CREATE DATABASE d WITH (tier_after = '7d')")
        rows = cluster.move(readings(10))
        cluster.stop()
        shutil.copytree(directory, tmp_path / "snapshot")

        # Changes of leader are no conflict.
        cluster = TieredCluster(directory, store)
        for day, storage in enumerate(cluster.storage, start=11):
            cluster.kill_all([storage])
            cluster.move(readings(day))
            cluster.restart(storage)
        assert cluster.find_errors() == []
        cluster.stop()
        objects = store.objects("d")

        shutil.rmtree(directory)
        shutil.move(tmp_path / "snapshot", directory)
        cluster = TieredCluster(directory, store)
        cluster.wait("the conflict is reported", lambda: cluster.health()["object_store_conflict"])
        cluster.sql("DELETE FROM m WHERE device_id = 'd0003' PURGE", db="d")
        cluster.sql("COMPACT", db="d")
        assert store.objects("d") == objects

        assert run(*TAKEOVER, "--url", cluster.url(cluster.storage[0])).returncode == 0
        cluster.wait("the conflict ends", lambda: not cluster.health()["object_store_conflict"])
        rows = {key: v for key, v in rows.items() if key[0] != "d0003"} | cluster.move(readings(20))
        cluster.wait("garbage is deleted", lambda: store.objects("d") == tiered_paths(cluster.sql))
        assert store.rows("d") == rows

        name = object_of(cluster.sql, 20)
        (tmp_path / "cold" / name).unlink()
        cluster.wait("the loss is reported", lambda: cluster.health()["lost_objects"])
        [lost] = cluster.health()["lost_objects"]
        failed = run("backup", "--url", cluster.url("query-1"), "--to", f"file://{tmp_path}/b")
        assert name in failed.stderr and "retrying" not in failed.stderr
        cluster.sql(remedy(lost))
        cluster.wait("the report ends", lambda: not cluster.health()["lost_objects"])
    finally:
        cluster.terminate()


@contextlib.contextmanager
def leased(path):
    """Makes other processes wait in `open`, for at most the kernel's 45 seconds."""
    with open(path) as file:
        # The default signal for a waiting process would end this one.
        fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        yield


@pytest.mark.slow
@pytest.mark.serial
def test_objects_are_kept_while_a_node_opens_its_replica(tmp_path, store):
    cluster = TieredCluster(tmp_path / "c", store)
    try:
        cluster.sql("CREATE DATABASE d WITH (tier_after = '7d')")
        rows = cluster.move(readings(10))
        [old] = store.objects("d")
        slow = cluster.storage[0]
        cluster.stop_node(slow)
        rows |= cluster.move(readings(10, offset=5))
        cluster.wait("the day is rewritten", lambda: old not in tiered_paths(cluster.sql))

        def is_refused():
            assert old in store.objects("d")
            logs = (pathlib.Path(process["log"]).read_text() for process in cluster.nodes.values())
            return any(f"node {slow} has not yet opened its replica" in log for log in logs)

        with concurrent.futures.ThreadPoolExecutor() as threads:
            with leased(cluster.directory / slow / "shards/0/data/MANIFEST"):
                restarted = threads.submit(cluster.restart, slow)
                cluster.wait("a sweep is refused", is_refused)
            restarted.result()

        cluster.wait("garbage is deleted", lambda: store.objects("d") == tiered_paths(cluster.sql))
        assert store.rows("d") == rows
        assert cluster.find_errors() == []
    finally:
        cluster.terminate()


@pytest.mark.slow
@pytest.mark.serial
@pytest.mark.parametrize("has_missed_objects", [False, True])
def test_metadata_recovery_is_a_conflict_only_if_objects_are_unknown(
    tmp_path, store, has_missed_objects
):
    cluster = TieredCluster(tmp_path / "c", store)
    try:
        cluster.sql("CREATE DATABASE d WITH (tier_after = '7d')")
        rows = cluster.move(readings(10))
        survivor = cluster.storage[0]
        cluster.stop_node(survivor)
        if has_missed_objects:
            cluster.move(readings(11))
        # The survivor misses the claims of the nodes that stop.
        cluster.stop()
    finally:
        cluster.terminate()

    objects = store.objects("d")
    directory = tmp_path / "c" / survivor
    recovered = run("cluster", "recover", "--accept-loss", "metadata", "--data-dir", directory)
    assert recovered.returncode == 0, recovered.stderr
    arguments = ("--node-id", survivor, "--rpc-listen", "127.0.0.1:0")
    server = Server(directory, "--object-store", f"file://{store.root}", *arguments)
    try:
        recovered = run("cluster", "recover", "--accept-loss", 0, "--url", server.url)
        assert recovered.returncode == 0, recovered.stderr
        if has_missed_objects:
            wait_for_conflict(server)
            assert store.objects("d") == objects
        else:
            rows |= move(server, readings(12))
            assert store.rows("d") == rows
            assert metric(server, CONFLICT) == 0
    finally:
        server.kill()
