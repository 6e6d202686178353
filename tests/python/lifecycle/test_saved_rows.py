"""The rows that `DELETE` and `UPDATE` save: their notices, their limits, and what reaches them."""

import concurrent.futures
import itertools
import re
import threading
import time

import pytest

from harness import wait_until
from harness.dev_cluster import DevCluster
from harness.protocol_node import failure
from harness.server import Server

DAY_S = 86_400
NOW_S = int(time.time())


class Database:
    """One database of the shared node."""

    def __init__(self, node, name):
        self.node, self.name = node, name

    def write(self, *lines):
        self.node.write(self.name, "\n".join(lines))

    def rows(self, sql):
        return [tuple(row.values()) for row in self.node.sql(sql, self.name)]

    def headers(self, sql, key=None, **parameters):
        headers = {"Idempotency-Key": key} if key else {}
        status, headers, body = self.node.request("/sql", sql, headers, db=self.name, **parameters)
        assert status in (200, 204), body
        return headers

    def change(self, sql, key=None):
        """Runs a statement, and returns the one that undoes it."""
        return f"UNDROP {int(self.headers(sql, key)['alluvium-undo-id'])}"

    def entries(self):
        return self.rows(f"SELECT kind FROM system.dropped WHERE database = '{self.name}'")


@pytest.fixture
def db(node, request):
    return Database(node, re.sub(r"\W", "_", request.node.name)[5:60])


def test_id_is_in_a_header_a_notice_and_the_output_of_the_command(node, db):
    db.write(*(f"t,device_id=a v={v} {v}" for v in range(1, 4)))
    headers = db.headers("DELETE FROM t WHERE v = 1")
    first = int(headers["alluvium-undo-id"])
    assert headers["alluvium-notice"].endswith(f"UNDROP {first}")

    notices = []
    with node.connect(db.name) as connection:
        connection.add_notice_handler(lambda notice: notices.append(notice.message_primary))
        assert connection.execute("UPDATE t SET v = v * %s WHERE v = 2", [10]).rowcount == 1
    assert len(notices) == 1 and notices[0].endswith(f"UNDROP {first + 1}")

    token = node.create_token("undoer", "admin", db.name)
    flags = ["--url", node.url, "--token", token, "--db", db.name, "--format", "csv"]
    result = node.run("sql", *flags, "DELETE FROM t")
    assert result.stdout.split() == ["count", "2"] and f"UNDROP {first + 2}" in result.stderr

    for undo_id in (first + 2, first + 1, first):
        assert node.run("sql", *flags, f"UNDROP {undo_id}").returncode == 0
    assert db.rows("SELECT v FROM t ORDER BY time") == [(1,), (2,), (3,)]
    assert db.entries() == []


@pytest.mark.parametrize(
    "flags, statement, reason",
    [
        ([], "DELETE FROM t PURGE", "PURGE"),
        ([], "UPDATE t SET v = v + 1 PURGE", "PURGE"),
        (["--undo-window", "0s"], "UPDATE t SET v = v + 1", "undo_window"),
        (["--undo-max-rows", 1], "DELETE FROM t", "undo_max_rows"),
    ],
)
def test_statement_that_saves_nothing_says_so(tmp_path, flags, statement, reason):
    server = Server(tmp_path / "data", "--shards", 2, *flags)
    try:
        server.request("/write", "t v=1 1\nt v=2 2")
        effect = server.request("/sql", statement, irreversible="preview")[1]
        assert reason in effect["alluvium-irreversible"]
        assert effect["alluvium-irreversible"].endswith("This cannot be undone.")

        for is_retry in (False, True):
            status, headers, _ = server.request("/sql", statement, {"Idempotency-Key": "once"})
            assert status == 200 and "alluvium-undo-id" not in headers
            assert is_retry or reason in headers["alluvium-notice"]
        expected = [] if statement.startswith("DELETE") else [{"v": 2}, {"v": 3}]
        assert server.sql("SELECT v FROM t ORDER BY v") == expected
        assert server.sql("SELECT id FROM system.dropped") == []
    finally:
        server.kill()


