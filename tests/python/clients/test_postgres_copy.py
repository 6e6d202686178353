"""Tests `COPY` and cursors with unmodified clients, in a zone other than UTC.

The tests that take `postgres` also run against PostgreSQL 15.
"""

import asyncio
import datetime
import io
import itertools
import shutil
import subprocess

import adbc_driver_postgresql.dbapi
import asyncpg
import polars
import psycopg
import psycopg2
import pyarrow
import pytest

from harness import TIMEOUT_S, wait_until
from harness.protocol_node import Node

ZONE = "Europe/Vienna"
NOON = datetime.datetime(2026, 7, 1, 12, tzinfo=datetime.UTC)
DEFINITION = "time TIMESTAMPTZ, h TAG, v DOUBLE PRECISION, n BIGINT, ok BOOLEAN, note TEXT"
COLUMNS = ["time", "h", "v", "n", "ok", "note"]
TYPES = ["timestamptz", "text", "float8", "int8", "bool", "text"]
ROWS = [
    (NOON, "a", 1.5, -(2**63), True, 'tab\t, "quote" \\ new\nline\r ä|'),
    (NOON, "b", None, 2, False, ""),
    (NOON, "c", -0.25, None, None, None),
    (NOON, "d", 3.0, 4, None, "\\N"),
]
# More rows than a query buffers, so that its cursor keeps it running.
MANY_ROWS = "SELECT * FROM generate_series(1, 10000000)"
TABLE_NUMBERS = itertools.count()


@pytest.fixture(autouse=True)
def client_zone(monkeypatch):
    monkeypatch.setenv("TZ", ZONE)
    monkeypatch.setenv("PGTZ", ZONE)


def new_table(server, definition=DEFINITION):
    name = f"copy_{next(TABLE_NUMBERS)}"
    server.create_table(name, definition)
    return name


def filled_table(server):
    table = new_table(server)
    with server.connect() as connection:
        connection.cursor().executemany(f"INSERT INTO {table} VALUES (%s,%s,%s,%s,%s,%s)", ROWS)
    return table


def stored(server, table, columns=COLUMNS):
    with server.connect() as connection:
        sql = f"SELECT {', '.join(columns)} FROM {table} ORDER BY h, time"
        return connection.execute(sql).fetchall()


def copy_in(connection, sql, data):
    cursor = connection.cursor()
    with cursor.copy(sql) as copy:
        copy.write(data)
    return cursor.rowcount


def copy_out(connection, sql):
    with connection.cursor().copy(sql) as copy:
        return b"".join(copy)


def running_queries(node):
    return len(node.sql("SELECT 1 FROM system.queries WHERE state = 'running'")) - 1


@pytest.mark.parametrize("format", ["text", "binary"])
def test_psycopg_copies_rows_in_both_directions(postgres, format):
    table = new_table(postgres)
    with postgres.connect() as connection:
        cursor = connection.cursor()
        with cursor.copy(f"COPY {table} FROM STDIN (FORMAT {format})") as copy:
            copy.set_types(TYPES)
            for row in ROWS:
                copy.write_row(row)
        assert cursor.rowcount == len(ROWS)
        assert stored(postgres, table) == ROWS

        with cursor.copy(f"COPY public.{table} TO STDOUT (FORMAT {format})") as copy:
            copy.set_types(TYPES)
            assert sorted(copy.rows(), key=lambda row: row[1]) == ROWS


def test_binary_int4_and_float4_are_not_confused(node):
    table = new_table(node)

    def copy_number(column, kind, number):
        sql = f"COPY {table} (time, h, {column}) FROM STDIN BINARY"
        with node.connect() as connection, connection.cursor().copy(sql) as copy:
            copy.set_types(["timestamptz", "text", kind])
            copy.write_row((NOON, "a", number))

    for number in [21.5, -0.001, 3e9, float("nan")]:
        with pytest.raises(psycopg.DataError, match="line 1: column 'n'.*as int8"):
            copy_number("n", "float4", number)
    for number in [7, -7, 50_000_000, 1_790_000_000]:
        with pytest.raises(psycopg.DataError, match="line 1: column 'v'.*as float8"):
            copy_number("v", "int4", number)
    assert stored(node, table) == []

    for number, fraction in [(0, 0), (-7, -0.25), (1_790_000_000, 2.0**30)]:
        copy_number("n", "int4", number)
        copy_number("v", "float4", fraction)
        assert stored(node, table, ["n", "v"]) == [(number, fraction)]


