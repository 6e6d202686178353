"""Tests that no statement stalls or ends a node, and what a token without `read` may run."""

import asyncio
import concurrent.futures
import gzip
import json
import shutil
import socket
import struct
import subprocess
import urllib.parse

import asyncpg
import psycopg
import pyarrow
import pyarrow.flight
import pytest
import sqlalchemy
from psycopg.errors import InsufficientPrivilege

from harness import TIMEOUT_S
from harness.bystander import Bystander
from harness.protocol_node import ADMIN, failure, select

# Folding the case of each class takes milliseconds.
CLASSES = r"\p{Any}" * 4_000
SLOW_PATTERN = "(?i)" + CLASSES
FORM = {"Content-Type": "application/x-www-form-urlencoded"}
# One string of 1 MB, as a view.
LARGE_VIEW = "(SELECT arrow_cast(repeat(chr(120 + value), 1000000), 'Utf8View') AS s FROM range(1))"


@pytest.fixture(scope="module")
def writer(node):
    return node.create_token("writer", "write", "home")


@pytest.fixture(autouse=True)
def bystander(node):
    with Bystander(node, ADMIN):
        yield


def influxql(node, text, token=ADMIN):
    headers = {"Authorization": f"Bearer {token}", **FORM}
    body = urllib.parse.urlencode({"q": text})
    status, _, body = node.request("/query", body, headers, db="home")
    return status, json.loads(body)


def test_influxql_compiles_patterns_after_authorization_and_within_limits(node, writer):
    for text in [
        f"SELECT v FROM m WHERE h =~ /{SLOW_PATTERN}/",
        f"SELECT v FROM /{SLOW_PATTERN}/",
        f"SHOW TAG VALUES WITH KEY =~ /{SLOW_PATTERN}/",
    ]:
        assert influxql(node, text, writer)[0] == 403
        status, body = influxql(node, text)
        assert status == 400 and "regular expression is too large" in body["error"]

        ticket = {"database": "home", "sql_query": text, "query_type": "influxql"}
        with pytest.raises(pyarrow.ArrowInvalid, match="too large"):
            node.do_get(ticket)
        request = json.dumps({"db": "home", "q": text})
        status, _, body = node.request("/api/v3/query_influxql", request)
        assert status == 400 and b"too large" in body


@pytest.mark.parametrize(
    "condition",
    [
        "h ~ '(?i)CLASSES'",
        "h !~* 'CLASSES'",
        "'a' ~* 'CLASSES'",
        r"h ~* repeat('\p{Any}', 4000)",
        r"'a' ~* repeat('\p{Any}', 4000)",
        "h ~* (h || 'CLASSES')",
        "h ~* (SELECT 'CLASSES')",
        "regexp_like(h, 'CLASSES', 'i')",
        r"regexp_like(h, repeat('\p{Any}', 4000), 'i')",
        "regexp_like(h, h || 'CLASSES', 'is')",
        "regexp_match(h, 'CLASSES', 'i') IS NULL",
        "regexp_count(h, 'CLASSES', 1, 'i') = 0",
        "regexp_instr(h, 'CLASSES', 1, 1, 'i') = 0",
        "regexp_replace(h, 'CLASSES', '', 'gi') = ''",
        "regexp_replace(h, 'a', '', 'i)CLASSES(?i') = ''",
        "h ILIKE repeat(h || '_', 2000000)",
        "n IN (SELECT value FROM range(CASE WHEN 'a' ~* 'CLASSES' THEN 1 ELSE 2 END))",
        pytest.param(" OR ".join(rf"h ~* '\p{{Any}}{n}'" for n in range(200)), id="many"),
    ],
)
def test_sql_rejects_patterns_that_compile_slowly(node, condition):
    sql = "SELECT v FROM m WHERE " + condition.replace("CLASSES", r"\p{Any}" * 900)
    status, message = failure(node, sql)
    assert status == 400 and "regular expression" in message, message


def test_patterns_in_parameters_are_limited(node):
    request = {"db": "home", "q": "SELECT v FROM m WHERE h ~ $p", "params": {"p": SLOW_PATTERN}}
    status, _, body = node.request("/api/v3/query_sql", json.dumps(request))
    assert status == 400 and b"too large" in body
    with node.connect() as connection, pytest.raises(psycopg.Error, match="too large"):
        connection.execute("SELECT h ~ %s FROM m", [SLOW_PATTERN])


