"""Tests Arrow Flight and Flight SQL with unmodified clients: ADBC, influxdb3-python and pyarrow."""

import concurrent.futures
import json

import adbc_driver_flightsql.dbapi
import pyarrow
import pyarrow.flight
import pytest
from influxdb_client_3 import InfluxDBClient3

from harness import TIMEOUT_S
from harness.protocol_node import ADMIN, COLUMNS, ENDLESS_SQL, MINUTE, ROWS, START

ALL_ROWS = f"SELECT {', '.join(COLUMNS)} FROM m ORDER BY h, time"
BEARER = {"adbc.flight.sql.authorization_header": f"Bearer {ADMIN}"}


def connect(node, credentials=BEARER):
    options = {"adbc.flight.sql.rpc.call_header.database": "home", **credentials}
    return adbc_driver_flightsql.dbapi.connect(node.flight_url, db_kwargs=options, autocommit=True)


# Go's client omits the padding of the Basic credentials, which depends on their length.
@pytest.mark.parametrize("credentials", [BEARER, {"username": "me", "password": ADMIN}])
def test_adbc_reads_every_type(node, credentials):
    with connect(node, credentials) as connection, connection.cursor() as cursor:
        cursor.execute(ALL_ROWS)
        assert cursor.fetchall() == ROWS
        cursor.execute("SELECT v FROM iox.m WHERE h = 'nobody'")
        assert cursor.fetch_arrow_table().schema.names == ["v"]


def test_adbc_binds_parameters(node):
    with connect(node) as connection, connection.cursor() as cursor:
        sql = "SELECT v * ? FROM m WHERE h = ? AND time > ? LIMIT ?"
        for device, since, expected in [("a", START, 0.25), ("b", START - MINUTE, 8.8)]:
            cursor.execute(sql, (0.1, device, since, 5))
            assert cursor.fetchall() == [(pytest.approx(expected),)]
        cursor.execute("SELECT count(*) FROM m WHERE note = $1 OR ok = $2", ("it's \\", False))
        assert cursor.fetchall() == [(2,)]


def test_small_message_cannot_bind_large_values(node):
    nulls = pyarrow.ListArray.from_arrays([0, 60_000], pyarrow.nulls(60_000))
    batch = pyarrow.record_batch([nulls] * 150, names=[str(n) for n in range(150)])
    with (
        connect(node) as connection,
        connection.cursor() as cursor,
        pytest.raises(adbc_driver_flightsql.dbapi.Error, match="bind fewer"),
    ):
        cursor.execute("SELECT " + ", ".join(["?"] * 150), batch)


def test_adbc_lists_the_catalog(node):
    with connect(node) as connection:
        assert connection.adbc_get_info()["vendor_name"] == "alluvium"
        assert connection.adbc_get_table_types() == ["TABLE", "VIEW"]
        (catalog,) = connection.adbc_get_objects().read_all().to_pylist()
        tables = {
            (schema["db_schema_name"], table["table_name"]): len(table["table_columns"])
            for schema in catalog["catalog_db_schemas"]
            for table in schema["db_schema_tables"]
        }
        assert tables == {("iox", "m"): 7, ("iox", "Mixed Case"): 2, ("other", "secret"): 2}


def test_influxdb3_client_queries_in_both_languages(node):
    with InfluxDBClient3(host=node.url, token=ADMIN, database="home") as client:
        sql = "SELECT v FROM m WHERE h = $h AND n > $n"
        assert client.query(sql, query_parameters={"h": "a", "n": 0})["v"].to_pylist() == [2.5]
        table = client.query("SELECT sum(v) FROM m GROUP BY h", language="influxql")
        assert table.select(["h", "sum"]).to_pydict() == {"h": ["a", "b"], "sum": [4.0, 88.0]}


def test_large_result_arrives_completely_or_fails(node):
    sql = "SELECT value, 'row ' || value AS text FROM generate_series(1, 100000)"
    table = node.do_get({"database": "home", "sql_query": sql})
    assert sorted(table["value"].to_pylist()) == list(range(1, 100_001))
    failing = "SELECT 1 / (100000 - value) FROM generate_series(1, 100000)"
    with pytest.raises(pyarrow.ArrowInvalid, match="zero"):
        node.do_get({"database": "home", "sql_query": failing})


