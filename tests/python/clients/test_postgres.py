"""Tests the PostgreSQL port with unmodified clients: psql, psycopg, asyncpg, SQLAlchemy, pandas."""

import asyncio
import concurrent.futures
import datetime
import decimal
import json
import math
import re
import shutil
import socket
import struct
import subprocess
import uuid

import asyncpg
import pandas
import psycopg
import pytest
import sqlalchemy

from harness import ROOT, TIMEOUT_S
from harness.dev_cluster import DevCluster
from harness.protocol_node import ADMIN, COLUMNS, ENDLESS_SQL, MINUTE, ROWS, START, in_utc
from harness.server import Server

ALL_ROWS = f"SELECT {', '.join(COLUMNS)} FROM m ORDER BY h, time"
TLS = ROOT / "server/tests/tls"


def sqlstate(connection, sql):
    with pytest.raises(psycopg.Error) as raised:
        connection.execute(sql)
    return raised.value.sqlstate


@pytest.mark.skipif(shutil.which("psql") is None, reason="needs psql (postgresql-client)")
def test_psql_lists_and_describes(postgres):
    def psql(command):
        arguments = ["psql", "--no-psqlrc", "--no-align", "--tuples-only", "--command", command]
        result = subprocess.run(
            [*arguments, postgres.pg_url()], capture_output=True, text=True, timeout=TIMEOUT_S
        )
        assert (result.returncode, result.stderr) == (0, ""), command
        return [line.split("|") for line in result.stdout.splitlines()]

    assert {"home", "other"} <= {row[0] for row in psql(r"\l")}
    owner = "alluvium" if postgres.is_alluvium else "any"
    tables = [["public", name, "table", owner] for name in ("Mixed Case", "m")]
    assert psql(r"\dt") == tables
    assert [row[:4] for row in psql(r"\dt+")] == tables
    for command in (r"\d m", r"\d+ public.m"):
        assert {row[0]: row[1] for row in psql(command)} == {
            "time": "timestamp with time zone",
            "h": "text",
            "v": "double precision",
            "n": "bigint",
            "u": "numeric",
            "ok": "boolean",
            "note": "text",
        }
    assert psql("SELECT time, v, ok FROM public.m WHERE h = 'b'") == [
        ["2026-01-01 00:00:00+00", "88", "f"]
    ]


@pytest.mark.parametrize("binary", [False, True])
def test_psycopg_reads_every_type(postgres, binary):
    with postgres.connect() as connection:
        cursor = connection.cursor(binary=binary)
        assert in_utc(cursor.execute(ALL_ROWS)) == ROWS
        computed = """SELECT time::date AS day, max(time) OVER () - time AS age,
            ARRAY[n, NULL] AS list, 1.25::decimal(5, 2) AS d, '-inf'::float8 AS low,
            CASE WHEN ok THEN INTERVAL '1 day' END
            FROM m WHERE h = 'a' ORDER BY m.time"""
        constants = (decimal.Decimal("1.25"), -math.inf)
        assert cursor.execute(computed).fetchall() == [
            (START.date(), MINUTE, [-1, None], *constants, datetime.timedelta(days=1)),
            (START.date(), 0 * MINUTE, [2, None], *constants, None),
        ]


@pytest.mark.parametrize("placeholder", ["%t", "%b"])
def test_parameters_round_trip_and_filter(node, placeholder):
    stockholm = datetime.timezone(datetime.timedelta(hours=1))
    values = [None, True, -7, 2**64 - 1, 0.1, math.inf, "'; -- \\", START, MINUTE, [1, 2]]
    conditions = [
        ("note = {}", "it's \\", 1),
        ("h = {}", "a' OR 'x' = 'x", 0),
        ("n = 0 -{}", -3, 1),
        ("ok = {}", False, 1),
        ("v > {}", decimal.Decimal("2.25"), 2),
        ("time > {}", datetime.datetime(2026, 1, 1, 1, tzinfo=stockholm), 1),
        ("time - {} >= '2026-01-01'", MINUTE, 1),
        ("h = ANY({})", ["b", "a,c"], 1),
        ("true LIMIT {}", 2, 2),
    ]
    with node.connect() as connection:
        sql = "SELECT " + ", ".join([placeholder] * len(values))
        assert list(connection.execute(sql, values).fetchone()) == values
        for condition, value, count in conditions:
            sql = "SELECT v FROM m WHERE " + condition.format(placeholder)
            assert len(connection.execute(sql, [value]).fetchall()) == count, condition


def test_prepared_statement_uses_the_plan_cache(node):
    sql = "SELECT v FROM m WHERE h = %s AND time >= %s"
    with node.connect() as connection:
        before = node.metric("alluvium_query_plan_cache_hits_total")
        for device, expected in [("a", [1.5, 2.5]), ("b", [88.0])] * 4:
            rows = connection.execute(sql, [device, START], prepare=True).fetchall()
            assert sorted(v for (v,) in rows) == expected
        assert node.metric("alluvium_query_plan_cache_hits_total") >= before + 5