OPTIONS = [
    "",
    "WITH DELIMITER AS '|' NULL AS 'nil'",
    "(HEADER, DELIMITER E'\\t', ENCODING 'UTF8')",
    "CSV HEADER",
    "WITH CSV QUOTE AS '''' ESCAPE AS '\\' NULL '\\N'",
    "WITH (FORMAT csv, DELIMITER ';', NULL 'NA', HEADER true)",
    "WITH BINARY",
]


@pytest.mark.parametrize("options", OPTIONS)
def test_output_can_be_copied_back(postgres, options):
    definition = "note TEXT, n BIGINT, time TIMESTAMPTZ, v DOUBLE PRECISION, ok BOOLEAN, h TAG"
    source = new_table(postgres, definition)
    target = new_table(postgres, definition)
    with postgres.connect() as connection:
        insert = f"INSERT INTO {source} ({', '.join(COLUMNS)}) VALUES (%s,%s,%s,%s,%s,%s)"
        connection.cursor().executemany(insert, ROWS)
        data = copy_out(connection, f"COPY {source} TO STDOUT {options}")
        assert copy_in(connection, f"COPY {target} FROM STDIN {options}", data) == len(ROWS)
    assert stored(postgres, target) == ROWS


@pytest.mark.slow
def test_output_has_the_bytes_of_postgresql(node, postgres15):
    def outputs(server):
        query = f"SELECT {', '.join(COLUMNS)} FROM {filled_table(server)}"
        with server.connect() as connection:
            return [
                copy_out(connection, f"COPY ({query} {rest}) TO STDOUT {options}")
                for options in [*OPTIONS, "CSV FORCE QUOTE h, v", "(FORMAT csv, FORCE_QUOTE *)"]
                for rest in ["ORDER BY h", "LIMIT 0"]
            ]

    assert outputs(node) == outputs(postgres15)


def test_time_without_an_offset_is_in_the_zone_of_the_session(postgres):
    table = new_table(postgres)
    data = "2026-07-01 14:00,a,1\r\n2026-07-01T12:00:00Z,b,2\r\n2026-07-01 07:00:00-05,c,3"
    with postgres.connect() as connection:
        copy_in(connection, f"COPY {table} (time, h, v) FROM STDIN CSV", data)
        text = copy_out(connection, f"COPY {table} (time) TO STDOUT")
    assert text == b"2026-07-01 14:00:00+02\n" * 3


@pytest.mark.parametrize("options", ["CSV", "DELIMITER ','"])
def test_byte_order_mark_is_skipped_and_padded_tags_round_trip(node, options):
    table = new_table(node)
    tags = ["a", " a", "a ", "\ufeffa"]
    copy = f"COPY {table} (h, time, v) FROM STDIN {options}"
    with node.connect() as connection:
        copy_in(connection, copy, "\ufeffa,2026-01-01,1\n")
        for tag in tags[1:]:
            export = f"COPY (SELECT '{tag}' AS h, now(), 1) TO STDOUT {options}"
            copy_in(connection, copy, copy_out(connection, export))
    assert stored(node, table, ["h"]) == [(tag,) for tag in sorted(tags)]


@pytest.mark.parametrize("cell", ["a ", " a", '"a" '])
def test_unquoted_padding_of_a_csv_tag_is_refused(node, cell):
    copy = f"COPY {new_table(node)} (time, note, h) FROM STDIN CSV"
    with node.connect() as connection, pytest.raises(psycopg.DataError, match="'h': padded tag"):
        copy_in(connection, copy, f"2026-01-01, x ,{cell}\n")


def test_escapes_and_forced_nulls(postgres):
    table = new_table(postgres)
    copy = f"COPY {table} (time, h, v, note) FROM STDIN"
    with postgres.connect() as connection:
        copy_in(connection, copy, "2026-01-01\ta\t 1 \t\\101\\x42\\q\n\\.\n")
        copy_in(connection, f"{copy} CSV FORCE NOT NULL note", "2026-01-01,b,1,\n")
        copy_in(connection, f"{copy} (FORMAT csv, FORCE_NULL (note))", '2026-01-01,c,1,""\n')
    assert stored(postgres, table, ["note"]) == [("ABq",), ("",), (None,)]


