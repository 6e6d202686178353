"""Tests the MQTT port with mosquitto_pub, paho-mqtt, the simulator and hand-built packets."""

import contextlib
import json
import queue
import re
import subprocess

import pytest
from paho.mqtt.client import MQTTv31

from harness import ROOT, TIMEOUT_S, wait_until
from harness.dev_cluster import DevCluster
from harness.mqtt_clients import (
    V3,
    V5,
    Publisher,
    connect_packet,
    exchange,
    needs_mosquitto,
    packet,
    publish_packet,
)
from harness.server import Server

TLS = ROOT / "server/tests/tls"
LISTEN = ["--shards", 2, "--mqtt-listen", "127.0.0.1:0"]
CONNACK = b"\x20\x02\x00\x00"
STORED = (0, "")
START = 1_767_225_600


@contextlib.contextmanager
def running(directory, *flags):
    server = Server(directory / "data", *LISTEN, *flags)
    try:
        yield server
    finally:
        server.kill()
    assert "panicked" not in "".join(server.output)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    templates = ["tele/{device_id}/SENSOR=home.tasmota", "{room}/+/state/#=home.switch"]
    templates.append("tele/{device_id}/LWT=home.status")
    flags = [f"--mqtt-topic={template}" for template in templates]
    with running(tmp_path_factory.mktemp("mqtt"), *flags) as server:
        yield server


def column(server, sql, db="home"):
    return [next(iter(row.values())) for row in server.sql(sql, db=db)]


def metric(server, name):
    metrics = server.request("/metrics")[2].decode()
    return int(re.search(rf"^alluvium_{name} (\d+)", metrics, re.MULTILINE)[1])


def rejections(server, pattern):
    sql = f"SELECT error_message FROM system.rejected_lines WHERE request_id LIKE '{pattern}'"
    return column(server, sql, db="default")


@needs_mosquitto
@pytest.mark.parametrize("version", ["mqttv31", "mqttv311", "mqttv5"])
def test_mosquitto_pub_writes_with_every_qos(node, version):
    for qos in range(3):
        lines = "".join(f"{version},device_id=q{qos} v={n}i {START + n}\n" for n in range(50))
        flags = ["-h", "127.0.0.1", "-p", str(node.mqtt_port), "-V", version, "-q", str(qos)]
        command = ["mosquitto_pub", *flags, "-t", "alluvium/home", "-s"]
        subprocess.run(command, input=lines, text=True, check=True, timeout=TIMEOUT_S)
    sql = f"SELECT sum(v) FROM {version} WHERE time < '2026-01-02' GROUP BY device_id"
    wait_until("QoS 0 is stored too", lambda: column(node, sql) == [sum(range(50))] * 3)


def test_topics_select_the_table_and_the_tags(node):
    messages = [
        ("alluvium/home/meter/m1", '{\n"watts": 1.5,\n"time": "2026-01-01T00:00:00Z"\n}'),
        ("alluvium/home/meter/m2", '[{"watts": 2.5}, {"watts": 3.5}]'),
        ("tele/plug 1/SENSOR", '{"ENERGY": {"Power": 41.5}}'),
        ("hall/lamp/state/1", "ON"),
    ]
    with Publisher(node.mqtt_port) as publisher:
        assert publisher.publish(messages, qos=2) == [STORED] * 4
    rows = node.sql("SELECT device_id, watts FROM meter ORDER BY time", db="home")
    assert [tuple(row.values()) for row in rows] == [("m1", 1.5), ("m2", 2.5), ("m2", 3.5)]
    rows = node.sql('SELECT device_id, "ENERGY_Power" AS w FROM tasmota', db="home")
    assert rows == [{"device_id": "plug 1", "w": 41.5}]
    rows = node.sql("SELECT room, value FROM switch", db="home")
    assert rows == [{"room": "hall", "value": "ON"}]


