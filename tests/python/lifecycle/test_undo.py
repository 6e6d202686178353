"""Drops and shortened retentions can be undone or purged within the undo window."""

import json
import re
import threading
import time

import pytest

from harness import TIMEOUT_S, wait_until
from harness.dev_cluster import DevCluster
from harness.server import Server

DAY_S = 86_400
NOON_S = int(time.time()) // DAY_S * DAY_S - DAY_S // 2
DAILY = "SELECT time_bucket('1d', time) AS time, device_id, sum(v) AS v FROM t GROUP BY 1, 2"


class Database:
    """One database of a server. A row's value is its age in days."""

    def __init__(self, server, name):
        self.server, self.name = server, name

    def try_write(self, *ages, table="t", devices="ab"):
        lines = (
            f"{table},device_id={device} v={age}i,w=1i {NOON_S - age * DAY_S}"
            for age in ages
            for device in devices
        )
        status, _, body = self.server.request(
            "/write", "\n".join(lines), db=self.name, precision="s"
        )
        return status, body.decode()

    def write(self, *ages, **options):
        status, body = self.try_write(*ages, **options)
        assert status == 204, body

    def sql(self, sql):
        return self.server.sql(sql, self.name)

    def error(self, sql):
        status, _, body = self.server.request("/sql", sql, db=self.name, format="json")
        assert 400 <= status < 500, (sql, status, body)
        return json.loads(body)["message"]

    def ages(self, table="t"):
        return [row["v"] for row in self.sql(f"SELECT DISTINCT v FROM {table} ORDER BY v")]

    def dropped(self):
        return self.server.sql(f"SELECT * FROM system.dropped WHERE database = '{self.name}'")

    def files(self, table="t"):
        return list(self.server.data_dir.glob(f"shards/*/data/parquet/{self.name}/{table}/*/*"))

    def set_retention(self, value):
        return self.sql(f"ALTER DATABASE {self.name} SET retention = {value}")

    def restart(self):
        self.server.kill()
        self.server.start()


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    server = Server(tmp_path_factory.mktemp("undo") / "data")
    yield server
    server.kill()


@pytest.fixture
def db(node, request):
    return Database(node, re.sub(r"\W", "_", request.node.name)[5:60])


def statement_in(message):
    return message[message.rindex("UNDROP") :]


def test_dropped_table_returns_with_flushed_and_unflushed_rows(db):
    db.write(1)
    db.sql("FLUSH")
    db.write(2)
    response = db.sql("DROP TABLE t")
    assert "not found" in db.error("SELECT * FROM t")
    assert db.sql("SHOW TABLES") == []

    (dropped,) = db.dropped()
    assert (dropped["kind"], dropped["name"]) == ("table", "t")
    assert dropped["purge_at"][:19] in str(response)

    db.restart()
    db.sql("COMPACT")
    db.sql("UNDROP TABLE t")
    assert db.ages() == [1, 2]
    assert db.dropped() == []
    assert "system.dropped" in db.error("UNDROP TABLE t")


def test_error_for_a_taken_or_ambiguous_name_has_a_statement_that_works(db):
    db.write(1)
    db.sql("DROP TABLE t")
    db.write(2)
    assert statement_in(db.error("UNDROP TABLE t")).endswith(" AS t_restored")

    db.sql("DROP TABLE t")
    db.write(3)
    db.sql(statement_in(db.error("UNDROP TABLE t")))
    db.sql(statement_in(db.error("UNDROP TABLE t")))
    assert [db.ages(name) for name in ("t", "t_restored", "t_restored_2")] == [[3], [2], [1]]


def test_dropped_database_returns_under_another_name_with_its_views(db):
    db.write(1, 40)
    db.sql(f"CREATE MATERIALIZED VIEW daily AS {DAILY}")
    db.set_retention("'30d' PURGE")
    db.sql(f"DROP DATABASE {db.name}")
    db.write(2)

    db.sql(f"UNDROP DATABASE {db.name} AS renamed")
    renamed = Database(db.server, "renamed")
    renamed.write(3)
    db.sql("COMPACT")
    db.restart()
    assert (db.ages(), renamed.ages(), renamed.ages("daily")) == ([2], [1, 3], [1, 3, 40])


