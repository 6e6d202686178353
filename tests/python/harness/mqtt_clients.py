"""Helpers for the MQTT tests: a paho-mqtt publisher and hand-built packets."""

import queue
import shutil
import socket
import struct
import threading

import paho.mqtt.client as mqtt
import pytest

from harness import TIMEOUT_S, wait_until

V3, V5 = mqtt.MQTTv311, mqtt.MQTTv5

needs_mosquitto = pytest.mark.skipif(
    not (shutil.which("mosquitto") and shutil.which("mosquitto_pub")),
    reason="needs Mosquitto (Debian's packages mosquitto and mosquitto-clients)",
)


class Publisher:
    """A paho-mqtt client that records every acknowledgement and does not reconnect."""

    def __init__(
        self,
        port,
        version=V5,
        password=None,
        ca_file=None,
        will=None,
        keep_alive=60,
        max_inflight=20,
    ):
        self.acks = {}
        self.is_closed = threading.Event()
        connacks = queue.Queue()
        self.client = mqtt.Client(
            mqtt.CallbackAPIVersion.VERSION2, protocol=version, reconnect_on_failure=False
        )
        self.client.on_connect = lambda _c, _u, _flags, code, properties: connacks.put(
            (code.value, properties)
        )
        self.client.on_disconnect = lambda *_: self.is_closed.set()
        self.client.on_publish = lambda _c, _u, mid, code, properties: self.acks.update(
            {mid: (code.value, getattr(properties, "ReasonString", ""))}
        )
        if password:
            self.client.username_pw_set("any", password)
        if will:
            self.client.will_set(*will)
        if ca_file:
            self.client.tls_set(str(ca_file))
        self.client.max_inflight_messages_set(max_inflight)
        self.client.connect("127.0.0.1", port, keep_alive)
        self.client.loop_start()
        self.connack, self.properties = connacks.get(timeout=TIMEOUT_S)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.client.disconnect()
        self.client.loop_stop()

    def break_connection(self):
        """Closes the socket without DISCONNECT."""
        self.client.socket().shutdown(socket.SHUT_RDWR)
        assert self.is_closed.wait(TIMEOUT_S)

    def send(self, messages, qos=1):
        """Queues (topic, payload) pairs and returns their message ids."""
        return [self.client.publish(topic, payload, qos).mid for topic, payload in messages]

    def publish(self, messages, qos=1):
        """Returns (reason code, reason) for each message, or None if it was not acknowledged."""
        ids = self.send(messages, qos)
        wait_until(
            "the messages are acknowledged",
            lambda: self.is_closed.is_set() or all(mid in self.acks for mid in ids),
        )
        return [self.acks.get(mid) for mid in ids]


def text(value):
    return struct.pack(">H", len(value)) + value.encode()


def fixed_header(first_byte, length):
    """Builds the start of a packet whose body has `length` bytes."""
    header = [first_byte]
    while length >= 128:
        header.append(length % 128 | 128)
        length //= 128
    return bytes([*header, length])


def packet(first_byte, body=b""):
    return fixed_header(first_byte, len(body)) + body


def connect_packet(client_id="raw", level=4, keep_alive=60, password=None, will=None):
    properties = b"\0" if level == 5 else b""
    flags = (0xC0 if password else 0) | (0x04 if will else 0)
    header = text("MQTT") + struct.pack(">BBH", level, flags, keep_alive)
    last_will = properties + text(will[0]) + text(will[1]) if will else b""
    login = text("any") + text(password) if password else b""
    return packet(0x10, header + properties + text(client_id) + last_will + login)


def publish_packet(topic, payload, packet_id, qos=1, dup=False):
    """Builds a PUBLISH of MQTT 3.1.1."""
    body = text(topic) + struct.pack(">H", packet_id) + payload.encode()
    return packet(0x30 | dup << 3 | qos << 1, body)


def exchange(port, data, half_close=True):
    """Sends `data` and returns all that the server sends until it closes the connection."""
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as client:
        client.sendall(data)
        if half_close:
            client.shutdown(socket.SHUT_WR)
        return client.makefile("rb").read()
