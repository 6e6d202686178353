"""`alluvium restore --db --as`: one database of a backup returns into a running cluster."""

import contextlib
import json
import shutil
import threading
import time
import types

import pytest

from harness import ROOT, TIMEOUT_S
from harness.dev_cluster import DevCluster
from harness.issuer import Signer
from harness.server import Server
from lifecycle import test_compatibility as fixtures
from lifecycle.test_backup import back_up, proxy, restored, run, start, wait_until, write
from lifecycle.test_erase import ERASED, KEPT, START_NS, find_traces, lines, rows_per_device

HOUR_NS = 3_600 * 10**9
ADMIN = "an-admin-token-for-the-restore-test"
POLICY = 'CREATE RETENTION POLICY "long" ON "acme" DURATION 5200w REPLICATION 1'
STATEMENTS = [
    """CREATE MATERIALIZED VIEW daily AS SELECT time_bucket('1d', time) AS time, device_id,
       count(*) AS n, avg(celsius) AS mean, sum(doors) AS doors, last(state, time) AS state,
       approx_percentile(celsius, 0.5) AS median, max(celsius * 2 + 1) AS computed
       FROM fridge GROUP BY 1, 2""",
    """CREATE MATERIALIZED VIEW hourly WITH (retention = '35d') AS
       SELECT time_bucket('1h', time) AS time, site, max(celsius) AS peak
       FROM fridge GROUP BY 1, 2""",
    "ALTER TABLE fridge SET retention = '30d' PURGE",
    # This view has nothing from before the cutoff, although `daily` keeps rows from there.
    """CREATE MATERIALIZED VIEW later AS SELECT time_bucket('1h', time) AS time, count(*) AS n
       FROM fridge GROUP BY 1""",
    "CREATE VIEW warm AS SELECT time, device_id FROM acme.fridge WHERE celsius > 5",
    'CREATE VIEW kept AS SELECT v FROM "acme/long".archive',
    "CREATE ATTRIBUTE TABLE owners (device_id TAG, clinic TEXT, built DATE)",
    "INSERT INTO owners VALUES ('f0', 'elm', '2020-02-29'), ('f1', 'fir', NULL)",
    "CREATE TABLE empty (time TIMESTAMP, device_id TAG, level INTEGER)",
    "FLUSH",
    "DELETE FROM fridge WHERE device_id = 'f3'",
    "UPDATE fridge SET state = NULL WHERE device_id = 'f4'",
    "UPDATE altered SET old = NULL WHERE device_id = 'b'",
    "ALTER TABLE altered DROP COLUMN junk",
    "ALTER TABLE altered RENAME COLUMN old TO renamed",
    "ALTER TABLE altered ALTER COLUMN renamed TYPE DOUBLE",
    "DROP TABLE gone",
    "CREATE ALERT too_warm EVERY '1h' AS SELECT device_id FROM latest(fridge) WHERE celsius > 99",
]
OBJECTS = ["fridge", "daily", "hourly", "later", "warm", "kept", "owners", "empty", "altered"]
OBJECTS += ["weather", "latest(fridge)", '"{db}/long".archive']


class ClusterNode(Server):
    """Sends the requests of a `Server` to a development cluster."""

    def __init__(self, cluster):
        self.url = cluster.url("query-1")


@pytest.fixture
def cluster(tmp_path):
    flags = ["--ingest", 1, "--storage", 3, "--query", 1, "--shards", 3]
    cluster = DevCluster(tmp_path / "cluster", *flags)
    yield ClusterNode(cluster)
    cluster.terminate()


@pytest.fixture
def other(tmp_path):
    """A node of another cluster."""
    node = Server(tmp_path / "other", "--shards", 3)
    yield node
    node.kill()


@pytest.fixture
def target(tmp_path):
    return (tmp_path / "target").as_uri()


