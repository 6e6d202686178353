"""Tests long `VALUES` lists and pipelined executions of an INSERT, which share their writes."""

import asyncio
import datetime
import random
import time

import asyncpg
import psycopg
import pytest
from psycopg import pq

from harness import TIMEOUT_S
from harness.protocol_node import MINUTE, START, adbc, select

UTC_START = START.replace(tzinfo=datetime.UTC)
COLUMNS = "time TIMESTAMP, h TAG, v DOUBLE, n BIGINT"


def readings(count):
    """Returns rows for which psycopg chooses several combinations of parameter types."""
    return [
        (START + k * MINUTE, f"d{k % 7}", k / 4, None if k % 5 == 0 else -(k**4))
        for k in range(count)
    ]


def stored(node, table):
    return select(node, f"SELECT time, h, v, n FROM {table} ORDER BY time")


def read_result(connection):
    """Returns the next result of a pipeline: its command tag, its first value or its SQLSTATE."""
    result = connection.pgconn.get_result() or connection.pgconn.get_result()
    match result.status:
        case pq.ExecStatus.COMMAND_OK:
            return result.command_status.decode()
        case pq.ExecStatus.TUPLES_OK:
            return result.get_value(0, 0).decode()
        case pq.ExecStatus.FATAL_ERROR:
            return result.error_field(pq.DiagnosticField.SQLSTATE).decode()
    return pq.ExecStatus(result.status).name


def send_insert(connection, table, minute, value):
    sql = f"INSERT INTO {table} (time, h, v) VALUES ($1, 'a', $2)".encode()
    connection.pgconn.send_query_params(sql, [str(START + minute * MINUTE).encode(), value])


@pytest.mark.parametrize("prepare_threshold", [0, None])
def test_executemany_shares_statements(node, prepare_threshold):
    table = f"many_{prepare_threshold}".lower()
    node.create_table(table, COLUMNS)
    rows = readings(6_000)
    newest = "SELECT max(query_id) AS id FROM system.queries"
    before = node.sql(newest)[0]["id"]
    options = {"autocommit": False, "prepare_threshold": prepare_threshold}
    with node.connect(**options) as connection, connection.cursor() as cursor:
        cursor.executemany(f"INSERT INTO {table} VALUES (%s, %s, %s, %s)", rows)
        assert cursor.rowcount == len(rows)
    assert node.sql(newest)[0]["id"] - before < len(rows) / 10
    assert stored(node, table) == rows


@pytest.mark.parametrize(
    ("table", "value", "code"), [("unparsed", b"warm", "22P02"), ("fieldless", None, "22000")]
)
def test_each_execution_has_its_result_and_an_error_skips_the_rest(node, table, value, code):
    node.create_table(table, COLUMNS)
    with node.connect() as connection:
        pgconn = connection.pgconn
        pgconn.enter_pipeline_mode()
        for minute in range(20):
            send_insert(connection, table, minute, value if minute == 13 else b"1")
        pgconn.send_prepare(b"skipped", b"SELECT 1")
        pgconn.pipeline_sync()
        pgconn.send_prepare(b"skipped", b"SELECT 1")
        pgconn.pipeline_sync()
        pgconn.nonblocking = 0
        pgconn.flush()

        expected = [*["INSERT 0 1"] * 13, code, *["PIPELINE_ABORTED"] * 7, "PIPELINE_SYNC"]
        expected += ["", "PIPELINE_SYNC"]
        assert [read_result(connection) for _ in expected] == expected
        pgconn.exit_pipeline_mode()
    assert [row[0] for row in stored(node, table)] == [START + k * MINUTE for k in range(13)]


def test_queued_rows_are_stored_for_a_flush_a_query_and_a_pause(node):
    node.create_table("queued", COLUMNS)
    with node.connect() as connection:
        pgconn = connection.pgconn
        pgconn.nonblocking = 0
        pgconn.enter_pipeline_mode()
        send_insert(connection, "queued", 0, b"1")
        pgconn.send_flush_request()
        pgconn.flush()
        assert read_result(connection) == "INSERT 0 1"
        assert len(stored(node, "queued")) == 1

        send_insert(connection, "queued", 1, b"1")
        pgconn.flush()
        deadline = time.monotonic() + TIMEOUT_S
        while len(stored(node, "queued")) < 2:
            assert time.monotonic() < deadline

        send_insert(connection, "queued", 2, b"1")
        send_insert(connection, "queued", 3, b"1")
        pgconn.send_query_params(b"SELECT count(*) FROM queued", [])
        pgconn.pipeline_sync()
        expected = [*["INSERT 0 1"] * 3, "4", "PIPELINE_SYNC"]
        assert [read_result(connection) for _ in expected] == expected
        pgconn.exit_pipeline_mode()