@pytest.mark.parametrize(
    "expression",
    [
        "arrow_cast(s, 'Utf8')",
        "arrow_cast(s, 'Utf8View')",
        "arrow_cast(s, 'Dictionary(Int32, Utf8)')",
        "arrow_cast(s, 'Binary')",
        "make_array(s)",
        "named_struct('items', make_array(s))",
    ],
)
@pytest.mark.parametrize("first_large", [0, 1_490, 3_000])
def test_messages_stay_below_the_limit_of_grpc(node, expression, first_large):
    is_large = f"value BETWEEN {first_large} AND {first_large + 29}"
    texts = f"SELECT value, repeat('x', CASE WHEN {is_large} THEN 200000 ELSE 1 END) AS s"
    sql = f"SELECT value, {expression} AS s FROM ({texts} FROM range(3030))"
    ticket = pyarrow.flight.Ticket(json.dumps({"database": "home", "sql_query": sql}).encode())
    options = pyarrow.flight.FlightCallOptions(
        headers=[(b"authorization", f"Bearer {ADMIN}".encode())]
    )
    # pyarrow lifts gRPC's default limit, which the clients for Go and Java keep.
    limit = [("grpc.max_receive_message_length", 4 << 20)]
    with pyarrow.flight.connect(node.flight_url, generic_options=limit) as client:
        batches = [chunk.data for chunk in client.do_get(ticket, options)]

    table = pyarrow.Table.from_batches(batches)
    assert sorted(table["value"].to_pylist()) == list(range(3_030)) and table.nbytes > 6_000_000
    assert max(pyarrow.ipc.get_record_batch_size(batch) for batch in batches) < 4 << 20
    assert len(batches) < 30


def test_malformed_ticket_is_an_invalid_argument(node):
    for ticket in [
        b"",
        b"\xff\xff\xff",
        b"\x0a\x01x",
        b"{",
        b'{"database": "home"}',
        b'{"sql_query": 1}',
        b'{"sql_query": "SELECT 1", "query_type": "flux"}',
        b'{"sql_query": "SELECT 1", "values": ' + b'[{"List": ' * 10_000,
    ]:
        with pytest.raises(pyarrow.ArrowInvalid, match="malformed ticket"):
            node.do_get(ticket)
    with pytest.raises(pyarrow.ArrowInvalid, match=r"missing value for parameter \$x"):
        node.do_get({"sql_query": "SELECT $x"})
    with pytest.raises(pyarrow.ArrowKeyError, match="database not found"):
        node.do_get({"database": "missing", "sql_query": "SELECT 1"})
    assert node.do_get({"database": "home", "sql_query": ALL_ROWS}).num_rows == 3


def test_query_stops_when_it_is_killed_or_its_call_ends(node):
    with concurrent.futures.ThreadPoolExecutor() as pool:
        result = pool.submit(node.do_get, {"database": "home", "sql_query": ENDLESS_SQL})
        (query_id,) = node.wait_for_endless_queries(1)
        node.sql(f"KILL QUERY {query_id}")
        with pytest.raises(pyarrow.flight.FlightCancelledError, match="killed"):
            result.result(TIMEOUT_S)
    headers = [(b"authorization", f"Bearer {ADMIN}".encode())]
    options = pyarrow.flight.FlightCallOptions(headers=headers, timeout=0.3)
    ticket = pyarrow.flight.Ticket(json.dumps({"sql_query": ENDLESS_SQL}))
    with pyarrow.flight.connect(node.flight_url) as client:
        with pytest.raises(pyarrow.flight.FlightTimedOutError):
            client.do_get(ticket, options).read_all()
        node.wait_for_endless_queries(0)


def test_wide_rows_fit_the_default_message_limit_of_clients(node):
    sql = "SELECT repeat('ä', value % 1000) AS text FROM generate_series(1, 10000)"
    limit = [("grpc.max_receive_message_length", 4 << 20)]
    headers = [(b"authorization", f"Bearer {ADMIN}".encode())]
    with pyarrow.flight.connect(node.flight_url, generic_options=limit) as client:
        ticket = pyarrow.flight.Ticket(json.dumps({"sql_query": sql}))
        table = client.do_get(ticket, pyarrow.flight.FlightCallOptions(headers=headers)).read_all()
    assert sorted(table["text"].to_pylist()) == sorted("ä" * (n % 1000) for n in range(10_000))