def test_drops_of_influxdb_protocols_can_be_undone(db):
    db.write(1)
    status, _, body = db.server.request("/query", b"", db=db.name, q="DROP MEASUREMENT t")
    assert (status, b"error" in body) == (200, False), body
    assert db.sql("SHOW TABLES") == []
    db.sql("UNDROP TABLE t")
    assert db.ages() == [1]


def test_dropped_view_keeps_its_history_and_follows_its_table(db):
    db.write(1, 40)
    db.sql(f"CREATE MATERIALIZED VIEW daily AS {DAILY}")
    db.set_retention("'30d' PURGE")
    db.sql("DROP MATERIALIZED VIEW daily")
    db.write(2)
    db.sql("DROP TABLE t")

    db.sql(statement_in(db.error("UNDROP VIEW daily")))
    db.sql("UNDROP MATERIALIZED VIEW daily AS days")
    assert db.ages("days") == [1, 2, 40]


def test_dropped_column_leaves_a_dropped_view(db):
    db.write(1)
    db.sql(f"CREATE MATERIALIZED VIEW daily AS {DAILY.replace(' FROM', ', max(w) AS w FROM')}")
    db.sql("DROP MATERIALIZED VIEW daily")
    db.sql("ALTER TABLE t DROP COLUMN w")
    db.sql("UNDROP VIEW daily")
    assert list(db.sql("SELECT * FROM daily")[0]) == ["time", "device_id", "v"]
    assert db.ages("daily") == [1]


def test_purge_frees_the_disk_and_reaches_only_what_it_names(db):
    for table in "tu":
        db.write(1, table=table)
    db.sql("FLUSH")
    db.sql("DROP TABLE t")
    assert "not found" in db.error("DROP TABLE t PURGE")

    db.sql("DROP TABLE u PURGE")
    wait_until("the files of u are gone", lambda: not db.files("u"))
    (dropped,) = db.dropped()
    assert db.files("t")

    db.sql(f"PURGE DROPPED {dropped['id']}")
    wait_until("the files of t are gone", lambda: not db.files("t"))
    assert "system.dropped" in db.error(f"UNDROP {dropped['id']}")


@pytest.mark.parametrize("owner", ["DATABASE {}", "TABLE t"])
def test_shortened_retention_hides_rows_until_it_is_set_back(db, owner):
    alter = f"ALTER {owner.format(db.name)} SET retention ="
    db.write(1, 10)
    db.sql("FLUSH")
    db.write(40)
    db.sql(f"{alter} '30d'")
    response = db.sql(f"{alter} '5d'")
    assert db.ages() == [1]
    assert db.try_write(11)[0] == 400
    assert [row["kind"] for row in db.dropped()] == ["retention"] * 2

    db.sql("COMPACT")
    db.restart()
    db.sql(re.search(r"UNDROP \d+", str(response))[0])
    assert db.ages() == [1, 10]

    db.sql(f"{alter} none")
    db.write(11)
    assert db.ages() == [1, 10, 11, 40]
    assert db.dropped() == []


def test_longer_retention_accepts_older_rows_and_removed_ones_stay_gone(db):
    # Rows of several days in one late file, and unflushed ones, are not removed by whole files.
    db.write(1, 10, 11)
    db.sql("FLUSH")
    db.write(12)
    db.set_retention("'5d' PURGE")
    db.set_retention("'1y'")
    assert db.ages() == [1]

    db.write(10, 300, devices="c")
    assert db.try_write(400)[0] == 400
    for step in (lambda: None, db.restart, lambda: db.sql("COMPACT")):
        step()
        rows = db.sql("SELECT device_id, v FROM t WHERE v > 1 ORDER BY v")
        assert rows == [{"device_id": "c", "v": 10}, {"device_id": "c", "v": 300}]


