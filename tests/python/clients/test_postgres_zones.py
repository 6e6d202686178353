"""Tests time zones, column names and read-only transactions on the PostgreSQL port.

The tests that take the fixture `postgres` also run against PostgreSQL 15.
"""

import json
import os
import re
import shutil
import subprocess
from datetime import UTC, date, datetime
from zoneinfo import ZoneInfo

import psycopg
import pytest

from harness import ROOT, TIMEOUT_S
from harness.dev_cluster import DevCluster

VIENNA = ZoneInfo("Europe/Vienna")
COLUMNS = "time TIMESTAMPTZ, h TAG, v DOUBLE PRECISION"
# The rows of the table `days`, by their value. Clocks change on 29 March and 25 October.
TIMES = {
    1: "2026-03-28 01:30:00+00",  # 02:30, which the next day skips
    2: "2026-03-29 00:30:00+00",
    3: "2026-03-29 01:30:00+00",
    4: "2026-07-01 21:30:00+00",
    5: "2026-07-01 22:30:00.25+00",  # just after midnight on 2 July
    6: "2026-10-25 00:30:00+00",  # the first 02:30
    7: "2026-10-25 01:30:00+00",  # the second 02:30
    8: "2026-12-31 23:30:00+00",
}


def connect(server, zone="Europe/Vienna", **options):
    return server.connect(options=f"-c TimeZone={zone}", **options)


def texts(connection, sql):
    """Returns the rows as the server has formatted them."""
    result = connection.execute(sql).pgresult
    cells = [[result.get_value(r, c) for c in range(result.nfields)] for r in range(result.ntuples)]
    return [[cell and cell.decode() for cell in row] for row in cells]


def values(connection, sql, parameters=None, **options):
    return [row[0] for row in connection.execute(sql, parameters, **options)]


def sqlstate(connection, sql):
    with pytest.raises(psycopg.Error) as raised:
        connection.execute(sql)
    return raised.value.sqlstate


def create_days(server, name="days"):
    with server.connect() as connection:
        try:
            connection.execute(f"SELECT 1 FROM {name}")
        except psycopg.errors.UndefinedTable:
            server.create_table(name, COLUMNS)
            rows = ", ".join(f"('{time}', 'a', {v})" for v, time in TIMES.items())
            connection.execute(f"INSERT INTO {name} (time, h, v) VALUES {rows}")


@pytest.fixture
def vienna(postgres):
    create_days(postgres)
    with connect(postgres) as connection:
        yield connection


