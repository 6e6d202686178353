"""Hostile connections, slow senders and revoked tokens, each beside a well-behaved client."""

import contextlib
import gzip
import http.client
import json
import pathlib
import re
import select
import socket
import ssl
import struct
import subprocess
import types
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pyarrow.flight
import pytest

from harness import BINARY, ROOT, TIMEOUT_S, wait_until
from harness.bystander import MAX_LATENCY_S, Bystander
from harness.dev_cluster import DevCluster
from harness.mqtt_clients import V3, V5, Publisher, connect_packet, exchange, fixed_header
from harness.protocol_node import ADMIN, ENDLESS_SQL, Node
from harness.server import Server

MIB = 1 << 20
CONNECTION_LIMIT = 20
# More than a port's limit and its spare slots.
FLOOD = 400
CONNACK = b"\x20\x02\x00\x00"
HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\x04\0\0\0\0\0"
PG_STARTUP = struct.pack(">II", 32, 3 << 16) + b"user\0any\0database\0home\0\0"
ENDLESS_ROWS = "SELECT value FROM generate_series(1, 1000000000000)"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    flags = ["--mqtt-listen", "127.0.0.1:0"]
    flags += ["--max-in-flight-bytes", "16MiB", "--max-body-bytes", "4MiB"]
    for prefix in ["", "pg-", "mqtt-"]:
        flags += [f"--{prefix}max-connections", CONNECTION_LIMIT]
    server = Node(tmp_path_factory.mktemp("connections") / "data", *flags)
    yield server
    server.kill()
    assert "panicked" not in "".join(server.output)


@pytest.fixture
def connect():
    """A function that opens a socket and sends bytes. The sockets are closed after the test."""
    with contextlib.ExitStack() as stack:

        def open_socket(port, data=b""):
            client = stack.enter_context(socket.create_connection(("127.0.0.1", port), TIMEOUT_S))
            # The server may close the connection early.
            with contextlib.suppress(ConnectionError):
                client.sendall(data)
            return client

        yield open_socket


def post(path, token, length, headers=""):
    """Builds the headers of a request."""
    return (
        f"POST {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n"
        f"{headers}Content-Length: {length}\r\n\r\n"
    ).encode()


def query_request(token, sql):
    return post("/sql?db=home&format=csv&timeout=24h", token, len(sql)) + sql.encode()


def pg_message(kind, text):
    return kind + struct.pack(">I", len(text) + 5) + text.encode() + b"\0"


def read_response(client):
    response = http.client.HTTPResponse(client)
    response.begin()
    return response.status, response.read()


def write_status(client, token):
    client.sendall(post("/write?db=home", token, 5) + b"w v=1")
    return read_response(client)[0]


def read_until(client, marker):
    received = b""
    while marker not in received:
        chunk = client.recv(65_536)
        assert chunk, f"the connection closed after {received[-200:]}"
        received += chunk


def wait_for_queries(node, sql, count):
    running = "SELECT sql FROM system.queries WHERE state = 'running'"
    wait_until(
        f"{count} queries are running",
        lambda: [row["sql"] for row in node.sql(running)].count(sql) == count,
    )


def in_flight(node):
    return node.metric("alluvium_ingest_in_flight_bytes")


def anonymous_bytes(node):
    status = pathlib.Path(f"/proc/{node.process.pid}/status").read_text()
    return int(re.search(r"RssAnon:\s+(\d+)", status)[1]) << 10


def test_declared_lengths_cost_no_memory(node, connect):
    def http2_frame(kind, flags, stream, payload):
        return (
            struct.pack(">I", len(payload))[1:] + struct.pack(">BBI", kind, flags, stream) + payload
        )

    headers = {
        ":path": "/arrow.flight.protocol.FlightService/DoGet",
        ":authority": "localhost",
        "content-type": "application/grpc",
        "authorization": f"Bearer {ADMIN}",
    }
    block = b"\x83\x86" + b"".join(
        bytes([0, len(name)]) + name.encode() + bytes([len(value)]) + value.encode()
        for name, value in headers.items()
    )
    grpc_calls = b"".join(
        http2_frame(1, 4, stream, block) + http2_frame(0, 0, stream, struct.pack(">BI", 0, 4 * MIB))
        for stream in range(1, 200, 2)
    )

    with Bystander(node, ADMIN):
        before = anonymous_bytes(node)
        connect(node.port, HTTP2_PREFACE + grpc_calls)
        for _ in range(10):
            connect(node.port, post("/write?db=home", ADMIN, 4 * MIB) + b"#" * 40_000)
            connect(node.pg_port, PG_STARTUP + pg_message(b"p", ADMIN) + b"Q\0\x10\0\0SELECT")
        for _ in range(CONNECTION_LIMIT):
            client = connect(node.mqtt_port, connect_packet(password=ADMIN))
            read_until(client, CONNACK)
            client.sendall(fixed_header(0x30, MIB - 10) + b"#" * 40_000)

        wait_until("the received bytes are charged", lambda: in_flight(node) >= 30 * 40_000)
        assert in_flight(node) < 4 * MIB
        assert anonymous_bytes(node) - before < 100 * MIB