def test_asyncpg_prepares_pools_and_streams(node):
    async def run():
        async with asyncpg.create_pool(node.pg_url(), min_size=1, max_size=1) as pool:
            assert in_utc(await pool.fetch(ALL_ROWS)) == ROWS
            sql = "SELECT n FROM m WHERE h = $1 AND time > $2 AND v > $3 AND n < $4 LIMIT $5"
            since = START.replace(tzinfo=datetime.UTC)
            assert await pool.fetchval(sql, "a", since, 0.5, 9, 1) == 2
            assert await pool.fetchval("SELECT count(*) FROM m WHERE h = ANY($1)", ["a"]) == 2
            async with pool.acquire() as connection, connection.transaction():
                cursor = connection.cursor("SELECT * FROM generate_series(1, 250)", prefetch=100)
                assert [row[0] async for row in cursor] == list(range(1, 251))
            # The driver prepares its cached statement again after a write has added a column.
            await pool.execute("CREATE DATABASE grows")
            for fields in (["a"], ["a", "b"]):
                node.write("grows", "t " + ",".join(f"{name}=1" for name in fields) + " 1")
                assert list((await pool.fetchrow("SELECT * FROM grows.t")).keys())[1:] == fields

    asyncio.run(run())


def test_cached_statement_follows_a_recreated_table(node):
    async def run():
        connection = await asyncpg.connect(node.pg_url("recreated"))
        for fields, expected in [
            ("x=1i,y=2.5", {"x": 1, "y": 2.5}),
            ("a=5i,b=7.5", {"a": 5, "b": 7.5}),
            ('a="007",b=true', {"a": "007", "b": True}),
        ]:
            node.sql("DROP TABLE recreated.t")
            node.write("recreated", f"t {fields} 1")
            for row in [
                await connection.fetchrow("SELECT * FROM t"),
                await connection.fetchrow("SELECT * FROM t LIMIT $1", 1),
            ]:
                assert {name: value for name, value in row.items() if name != "time"} == expected
        await connection.close()

    node.write("recreated", "t x=0i 1")
    asyncio.run(run())


def test_statements_of_bi_tools(node):
    with node.connect() as connection:
        connection.execute("SET ROLE NONE")
        connection.execute("SET SESSION AUTHORIZATION DEFAULT")
        cursor = connection.execute("SELECT c.oid, c.* FROM pg_class c WHERE relname = 'm'")
        assert [column.name for column in cursor.description[:3]] == ["oid", "oid", "relname"]
        oid, repeated, name = cursor.fetchone()[:3]
        assert (repeated, name) == (oid, "m")
        identifier = uuid.UUID(int=0x0123456789ABCDEF << 60)
        assert connection.execute("SELECT %s", [identifier]).fetchone() == (str(identifier),)
        bound = "TO_TIMESTAMP('2026-01-01 00:00:30.000000', 'YYYY-MM-DD HH24:MI:SS.US')"
        sql = f"""SELECT to_char(time, 'yyyy-mm-dd"T"HH24:MI'), time AT TIME ZONE 'Asia/Kolkata'
                  FROM m WHERE time >= {bound} AND time > TO_DATE('2025-12-31', 'YYYY-MM-DD')"""
        result = connection.execute(sql).pgresult
        assert result.ntuples == 1 and result.get_value(0, 0) == b"2026-01-01T00:01"
        assert result.get_value(0, 1) == b"2026-01-01 05:31:00"
        with pytest.raises(psycopg.Error, match="unsupported date format at 'Q'"):
            connection.execute("SELECT to_char(time, 'YYYY-Q') FROM m")


def test_sqlalchemy_reflects_and_pandas_reads(postgres):
    engine = sqlalchemy.create_engine(postgres.pg_url().replace("postgresql", "postgresql+psycopg"))
    inspector = sqlalchemy.inspect(engine)
    assert inspector.get_schema_names() == ["information_schema", "public"]
    assert sorted(inspector.get_table_names()) == ["Mixed Case", "m"]
    assert inspector.has_table("m") and not inspector.has_table("secret")
    assert inspector.get_view_names() == inspector.get_indexes("m") == []
    columns = {column["name"]: column for column in inspector.get_columns("m")}
    types = [columns[name]["type"].python_type for name in COLUMNS]
    assert types == [datetime.datetime, str, float, int, decimal.Decimal, bool, str]
    assert [name for name in columns if not columns[name]["nullable"]] == ["time"]
    assert pandas.read_sql_table("Mixed Case", engine)["Value"].tolist() == [1.0]
    sql = sqlalchemy.text("SELECT time, v FROM m WHERE h = :h ORDER BY time")
    frame = pandas.read_sql(sql, engine, params={"h": "a"})
    assert in_utc(frame.itertuples(index=False)) == [(START, 1.5), (START + MINUTE, 2.5)]
    engine.dispose()