# An expression, the value of its row, and its text in Vienna.
EXPRESSIONS = [
    ("time", 5, "2026-07-02 00:30:00.25+02"),
    ("time", 6, "2026-10-25 02:30:00+02"),
    ("time", 7, "2026-10-25 02:30:00+01"),
    ("time::date", 5, "2026-07-02"),
    ("date(time)", 5, "2026-07-02"),
    ("time::timestamp", 5, "2026-07-02 00:30:00.25"),
    ("time::timestamp::timestamptz", 6, "2026-10-25 02:30:00+01"),
    ("time::date::timestamptz", 7, "2026-10-25 00:00:00+02"),
    ("time::time::text", 8, "00:30:00"),
    ("time::text", 5, "2026-07-02 00:30:00.25+02"),
    ("time::text::timestamptz", 6, "2026-10-25 02:30:00+02"),
    ("time::timestamp::text", 5, "2026-07-02 00:30:00.25"),
    ("time::timestamp::text::timestamptz", 4, "2026-07-01 23:30:00+02"),
    ("'at ' || time", 4, "at 2026-07-01 23:30:00+02"),
    ("date_trunc('hour', time)", 6, "2026-10-25 02:00:00+02"),
    ("date_trunc('hour', time)", 7, "2026-10-25 02:00:00+01"),
    ("date_trunc('day', time)", 5, "2026-07-02 00:00:00+02"),
    ("date_trunc('DAY', time)", 3, "2026-03-29 00:00:00+01"),
    ("date_trunc(lower('DAY'), time)", 7, "2026-10-25 00:00:00+02"),
    ("date_trunc('week', time)", 7, "2026-10-19 00:00:00+02"),
    ("date_trunc('month', time)", 7, "2026-10-01 00:00:00+02"),
    ("date_trunc('quarter', time)", 8, "2027-01-01 00:00:00+01"),
    ("date_trunc('year', time)", 5, "2026-01-01 00:00:00+01"),
    ("date_trunc('month', time::date)", 8, "2027-01-01 00:00:00+01"),
    ("date_trunc('day', time::timestamp)", 5, "2026-07-02 00:00:00"),
    ("date_trunc('day', time, 'Asia/Tokyo')", 4, "2026-07-01 17:00:00+02"),
    ("extract(hour FROM time)::int", 5, "0"),
    ("extract(year FROM time)::int", 8, "2027"),
    ("date_part('dow', time)::int", 5, "4"),
    ("extract(epoch FROM time)::bigint", 6, "1792888200"),
    ("extract(epoch FROM time::timestamp)::bigint", 6, "1792895400"),
    ("extract(timezone FROM time)::int", 6, "7200"),
    ("extract(timezone_hour FROM time)::int", 7, "1"),
    ("to_char(time, 'YYYY-MM-DD HH24:MI TZH:TZM')", 5, "2026-07-02 00:30 +02:00"),
    ("to_char(time AT TIME ZONE 'UTC', 'DD HH24:MI')", 5, "01 22:30"),
    ("time AT TIME ZONE 'Asia/Tokyo'", 4, "2026-07-02 06:30:00"),
    ("time AT TIME ZONE 'utc+2'", 4, "2026-07-01 19:30:00"),
    ("time AT TIME ZONE '+02'", 4, "2026-07-01 19:30:00"),
    ("time AT TIME ZONE INTERVAL '2 hours'", 4, "2026-07-01 23:30:00"),
    ("time AT TIME ZONE CASE h WHEN 'a' THEN 'PDT' END", 4, "2026-07-01 14:30:00"),
    ("timezone('Asia/Kolkata', time)", 4, "2026-07-02 03:00:00"),
    ("time AT TIME ZONE 'UTC' AT TIME ZONE 'Asia/Tokyo'", 4, "2026-07-01 14:30:00+02"),
    ("(time AT TIME ZONE 'America/New_York')::date", 5, "2026-07-01"),
    ("time + INTERVAL '1 day'", 1, "2026-03-29 03:30:00+02"),
    ("time + INTERVAL '1 day'", 2, "2026-03-30 01:30:00+02"),
    ("time + INTERVAL '24 hours'", 2, "2026-03-30 02:30:00+02"),
    ("INTERVAL '1 month' + time", 2, "2026-04-29 01:30:00+02"),
    ("time - INTERVAL '1 day 1 hour'", 7, "2026-10-24 01:30:00+02"),
    ("time - '6 months'::interval", 8, "2026-07-01 00:30:00+02"),
    ("time::timestamp + INTERVAL '24 hours'", 2, "2026-03-30 01:30:00"),
    ("time::date + INTERVAL '9 hours'", 3, "2026-03-29 09:00:00"),
    ("extract(epoch FROM time - TIMESTAMP '2026-03-29 00:00')::int", 3, "9000"),
    ("coalesce(time, TIMESTAMP '2026-01-01')", 6, "2026-10-25 02:30:00+02"),
    ("CASE WHEN v < 0 THEN time ELSE TIMESTAMP '2026-01-01' END", 6, "2026-01-01 00:00:00+01"),
    ("CASE time WHEN TIMESTAMP '2026-10-25 02:30' THEN 1 ELSE 0 END", 6, "0"),
    ("lag(time, 1, '2026-01-01') OVER ()", 6, "2026-01-01 00:00:00+01"),
    ("greatest(time, '2026-12-24 18:00')", 6, "2026-12-24 18:00:00+01"),
    ("date_bin('1 day', time, '2026-01-01 00:00+00')", 5, "2026-07-01 02:00:00+02"),
    ("date_bin('1 day', time, TIMESTAMP '2026-01-01')", 5, "2026-07-01 01:00:00+02"),
    ("date_bin('1 day', time::timestamp, '2026-01-01 06:00')", 5, "2026-07-01 06:00:00"),
    ("max(time) OVER ()", 5, "2026-07-02 00:30:00.25+02"),
    ("TIMESTAMPTZ '2026-03-29 02:30'", 1, "2026-03-29 03:30:00+02"),
    ("TIMESTAMPTZ '2026-10-25 02:30'", 1, "2026-10-25 02:30:00+01"),
    ("TIMESTAMPTZ '2026-07-01 12:00 Asia/Tokyo'", 1, "2026-07-01 05:00:00+02"),
    ("TIMESTAMPTZ '2026-07-01T12:00:00-0330'", 1, "2026-07-01 17:30:00+02"),
    ("TIMESTAMPTZ '1850-01-01 00:00Z'", 1, "1850-01-01 01:05:21+01:05:21"),
    ("TIMESTAMP '2026-07-01 12:00+09'", 1, "2026-07-01 12:00:00"),
    ("'2026-07-02 00:30+02'::date", 1, "2026-07-02"),
    ("to_timestamp(0)", 1, "1970-01-01 01:00:00+01"),
    ("to_timestamp('01.07.2026 12:00', 'DD.MM.YYYY HH24:MI')", 1, "2026-07-01 12:00:00+02"),
]


