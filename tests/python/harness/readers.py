"""Reads with one token over every query protocol, on one node or on a cluster of three."""

import contextlib
import dataclasses
import json
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pyarrow
import pyarrow.flight
from google.protobuf import any_pb2, wrappers_pb2

from harness import TIMEOUT_S
from harness.ports import free_ports
from harness.protocol_node import Node
from harness.remote_write import field

FLIGHT_SQL_TYPES = "type.googleapis.com/arrow.flight.protocol.sql."
# The names of the methods of `Reader` that run a statement.
SQL_PROTOCOLS = ["http", "postgres_simple", "postgres_prepared", "flight", "flight_prepared"]
INFLUXQL_PROTOCOLS = ["influxql", "flight_influxql"]


@contextlib.contextmanager
def start_nodes(directory, count, *flags):
    """Yields `count` empty nodes with all roles, ordered by id. Several form a cluster."""
    addresses = [f"127.0.0.1:{port}" for port in free_ports(count)]
    nodes = []

    def start(number):
        membership = ["--node-id", f"n{number}", "--rpc-listen", addresses[number]]
        membership += ["--join", ",".join(addresses), "--bootstrap-expect", count]
        arguments = [*flags, *membership] if count > 1 else flags
        data = directory / f"n{number}"
        nodes.append(Node(data, *arguments, shards=max(2, count), is_empty=True))

    try:
        with ThreadPoolExecutor(count) as pool:
            list(pool.map(start, range(count)))
        nodes.sort(key=lambda node: node.data_dir)
        yield nodes
    finally:
        for node in nodes:
            node.kill()
    for node in nodes:
        assert "panicked" not in "".join(node.output), "".join(node.output)


@dataclasses.dataclass(frozen=True)
class Failure:
    """The outcome of a statement that returned an error."""

    message: str


def flight_command(name, fields=b""):
    """Encodes the Flight SQL message `name`, given its encoded fields."""
    return any_pb2.Any(type_url=FLIGHT_SQL_TYPES + name, value=fields).SerializeToString()


def list_rows(table):
    return [list(row) for row in zip(*(column.to_pylist() for column in table), strict=True)]


class Reader(contextlib.AbstractContextManager):
    """The connections of one token to one database of one node."""

    def __init__(self, node, db, token):
        self.node = node
        self.db = db
        self.token = token
        self.session = None
        self.flight_client = pyarrow.flight.connect(node.flight_url)
        headers = [(b"authorization", f"Bearer {token}".encode()), (b"database", db.encode())]
        self.flight_options = pyarrow.flight.FlightCallOptions(headers=headers, timeout=TIMEOUT_S)

    def __exit__(self, *_):
        self.flight_client.close()
        if self.session:
            self.session.close()

    def run(self, protocol, *arguments):
        """Returns the rows that the method `protocol` returns, as lists, or a `Failure`."""
        try:
            return getattr(self, protocol)(*arguments)
        except psycopg.Error as error:
            if not error.sqlstate:
                raise
            return Failure(str(error))
        except pyarrow.ArrowException as error:
            return Failure(str(error).partition(". gRPC client debug context")[0])

    def request(self, path, body=None, **parameters):
        headers = {"Authorization": f"Bearer {self.token}"}
        return self.node.request(path, body, headers, db=self.db, **parameters)

    def http(self, sql, values=(), **parameters):
        named = {str(number): value for number, value in enumerate(values, 1)}
        parameters |= {"params": json.dumps(named)} if values else {}
        status, _, body = self.request("/sql", sql, format="json", **parameters)
        if status != 200:
            return Failure(f"{status} {json.loads(body)['error']}")
        return [list(row.values()) for row in json.loads(body)]

    def http_stale(self, sql):
        return self.http(sql, consistency="stale")

    def connect(self):
        """Returns the PostgreSQL session, whose parameters are written as `$1`."""
        if not self.session:
            self.session = self.node.connect(self.db, self.token, cursor_factory=psycopg.RawCursor)
        return self.session

    def postgres_simple(self, sql):
        return list(map(list, self.connect().execute(sql, prepare=False)))

    def postgres_prepared(self, sql, values=None):
        return list(map(list, self.connect().execute(sql, values, prepare=True)))

    def create_ticket(self, command, fields=b""):
        descriptor = pyarrow.flight.FlightDescriptor.for_command(flight_command(command, fields))
        info = self.flight_client.get_flight_info(descriptor, self.flight_options)
        return info.endpoints[0].ticket

    def redeem(self, ticket):
        return list_rows(self.flight_client.do_get(ticket, self.flight_options).read_all())

    def prepare(self, sql):
        """Returns the handle of a prepared statement of Flight SQL."""
        request = flight_command("ActionCreatePreparedStatementRequest", field(1, sql))
        action = pyarrow.flight.Action("CreatePreparedStatement", request)
        [result] = self.flight_client.do_action(action, self.flight_options)
        message = any_pb2.Any.FromString(result.body.to_pybytes())
        # The handle is the first field, like the value of this wrapper.
        return wrappers_pb2.BytesValue.FromString(message.value).value

    def flight_call(self, command, fields=b""):
        return self.redeem(self.create_ticket(command, fields))

    def flight(self, sql, creator=None):
        """Runs a statement with a ticket that `creator`, or else this reader, has obtained."""
        return self.redeem((creator or self).create_ticket("CommandStatementQuery", field(1, sql)))

    def flight_prepared(self, sql, creator=None):
        """Runs a statement that `creator`, or else this reader, has prepared."""
        handle = (creator or self).prepare(sql)
        return self.flight_call("CommandPreparedStatementQuery", field(1, handle))

    def influxql(self, statement):
        """Returns each row after the name, the tags and the columns of its series."""
        status, _, body = self.request("/query", q=statement, epoch="ns")
        result = json.loads(body)["results"][0] if status == 200 else json.loads(body)
        if "error" in result:
            return Failure(f"{status} {result['error']}")
        return [
            [series.get("name"), str(series.get("tags")), series["columns"], *row]
            for series in result.get("series", [])
            for row in series.get("values", [])
        ]

    def flight_influxql(self, statement):
        ticket = {"database": self.db, "sql_query": statement, "query_type": "influxql"}
        return self.redeem(pyarrow.flight.Ticket(json.dumps(ticket)))
