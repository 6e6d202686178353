"""Fields that are declared as `TIMESTAMP`, `DATE`, `INTEGER` or `REAL`."""

import datetime
import json

import psycopg
import pyarrow
import pyarrow.parquet
import pytest

from harness import wait_until
from harness.protocol_node import ADMIN, START, adbc, failure, in_utc, select
from harness.tail import Tail

ENDED = datetime.datetime(2026, 1, 1, 10, 30)
DAY = datetime.date(2026, 1, 31)
ENDED_NS, DAY_NUMBER = 1_767_263_400_000_000_000, 20_484
STORED = "SELECT ended, day FROM trip"


@pytest.fixture(autouse=True)
def trip(node):
    node.sql("DROP TABLE IF EXISTS trip PURGE", "home")
    node.create_table("trip", "time TIMESTAMP, h TAG, ended TIMESTAMP, day DATE, n INT, r REAL")


def write_json(node, record, expected=204, **options):
    headers = {"Content-Type": "application/json"}
    body = json.dumps({"h": "a", **record})
    status, _, body = node.request(
        "/api/v1/write/json", body, headers, db="home", table="trip", **options
    )
    assert status == expected, body
    return body.decode()


def test_catalogs_show_the_declared_type(node):
    types = [row["type"] for row in node.sql("SHOW COLUMNS FROM trip", "home")]
    assert types == ["timestamp", "string", "timestamp", "date", "integer", "float"]
    listing = "SELECT udt_name FROM information_schema.columns WHERE table_name = 'trip'"
    assert select(node, listing)[2:] == [("timestamptz",), ("date",), ("int8",), ("float8",)]
    with adbc(node) as connection:
        assert connection.adbc_get_table_schema("trip").field("ended").type == pyarrow.timestamp(
            "ns"
        )


@pytest.mark.parametrize(
    "fields",
    [
        'ended="2026-01-01T11:30:00+01:00",day="2026-01-31"',
        'ended="2026-01-01 10:30",day="2026-01-31T23:00:00-05:00"',
        f"ended={ENDED_NS}i,day={DAY_NUMBER}i",
    ],
)
def test_line_protocol_takes_text_and_integers(node, fields):
    # The second line of a series takes the fast path.
    node.write("home", f"trip,h=a {fields} 1\ntrip,h=a {fields} 2")
    assert select(node, STORED) == [(ENDED, DAY)] * 2


@pytest.mark.parametrize(
    "field", ['ended="soon"', "ended=1.5", 'day="2026-02-30"', "day=20260131i"]
)
def test_line_with_an_invalid_value_is_rejected_and_changes_no_type(node, field):
    lines = f"trip,h=a n=1i 1\ntrip,h=a {field} 2"
    status, _, body = node.request("/write", lines, db="home")
    assert status == 400 and b"ISO 8601" in body, body
    assert select(node, STORED) == [(None, None)]