def test_keyed_update_is_not_repeated_after_its_undo(db):
    db.write("t v=1 1")
    update = "UPDATE t SET v = v + 1"
    undo = db.change(update, "once")
    assert db.change(update, "once") == undo
    assert db.rows("SELECT v FROM t") == [(2,)]

    db.rows(undo)
    db.headers(update, "once")
    assert db.rows("SELECT v FROM t") == [(1,)]


def test_concurrent_updates_on_one_node_lose_no_increment(db):
    db.write("t n=0i 1")
    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        list(pool.map(db.rows, ["UPDATE t SET n = n + 1"] * 20))
    assert db.rows("SELECT n FROM t") == [(20,)]


def test_computed_update_of_attributes_keeps_concurrent_changes_of_other_fields(db):
    db.rows(f"CREATE DATABASE {db.name}")
    db.rows("CREATE ATTRIBUTE TABLE owners (device_id TAG, customer BIGINT, reboots BIGINT)")
    db.rows("INSERT INTO owners VALUES ('a', 0, 0), ('b', 0, 0)")
    should_stop = threading.Event()

    def count_reboots():
        updates = 0
        while not should_stop.is_set():
            db.rows("UPDATE owners SET reboots = reboots + 1")
            updates += 1
        return updates

    with concurrent.futures.ThreadPoolExecutor() as pool:
        counter = pool.submit(count_reboots)
        try:
            for customer in range(1, 100):
                db.rows(f"INSERT INTO owners VALUES ('a', {customer}, 0)")
                for _ in range(3):
                    assert db.rows("SELECT max(customer) FROM owners") == [(customer,)]
        finally:
            should_stop.set()
    rows = db.rows("SELECT customer, reboots FROM owners WHERE device_id = 'b'")
    assert rows == [(0, counter.result())]


@pytest.mark.parametrize("earlier_rows", [20, 30_000])
def test_rows_that_arrive_during_a_delete_are_saved_or_spared(db, earlier_rows):
    def line(number):
        return f"t,device_id=d{number % 16},site=a v=1 {number + 1}"

    db.write(*map(line, range(earlier_rows)))
    numbers = itertools.count(earlier_rows)
    should_stop = threading.Event()

    def write():
        while not should_stop.is_set():
            db.write(line(next(numbers)))

    with concurrent.futures.ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            for _ in range(3):
                db.rows(db.change("DELETE FROM t WHERE site = 'a'"))
        finally:
            should_stop.set()
        writer.result()
    assert db.rows("SELECT count(*) FROM t") == [(next(numbers),)]


@pytest.mark.parametrize("earlier_rows", [16, 30_000])
def test_late_rows_and_overwrites_during_a_delete_are_not_lost(db, earlier_rows):
    db.write(*(f"t,device_id=d{n % 16},site=a v=0i {10**9 + n}" for n in range(earlier_rows)))
    db.write("t,device_id=d0,site=a late=1i,v=1i 1")
    acknowledged = [1]

    def write(should_stop):
        while not should_stop.is_set():
            number = len(acknowledged) + 1
            db.write(
                f"t,device_id=d{number % 16},site=a late={number}i {number}",
                f"t,device_id=d0,site=a v={number}i {10**9}",
            )
            acknowledged.append(number)

    for attempt in range(5):
        should_stop = threading.Event()
        with concurrent.futures.ThreadPoolExecutor() as pool:
            writer = pool.submit(write, should_stop)
            try:
                undo = db.change("DELETE FROM t WHERE site = 'a'")
            finally:
                should_stop.set()
            writer.result()

        # A plain undo is refused if the writer has stored the overwritten row again.
        db.rows(f"{undo} AS saved{attempt}")
        tables = ["t", *(f"saved{earlier}" for earlier in range(attempt + 1))]
        query = "SELECT coalesce(late, 0) AS a, coalesce(v, 0) AS b FROM {} GROUP BY 1, 2"
        rows = [row for table in tables for row in db.rows(query.format(table))]
        assert {late for late, _ in rows} - {0} == set(acknowledged)
        assert max(v for _, v in rows) == len(acknowledged)
        db.write(*(f"t,device_id=d1,site=a v=0i {10**9 + n}" for n in range(earlier_rows)))


