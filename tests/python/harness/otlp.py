"""Builds OTLP requests from the official protobuf classes, and sends them."""

import json

from google.protobuf import json_format
from google.rpc.status_pb2 import Status
from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import (
    ExportMetricsServiceRequest,
    ExportMetricsServiceResponse,
)

PATH = "/v1/metrics"
PROTOBUF = "application/x-protobuf"
JSON = {"Content-Type": "application/json"}
TIME_NS = 1_767_225_600_123_456_789
DELTA = 1
CUMULATIVE = 2


def any_value(value):
    if isinstance(value, list):
        return {"array_value": {"values": list(map(any_value, value))}}
    if isinstance(value, dict):
        return {"kvlist_value": {"values": key_values(value)}}
    kinds = {str: "string", bool: "bool", int: "int", float: "double", bytes: "bytes"}
    return {f"{kinds[type(value)]}_value": value}


def key_values(attributes):
    return [{"key": key, "value": any_value(value)} for key, value in (attributes or {}).items()]


def point(attributes=None, **fields):
    return {"attributes": key_values(attributes), "time_unix_nano": TIME_NS, **fields}


def metric(name, *points, kind="gauge", temporality=None):
    options = {"aggregation_temporality": temporality} if temporality else {}
    return {"name": name, kind: {"data_points": points, **options}}


def request(*metrics, resource=None, scope="app"):
    """Encodes a request of one resource. Several can be concatenated."""
    entry = {
        "resource": {"attributes": key_values(resource)},
        "scope_metrics": [{"scope": {"name": scope}, "metrics": metrics}],
    }
    return ExportMetricsServiceRequest(resource_metrics=[entry]).SerializeToString()


def to_json(body, use_integers_for_enums=True, **options):
    """Converts an encoded request to JSON."""
    message = ExportMetricsServiceRequest.FromString(body)
    return json_format.MessageToJson(
        message, use_integers_for_enums=use_integers_for_enums, **options
    )


def export(server, body, headers=None, **parameters):
    """Returns the status, the number of rejected points (None after an error) and the message."""
    headers = {"Content-Type": PROTOBUF, **(headers or {})}
    content_type = headers["Content-Type"].partition(";")[0]
    status, headers, body = server.request(PATH, body, headers, **parameters)
    assert headers["Content-Type"] == content_type
    assert ("Retry-After" in headers) == (status in (429, 503))

    response = ExportMetricsServiceResponse() if status == 200 else Status()
    if content_type == PROTOBUF:
        response.ParseFromString(body)
    else:
        json_format.Parse(body, response)
        assert json.loads(body) == json_format.MessageToDict(response)
    if status != 200:
        return status, None, response.message
    partial = response.partial_success
    return status, partial.rejected_data_points, partial.error_message