def test_transaction_block_never_pretends_to_undo(node):
    with node.connect(autocommit=False) as connection:
        assert connection.execute("SELECT count(*) FROM m").fetchone() == (3,)
        connection.rollback()
        for sql in ["DROP TABLE m", "DELETE FROM m", "ERASE DEVICE 'a'", "ALTER TABLE m DROP v"]:
            with pytest.raises(psycopg.errors.ActiveSqlTransaction, match="autocommit"):
                connection.execute(sql)
        connection.rollback()
        connection.execute("CREATE DATABASE kept")
        with pytest.raises(psycopg.errors.FeatureNotSupported, match="nothing was undone"):
            connection.rollback()
        connection.autocommit = True
        assert ("kept",) in connection.execute("SHOW DATABASES").fetchall()
        assert connection.execute("DROP DATABASE kept").statusmessage == "DROP DATABASE"


@pytest.mark.parametrize(
    "guard",
    [
        "SET default_transaction_read_only = on",
        "SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY",
    ],
)
def test_read_only_session_changes_nothing(node, guard):
    with node.connect() as connection:
        connection.execute(guard)
        for sql in ["DROP TABLE m", "DELETE FROM m", "ERASE DEVICE 'a'"]:
            with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
                connection.execute(sql)
        assert connection.execute("SELECT count(*) FROM m").fetchone() == (3,)


def test_drop_sends_a_notice_with_the_way_back(node):
    notices = []
    with node.connect() as connection:
        connection.add_notice_handler(lambda notice: notices.append(notice.message_primary))
        connection.execute("CREATE DATABASE slip")
        connection.execute("DROP DATABASE slip")
        (notice,) = notices
        assert connection.execute(notice[notice.index("UNDROP") :]).statusmessage == "UNDROP"
        connection.execute("DROP DATABASE slip PURGE")


def test_settings_are_set_shown_and_reset(node):
    with node.connect(application_name="first") as connection:
        warnings = []
        connection.add_notice_handler(lambda notice: warnings.append(notice.message_primary))

        def show(name):
            return connection.execute(f"SHOW {name}").fetchone()[0]

        connection.execute("SET application_name TO 'second'; SET DateStyle = German")
        assert (show("application_name"), show("DateStyle")) == ("second", "ISO, MDY")
        assert warnings == ["datestyle cannot be changed and remains 'ISO, MDY'"]
        with connection.transaction():
            connection.execute("SET LOCAL statement_timeout = '100ms'")
            assert sqlstate(connection, ENDLESS_SQL) == "57014"
        assert show("statement_timeout") == "0"
        connection.execute("DISCARD ALL")
        assert show("application_name") == "first"


def test_search_path_cannot_select_another_database(node):
    with node.connect() as connection:
        for path in ["other", "'other'", '"$user", other, public']:
            with pytest.raises(psycopg.Error, match="'other': connect to it instead"):
                connection.execute(f"SET search_path TO {path}")
        for path in ["''", "home", "public, other", "unknown, public"]:
            connection.execute(f"SET search_path TO {path}")


def test_errors_have_a_sqlstate_and_keep_the_session(node):
    with node.connect() as connection:
        for sql, expected in [
            ("SELECT FROM FROM (", "42601"),
            ("SELECT * FROM missing", "42P01"),
            ("COPY m TO '/tmp/m'", "0A000"),
            ("SELECT '" + "x" * 2**20 + "'", "54000"),
        ]:
            assert sqlstate(connection, sql) == expected
        with pytest.raises(psycopg.errors.UndefinedColumn) as raised:
            connection.execute("SELECT 1; SELECT nope FROM m")
        assert raised.value.diag.statement_position == "18"
        assert connection.execute("SELECT 1").fetchone() == (1,)
    with pytest.raises(psycopg.OperationalError, match="database not found"):
        node.connect(db="missing")


def test_cancel_request_stops_the_query(node):
    with node.connect() as connection, concurrent.futures.ThreadPoolExecutor() as pool:
        state = pool.submit(sqlstate, connection, ENDLESS_SQL)
        node.wait_for_endless_queries(1)
        connection.cancel_safe()
        assert state.result(TIMEOUT_S) == "57014"
        node.wait_for_endless_queries(0)
        assert connection.execute("SELECT 1").fetchone() == (1,)


def message(kind, body):
    return kind + struct.pack("!I", len(body) + 4) + body


STARTUP = message(b"", struct.pack("!I", 3 << 16) + b"user\0any\0database\0home\0\0")
LOGIN = STARTUP + message(b"p", ADMIN.encode() + b"\0")


