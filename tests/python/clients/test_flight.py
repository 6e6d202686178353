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
        assert connection.adbc_get_table_types() == ["TABLE"]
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