@pytest.mark.parametrize("kind", ["plain", "gzip", "mqtt"])
def test_slow_senders_are_evicted_for_other_writes(node, connect, kind):
    wait_until("earlier bodies are gone", lambda: in_flight(node) == 0)
    padding = (b"#" * 1_023 + b"\n") * 1_024

    def stall():
        if kind == "mqtt":
            client = connect(node.mqtt_port, connect_packet(password=ADMIN))
            read_until(client, CONNACK)
            client.sendall(fixed_header(0x30, MIB - 10) + padding[:-20])
            return client
        body = gzip.compress(padding * 2) if kind == "gzip" else padding * 2
        encoding = "Content-Encoding: gzip\r\n" if kind == "gzip" else ""
        return connect(node.port, post("/write?db=home", ADMIN, len(body), encoding) + body[:-1])

    with Bystander(node, ADMIN):
        stalled = [stall() for _ in range(18 if kind == "mqtt" else 10)]
        evicted, _, _ = select.select(stalled, [], [], TIMEOUT_S)
        if kind == "mqtt":
            assert evicted[0].recv(1) == b""
        else:
            status, body = read_response(evicted[0])
            assert status == 503 and b"max_in_flight_bytes" in body

        wait_until("the budget is in use", lambda: in_flight(node) > 12 * MIB)
        node.write("home", padding * 3 + b"large v=1")


def test_mqtt_requires_write_permission_and_limits_packets(node):
    reader = node.create_token("mqtt-reader", "read", "home")
    with Bystander(node, ADMIN):
        for version in [V3, V5]:
            with Publisher(node.mqtt_port, version, reader) as publisher:
                [ack] = publisher.publish([("alluvium/home", "m v=1")])
                assert ack is None if version == V3 else ack[0] == 0x87

        data = connect_packet(level=5, password=ADMIN) + fixed_header(0x30, MIB)
        received = exchange(node.mqtt_port, data, half_close=False)
        maximum_packet_size = b"\x27" + struct.pack(">I", MIB)
        assert maximum_packet_size in received[: 2 + received[1]]
        assert b"mqtt_max_packet_bytes" in received


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"GET /ping HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"POST /write HTTP/1.1\r\nHost: local",
        post("/write?db=home", "wrong", 1_000),
        HTTP2_PREFACE,
    ],
    ids=["silent", "ping", "headers", "rejected", "http2"],
)
def test_unauthenticated_http_connections_displace_no_client(node, connect, data):
    established = connect(node.port)
    assert write_status(established, ADMIN) == 204
    before = node.metric("alluvium_http_evicted_connections_total")
    with Bystander(node, ADMIN):
        for _ in range(FLOOD):
            connect(node.port, data)
        assert write_status(connect(node.port), ADMIN) == 204
        assert write_status(established, ADMIN) == 204
    assert node.metric("alluvium_http_evicted_connections_total") > before


@pytest.mark.parametrize("data", [b"", PG_STARTUP], ids=["silent", "startup"])
def test_unauthenticated_postgres_connections_displace_no_client(node, connect, data):
    with Bystander(node, ADMIN), node.connect() as established:
        for _ in range(FLOOD):
            connect(node.pg_port, data)
        with node.connect(connect_timeout=MAX_LATENCY_S) as new:
            assert new.execute("SELECT 1").fetchone() == (1,)
        assert established.execute("SELECT 1").fetchone() == (1,)


def test_unauthenticated_mqtt_connections_displace_no_client(node, connect):
    with Bystander(node, ADMIN), Publisher(node.mqtt_port, V5, ADMIN) as established:
        for _ in range(FLOOD):
            connect(node.mqtt_port, b"\x10")
        new = connect(node.mqtt_port, connect_packet(password=ADMIN))
        new.settimeout(MAX_LATENCY_S)
        read_until(new, CONNACK)
        assert established.publish([("alluvium/home", "w v=1")]) == [(0, "")]