@pytest.mark.parametrize("table", ["m", "iox.m"])
def test_tags_are_marked_for_influxdb3_clients(node, table):
    sql = f"SELECT h, h AS device, note FROM {table}"
    schema = node.do_get({"database": "home", "sql_query": sql}).schema
    roles = [field.metadata[b"iox::column::type"].decode() for field in schema]
    assert roles == [f"iox::column_type::{role}" for role in ["tag", "tag", "field::string"]]


def readings(sensors, values):
    """Returns rows with one time, which only the text column `sensor` distinguishes."""
    times = pyarrow.array([START] * len(sensors), pyarrow.timestamp("us", "Europe/Vienna"))
    sensors = pyarrow.array(sensors).dictionary_encode()
    return pyarrow.table({"time": times, "sensor": sensors, "v": values})


def test_adbc_ingests_in_every_mode(node):
    def ingest(mode, sensors):
        rows = readings(sensors, [1.5] * len(sensors))
        assert cursor.adbc_ingest("Bulk Load", rows, mode, db_schema_name="other") == len(sensors)
        cursor.execute('SELECT time, sensor, v FROM other."Bulk Load" ORDER BY sensor')
        stored = cursor.fetchall()
        assert {(time, v) for time, _, v in stored} == {(START.replace(tzinfo=None), 1.5)}
        return "".join(sensor for _, sensor, _ in stored)

    with connect(node) as connection, connection.cursor() as cursor:
        with pytest.raises(adbc_driver_flightsql.dbapi.Error, match="not found"):
            ingest("append", ["a"])
        assert ingest("create", ["a", "b"]) == "ab"
        with pytest.raises(adbc_driver_flightsql.dbapi.Error, match="already exists"):
            ingest("create", ["x"])
        assert ingest("append", ["c"]) == "abc"

        # A table without a time is refused before the old one is dropped.
        with pytest.raises(adbc_driver_flightsql.dbapi.Error, match="missing column 'time'"):
            cursor.adbc_ingest(
                "Bulk Load", pyarrow.table({"v": [1]}), "replace", db_schema_name="other"
            )
        assert ingest("create_append", ["d"]) == "abcd"
        assert ingest("replace", ["e"]) == "e"
        cursor.execute('DROP TABLE other."Bulk Load"')
        assert ingest("create_append", ["f"]) == "f"


def test_ingested_rows_do_not_merge_silently(node):
    rows = readings(["a", "b"], [1.0, 2.0]).select(["time", "v", "sensor"])
    with connect(node) as connection, connection.cursor() as cursor:
        with pytest.raises(adbc_driver_flightsql.dbapi.Error, match=r"row 2: two rows.*'sensor'"):
            cursor.adbc_ingest("merged", rows, db_schema_name="other")

        tag = rows.schema.field("sensor").with_metadata(
            {"iox::column::type": "iox::column_type::tag"}
        )
        marked = pyarrow.table(rows.columns, schema=rows.schema.set(2, tag))
        assert cursor.adbc_ingest("merged", marked, "replace", db_schema_name="other") == 2


def test_ingestion_needs_the_permissions_of_its_statements(node):
    for permission, mode in [("read", "create"), ("read", "append"), ("write", "replace")]:
        token = node.create_token(f"ingest-{mode}", permission, "home")
        rows = pyarrow.table({"time": [START], "v": [0.0]})
        with (
            connect(
                node, {"adbc.flight.sql.authorization_header": f"Bearer {token}"}
            ) as connection,
            connection.cursor() as cursor,
            pytest.raises(adbc_driver_flightsql.dbapi.Error, match="PermissionDenied"),
        ):
            cursor.adbc_ingest("m", rows, mode)


@pytest.mark.slow
@pytest.mark.parametrize("batch_rows", [100, 400_000])
def test_adbc_ingests_small_and_large_batches(node, batch_rows):
    count = 400_000
    times = pyarrow.array(range(count), pyarrow.timestamp("s"))
    rows = pyarrow.table({"time": times, "n": pyarrow.array(range(count))})
    with connect(node) as connection, connection.cursor() as cursor:
        batches = rows.to_reader(batch_rows)
        assert cursor.adbc_ingest("large", batches, "replace", db_schema_name="other") == count
        cursor.execute("SELECT count(*), sum(n) FROM other.large")
        assert cursor.fetchone() == (count, sum(range(count)))
