"""Encodes the messages of Prometheus remote write 1.0, with only the standard library."""

import struct

PATH = "/api/v1/prom/write"
HEADERS = {"Content-Type": "application/x-protobuf", "Content-Encoding": "snappy"}


def varint(value):
    value %= 2**64
    return bytes([value]) if value < 0x80 else bytes([value & 0x7F | 0x80]) + varint(value >> 7)


def field(number, payload):
    """Encodes a field that holds a string or a message."""
    payload = payload.encode() if isinstance(payload, str) else payload
    return varint(number << 3 | 2) + varint(len(payload)) + payload


def label(name, value):
    return field(1, field(1, name) + field(2, value))


def sample(time_ms, value):
    return field(2, b"\x09" + struct.pack("<d", value) + b"\x10" + varint(time_ms))


def series(name, labels, *parts):
    """Encodes a `WriteRequest` of one series. Several can be concatenated."""
    pairs = sorted({"__name__": name, **labels}.items())
    return field(1, b"".join([*(label(*pair) for pair in pairs), *parts]))