def test_header_orders_the_columns_unless_they_are_listed(node):
    table = new_table(node, "time TIMESTAMPTZ, h TAG, a DOUBLE, b DOUBLE")
    data = "b,a,h,time\n2,1,x,2026-01-01\n"
    with node.connect() as connection:
        copy_in(connection, f"COPY {table} FROM STDIN CSV HEADER", data)
        assert stored(node, table, ["a", "b"]) == [(1, 2)]
        copy_in(connection, f"COPY {table} (a, b, h, time) FROM STDIN CSV HEADER", data)
        assert stored(node, table, ["a", "b"]) == [(2, 1)]
        with pytest.raises(psycopg.errors.BadCopyFileFormat, match="expected time, h, a, b"):
            copy_in(connection, f"COPY {table} FROM STDIN (FORMAT csv, HEADER match)", data)


@pytest.mark.parametrize(
    ("line", "sqlstate", "reason"),
    [
        ("2026-01-02,a,x,", "22P02", "column 'v': invalid value 'x'"),
        ("noon,a,1,", "22P02", "column 'time': invalid value 'noon'"),
        (",a,1,", "22P02", "column 'time': it must not be NULL"),
        ("2026-01-02,a", "22P04", "missing data for column 'v'"),
        ("2026-01-02,a,1,,", "22P04", "extra data"),
        ('2026-01-02,a,1,"open', "22P04", "a quoted value is not terminated"),
        ("2026-01-02,a,NaN,", "22000", "field 'v' is NaN"),
        ("2026-01-01,a,1,other", "22000", "two rows have the same time and tags"),
    ],
)
def test_malformed_data_names_its_line(node, line, sqlstate, reason):
    table = new_table(node)
    data = f'time,h,v,note\n2026-01-01,a,1,"two\nlines"\n{line}\n'
    with node.connect(autocommit=False) as connection:
        with pytest.raises(psycopg.DataError, match=f"line 4: {reason}.*0 rows were") as raised:
            copy_in(connection, f"COPY {table} (time, h, v, note) FROM STDIN CSV HEADER", data)
        connection.rollback()
    assert raised.value.sqlstate == sqlstate
    assert stored(node, table) == []


def test_failed_copy_reports_the_rows_that_remain(node):
    table = new_table(node)
    lines = [f"2026-01-01,{n},{n},{'x' * 500}\n" for n in range(12_000)]
    lines[9_000] = "2026-01-01,a,oops,\n"
    with node.connect() as connection:
        with pytest.raises(psycopg.DataError, match="line 9001") as raised:
            copy_in(connection, f"COPY {table} (time, h, n, note) FROM STDIN CSV", "".join(lines))
        count, last = connection.execute(f"SELECT count(*), max(n) FROM {table}").fetchone()
    assert count > 0 and last == count - 1
    assert f"the first {count} rows were stored" in str(raised.value)


def test_client_can_abort_a_copy(postgres):
    table = new_table(postgres)
    with postgres.connect() as connection:
        with pytest.raises(KeyError), connection.cursor().copy(f"COPY {table} FROM STDIN") as copy:
            copy.write_row(ROWS[0])
            raise KeyError
        assert connection.execute(f"SELECT count(*) FROM {table}").fetchone() == (0,)


@pytest.mark.parametrize(
    ("sql", "name"),
    [
        ("COPY m FROM '/etc/passwd'", "COPY with a file"),
        ("COPY m TO PROGRAM 'cat'", "COPY with a file or a program"),
        ("COPY m FROM STDIN (ON_ERROR ignore)", "option ON_ERROR is not supported"),
        ("COPY m FROM STDIN WHERE v > 1", "COPY with WHERE"),
        ("COPY m TO STDOUT (FORMAT parquet)", "FORMAT does not support 'parquet'"),
        ("COPY m TO STDOUT (QUOTE '|')", "QUOTE applies only to the format csv"),
        ("COPY m TO STDOUT (ENCODING 'latin1')", "ENCODING supports only UTF8"),
        ("COPY (DELETE FROM m) TO STDOUT", "COPY needs a query"),
        ("DECLARE c CURSOR WITH HOLD FOR DROP TABLE m", "DECLARE needs a query"),
        ("DECLARE c SCROLL CURSOR FOR SELECT 1", "DECLARE SCROLL CURSOR is not"),
        ("FETCH BACKWARD 1 FROM c", "FETCH BACKWARD is not"),
        ("MOVE LAST IN c", "MOVE LAST is not"),
        ("LISTEN news", "LISTEN is not"),
        ("VACUUM m", "VACUUM is not"),
        ("GRANT SELECT ON m TO me", "GRANT is not"),
        ("CREATE UNIQUE INDEX i ON m (h)", "CREATE UNIQUE INDEX is not"),
        ("CREATE TEMP VIEW v AS SELECT 1", "CREATE TEMP VIEW is not"),
        ("DROP ROLE me", "DROP ROLE is not"),
    ],
)
def test_unsupported_statement_is_rejected_by_its_name(node, sql, name):
    with node.connect() as connection, pytest.raises(psycopg.Error, match=name):
        connection.execute(sql)