def test_long_alternations_and_computed_patterns_match(node):
    ids = "|".join(["b"] + [rf"watch\-{n}" for n in range(3_000)])
    for pattern in [f"^({ids})$", f"({ids})"]:
        assert node.sql(f"SELECT v FROM m WHERE h ~ '{pattern}'", "home") == [{"v": 88}]
        status, body = influxql(node, f"SELECT v FROM m WHERE h =~ /{pattern}/")
        assert status == 200, body
        assert body["results"][0]["series"][0]["values"][0][1] == 88

    for condition in [
        "h ~* ('^' || 'B')",
        r"h ~* '^[\w.-]$' AND 'b' ~ h",
        "'B' ILIKE h || '%'",
        "'b!' LIKE h || '_'",
        "regexp_like('B', h, 'i')",
    ]:
        assert node.sql(f"SELECT v FROM m WHERE {condition}", "home") == [{"v": 88}], condition


def test_forecast_is_not_a_window_function(node):
    forecasts = "SELECT forecast(value::DOUBLE, to_timestamp(value), 10000) OVER () AS f"
    status, message = failure(node, f"SELECT count(f) FROM ({forecasts} FROM range(20000))")
    assert status == 400 and "GROUP BY" in message


@pytest.mark.parametrize(
    "sql",
    [
        f"SELECT count(arrow_cast(CASE WHEN value >= 0 THEN {LARGE_VIEW} END, 'LargeUtf8')) "
        "FROM range(8192)",
        f"SELECT count(arrow_cast(CASE WHEN value > 0 THEN {LARGE_VIEW} END, 'LargeUtf8')) "
        "FROM range(8192)",
        f"SELECT count(CAST(CASE WHEN value >= 0 THEN {LARGE_VIEW} END AS BYTEA)) FROM range(8192)",
    ],
    ids=["constant", "views", "bytea"],
)
def test_cast_does_not_copy_a_shared_string_for_every_row(node, sql):
    status, message = failure(node, sql)
    assert status == 507 and "strings of one batch" in message, message


def test_aggregate_casts_a_shared_dictionary_a_few_rows_at_a_time(node):
    sql = (
        "SELECT count(arrow_cast(CASE WHEN value >= 0 THEN s END, 'LargeUtf8')) AS n FROM "
        f"(SELECT arrow_cast(s, 'Dictionary(Int32, Utf8)') AS s FROM {LARGE_VIEW}), range(8192)"
    )
    assert node.sql(sql, "home") == [{"n": 8192}]


def test_deep_casts_are_rejected(node):
    for cast in ["::oid", "::name", "::regtype", "::int"]:
        with pytest.raises(psycopg.errors.ProgramLimitExceeded, match="nested too deeply"):
            select(node, f"SELECT version(), 1{cast * 990}")
    assert select(node, f"SELECT version(), 1{'::oid' * 500}")[0][1] == 1


def test_flight_ticket_cannot_nest_without_limit(node):
    # serde_json once parsed the string under this key again, with a new depth limit.
    value = "1"
    for _ in range(100):
        text = value.replace("\\", r"\u005c").replace('"', r"\u0022")
        value = "[" * 100 + '{"$serde_json::private::RawValue":"' + text + '"}' + "]" * 100
    ticket = '{"database":"home","sql_query":"SELECT $a","params":{"a":' + value + "}}"
    with pytest.raises(pyarrow.ArrowInvalid, match="unsupported nesting"):
        node.do_get(ticket.encode())


def test_long_requests_do_not_delay_other_clients(node, writer):
    headers = {"Authorization": f"Bearer {writer}"}
    tokens = "SELECT 1" + ",1" * 100_000
    values = json.dumps({"q": "SELECT 1", "params": {str(n): n for n in range(50_000)}})

    def post(path, body, extra_headers):
        return node.request(path, body, headers | extra_headers, db="home", bucket="home")[0]

    def postgres():
        with node.connect(token=writer) as connection, pytest.raises(InsufficientPrivilege):
            connection.execute(tokens)
        return 403

    def flight():
        with pytest.raises(pyarrow.flight.FlightUnauthorizedError):
            node.do_get({"database": "home", "sql_query": tokens}, writer)
        return 403

    requests = [
        lambda: post("/sql", "q=%EF%BF%BD&" * 80_000, FORM),
        lambda: post("/query", "q=%EF%BF%BD&" * 80_000 + "q=SELECT+v+FROM+m", FORM),
        lambda: post(
            "/api/v3/query_sql", gzip.compress(values.encode()), {"Content-Encoding": "gzip"}
        ),
        lambda: post("/api/v2/delete", json.dumps({"predicate": "(" * 500_000}), {}),
        postgres,
        flight,
    ]
    with concurrent.futures.ThreadPoolExecutor(len(requests)) as pool:
        assert list(pool.map(lambda request: request(), requests)) == [403] * len(requests)