def test_retention_reaches_saved_rows_and_views_keep_their_frozen_buckets(db):
    db.write(*(f"t,device_id=a v={age} {NOW_S - age * DAY_S}" for age in (1, 20, 50)))
    db.rows(
        "CREATE MATERIALIZED VIEW hourly AS "
        "SELECT time_bucket('1h', time) AS time, sum(v) AS v FROM t GROUP BY 1"
    )
    db.rows("ALTER TABLE t SET retention = '30d' PURGE")
    # The table keeps its rows for longer than its database.
    db.rows(f"ALTER DATABASE {db.name} SET retention = '2d' PURGE")

    recent = db.headers("UPDATE t SET v = v WHERE time > now() - INTERVAL '5 days'")
    assert "frozen" not in recent["alluvium-notice"]
    everything = db.headers("DELETE FROM t")
    assert "frozen buckets" in everything["alluvium-notice"]
    db.rows("COMPACT")
    db.rows(f"UNDROP {everything['alluvium-undo-id']}")
    assert db.rows("SELECT v FROM t ORDER BY v") == [(1,), (20,)]

    undo = db.change("DELETE FROM t")
    db.rows("ALTER TABLE t SET retention = '10d' PURGE")
    db.rows(f"{undo} AS saved")
    assert db.rows("SELECT v FROM saved") == [(1,)]


@pytest.mark.parametrize("scope", ["TABLE", "DATABASE"])
@pytest.mark.parametrize("statement", ["DELETE FROM t", "UPDATE t SET v = 0"])
def test_undo_is_refused_while_a_retention_only_hides_its_rows(node, scope, statement):
    db = Database(node, f"hidden_{scope}_{statement[:6]}".lower())
    db.write(*(f"t,device_id=a v={age} {NOW_S - age * DAY_S}" for age in (1, 60)))
    undo = db.change(statement)
    db.rows(f"ALTER {scope} {'t' if scope == 'TABLE' else db.name} SET retention = '30d'")
    entry = f"SELECT undo FROM system.dropped WHERE database = '{db.name}' AND kind = 'retention'"
    [(lengthen,)] = db.rows(entry)

    error = failure(node, undo, db.name)[1]
    assert f"{lengthen} first" in error and f"{undo} AS t_restored" in error
    db.rows(lengthen)
    assert "expired" not in str(db.rows(undo))
    assert db.rows("SELECT v FROM t ORDER BY v") == [(1,), (60,)]


def test_undo_names_the_rows_and_views_that_retention_has_reached(db):
    db.write(*(f"t,device_id=a v={age} {NOW_S - age * DAY_S}" for age in (1, 60)))
    db.rows(
        "CREATE MATERIALIZED VIEW hourly AS "
        "SELECT time_bucket('1h', time) AS time, sum(v) AS v FROM t GROUP BY 1"
    )
    undo = db.change("UPDATE t SET v = 0")
    db.rows("ALTER TABLE t SET retention = '30d' PURGE")

    message = str(db.rows(undo))
    assert "1 of the 2 rows had expired" in message and "buckets of hourly before" in message
    assert "hourly LOAD FROM archive REPLACE" in message