def test_unfinished_tls_handshakes_displace_no_client(tmp_path, monkeypatch, connect):
    ready_pattern = re.compile(r"ready.*?(https://\S+:([0-9]+))")
    monkeypatch.setattr("harness.server.READY_PATTERN", ready_pattern)
    tls = ROOT / "server/tests/tls"
    flags = ["--tls-cert", tls / "node.pem", "--tls-key", tls / "node.key", "--admin-token", ADMIN]
    server = Server(tmp_path / "data", "--shards", 1, "--max-connections", 4, *flags)
    context = ssl.create_default_context(cafile=tls / "authority.pem")

    def connect_with_tls():
        client = connect(server.port)
        client.settimeout(MAX_LATENCY_S)
        return context.wrap_socket(client, server_hostname="127.0.0.1")

    try:
        with connect_with_tls() as established:
            assert write_status(established, ADMIN) == 204
            for _ in range(FLOOD):
                connect(server.port, b"\x16\x03\x01\x02\x00\x01")
            with connect_with_tls() as new:
                assert write_status(new, ADMIN) == 204
            assert write_status(established, ADMIN) == 204
    finally:
        server.kill()


def test_headers_are_limited_to_64_kib(node, connect):
    start = b"GET /ping HTTP/1.1\r\nHost: localhost\r\nX: "
    with Bystander(node, ADMIN):
        assert read_response(connect(node.port, start + b"x" * 65_000 + b"\r\n\r\n"))[0] == 204
        status, body = read_response(connect(node.port, start + b"x" * 66_000))
        assert status == 431 and b"64 KiB" in body


def test_only_authenticated_requests_are_traced_and_paths_are_truncated(node):
    def request(path, digit, token):
        traceparent = f"00-{digit * 32}-00f067aa0ba902b7-01"
        node.request(path, headers={"traceparent": traceparent, "Authorization": f"Bearer {token}"})

    with Bystander(node, ADMIN):
        for path in ["/ping", "/sql", "/" + "x" * 60_000]:
            request(path, "a", "wrong")
        request("/api/v2/buckets/" + "x" * 60_000, "b", ADMIN)
    wait_until("the request is logged", lambda: "b" * 32 in "".join(node.output))
    assert "a" * 32 not in "".join(node.output)
    assert max(map(len, node.output)) < 1_000


def test_revocation_closes_idle_connections_and_frees_their_slots(node, connect):
    token = node.create_token("idle", "write", "home")
    with Bystander(node, ADMIN), node.connect() as other:
        session = connect(node.pg_port, PG_STARTUP + pg_message(b"p", token))
        read_until(session, b"Z\0\0\0\x05I")
        with Publisher(node.mqtt_port, V5, token) as publisher:
            node.cli("token", "revoke", "idle")
            assert publisher.is_closed.wait(MAX_LATENCY_S)
        assert b"revoked" in session.makefile("rb").read()
        assert other.execute("SELECT 1").fetchone() == (1,)


def test_revoked_http_connections_no_longer_count_against_the_limit(node, connect):
    token = node.create_token("greedy", "write", "home")
    admin = connect(node.port)
    assert write_status(admin, ADMIN) == 204
    clients = [connect(node.port) for _ in range(CONNECTION_LIMIT)]
    assert {write_status(client, token) for client in clients} == {204}
    assert clients[-1].recv(1) == b"", "no slot is left for keep-alive"

    request = post("/api/v3/configure/token?name=greedy", ADMIN, 0)
    admin.sendall(request.replace(b"POST", b"DELETE"))
    assert read_response(admin)[0] in (200, 204)
    assert write_status(clients[0], token) == 401
    with Bystander(node, ADMIN):
        kept = [connect(node.port) for _ in range(10)]
        assert {write_status(client, ADMIN) for client in kept * 2} == {204}


