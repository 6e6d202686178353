"""Plain views and `SHOW CREATE`."""

import json

import duckdb
import psycopg
import pyarrow.flight
import pytest
import sqlalchemy

from harness import wait_until
from harness.dev_cluster import DevCluster
from harness.protocol_node import adbc, failure, kinds, select
from harness.server import Server

HIGH = "CREATE VIEW high AS SELECT time, h, v FROM m WHERE v > 2"


@pytest.fixture
def sql(node):
    """Runs statements in `home`, and drops their views afterwards."""

    def run(text, db="home"):
        return [tuple(row.values()) for row in node.sql(text, db)]

    yield run
    for database, name in run("SELECT database, name FROM system.views"):
        run(f'DROP VIEW "{database}"."{name}"')


def test_views_agree_with_duckdb(node, sql):
    oracle = duckdb.connect()
    oracle.execute("CREATE TABLE m (h TEXT, v DOUBLE, n BIGINT)")
    oracle.executemany("INSERT INTO m VALUES (?, ?, ?)", select(node, "SELECT h, v, n FROM m"))
    for statement in [
        "CREATE VIEW totals (house, total) AS SELECT h, sum(v), count(*) AS k FROM m GROUP BY h",
        "CREATE VIEW top AS SELECT h, v FROM m ORDER BY v DESC LIMIT 2;",
        "CREATE VIEW mixed AS SELECT house, total FROM totals UNION ALL SELECT * FROM top -- end",
        "CREATE VIEW ranked AS SELECT h, n, rank() OVER (ORDER BY n) AS r FROM m",
    ]:
        oracle.execute(statement)
        sql(statement)

    for query in [
        "SELECT * FROM totals WHERE k > 1",
        "SELECT * FROM top WHERE h = 'a'",
        "SELECT * FROM mixed ORDER BY 1, 2",
        "SELECT r FROM ranked WHERE h = 'b'",
        "SELECT a.h, b.v FROM top a JOIN top b ON a.v < b.v",
        "SELECT n FROM m WHERE v > (SELECT min(total) FROM totals)",
        "WITH m AS (SELECT 1) SELECT max(v) FROM top",
    ]:
        assert sql(query) == select(node, query) == oracle.execute(query).fetchall(), query


def test_replaced_view_is_not_answered_from_a_cached_plan(node, sql):
    sql(HIGH)
    for _ in range(3):
        assert sql("SELECT v FROM high WHERE h = 'a'") == [(2.5,)]
        assert sql("SELECT v FROM high WHERE h = 'b'") == [(88,)]

    assert "CREATE OR REPLACE VIEW" in failure(node, HIGH)[1]
    sql("CREATE VIEW IF NOT EXISTS high AS SELECT 1")
    sql("CREATE OR REPLACE VIEW high AS SELECT time, h, v FROM m WHERE v < 2")
    assert sql("SELECT v FROM high WHERE h = 'a'") == [(1.5,)]

    sql("DROP VIEW high")
    assert "not found" in failure(node, "SELECT v FROM high WHERE h = 'a'")[1]
    assert "does not exist" in failure(node, "DROP VIEW high")[1]
    sql("DROP VIEW IF EXISTS high")


def test_now_in_a_view_is_that_of_each_query(sql):
    sql("CREATE VIEW clock AS SELECT now() AS at, h FROM m")
    assert len({sql("SELECT at FROM clock WHERE h = 'b'")[0] for _ in range(3)}) == 3


def test_filter_on_a_view_prunes_the_scan(sql):
    sql("CREATE VIEW everything AS SELECT * FROM m")

    def scan(table):
        plan = str(sql(f"EXPLAIN SELECT v FROM {table} WHERE h = 'a' AND time > '2026-01-01'"))
        return plan[plan.index("ShardScanExec") :]

    assert scan("everything") == scan("m")