def test_pipelined_messages_keep_their_order_around_invalid_ones(node):
    payloads = ['{"n": "' if n % 40 == 7 else json.dumps({"n": n}) for n in range(120)]
    topic = "alluvium/home/ordered/d"
    packets = [publish_packet(topic, payload, n + 1) for n, payload in enumerate(payloads)]
    acks = [packet(0x40, bytes([0, n + 1])) for n in range(120)]
    received = exchange(node.mqtt_port, connect_packet() + b"".join(packets))
    assert received == CONNACK + b"".join(acks)
    expected = [n for n in range(120) if n % 40 != 7]
    assert column(node, "SELECT n FROM ordered ORDER BY time") == expected
    assert len(rejections(node, f"%{topic}")) == 3


@pytest.mark.parametrize(
    "topic, payload",
    [
        ("alluvium/home/aligned/d", '[{"n": 0}, {"n": 1}]'),
        ("alluvium/home", "lines n=0\nlines n=1"),
    ],
)
def test_each_pipelined_message_arrives_at_a_whole_microsecond(node, topic, payload):
    packets = [publish_packet(topic, payload, n + 1) for n in range(100)]
    for _ in range(2):
        exchange(node.mqtt_port, connect_packet() + b"".join(packets))
    table = "aligned" if "aligned" in topic else "lines"
    assert column(node, f"SELECT time::bigint % 1000 - n FROM {table}") == [0] * 400


@pytest.mark.parametrize("version, codes", [(V3, [0, 0, 0, 0]), (V5, [0x99, 0x99, 0x90, 0])])
def test_invalid_messages_are_acknowledged_and_recorded(node, version, codes):
    db = f"invalid{int(version)}"
    before = metric(node, "mqtt_rejected_messages_total")
    messages = [
        (f"alluvium/{db}", "m v=1 1\nm v=\nm v=2 2"),
        (f"alluvium/{db}/m/d", "[" * 10_000),
        (f"unmapped/{db}", "1"),
        (f"alluvium/{db}", "m v=3 3"),
    ]
    with Publisher(node.mqtt_port, version) as publisher:
        acks = publisher.publish(messages)
    assert [code for code, _ in acks] == codes
    assert ("record 2" in acks[0][1]) == (version == V5)
    assert column(node, "SELECT v FROM m ORDER BY time", db=db) == [1, 2, 3]
    assert len(rejections(node, f"mqtt %{db}%")) == 3
    assert metric(node, "mqtt_rejected_messages_total") == before + 3


def test_qos_2_message_is_stored_once_until_it_is_released(node):
    def message(dup):
        return publish_packet("alluvium/home", "once v=1", 7, qos=2, dup=dup)

    login = connect_packet("once")
    received, release, complete = (packet(kind, b"\0\x07") for kind in (0x50, 0x62, 0x70))
    assert exchange(node.mqtt_port, login + message(False) * 2) == CONNACK + received * 2
    response = exchange(node.mqtt_port, login + message(True) + release)
    assert response == CONNACK + received + complete
    assert column(node, "SELECT count(*) FROM once") == [1]
    exchange(node.mqtt_port, login + message(True))
    assert column(node, "SELECT count(*) FROM once") == [2]


@pytest.mark.parametrize("version", [MQTTv31, V3, V5])
def test_subscription_is_granted_and_delivers_nothing(node, version):
    events = queue.Queue()
    with Publisher(node.mqtt_port, version) as publisher:
        client = publisher.client
        client.on_subscribe = client.on_unsubscribe = lambda _c, _u, _mid, codes, _p: events.put(
            [code.value for code in codes]
        )
        client.on_message = lambda _c, _u, message: events.put(message.topic)
        client.subscribe([("cmnd/plug/#", 0), ("tele/+/SENSOR", 1), ("#", 2)])
        assert events.get(timeout=TIMEOUT_S) == [0, 1, 2]
        assert publisher.publish([("alluvium/home", "subscribed v=1")]) == [STORED]
        client.unsubscribe("#")
        assert events.get(timeout=TIMEOUT_S) == ([0] if version == V5 else [])