def test_buckets_thaw_when_a_shortened_retention_is_undone(db):
    db.write(1, 10, 40)
    db.sql(f"CREATE MATERIALIZED VIEW daily AS {DAILY}")
    db.set_retention("'5d'")
    db.sql("COMPACT")
    assert (db.ages(), db.ages("daily")) == ([1], [1, 10, 40])

    db.set_retention("none")
    db.write(10, 20, devices="c")
    db.sql("DELETE FROM t WHERE v = 40")
    expected = db.sql(f"{DAILY} ORDER BY 1, 2")
    assert len(expected) == 6
    assert db.sql("SELECT * FROM daily ORDER BY 1, 2") == expected


def test_frozen_buckets_reject_older_rows_with_the_remedy(db):
    db.write(1, 10)
    db.sql(f"CREATE MATERIALIZED VIEW daily AS {DAILY}")
    db.set_retention("'5d' PURGE")
    db.set_retention("'1y'")
    db.write(10, table="without_view")

    status, body = db.try_write(10)
    assert status == 400
    assert db.ages("daily") == [1, 10]
    db.write(20, table="archive")
    db.sql(re.search(r"ALTER MATERIALIZED VIEW daily LOAD FROM", body)[0] + " archive")
    assert db.ages("daily") == [1, 10, 20]

    db.sql("DROP MATERIALIZED VIEW daily PURGE")
    db.write(20)
    assert db.ages() == [1, 20]


def test_view_can_be_renamed_and_its_retention_can_be_taken_back(db):
    db.write(1, 10, 40)
    db.sql(f"CREATE MATERIALIZED VIEW daily AS {DAILY}")
    db.set_retention("'5d' PURGE")
    assert "already exists" in db.error("ALTER MATERIALIZED VIEW daily RENAME TO t")
    db.sql("ALTER MATERIALIZED VIEW daily RENAME TO days")
    assert "not found" in db.error("SELECT * FROM daily")

    alter = "ALTER MATERIALIZED VIEW days SET retention ="
    for setting, ages in [
        ("'30d'", [1, 10]),
        ("none", [1, 10, 40]),
        ("'30d' PURGE", [1, 10]),
        ("none", [1, 10]),
    ]:
        db.sql(f"{alter} {setting}")
        db.sql("COMPACT")
        assert db.ages("days") == ages, setting


def test_former_retention_of_a_view_removes_nothing_later(db):
    db.write(1, 10, 40)
    db.sql(f"CREATE MATERIALIZED VIEW daily WITH (retention = '5d') AS {DAILY}")
    db.sql("ALTER MATERIALIZED VIEW daily SET retention = '3d' PURGE")
    db.sql("ALTER MATERIALIZED VIEW daily SET retention = '5y'")
    db.set_retention("'5d' PURGE")
    db.sql("COMPACT")
    assert (db.ages(), db.ages("daily")) == ([1], [1, 10, 40])


def test_view_that_lacks_hidden_rows_says_how_to_include_them(db):
    db.write(1, 10)
    db.set_retention("'5d'")
    response = db.sql(f"CREATE MATERIALIZED VIEW daily AS {DAILY}")
    db.sql(re.search(r"UNDROP \d+", str(response))[0])
    db.set_retention("'5d' PURGE")
    assert db.ages("daily") == [1, 10]


def test_slips_in_influxdb_requests_remove_nothing(db):
    db.write(1)
    alter = f"ALTER RETENTION POLICY autogen ON {db.name} DURATION 6m"
    assert b"at least 1h" in db.server.request("/query", b"", q=alter)[2]

    body = json.dumps({"start": "1970-01-01T00:00:00Z", "stop": "2100-01-01T00:00:00Z"})
    response = db.server.request("/api/v2/delete", body, bucket=db.name, predicate="device_id=x")
    assert response[0] == 400
    assert db.ages() == [1]


