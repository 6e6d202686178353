"""Tests the queue of a scoped token's queries, and the audit log of reads."""

import contextlib
import http.client
import json
import re
import select
import threading
import time

import psycopg
import pytest

from harness import TIMEOUT_S, wait_until
from harness.mqtt_clients import Publisher
from harness.protocol_node import ENDLESS_SQL
from harness.readers import INFLUXQL_PROTOCOLS, SQL_PROTOCOLS, Failure, Reader, start_nodes
from harness.tail import Tail

MAX_RUNNING = 4
MAX_WAITING = 128
COUNT_SQL = "SELECT count(*) AS n FROM fridge"
LINES = """
fridge,customer=acme,device_id=private1 v=1 1
fridge,customer=acme,device_id=private1 v=2 2
fridge,customer=acme,device_id=private1 v=3 3
fridge,customer=birch,device_id=private2 v=4 4
door,customer=acme,device_id=private1 v=5 5
"""


def create_scoped_token(node, name, customer="acme"):
    return node.create_token(name, "read", "fleet", f"--scope=customer={customer}")


@pytest.fixture(scope="module")
def small_node(tmp_path_factory):
    """A node whose slots one customer could take many times over."""
    with start_nodes(tmp_path_factory.mktemp("queue"), 1, "--query-max-concurrent", 16) as [node]:
        node.write("fleet", LINES)
        yield node


@pytest.fixture
def acme(small_node, request):
    """A reader with a scoped token of its own."""
    token = create_scoped_token(small_node, request.node.name[-40:])
    with Reader(small_node, "fleet", token) as reader:
        yield reader
    small_node.wait_for_endless_queries(0)


@contextlib.contextmanager
def send_queries(reader, sql, count):
    """Yields the connections of queries whose responses are unread, and then aborts them."""
    headers = {"Authorization": f"Bearer {reader.token}"}
    with contextlib.ExitStack() as cleanup:
        connections = []
        for _ in range(count):
            connection = http.client.HTTPConnection("127.0.0.1", reader.node.port, TIMEOUT_S)
            cleanup.callback(connection.close)
            connection.request("POST", "/sql?db=fleet&format=json&timeout=10m", sql, headers)
            connections.append(connection)
        yield connections


def find_answered(connections, timeout_s=0):
    readable = select.select([connection.sock for connection in connections], [], [], timeout_s)[0]
    return [connection for connection in connections if connection.sock in readable]


def test_slow_queries_of_one_customer_do_not_fail_those_of_another(small_node, acme):
    birch_token = create_scoped_token(small_node, "birch", "birch")
    with (
        Reader(small_node, "fleet", birch_token) as birch,
        send_queries(acme, ENDLESS_SQL, 100) as connections,
    ):
        running = small_node.wait_for_endless_queries(MAX_RUNNING)

        for protocol in SQL_PROTOCOLS:
            assert birch.run(protocol, COUNT_SQL) == [[1]], protocol
        assert birch.influxql("SELECT count(v) FROM fridge")[0][-1] == 1

        assert sorted(small_node.wait_for_endless_queries(MAX_RUNNING)) == sorted(running)
        assert not find_answered(connections)


def test_query_beyond_the_queue_gets_429_and_aborted_queries_leave_it(small_node, acme):
    with send_queries(acme, ENDLESS_SQL, MAX_RUNNING + MAX_WAITING + 1) as connections:
        # The order of arrival is unknown, so any one of them may be the last.
        [rejected] = find_answered(connections, TIMEOUT_S)
        connections.remove(rejected)
        response = rejected.getresponse()
        assert response.status == 429, response.read()
        assert response.headers["Retry-After"]

        small_node.wait_for_endless_queries(MAX_RUNNING)
        # All protocols share the queue.
        assert acme.request("/query", q="SELECT v FROM fridge")[0] == 429
        for protocol in SQL_PROTOCOLS:
            assert isinstance(acme.run(protocol, COUNT_SQL), Failure), protocol
        assert not find_answered(connections)

    wait_until("the token's queries run again", lambda: acme.http(COUNT_SQL) == [[3]])


def test_waiting_query_ends_at_its_timeout_or_runs_when_another_ends(small_node, acme):
    acme.connect().execute("SET statement_timeout = '300ms'")
    with send_queries(acme, ENDLESS_SQL, MAX_RUNNING):
        running = small_node.wait_for_endless_queries(MAX_RUNNING)

        with send_queries(acme, COUNT_SQL, 1) as [patient]:
            started = time.monotonic()
            status, _, body = acme.request("/sql", COUNT_SQL, timeout="1s")
            assert status == 504, body
            assert 1 <= time.monotonic() - started < TIMEOUT_S / 2
            with pytest.raises(psycopg.errors.QueryCanceled):
                acme.postgres_simple(COUNT_SQL)
            assert not find_answered([patient])

            small_node.sql(f"KILL QUERY {running[0]}")
            assert json.load(patient.getresponse()) == [{"n": 3}]


def test_one_customer_gets_only_half_of_the_connections_and_of_the_memory(tmp_path):
    def join(rows):
        """Returns a query that holds about 1 KB for each of `rows`, and has a long result."""
        return f"""SELECT length(a.s) > b.value
            FROM (SELECT value k, repeat('x', 1000) || value s FROM generate_series(1, {rows})) a
            JOIN generate_series(1, 10000000000) b
            ON a.k = b.value % 1000 AND length(a.s) > b.value % 3"""

    flags = ["--pg-max-connections", 6, "--query-memory-bytes", "128MiB"]
    with start_nodes(tmp_path, 1, *flags) as [node], contextlib.ExitStack() as cleanup:
        node.write("fleet", LINES)
        acme, birch = [create_scoped_token(node, name, name) for name in ["acme", "birch"]]

        def connect(token):
            return cleanup.enter_context(Reader(node, "fleet", token)).connect()

        def hold_memory(connection, rows):
            connection.execute(f"BEGIN; DECLARE c CURSOR FOR {join(rows)}; FETCH 1 FROM c")

        first, second, _ = [connect(acme) for _ in range(3)]
        with pytest.raises(psycopg.OperationalError, match="scope is limited to 3 connections"):
            connect(acme)

        hold_memory(first, 35_000)
        second.execute("SET statement_timeout = '20s'")
        with pytest.raises(psycopg.errors.OutOfMemory, match="may use half"):
            hold_memory(second, 35_000)
        hold_memory(connect(birch), 35_000)


