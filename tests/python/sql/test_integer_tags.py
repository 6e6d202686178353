"""Tags that are declared as integers: they stay text, and are ordered like DuckDB's integers."""

import csv
import json

import duckdb
import pytest

from harness import wait_until
from harness.dev_cluster import DevCluster
from harness.issuer import Signer
from harness.protocol_node import adbc, failure, kinds, select
from harness.server import Server

CELLS = [2, 9, 10, -3, -20, 100, 2**53, 2**53 + 1]
ROWS = ", ".join(
    f"('2026-01-01 00:0{minute}:00', 'd{device}', {cell}, {device * 100 + minute * 10 + n})"
    for device in range(6)
    for minute in range(3)
    for n, cell in enumerate(CELLS[: device + 3])
)
COLUMNS = "time TIMESTAMP, device_id TEXT, cell BIGINT, v BIGINT"
SETUP = [
    f"CREATE TABLE pack ({COLUMNS}, PRIMARY KEY (device_id, cell, time))",
    f"INSERT INTO pack VALUES {ROWS}",
    "CREATE TABLE bare (time TIMESTAMP, cell BIGINT, v BIGINT, PRIMARY KEY (cell, time))",
    "INSERT INTO bare SELECT time, cell, v FROM pack WHERE device_id = 'd5'",
    "CREATE TABLE copied AS SELECT time, device_id, cell AS c, v FROM pack",
    "CREATE VIEW renamed AS SELECT device_id, cell AS c, v FROM pack",
]
QUERIES = [
    "SELECT min(cell), max(cell), max(DISTINCT cell) FROM pack",
    "SELECT min(cell), max(cell) FROM pack WHERE v < 0",
    "SELECT min(cell), max(cell) FROM bare",
    "SELECT device_id, max(cell) FILTER (WHERE cell < 50) FROM pack GROUP BY 1 ORDER BY 2, 1",
    "SELECT device_id FROM pack GROUP BY 1 HAVING max(cell) > 9 AND min(cell) < -4 ORDER BY 1",
    "SELECT count(*) FROM pack WHERE cell < 10",
    "SELECT count(*) FROM pack WHERE cell < '10'",
    "SELECT count(*) FROM pack WHERE cell < '9'",
    "SELECT count(*) FROM pack WHERE '9' <= cell AND device_id = 'd4'",
    "SELECT count(*) FROM pack WHERE cell > 9007199254740992",
    "SELECT count(*) FROM pack WHERE cell >= 9.5",
    "SELECT count(*) FROM pack WHERE cell BETWEEN '9' AND '100'",
    "SELECT count(*) FROM pack WHERE cell NOT BETWEEN -5 AND 10",
    "SELECT count(*) FROM pack WHERE cell > (SELECT min(cell) FROM pack WHERE device_id = 'd1')",
    "SELECT count(*) FROM bare a JOIN bare b ON a.time = b.time AND a.cell < b.cell AND a.v < b.v",
    "SELECT count(*) FROM bare a WHERE EXISTS "
    "(SELECT 1 FROM bare b WHERE b.time = a.time AND b.v < a.v AND b.cell > a.cell)",
    "SELECT count(*) FROM bare WHERE cell >= ALL (SELECT cell FROM pack WHERE device_id = 'd0')",
    "SELECT count(*) FROM bare WHERE cell < ANY (SELECT max(cell) FROM pack WHERE v < 9)",
    "SELECT sum(v) OVER (ORDER BY cell RANGE 7 PRECEDING) FROM bare ORDER BY v",
    "SELECT cell, v FROM bare ORDER BY cell, time",
    "SELECT v FROM bare ORDER BY cell DESC, time LIMIT 7",
    "SELECT v FROM pack ORDER BY device_id, cell, time",
    "SELECT v FROM pack WHERE device_id = 'd3' ORDER BY cell, time LIMIT 5",
    "SELECT DISTINCT cell FROM pack ORDER BY 1",
    "SELECT cell AS c, sum(v) FROM pack GROUP BY cell, cell ORDER BY c DESC",
    "SELECT cell, count(*) FROM pack GROUP BY ROLLUP (cell) ORDER BY cell NULLS FIRST",
    "SELECT DISTINCT ON (cell) cell, v FROM bare ORDER BY cell, time DESC",
    "SELECT DISTINCT ON (device_id) v FROM pack ORDER BY device_id, cell DESC, time",
    "SELECT max(x) FROM (SELECT min(cell) AS x FROM pack GROUP BY device_id, v % 2) q",
    "WITH q (x) AS (SELECT cell FROM bare) SELECT x FROM q WHERE x < '100' ORDER BY x",
    "SELECT cell FROM bare UNION SELECT cell FROM pack ORDER BY 1",
    "SELECT coalesce(a.cell, b.cell) FROM bare a FULL JOIN pack b ON a.v = b.v ORDER BY 1",
    "SELECT c, v FROM renamed WHERE c > '2' ORDER BY c, v",
    "SELECT max(c) FROM copied",
    "SELECT v, rank() OVER (ORDER BY cell), lag(v) OVER (PARTITION BY time ORDER BY cell) "
    "FROM bare ORDER BY v",
    "SELECT max(cell) OVER (PARTITION BY time), min(cell) OVER (ORDER BY v), "
    "max(cell) OVER (ORDER BY v ROWS 1 PRECEDING) FROM bare ORDER BY v",
    "SELECT lead(cell) OVER (ORDER BY v) AS next FROM bare ORDER BY next NULLS LAST",
    "SELECT string_agg(CAST(v AS TEXT), ' ' ORDER BY cell, time) FROM bare",
    "SELECT CAST(cell AS TEXT) AS text FROM bare ORDER BY text",
]