def test_mqtt_5_client_gets_a_receive_maximum_and_no_shared_subscription(node):
    codes = queue.Queue()
    with Publisher(node.mqtt_port) as publisher:
        assert publisher.properties.ReceiveMaximum == 32
        assert publisher.properties.SharedSubscriptionAvailable == 0
        publisher.client.on_subscribe = lambda _c, _u, _mid, granted, _p: codes.put(granted)
        publisher.client.subscribe([("$share/g/cmnd/#", 0), ("cmnd/#", 0)])
        assert [code.value for code in codes.get(timeout=TIMEOUT_S)] == [0x9E, 0]


def states(server, device):
    return column(server, f"SELECT value FROM status WHERE device_id = '{device}' ORDER BY time")


@pytest.mark.parametrize("version", [MQTTv31, V3, V5])
def test_will_follows_the_last_message_of_a_broken_connection(node, version):
    device = f"broken{int(version)}"
    topic = f"tele/{device}/LWT"
    with Publisher(node.mqtt_port, version, will=(topic, "Offline")) as publisher:
        assert publisher.publish([(topic, "Online")] * 30) == [STORED] * 30
        publisher.break_connection()
    wait_until("the will is stored", lambda: len(states(node, device)) == 31)
    assert states(node, device) == ["Online"] * 30 + ["Offline"]


def test_message_of_a_new_connection_supersedes_a_late_will(node):
    topic = "tele/rebooted/LWT"
    with Publisher(node.mqtt_port, will=(topic, "Offline")) as old:
        old.publish([(topic, "Online")])
        with Publisher(node.mqtt_port, will=(topic, "Offline")) as new:
            new.publish([(topic, "Online")])
            old.break_connection()
            wait_until("the will is stored", lambda: len(states(node, "rebooted")) == 3)
    assert states(node, "rebooted") == ["Online", "Offline", "Online"]


def test_only_a_normal_disconnect_revokes_the_will(tmp_path):
    endings = {
        "normal3": (4, packet(0xE0)),
        "normal5": (5, packet(0xE0, b"\0")),
        "requested": (5, packet(0xE0, b"\x04")),
        "failed": (5, packet(0xE0, b"\x80")),
        "garbage": (4, b"\0\0"),
        "closed": (4, b""),
    }
    with running(tmp_path, "--mqtt-max-packet-bytes", "1KiB") as server:
        for name, (level, ending) in endings.items():
            will = ("alluvium/default", f"wills,device_id={name} v=1")
            exchange(server.mqtt_port, connect_packet(level=level, will=will) + ending)
        too_large = connect_packet(level=5, will=("alluvium/default", "x" * 2_000))
        assert b"will too large" in exchange(server.mqtt_port, too_large)
        exchange(server.mqtt_port, connect_packet("lost", will=("unmapped", "Offline")))
        wait_until("it is rejected", lambda: rejections(server, "mqtt client=lost topic=unmapped"))
        wait_until("all are stored", lambda: metric(server, "mqtt_connections") == 0)

        with Publisher(server.mqtt_port, will=("alluvium/default", "wills,device_id=open v=1")):
            assert server.stop() == 0
        server.start()
        stored = column(server, "SELECT device_id FROM wills ORDER BY 1", db="default")
        assert stored == ["closed", "failed", "garbage", "requested"]


def test_rejections_are_logged_at_a_limited_rate(tmp_path):
    with running(tmp_path) as server:
        with Publisher(server.mqtt_port, V3) as publisher:
            publisher.publish([("un/mapped", "1")] * 200)
        for _ in range(50):
            exchange(server.mqtt_port, connect_packet(level=9))
        assert server.stop() == 0
    messages = [line for line in server.output if "MQTT message rejected" in line]
    assert 10 <= len(messages) <= 30 and "unknown topic" in messages[0]
    assert 10 <= "".join(server.output).count("MQTT connection rejected") <= 30