def test_disconnect_stops_the_query(node):
    with socket.create_connection(("127.0.0.1", node.pg_port)) as client:
        client.sendall(LOGIN + message(b"Q", ENDLESS_SQL.encode() + b"\0"))
        node.wait_for_endless_queries(1)
    node.wait_for_endless_queries(0)


def test_malformed_message_closes_only_its_connection(node):
    cases = [
        (b"GET ", "08P01"),
        (message(b"", struct.pack("!I", 2 << 16)), "0A000"),
        (message(b"", struct.pack("!I", 3 << 16) + b"user"), "08P01"),
        (STARTUP + message(b"Q", b"SELECT 1\0"), "08P01"),
        (STARTUP + b"p\x3f\xff\xff\xff", "54000"),
        (LOGIN + message(b"?", b""), "08P01"),
        (LOGIN + b"Q\0\0\0\0", "08P01"),
        (LOGIN + b"Q\xff\xff\xff\xff", "54000"),
        (LOGIN + message(b"Q", b"\xff\0"), "22021"),
        (LOGIN + message(b"P", b"\0SELECT 1\0\xff\xff"), "08P01"),
        (LOGIN + message(b"B", b"\0\0\0\0\0\1\x7f\xff\xff\xff"), "08P01"),
        (LOGIN + message(b"D", b""), "08P01"),
    ]
    with node.connect() as bystander:
        for sent, expected in cases:
            with socket.create_connection(("127.0.0.1", node.pg_port), TIMEOUT_S) as client:
                client.sendall(sent)
                received = client.makefile("rb").read()
            assert b"SFATAL\0VFATAL\0C" + expected.encode() in received, (sent, received)
        assert bystander.execute("SELECT count(*) FROM m").fetchone() == (3,)


def test_connection_limit_and_shutdown(tmp_path):
    server = Server(tmp_path / "data", "--pg-listen", "127.0.0.1:0", "--pg-max-connections", 1)
    url = f"postgresql://127.0.0.1:{server.pg_port}/default"
    try:
        connection = psycopg.connect(url, autocommit=True)
        with pytest.raises(psycopg.OperationalError, match="pg_max_connections"):
            psycopg.connect(url)
        assert "alluvium_pg_connections 1\n" in server.request("/metrics")[2].decode()
    finally:
        assert server.stop() == 0
    assert "drain timeout" not in "".join(server.output)
    with pytest.raises(psycopg.OperationalError):
        connection.execute("SELECT 1")


def test_tls_is_required_once_it_is_configured(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "harness.server.READY_PATTERN", re.compile(r"ready.*?(https://\S+:([0-9]+))")
    )
    flags = ["--tls-cert", TLS / "node.pem", "--tls-key", TLS / "node.key"]
    server = Server(tmp_path / "data", "--pg-listen", "127.0.0.1:0", *flags)
    url = f"postgresql://127.0.0.1:{server.pg_port}/default"
    try:
        for negotiation in ("postgres", "direct"):
            options = {"sslrootcert": str(TLS / "authority.pem"), "sslnegotiation": negotiation}
            with psycopg.connect(url, sslmode="verify-ca", **options) as connection:
                assert connection.execute("SELECT 1").fetchone() == (1,)
        with pytest.raises(psycopg.OperationalError, match="requires TLS"):
            psycopg.connect(url, sslmode="disable")
    finally:
        server.kill()


def test_port_stays_on_loopback_without_a_token(node, tmp_path):
    flags = ["--listen", "127.0.0.1:0", "--pg-listen", "0.0.0.0:0"]
    result = node.run("serve", "--data-dir", tmp_path / "data", *flags)
    assert result.returncode != 0 and "without an access token" in result.stderr


@pytest.mark.slow
@pytest.mark.serial
def test_query_node_of_a_cluster_serves_parameters_and_the_catalog(tmp_path):
    (tmp_path / "c").mkdir()
    (tmp_path / "c/alluvium.toml").write_text('pg_listen = "127.0.0.1:0"\n')
    cluster = DevCluster(tmp_path / "c", "--ingest", 1, "--storage", 3, "--query", 1)
    try:
        lines = "\n".join(f"m,device_id=d{n} v={n}i 1" for n in range(20))
        cluster.request_until(lambda r: r[0] == 204, "ingest-1", "/write?db=default", lines)
        address = json.loads((tmp_path / "c/query-1/node.json").read_text())["pg"]
        with psycopg.connect(f"postgresql://{address}/default") as connection:
            assert connection.execute("SELECT tablename FROM pg_tables").fetchall() == [("m",)]
            for table in ("m", "public.m"):
                for n in range(20):
                    sql = f"SELECT v + %s FROM {table} WHERE device_id = %s"
                    assert connection.execute(sql, [100, f"d{n}"]).fetchall() == [(100 + n,)]
    finally:
        cluster.terminate()
