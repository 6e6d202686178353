"""Tests DELETE over HTTP, PostgreSQL, Flight SQL, InfluxQL and InfluxDB 2's API."""

import datetime
import json

import duckdb
import influxdb
import influxdb_client
import psycopg
import pytest

from harness.dev_cluster import DevCluster
from harness.protocol_node import ADMIN, START, Node, adbc, failure, select

LIMIT = 25
START_S = 1767225600
# The tags `h` and `room` of each series. Some are absent, and some contain LIKE's wildcards.
SERIES = [("a1", "attic"), ("a_1", None), ("b.1", "cellar"), ("b%1", "attic"), (None, "hall")]
CONDITIONS = [
    "h = 'a1'",
    "h <> 'a1'",
    "room IS NULL OR h IS NULL",
    "NOT (room IN ('attic', 'x', 'y', 'z') AND time >= '2026-01-01 02:00:00')",
    "room NOT IN ('attic', NULL)",
    "h LIKE 'a_' OR h NOT LIKE '%1' OR h LIKE 'b.%'",
    r"h LIKE 'b\%%' ESCAPE '\' OR room > 'c'",
    "time BETWEEN '2026-01-01 01:00:00' AND '2026-01-01 02:00:00' AND 'b' <= h",
    "time <> '2026-01-01 01:00:00' AND room IS NOT NULL",
    "upper(room) = 'ATTIC' AND time < '2026-01-01 03:00:00'",
    "h IN (SELECT h FROM {t} WHERE v = 0)",
    "time < (SELECT max(time) FROM {t}) - INTERVAL '1 hour'",
    "extract(hour FROM time) = 2",
    "date_trunc('hour', time) BETWEEN '2026-01-01 01:00:00' AND '2026-01-01 02:00:00'",
    "time::DATE = '2026-01-02'",
    "v > 10 OR room = 'attic'",
    "v IS NULL",
    "false",
]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    node = Node(tmp_path_factory.mktemp("node") / "data", "--query-max-delete-rows", LIMIT)
    yield node
    code, output = node.stop(), "".join(node.output)
    assert code == 0 and "panicked" not in output, output


def write_hours(node, table, hosts, hours=range(4)):
    lines = [f"{table},h={h} v={hour} {START_S + 3600 * hour}" for h in hosts for hour in hours]
    node.write("home", "\n".join(lines))


def remaining(node, table):
    return [f"{h}{v:.0f}" for h, v in select(node, f"SELECT h, v FROM {table} ORDER BY h, time")]


def test_outlier_stays_deleted_after_a_restart_and_a_compaction(server):
    lines = "\n".join(f"probe celsius={value} {i}" for i, value in enumerate([20, 85, 21]))
    assert server.request("/write", lines)[0] == 204
    assert server.sql("DELETE FROM probe WHERE celsius > 80") == [{"count": 1}]

    def restart():
        server.kill()
        server.start()

    for step in (lambda: None, restart, lambda: server.sql("COMPACT"), restart):
        step()
        rows = server.sql("SELECT celsius FROM probe ORDER BY time")
        assert rows == [{"celsius": 20}, {"celsius": 21}]


@pytest.mark.parametrize("table", ["tank", "flushed_tank"])
def test_latest_returns_the_real_newest_row_once_a_future_one_is_deleted(node, table):
    node.write("home", f"{table},h=t level=1 100\n{table},h=t level=2 200")
    node.write("home", f"{table},h=t level=99 {2**32 - 1}")
    if table == "flushed_tank":
        node.sql("FLUSH", "home")
    latest = f"SELECT level FROM latest({table})"
    assert node.sql(latest, "home") == [{"level": 99}]
    assert node.sql(f"DELETE FROM {table} WHERE time > now()", "home") == [{"count": 1}]
    assert node.sql(latest, "home") == [{"level": 2}]