def test_expressions_follow_the_session_zone(vienna):
    actual = []
    for expression, v, _ in EXPRESSIONS:
        try:
            [[text]] = texts(vienna, f"SELECT {expression} FROM days WHERE v = {v}")
        except psycopg.Error as error:
            text = str(error)
        actual.append((expression, v, text))
    assert [row for row in actual if row not in EXPRESSIONS] == []


CONDITIONS = {
    "time >= '2026-07-02' AND time < '2026-07-03'": [5],
    "time BETWEEN '2026-07-01 23:00' AND '2026-07-01 23:59'": [4],
    "time = '2026-10-25 02:30'": [7],
    "time IN ('2026-10-25 02:30+02', '2026-03-29 02:30')": [3, 6],
    "time = TIMESTAMP '2026-10-25 02:30'": [7],
    "time::timestamp = '2026-10-25 02:30'": [6, 7],
    "time >= DATE '2026-07-02' AND time < DATE '2026-07-02' + INTERVAL '1 day'": [5],
    "time::date = '2026-07-02'": [5],
    "time::date > '2026-07-01' AND time::date <= '2026-12-31'": [5, 6, 7],
    "date_trunc('day', time) = '2026-03-29'": [2, 3],
    "extract(year FROM time) = 2027": [8],
    "time AT TIME ZONE 'UTC' >= '2026-12-31 23:30'": [8],
    "time > TIMESTAMPTZ '2026-10-26 02:00' - INTERVAL '1 day'": [7, 8],
    "time = ANY(ARRAY['2026-07-01 23:30:00']::timestamptz[])": [4],
    "(time, h) IN (('2026-07-01 23:30:00', 'a'), ('2026-10-25 02:30:00', 'a'))": [4, 7],
    "time IN (SELECT TIMESTAMP '2026-07-01 23:30')": [4],
    "time < TIMESTAMP '9999-12-31 23:59' AND time < 'infinity' AND time > '2027-01-01'": [8],
}


def test_select_and_delete_read_conditions_in_the_session_zone(postgres, vienna):
    for number, (condition, expected) in enumerate(CONDITIONS.items()):
        selected = values(vienna, f"SELECT v FROM days WHERE {condition} ORDER BY v")
        assert selected == expected, condition

        table = f"deleted_{number}"
        create_days(postgres, table)
        vienna.execute(f"DELETE FROM {table} WHERE {condition}")
        remaining = values(vienna, f"SELECT v FROM {table} ORDER BY v")
        assert remaining == [v for v in TIMES if v not in expected], condition


