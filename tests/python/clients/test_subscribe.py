"""Tests `alluvium subscribe` against a real Mosquitto broker."""

import json
import re
import shlex
import subprocess

import pytest

from harness import BINARY, ROOT, TIMEOUT_S, wait_until
from harness.lossy_proxy import lossy_proxy
from harness.mqtt_clients import V3, Publisher, needs_mosquitto
from harness.ports import free_port
from harness.server import Server

pytestmark = needs_mosquitto

GUIDE = ROOT / "docs/guides/mqtt.md"
START = 1_767_225_600


class Process:
    """A background process whose output goes to a file. It can be killed and restarted."""

    def __init__(self, command, log, ready_text):
        self.command, self.log, self.ready_text = command, log, ready_text
        self.start()

    def start(self):
        with self.log.open("w") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log)
        self.wait_for(self.ready_text)

    def wait_for(self, text):
        wait_until(
            f"{self.log} contains {text!r}",
            lambda: text in self.log.read_text() or self.process.poll() is not None,
        )
        assert text in self.log.read_text()

    def kill(self):
        self.process.kill()
        self.process.wait(TIMEOUT_S)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    server = Server(tmp_path_factory.mktemp("subscribe") / "data")
    server.pin_port()
    yield server
    server.kill()


@pytest.fixture
def broker(tmp_path):
    port = free_port()
    config = tmp_path / "mosquitto.conf"
    settings = ["allow_anonymous true", "max_queued_messages 0", "set_tcp_nodelay true"]
    config.write_text("\n".join([f"listener {port} 127.0.0.1", *settings, ""]))
    broker = Process(["mosquitto", "-c", config], tmp_path / "broker.log", " running")
    broker.port = port
    yield broker
    broker.kill()


@pytest.fixture
def subscribe(node, broker, tmp_path):
    """Starts the guide's command, with another table."""
    started = []

    def start(table, *flags, url=node.url):
        command = re.search(r"^alluvium (subscribe .*)", GUIDE.read_text(), re.MULTILINE)[1]
        command = command.replace(":1883", f":{broker.port}").replace("tasmota", table)
        command = [BINARY, *shlex.split(command), "--url", url, *flags]
        started.append(Process(command, tmp_path / "subscriber.log", "subscribed to"))
        return started[-1]

    yield start
    for subscriber in started:
        subscriber.kill()


def readings(numbers):
    return [(f"tele/d{n % 3}/SENSOR", json.dumps({"n": n, "time": START + n})) for n in numbers]


def select(node, sql):
    """Returns the first column of a query, or nothing while its table does not exist."""
    status, _, body = node.request("/sql", sql, db="home", format="json")
    return [next(iter(row.values())) for row in json.loads(body)] if status == 200 else []


def test_messages_are_stored_and_invalid_ones_reported(node, broker, subscribe):
    subscriber = subscribe("plugs")
    payloads = ["1.5", '{"value": ', '{"value": 2.5}', "3.5"]
    with Publisher(broker.port, V3) as publisher:
        publisher.publish([("tele/a=b&c/SENSOR", payload) for payload in payloads])
    sql = "SELECT value FROM plugs WHERE device_id = 'a=b&c' ORDER BY time"
    wait_until("they are stored", lambda: select(node, sql) == [1.5, 2.5, 3.5])
    subscriber.wait_for("rejected a message on 'tele/+/SENSOR'")
    assert "a=b&c" not in subscriber.log.read_text()
    assert select(node, "SELECT count(*) FROM system.rejected_lines") == [1]
    subscriber.process.terminate()
    assert subscriber.process.wait(TIMEOUT_S) == 0


def test_output_quotes_no_value_of_a_rejected_message(broker, subscribe):
    subscriber = subscribe("quiet")
    with Publisher(broker.port, V3) as publisher:
        publisher.publish([("tele/a/SENSOR", json.dumps({"time": "it's marked", "v": 1}))])
    subscriber.wait_for("invalid time")
    assert "marked" not in subscriber.log.read_text()


def test_template_that_misses_the_device_tag_is_reported(node, broker, subscribe):
    node.request("/api/v3/write_lp", "cars,vin=A value=0", db="home")
    node.sql("ALTER TABLE cars SET device_tag = 'vin'", db="home")
    subscriber = subscribe("cars")
    with Publisher(broker.port, V3) as publisher:
        publisher.publish([("tele/B/SENSOR", "1")])
    subscriber.wait_for("{vin} in a topic template")
    assert select(node, "SELECT value FROM cars WHERE device_id = 'B'") == [1]


def test_lost_response_stores_a_message_without_a_time_once(node, broker, subscribe):
    failures = [429, 502, 504]
    with lossy_proxy(node, failures) as url, Publisher(broker.port, V3) as publisher:
        subscribe("proxied", url=url)
        sql = "SELECT value FROM proxied ORDER BY time"
        # The equal messages are sent as equal bodies, and are still two readings.
        for count, value in enumerate(["1", "1", "2"], start=1):
            publisher.publish([("tele/a/SENSOR", value)])
            wait_until("it is stored", lambda count=count: len(select(node, sql)) >= count)
        assert (select(node, sql), failures) == ([1, 1, 2], [])