def as_text(rows):
    return [["" if value is None else str(value) for value in row] for row in rows]


def compare_with_duckdb(sql):
    """Runs all queries with `sql`, on rows in memory and in files."""
    oracle = duckdb.connect()
    for statement in SETUP:
        oracle.execute(statement)
        sql(statement)
    for maintenance in ("SELECT 1", "FLUSH"):
        sql(maintenance)
        for query in QUERIES:
            assert sql(query) == as_text(oracle.execute(query).fetchall()), query

    for statement in [
        "UPDATE pack SET v = -1 WHERE cell BETWEEN 9 AND 10",
        "DELETE FROM pack WHERE cell < '9'",
    ]:
        assert sql(statement) == as_text(oracle.execute(statement).fetchall())
    rest = "SELECT cell, v FROM pack ORDER BY 1, 2"
    assert sql(rest) == as_text(oracle.execute(rest).fetchall())


def rows_of(response):
    assert response[0] == 200, response
    body = response[-1]
    lines = (body if isinstance(body, str) else body.decode()).splitlines()
    return [row or [""] for row in csv.reader(lines)][1:]


def test_order_is_that_of_integers(server):
    compare_with_duckdb(lambda sql: rows_of(server.request("/sql", sql, format="csv")))


@pytest.mark.slow
def test_order_and_omitted_attributes_on_a_cluster(tmp_path):
    cluster = DevCluster(tmp_path, "--ingest", 1, "--storage", 3, "--query", 1, "--shards", 6)
    try:
        cluster.request_until(lambda r: r[0] == 204, "ingest-1", "/write", "m v=1")

        def send(sql):
            return cluster.request("query-1", "/sql?format=csv", sql, 60)

        compare_with_duckdb(lambda sql: rows_of(send(sql)))

        rows_of(send("CREATE ATTRIBUTE TABLE owners (device_id TAG, owner TEXT, n BIGINT)"))
        partial = "INSERT INTO owners (device_id, n) SELECT device_id, max(v) FROM pack GROUP BY 1"
        assert rows_of(send(partial)) == [["6"]]
        rows_of(send("UPDATE owners SET owner = 'Ann' WHERE device_id = 'd4'"))
        status, error = send(partial)
        assert status == 400 and "'d4'" in error
    finally:
        cluster.terminate()


@pytest.fixture
def cells(node, request):
    """A table with the cells 2, 9 and 10."""
    table = request.node.originalname[5:40]
    node.create_table(table, "time TIMESTAMP, h INT, cell INT, v REAL, PRIMARY KEY (cell, time)")
    node.write("home", "\n".join(f"{table},h={n},cell={n} v={n} 1767225600" for n in (2, 9, 10)))
    return table


def test_tag_stays_text_on_every_protocol(node, cells):
    assert kinds(node, cells)["cell"] == "tag"
    with node.connect() as connection:
        for bound in ("10", 10):
            query = f"SELECT max(cell) FROM {cells} WHERE cell <= %s"
            assert connection.execute(query, [bound]).fetchall() == [("10",)]
    with adbc(node) as connection, connection.cursor() as cursor:
        cursor.execute(f"SELECT cell FROM {cells} WHERE cell > ? ORDER BY cell", ["2"])
        assert cursor.fetchall() == [("9",), ("10",)]


def test_other_text_follows_the_numbers(node, cells):
    node.write("home", f"{cells},cell=spare v=1 1\n{cells},cell=007 v=1 1\n{cells} v=1 1")
    ordered = select(node, f"SELECT cell FROM {cells} ORDER BY cell")
    assert ordered == [("2",), ("007",), ("9",), ("10",), ("spare",), (None,)]
    assert select(node, f"SELECT max(cell) FROM {cells} WHERE cell <= 7") == [("007",)]
    assert select(node, f"SELECT count(*) FROM {cells} WHERE cell = '7'") == [(0,)]