def test_groups_and_series_follow_local_days(vienna):
    days = [["2026-03-28", "1"], ["2026-03-29", "2"], ["2026-07-01", "1"], ["2026-07-02", "1"]]
    for rest in ("GROUP BY time::date ORDER BY time::date", "GROUP BY 1 ORDER BY time"):
        assert texts(vienna, f"SELECT time::date, count(*) FROM days {rest} LIMIT 4") == days
    assert texts(vienna, "SELECT min(time), min(time::date) FROM days WHERE v = 5") == [
        ["2026-07-02 00:30:00.25+02", "2026-07-02"]
    ]

    for sql in (
        "SELECT DISTINCT time::date FROM days ORDER BY time::date DESC LIMIT 1",
        "SELECT * FROM (SELECT d.time::date FROM days d ORDER BY d.time DESC LIMIT 1) x",
    ):
        assert texts(vienna, sql) == [["2027-01-01"]]
    union = "SELECT TIMESTAMP '2026-10-25 02:30' UNION SELECT time FROM days WHERE v = 6 ORDER BY 1"
    assert texts(vienna, union) == [["2026-10-25 02:30:00+02"], ["2026-10-25 02:30:00+01"]]

    midnights = [["2026-03-29 00:00:00+01"], ["2026-03-30 00:00:00+02"]]
    for kind in ("TIMESTAMPTZ", "DATE"):
        series = f"generate_series({kind} '2026-03-29', {kind} '2026-03-30', INTERVAL '1 day')"
        assert texts(vienna, f"SELECT * FROM {series}") == midnights


def test_watermark_of_an_empty_range_is_its_default(vienna):
    sql = "SELECT coalesce(max(time), '1970-01-01') FROM days WHERE v < -100"
    assert texts(vienna, sql) == [["1970-01-01 00:00:00+01"]]


def test_chained_transaction_does_not_become_writable(vienna):
    with pytest.raises(psycopg.Error):
        vienna.execute("BEGIN READ ONLY; COMMIT AND CHAIN; DELETE FROM days WHERE h = 'none'")


def test_copy_keeps_the_nanoseconds_of_a_time(node):
    with connect(node) as connection:
        node.create_table("exact", COLUMNS)
        connection.execute("INSERT INTO exact VALUES ('2026-01-01 00:00:00.123456789Z', 'a', 1)")
        with connection.cursor().copy("COPY exact TO STDOUT CSV") as copy:
            assert b"".join(copy).startswith(b"2026-01-01 01:00:00.123456789+01,")


def test_current_date_is_local(postgres):
    # These zones are 25 hours apart, so they never have the same date.
    for zone in ("Pacific/Kiritimati", "Pacific/Pago_Pago"):
        with connect(postgres, zone) as connection:
            sql = "SELECT now(), current_date, localtimestamp"
            now, today, local = connection.execute(sql).fetchone()
        assert local == now.astimezone(ZoneInfo(zone)).replace(tzinfo=None)
        assert today == local.date()


@pytest.mark.parametrize("binary", [False, True])
def test_time_that_was_read_finds_its_row(vienna, binary):
    placeholder = "%b" if binary else "%t"
    rows = vienna.execute("SELECT time, v FROM days ORDER BY v", binary=binary).fetchall()
    assert [time.astimezone(UTC) for time, _ in rows] == [
        datetime.fromisoformat(time) for time in TIMES.values()
    ]
    for time, v in rows:
        assert values(vienna, f"SELECT v FROM days WHERE time = {placeholder}", [time]) == [v]

    for parameter in (datetime(2026, 7, 2), date(2026, 7, 2)):
        for condition in (f"time >= {placeholder}", f"{placeholder} <= time"):
            assert values(vienna, f"SELECT min(v) FROM days WHERE {condition}", [parameter]) == [5]
        assert values(vienna, f"SELECT {placeholder}", [parameter], binary=binary) == [parameter]

    [times] = values(vienna, "SELECT array_agg(time) FROM days WHERE v = 5", binary=binary)
    assert times == [rows[4][0]]