def test_unit_m_is_rejected_as_ambiguous(db):
    db.write(1)
    for statement in (
        f"ALTER DATABASE {db.name} SET retention = '6m'",
        "ALTER TABLE t SET retention = '6M'",
        "CREATE DATABASE other WITH (retention = '6m')",
        f"CREATE MATERIALIZED VIEW daily WITH (retention = '6m') AS {DAILY}",
    ):
        assert "ambiguous" in db.error(statement)

    for value, seconds in [("6mo", 186 * DAY_S), ("6 months", 186 * DAY_S), ("6min", 360)]:
        db.set_retention(f"'{value}'")
        query = f"SELECT retention_ns AS ns FROM system.databases WHERE database = '{db.name}'"
        assert db.sql(query) == [{"ns": seconds * 10**9}]


@pytest.mark.parametrize("window", ["0s", "3s"])
def test_rows_are_removed_when_the_window_ends(tmp_path, window):
    db = Database(Server(tmp_path / "data", "--undo-window", window), "d")
    try:
        db.write(1, table="u")
        db.write(10)
        db.sql("FLUSH")
        db.sql("DROP TABLE u")
        db.set_retention("'5d'")
        assert window != "0s" or db.dropped() == []

        wait_until("the files are gone", lambda: not db.files("u") and not db.files("t"))
        assert db.dropped() == []
        db.set_retention("none")
        assert db.ages() == []
    finally:
        db.server.kill()


def test_tiered_rows_survive_a_drop_and_a_shortened_retention(tmp_path):
    store = tmp_path / "store"
    store.mkdir()
    db = Database(Server(tmp_path / "data", "--object-store", store.as_uri()), "d")

    def objects():
        return sorted(store.glob("*/d/**/*.parquet"))

    try:
        db.server.sql("CREATE DATABASE d WITH (tier_after = '7d')")
        db.write(1, 20)
        db.sql("FLUSH")
        wait_until("the old day is tiered", lambda: db.sql("COMPACT") and objects())
        tiered = objects()

        db.set_retention("'5d'")
        db.sql("DROP TABLE t")
        # The sweep that follows a purge would also remove objects of the hidden table.
        db.write(1, table="u")
        db.sql("ERASE DEVICE 'nobody' WAIT")
        db.restart()
        db.sql("UNDROP TABLE t")
        db.set_retention("none")
        assert db.ages() == [1, 20]
        assert tiered and objects()

        db.sql("DROP TABLE t PURGE")
        wait_until("the objects are gone", lambda: not objects())
    finally:
        db.server.kill()


def test_restored_backup_keeps_what_was_dropped(tmp_path):
    db = Database(Server(tmp_path / "data", "--undo-window", "20s"), "d")
    repository = (tmp_path / "backups").as_uri()
    try:
        db.write(1)
        db.sql("DROP TABLE t")
        assert db.server.run("backup", "--to", repository, "--url", db.server.url).returncode == 0
        db.server.kill()
        restore = db.server.run("restore", "--from", repository, "--data-dir", tmp_path / "copy")
        assert "paused in d" in restore.stdout + restore.stderr

        db.server = Server(tmp_path / "copy")
        db.sql("UNDROP TABLE t")
        assert db.ages() == [1]
    finally:
        db.server.kill()


@pytest.mark.slow
@pytest.mark.serial
def test_retention_during_splits_hides_rows_on_both_halves(tmp_path):
    cluster = DevCluster(tmp_path, "--shards", 2)
    try:
        lines = (f"t,device_id=d{n} v=1i {NOON_S - 10 * DAY_S}" for n in range(200))
        path = "/write?db=default&precision=s"
        cluster.request_until(lambda r: r[0] == 204, "ingest-1", path, "\n".join(lines), TIMEOUT_S)

        for shard in range(4):
            arguments = ("split", str(shard), "--wait")
            split = threading.Thread(target=cluster.run_cluster_command, args=arguments)
            split.start()
            while split.is_alive():
                for retention, rows in [("'5d'", 0), ("none", 200)]:
                    cluster.sql(f"ALTER DATABASE default SET retention = {retention}")
                    assert cluster.sql("SELECT count(*) AS n FROM t") == [{"n": rows}]
        assert len(cluster.status()["shards"]) == 6
    finally:
        cluster.terminate()