def test_last_upsert_of_a_batch_wins(node):
    node.create_table("wins", COLUMNS)
    rows = [(UTC_START + k % 10 * MINUTE, "a", float(k)) for k in range(50)]
    upsert = (
        "INSERT INTO wins (time, h, v) VALUES ($1, $2, $3) "
        "ON CONFLICT (h, time) DO UPDATE SET v = EXCLUDED.v"
    )

    async def insert():
        connection = await asyncpg.connect(node.pg_url())
        await connection.executemany(upsert, rows)
        await connection.close()

    asyncio.run(insert())
    assert [row[2] for row in stored(node, "wins")] == list(range(40, 50))


def test_value_of_one_execution_does_not_change_the_type_of_another(node):
    node.create_table("exact", COLUMNS)
    rows = [(START, 2**53 + 1), (START + MINUTE, 2.0), (START + 2 * MINUTE, 3)]
    with node.connect() as connection:
        connection.cursor().executemany("INSERT INTO exact (time, h, n) VALUES (%s, 'a', %s)", rows)
    assert [row[3] for row in stored(node, "exact")] == [2**53 + 1, 2, 3]


def test_row_of_an_erased_device_ends_the_batch(node):
    node.sql("CREATE DATABASE forgotten WITH (routing_tag = 'h')")
    node.create_table("t", COLUMNS, db="forgotten")
    node.sql("ERASE DEVICE 'gone'", "forgotten")
    start = datetime.datetime(2020, 1, 1)
    rows = [(start, h) for h in ["a", "b", "gone", "c", "d"]]
    with node.connect("forgotten") as connection:
        with pytest.raises(psycopg.DataError):
            connection.cursor().executemany("INSERT INTO t (time, h, v) VALUES (%s, %s, 1)", rows)
        assert connection.execute("SELECT h FROM t ORDER BY h").fetchall() == [("a",), ("b",)]


def test_statement_with_thousands_of_parameters(node):
    rows = readings(1_000)
    values = [value for row in rows for value in row]
    for table in ["bound", "inlined", "flown"]:
        node.create_table(f"long_{table}", COLUMNS)

    placeholders = ", ".join(["(%s, %s, %s, %s)"] * len(rows))
    with node.connect() as connection:
        cursor = connection.execute(f"INSERT INTO long_bound VALUES {placeholders}", values)
        assert cursor.rowcount == len(rows)
        inlining = psycopg.ClientCursor(connection)
        inlining.execute(f"INSERT INTO long_inlined VALUES {placeholders}", values)
    with adbc(node) as connection, connection.cursor() as cursor:
        cursor.executemany("INSERT INTO long_flown VALUES (?, ?, ?, ?)", rows)

    for table in ["bound", "inlined", "flown"]:
        assert stored(node, f"long_{table}") == rows, table


# The cells of each column, among them some that only the planner converts and some invalid ones.
CELLS = {
    "seen TIMESTAMP": [
        "'2026-03-29 02:30'",
        "'2026-10-25 02:30:00.5'",
        "TIMESTAMP '2026-07-01 10:00:00+05'",
        "'2026-07-01 10:00:00+05'::timestamptz",
        "DATE '2026-07-01'",
        "to_timestamp(5)",
        "'2500-01-01'",
    ],
    "day DATE": ["'2026-07-01'", "DATE '2026-07-02'", "'2026-07-01T23:30:00-05:00'::date"],
    "v DOUBLE": ["1", "-0.0", "'1e3'", "0.1::real", "'7'::int2", "1 + 1", "9007199254740993"],
    "n BIGINT": ["1", "-2", "'3'", "4::int", "5.0", "2.5::bigint", "'x'"],
    "note TEXT": ["'a'", "1.50", "-1", "'abc'::varchar(2)", "'b'::text", "true", "(2)"],
}


@pytest.mark.parametrize("zone", ["UTC", "Europe/Vienna"])
def test_constants_equal_those_of_the_planner(node, zone):
    seed = 131
    print(f"seed {seed}")
    choices = random.Random(seed)
    tables = [f"{name}_{zone[0].lower()}" for name in ["direct", "planned"]]
    for table in tables:
        node.create_table(table, f"time TIMESTAMP, h TAG, ok BOOLEAN, {', '.join(CELLS)}")

    def outcome(connection, sql):
        try:
            return connection.execute(sql).rowcount
        except psycopg.Error as error:
            return error.sqlstate

    with node.connect() as connection:
        connection.execute(f"SET TIME ZONE '{zone}'")
        for statement in range(80):
            column = choices.choice(list(CELLS))
            cells = choices.choices([*CELLS[column], "NULL"], k=3)
            rows = [f"({statement}, '{k}', true, {cell})" for k, cell in enumerate(cells)]
            insert = f"(time, h, ok, {column.split()[0]}) VALUES {', '.join(rows)}"
            # With a limit, the list is an ordinary query.
            direct = outcome(connection, f"INSERT INTO {tables[0]} {insert}")
            planned = outcome(connection, f"INSERT INTO {tables[1]} {insert} LIMIT 3")
            assert direct == planned, insert
    direct, planned = (node.sql(f"SELECT * FROM {t} ORDER BY time, h", "home") for t in tables)
    assert direct == planned and len(direct) > 100