def find_reads(nodes):
    """Returns the fields of each audited read, with the position of its node."""
    return [
        {name: value.strip('"') for name, value in re.findall(r'(\w+)=("[^"]*"|\S+)', line)}
        | {"node": position}
        for position, node in enumerate(nodes)
        for line in list(node.output)
        # `token create` looks up the tag of a scope.
        if " audit: read " in line and "ALLUVIUM_ADMIN_TOKEN" not in line
    ]


def receive_live_rows(node, protocol, token):
    """Subscribes to `door`, and returns after two rows of the scope have arrived."""
    # The server may not have noticed yet that an earlier subscriber has left.
    device = f"private_{protocol}_{node.mqtt_port}"
    lines = "\n".join(
        f"door,customer={customer},device_id={device} v={v} {v}"
        for v, customer in enumerate(["birch", "acme", "acme"], 6)
    )
    if protocol == "sse":
        with Tail(node.url, token, db="fleet", table="door", tag=f"device_id={device}") as tail:
            node.write("fleet", lines)
            assert tail.values_until(8) == [7, 8]
        return

    messages = []
    is_subscribed = threading.Event()
    with Publisher(node.mqtt_port, password=token) as subscriber:
        subscriber.client.on_subscribe = lambda *_: is_subscribed.set()
        subscriber.client.on_message = lambda _c, _u, message: messages.append(message.payload)
        subscriber.client.subscribe(f"alluvium/fleet/door/{device}")
        assert is_subscribed.wait(TIMEOUT_S)
        node.write("fleet", lines)
        wait_until("two rows have arrived", lambda: len(messages) >= 2)
    assert [json.loads(message)["v"] for message in messages] == [7, 8]


@pytest.mark.parametrize(
    ("count", "log"),
    [
        (1, "error"),
        (1, "off"),
        pytest.param(3, "info", marks=[pytest.mark.slow, pytest.mark.serial]),
    ],
)
def test_each_read_is_audited_once_without_text_or_ids(tmp_path, count, log):
    flags = ["--audit-reads", "true", "--log", log, "--mqtt-listen", "127.0.0.1:0"]
    one_device = "SELECT v AS private_alias FROM fridge WHERE device_id = 'private1'"
    expected = []

    def expect(position, token, tables, rows, action="QUERY", outcome="ok"):
        expected.append((position, token, action, tables, str(rows), outcome))

    with start_nodes(tmp_path, count, *flags) as nodes:
        nodes[0].write("fleet", LINES)
        protocols = [*SQL_PROTOCOLS, *INFLUXQL_PROTOCOLS, "join", "failure", "sse", "mqtt"]
        tokens = {name: create_scoped_token(nodes[0], name) for name in protocols}
        # On a cluster, the statements of this token are forwarded to the node of the device.
        tokens["staff"] = nodes[0].cli("token", "create", "staff", "--permissions", "read")

        for position, node in enumerate(nodes):

            def run(name, protocol, statement):
                with Reader(node, "fleet", tokens[name]) as reader:
                    return reader.run(protocol, statement)

            for protocol in SQL_PROTOCOLS + INFLUXQL_PROTOCOLS:
                assert len(run(protocol, protocol, one_device)) == 3
                expect(position, protocol, "fleet.fridge", 3)
            # The second statement finds its plan or its route in a cache.
            for _ in range(2):
                assert len(run("staff", "http", one_device)) == 3
                expect(position, "staff", "fleet.fridge", 3)

            run("join", "http", "SELECT count(*) FROM fridge JOIN latest(door) USING (device_id)")
            expect(position, "join", "fleet.door,fleet.fridge", 1)
            run("failure", "http", "SELECT device_id::BIGINT FROM fridge")
            expect(position, "failure", "fleet.fridge", 0, outcome="failed")

            for protocol in ["sse", "mqtt"]:
                receive_live_rows(node, protocol, tokens[protocol])
                expect(position, protocol, "fleet.door", 0, action="SUBSCRIBE", outcome="started")
                expect(position, protocol, "fleet.door", 2, action="SUBSCRIBE")

        wait_until("all reads are logged", lambda: len(find_reads(nodes)) >= len(expected))

    # The nodes have exited, so their logs are complete.
    reads = find_reads(nodes)
    columns = ["node", "token", "action", "tables", "rows", "outcome"]
    assert sorted(tuple(read[name] for name in columns) for read in reads) == sorted(expected)
    assert {read["address"] for read in reads} == {"127.0.0.1"}
    assert not re.search("private|SELECT", str([read_audit_log(node) for node in nodes]))


def read_audit_log(node):
    return [line for line in node.output if " audit: " in line]


def test_changes_but_no_reads_are_audited_by_default_even_without_a_log(tmp_path):
    with start_nodes(tmp_path, 1, "--log", "off") as [node]:
        node.write("fleet", LINES)
        node.sql(COUNT_SQL, "fleet")
        node.sql("DROP TABLE door", "fleet")
        wait_until("the change is logged", lambda: "DROP TABLE" in str(read_audit_log(node)))
    assert not find_reads([node])