def test_insert_reads_times_in_the_session_zone(postgres, vienna):
    postgres.create_table("inserted", COLUMNS)
    insert = "INSERT INTO inserted (time, h, v)"
    vienna.execute(
        f"""{insert} VALUES ('2026-07-02 00:00', 'a', 1), (TIMESTAMP '2026-07-02', 'b', 1),
        (DATE '2026-07-02', 'c', 1), ('2026-10-25 02:30+02', 'first', 2)"""
    )
    vienna.execute(f"{insert} SELECT DATE '2026-07-02', 'd', 1")
    vienna.execute(f"{insert} SELECT '2026-07-02', 'e', 1")
    vienna.execute(f"{insert} SELECT time::timestamp, 'f', 1 FROM inserted WHERE h = 'a'")
    midnights = [datetime(2026, 7, 2), date(2026, 7, 2), "2026-07-02"]
    for number, time in enumerate([*midnights, datetime(2026, 7, 2, tzinfo=VIENNA)]):
        vienna.execute(f"{insert} VALUES (%s, %s, 1)", [time, f"p{number}"])

    assert texts(vienna, "SELECT time, count(*) FROM inserted GROUP BY 1 ORDER BY 1") == [
        ["2026-07-02 00:00:00+02", "10"],
        ["2026-10-25 02:30:00+02", "1"],
    ]

    vienna.execute(f"{insert} VALUES (now(), 'now', 3)")
    [time] = values(vienna, "SELECT time FROM inserted WHERE h = 'now'")
    assert vienna.execute("DELETE FROM inserted WHERE time = %s", [time]).rowcount == 1


def test_delete_by_a_time_that_was_cut_is_rejected(node):
    node.create_table("fine", COLUMNS)
    with connect(node) as connection:
        connection.execute(
            """INSERT INTO fine VALUES ('2026-07-01 12:00:00', 'a', 1),
            ('2026-07-01 12:00:00.000000007', 'a', 2), ('2026-07-01 12:00:00', 'b', 3),
            ('2026-07-01 12:00:01', 'a', 4)"""
        )
        [shown] = values(connection, "SELECT time FROM fine WHERE v = 2")

        for condition in [
            "time = %(t)s AND h = 'a'",
            "time = %(t)s AND v = 2",
            "%(t)s < time",
            "time BETWEEN '2026-01-01' AND %(t)s",
            "time IN (%(t)s, '2026-01-01', '2026-01-02', '2026-01-03') OR v = 4",
            "NOT time = %(t)s",
        ]:
            with pytest.raises(psycopg.Error, match=r"10:00:00\.000000007.*nothing was deleted"):
                connection.execute(f"DELETE FROM fine WHERE {condition}", {"t": shown})

        [digits] = values(connection, "SELECT time::text FROM fine WHERE v = 2")
        for condition, remaining in [
            ("time = %(t)s AND h = 'b'", [1, 2, 4]),
            ("time >= %(t)s AND time < %(digits)s", [2, 4]),
            ("time = %(digits)s", [4]),
        ]:
            connection.execute(
                f"DELETE FROM fine WHERE {condition}", {"t": shown, "digits": digits}
            )
            assert values(connection, "SELECT v FROM fine ORDER BY v") == remaining


def test_time_is_described_as_timestamptz(vienna):
    sql = b"SELECT time, time::timestamp FROM days WHERE time > $1 AND time::timestamp < $2"
    vienna.pgconn.prepare(b"described", sql)
    described = vienna.pgconn.describe_prepared(b"described")
    assert [described.ftype(0), described.ftype(1)] == [1184, 1114]
    assert [described.param_type(0), described.param_type(1)] == [1184, 1114]

    sql = """SELECT data_type FROM information_schema.columns
        WHERE table_name = 'days' AND column_name = 'time'"""
    assert values(vienna, sql) == ["timestamp with time zone"]


