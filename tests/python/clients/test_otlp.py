"""Tests OTLP metrics with the OpenTelemetry SDK, and with requests that it would not send."""

import gzip
import math

import pytest
from opentelemetry.exporter.otlp.proto.http import Compression
from opentelemetry.exporter.otlp.proto.http.metric_exporter import OTLPMetricExporter
from opentelemetry.sdk.metrics import Counter, Histogram, MeterProvider
from opentelemetry.sdk.metrics.export import AggregationTemporality, PeriodicExportingMetricReader
from opentelemetry.sdk.resources import Resource

from harness.issuer import Signer
from harness.otlp import CUMULATIVE, DELTA, TIME_NS, export, metric, point, request
from harness.protocol_node import ADMIN

STORED = (200, 0, "")


@pytest.fixture
def db(request):
    return request.node.name


def select(node, db, sql):
    return [tuple(row.values()) for row in node.sql(sql, db)]


def histogram(name, attributes=None, **fields):
    return metric(name, point(attributes, **fields), kind="histogram", temporality=CUMULATIVE)


@pytest.mark.parametrize("is_delta", [False, True])
def test_values_of_the_sdk_are_stored(node, db, is_delta):
    temporality = AggregationTemporality.DELTA if is_delta else AggregationTemporality.CUMULATIVE
    exporter = OTLPMetricExporter(
        f"{node.url}/v1/metrics",
        headers={"authorization": f"Bearer {ADMIN}", "database": db},
        timeout=60,
        compression=Compression.Gzip if is_delta else Compression.NoCompression,
        preferred_temporality={Counter: temporality, Histogram: temporality},
    )
    reader = PeriodicExportingMetricReader(exporter, math.inf)
    provider = MeterProvider([reader], Resource.create({"device.id": "p1", "service.name": "app"}))
    meter = provider.get_meter("app", "1.0")
    steps = meter.create_counter("steps")
    latency = meter.create_histogram("http.latency", explicit_bucket_boundaries_advisory=[0.25, 5])

    meter.create_gauge("battery").set(71.5, {"charging": True})
    steps.add(3)
    reader.collect(60_000)
    steps.add(4)
    for seconds in (0.25, 1, 2, 100):
        latency.record(seconds)
    reader.collect(60_000)

    suffix = "_delta" if is_delta else ""
    battery = 'SELECT DISTINCT device_id, "service.name", charging, value FROM battery'
    assert select(node, db, battery) == [("p1", "app", "true", 71.5)]
    counts = select(node, db, f"SELECT value FROM steps{suffix} ORDER BY time")
    assert counts == [(3,), (4 if is_delta else 7,)]
    buckets = select(node, db, f'SELECT le, value FROM "http.latency{suffix}_bucket" ORDER BY 2')
    assert buckets == [("0.25", 1), ("5", 3), ("+Inf", 4)]
    assert select(node, db, f'SELECT value FROM "http.latency{suffix}_sum"') == [(103.25,)]
    assert select(node, db, f'SELECT value FROM "http.latency{suffix}_count"') == [(4,)]
    provider.shutdown()


def test_attributes_of_every_type_and_name_are_tags(node, db):
    attributes = {"time": 1, "value": 2.5, "raw": b"\xff", "empty": "", "text": 'a,b="c"\\\n'}
    attributes |= {"list": [1, "a", {"z": False, "a": math.inf}], "host": "inner", "same": "x"}
    resource = {"host": "outer", "same": "x"}
    body = request(metric("App/m", point(attributes, as_int=2**53 + 1)), resource=resource)

    assert export(node, body, db=db) == STORED

    [row] = node.sql('SELECT * EXCLUDE (time), time::BIGINT AS ns FROM "App/m"', db)
    assert row == {
        "time_tag": "1",
        "value_tag": "2.5",
        "raw": "/w==",
        "text": attributes["text"],
        "list": '[1,"a",{"a":"+Inf","z":false}]',
        "host": "inner",
        "resource_host": "outer",
        "same": "x",
        "value": 2**53 + 1,
        "ns": TIME_NS,
    }


def test_integers_and_floats_share_a_metric_without_rounding(node, db):
    for index, value in enumerate([{"as_int": 1}, {"as_double": 1.5}, {"as_int": 2}]):
        assert export(node, request(metric("m", point({"i": index}, **value))), db=db) == STORED

    assert export(node, request(metric("m", point(as_int=2**53 + 1))), db=db)[:2] == (200, 1)
    assert select(node, db, "SELECT value FROM m ORDER BY i") == [(1,), (1.5,), (2,)]


def test_summaries_and_unusual_histograms_take_the_form_of_prometheus(node, db):
    quantiles = [{"quantile": 0, "value": 1}, {"quantile": 0.99, "value": 8}]
    body = request(
        metric("s", point(count=3, sum=12, quantile_values=quantiles), kind="summary"),
        histogram("h", {"le": "a"}, count=2),
        histogram("h", count=3, bucket_counts=[1, 2, 0], explicit_bounds=[-1, math.inf]),
        histogram("swift", count=3, bucket_counts=[1, 2], explicit_bounds=[1, math.inf]),
    )

    assert export(node, body, db=db) == STORED

    assert select(node, db, "SELECT quantile, value FROM s ORDER BY 2") == [("0", 1), ("0.99", 8)]
    assert select(node, db, "SELECT a.value / b.value FROM s_sum a, s_count b") == [(4,)]
    buckets = select(node, db, "SELECT le, le_tag, value FROM h_bucket ORDER BY 3")
    assert buckets == [("-1", None, 1), ("+Inf", "a", 2), ("+Inf", None, 3)]
    assert select(node, db, "SELECT le, value FROM swift_bucket ORDER BY 2") == [
        ("1", 1),
        ("+Inf", 3),
    ]