def test_view_is_in_the_catalog_of_every_protocol(node, sql):
    sql("CREATE VIEW means AS SELECT h, avg(v), max(time)::DATE AS day FROM m GROUP BY h")
    assert ("means",) in sql("SHOW TABLES")
    assert list(kinds(node, "means")) == ["h", "avg", "day"]
    assert [row[0] for row in sql("DESCRIBE means")] == ["h", "avg", "day"]
    listing = "SELECT table_type FROM information_schema.tables WHERE table_name = 'means'"
    assert sql(listing) == select(node, listing) == [("VIEW",)]

    engine = sqlalchemy.create_engine(node.pg_url().replace("://", "+psycopg://", 1))
    inspector = sqlalchemy.inspect(engine)
    assert inspector.get_view_names() == ["means"] and "means" not in inspector.get_table_names()
    assert inspector.get_view_definition("means").startswith("SELECT h, avg(v)")
    types = [str(column["type"]) for column in inspector.get_columns("means")]
    assert types == ["TEXT", "DOUBLE PRECISION", "DATE"]
    engine.dispose()
    assert select(node, "SELECT viewname FROM pg_views") == [("means",)]
    assert select(node, "SELECT table_name FROM information_schema.views") == [("means",)]

    with adbc(node) as connection:
        assert connection.adbc_get_table_schema("means").names == ["h", "avg", "day"]
        objects = connection.adbc_get_objects(table_types_filter=["VIEW"]).read_all().to_pylist()
        schemas = objects[0]["catalog_db_schemas"]
        assert [t["table_name"] for s in schemas for t in s["db_schema_tables"]] == ["means"]


def test_catalog_lists_the_common_type_of_a_union(node, sql):
    sql("CREATE VIEW numbers AS SELECT n FROM m UNION ALL SELECT v FROM m")
    listing = "SELECT udt_name FROM information_schema.columns WHERE table_name = 'numbers'"
    assert select(node, listing) == [("float8",)]


def test_view_reads_its_own_database_with_the_rights_of_the_caller(node, sql):
    sql("CREATE VIEW other.newest AS SELECT v FROM latest(secret)")
    sql("CREATE VIEW constant AS SELECT 42 AS answer")
    assert sql("SELECT * FROM other.newest") == [(1,)]
    for source in ["other.secret", "latest(other.secret)", "other.newest", "system.queries"]:
        assert (
            "only its own database" in failure(node, f"CREATE VIEW v AS SELECT * FROM {source}")[1]
        )

    with node.connect(token=node.create_token("editor", "read,write", "home")) as connection:
        assert connection.execute("SELECT * FROM constant").fetchall() == [(42,)]
        assert connection.execute("SELECT name FROM system.views").fetchall() == [("constant",)]
        for statement in [HIGH, "DROP VIEW constant", "SHOW CREATE VIEW other.newest"]:
            with pytest.raises(psycopg.errors.InsufficientPrivilege):
                connection.execute(statement)
        with pytest.raises(psycopg.Error, match="not found"):
            connection.execute("SELECT * FROM other.newest")

    with (
        node.connect(token=node.create_token("writer", "write", "home")) as connection,
        pytest.raises(psycopg.errors.InsufficientPrivilege),
    ):
        connection.execute("SELECT answer FROM constant, pg_class")


@pytest.mark.parametrize("permissions, count", [("write", 0), ("read", 1)])
def test_catalog_shows_the_query_of_a_view_only_with_read(node, sql, permissions, count):
    sql(HIGH)
    sql("CREATE MATERIALIZED VIEW sums AS SELECT time_bucket('1h', time), sum(v) FROM m GROUP BY 1")
    token = node.create_token(f"lists-{permissions}", permissions, "home")
    with node.connect(token=token) as connection:
        for column, source in [
            ("definition", "pg_views"),
            ("definition", "pg_matviews"),
            ("view_definition", "information_schema.views"),
            ("pg_get_viewdef(oid)", "pg_class WHERE relname = 'high'"),
            ("pg_get_viewdef(oid, true)", "pg_class WHERE relname = 'sums'"),
        ]:
            query = f"SELECT count(*), count({column}) FROM {source}"
            assert connection.execute(query).fetchall() == [(1, count)], query
    sql("DROP MATERIALIZED VIEW sums PURGE")

    listing = {"database": "home", "sql_query": "SELECT definition FROM information_schema.views"}
    if permissions == "write":
        with pytest.raises(pyarrow.flight.FlightUnauthorizedError):
            node.do_get(listing, token)