def test_bad_packet_closes_the_connection_with_a_reason(node):
    port = node.mqtt_port
    assert exchange(port, b"GET / HTTP/1.1\r\n\r\n", half_close=False) == b""
    assert exchange(port, connect_packet(level=9), half_close=False) == b"\x20\x02\x00\x01"
    for data, reason in [
        (b"\x30\xff\xff\xff\xff\x01", 0x81),
        (packet(0x32, b"\0\x09short"), 0x81),
        (connect_packet(level=5), 0x82),
        (b"\x30\xff\xff\xff\x7f", 0x95),
    ]:
        received = exchange(port, connect_packet("broken", level=5) + data, half_close=False)
        disconnect = received[2 + received[1] :]
        length_bytes = 2 if disconnect[1] & 0x80 else 1
        assert (disconnect[0], disconnect[1 + length_bytes]) == (0xE0, reason), data
    assert len(rejections(node, "mqtt client=broken %")) == 4
    valid = publish_packet("alluvium/home", "before_garbage v=1", 1)
    received = exchange(port, connect_packet() + valid + b"\0\0", half_close=False)
    assert received == CONNACK + packet(0x40, b"\0\x01")


@pytest.mark.slow
@pytest.mark.serial
def test_silent_client_is_disconnected_after_its_keep_alive(node):
    topic = "tele/silent/LWT"
    data = connect_packet(keep_alive=1, will=(topic, "Offline")) + publish_packet(topic, "On", 1)
    assert exchange(node.mqtt_port, data, half_close=False) == CONNACK + packet(0x40, b"\0\x01")
    wait_until("the will is stored", lambda: states(node, "silent") == ["On", "Offline"])
    sql = (
        "SELECT max(time) < min(time) + INTERVAL '1 second' FROM status WHERE device_id = 'silent'"
    )
    assert column(node, sql) == [True]


def test_simulator_verifies_what_it_published(node):
    flags = ["--db", "fleet", "--points", 500, "--batch", 20, "--connections", 4, "--verify"]
    result = node.run("simulate", "--url", f"mqtt://127.0.0.1:{node.mqtt_port}", *flags)
    assert result.returncode == 0, result.stderr
    assert "acknowledged 500 " in result.stdout and "lost 0 " in result.stdout
    sql = "SELECT count(*) FROM phone UNION ALL SELECT count(*) FROM watch"
    assert sum(column(node, sql, db="fleet")) == 500


def test_simulator_splits_batches_that_exceed_the_packet_limit(tmp_path):
    with running(tmp_path, "--mqtt-max-packet-bytes", "8KiB") as server:
        url = f"mqtt://127.0.0.1:{server.mqtt_port}"
        result = server.run("simulate", "--url", url, "--points", 300, "--verify")
        assert result.returncode == 0, result.stderr
        assert "acknowledged 300 " in result.stdout and "lost 0 " in result.stdout


def test_token_is_the_password_and_tls_is_required(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "harness.server.READY_PATTERN", re.compile(r"ready.*?(https://\S+:([0-9]+))")
    )
    admin, ca_file = "admin-token-of-the-mqtt-tests", TLS / "authority.pem"
    flags = ["--tls-cert", TLS / "node.pem", "--tls-key", TLS / "node.key", "--admin-token", admin]
    with running(tmp_path, *flags) as server:

        def run(*command):
            connection = ["--url", server.url, "--token", admin, "--ca-file", ca_file]
            result = server.run(*command, *connection)
            assert result.returncode == 0, result.stderr
            return result.stdout.strip()

        def connect(version, password, will=None):
            return Publisher(server.mqtt_port, version, password, ca_file, will)

        run("sql", "CREATE DATABASE home")
        token = run("token", "create", "device", "--permissions", "write", "--db", "home")
        allowed, forbidden = [("alluvium/home", "m v=1")], [("alluvium/other", "m v=1")]
        assert not exchange(server.mqtt_port, connect_packet()).startswith(b"\x20")
        for version, password in [(V3, None), (V5, "wrong")]:
            with connect(version, password) as publisher:
                assert publisher.connack == 0x86
        with connect(V3, token, will=forbidden[0]) as publisher:
            assert publisher.publish(allowed) == [STORED]
            assert publisher.publish(forbidden) == [None]
        with connect(V5, token, will=allowed[0]) as publisher:
            assert [code for code, _ in publisher.publish(forbidden + allowed)] == [0x87, 0]
            run("token", "revoke", "device")
            assert publisher.is_closed.wait(TIMEOUT_S)
        count = run("sql", "--db", "home", "--format", "csv", "SELECT count(*) AS n FROM m")
        assert count == "n\n2"
        assert "other" not in run("sql", "SHOW DATABASES")