def test_pipelined_messages_do_not_delay_other_clients(node, writer):
    def message(kind, body):
        return kind + struct.pack("!I", len(body) + 4) + body

    # Each of these short statements has 65,535 parameters.
    parses = message(b"P", b"\0SELECT $65535\0\0\0") * 20
    login = message(b"", struct.pack("!I", 3 << 16) + b"user\0any\0database\0home\0\0")
    login += message(b"p", writer.encode() + b"\0")

    def send(_):
        with socket.create_connection(("127.0.0.1", node.pg_port), TIMEOUT_S) as connection:
            connection.sendall(login + parses + message(b"S", b"") + message(b"X", b""))
            return connection.makefile("rb").read().count(message(b"1", b""))

    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        assert list(pool.map(send, range(4))) == [20] * 4


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT count(*) FROM range(1000000000000)",
        "SELECT * FROM pg_catalog.generate_series(1, 3)",
        "SELECT forecast(value::DOUBLE, to_timestamp(value), 10000) OVER () FROM range(20000)",
        "SELECT length(repeat('x', 100000))",
        "SELECT 'a' ~ 'b'",
        "SELECT unnest([1, 2])",
        "VALUES (1), (2)",
        "SELECT count(*) FROM (SELECT 1 UNION SELECT 2) a, (SELECT 1 UNION SELECT 2) b",
        "WITH RECURSIVE t(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM t) SELECT max(n) FROM t",
        "WITH RECURSIVE t AS (SELECT oid FROM pg_type UNION ALL SELECT oid FROM t) SELECT 1 FROM t",
        "SELECT count(*) FROM pg_class, range(1000000000000)",
        "SELECT (SELECT count(*) FROM generate_series(1, 1000000000000)) FROM pg_class",
        "SELECT repeat(typname, 1000000) FROM pg_type",
        "SELECT count(*) FROM pg_type, (VALUES (1), (2)) v",
        "WITH t AS (SELECT 1 AS n FROM pg_type a, pg_type b) SELECT count(*) FROM t a, t b, t c",
        "EXPLAIN ANALYZE SELECT count(*) FROM range(1000000000000)",
        "INSERT INTO m (time, v) SELECT now(), value FROM range(1000000000000)",
        "INSERT INTO m (time, v) VALUES (now(), (SELECT count(*) FROM range(1000000000000)))",
        "CREATE TABLE t AS SELECT now() AS time, value FROM range(1000000000000)",
        pytest.param("SELECT 1" + "::oid" * 990, id="casts"),
    ],
)
def test_token_without_read_cannot_compute(node, writer, sql):
    with node.connect(token=writer) as connection, pytest.raises(InsufficientPrivilege):
        connection.execute(sql)
    assert node.request("/sql", sql, {"Authorization": f"Bearer {writer}"}, db="home")[0] == 403
    with pytest.raises(pyarrow.flight.FlightUnauthorizedError):
        node.do_get({"database": "home", "sql_query": sql}, writer)


def test_token_without_read_runs_the_statements_of_drivers(node, writer):
    with node.connect(token=writer) as connection:
        for sql in [
            "SELECT 1",
            "SELECT 1 + 1 AS result",
            "SELECT pg_catalog.version(), current_schema(), current_user, now()",
            "SELECT current_setting('server_version_num')::int / 100, current_schemas(true)",
            "SELECT CAST('test plain returns' AS VARCHAR(60)) AS anon_1",
            "SELECT to_regclass('m')",
            "SET application_name = 'gateway'",
            "SHOW transaction isolation level",
            "SHOW ALL",
            "SELECT column_name FROM information_schema.columns WHERE table_name = 'm'",
            "CREATE TABLE stored (time TIMESTAMP, h TAG, v DOUBLE)",
            "INSERT INTO stored VALUES (to_timestamp(1), lower('A'), 1 + 1)",
        ]:
            connection.execute(sql)
        assert connection.execute("SELECT %s::int", [1]).fetchone() == (1,)

    async def insert():
        pool = await asyncpg.create_pool(node.pg_url(token=writer), min_size=1, max_size=1)
        await pool.executemany("INSERT INTO stored VALUES (now(), $1, $2)", [("b", 3.0)])
        await pool.close()

    asyncio.run(insert())
    assert select(node, "SELECT h, v FROM stored ORDER BY h") == [("a", 2), ("b", 3)]

    url = node.pg_url(token=writer).replace("postgresql", "postgresql+psycopg")
    engine = sqlalchemy.create_engine(url)
    table = sqlalchemy.Table("stored", sqlalchemy.MetaData(), autoload_with=engine)
    engine.dispose()
    assert set(table.columns.keys()) == {"time", "h", "v"}


@pytest.mark.skipif(not shutil.which("psql"), reason="needs psql")
def test_token_without_read_lists_the_catalog_in_psql(node, writer):
    for command in [r"\l", r"\dn", r"\dt", r"\d m"]:
        arguments = ["psql", "-X", node.pg_url(token=writer), "-c", command]
        result = subprocess.run(arguments, capture_output=True, text=True, timeout=TIMEOUT_S)
        assert result.returncode == 0, result.stderr