def test_commands_accept_the_three_part_names_of_queries(node, sql):
    with node.connect() as connection:
        for statement in [
            'CREATE TABLE "home"."public"."made" AS (SELECT time, h, v FROM "home"."public"."m")',
            'ALTER TABLE "home"."public"."made" RENAME TO "parts"',
            "UPDATE home.public.parts SET v = 7 WHERE h = 'b'",
            "DELETE FROM home.public.parts WHERE h = 'a'",
            'CREATE VIEW "home"."public"."x__dbt_tmp" AS (SELECT v FROM "home"."public"."parts");',
        ]:
            connection.execute(statement)
        assert sql("SELECT * FROM x__dbt_tmp") == select(node, "SELECT * FROM x__dbt_tmp") == [(7,)]

        with pytest.raises(psycopg.Error, match=r"other\.parts if other is the database"):
            connection.execute("DROP TABLE other.public.parts")
        connection.execute('DROP VIEW IF EXISTS "home"."public"."x__dbt_tmp" CASCADE')
    sql("DROP TABLE alluvium.home.parts")
    assert not {("parts",), ("x__dbt_tmp",)} & set(sql("SHOW TABLES"))


@pytest.mark.parametrize("behavior", ["CASCADE", "RESTRICT"])
@pytest.mark.parametrize("name", ["high", "home.high", "public.high", "home.public.high"])
def test_drop_behavior_is_accepted_unless_another_view_reads_it(node, sql, behavior, name):
    with node.connect() as connection:
        connection.execute(HIGH)
        connection.execute(f"CREATE VIEW reader AS SELECT (SELECT max(v) FROM {name}) AS v")
        connection.execute("CREATE VIEW unrelated AS WITH high AS (SELECT 1) SELECT * FROM high")
        with pytest.raises(psycopg.Error, match="is read by view reader"):
            connection.execute(f"DROP VIEW high {behavior}")
        for view in ["reader", "high", "missing"]:
            connection.execute(f"DROP VIEW IF EXISTS public.{view} {behavior}")
    assert sql("SELECT name FROM system.views") == [("unrelated",)]


def test_equal_views_of_two_databases_are_kept_apart(node, sql):
    for database, value in [("home", 1), ("default", 2)]:
        node.write(database, f"twin v={value} 1")
        sql("CREATE VIEW same AS SELECT v FROM twin", database)
    both = "SELECT (SELECT max(v) FROM home.same x) AS a, (SELECT max(v) FROM default.same x) AS b"
    assert sql(both) == [(1, 2)]


def test_view_from_a_postgresql_session_works_over_http(node, sql):
    with node.connect() as connection:
        connection.execute('CREATE VIEW public.gaps AS SELECT n AS "interval" FROM public.m')
        connection.execute("CREATE VIEW hours AS SELECT extract(hour FROM time) AS h FROM m")
        connection.execute("SET TIME ZONE 'Asia/Tokyo'")
        assert connection.execute("SELECT max(h) FROM hours").fetchall() == [(9,)]
    assert sql("SELECT max(interval - 1) FROM gaps") == [(2,)]
    assert sql("SELECT max(h) FROM hours") == [(0,)]