def create_acme(node):
    """Creates a database with every kind of object, and another one with the same names."""
    # No row is near a cutoff, so none expires during a test.
    newest = time.time_ns() - 3 * HOUR_NS // 2
    fridges = [
        f"fridge,device_id=f{device},site=s{device % 2} celsius={(device + step) % 17 / 2}"
        + (f',doors={step}i,state="s{step % 3}",is_open={step % 2 == 0}' if step % 5 else "")
        + f" {newest - step * 3 * HOUR_NS}"
        for device in range(8)
        for step in range(40 * 8)
    ]
    write(node, ["fridge,device_id=f0 celsius=-99"], db="bolt")
    write(node, fridges, db="acme")
    others = ["altered,device_id=a old=1i,junk=2i 5", "altered,device_id=b old=2i 5"]
    write(node, [*others, "weather,city=Oslo rain=1 5", "gone,device_id=a v=1 5"], db="acme")
    assert b"error" not in node.request("/query", "", q=POLICY)[2]
    write(node, [f"archive,device_id=f0 v=7i {START_NS}"], db="acme/long")
    for statement in STATEMENTS:
        node.sql(statement, "acme")


def dump(node, db, objects=OBJECTS):
    """Returns the rows of each object, and the definitions."""
    queries = [f"SELECT * FROM {name.format(db=db)}" for name in objects]
    rows = [sorted(map(json.dumps, node.sql(query, db))) for query in queries]
    contents = dict(zip(objects, rows, strict=True))
    for name in {"fridge", "owners", "empty", "altered"}.intersection(objects):
        contents[f"definition of {name}"] = node.sql(f"SHOW CREATE TABLE {name}", db)
    for name in {"daily", "hourly"}.intersection(objects):
        contents[f"definition of {name}"] = node.sql(f"SHOW CREATE MATERIALIZED VIEW {name}", db)
    return contents


def arguments(url, target, name, *flags, db="acme"):
    return ["restore", "--url", url, "--from", target, "--db", db, "--as", name, *flags]


def restore(node, target, name, *flags, db="acme", code=0, env=None):
    """Restores `db` as `name`, and returns the messages."""
    return run(*arguments(node.url, target, name, *flags, db=db), code=code, env=env).stderr


@contextlib.contextmanager
def stalled_restore(node, target, name, *flags):
    """Runs a restore until it has recorded a piece and wants to send more, and then kills it."""
    has_progress, is_stalled, is_killed = (threading.Event() for _ in range(3))

    def choose_upstream(path, _):
        if path.endswith("/restore/progress"):
            has_progress.set()
        elif has_progress.is_set():
            is_stalled.set()
            is_killed.wait(2 * TIMEOUT_S)
            return None
        return node.url

    with proxy(choose_upstream) as url:
        process = start(*arguments(url, target, name, *flags))
        try:
            assert is_stalled.wait(TIMEOUT_S)
            yield
        finally:
            process.kill()
            process.communicate()
            is_killed.set()


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    """A node with `acme`, its contents at the time of a backup, and changes after that."""
    directory = tmp_path_factory.mktemp("source")
    node = Server(directory / "data")
    try:
        create_acme(node)
        contents = dump(node, "acme")
        first_day = min(json.loads(row)["time"] for row in contents["daily"])
        assert first_day < min(json.loads(row)["time"] for row in contents["hourly"])
        assert len(contents["fridge"]) == 7 * 30 * 8

        target = directory / "target"
        back_up(node.url, target.as_uri())
        node.sql("DELETE FROM fridge WHERE device_id = 'f1'", "acme")
        write(node, [f"archive,device_id=f0 v=8i {START_NS}"], db="acme/long")
        yield types.SimpleNamespace(node=node, contents=contents, path=target, url=target.as_uri())
    finally:
        node.kill()


def test_copy_equals_the_original_at_the_time_of_the_backup(source):
    node = source.node
    # These variables are meant for other commands.
    env = {"ALLUVIUM_DATA_DIR": "/nonexistent", "ALLUVIUM_DB": "bolt"}
    messages = restore(node, source.url, "acme_old", env=env)
    assert "left these alerts behind: too_warm" in messages
    assert "resume-retention --db acme_old" in messages

    assert dump(node, "acme_old") == source.contents
    assert node.request("/sql", "SELECT * FROM gone", db="acme_old")[0] == 400
    assert node.sql("SELECT 1 FROM system.tasks WHERE database = 'acme_old'") == []
    node.sql("COMPACT", "acme_old")
    node.kill()
    node.start()
    assert dump(node, "acme_old") == source.contents

    write(node, [f"fridge,device_id=new celsius=50 {time.time_ns()}"], db="acme_old")
    assert node.sql("SELECT n FROM daily WHERE device_id = 'new'", "acme_old") == [{"n": 1}]
    assert node.sql("SELECT n FROM daily WHERE device_id = 'new'", "acme") == []