def test_zone_is_set_reported_and_restored(vienna):
    def state():
        [[shown]] = texts(vienna, "SHOW TIME ZONE")
        assert vienna.info.parameter_status("TimeZone") == shown
        return shown, texts(vienna, "SELECT TIMESTAMPTZ '2026-07-01 12:00Z'")[0][0][11:]

    initial = ("Europe/Vienna", "14:00:00+02")
    tokyo = ("Asia/Tokyo", "21:00:00+09")
    for sql, expected in [
        ("SET TIME ZONE 'asia/tokyo'", tokyo),
        ("SET TIME ZONE LOCAL", initial),
        ("SET TimeZone TO UTC", ("UTC", "12:00:00+00")),
        ("SET timezone = 'UTC+2'", ("UTC+2", "10:00:00-02")),
        ("SET TIME ZONE '+02'", ("<+02>-02", "14:00:00+02")),
        ("SET TIME ZONE '+02:00'", ("+02:00", "10:00:00-02")),
        ("SET TIME ZONE -3.5", ("<-03:30>+03:30", "08:30:00-03:30")),
        ("SET TIME ZONE INTERVAL '+05:45' HOUR TO MINUTE", ("<+05:45>-05:45", "17:45:00+05:45")),
        ("RESET TIME ZONE", initial),
        ("BEGIN; SET LOCAL TIME ZONE 'Asia/Tokyo'", tokyo),
        ("COMMIT", initial),
        ("BEGIN; SET TIME ZONE 'Asia/Tokyo'", tokyo),
        ("ROLLBACK", initial),
        ("SET LOCAL TIME ZONE 'Asia/Tokyo'", initial),
        ("BEGIN; SET TIME ZONE 'Asia/Tokyo'; COMMIT", tokyo),
        ("RESET ALL", initial),
    ]:
        vienna.execute(sql)
        assert state() == expected, sql

    assert sqlstate(vienna, "SET TIME ZONE 'Mars/Olympus'") == "22023"
    assert state() == initial


def test_startup_parameter_sets_the_zone(postgres, monkeypatch):
    monkeypatch.setenv("PGTZ", "Asia/Tokyo")
    with postgres.connect() as connection:
        assert connection.info.parameter_status("TimeZone") == "Asia/Tokyo"
    monkeypatch.setenv("PGTZ", "Mars/Olympus")
    with pytest.raises(psycopg.OperationalError, match="Mars/Olympus"):
        postgres.connect()


def test_repeated_statement_follows_its_session(postgres, vienna):
    sql = "SELECT v FROM days WHERE h = 'a' AND time >= '{0} 00:00:00' AND time < '{0} 23:00:00'"
    expected = {"2026-07-01": ([], [4, 5]), "2026-07-02": ([5], []), "2027-01-01": ([8], [])}
    with connect(postgres, "UTC") as utc:
        for day, rows in [*expected.items()] * 2:
            assert tuple(sorted(values(c, sql.format(day))) for c in (vienna, utc)) == rows, day


def test_unnamed_columns_have_the_names_of_postgres(vienna):
    for sql, names in {
        "SELECT count(*), max(v), max(time), 1, 1 FROM days": "count max max ?column? ?column?",
        "SELECT time::date, time, d.v, v + 1, v FROM days d": "time time v ?column? v",
        "SELECT 1::int, '1'::float8, INTERVAL '1 day', true": "int4 float8 interval ?column?",
        "SELECT extract(day FROM now()), now() AT TIME ZONE 'UTC'": "extract timezone",
        "SELECT CASE WHEN true THEN 1 END, coalesce(1), current_date": "case coalesce current_date",
        "SELECT (SELECT min(v) FROM days), 1 AS a, 2 AS a, ARRAY[1]": "min a a array",
        "SELECT *, n FROM (SELECT count(*), 1 AS n FROM days) d WHERE count > 0": "count n n",
        "SELECT h, count(*) FROM days GROUP BY h ORDER BY count DESC": "h count",
        "SELECT max(v), 0, 0 FROM days UNION SELECT 1, 2, 2 ORDER BY max": "max ?column? ?column?",
    }.items():
        for prepare in (False, True):
            columns = vienna.execute(sql, prepare=prepare).description
            assert " ".join(column.name for column in columns) == names, sql


@pytest.mark.parametrize(
    "start",
    [
        "BEGIN READ ONLY",
        "START TRANSACTION READ ONLY, ISOLATION LEVEL READ COMMITTED",
        "BEGIN; SET TRANSACTION READ ONLY",
        "BEGIN; SET transaction_read_only = true; RESET ALL",
        "SET default_transaction_read_only = on",
        "SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY",
    ],
)
def test_read_only_transaction_refuses_every_write(vienna, start):
    insert = "INSERT INTO days (time, h, v) SELECT time, h, v FROM days WHERE v < 0"
    for write in (
        insert,
        "DELETE FROM days WHERE v = 1",
        "CREATE TABLE refused (time TIMESTAMPTZ, v DOUBLE PRECISION)",
        "ALTER TABLE days ADD COLUMN w DOUBLE PRECISION",
        "DROP TABLE days",
    ):
        vienna.execute(start)
        assert values(vienna, "SHOW transaction_read_only") == ["on"]
        assert sqlstate(vienna, write) == "25006", write
        vienna.execute("ROLLBACK")

    vienna.execute(f"BEGIN READ WRITE; {insert}; COMMIT")
    vienna.execute("RESET default_transaction_read_only")
    vienna.execute(insert)
    assert values(vienna, "SELECT count(*) FROM days") == [len(TIMES)]