@pytest.mark.parametrize(
    "statement, message",
    [
        ("INSERT INTO high VALUES (now(), 'a', 3)", "high is a view"),
        ("DELETE FROM high", "high is a view"),
        ("UPDATE high SET v = 1", "high is a view"),
        ("DROP TABLE IF EXISTS high", "use DROP VIEW"),
        ("DROP MATERIALIZED VIEW high", "use DROP VIEW"),
        ("ALTER TABLE high ADD COLUMN x TEXT", "high is a view"),
        ("SELECT * FROM latest(high)", "high is a view"),
        ("CREATE TABLE high (time TIMESTAMP, v DOUBLE)", "belongs to a view"),
        ("CREATE ATTRIBUTE TABLE high (h TAG, v REAL)", "belongs to a view"),
        ("ALTER TABLE m RENAME TO high", "already exists"),
        ("CREATE OR REPLACE VIEW m AS SELECT 1 AS one", "of that name exists"),
        ("CREATE VIEW kafka_offsets AS SELECT 1", "is reserved"),
        ("DROP VIEW m", "use DROP TABLE"),
        ("DROP TABLE m CASCADE", "omit it"),
        ("CREATE VIEW v AS SELECT nothing FROM m", "nothing"),
        ("CREATE VIEW v AS SELECT max(v), max(n) FROM m", "more than once"),
        ("CREATE VIEW v (a, b) AS SELECT 1", "one name for each"),
        ("CREATE VIEW v AS SELECT * FROM m WHERE v > $1", "cannot have the parameter"),
    ],
)
def test_statement_that_misuses_a_view_is_refused(node, sql, statement, message):
    sql(HIGH)
    status, error = failure(node, statement)
    assert status == 400 and message in error, error
    assert sql("SELECT count(*) FROM m") == [(3,)]


def test_write_cannot_take_the_name_of_a_view(node, sql):
    sql(HIGH)
    status, _, body = node.request("/write", "high,h=a v=7", db="home")
    assert status == 400 and b"belongs to a view" in body


def test_cycles_deep_nesting_and_exponential_growth_are_refused(node, sql):
    sql("CREATE VIEW v0 AS SELECT v FROM m")
    for level in range(1, 16):
        sql(f"CREATE VIEW v{level} AS SELECT v + 1 AS v FROM v{level - 1}")
    assert sql("SELECT max(v) FROM v15") == [(103,)]
    assert "nested too deeply" in failure(node, "CREATE VIEW v16 AS SELECT v FROM v15")[1]
    assert "read itself" in failure(node, "CREATE OR REPLACE VIEW v0 AS SELECT v FROM v3")[1]

    sql("CREATE VIEW w0 AS SELECT v FROM m")
    wide = " UNION ALL ".join(["SELECT v FROM w{0}"] * 20)
    for level in (1, 2):
        sql(f"CREATE VIEW w{level} AS {wide.format(level - 1)}")
    assert "the limit is" in failure(node, f"CREATE VIEW w3 AS {wide.format(2)}")[1]


def test_view_keeps_its_columns_and_fails_visibly_without_its_source(node, sql):
    node.write("home", "source,h=a v=1 1")
    sql("CREATE VIEW copy (at, house) AS SELECT * FROM source")
    node.write("home", "source,h=a,room=x v=2,w=3 2")
    assert list(kinds(node, "copy")) == ["at", "house", "v"]

    for change, repair in [
        ("DROP TABLE source", "UNDROP TABLE source"),
        ("ALTER TABLE source RENAME TO moved", "ALTER TABLE moved RENAME TO source"),
        ("ALTER TABLE source RENAME v TO x", "ALTER TABLE source RENAME x TO v"),
    ]:
        sql(change)
        assert "invalid query of view 'copy'" in failure(node, "SELECT * FROM copy")[1]
        listing = "SELECT count(*) FROM information_schema.columns WHERE table_name = 'copy'"
        assert sql(listing) == select(node, listing) == [(3,)]
        sql(repair)
        assert sql("SELECT sum(v) FROM copy") == [(3,)]


def test_alert_and_new_table_trace_the_device_through_a_view(node, sql):
    sql("CREATE VIEW loud AS SELECT time, h AS house, v FROM m WHERE v > 50")
    sql("CREATE TABLE kept AS SELECT * FROM loud")
    assert kinds(node, "kept")["house"] == "tag"

    created = sql("CREATE ALERT noise EVERY '1s' AS SELECT house, v FROM loud")
    assert "BY (house)" in created[0][0]
    wait_until("the alert fires", lambda: sql("SELECT h FROM alert_history") == [("b",)])

    hidden = "CREATE OR REPLACE VIEW loud AS SELECT 'at ' || h AS house, v FROM m"
    assert "ERASE cannot find" in failure(node, hidden)[1]
    sql("CREATE OR REPLACE VIEW loud AS SELECT h AS house, v FROM m WHERE v > 60")
    sql("DROP ALERT noise")