def test_conditions_delete_what_duckdb_deletes(node):
    rows = [
        (START + datetime.timedelta(hours=hour), h, room, None if hour == 3 else 4.0 * i + hour)
        for i, (h, room) in enumerate(SERIES)
        for hour in range(4)
    ]

    def line(table, time, h, room, v):
        tags = "".join(f",{key}={value}" for key, value in [("h", h), ("room", room)] if value)
        field = "other=1" if v is None else f"v={v}"
        return f"{table}{tags} {field} {START_S + (time - START).seconds}"

    tables = [f"condition{i}" for i in range(len(CONDITIONS))]
    node.write("home", "\n".join(line(table, *row) for table in tables for row in rows))
    oracle = duckdb.connect()
    with node.connect() as connection:
        for table, condition in zip(tables, CONDITIONS, strict=True):
            oracle.execute(f"CREATE TABLE {table} (time TIMESTAMP, h TEXT, room TEXT, v DOUBLE)")
            oracle.executemany(f"INSERT INTO {table} VALUES (?, ?, ?, ?)", rows)
            delete = f"DELETE FROM {table} WHERE {condition.format(t=table)}"
            (count,) = oracle.execute(delete).fetchone()
            assert connection.execute(delete).statusmessage == f"DELETE {count}", condition
            query = f"SELECT time, h, room, v FROM {table} ORDER BY time, h NULLS FIRST"
            expected = oracle.execute(query).fetchall()
            assert select(node, query) == expected, condition


def test_only_listed_rows_are_limited(node):
    write_hours(node, "many", "abcz", range(LIMIT + 1))
    status, message = failure(node, "DELETE FROM many WHERE v >= 0 AND h = 'a'")
    assert status == 400 and "query_max_delete_rows" in message
    for condition, count in [
        ("v > 0 AND h = 'a'", LIMIT),
        ("upper(h) = 'B'", LIMIT + 1),
        ("h = 'z' AND time::DATE <= '2026-01-02'", LIMIT + 1),
        ("(h ~ '^[c-d]' OR time > now()) AND time < '9999-01-01'", LIMIT + 1),
    ]:
        assert node.sql(f"DELETE FROM many WHERE {condition}", "home") == [{"count": count}]
    assert remaining(node, "many") == ["a0"]


def test_table_without_the_routing_tag_loses_only_the_matching_rows(node):
    node.write("home", "rooms,room=a v=1 1\nrooms,room=b v=2 1\nrooms v=3 1")
    assert node.sql("DELETE FROM rooms AS r WHERE r.v <> 2", "home") == [{"count": 2}]
    assert select(node, "SELECT room FROM rooms") == [("b",)]


def test_later_writes_survive_a_delete_and_its_keyed_retry(node):
    write_hours(node, "retried", "a", [0, 1])
    request = "/sql", "DELETE FROM retried", {"Idempotency-Key": "once"}
    assert node.request(*request, db="home")[0] == 200
    write_hours(node, "retried", "a", [1])
    assert node.request(*request, db="home")[0] == 200
    assert remaining(node, "retried") == ["a1"]


def test_mistakes_delete_nothing(node):
    write_hours(node, "safe", "a", [0])
    for sql, words in [
        ("DELETE FROM safe oops", "expected WHERE"),
        ("DELETE FROM safe WHERE v = 0 LIMIT 1", "only a WHERE clause"),
        ("DELETE FROM safe WHERE v = 0 UNION SELECT * FROM safe", "only a WHERE clause"),
        ("DELETE FROM safe WHERE colour = 'red'", "colour"),
        ("DELETE FROM safe WHERE true; SELECT 1", "multiple statements"),
        ("DELETE FROM system.tables", "system table"),
        ("EXPLAIN ANALYZE DELETE FROM safe", "no plan"),
    ]:
        status, message = failure(node, sql)
        assert status == 400 and words in message, (sql, message)
    assert node.request("/sql", "DELETE FROM safe", db="home", consistency="stale")[0] == 400
    for path in ("/sql", "/query"):
        assert b"POST" in node.request(path, db="home", q="DELETE FROM safe")[2]
    with (
        node.connect(token=node.create_token("user", "read,write", "home")) as connection,
        pytest.raises(psycopg.errors.InsufficientPrivilege),
    ):
        connection.execute("DELETE FROM safe")
    assert remaining(node, "safe") == ["a0"]