def test_copy_and_cursors_need_the_postgresql_protocol(node):
    for sql in ["COPY m FROM STDIN", "COPY m TO STDOUT", "DECLARE c CURSOR FOR SELECT 1"]:
        status, _, body = node.request("/sql", sql, db="home")
        assert status == 400 and b"PostgreSQL protocol" in body


def test_copy_obeys_tokens_and_read_only_transactions(node):
    table = new_table(node)
    copy = f"COPY {table} (time, h, v) FROM STDIN CSV"
    denied = psycopg.errors.InsufficientPrivilege
    with node.connect(token=node.create_token("copy-reader", "read", "home")) as reader:
        with pytest.raises(denied):
            copy_in(reader, copy, "2026-01-01,a,1")
        with pytest.raises(psycopg.Error):
            copy_out(reader, "COPY other.secret TO STDOUT")
    with node.connect(token=node.create_token("copy-writer", "write", "home")) as writer:
        assert copy_in(writer, copy, "2026-01-01,b,2") == 1
        with pytest.raises(denied):
            copy_out(writer, f"COPY {table} TO STDOUT")
        with pytest.raises(denied):
            writer.execute("DECLARE c CURSOR WITH HOLD FOR SELECT * FROM m")
        writer.execute("BEGIN READ ONLY")
        with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
            copy_in(writer, copy, "2026-01-01,c,3")
    assert stored(node, table, ["h"]) == [("b",)]


def test_copy_is_a_query_that_can_be_killed(node):
    table = new_table(node)
    with node.connect() as connection:
        sql = f"COPY {table} FROM STDIN"
        with pytest.raises(psycopg.errors.QueryCanceled), connection.cursor().copy(sql):
            (query,) = node.sql(f"SELECT query_id FROM system.queries WHERE sql = '{sql}'")
            node.sql(f"KILL QUERY {query['query_id']}")
            wait_until("the COPY has ended", lambda: running_queries(node) == 0)
        assert connection.execute("SELECT 1").fetchone() == (1,)


def test_asyncpg_copies_and_uses_cursors(postgres):
    table = new_table(postgres)

    async def run():
        connection = await asyncpg.connect(postgres.pg_url(), server_settings={"timezone": ZONE})
        await connection.copy_records_to_table(table, records=ROWS, columns=COLUMNS)
        output = io.BytesIO()
        sql = f"SELECT time, v FROM {table} WHERE h = 'a'"
        await connection.copy_from_query(sql, output=output, format="csv", header=True)
        assert output.getvalue() == b"time,v\n2026-07-01 14:00:00+02,1.5\n"

        async with connection.transaction():
            cursor = await connection.cursor(f"SELECT h FROM {table} ORDER BY h")
            assert await cursor.forward(2) == 2
            assert tuple(await cursor.fetchrow()) == ("c",)
            await connection.execute(f"DECLARE c CURSOR FOR SELECT n FROM {table} WHERE n > $1", 2)
            assert [tuple(row) for row in await connection.fetch("FETCH ALL FROM c")] == [(4,)]

        # asyncpg sends this as one message, which exceeds the limit for other messages.
        data = "".join(f"2026-01-01,{n},{'x' * 1000}\n" for n in range(3000)).encode()
        options = {"columns": ["time", "h", "note"], "format": "csv"}
        assert (
            await connection.copy_to_table(table, source=memoryview(data), **options) == "COPY 3000"
        )
        await connection.close()

    asyncio.run(asyncio.wait_for(run(), TIMEOUT_S))
    assert stored(postgres, table)[-len(ROWS) :] == ROWS


def test_psycopg2_copies_and_reads_with_a_named_cursor(postgres):
    table = new_table(postgres)
    connection = psycopg2.connect(postgres.pg_url())
    with connection:
        data = "".join(f"2026-07-01 14:00\t{n:02}\t{n}\n" for n in range(25))
        connection.cursor().copy_from(io.StringIO(data), table, columns=["time", "h", "n"])
    with connection, connection.cursor("Named Cursor") as cursor:
        cursor.itersize = 10
        cursor.execute(f"SELECT time, n FROM {table} WHERE n >= %s ORDER BY n", [2])
        assert list(cursor) == [(NOON, n) for n in range(2, 25)]
    connection.close()