def test_one_table_comes_with_its_materialized_views(source, other):
    assert "plain views behind: kept, warm" in restore(other, source.url, "acme", "--table=fridge")
    contents = dump(other, "acme", ["fridge", "daily", "hourly"])
    assert contents == {name: source.contents[name] for name in contents}
    assert other.request("/sql", "SELECT * FROM owners", db="acme")[0] == 400


@pytest.mark.serial
def test_backup_of_one_node_is_restored_on_three(source, cluster):
    restore(cluster, source.url, "acme_old")
    assert dump(cluster, "acme_old") == source.contents


@pytest.mark.serial
def test_backup_of_three_nodes_is_restored_on_one(cluster, server, target):
    create_acme(cluster)
    run("cluster", "split", 0, "--wait", "--url", cluster.url)
    back_up(cluster.url, target)
    restore(server, target, "acme_old")
    assert dump(server, "acme_old") == dump(cluster, "acme")


def test_database_gets_503_until_an_interrupted_run_is_continued(source, other):
    with stalled_restore(other, source.url, "copy"):
        for path, body, parameters in [
            ("/write", "fridge,device_id=f0 celsius=1", {"db": "copy"}),
            ("/write", "not line protocol", {"db": "copy", "rp": "long"}),
            ("/sql", "SELECT * FROM fridge", {"db": "copy"}),
            ("/sql", 'SELECT * FROM "copy".fridge', {"db": "default"}),
            ("/sql", "INSERT INTO owners VALUES ('f2', 'oak', NULL)", {"db": "copy"}),
            ("/sql", 'CREATE DATABASE "copy"', {}),
            ("/query", "", {"db": "copy", "q": "SELECT * FROM fridge"}),
            ("/api/v1/tail", None, {"db": "copy", "table": "fridge"}),
            ("/api/v1/devices/f0/fridge", None, {"db": "copy"}),
        ]:
            status, _, response = other.request(path, body, **parameters)
            assert status == 503 and b"is being restored" in response, (path, body, response)

    other.kill()
    other.start()
    assert "not paused" in run("cluster", "resume-retention", "--url", other.url).stderr
    refusal = restore(other, source.url, "copy", "--table", "fridge", code=1)
    assert "another restore that has not ended; continue that with --backup" in refusal

    assert "after those of an interrupted run" in restore(other, source.url, "copy")
    assert dump(other, "copy") == source.contents
    assert "it exists" in restore(other, source.url, "copy", code=1)


def test_drop_purges_an_interrupted_run(source, other):
    with stalled_restore(other, source.url, "acme_old"):
        other.sql("FLUSH")
    other.sql("DROP DATABASE acme_old")
    assert other.sql("SELECT * FROM system.dropped") == []
    assert other.request("/sql", "SELECT 1", db="acme_old")[0] == 404
    assert "interrupted" not in restore(other, source.url, "acme_old", "--table", "owners")


def test_wrong_flags_and_names_are_refused(source, other, tmp_path):
    for flags, db, name, code, message in [
        (["--data-dir", tmp_path / "new"], "acme", "x", 2, "cannot be used with --as"),
        ([], "missing", "x", 1, "database 'missing' not found in backup"),
        ([], "acme/long", "x", 1, "takes no retention policy"),
        (["--table", "daily"], "acme", "x", 1, "table 'daily' not found"),
        ([], "acme", "x/y", 1, "without '/'"),
        ([], "acme", "system", 1, "is reserved"),
    ]:
        assert message in restore(other, source.url, name, *flags, db=db, code=code)
    assert "--as" in run("restore", "--from", source.url, "--db", "acme", code=2).stderr
    assert other.request("/sql", "SELECT 1", db="x")[0] == 404


