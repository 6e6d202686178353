"""Tests OTLP metrics in JSON, by comparing their rows with those of the same ones in protobuf."""

import gzip
import json
import math
import pathlib
import random

import pytest

from harness.otlp import CUMULATIVE, DELTA, JSON, TIME_NS, export, metric, point, request, to_json

# One collection of the JavaScript SDK, as @opentelemetry/exporter-metrics-otlp-http and
# @opentelemetry/exporter-metrics-otlp-proto 0.223.3 sent it.
CAPTURED = pathlib.Path(__file__).parent / "otlp"
STORED = (200, 0, "")


@pytest.fixture
def db(request):
    return request.node.name


def dump(node, db):
    """Returns the rows of each table, with their times in nanoseconds."""
    tables = node.sql(f"SELECT DISTINCT \"table\" FROM system.columns WHERE database = '{db}'", db)
    select = 'SELECT *, time::BIGINT AS ns FROM "{}"'.format
    return {row["table"]: sorted(node.sql(select(row["table"]), db), key=str) for row in tables}


def gauge(*members):
    """Returns a request with a point for each of `members`, which are JSON text."""
    points = ",".join(
        f'{{"timeUnixNano":{TIME_NS + index},{text}}}' for index, text in enumerate(members)
    )
    metrics = f'{{"name":"m","gauge":{{"dataPoints":[{points}]}}}}'
    return f'{{"resourceMetrics":[{{"scopeMetrics":[{{"metrics":[{metrics}]}}]}}]}}'


def values(node, db):
    return [row["value"] for row in node.sql("SELECT value FROM m ORDER BY time", db)]


def test_request_of_the_javascript_exporter_is_stored_as_in_protobuf(node, db):
    body = gzip.compress((CAPTURED / "metrics.json").read_bytes())

    outcome = export(node, body, JSON | {"Content-Encoding": "gzip"}, db=db)

    assert outcome[:2] == (200, 1) and "exponential" in outcome[2]
    assert export(node, (CAPTURED / "metrics.pb").read_bytes(), db=f"{db}_pb") == outcome
    tables = dump(node, db)
    assert len(tables) == 6 and tables == dump(node, f"{db}_pb")
    [battery] = tables["battery.level"]
    assert (battery["device_id"], battery["room"], battery["value"]) == ("p1", 'Küche "1"', 71.5)


@pytest.mark.parametrize("has_proto_names", [False, True])
def test_every_kind_of_point_is_stored_as_in_protobuf(node, db, has_proto_names):
    attributes = {"raw": b"\xff\xfe", "text": 'a"\n😀' * 5_000, "low": -(2**63), "flag": False}
    attributes["list"] = [1, "a", {"z": 0.5, "a": math.inf}]
    buckets = point(count=3, sum=4.5, bucket_counts=[1, 2, 0], explicit_bounds=[-1, math.inf])
    quantiles = point(count=3, sum=12, quantile_values=[{"quantile": 0.99, "value": 8}])
    body = request(
        metric("g", point(attributes, as_int=2**53 + 1), point(as_double=math.nan), point(flags=1)),
        metric("d", point(as_double=-0.1), kind="sum", temporality=DELTA),
        metric("h", buckets, kind="histogram", temporality=CUMULATIVE),
        metric("s", quantiles, kind="summary"),
        metric("x", point(as_double=math.inf), point(as_double=-math.inf), point()),
        resource={"device.id": "p1"},
    ) + request(metric("g", point(as_int=1)), resource={"device.id": "p1"}, scope="other")
    text = to_json(body, not has_proto_names, preserving_proto_field_name=has_proto_names)

    outcome = export(
        node, text.encode(), {"Content-Type": "application/json; charset=utf-8"}, db=db
    )

    assert outcome[:2] == (200, 3) and outcome == export(node, body, db=f"{db}_pb")
    tables = dump(node, db)
    assert len(tables) == 8 and tables == dump(node, f"{db}_pb")


def test_integers_are_exact_as_numbers_and_as_strings(node, db):
    texts = ["9007199254740993", '"-9223372036854775808"', "1e3", '"5.0"', "9.007199254740993e15"]
    members = [f'"asInt":{text},"asDouble":null' for text in texts]

    assert export(node, gauge(*members), JSON, db=db) == STORED

    assert values(node, db) == [2**53 + 1, -(2**63), 1_000, 5, 2**53 + 1]


def test_floats_are_rounded_correctly(node, db):
    generator = random.Random(85)
    floats = [generator.random() * 10.0 ** generator.randint(-30, 30) for _ in range(500)]

    assert export(node, gauge(*(f'"asDouble":{x!r}' for x in floats)), JSON, db=db) == STORED

    assert values(node, db) == floats


def test_null_and_unknown_fields_are_ignored(node, db):
    exemplar = {"traceId": "5b8efff798038103d269b633813fc60c", "spanId": "eee19b7ec3c1b174"}
    body = gauge(
        f'"asDouble":"1.5","attributes":null,"exemplars":{json.dumps([exemplar])},"new":{{"a":[]}}',
        '"asDouble":null',
    )

    for text in ("", "{}", body):
        assert export(node, text, JSON, db=db) == STORED

    assert values(node, db) == [1.5]


def test_half_of_a_surrogate_pair_rejects_only_its_point(node, db):
    broken = r'"asInt":1,"attributes":[{"key":"k","value":{"stringValue":"\ud83d"}}]'

    assert export(node, gauge(broken, '"asInt":2'), JSON, db=db)[:2] == (200, 1)

    assert values(node, db) == [2]


def test_failed_requests_have_a_status_in_json_and_store_nothing(node, db):
    valid = '"asInt":1'
    nested = '{"arrayValue":{"values":[' * 10_000
    node.sql(f"CREATE DATABASE {db}")

    for body, headers, expected, words in [
        (gauge(valid)[:-1], {}, 400, "EOF"),
        (gauge(valid) * 2, {}, 400, "trailing"),
        ("[]", {}, 400, "an object"),
        (gauge(valid, '"asInt":1.5'), {}, 400, "a 64-bit integer for 'asInt'"),
        (gauge(valid, f'"asInt":{2**63}'), {}, 400, "'asInt'"),
        (gauge(valid, '"asDouble":{}'), {}, 400, "'asDouble'"),
        (gauge(valid, '"attributes":{}'), {}, 400, "an array for 'attributes'"),
        (gauge(valid, '"attributes":[{"key":[1]}]'), {}, 400, "a string for 'key'"),
        (gauge(f'"attributes":[{{"value":{nested}'), {}, 400, "recursion"),
        (gauge(valid), {"Authorization": "Bearer wrong"}, 401, "token"),
        (gauge(valid), {"Content-Encoding": "zstd"}, 415, "gzip"),
    ]:
        status, _, message = export(node, body, JSON | headers, db=db)
        assert status == expected and words in message, message
    assert node.sql("SHOW TABLES", db) == []