@pytest.mark.parametrize("binary", [False, True])
def test_psycopg_reads_with_a_server_cursor(postgres, binary):
    table = filled_table(postgres)
    with (
        postgres.connect(autocommit=False) as connection,
        connection.cursor("c", binary=binary) as cursor,
    ):
        cursor.execute(
            f"SELECT {', '.join(COLUMNS)} FROM {table} WHERE time = %s ORDER BY h", [NOON]
        )
        assert cursor.fetchone() == ROWS[0]
        cursor.scroll(1)
        assert cursor.fetchall() == ROWS[2:]


def test_cursor_moves_forward(postgres):
    with postgres.connect(autocommit=False) as connection:
        connection.execute("DECLARE C NO SCROLL CURSOR FOR SELECT * FROM generate_series(1, 20000)")
        for sql, status, first in [
            ("FETCH c", "FETCH 1", 1),
            ("FETCH NEXT IN c", "FETCH 1", 2),
            ("FETCH 3 c", "FETCH 3", 3),
            ("FETCH RELATIVE 2 FROM c", "FETCH 1", 7),
            ("MOVE FORWARD 10000 FROM c", "MOVE 10000", None),
            ("FETCH ABSOLUTE 19990 FROM c", "FETCH 1", 19990),
            ("FETCH FORWARD ALL FROM c", "FETCH 10", 19991),
            ("FETCH 5 FROM c", "FETCH 0", None),
        ]:
            cursor = connection.execute(sql)
            assert cursor.statusmessage == status
            assert first is None or cursor.fetchone() == (first,)
        with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState):
            connection.execute("FETCH FIRST FROM c")


def test_binary_cursor_sends_binary_values(postgres):
    with postgres.connect() as connection:
        connection.execute("DECLARE c BINARY CURSOR WITH HOLD FOR SELECT 258::bigint")
        assert connection.pgconn.exec_(b"FETCH c").get_value(0, 0) == (258).to_bytes(8)


def test_only_a_committed_cursor_with_hold_outlasts_its_transaction(postgres):
    def exists(name):
        try:
            return connection.execute(f"FETCH {name}").fetchone() == (1,)
        except psycopg.errors.InvalidCursorName:
            return False

    with postgres.connect() as connection:
        with pytest.raises(psycopg.errors.NoActiveSqlTransaction):
            connection.execute("DECLARE c CURSOR FOR SELECT 1")
        for name, hold, end in [
            ("a", "", "COMMIT"),
            ("b", "WITH HOLD", "COMMIT"),
            ("c", "WITH HOLD", "ROLLBACK"),
        ]:
            connection.execute(f"BEGIN; DECLARE {name} CURSOR {hold} FOR SELECT 1; {end}")
        with pytest.raises(psycopg.errors.DuplicateCursor):
            connection.execute("DECLARE b CURSOR WITH HOLD FOR SELECT 2")
        assert [exists(name) for name in "abc"] == [False, True, False]

        for close in ["CLOSE d", "CLOSE ALL", "DISCARD ALL"]:
            connection.execute("DECLARE d CURSOR WITH HOLD FOR SELECT 1")
            connection.execute(close)
            assert not exists("d")


def test_closing_a_failed_cursor_does_not_hide_its_error(postgres):
    with postgres.connect(autocommit=False) as connection:
        with pytest.raises(psycopg.Error, match="zero"), connection.cursor("c") as cursor:
            cursor.execute("SELECT 1 / (100000 - n) FROM generate_series(1, 100000) AS t (n)")
            cursor.fetchall()
        connection.rollback()
        with pytest.raises(psycopg.errors.InvalidCursorName):
            connection.execute("CLOSE c")


def test_cursors_count_as_queries_and_end_with_their_connection(tmp_path):
    node = Node(tmp_path, "--query-max-concurrent", 2)
    try:
        with node.connect() as other:
            with node.connect() as connection:
                for name in "ab":
                    connection.execute(f"DECLARE {name} CURSOR WITH HOLD FOR {MANY_ROWS}")
                with pytest.raises(psycopg.errors.InsufficientResources):
                    other.execute("SELECT 1")
            wait_until(
                "the cursors have ended", lambda: node.metric("alluvium_queries_running") == 0
            )
            assert other.execute("SELECT 1").fetchone() == (1,)
    finally:
        node.stop()