def test_damaged_file_is_named_and_the_run_continues_after_its_repair(source, other, tmp_path):
    target = shutil.copytree(source.path, tmp_path / "damaged")
    for path in (target / "files").iterdir():
        path.write_bytes(bytes(path.stat().st_size))
    assert "corrupt object file://" in restore(other, target.as_uri(), "acme", code=1)

    shutil.copytree(source.path, target, dirs_exist_ok=True)
    restore(other, target.as_uri(), "acme")
    assert dump(other, "acme") == source.contents


def test_assignments_are_kept_but_serve_no_existing_token(tmp_path, target):
    node = fixtures.FixtureNode(tmp_path / "data", tmp_path, "--admin-token", ADMIN, token=ADMIN)
    try:
        node.write("acme", "fridge,device_id=f0 celsius=1 1700000000")
        node.sql("CREATE ATTRIBUTE TABLE owners (device_id TAG, clinic TEXT)", "acme")
        node.sql("INSERT INTO owners VALUES ('f0', 'elm')", "acme")
        scope = ["--permissions", "read", "--scope-table", "owners", "--scope", "clinic=fir"]
        node.run_client("token", "create", "buyer", "--db", "acme", *scope)
        node.sql("UPDATE owners SET clinic = 'fir'", "acme")
        [owner] = node.sql("SELECT * FROM owners", "acme")
        assert owner["clinic_since"]
        node.run_client("backup", "--to", target)

        signer = Signer(tmp_path / "key", "vendor", "leased")
        issuer = ["--db", "leased", "--tables", "fridge", "--public-key", signer.public_path]
        node.run_client("issuer", "create", "vendor", *issuer)
        assert "issuer revoke vendor" in restore(node, target, "leased", "--token", ADMIN, code=1)
        node.sql("DROP DATABASE acme PURGE")
        assert "token revoke buyer" in restore(node, target, "acme", "--token", ADMIN, code=1)
        assert "401" in restore(node, target, "acme_old", code=1)

        assert "tokens behind: buyer" in restore(node, target, "acme_old", "--token", ADMIN)
        assert node.sql("SELECT * FROM owners", "acme_old") == [owner]
        token = node.run_client("token", "create", "again", "--db", "acme_old", *scope)
        query = "SELECT * FROM fridge"
        assert json.loads(node.request("/sql", query, token=token, format="json")[2]) == []
    finally:
        node.kill()


def test_retention_is_paused_until_it_is_resumed_for_that_database(tmp_path, target):
    node = Server(tmp_path / "data", "--shards", 2, "--undo-window", "1s")
    try:
        write(node, [f"m,device_id=a v=1 {time.time_ns() - HOUR_NS // 2}"], db="acme")
        node.sql("ALTER DATABASE acme SET retention = '1h'")
        back_up(node.url, target)
        for name in ("first", "second"):
            assert f"retention is paused in {name};" in restore(node, target, name)
            node.sql(f"ALTER TABLE {name}.m SET retention = '1min'")

        env = {"ALLUVIUM_DB": "second"}
        resume = ["cluster", "resume-retention", "--url", node.url]
        assert "not found" in run(*resume, "--db", "third", code=1).stderr
        assert run(*resume, "--db", "first", env=env).stderr == "resumed retention in first\n"
        assert [len(node.sql("SELECT * FROM m", db)) for db in ("first", "second")] == [0, 1]

        # The pause does not keep a dropped copy on the disk.
        node.sql("DROP DATABASE second")
        wait_until(lambda: not node.sql("SELECT 1 FROM system.dropped WHERE kind = 'database'"))
    finally:
        node.kill()


def create_devices(node):
    """Gives each device rows in two tables, frozen buckets and attributes."""
    write(node, [lines("m", range(2)), lines("n", range(2))], db="acme")
    owners = ", ".join(f"('{device}', 'x')" for device in ERASED + KEPT)
    for statement in [
        "CREATE MATERIALIZED VIEW daily AS SELECT time_bucket('1d', time) AS time, device_id,"
        " count(*) AS n FROM n GROUP BY 1, 2",
        "ALTER TABLE n SET retention = '1d' PURGE",
        "CREATE ATTRIBUTE TABLE owners (device_id TAG, owner TEXT)",
        f"INSERT INTO owners VALUES {owners}",
    ]:
        node.sql(statement, "acme")


