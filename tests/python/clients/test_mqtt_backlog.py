"""Tests that the MQTT port slows a device down to its quota, and stores its whole backlog."""

import json
import socket
import subprocess
import time

import pytest

from harness import TIMEOUT_S, wait_until
from harness.issuer import Signer
from harness.mqtt_clients import (
    V3,
    V5,
    Publisher,
    connect_packet,
    needs_mosquitto,
    packet,
    publish_packet,
)
from harness.protocol_node import Node

TOPIC = "alluvium/fleet/watch/w1"
START = 1_767_225_600
PINGREQ, PINGRESP = packet(0xC0), packet(0xD0)


class Fleet(Node):
    """A node with an issuer, and the token of its device w1."""

    def __init__(self, directory):
        super().__init__(directory / "data", "--mqtt-listen", "127.0.0.1:0", is_empty=True)
        signer = Signer(directory / "key.pub", "vendor", "fleet")
        self.write("fleet", f'watch,device_id=other n=0,note="" {START}')
        self.write("fleet", f'status,device_id=other state="" {START}')
        flags = ["--db", "fleet", "--tables", "watch,status", "--public-key", signer.public_path]
        self.cli("issuer", "create", "vendor", *flags, "--requests-per-second", 20)
        self.token = signer.sign("w1")

    def set_quota(self, requests_per_second):
        self.cli("issuer", "alter", "vendor", "--requests-per-second", requests_per_second)

    def stored(self):
        rows = self.sql("SELECT n FROM watch WHERE device_id = 'w1' ORDER BY time", "fleet")
        return [row["n"] for row in rows]

    def wait_for(self, count):
        wait_until("the backlog is stored", lambda: len(self.stored()) >= count)
        assert self.stored() == list(range(count))

    def send_raw(self, data):
        client = socket.create_connection(("127.0.0.1", self.mqtt_port), TIMEOUT_S)
        client.sendall(connect_packet(password=self.token) + data)
        return client


@pytest.fixture
def fleet(tmp_path):
    node = Fleet(tmp_path)
    yield node
    node.kill()
    assert "panicked" not in "".join(node.output)


def backlog(count, note_bytes=0):
    return [(TOPIC, json.dumps({"n": n, "note": "x" * note_bytes})) for n in range(count)]


def raw_backlog(count, note_bytes=0):
    messages = enumerate(backlog(count, note_bytes), start=1)
    return b"".join(publish_packet(topic, payload, n) for n, (topic, payload) in messages)


@pytest.mark.slow
@pytest.mark.parametrize(
    "version, qos, note_bytes",
    [(V3, 1, 0), (V5, 1, 0), (V3, 2, 0), (V3, 0, 0), (V3, 1, 40_000), (V5, 0, 40_000)],
)
def test_backlog_outlasts_three_keep_alives(fleet, version, qos, note_bytes):
    """With the notes, the client's pings are beyond the read-ahead buffer."""
    options = {"keep_alive": 4, "max_inflight": 0}
    with Publisher(fleet.mqtt_port, version, fleet.token, **options) as device:
        started = time.monotonic()
        device.send(backlog(300, note_bytes), qos)
        wait_until("it ends", lambda: device.is_closed.is_set() or len(fleet.stored()) == 300)

        assert not device.is_closed.is_set()
        assert time.monotonic() - started > 3 * 4
        wait_until("all are acknowledged", lambda: len(device.acks) == 300)
    fleet.wait_for(300)


@needs_mosquitto
@pytest.mark.slow
@pytest.mark.parametrize(
    "version, qos, note_bytes", [("mqttv5", 1, 0), ("mqttv311", 0, 0), ("mqttv311", 0, 6_000)]
)
def test_backlog_of_mosquitto_pub_is_stored(fleet, version, qos, note_bytes):
    """With QoS 0, the client exits long before its messages are stored."""
    flags = ["-h", "127.0.0.1", "-p", fleet.mqtt_port, "-u", "w1", "-P", fleet.token]
    flags += ["-V", version, "-q", qos, "-k", 5, "-t", TOPIC, "-l"]
    lines = "".join(f"{payload}\n" for _, payload in backlog(340, note_bytes))
    command = ["mosquitto_pub", *map(str, flags)]
    subprocess.run(command, input=lines, text=True, check=True, timeout=TIMEOUT_S)
    fleet.wait_for(340)


def test_ping_overtakes_a_backlog_and_is_answered_once(fleet):
    with fleet.send_raw(raw_backlog(80) + PINGREQ) as client:
        client.shutdown(socket.SHUT_WR)
        responses = client.makefile("rb").read()[4:]

    acks = [packet(0x40, bytes([0, n])) for n in range(1, 81)]
    assert responses.replace(PINGRESP, b"", 1) == b"".join(acks)
    assert responses.index(PINGRESP) < responses.index(acks[40])


def test_backlog_is_stored_after_the_connection_is_reset(fleet):
    with fleet.send_raw(raw_backlog(80)):
        # Closing with unread acknowledgements sends a reset.
        wait_until("some are stored", fleet.stored)
    fleet.wait_for(80)


@pytest.mark.parametrize("note_bytes", [0, 1_000])
def test_shutdown_stores_the_backlog_without_waiting_for_the_quota(fleet, note_bytes):
    fleet.set_quota(2)
    with fleet.send_raw(raw_backlog(300, note_bytes)) as client:
        wait_until("it is slowed down", lambda: len(fleet.stored()) >= 3)
        assert fleet.stop() == 0
        assert len(client.makefile("rb").read()) == 4 + 300 * 4

    assert "drain timeout" not in "".join(fleet.output)
    fleet.start()
    fleet.wait_for(300)


def test_raised_quota_applies_to_a_waiting_message(fleet):
    fleet.cli("issuer", "alter", "vendor", "--bytes-per-second", 10)
    with fleet.send_raw(raw_backlog(3, 10_000)):
        wait_until("one has overdrawn the quota", fleet.stored)
        fleet.cli("issuer", "alter", "vendor", "--bytes-per-second", "1MB")
        fleet.wait_for(3)


def test_will_after_a_backlog_precedes_the_next_connection(fleet):
    def states():
        rows = fleet.sql("SELECT state FROM status WHERE device_id = 'w1' ORDER BY time", "fleet")
        return [row["state"] for row in rows]

    topic = "alluvium/fleet/status/w1"
    will = (topic, '{"state": "off"}')
    with Publisher(fleet.mqtt_port, V3, fleet.token, will=will, max_inflight=0) as old:
        old.send(backlog(100))
        wait_until("it is slowed down", lambda: len(old.acks) > 25)
        old.break_connection()
    with Publisher(fleet.mqtt_port, V3, fleet.token) as new:
        new.publish([(topic, '{"state": "on"}')])

    fleet.wait_for(100)
    wait_until("the will is stored", lambda: len(states()) == 2)
    assert states() == ["off", "on"]