def test_show_create_reproduces_tables_and_views(node, sql):
    node.write("home", 'untagged note="a",v=1 1')
    for statement in [
        'CREATE TABLE trip (h TAG, "Km h" REAL, time TIMESTAMP, n INT, ended TIMESTAMP, car TAG)',
        "ALTER TABLE trip SET retention = '36h'",
        "ALTER TABLE trip SET device_tag = 'car'",
        "CREATE ATTRIBUTE TABLE site (h TAG, since DATE, u UNSIGNED)",
        "CREATE MATERIALIZED VIEW hourly WITH (retention = '5y') AS "
        "SELECT time_bucket('1h', time) AS time, sum(n) AS n FROM trip GROUP BY 1",
        "CREATE VIEW named (a) AS SELECT n, ended FROM trip",
    ]:
        sql(statement)
    assert select(node, "SHOW CREATE TABLE site") == [
        ("CREATE ATTRIBUTE TABLE site (h TAG, since DATE, u BIGINT UNSIGNED)",)
    ]

    sql("CREATE DATABASE clone WITH (routing_tag = 'h')")
    for name in ["TABLE trip", "TABLE site", "TABLE untagged", "VIEW hourly", "VIEW named"]:
        statements = sql(f"SHOW CREATE {name}")
        for (statement,) in statements:
            sql(statement, "clone")
        assert sql(f"SHOW CREATE {name}", "clone") == statements

    for listing in [
        'SELECT "table", "column", kind, type FROM system.columns',
        'SELECT "table", retention_ns, device_tag, 0 FROM system.tables',
    ]:
        query = listing + " WHERE database = '{}'"
        assert set(sql(query.format("clone"))) <= set(sql(query.format("home")))
    assert "not found" in failure(node, "SHOW CREATE TABLE nothing")[1]


def test_views_and_types_survive_a_crash_and_a_restore(tmp_path):
    server = Server(tmp_path / "data")
    server.sql("CREATE TABLE trip (time TIMESTAMP, day DATE)")
    server.sql("CREATE VIEW days AS SELECT day FROM trip")
    server.sql("INSERT INTO trip VALUES (now(), '2026-01-31')")
    server.kill()
    server.start()
    target = (tmp_path / "backup").as_uri()
    assert server.run("backup", "--url", server.url, "--to", target).returncode == 0
    assert server.stop() == 0

    assert server.run("restore", "--from", target, "--data-dir", tmp_path / "new").returncode == 0
    server = Server(tmp_path / "new")
    assert server.sql("SELECT * FROM days") == [{"day": "2026-01-31"}]
    assert server.stop() == 0


@pytest.mark.slow
def test_views_and_types_work_on_every_node_of_a_cluster(tmp_path):
    cluster = DevCluster(tmp_path / "c", "--ingest", 1, "--storage", 3, "--query", 2)
    try:
        cluster.sql("CREATE TABLE trip (time TIMESTAMP, device_id TAG, ended TIMESTAMP, day DATE)")
        lines = [
            f'trip,device_id=d{n} ended="2026-01-{n:02}T10:00:00Z",day="2026-02-{n:02}"'
            for n in range(1, 21)
        ]
        assert cluster.request("ingest-1", "/write?db=default", "\n".join(lines))[0] == 204

        def on_other_node(query):
            status, body = cluster.request("query-2", "/sql?format=json", query)
            assert status == 200, body
            return [tuple(row.values()) for row in json.loads(body)]

        for day in (5, 15):
            condition = f"ended > '2026-01-{day:02}'"
            cluster.sql(f"CREATE OR REPLACE VIEW late AS SELECT * FROM trip WHERE {condition}")
            assert on_other_node("SELECT count(*), max(day) FROM late") == [
                (21 - day, "2026-02-20")
            ]
            one = on_other_node("SELECT ended FROM late WHERE device_id = 'd7'")
            assert one == [("2026-01-07T10:00:00Z",)] * (day < 7)
            newest = on_other_node("SELECT device_id FROM late ORDER BY ended DESC LIMIT 1")
            assert newest == [("d20",)]
    finally:
        cluster.terminate()