def test_retained_message_is_not_stored_again_after_a_restart(node, broker, subscribe):
    def wait_until_caught_up(n):
        publisher.publish(readings([n]))
        wait_until("it is stored", lambda: select(node, "SELECT max(n) FROM rain") == [n])

    def stop():
        # A message that the broker has not seen acknowledged would be delivered again.
        wait_until_caught_up(next(numbers))
        subscriber.kill()

    numbers = iter(range(100))
    subscriber = subscribe("rain")
    with Publisher(broker.port, V3) as publisher:
        publisher.client.publish("tele/gauge/SENSOR", '{"mm": 2}', qos=1, retain=True)
        wait_until_caught_up(next(numbers))
        for _ in range(2):
            stop()
            subscriber.start()
            subscriber.wait_for("skipped a retained message")
        stop()
        assert select(node, "SELECT sum(mm) FROM rain") == [2]

        subscribe("rain", "--retained")
        wait_until("it is stored", lambda: select(node, "SELECT sum(mm) FROM rain") == [4])


def test_rejections_are_printed_at_a_limited_rate(node, broker, subscribe):
    subscriber = subscribe("noisy")
    with Publisher(broker.port, V3) as publisher:
        publisher.publish([(f"tele/x{n}/SENSOR", '{"v": ') for n in range(60)])
    sql = "SELECT count(*) >= 60 FROM system.rejected_lines"
    wait_until("all are rejected", lambda: select(node, sql) == [True])
    assert 10 <= subscriber.log.read_text().count("rejected a message") <= 30


@pytest.mark.parametrize("victim", ["subscriber", "server"])
def test_kill_loses_no_message(node, broker, subscribe, victim):
    subscriber = subscribe(victim)
    sql = f"SELECT n FROM {victim} ORDER BY n"
    with Publisher(broker.port, V3) as publisher:
        publisher.send(readings(range(600)))
        wait_until("some are stored", lambda: select(node, sql))
        (subscriber if victim == "subscriber" else node).kill()
        assert None not in publisher.publish(readings(range(600, 700)))
    if victim == "server":
        # The subscriber now holds messages that it must not have acknowledged.
        subscriber.wait_for("write failed")
        subscriber.kill()
        node.start()
    subscriber.start()
    wait_until("all are stored", lambda: select(node, sql) == list(range(700)))


@pytest.mark.slow
def test_subscriber_outlasts_restarts_of_the_broker_and_the_server(node, broker, subscribe):
    subscriber = subscribe("restarts")
    broker.kill()
    node.kill()
    broker.start()
    wait_until("it resubscribes", lambda: subscriber.log.read_text().count("subscribed to") == 2)
    with Publisher(broker.port, V3) as publisher:
        publisher.publish(readings(range(50)))
    subscriber.wait_for("write failed")
    node.start()
    wait_until("all are stored", lambda: select(node, "SELECT count(*) FROM restarts") == [50])


@pytest.mark.slow
def test_wrong_token_leaves_the_messages_with_the_broker(node, broker, subscribe, tmp_path):
    token = "admin-token-of-the-subscribe-tests"
    secured = Server(tmp_path / "data", "--admin-token", token)
    try:
        subscriber = subscribe("secured")
        subscriber.kill()
        subscriber.command[subscriber.command.index("--url") + 1] = secured.url
        subscriber.start()
        with Publisher(broker.port, V3) as publisher:
            publisher.publish(readings(range(5)))
        assert subscriber.process.wait(TIMEOUT_S) == 1
        assert "--token" in subscriber.log.read_text()
    finally:
        secured.kill()
    subscribe("secured")
    wait_until("all are stored", lambda: select(node, "SELECT count(*) FROM secured") == [5])


def test_options_of_the_template_apply(node, broker, subscribe):
    options = "tags=id&time_key=at&time_format=%d.%m.%Y %H:%M&time_zone=Europe/Vienna&records=rows"
    subscribe("unused", "--topic", f"radio=home.radio?{options}")
    rows = [{"id": 1, "c": "21.5"}, {"id": 2, "c": -18}]
    with Publisher(broker.port, V3) as publisher:
        publisher.publish([("radio", json.dumps({"at": "1.3.2026 13:00", "rows": rows}))])
    sql = "SELECT c FROM radio WHERE time = '2026-03-01T12:00:00Z' ORDER BY id"
    wait_until("they are stored", lambda: select(node, sql) == [21.5, -18])


def test_duplicates_are_kept_within_a_message_and_merge_across_messages(node, broker, subscribe):
    subscriber = subscribe("beats")
    rows = [[{"time": START + n // 2, "n": n}] for n in range(200)]
    rows.append([{"time": START + 100, "n": n} for n in (200, 201)])
    with Publisher(broker.port, V3) as publisher:
        publisher.publish([("tele/a/SENSOR", json.dumps(message)) for message in rows])

    subscriber.wait_for("duplicate row, kept")
    assert select(node, "SELECT n FROM beats ORDER BY time") == [*range(1, 200, 2), 200, 201]


def test_table_without_tags_is_created_with_a_warning(node, broker, subscribe):
    subscriber = subscribe("unused", "--topic", "vans=home.vans")
    with Publisher(broker.port, V3) as publisher:
        publisher.publish([("vans", json.dumps({"time": START, "vin": "A"}))])

    subscriber.wait_for("warning: missing tags: the table 'vans'")
    assert select(node, "SELECT vin FROM vans") == ["A"]


def test_template_reads_line_protocol(node, broker, subscribe):
    subscriber = subscribe("unused", "--topic", "telegraf/{host}/#=home?format=lp")
    lines = ["cpu idle=1", "cpu,host=nas idle=2", "cpu,host=pi idle=3\ncpu idle=4\n"]
    with Publisher(broker.port, V3) as publisher:
        publisher.publish([("telegraf/pi/cpu", line) for line in lines])

    sql = "SELECT idle FROM cpu WHERE host = 'pi' ORDER BY time"
    wait_until("they are stored", lambda: select(node, sql) == [1, 3, 4])
    subscriber.wait_for("conflicting tag")