@pytest.mark.slow
def test_idle_cursor_and_idle_copy_release_their_slots(tmp_path):
    node = Node(tmp_path, "--query-timeout", "2s")
    try:
        with node.connect() as reader, node.connect() as writer:
            reader.execute(f"DECLARE c CURSOR WITH HOLD FOR {MANY_ROWS}")
            with (
                pytest.raises(psycopg.errors.QueryCanceled, match="sent no data for 2s"),
                writer.cursor().copy("COPY m FROM STDIN"),
            ):
                assert running_queries(node) == 2
                wait_until("both have ended", lambda: running_queries(node) == 0)
            with pytest.raises(psycopg.errors.QueryCanceled, match="statement_timeout"):
                reader.execute("MOVE ALL FROM c")
    finally:
        node.stop()


@pytest.mark.skipif(shutil.which("psql") is None, reason="needs psql (postgresql-client)")
def test_psql_copies_files(postgres, tmp_path):
    source = filled_table(postgres)
    target = new_table(postgres)
    script = rf"""
        \copy {source} TO '{tmp_path}/rows.csv' WITH CSV HEADER
        \copy {target} FROM '{tmp_path}/rows.csv' WITH (FORMAT csv, HEADER)
        \set FETCH_COUNT 3
        SELECT time FROM {target};
    """
    arguments = ["psql", "-XqAt", "--set=ON_ERROR_STOP=1", postgres.pg_url()]
    result = subprocess.run(
        arguments, input=script, capture_output=True, text=True, timeout=TIMEOUT_S
    )
    assert (result.stdout, result.stderr) == ("2026-07-01 14:00:00+02\n" * len(ROWS), "")
    assert stored(postgres, target) == ROWS


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["binary", "csv", "cursor"])
def test_polars_reads_with_connectorx(postgres, protocol):
    sql = f"SELECT time, h, v, n, ok FROM {filled_table(postgres)} ORDER BY h"
    frame = polars.read_database_uri(sql, postgres.pg_url(), protocol=protocol)
    assert frame.rows() == [row[:5] for row in ROWS]


@pytest.mark.slow
def test_adbc_ingests_and_reads(postgres):
    table = f"adbc_{next(TABLE_NUMBERS)}"
    types = [pyarrow.timestamp("us", ZONE), "string", "float32", "int32", "bool", "string"]
    rows = [(NOON, "a", 1.5, -1, True, "x"), (NOON, "b", None, 2, None, None)]
    schema = pyarrow.schema(zip(COLUMNS, types, strict=True))
    data = pyarrow.table([*map(list, zip(*rows, strict=True))], schema=schema)

    with (
        adbc_driver_postgresql.dbapi.connect(postgres.pg_url(), autocommit=True) as connection,
        connection.cursor() as cursor,
    ):
        assert cursor.adbc_ingest(table, data[:1], mode="create") == 1
        assert cursor.adbc_ingest(table, data[1:], mode="append") == 1
        cursor.execute(f"SELECT {', '.join(COLUMNS)} FROM {table} ORDER BY h")
        assert cursor.fetchall() == rows


@pytest.mark.slow
def test_postgres_fdw_reads(postgres, postgres15):
    table = filled_table(postgres)
    password = psycopg.conninfo.conninfo_to_dict(postgres.pg_url())["password"]
    with postgres15.connect("other") as connection:
        connection.execute(
            f"""CREATE EXTENSION IF NOT EXISTS postgres_fdw;
            CREATE SERVER {table} FOREIGN DATA WRAPPER postgres_fdw OPTIONS
                (host '127.0.0.1', port '{postgres.pg_port}', dbname 'home', fetch_size '3');
            CREATE USER MAPPING FOR PUBLIC SERVER {table} OPTIONS
                (user 'any', password '{password}');
            CREATE FOREIGN TABLE {table} ({DEFINITION.replace("TAG", "TEXT")}) SERVER {table}"""
        )
        assert connection.execute(f"SELECT * FROM {table} ORDER BY h").fetchall() == ROWS
        sql = f"SELECT count(*), max(v) FROM {table} WHERE time = '2026-07-01 14:00' AND h <> 'd'"
        assert connection.execute(sql).fetchone() == (3, 1.5)
        sql = f"SELECT h FROM {table} WHERE n = (SELECT 4::bigint)"
        assert connection.execute(sql).fetchall() == [("d",)]
