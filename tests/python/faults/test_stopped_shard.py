"""Tests that every way to write reports a stopped shard as a failure that its sender retries."""

import json

import adbc_driver_flightsql.dbapi
import psycopg
import pyarrow
import pytest

from harness import otlp, remote_write
from harness.protocol_node import Node, adbc

LINE = "t,device_id=a v=1"
ROW = pyarrow.table({"time": [pyarrow.scalar(1, pyarrow.timestamp("s"))], "h": ["a"], "v": [1.0]})
INSERT = "INSERT INTO m (time, h, v) VALUES (now(), 'a', 1)"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """A node whose only shard has lost its directory, as if its disk were not mounted."""
    directory = tmp_path_factory.mktemp("stopped")
    node = Node(directory / "data", shards=1)
    assert node.stop() == 0
    (node.data_dir / "shards/0").rename(directory / "unmounted")
    node.start()
    node.flight_url = f"grpc://127.0.0.1:{node.port}"
    yield node
    node.kill()


def arrow_body():
    sink = pyarrow.BufferOutputStream()
    with pyarrow.ipc.new_stream(sink, ROW.schema) as writer:
        writer.write_table(ROW)
    return sink.getvalue().to_pybytes()


def remote_write_body():
    series = remote_write.series("up", {"h": "a"}, remote_write.sample(1_767_225_600_000, 1))
    return pyarrow.compress(series, "snappy", asbytes=True)


@pytest.mark.parametrize(
    ("path", "body", "headers"),
    [
        ("/write", LINE, {}),
        ("/write?db=other", LINE, {}),
        ("/api/v2/write?bucket=other", LINE, {}),
        ("/api/v3/write_lp?db=other", LINE, {}),
        ("/api/v1/write/json?db=home&table=m", json.dumps({"h": "a", "v": 1}), otlp.JSON),
        ("/api/v1/write/arrow?db=home&table=m", arrow_body(), {}),
        (f"{remote_write.PATH}?db=home", remote_write_body(), remote_write.HEADERS),
        ("/sql?db=home", INSERT, {}),
    ],
    ids=lambda value: value if str(value).startswith("/") else "",
)
def test_write_gets_503(node, path, body, headers):
    status, headers, response = node.request(path, body, headers)
    assert status == 503 and "Retry-After" in headers, response
    assert b"shard 0 has stopped" in response


def test_otlp_gets_503(node):
    body = otlp.request(otlp.metric("up", otlp.point({"h": "a"}, as_double=1)))
    status, _, message = otlp.export(node, body, db="home")
    assert status == 503 and "shard 0 has stopped" in message


def test_postgres_and_flight_report_that_it_is_unavailable(node):
    with node.connect() as connection:
        with pytest.raises(psycopg.errors.CannotConnectNow, match="has stopped"):
            connection.execute(INSERT)
        with (
            pytest.raises(psycopg.errors.CannotConnectNow, match="has stopped"),
            connection.cursor().copy("COPY m (time, h, v) FROM STDIN") as copy,
        ):
            copy.write_row(("2026-01-01", "a", 1))

    with (
        adbc(node) as connection,
        connection.cursor() as cursor,
        pytest.raises(adbc_driver_flightsql.dbapi.Error, match=r"has stopped.*Unavailable"),
    ):
        cursor.adbc_ingest("m", ROW, mode="append")