NODE_POSTGRES = """
const { Client } = require("pg");
(async () => {
  const client = new Client(process.argv[1]);
  await client.connect();
  for (const [time, v] of [["2026-07-01T10:00:00Z", 1], ["2026-07-01T12:00:00Z", 2]]) {
    await client.query("INSERT INTO js (time, h, v) VALUES ($1, 'a', $2)", [new Date(time), v]);
  }
  const [{ time }] = (await client.query("SELECT time FROM js WHERE v = 2")).rows;
  await client.query("DELETE FROM js WHERE time = $1", [time]);
  const { rows } = await client.query("SELECT count(*), max(v) FROM js");
  console.log(JSON.stringify({ time, rows }));
  await client.end();
})();
"""


@pytest.mark.slow
def test_node_postgres_in_vienna_deletes_the_row_that_it_read(postgres):
    if not (shutil.which("node") and (ROOT / "tests/node/node_modules").exists()):
        pytest.skip("node-postgres is missing: run tests/install-tools --full")
    postgres.create_table("js", COLUMNS)
    output = subprocess.check_output(
        ["node", "--eval", NODE_POSTGRES, postgres.pg_url()],
        cwd=ROOT / "tests/node",
        env={**os.environ, "TZ": "Europe/Vienna"},
        timeout=TIMEOUT_S,
    )
    assert json.loads(output) == {
        "time": "2026-07-01T12:00:00.000Z",
        "rows": [{"count": "1", "max": 1}],
    }


def test_buckets_keep_their_meaning(node):
    create_days(node)
    with connect(node) as connection:
        buckets = """time_bucket('1d', time), time_bucket('1d', time, 'Europe/Vienna'),
            time_bucket('1d', time::timestamp), time_bucket('1d', time::date)"""
        assert texts(connection, f"SELECT {buckets} FROM days WHERE v = 5") == [
            ["2026-07-01 02:00:00+02", "2026-07-02 00:00:00+02", *["2026-07-02 00:00:00"] * 2]
        ]

        filled = """SELECT time_bucket_gapfill('1h', time), max(v) FROM days
            WHERE time >= '2026-07-02' AND time < TIMESTAMP '2026-07-02 02:00'
            GROUP BY 1 ORDER BY 1"""
        assert texts(connection, filled) == [
            ["2026-07-02 00:00:00+02", "5"],
            ["2026-07-02 01:00:00+02", None],
        ]

        # The step from 23:30 to 00:30 is divided at local midnight.
        for day in ("time::date", "date_trunc('day', time)", "extract(day FROM time)"):
            sql = f"SELECT delta(v, time) FROM days WHERE v IN (4, 5) GROUP BY {day}"
            assert values(connection, sql) == pytest.approx([0.5, 0.5], abs=0.001), day


def test_local_days_prune_scans_and_use_only_views_that_fit(node):
    create_days(node, "viewed")
    with connect(node) as connection:

        def plan(sql):
            return "\n".join(row[-1] for row in connection.execute(f"EXPLAIN {sql}"))

        in_utc = "time >= '2026-10-24T22:00:00Z' AND time < '2026-10-25T23:00:00Z'"
        select = "SELECT v FROM viewed WHERE"
        assert plan(f"{select} time::date = '2026-10-25'") == plan(f"{select} {in_utc}")

        sql = "SELECT date_trunc('day', time), sum(v) FROM viewed GROUP BY 1 ORDER BY 1"
        expected = texts(connection, sql)
        for name, width, is_used in (("daily", "1d", False), ("quarters", "15m", True)):
            connection.execute(
                f"""CREATE MATERIALIZED VIEW {name} AS
                SELECT time_bucket('{width}', time) AS time, h, sum(v) AS total
                FROM viewed GROUP BY 1, 2"""
            )
            assert (name in plan(sql)) == is_used
            assert texts(connection, sql) == expected