@pytest.mark.parametrize("statement", ["DELETE FROM t", "UPDATE t SET v = 0, w = 7"])
def test_undo_repairs_the_buckets_that_have_frozen_since(node, statement):
    db = Database(node, f"refrozen_{statement[:6]}".lower())
    edge = NOW_S - DAY_S
    times = {1: edge, 2: edge, 4: edge + 1, 8: NOW_S}
    db.write(*(f"t,device_id=d{v} v={v} {at}" for v, at in times.items()), f"t w=1 {NOW_S}")
    db.rows(
        "CREATE MATERIALIZED VIEW sums AS "
        "SELECT time_bucket('1s', time) AS time, sum(v) AS v, count(w) AS w FROM t GROUP BY 1"
    )
    buckets = db.rows("SELECT * FROM sums ORDER BY time")
    undo = db.change(f"{statement} WHERE device_id <> 'd1'")
    db.rows(f"ALTER TABLE t SET retention = '{int(time.time()) - edge + 5}s' PURGE")

    def has_expired():
        db.rows("COMPACT")
        return not db.rows("SELECT v FROM t WHERE time < now() - INTERVAL '1 hour'")

    time.sleep(8)
    wait_until("the old rows have expired", has_expired)
    message = str(db.rows(undo))
    assert "2 of the 3 rows had expired" in message and "LOAD FROM" not in message
    for _ in range(2):
        assert db.rows("SELECT * FROM sums ORDER BY time") == buckets
        assert db.rows("SELECT sum(v) FROM t") == [(8,)]
        db.rows("COMPACT")


def test_erasure_removes_saved_rows_with_the_id_in_any_tag_or_text(node, db):
    device = "erased-4711"
    db.write(
        f't,device_id={device} v=1,note="own" 1',
        f"t,device_id=a,gateway={device} v=2 1",
        f't,device_id=b v=3,note="{device}" 1',
        't,device_id=c v=4,note="kept" 1',
    )
    undo = db.change("DELETE FROM t")
    db.rows("FLUSH")

    db.rows(f"ERASE DEVICE '{device}' WAIT")
    files = [path for path in node.data_dir.rglob("*") if path.is_file()]
    assert not [path for path in files if device.encode() in path.read_bytes()]
    assert "expired" not in str(db.rows(undo))
    assert db.rows("SELECT v FROM t") == [(4,)]


def test_saved_rows_go_with_their_table(node, db):
    db.write("t v=1 1")
    undo = db.change("DELETE FROM t")
    db.rows("DROP TABLE t")
    assert "first bring that back" in failure(node, undo, db.name)[1]
    db.rows("UNDROP TABLE t")
    db.rows(undo)

    db.change("DELETE FROM t")
    db.rows("DROP TABLE t PURGE")
    assert db.entries() == []


@pytest.mark.parametrize("values", ["'y'", "upper(g)", "'y', g_since = NULL"])
def test_undo_of_a_resale_hides_the_rows_of_the_buyer(node, values):
    db = Database(node, "resale_" + re.sub(r"\W", "", values))
    db.write("t,device_id=a v=1 1")
    db.rows("CREATE ATTRIBUTE TABLE own (device_id TAG, g TEXT)")
    db.rows("INSERT INTO own VALUES ('a', 'x')")
    token = node.create_token(db.name, "read", db.name, "--scope-table", "own", "--scope", "g=x")

    def count_visible():
        with node.connect(db.name, token) as connection:
            return connection.execute("SELECT count(*) FROM t").fetchone()[0]

    undo = db.change(f"UPDATE own SET g = {values}")
    db.rows("INSERT INTO t (time, device_id, v) VALUES (now(), 'a', 2)")
    assert "g_since" in str(db.rows(undo))
    assert db.rows("SELECT g FROM own") == [("x",)] and count_visible() == 0

    # The correction of a mistaken assignment can be undone too, but not across a resale.
    undo = db.change("UPDATE own SET g_since = NULL")
    wait_until("the history is visible", lambda: count_visible() == 2)
    db.rows(undo)
    wait_until("the history is hidden", lambda: count_visible() == 0)
    undo = db.change("UPDATE own SET g_since = NULL")
    db.rows(db.change("UPDATE own SET g = 'y'"))
    assert "nothing was undone" in failure(node, undo, db.name)[1]


