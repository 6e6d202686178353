"""Tests the PostgreSQL port and every Flight method with no, wrong and other-database tokens."""

import adbc_driver_flightsql.dbapi
import psycopg
import pyarrow
import pyarrow.flight as flight
import pytest

from harness import TIMEOUT_S

QUERY = {"database": "home", "sql_query": "SELECT v FROM m"}


@pytest.fixture(scope="module")
def reader(node):
    return node.create_token("reader", "read", "home")


@pytest.fixture(scope="module")
def outsider(node):
    return node.create_token("outsider", "read,write,admin", "other")


def adbc(node, token):
    options = {
        "adbc.flight.sql.authorization_header": f"Bearer {token}",
        "adbc.flight.sql.rpc.call_header.database": "home",
    }
    return adbc_driver_flightsql.dbapi.connect(node.flight_url, db_kwargs=options, autocommit=True)


def test_postgres_login_needs_a_token_for_the_database(node, outsider):
    for token, message in [("", "password"), ("wrong", "authentication failed")]:
        with pytest.raises(psycopg.OperationalError, match=message):
            node.connect(token=token)
    # The response does not reveal whether the database exists.
    for db in ("home", "missing"):
        with pytest.raises(psycopg.OperationalError, match="outsider"):
            node.connect(db=db, token=outsider)


def test_postgres_session_sees_and_changes_only_what_its_token_allows(node, reader):
    with node.connect(token=reader) as connection:
        assert connection.execute("SELECT datname FROM pg_database").fetchall() == [("home",)]
        assert ("secret",) not in connection.execute("SELECT relname FROM pg_class").fetchall()
        with pytest.raises(psycopg.errors.UndefinedTable):
            connection.execute("SELECT * FROM other.secret")
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            connection.execute("DROP TABLE m")


def test_revocation_ends_a_postgres_session(node):
    token = node.create_token("brief", "read", "home")
    with node.connect(token=token) as connection:
        assert connection.execute("SELECT count(*) FROM m").fetchone() == (3,)
        node.cli("token", "revoke", "brief")
        with pytest.raises(psycopg.OperationalError, match="revoked"):
            connection.execute("SELECT count(*) FROM m")


@pytest.mark.parametrize("headers", [[], [(b"authorization", b"Bearer wrong")]])
def test_every_flight_method_needs_a_valid_token(node, headers):
    options = flight.FlightCallOptions(headers=headers, timeout=TIMEOUT_S)
    descriptor = flight.FlightDescriptor.for_command(b'{"sql_query": "SELECT 1"}')
    with flight.connect(node.flight_url) as client:
        for call in [
            lambda: client.authenticate_basic_token("any", "wrong"),
            lambda: list(client.list_flights(options=options)),
            lambda: client.list_actions(options),
            lambda: client.get_flight_info(descriptor, options),
            lambda: client.get_schema(descriptor, options),
            lambda: client.do_get(flight.Ticket(descriptor.command), options).read_all(),
            lambda: client.do_put(descriptor, pyarrow.schema([]), options)[0].close(),
            lambda: client.do_exchange(descriptor, options)[1].read_all(),
            lambda: list(client.do_action(flight.Action("ClosePreparedStatement", b""), options)),
        ]:
            # pyarrow raises a plain OSError for GetSchema.
            with pytest.raises((flight.FlightError, OSError), match="(?i)unauthenticated"):
                call()


def test_flight_rejects_a_token_of_another_database(node, outsider):
    for language in ("sql", "influxql"):
        with pytest.raises(flight.FlightUnauthorizedError, match="outsider"):
            node.do_get({**QUERY, "query_type": language}, outsider)
    with adbc(node, outsider) as connection, connection.cursor() as cursor:
        with pytest.raises(adbc_driver_flightsql.dbapi.Error, match="outsider"):
            cursor.execute("SELECT v FROM m")
        with pytest.raises(adbc_driver_flightsql.dbapi.Error, match="outsider"):
            connection.adbc_get_table_schema("m")


def test_flight_sees_and_changes_only_what_its_token_allows(node, reader):
    assert node.do_get(QUERY, reader).num_rows == 3
    with pytest.raises(flight.FlightUnauthorizedError):
        node.do_get({**QUERY, "sql_query": "DROP TABLE m"}, reader)
    with adbc(node, reader) as connection:
        (catalog,) = connection.adbc_get_objects().read_all().to_pylist()
        assert [schema["db_schema_name"] for schema in catalog["catalog_db_schemas"]] == ["iox"]