def test_revocation_cancels_running_queries(node, connect):
    token = node.create_token("busy", "read", "home")
    ticket = {"database": "home", "sql_query": ENDLESS_SQL}
    with Bystander(node, ADMIN), ThreadPoolExecutor() as pool, node.connect(token=token) as session:
        http_client = connect(node.port, query_request(token, ENDLESS_SQL))
        statements = pool.submit(session.execute, f"{ENDLESS_SQL}; SELECT * FROM m")
        flight_call = pool.submit(node.do_get, ticket, token)
        wait_for_queries(node, ENDLESS_SQL, 3)

        node.cli("token", "revoke", "busy")
        assert read_response(http_client)[0] == 401
        with pytest.raises(psycopg.OperationalError, match="revoked"):
            statements.result(MAX_LATENCY_S)
        with pytest.raises(pyarrow.flight.FlightUnauthenticatedError, match="revoked"):
            flight_call.result(MAX_LATENCY_S)
        wait_for_queries(node, ENDLESS_SQL, 0)


def test_revocation_aborts_responses_that_the_client_does_not_read(node, connect):
    token = node.create_token("stalled", "read", "home")
    ticket = pyarrow.flight.Ticket(json.dumps({"database": "home", "sql_query": ENDLESS_ROWS}))
    options = pyarrow.flight.FlightCallOptions(
        headers=[(b"authorization", f"Bearer {token}".encode())], timeout=TIMEOUT_S
    )
    with Bystander(node, ADMIN), pyarrow.flight.connect(node.flight_url) as flight:
        response = http.client.HTTPResponse(connect(node.port, query_request(token, ENDLESS_ROWS)))
        response.begin()
        login = PG_STARTUP + pg_message(b"p", token)
        connect(node.pg_port, login + pg_message(b"Q", ENDLESS_ROWS))
        batches = flight.do_get(ticket, options)
        wait_for_queries(node, ENDLESS_ROWS, 3)

        node.cli("token", "revoke", "stalled")
        wait_for_queries(node, ENDLESS_ROWS, 0)
        with pytest.raises((http.client.IncompleteRead, ConnectionError)):
            response.read()
        with pytest.raises(pyarrow.flight.FlightUnauthenticatedError):
            batches.read_all()


@pytest.mark.slow
@pytest.mark.serial
def test_revocation_reaches_the_connections_of_another_node(tmp_path, monkeypatch):
    monkeypatch.setenv("ALLUVIUM_ADMIN_TOKEN", ADMIN)
    (tmp_path / "c").mkdir()
    (tmp_path / "c/alluvium.toml").write_text('pg_listen = "127.0.0.1:0"\n')
    cluster = DevCluster(tmp_path / "c", "--ingest", 1, "--storage", 3, "--query", 1)
    ingest_node = types.SimpleNamespace(url=cluster.url("ingest-1"))

    def run(node, *command):
        command = [BINARY, *command, "--url", cluster.url(node), "--token", ADMIN]
        return subprocess.check_output(command, text=True, timeout=TIMEOUT_S).strip()

    def is_running():
        sql = "SELECT sql FROM system.queries WHERE state = 'running'"
        return ENDLESS_SQL in run("query-1", "sql", "--format", "csv", sql)

    try:
        run("ingest-1", "token", "create", "root", "--permissions", "admin")
        token = run("ingest-1", "token", "create", "remote", "--permissions", "read")
        address = json.loads((tmp_path / "c/query-1/node.json").read_text())["pg"]
        session = psycopg.connect(f"postgresql://any:{token}@{address}/default", autocommit=True)
        with Bystander(ingest_node, ADMIN):
            query = ThreadPoolExecutor().submit(session.execute, ENDLESS_SQL)
            wait_until("the query runs", is_running)
            run("ingest-1", "token", "revoke", "remote")
            with pytest.raises(psycopg.OperationalError, match="revoked"):
                query.result(MAX_LATENCY_S)
            wait_until("the query has ended", lambda: not is_running())
    finally:
        cluster.terminate()


def test_page_on_another_local_port_cannot_use_a_node_without_tokens(tmp_path):
    server = Server(tmp_path / "data")
    try:
        server.sql("CREATE DATABASE home")
        other_page = f"http://127.0.0.1:{server.port - 1}"
        with Bystander(server):
            for headers in [
                {"Origin": other_page},
                {"Origin": "http://127.0.0.1"},
                {"Sec-Fetch-Site": "same-site", "Referer": other_page},
            ]:
                assert server.request("/sql", "DROP DATABASE home", headers)[0] == 403
                assert server.request("/write", "m v=1", headers, db="home")[0] == 403
            assert server.request("/sql", "DROP DATABASE home", {"Origin": server.url})[0] == 200
    finally:
        server.kill()