def test_drivers_bind_parameters_and_report_the_count(node):
    write_hours(node, "bound", "abc", [0, 1])
    with node.connect() as connection:
        sql = "DELETE FROM public.bound WHERE h = %s AND time > %s"
        assert connection.execute(sql, ("a", START), prepare=True).rowcount == 1
    with adbc(node) as connection, connection.cursor() as cursor:
        cursor.executemany("DELETE FROM bound WHERE h = ? AND v = ?", [("b", 0.0), ("c", 1.0)])
        assert cursor.rowcount == 2
    assert remaining(node, "bound") == ["a0", "b1", "c0"]


def test_influxdb_2_client_deletes_by_range_and_predicate(node):
    for table in ("v2a", "v2b"):
        write_hours(node, table, "pq")
    hours = "2026-01-01T01:00:00Z", "2026-01-01T02:00:00Z"
    with influxdb_client.InfluxDBClient(node.url, ADMIN, org="any") as client:
        api = client.delete_api()
        api.delete(*hours, '_measurement="v2a" AND h="p"', "home")
        api.delete("0001-01-01T00:00:00Z", hours[0], '(h="q") and h!="x"', "home")
        for predicate, bucket, status in [
            ('h="p" OR h="q"', "home", 400),
            ('_field="v"', "home", 400),
            ('_measurement="v2b" and v!="1"', "home", 400),
            ('_measurement="v2b" and unknown!="x"', "home", 400),
            ("", "missing", 404),
        ]:
            with pytest.raises(influxdb_client.rest.ApiException) as error:
                api.delete(*hours, predicate, bucket)
            assert error.value.status == status and json.loads(error.value.body)["message"]
    assert remaining(node, "v2a") == ["p0", "p3", "q2", "q3"]
    assert remaining(node, "v2b") == ["p0", "p1", "p2", "p3", "q2", "q3"]


def test_influxdb_1_client_deletes_series_and_measurements(node):
    write_hours(node, "v1a", "xy", [0, 1])
    write_hours(node, "v1b", "xy", [0, 1])
    client = influxdb.InfluxDBClient("127.0.0.1", node.port, "any", ADMIN, "home")
    client.query("DELETE FROM /^v1/ WHERE h =~ /x/ AND time > '2026-01-01'", method="POST")
    client.delete_series(measurement="v1a", tags={"h": "y"})
    assert (remaining(node, "v1a"), remaining(node, "v1b")) == (["x0"], ["x0", "y0", "y1"])
    for _ in range(2):
        client.drop_measurement("v1b")
    assert {"name": "v1b"} not in client.get_list_measurements()


@pytest.mark.slow
@pytest.mark.serial
def test_delete_reaches_all_shards_of_a_cluster(tmp_path):
    cluster = DevCluster(tmp_path / "c", "--ingest", 1, "--storage", 3, "--query", 1)
    try:
        lines = "\n".join(f"m,device_id=d{i % 50} v={i} {i}" for i in range(1000))
        cluster.request_until(lambda r: r[0] == 204, "ingest-1", "/write?db=default", lines)
        assert cluster.sql("DELETE FROM m WHERE v >= 900") == [{"count": 100}]
        assert cluster.sql("DELETE FROM m WHERE device_id LIKE 'd1_'") == [{"count": 180}]
        assert cluster.sql("DELETE FROM m WHERE length(device_id) = 2") == [{"count": 180}]
        assert cluster.count() == 540
    finally:
        cluster.terminate()
