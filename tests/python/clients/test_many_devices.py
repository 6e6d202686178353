"""A node with default settings serves more devices than it can keep connections open for."""

import contextlib
import json
import resource
import socket
import subprocess

import pytest

from harness import BINARY, TIMEOUT_S
from harness.bench import BENCH
from harness.server import Server

pytestmark = [pytest.mark.slow, pytest.mark.serial]

OPEN_FILES = 20_000
INTERVAL_S = 10
REPORTS_PER_DEVICE = 3
# CONNECT with a clean session, no keep-alive and no client id.
CONNECT, CONNACK = b"\x10\x0c\x00\x04MQTT\x04\x02\x00\x00\x00\x00", b"\x20\x02\x00\x00"
PINGREQ, PINGRESP = b"\xc0\x00", b"\xd0\x00"


@pytest.fixture
def node(tmp_path):
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limits[1] < OPEN_FILES:
        pytest.skip(f"needs a hard limit of {OPEN_FILES} open files")
    resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILES, limits[1]))

    limited = tmp_path / "limited"
    limited.write_text(f'#!/bin/sh\nulimit -n {OPEN_FILES} && exec "{BINARY}" "$@"\n')
    limited.chmod(0o755)
    server = Server(tmp_path / "data", "--mqtt-listen", "127.0.0.1:0", binary=limited)
    yield server
    server.kill()
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def exchange(session, packet, expected):
    session.sendall(packet)
    assert session.recv(len(expected)) == expected


def send_reports(node, path, devices):
    """Sends each device's reports on its own connection, without retries. Returns the counts."""
    reports = range(REPORTS_PER_DEVICE * devices)
    path.write_text("".join(f"meter,device_id=m{n % devices} watts=1 {n}\n" for n in reports))
    flags = ["--address", f"127.0.0.1:{node.port}", "--target", "/write?db=default", "--lines", 1]
    flags += ["--connections", devices, "--rate", devices // INTERVAL_S, "--allow-failures"]
    return json.loads(subprocess.check_output([BENCH, "load", path, *map(str, flags)]))


@pytest.mark.parametrize(
    ("http_devices", "mqtt_devices"), [(15_000, 0), (3_000, 0), (3_000, 8_000)]
)
def test_reports_need_no_retry_and_sessions_stay(node, tmp_path, http_devices, mqtt_devices):
    assert node.request("/write", "meter,device_id=first watts=0", db="default")[0] == 204
    address = ("127.0.0.1", node.mqtt_port)

    with contextlib.ExitStack() as cleanup:
        sessions = []
        for _ in range(mqtt_devices):
            sessions.append(cleanup.enter_context(socket.create_connection(address, TIMEOUT_S)))
            exchange(sessions[-1], CONNECT, CONNACK)

        load = send_reports(node, tmp_path / "reports", http_devices)
        for session in sessions:
            exchange(session, PINGREQ, PINGRESP)

    acknowledged = load["requests"] - load["failed_requests"]
    print(f"{acknowledged} of {load['requests']} reports were acknowledged")
    assert acknowledged >= 0.999 * load["requests"]
    assert node.sql("SELECT sum(watts) AS stored FROM meter")[0]["stored"] >= acknowledged