def test_scopes_that_share_a_metric_stay_apart(node, db):
    def body(scope, value):
        return request(metric("m", point(as_int=value)), scope=scope)

    assert export(node, body("a", 1) + body("b", 2), db=db) == STORED
    assert export(node, body("c", 3), db=db) == STORED

    rows = select(node, db, "SELECT otel_scope_name, value FROM m ORDER BY 1")
    assert rows == [("a", 1), ("b", 2), ("c", 3)]


def test_each_unsupported_point_is_counted_and_listed_once(node, db):
    one = point(as_int=1)
    deep = [1]
    for _ in range(17):
        deep = [deep]
    stored = [
        metric("m", point({"k": 1}, as_int=1), point(as_double=math.nan), point(flags=1)),
        metric("d", one, kind="sum", temporality=DELTA),
    ]
    rejected = [
        ("exponential", metric("x", point(), kind="exponential_histogram", temporality=DELTA)),
        ("finite", metric("x", point(as_double=-math.inf))),
        ("finite", histogram("x", count=1, sum=math.inf)),
        ("time_unix_nano", metric("x", point(as_int=1, time_unix_nano=0))),
        ("time_unix_nano", metric("x", point(as_int=1, time_unix_nano=2**63))),
        ("as_double", metric("x", point())),
        ("temporality", metric("x", one, kind="sum")),
        ("no name", histogram("", count=1)),
        ("histogram", histogram("x", bucket_counts=[1, 1, 1], explicit_bounds=[1, 1])),
        ("histogram", histogram("x", bucket_counts=[1], explicit_bounds=[1])),
        ("control", histogram("x\n", bucket_counts=[1, 1], explicit_bounds=[1])),
        ("levels", metric("x", point({"k": deep}, as_int=1))),
        ("duplicate point", metric("m", point({"k": "1"}, as_int=2))),
        ("duplicate point", stored[1]),
    ]
    body = request(*stored, *(entry for _, entry in rejected), resource={"device.id": "p1"})

    status, count, message = export(node, body, db=db)

    assert (status, count) == (200, len(rejected)) and 'x{device_id="p1"}' in message
    sql = f"SELECT error_message FROM system.rejected_lines WHERE database = '{db}'"
    sql += " ORDER BY line_number"
    for (words, _), (reason,) in zip(rejected, select(node, db, sql), strict=True):
        assert words in reason
    assert len(node.sql("SHOW TABLES", db)) == 2
    assert select(node, db, "SELECT value FROM m") == [(1,)]


def test_failed_requests_have_a_status_message_and_store_nothing(node, db):
    valid = request(metric("m", point(as_int=1)))
    buckets = histogram("h", bucket_counts=[1] * 5001, explicit_bounds=range(5000))
    points = metric("m", *[{}] * 100_000)
    large = {"k": "x" * 100_000}
    assert export(node, b"", db=db) == STORED

    for body, headers, expected, words in [
        (valid + valid[:-1], {}, 400, "truncated"),
        (valid, {"Authorization": "Bearer wrong"}, 401, "token"),
        (valid, {"Content-Encoding": "zstd"}, 415, "gzip"),
        (gzip.compress(bytes(1 << 20)) * 65, {"Content-Encoding": "gzip"}, 413, "max_body_bytes"),
        (request(buckets, resource=large), {}, 413, "send fewer"),
        (request(points, resource=large), {}, 413, "send fewer"),
    ]:
        status, _, message = export(node, body, headers, db=db)
        assert status == expected and words in message, message
    assert node.sql("SHOW TABLES", db) == []


def test_device_writes_only_its_own_rows_to_existing_columns(node, db, tmp_path):
    node.write(db, "m,device_id=victim value=0\nother,device_id=p1 value=0")
    signer = Signer(tmp_path / "key.pub", "apps", db)
    key = ["--public-key", signer.public_path]
    node.cli("issuer", "create", "apps", "--db", db, "--tables", "m,new", *key)

    def send(name, *points):
        body = request(metric(name, *points), resource={"device.id": "p1"})
        return export(node, body, {"Authorization": f"Bearer {signer.sign('p1')}"}, db=db)

    assert send("m", point(as_int=1)) == STORED
    for name, fields, words in [
        ("m", point({"device.id": "victim"}, as_int=2), "another device"),
        ("m", point({"extra": "x"}, as_int=2), "ADD COLUMN extra TAG"),
        ("m", point(as_int=2, time_unix_nano=2**62), "a day ahead"),
        ("other", point(as_int=2), "issuer list"),
    ]:
        status, count, message = send(name, fields)
        assert (status, count) == (200, 1) and words in message, message
    status, _, message = send("new", point(as_int=2))
    assert status == 503 and "CREATE TABLE" in message
    assert select(node, db, "SELECT device_id, value FROM m ORDER BY 1") == [
        ("p1", 1),
        ("victim", 0),
    ]


def test_size_limit_of_append_covers_inherited_attributes(node, db):
    node.write(db, "m,k=x value=0")
    headers = {"Authorization": f"Bearer {node.create_token('gateway', 'append', db)}"}
    points = [point(as_int=1, time_unix_nano=TIME_NS + index) for index in range(200)]
    body = request(metric("m", *points), resource={"k": "x" * 10_000})

    status, _, message = export(node, body, headers, db=db)

    assert status == 413 and "append" in message