def test_port_stays_on_loopback_without_a_token(node, tmp_path):
    flags = ["--listen", "127.0.0.1:0", "--mqtt-listen", "0.0.0.0:0"]
    result = node.run("serve", "--data-dir", tmp_path / "data", *flags)
    assert result.returncode == 2 and "without an access token" in result.stderr


def test_overload_delays_messages_and_limits_apply(tmp_path):
    flags = ["--max-in-flight-bytes", "1KiB", "--mqtt-max-connections", 3]
    with running(tmp_path, *flags) as server, contextlib.ExitStack() as stack:
        publishers = [stack.enter_context(Publisher(server.mqtt_port)) for _ in range(4)]
        assert [publisher.connack for publisher in publishers] == [0, 0, 0, 0x89]
        assert metric(server, "mqtt_connections") == 3
        for d, publisher in enumerate(publishers[:3]):
            note = "x" * (50_000 if d == 0 else 1_000)
            lines = [f'm,device_id=d{d} note="{note}" {START + n}' for n in range(20)]
            publisher.send([("alluvium/home", line) for line in lines])
        for publisher in publishers[:3]:
            wait_until("all messages are acknowledged", lambda: len(publisher.acks) == 20)
            assert set(publisher.acks.values()) == {STORED}
        assert column(server, "SELECT count(*) FROM m") == [60]
        assert metric(server, "ingest_overloaded_requests_total") > 0
        assert server.stop() == 0
        assert "drain timeout" not in "".join(server.output)


def test_kill_loses_no_acknowledged_message(tmp_path):
    with running(tmp_path) as server, contextlib.ExitStack() as stack:
        publishers = [stack.enter_context(Publisher(server.mqtt_port, V3)) for _ in range(2)]
        sent = [{}, {}]
        while sum(len(publisher.acks) for publisher in publishers) < 400:
            for d, publisher in enumerate(publishers):
                numbers = range(len(sent[d]), len(sent[d]) + 100)
                lines = [f"m,device_id=d{d} n={n}i {START + n}" for n in numbers]
                sent[d].update(
                    zip(publisher.send(("alluvium/home", x) for x in lines), numbers, strict=True)
                )
            # Keep messages in flight, without running out of message ids.
            wait_until("it catches up", lambda: len(sent[1]) - len(publishers[1].acks) <= 200)
        server.kill()
        assert all(publisher.is_closed.wait(TIMEOUT_S) for publisher in publishers)
        server.start()
        for d, publisher in enumerate(publishers):
            stored = set(column(server, f"SELECT n FROM m WHERE device_id = 'd{d}'"))
            assert {sent[d][mid] for mid in publisher.acks} <= stored <= set(sent[d].values())


@pytest.mark.slow
@pytest.mark.serial
def test_ingest_node_of_a_cluster_accepts_messages(tmp_path):
    (tmp_path / "c").mkdir()
    (tmp_path / "c/alluvium.toml").write_text('mqtt_listen = "127.0.0.1:0"\n')
    cluster = DevCluster(tmp_path / "c", "--ingest", 1, "--storage", 3, "--query", 1)
    try:
        cluster.request_until(lambda r: r[0] == 204, "ingest-1", "/write?db=default", "m v=0 1")
        address = json.loads((tmp_path / "c/ingest-1/node.json").read_text())["mqtt"]
        messages = [(f"alluvium/default/m/d{n}", json.dumps({"v": n})) for n in range(50)]
        with Publisher(int(address.rpartition(":")[2])) as publisher:
            assert publisher.publish(messages) == [STORED] * 50
        assert cluster.count() == 51
    finally:
        cluster.terminate()