def test_expression_of_a_materialized_view_cannot_depend_on_the_session(node):
    create = """CREATE MATERIALIZED VIEW night AS SELECT time_bucket('1d', time) AS time,
        count(*) FILTER (WHERE extract(hour FROM {}) = 9) AS n FROM shifts GROUP BY 1"""
    node.write("home", "shifts,h=a v=1 0\nshifts,h=a v=1 28800")
    with connect(node) as connection:
        with pytest.raises(psycopg.Error, match="depends on the time zone of the session"):
            connection.execute(create.format("time"))
        connection.execute(create.format("time AT TIME ZONE 'Asia/Tokyo'"))
    with connect(node, "UTC") as connection:
        assert values(connection, "SELECT n FROM night") == [1]


@pytest.mark.parametrize("zone", ["UTC", "Europe/Vienna"])
def test_plans_are_cached_in_every_zone(node, zone):
    def hits():
        metrics = node.request("/metrics")[2].decode()
        return int(re.search(r"^\w+plan_cache_hits_total (\d+)", metrics, re.MULTILINE)[1])

    create_days(node)
    before = hits()
    with connect(node, zone) as connection:
        for day in range(1, 11):
            since = datetime(2026, 7, day, 12, tzinfo=VIENNA)
            sql = "SELECT min(v) FROM days WHERE h = %s AND time >= %s"
            assert values(connection, sql, ["a", since]) == [4 if day == 1 else 6]
    assert hits() - before >= 8


def test_arrival_time_finds_the_first_row_of_its_body(node):
    for number in range(20):
        node.write("home", f"# comment\narrived,h=a v={number}\narrived,h=b v={number}")
    with connect(node) as connection:
        rows = connection.execute("SELECT time, v FROM arrived WHERE h = 'a'").fetchall()
        assert len(rows) == 20
        for time, v in rows:
            assert values(connection, "SELECT v FROM arrived WHERE time = %s", [time]) == [v]
        fractions = "SELECT DISTINCT h, time::bigint % 1000 FROM arrived ORDER BY h"
        assert connection.execute(fractions).fetchall() == [("a", 0), ("b", 1)]


@pytest.mark.slow
@pytest.mark.serial
def test_zone_applies_to_forwarded_and_distributed_queries(tmp_path):
    (tmp_path / "c").mkdir()
    (tmp_path / "c/alluvium.toml").write_text('pg_listen = "127.0.0.1:0"\n')
    cluster = DevCluster(tmp_path / "c", "--ingest", 1, "--storage", 3, "--query", 1)
    try:
        start = int(datetime(2026, 7, 1, 23, 30, tzinfo=VIENNA).timestamp())
        lines = [f"m,device_id=d{n} v={v} {start + 3600 * v}" for n in range(20) for v in (0, 1)]
        path = "/write?db=default&precision=s"
        cluster.request_until(lambda r: r[0] == 204, "ingest-1", path, "\n".join(lines))
        address = json.loads((tmp_path / "c/query-1/node.json").read_text())["pg"]

        url = f"postgresql://{address}/default"
        with psycopg.connect(url, options="-c TimeZone=Europe/Vienna") as connection:
            for n in range(20):
                sql = f"""SELECT time::timestamp FROM m
                    WHERE device_id = 'd{n}' AND time > '2026-07-02'"""
                assert values(connection, sql) == [datetime(2026, 7, 2, 0, 30)]
                assert connection.execute(sql).description[0].name == "time"

            sql = """SELECT time::date, max((time + INTERVAL '1 month')::text), count(*) FROM m
                GROUP BY 1 ORDER BY 1"""
            assert texts(connection, sql) == [
                ["2026-07-01", "2026-08-01 23:30:00+02", "20"],
                ["2026-07-02", "2026-08-02 00:30:00+02", "20"],
            ]
    finally:
        cluster.terminate()
