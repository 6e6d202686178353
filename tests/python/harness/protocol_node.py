"""The server of the `node` fixture, with tokens, the PostgreSQL port and some data.

The database `home` has the tables `m` and `Mixed Case`; the database `other` has `secret`.
"""

import datetime
import json
import time

import adbc_driver_flightsql.dbapi
import psycopg
import pyarrow.flight

from harness import TIMEOUT_S
from harness.server import Server

ADMIN = "0123456789abcdef0123456789abcdef"
START = datetime.datetime(2026, 1, 1)
MINUTE = datetime.timedelta(minutes=1)
COLUMNS = ["time", "h", "v", "n", "u", "ok", "note"]
# The rows of `m`, ordered by `h` and `time`.
ROWS = [
    (START, "a", 1.5, -1, 2**64 - 1, True, "it's \\"),
    (START + MINUTE, "a", 2.5, 2, None, None, None),
    (START, "b", 88.0, 3, None, False, None),
]
LINES = r"""
m,h=a v=1.5,n=-1i,u=18446744073709551615u,ok=true,note="it's \\" 1767225600
m,h=a v=2.5,n=2i 1767225660
m,h=b v=88,n=3i,ok=false 1767225600
Mixed\ Case Value=1 1767225600
"""
# Runs until it is cancelled.
ENDLESS_SQL = "SELECT max(value % 7) FROM generate_series(1, 1000000000000)"


class Node(Server):
    """A server that requires a token. HTTP requests use the admin token."""

    is_alluvium = True

    def __init__(self, data_dir, *arguments, shards=2, is_empty=False):
        flags = ["--shards", shards, "--pg-listen", "127.0.0.1:0", "--admin-token", ADMIN]
        super().__init__(data_dir, *flags, *arguments)
        self.flight_url = f"grpc://127.0.0.1:{self.port}"
        if not is_empty:
            self.sql("CREATE DATABASE home WITH (routing_tag = 'h')")
            self.write("home", LINES)
            self.write("other", "secret v=1 1")

    def request(self, path, body=None, headers=None, **parameters):
        headers = {"Authorization": f"Bearer {ADMIN}", **(headers or {})}
        return super().request(path, body, headers, **parameters)

    def write(self, db, lines):
        status, _, body = self.request("/write", lines, db=db, precision="s")
        assert status == 204, body

    def cli(self, *arguments):
        """Runs a subcommand as the admin and returns its output."""
        result = self.run(*arguments, "--url", self.url, "--token", ADMIN)
        assert result.returncode == 0, result.stderr
        return result.stdout.strip()

    def create_token(self, name, permissions, db, *flags):
        return self.cli("token", "create", name, "--permissions", permissions, "--db", db, *flags)

    def pg_url(self, db="home", token=ADMIN):
        return f"postgresql://any:{token}@127.0.0.1:{self.pg_port}/{db}"

    def connect(self, db="home", token=ADMIN, autocommit=True, **options):
        return psycopg.connect(self.pg_url(db, token), autocommit=autocommit, **options)

    def create_table(self, name, columns, db="home"):
        with self.connect(db) as connection:
            connection.execute(f"CREATE TABLE {name} ({columns})")

    def do_get(self, ticket, token=ADMIN):
        """Returns the table for a ticket, which is bytes or the fields of an InfluxDB 3 ticket."""
        ticket = ticket if isinstance(ticket, bytes) else json.dumps(ticket).encode()
        headers = [(b"authorization", f"Bearer {token}".encode())] if token else []
        options = pyarrow.flight.FlightCallOptions(headers=headers, timeout=TIMEOUT_S)
        with pyarrow.flight.connect(self.flight_url) as client:
            return client.do_get(pyarrow.flight.Ticket(ticket), options).read_all()

    def metric(self, name):
        lines = self.request("/metrics")[2].decode().splitlines()
        return next(float(line.split()[1]) for line in lines if line.startswith(name + " "))

    def wait_for_endless_queries(self, count):
        """Waits until `count` instances of ENDLESS_SQL are running, and returns their ids."""
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            rows = self.sql("SELECT query_id, sql FROM system.queries WHERE state = 'running'")
            ids = [row["query_id"] for row in rows if row["sql"] == ENDLESS_SQL]
            if len(ids) == count:
                return ids
            assert time.monotonic() < deadline, rows


def in_utc(rows):
    """Returns the rows as tuples whose times are in UTC without a zone, like those of `ROWS`."""

    def convert(value):
        is_instant = isinstance(value, datetime.datetime) and value.tzinfo
        return value.astimezone(datetime.UTC).replace(tzinfo=None) if is_instant else value

    return [tuple(map(convert, row)) for row in rows]


def select(node, sql):
    with node.connect() as connection:
        return in_utc(connection.execute(sql))


def kinds(node, table):
    return {row["column"]: row["kind"] for row in node.sql(f"SHOW COLUMNS FROM {table}", "home")}


def failure(node, sql, db="home"):
    status, _, body = node.request("/sql", sql, db=db)
    assert status != 200, sql
    return status, json.loads(body)["error"]


def adbc(node, token=ADMIN):
    options = {
        "adbc.flight.sql.authorization_header": f"Bearer {token}",
        "adbc.flight.sql.rpc.call_header.database": "home",
    }
    return adbc_driver_flightsql.dbapi.connect(node.flight_url, db_kwargs=options, autocommit=True)