def devices_in(node, db):
    """Returns the devices of `db`, which must be the same in all its objects."""
    first, *others = (
        rows_per_device(lambda sql: node.sql(sql, db), table).keys()
        for table in ("m", "daily", "owners")
    )
    assert others == [first, first]
    return first


def test_erasures_since_the_backup_and_later_ones_reach_the_copies(server, target):
    create_devices(server)
    # The backup has this erasure, and the rows that the device has sent since.
    server.sql(f"ERASE DEVICE '{KEPT[0]}'", "acme")
    server.sql(f"ALTER DATABASE acme ALLOW DEVICE '{KEPT[0]}'")
    write(server, [f"reused,device_id={KEPT[0]} v=1 {START_NS}"], db="acme")
    back_up(server.url, target)
    server.sql(f"ERASE DEVICE '{ERASED[0]}'", "acme")
    server.sql(f"ALTER DATABASE acme ALLOW DEVICE '{ERASED[0]}'")

    restore(server, target, "first")
    assert devices_in(server, "first") == {ERASED[1], *KEPT[1:]}
    assert len(server.sql("SELECT * FROM reused", "first")) == 1
    back_up(server.url, target)
    restore(server, target, "second", db="first")

    report = server.sql(f"ERASE DEVICE '{ERASED[1]}' WAIT", "acme")
    assert sum("second" in row["table"] for row in report) == 3
    for db in ("acme", "first", "second"):
        assert devices_in(server, db) == set(KEPT[1:])
    assert find_traces(server.data_dir) == []
    assert server.request("/write", f"m,device_id={ERASED[1]} v=1 {START_NS}", db="first")[0] == 400

    server.sql(f"ERASE DEVICE '{KEPT[1]}'", "first")
    assert [KEPT[1] in devices_in(server, db) for db in ("acme", "second")] == [True, False]


def test_erasure_during_a_run_reaches_the_stored_and_the_later_rows(server, target):
    create_devices(server)
    back_up(server.url, target)
    with stalled_restore(server, target, "acme_old"):
        server.sql(f"ERASE DEVICE '{ERASED[0]}'", "acme")
    server.sql(f"ERASE DEVICE '{ERASED[1]}' WAIT", "acme")

    assert "interrupted run" in restore(server, target, "acme_old")
    assert devices_in(server, "acme_old") == set(KEPT)
    assert find_traces(server.data_dir) == []


def test_other_cluster_gets_the_erasures_of_the_newest_backup(server, other, target):
    create_devices(server)
    old = back_up(server.url, target)
    server.sql(f"ERASE DEVICE '{ERASED[0]}' WAIT", "acme")
    back_up(server.url, target)
    with stalled_restore(other, target, "acme", "--backup", old):
        # The rows that are stored already have this device.
        server.sql(f"ERASE DEVICE '{ERASED[1]}'", "acme")
        back_up(server.url, target)

    assert "applied 2 later erasures" in restore(other, target, "acme", "--backup", old)
    assert devices_in(other, "acme") == set(KEPT)
    restore(other, target, "everything", "--backup", old, "--without-later-erasures")
    assert devices_in(other, "everything") == {*ERASED, *KEPT}


def test_dropped_database_returns_without_the_erasures_that_the_cluster_remembers(server, target):
    create_devices(server)
    back_up(server.url, target)
    server.sql(f"ERASE DEVICE '{ERASED[0]}' WAIT", "acme")
    server.sql("DROP DATABASE acme")

    messages = restore(server, target, "acme", "--without-later-erasures")
    assert "left out the devices" in messages and "any other device" in messages
    assert devices_in(server, "acme") == {*ERASED[1:], *KEPT}