def test_derived_tables_have_the_order(node, cells):
    query = (
        f"SELECT time_bucket('1h', time) AS time, cell, sum(v) {{}} AS v FROM {cells} GROUP BY 1, 2"
    )
    node.sql(f"CREATE MATERIALIZED VIEW hourly AS {query.format('')}", "home")
    for source in ("hourly", f"latest({cells})", f"device_state({cells}, cell)"):
        rows = select(node, f"SELECT cell FROM {source} WHERE cell > '2' ORDER BY cell")
        assert rows == [("9",), ("10",)], source

    filtered = query.format("FILTER (WHERE cell < '10')")
    node.sql(f"CREATE MATERIALIZED VIEW filtered AS {filtered}", "home")
    assert select(node, "SELECT sum(v) FROM filtered") == [(11,)]
    highest = query.format("").replace("sum(v)", "max(cell)")
    assert "cast the tag" in failure(node, f"CREATE MATERIALIZED VIEW never AS {highest}")[1]

    gaps = (
        f"SELECT time_bucket_gapfill('1m', time) AS t, cell, locf(max(cell)) FROM {cells} WHERE "
        "time >= '2026-01-01' AND time < '2026-01-01 00:02:00' GROUP BY 1, 2 ORDER BY 2, 1"
    )
    assert [row[2] for row in select(node, gaps)] == ["2", "2", "9", "9", "10", "10"]


def test_aggregate_that_sorts_its_argument_is_refused(node, cells):
    for call in (
        "array_agg(DISTINCT {0} ORDER BY {0})",
        "percentile_disc(1) WITHIN GROUP (ORDER BY {0})",
    ):
        assert "BIGINT" in failure(node, f"SELECT {call.format('cell')} FROM {cells}")[1]
        [(result,)] = select(node, f"SELECT {call.format('cell::BIGINT')} FROM {cells}")
        assert result in ([2, 9, 10], 10)


def test_influxql_orders_text(node, cells):
    def series(text):
        body = node.request("/query", db="home", q=text)[2]
        return json.loads(body)["results"][0]["series"]

    groups = series(f"SELECT sum(v) FROM {cells} GROUP BY cell")
    assert [group["tags"]["cell"] for group in groups] == ["10", "2", "9"]
    [values] = series(f"SHOW TAG VALUES FROM {cells} WITH KEY = cell LIMIT 1")
    assert values["values"] == [["cell", "10"]]


def test_show_create_keeps_the_order(node, cells):
    [(statement,)] = select(node, f"SHOW CREATE TABLE {cells}")
    assert "h TAG, cell INTEGER, v REAL, PRIMARY KEY (h, cell, time)" in statement
    node.sql("CREATE DATABASE clone WITH (routing_tag = 'h')")
    node.sql(statement, "clone")
    assert node.sql(f"SHOW CREATE TABLE {cells}", "clone") == [{"statement": statement}]

    node.sql("CREATE ATTRIBUTE TABLE slots (slot INT PRIMARY KEY, v REAL)", "home")
    node.sql("INSERT INTO slots VALUES (9, 1), (10, 1)", "home")
    assert select(node, "SELECT max(slot) FROM slots") == [("10",)]
    assert "PRIMARY KEY (slot)" in select(node, "SHOW CREATE TABLE slots")[0][0]


def test_device_is_no_number(node, cells):
    query = f"SELECT max(h), max(cell) FROM {cells}"
    assert select(node, query) == [("9", "10")]
    node.sql(f"ALTER TABLE {cells} SET device_tag = 'cell'", "home")
    assert select(node, query) == [("10", "9")]


@pytest.mark.parametrize("db", ["token", "issuer"])
def test_scope_is_no_number(node, db, tmp_path):
    def create(table):
        columns = "time TIMESTAMP, site INT, cell INT, v REAL, PRIMARY KEY (site, cell, time)"
        node.sql(f"CREATE TABLE {table} ({columns})", db)
        node.write(db, f"{table},site=9,cell=9 v=1 1\n{table},site=10,cell=10 v=1 1")

    def greatest(table):
        return node.sql(f"SELECT max(site) AS site, max(cell) AS cell FROM {table}", db)

    node.sql(f"CREATE DATABASE {db}")
    create("earlier")
    assert greatest("earlier") == [{"site": "10", "cell": "10"}]
    if db == "token":
        node.create_token("site", "read", db, "--scope", "site=9")
    else:
        key = Signer(tmp_path / "key.pub", db, db).public_path
        flags = ["--tables", "earlier", "--scope-tag", "site", "--public-key", key]
        node.cli("issuer", "create", db, "--db", db, *flags)
    create("later")
    assert greatest("earlier") == greatest("later") == [{"site": "9", "cell": "10"}]


def test_declaration_is_durable_and_waits_for_the_upgrade(tmp_path):
    def create(table):
        columns = "time TIMESTAMP, cell INT, v REAL, PRIMARY KEY (cell, time)"
        server.sql(f"CREATE TABLE {table} ({columns})")
        server.sql(f"INSERT INTO {table} VALUES (1, 9, 1), (1, 10, 1)")

    # The flag stands for a node of release 0.3 in the cluster.
    server = Server(tmp_path / "data", "--max-cluster-version", 14)
    try:
        create("old")
        assert server.stop() == 0
        server = Server(tmp_path / "data")
        wait_until(
            "the upgrade ends", lambda: b"cluster_version 15" in server.request("/metrics")[2]
        )
        create("new")
        server.kill()
        server.start()
        query = "SELECT (SELECT max(cell) FROM old) AS old, (SELECT max(cell) FROM new) AS new"
        assert server.sql(query) == [{"old": "9", "new": "10"}]
    finally:
        server.kill()