def test_saved_rows_are_purged_when_the_window_ends(tmp_path):
    server = Server(tmp_path / "data", "--shards", 2, "--undo-window", "1s")
    try:
        server.request("/write", "t v=1 1")
        server.sql("DELETE FROM t")
        server.sql("COMPACT")
        wait_until("the entry is gone", lambda: not server.sql("SELECT id FROM system.dropped"))
        wait_until("its file is gone", lambda: not list(server.data_dir.rglob("*.parquet")))
    finally:
        server.kill()


@pytest.mark.slow
@pytest.mark.serial
def test_changes_are_undone_in_a_cluster(tmp_path):
    cluster = DevCluster(tmp_path / "c", "--ingest", 1, "--storage", 3, "--query", 1)
    try:
        lines = "\n".join(f"m,device_id=d{i % 50} v={i} {i}" for i in range(20_000))
        cluster.request_until(lambda r: r[0] == 204, "ingest-1", "/write?db=default", lines)
        totals = "SELECT count(*) AS n, count(v) AS known, sum(v) AS v FROM m"
        before = cluster.sql(totals)

        assert cluster.sql("UPDATE m SET v = nullif(v, 7) + 1") == [{"count": 20_000}]
        assert cluster.sql(totals)[0]["v"] == before[0]["v"] - 7 + 19_999
        assert cluster.sql("DELETE FROM m WHERE device_id LIKE 'd1_'") == [{"count": 4_000}]
        for entry in cluster.sql("SELECT undo FROM system.dropped ORDER BY id DESC"):
            cluster.sql(entry["undo"])
        assert cluster.sql(totals) == before
    finally:
        cluster.terminate()


@pytest.mark.slow
@pytest.mark.serial
def test_updates_through_three_nodes_lose_no_increment_and_survive_a_dead_one(tmp_path):
    cluster = DevCluster(tmp_path / "c", "--ingest", 1, "--storage", 3, "--query", 3)
    nodes = cluster.nodes_with_role("query")

    def succeeds(node, sql):
        response = cluster.request(node, "/sql?db=default", sql, 60)
        return response is not None and response[0] == 200

    try:
        lines = "\n".join(f"m,device_id=d{i} n=0i 1" for i in range(8))
        cluster.request_until(lambda r: r[0] == 204, "ingest-1", "/write?db=default", lines)
        cluster.sql("CREATE ATTRIBUTE TABLE owners (device_id TAG, owner TEXT, n BIGINT)")
        cluster.sql("INSERT INTO owners VALUES ('a', 'ann', 0), ('b', 'ann', 0)")
        for table in ("m", "owners"):
            updates = [f"UPDATE {table} SET n = n + 1"] * 30
            with concurrent.futures.ThreadPoolExecutor(6) as pool:
                assert all(pool.map(succeeds, itertools.cycle(nodes), updates))
            assert cluster.sql(f"SELECT DISTINCT n FROM {table}") == [{"n": 30}]
        assert cluster.sql("SELECT DISTINCT owner FROM owners") == [{"owner": "ann"}]

        # A node with a backlog of updates almost always holds the lock.
        update = "UPDATE m SET n = n + 1 PURGE"
        with concurrent.futures.ThreadPoolExecutor(4) as pool:
            backlog = [pool.submit(succeeds, nodes[-1], update) for _ in range(200)]
            backlog[3].result()
            cluster.kill(nodes[-1])
        assert succeeds(nodes[0], update)
        acknowledged = 31 + sum(future.result() for future in backlog)
        assert cluster.sql("SELECT min(n) AS n FROM m")[0]["n"] >= acknowledged
    finally:
        cluster.terminate()