def test_erasure_in_an_unrelated_database_of_the_same_name_spares_the_copy(server, other, target):
    create_devices(server)
    back_up(server.url, target)
    create_devices(other)
    other.sql(f"ERASE DEVICE '{ERASED[0]}'", "acme")
    assert "unrelated cluster" in restore(other, target, "foreign")
    other.sql(f"ERASE DEVICE '{ERASED[1]}'", "acme")
    assert devices_in(other, "foreign") == {*ERASED, *KEPT}


def test_erasure_on_a_restored_node_reaches_a_copy_from_its_ancestor(server, target, tmp_path):
    create_devices(server)
    back_up(server.url, target)
    with restored(target, tmp_path / "new") as node:
        node.sql(f"ERASE DEVICE '{ERASED[0]}'", "acme")
        assert "reach acme_old too" in restore(node, target, "acme_old")
        node.sql(f"ERASE DEVICE '{ERASED[1]}'", "acme")
        assert devices_in(node, "acme_old") == set(KEPT)


def test_allow_device_lifts_no_block_of_another_database(server, target):
    def write_status(db, device):
        return server.request("/write", f"m,device_id={device} v=1 {START_NS}", db=db)[0]

    create_devices(server)
    back_up(server.url, target)
    restore(server, target, "acme_old")
    server.sql(f"ERASE DEVICE '{ERASED[0]}'", "acme")
    server.sql(f"ERASE DEVICE '{ERASED[1]}'", "acme_old")

    allow = f"ALTER DATABASE acme_old ALLOW DEVICE '{ERASED[0]}'"
    status, _, body = server.request("/sql", allow)
    assert status == 400 and b"ALTER DATABASE acme ALLOW DEVICE" in body
    server.sql(f"ALTER DATABASE acme ALLOW DEVICE '{ERASED[1]}'")
    assert [write_status("acme", ERASED[0]), write_status("acme_old", ERASED[1])] == [400, 400]

    server.sql("DROP DATABASE acme PURGE")
    server.sql(allow)
    assert write_status("acme_old", ERASED[0]) == 204


def test_erasure_by_a_later_device_tag_reaches_the_rows_of_the_backup(server, target):
    write(server, [f"m,device_id=gateway,serial={s} v=1 {START_NS}" for s in "ab"], db="acme")
    back_up(server.url, target)
    server.sql("ALTER TABLE m SET device_tag = 'serial'", "acme")
    server.sql("ERASE DEVICE 'a'", "acme")
    restore(server, target, "acme_old")
    assert server.sql("SELECT serial FROM m", "acme_old") == [{"serial": "b"}]


@pytest.mark.parametrize("release", sorted(p.name for p in (ROOT / "tests/fixtures").iterdir()))
def test_database_of_an_earlier_release_equals_that_of_a_whole_restore(release, other, tmp_path):
    tokens = fixtures.extract(fixtures.FIXTURES / release / "backup.tar.xz", tmp_path)
    target = (tmp_path / "backup").as_uri()
    run("restore", "--from", target, "--data-dir", tmp_path / "data")
    names = """SELECT "table" AS name FROM system.tables WHERE database = '{db}'
        UNION SELECT name FROM system.materialized_views WHERE database = '{db}'
        UNION SELECT name FROM system.views WHERE database = '{db}'"""

    def contents(node, db):
        # An alert may add to its history.
        listed = {row["name"] for row in node.sql(names.format(db=db))} - {"alert_history"}
        queries = {name: f'SELECT * FROM "{name}"' for name in listed}
        return {name: sorted(map(json.dumps, node.sql(sql, db))) for name, sql in queries.items()}

    with fixtures.serve(tmp_path, tokens["admin"]) as whole:
        for db in ["saved", "saved_strict", *(["saved_cars"] * fixtures.has_cars(release))]:
            restore(other, target, f"{db}_old", db=db)
            expected = contents(whole, db)
            # A continuous query fills this table.
            if db == "saved":
                expected.pop("daily", None)
            actual = contents(other, f"{db}_old")
            assert expected and expected == {name: actual[name] for name in expected}

    assert other.sql("SELECT v FROM cold", "saved_old/archive") == [{"v": 5}]
    assert len(other.sql("SELECT * FROM hourly", "saved_old")) == 2