@pytest.mark.parametrize(
    "ended, options",
    [
        ("2026-01-01T10:30:00Z", {}),
        ("2026-01-01 11:30", {"time_zone": "Europe/Vienna"}),
        (ENDED_NS, {}),
        (ENDED_NS // 10**9, {}),
        (ENDED_NS // 10**6, {"precision": "ms"}),
    ],
)
def test_json_value_is_read_like_the_time_of_a_row(node, ended, options):
    write_json(node, {"ended": ended, "day": "2026-01-31"}, **options)
    assert select(node, STORED) == [(ENDED, DAY)]


@pytest.mark.parametrize("year", ["0001", "9999"])
def test_time_beyond_the_range_is_refused_for_that(node, year):
    status, _, body = node.request("/write", f'trip ended="{year}-12-31T23:59:59Z"', db="home")
    assert status == 400 and b"years 1678 to 2261" in body, body


def test_date_in_milliseconds_is_reported_each_time(node):
    # This is how pandas writes a date by default.
    for n in (1, 2):
        report = write_json(node, {"day": 1_767_571_200_000, "n": n}, 400)
        assert "'day_float'" in report and "date_format='iso'" in report
    write_json(node, {"ended": "N/A", "day": "2026-01-31T00:00:00.000", "n": 3})
    assert select(node, "SELECT day, n FROM trip ORDER BY n") == [(None, 1), (None, 2), (DAY, 3)]


def test_odd_json_value_is_kept_in_another_field_and_reported(node):
    assert "'soon'" in write_json(node, {"ended": "soon", "day": 20260131, "n": 1}, 400)
    assert "'99999999'" in write_json(node, {"ended": "N/A", "day": "99999999", "n": 2}, 400)
    query = "SELECT ended, day, ended_string, day_float, day_string FROM trip ORDER BY n"
    assert select(node, query) == [
        (None, None, "soon", 20260131, None),
        (None, None, None, None, "99999999"),
    ]


@pytest.mark.parametrize("suffix", ["csv", "ndjson", "parquet"])
def test_file_is_parsed_into_the_declared_types(node, tmp_path, suffix):
    path = tmp_path / f"trip.{suffix}"
    row = {"time": "2026-01-01 01:00", "h": "a", "ended": "2026-01-01 11:30", "day": "2026-01-31"}
    if suffix == "parquet":
        typed = {"time": START, "ended": ENDED.replace(hour=11), "day": DAY}
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist([row | typed]), path)
    elif suffix == "csv":
        path.write_text(",".join(row) + "\n" + ",".join(row.values()) + "\n")
    else:
        path.write_text(json.dumps(row))

    target = ["--db", "home", "--table", "trip", "--time-zone", "Europe/Vienna"]
    node.cli("write", *target, "--dry-run", path)
    node.cli("write", *target, path)
    assert select(node, STORED) == [(ENDED, DAY)]


def test_statements_use_the_zone_of_the_session(postgres):
    postgres.create_table("zoned", "time TIMESTAMPTZ, h TEXT, ended TIMESTAMPTZ, day DATE")
    with postgres.connect() as connection:
        connection.execute("SET TIME ZONE 'Asia/Tokyo'")
        insert = "INSERT INTO zoned (time, h, ended, day) "
        connection.execute(insert + "VALUES (now(), 'a', '2026-01-01 19:30', '2026-01-31')")
        local = ENDED + datetime.timedelta(hours=9)
        connection.execute(insert + "VALUES (now(), 'b', %s, %s)", [local, DAY])
        late = "TIMESTAMPTZ '2026-01-30 20:00Z'"
        connection.execute(insert + f"SELECT now(), 'c', TIMESTAMP '2026-01-01 19:30', {late}")
        connection.execute(insert + "VALUES (now(), 'd', now(), NULL)")
        connection.execute(
            f"UPDATE zoned SET ended = '2026-01-01 19:30', day = {late} WHERE h = 'd'"
        )
        with connection.cursor().copy("COPY zoned FROM STDIN") as copy:
            copy.write(
                "2026-01-01\te\t2026-01-01 19:30\t2026-01-31\n2026-01-01\tf\t\\N\t2026-01-31\n"
            )

        rows = in_utc(connection.execute("SELECT ended, day FROM zoned ORDER BY h"))
        assert rows == [(ENDED, DAY)] * 5 + [(None, DAY)]


def test_binary_copy_reads_four_bytes_as_the_declared_type(postgres):
    columns = "time TIMESTAMPTZ, h TEXT, n INTEGER, r REAL, ended TIMESTAMPTZ, day DATE"
    postgres.create_table("packed", columns)
    rows = [
        ("a", 1_000_000_000, 2.0**60, ENDED.replace(tzinfo=datetime.UTC), DAY),
        ("b", -1_000_000_000, 2.0**-60, None, None),
    ]
    with postgres.connect() as connection:
        with connection.cursor().copy("COPY packed FROM STDIN (FORMAT binary)") as copy:
            copy.set_types(["timestamptz", "text", "int4", "float4", "timestamptz", "date"])
            for row in rows:
                copy.write_row((START.replace(tzinfo=datetime.UTC), *row))
        query = "SELECT h, n, r::FLOAT8, ended, day FROM packed ORDER BY h"
        assert connection.execute(query).fetchall() == rows


def test_binary_copy_still_refuses_to_guess_for_other_columns(node):
    node.sql("ALTER TABLE trip ADD COLUMN big BIGINT", "home")
    statement = "COPY trip (time, big) FROM STDIN (FORMAT binary)"
    with (
        node.connect() as connection,
        pytest.raises(psycopg.Error, match="may be a float4"),
        connection.cursor().copy(statement) as copy,
    ):
        copy.set_types(["timestamp", "int4"])
        copy.write_row((START, 1_000_000_000))


@pytest.mark.parametrize("maintenance", ["SELECT 1", "FLUSH"])
def test_queries_compute_with_times_and_dates(node, maintenance):
    node.sql(
        "INSERT INTO trip (time, h, ended, day) VALUES ('2026-01-01 10:00', 'a', "
        "'2026-01-01 10:30', '2026-01-31'), ('2026-01-01 09:00', 'a', '2026-01-01 11:00', NULL), "
        "('2026-01-01 09:00', 'b', NULL, '1969-12-31')",
        "home",
    )
    node.sql(maintenance, "home")
    hour, eleven = datetime.timedelta(hours=1), ENDED.replace(hour=11, minute=0)

    for query, expected in [
        ("SELECT ended - time FROM trip WHERE day = '2026-01-31'", [(hour / 2,)]),
        ("SELECT ended FROM trip WHERE (ended - time) > '1 hour'", [(eleven,)]),
        ("SELECT min(ended), max(day), count(day) FROM trip", [(ENDED, DAY, 2)]),
        ("SELECT max(ended) FROM trip GROUP BY h ORDER BY h", [(eleven,), (None,)]),
        ("SELECT ended FROM trip WHERE ended > '2026-01-01 10:45'", [(eleven,)]),
        ("SELECT ended FROM trip ORDER BY ended LIMIT 1", [(ENDED,)]),
        ("SELECT ended FROM trip ORDER BY time DESC LIMIT 1", [(ENDED,)]),
        ("SELECT h FROM trip WHERE day < '1970-01-01'", [("b",)]),
        ("SELECT ended, day FROM latest(trip) WHERE h = 'a'", [(ENDED, DAY)]),
        ("SELECT ended, day FROM device_state(trip) WHERE h = 'a'", [(ENDED, DAY)]),
        ("SELECT count(*) FROM trip a JOIN trip b ON a.ended = b.ended", [(2,)]),
    ]:
        assert select(node, query) == expected, query
    assert node.sql("DELETE FROM trip WHERE ended < '2026-01-01 10:45'", "home") == [{"count": 1}]


def test_influxql_shows_integers_and_live_rows_show_text(node):
    with Tail(node.url, ADMIN, db="home", table="trip") as tail:
        node.write("home", f"trip,h=a ended={ENDED_NS}i,day={DAY_NUMBER}i 1")
        wait_until("the row has arrived", lambda: tail.rows)
    assert tail.rows == node.sql("SELECT * FROM trip", "home")

    _, _, body = node.request("/query", db="home", q="SELECT ended, day FROM trip WHERE day > 0")
    assert json.loads(body)["results"][0]["series"][0]["values"][0][1:] == [ENDED_NS, DAY_NUMBER]


def test_new_and_altered_tables_get_the_types_of_their_columns(node):
    node.sql("CREATE ATTRIBUTE TABLE sites (h TAG, installed DATE)", "home")
    node.sql("ALTER TABLE sites ADD COLUMN checked TIMESTAMP", "home")
    node.sql("INSERT INTO sites VALUES ('b', '2026-01-31', '2026-01-01 10:30')", "home")
    node.sql(
        "CREATE TABLE joined AS SELECT time, h, checked, installed FROM m JOIN sites USING (h)",
        "home",
    )
    assert select(node, "SELECT checked, installed FROM joined") == [(ENDED, DAY)]

    with adbc(node) as connection, connection.cursor() as cursor:
        cursor.adbc_ingest(
            "loaded", pyarrow.table({"time": [START], "ended": [ENDED], "day": [DAY]})
        )
    assert select(node, "SELECT ended, day FROM loaded") == [(ENDED, DAY)]


@pytest.mark.parametrize(
    "statement, message",
    [
        ("ALTER TABLE trip ALTER COLUMN ended TYPE DOUBLE", "is type timestamp"),
        ("INSERT INTO trip (time, day) VALUES (now(), 1.5)", "write a date"),
        ("INSERT INTO trip (time, day) VALUES (now(), 2026)", "write a date"),
        ("INSERT INTO trip (time, day) VALUES (now(), DATE '9999-12-31' + 1)", "years 1 to 9999"),
        ("INSERT INTO trip (time, ended) VALUES (now(), 1767225600)", "to_timestamp"),
        ("INSERT INTO trip (time, ended) SELECT time, n FROM m", "to_timestamp"),
        ("UPDATE trip SET ended = 1767225600", "to_timestamp"),
        ("CREATE TABLE t (time DATE, v DOUBLE)", "column 'time' has type date"),
        (
            "CREATE MATERIALIZED VIEW v AS SELECT time_bucket('1h', time), approx_distinct(ended) "
            "FROM trip GROUP BY 1",
            "in place of a time or date",
        ),
    ],
)
def test_statement_that_would_misread_the_integers_is_refused(node, statement, message):
    assert message in failure(node, statement)[1]
