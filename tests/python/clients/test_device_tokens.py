"""Tests device tokens, the permission append, expiry, quotas, CORS and the audit log."""

import concurrent.futures
import contextlib
import gzip
import hmac
import http.client
import itertools
import json
import re
import subprocess
import threading
import time
import urllib.parse

import jwt
import psycopg
import pyarrow
import pyarrow.flight
import pytest

from harness import TIMEOUT_S, wait_until
from harness.issuer import Signer
from harness.mqtt_clients import V3, V5, Publisher, connect_packet, exchange, publish_packet
from harness.protocol_node import ADMIN, ENDLESS_SQL, Node, failure
from harness.server import Server

APP = "https://app.example.com"
JSON, ARROW = "/api/v1/write/json", "/api/v1/write/arrow"
NOT_AUTHORIZED = 0x87
T0 = 1_767_225_600
NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    flags = ["--mqtt-listen", "127.0.0.1:0", "--cors-origins", APP]
    node = Node(tmp_path_factory.mktemp("node") / "data", *flags)
    yield node
    code, output = node.stop(), "".join(node.output)
    assert code == 0 and "panicked" not in output, output


class Fleet:
    """A new database with the tables `watch` and `billing`, and an issuer for the first."""

    def __init__(self, node, directory):
        self.node = node
        self.db = f"fleet{next(NUMBERS)}"
        self.signer = Signer(directory / "key.pub", self.db, self.db)
        self.sign = self.signer.sign
        node.write(self.db, f"watch,device_id=victim hr=60,steps=1i {T0}")
        node.write(self.db, f"billing,device_id=w1 eur=5 {T0}")
        self.create_issuer()

    def create_issuer(self):
        key = ["--public-key", self.signer.public_path]
        self.issuer("create", "--db", self.db, "--tables", "watch,planned", *key)

    def issuer(self, command, *arguments):
        return self.node.cli("issuer", command, self.db, *arguments)

    def request(self, token, path, body=None, headers=None, **parameters):
        headers = {"Authorization": f"Bearer {token}", **(headers or {})}
        return self.node.request(path, body, headers, **{"db": self.db, **parameters})

    def write(self, token, body="watch,device_id=w1 hr=1", path="/write", **options):
        """Returns the status and the message of the response."""
        table = {"table": "watch"} if path in (JSON, ARROW) else {}
        status, _, text = self.request(token, path, body, **table | options)
        return status, json.loads(text)["message"] if text else ""

    def read(self, token, device="w1", table="watch", **parameters):
        path = f"/api/v1/devices/{urllib.parse.quote(device, safe='')}/{table}"
        status, _, body = self.request(token, path, **parameters)
        return status, json.loads(body)

    def sql(self, sql):
        return [tuple(row.values()) for row in self.node.sql(sql, self.db)]

    def rows(self):
        return self.sql("SELECT device_id, hr FROM watch ORDER BY 1, 2")

    def connection(self):
        address = f"127.0.0.1:{self.node.port}"
        return contextlib.closing(http.client.HTTPConnection(address, timeout=TIMEOUT_S))

    def post(self, connection, token, body):
        """Writes on a connection that stays open, and returns the status."""
        headers = {"Authorization": f"Bearer {token}"}
        connection.request("POST", f"/write?db={self.db}", body.encode(), headers)
        with connection.getresponse() as response:
            response.read()
            return response.status


@pytest.fixture
def fleet(node, tmp_path):
    return Fleet(node, tmp_path)


@pytest.fixture(params=["device", "append"])
def appender(request, fleet):
    """Each kind of token that can only append."""
    if request.param == "device":
        return fleet.sign("w1")
    return fleet.node.create_token(fleet.db, "append", fleet.db)


def arrow_stream(**columns):
    table, sink = pyarrow.table(columns), pyarrow.BufferOutputStream()
    with pyarrow.ipc.new_stream(sink, table.schema) as writer:
        writer.write_table(table)
    return sink.getvalue().to_pybytes()


@pytest.mark.parametrize("algorithm", ["ES256", "EdDSA"])
def test_tokens_of_pyjwt_work_with_curl_and_paho(fleet, tmp_path, algorithm):
    signer = Signer(tmp_path / "second.pub", fleet.db, fleet.db, algorithm)
    fleet.issuer("add-key", "--public-key", signer.public_path)
    token = signer.sign("w1", iat=time.time() + 30, aud=["other", fleet.db], jti="any")

    for login in (["--oauth2-bearer", token], ["--user", f"w1:{token}"]):
        url = f"{fleet.node.url}/write?db={fleet.db}"
        subprocess.run(["curl", "-fsS", url, *login, "-d", "watch,device_id=w1 hr=1"], check=True)
    for version in (V3, V5):
        with Publisher(fleet.node.mqtt_port, version, token) as client:
            assert client.publish([(f"alluvium/{fleet.db}/watch/w1", '{"hr": 2}')]) == [(0, "")]

    assert fleet.rows() == [("victim", 60), *[("w1", 1)] * 2, *[("w1", 2)] * 2]


def test_token_may_name_its_algorithm_ed25519(fleet, tmp_path):
    signer = Signer(tmp_path / "second.pub", fleet.db, fleet.db, "EdDSA")
    fleet.issuer("add-key", "--public-key", signer.public_path)
    jwk = jwt.algorithms.OKPAlgorithm.to_jwk(signer.key.public_key(), as_dict=True)

    def write(header, **claims):
        parts = [json.dumps(part).encode() for part in (header, signer.claims("w1", **claims))]
        message = b".".join(map(jwt.utils.base64url_encode, parts))
        signature = jwt.utils.base64url_encode(signer.key.sign(message))
        return fleet.write(f"{message.decode()}.{signature.decode()}")[0]

    assert write({"alg": "Ed25519"}) == 204
    assert write({"alg": "Ed25519", "jwk": jwk | {"alg": "Ed25519"}}) == 204
    for audience in ["other", ["other"], [], 1, None]:
        assert write({"alg": "Ed25519"}, aud=audience) == 401, audience
    for header in [{}, {"alg": "Ed448"}, {"alg": "ES256"}, {"alg": "Ed25519", "crit": ["x"]}]:
        assert write(header) == 401, header


def test_invalid_tokens_get_401(fleet, tmp_path):
    now, claims = int(time.time()), fleet.signer.claims("w1")
    header, _, signature = fleet.sign("w2").split(".")
    stranger = Signer(tmp_path / "x.pub", fleet.db, fleet.db)
    jwk = jwt.algorithms.ECAlgorithm.to_jwk(stranger.key.public_key(), as_dict=True)
    message = jwt.encode(claims, "x" * 32, "HS256").rpartition(".")[0]
    mac = hmac.digest(fleet.signer.public_path.read_bytes(), message.encode(), "sha256")
    tokens = {
        "forged": stranger.sign("w1"),
        "with its own key": jwt.encode(claims, stranger.key, "ES256", {"jwk": jwk}),
        "altered": ".".join([header, fleet.sign("w1").split(".")[1], signature]),
        "unsigned": jwt.encode(claims, None, "none"),
        "public key as a secret": f"{message}.{jwt.utils.base64url_encode(mac).decode()}",
        "other algorithm": Signer(tmp_path / "y.pub", fleet.db, fleet.db, "EdDSA").sign("w1"),
        "expired": fleet.sign("w1", exp=now - 1),
        "from the future": fleet.sign("w1", iat=now + 600),
        "not valid yet": fleet.sign("w1", nbf=now + 600),
        "valid for too long": fleet.sign("w1", exp=now + 400 * 86_400),
        "extreme": fleet.sign("w1", iat=-1e300, exp=1e300),
        "other database": fleet.sign("w1", aud="home"),
        "no audience": fleet.sign("w1", aud=[]),
        "other issuer": fleet.sign("w1", iss="nobody"),
        "empty device": fleet.sign(""),
        **{f"no {claim}": fleet.sign("w1", **{claim: None}) for claim in claims},
    }

    for name, token in tokens.items():
        assert fleet.write(token)[0] == 401, name
        assert exchange(fleet.node.mqtt_port, connect_packet(password=token))[3] == 4, name
    assert fleet.write(fleet.sign("w1"), db="home")[0] == 401
    assert fleet.rows() == [("victim", 60)]


def test_device_cannot_write_the_rows_of_another(fleet):
    token = fleet.sign("vic")
    for path, body in [
        ("/write", f"watch,device_id=victim hr=0 {T0}000000000"),
        ("/write", "watch,device_id=vic,device_id=victim hr=0"),
        ("/write", 'watch hr=0,device_id="vic"'),
        ("/write", "billing,device_id=vic eur=0"),
        (JSON, '{"device_id": "victim", "hr": 0}'),
        (JSON, '{"device_id": "victim", "hr": 0, "unknown": 1}'),
        (ARROW, arrow_stream(device_id=["victim"], hr=[0.0])),
    ]:
        assert fleet.write(token, body, path)[0] == 400, body

    for message in [
        (f"alluvium/{fleet.db}", "watch,device_id=victim hr=0"),
        (f"alluvium/{fleet.db}/watch/victim", '{"hr": 0}'),
        (f"alluvium/{fleet.db}/watch/vic", '{"device_id": "victim", "hr": 0}'),
    ]:
        with Publisher(fleet.node.mqtt_port, V5, token) as client:
            assert client.publish([message])[0][0] == NOT_AUTHORIZED
        # MQTT 3.1.1 has no negative acknowledgement.
        with Publisher(fleet.node.mqtt_port, V3, token, will=message) as client:
            assert client.publish([message]) == [None]

    assert fleet.write(token, "watch,device_id=vic hr=1\nwatch,device_id=victim hr=0")[0] == 400
    assert fleet.write(token, arrow_stream(device_id=["vic"], hr=[2.0]), ARROW)[0] == 204
    assert fleet.rows() == [("vic", 1), ("vic", 2), ("victim", 60)]


def test_mqtt_client_is_not_trapped_by_a_message_or_by_its_reconnect(fleet):
    token, topic = fleet.sign("w1", exp=int(time.time()) + 31_557_600), f"alluvium/{fleet.db}"
    with Publisher(fleet.node.mqtt_port, V3, token) as client:
        mixed = "watch,device_id=w1 hr=1\nwatch,device_id=victim hr=0"
        assert None not in client.publish([(f"{topic}/sleep/w1", '{"a": 1}'), (topic, mixed)])
    assert fleet.rows() == [("victim", 60), ("w1", 1)]
    reasons = f"SELECT error_message FROM system.rejected_lines WHERE database = '{fleet.db}'"
    assert [reason[:11] for (reason,) in fleet.sql(reasons)] == ["device 'w1'"] * 2

    # paho-mqtt reconnects without a client id and without Clean Start.
    assert exchange(fleet.node.mqtt_port, connect_packet("", level=5, password=token))[3] == 0


def test_coalesced_requests_on_shared_connections_keep_their_own_senders(fleet):
    tokens = {204: fleet.sign("victim"), 400: fleet.sign("w1")}

    def send(_):
        with fleet.connection() as connection:
            for status in [204, 400] * 25:
                line = f"watch,device_id=victim hr={status}"
                assert fleet.post(connection, tokens[status], line) == status

    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        list(pool.map(send, range(8)))
    assert fleet.rows() == [("victim", 60)] + [("victim", 204)] * 200


def test_device_cannot_release_the_qos_2_receipts_of_another_by_its_client_id(fleet):
    def publish(device, packets):
        exchange(fleet.node.mqtt_port, connect_packet(password=fleet.sign(device)) + packets)

    message = publish_packet(f"alluvium/{fleet.db}/watch/w1", '{"hr": 1}', 7, qos=2, dup=True)
    publish("w1", message)
    publish("w2", b"\x62\x02\x00\x07")
    publish("w1", message)
    assert fleet.rows() == [("victim", 60), ("w1", 1)]


def test_append_changes_no_schema(fleet, appender):
    schema = fleet.sql("SELECT * FROM system.columns")
    tags = ",".join(f"t{n}=x" for n in range(4_900))
    for body in [
        'watch,device_id=w1 spo2="wrong type"',
        "watch,device_id=w1 steps=1.5",
        f"watch,device_id=w1 steps={2**63 - 1}i",
        f"watch,device_id=w1,{tags} hr=1",
        "alert_history,device_id=w1 v=1",
        "\n".join(f"t{n},device_id=w1 v=1" for n in range(10_000)),
        "\n".join(f"watch,device_id=w1 {n:f>250}=1" for n in range(3_000)),
    ]:
        assert fleet.write(appender, body)[0] == 400, body[:100]

    row = '{"device_id": "w1", "wrist": "left", "hr": 1}'
    assert "ADD COLUMN wrist TAG" in fleet.write(appender, row, JSON, tags="wrist")[1]
    assert fleet.write(appender, rp="new")[0] == 404
    assert "CREATE TABLE" in fleet.write(appender, "planned,device_id=w1 v=1")[1]
    assert fleet.sql("SELECT * FROM system.columns") == schema
    assert fleet.rows() == [("victim", 60)]


def test_append_stores_a_number_in_quotes_without_a_warning(fleet, appender):
    body = json.dumps({"time": T0, "device_id": "w1", "hr": "70.50"})
    status, headers, _ = fleet.request(appender, JSON, body, table="watch")
    assert (status, headers.get("x-alluvium-warning")) == (204, None)
    assert fleet.rows() == [("victim", 60), ("w1", 70.5)]


def test_append_reaches_no_statement_and_no_schema(fleet, appender):
    for sql in ["FLUSH", "COMPACT", "SHOW TABLES", "INSERT INTO watch VALUES (now(), 'x', 1, 1)"]:
        assert fleet.request(appender, "/sql", sql)[0] == 403
    pattern = r"\p{Any}" * 2_000
    assert fleet.request(appender, "/query", q=f"SELECT v FROM /(?i){pattern}/")[0] == 403
    assert fleet.write(appender, '{"hr": 1}', JSON, dry_run="true")[0] == 403

    with pytest.raises(psycopg.OperationalError, match="only appends"):
        fleet.node.connect(fleet.db, appender)
    with pytest.raises(pyarrow.flight.FlightUnauthorizedError):
        fleet.node.do_get({"database": fleet.db, "sql_query": "SELECT 1"}, appender)


def test_append_is_limited_in_size_and_time(fleet, appender):
    large = b"watch,device_id=w1 hr=1\n" * 45_000
    status, message = fleet.write(
        appender, gzip.compress(large), headers={"Content-Encoding": "gzip"}
    )
    assert status == 413 and "permission append" in message
    assert fleet.write(appender, large)[0] == 413
    repeated = pyarrow.DictionaryArray.from_arrays([0] * 1_000, ["x" * 100_000])
    assert (
        fleet.write(appender, arrow_stream(device_id=repeated, hr=[1.0] * 1_000), ARROW)[0] == 413
    )

    fleet.sql("ALTER TABLE watch ADD note TEXT")
    shared = json.dumps({"device_id": "w1", "note": "x" * 20_000, "rows": [{"hr": 1}] * 100})
    assert fleet.write(appender, shared, JSON, records="rows")[0] == 413

    for hours, status in [(23, 204), (25, 400)]:
        line = f"watch,device_id=w1 hr={hours} {int(time.time()) + hours * 3_600}"
        assert fleet.write(appender, line, precision="s")[0] == status
    assert fleet.rows() == [("victim", 60), ("w1", 23)]


def test_unknown_json_keys_are_left_out_and_reported_until_they_are_added(fleet, appender):
    row = '{"device_id": "w1", "hr": 70, "spo2": 97, "Skin": {"c": 33}, "steps": "many"}'
    status, message = fleet.write(appender, row, JSON)
    assert status == 400 and message.startswith("1 line stored without some fields")
    with Publisher(fleet.node.mqtt_port, V3, appender) as client:
        assert None not in client.publish([(f"alluvium/{fleet.db}/watch/w1", row)] * 5)
    assert fleet.rows() == [("victim", 60)] + [("w1", 70)] * 6

    reasons = (
        f"SELECT DISTINCT error_message FROM system.rejected_lines WHERE database = '{fleet.db}'"
    )
    [(reason,)] = fleet.sql(reasons)
    assert "'spo2', 'Skin_c', 'steps_string'" in reason
    fleet.sql(reason.partition("; run ")[2])
    fleet.sql(
        'ALTER TABLE watch ADD "Skin_c" DOUBLE, ADD steps_string TEXT, ADD IF NOT EXISTS hr INT'
    )
    assert "already exists" in failure(fleet.node, "ALTER TABLE watch ADD hr INT", fleet.db)[1]
    assert fleet.write(appender, row, JSON)[0] == 204
    assert fleet.sql('SELECT max(spo2), max("Skin_c") FROM watch') == [(97, 33)]

    # Such a column would give the rows of all other devices their arrival time.
    message = fleet.write(appender, '{"device_id": "w1", "timestamp": 12, "hr": 1}', JSON)[1]
    assert "clock" in message and "ALTER" not in message


@pytest.mark.parametrize(
    ("fields", "named"),
    [
        ("spo2=97,hr=70", "ADD COLUMN spo2 DOUBLE"),
        ("hr=70,steps=1.5", "ALTER COLUMN steps TYPE DOUBLE"),
        (f"hr=70,steps={2**63 - 1}i", "'steps'"),
        ('hr=70,steps="many",spo2=97', 'field "steps"'),
        ("hr=70,timestamp=12i", "ADD COLUMN"),
    ],
)
def test_line_is_stored_without_the_fields_that_need_a_schema_change(
    fleet, appender, fields, named
):
    schema = fleet.sql("SELECT * FROM system.columns")
    line = f"watch,device_id=w1 {fields}"
    for path in ("/write", "/api/v3/write_lp"):
        status, message = fleet.write(appender, line, path)
        assert status == 400 and message.startswith("1 line stored without some fields")
        assert named in message and ("spo2" in message) == ("spo2" in fields)
    with Publisher(fleet.node.mqtt_port, V5, appender) as client:
        acks = client.publish([(f"alluvium/{fleet.db}", line)] * 5)
    assert all("stored without some fields" in reason for _, reason in acks)

    assert fleet.sql("SELECT hr, steps FROM watch WHERE device_id = 'w1'") == [(70, None)] * 7
    reported = f"SELECT count(*) FROM system.rejected_lines WHERE database = '{fleet.db}'"
    assert fleet.sql(reported) == [(7,)]
    assert fleet.sql("SELECT * FROM system.columns") == schema


def test_coalesced_lines_report_the_fields_that_are_left_out(fleet):
    def send(number):
        token = fleet.sign(f"w{number}")
        line = f"watch,device_id=w{number} hr=70" + ",spo2=97" * (number % 2)
        with fleet.connection() as connection:
            return {fleet.post(connection, token, line) for _ in range(20)}

    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        assert list(pool.map(send, range(8))) == [{204}, {400}] * 4
    assert fleet.sql("SELECT count(*) FROM watch WHERE hr = 70") == [(160,)]


def test_duplicates_are_detected_before_fields_are_left_out(fleet, appender):
    rows = [{"time": int(time.time()), "device_id": "w1", "hr": 70, "arm": "left"}]
    rows.append(rows[0] | {"arm": "right"})
    _, _, body = fleet.request(appender, JSON, json.dumps(rows), table="watch")
    reasons = [line["error_message"] for line in json.loads(body)["data"]]
    assert [reason.partition(":")[0] for reason in reasons] == ["field left out", "duplicate row"]


def test_arrow_rows_are_stored_without_their_unknown_columns(fleet, appender):
    body = arrow_stream(device_id=["w1"], hr=[70.0], spo2=[97.0])
    status, message = fleet.write(appender, body, ARROW)
    assert status == 400 and message.startswith("1 line stored without some fields")
    assert fleet.rows() == [("victim", 60), ("w1", 70)]


@pytest.mark.parametrize("version", [V3, V5])
def test_device_keeps_its_rows_until_a_listed_table_exists(fleet, version):
    def publish(topic, payload):
        with Publisher(fleet.node.mqtt_port, version, token) as client:
            return client.publish([(topic, payload)])[0]

    token = fleet.sign("w1")
    lines = "watch,device_id=w1 hr=1\nplanned,device_id=w1 v=1"
    messages = [(f"alluvium/{fleet.db}", lines), (f"alluvium/{fleet.db}/planned/w1", '{"v": 2}')]
    status, headers, body = fleet.request(token, "/write", lines)
    assert status == 503 and "Retry-After" in headers and "CREATE TABLE" in str(body)
    assert fleet.write(token, '{"device_id": "w1", "v": 3}', JSON, table="planned")[0] == 503
    assert [publish(*message) for message in messages] == [None, None]
    assert fleet.rows() == [("victim", 60)]

    fleet.sql("CREATE TABLE planned (time TIMESTAMP, device_id TAG, v DOUBLE)")
    assert [publish(*message)[0] for message in messages] == [0, 0]
    assert fleet.sql("SELECT v FROM planned ORDER BY v") == [(1,), (2,)]


def test_device_keeps_its_rows_until_the_database_of_its_issuer_exists(node, tmp_path):
    signer = Signer(tmp_path / "key.pub", "early", "early")
    key = ["--public-key", signer.public_path]
    node.cli("issuer", "create", "early", "--db", "early", "--tables", "watch", *key)
    token = signer.sign("w1")
    line = "watch,device_id=w1 hr=1"

    status, _, body = node.request("/write", line, {"Authorization": f"Bearer {token}"}, db="early")
    assert status == 503 and "database 'early' of issuer 'early'" in json.loads(body)["message"]
    with Publisher(node.mqtt_port, V3, token) as client:
        assert client.publish([("alluvium/early", line)]) == [None]


def test_denial_closes_one_device_out_and_outlasts_its_issuer(fleet):
    tokens = [fleet.sign("w1"), fleet.sign("w1", iat=int(time.time()) + 59)]
    with Publisher(fleet.node.mqtt_port, V5, tokens[0]) as client, fleet.connection() as connection:
        assert fleet.post(connection, tokens[1], "watch,device_id=w1 hr=1") == 204
        fleet.issuer("deny", "w1")
        assert client.is_closed.wait(TIMEOUT_S)
        assert fleet.post(connection, tokens[1], "watch,device_id=w1 hr=1") == 401

    other = fleet.sign("w2"), "watch,device_id=w2 hr=1"
    assert fleet.write(*other)[0] == 204
    fleet.issuer("revoke")
    assert fleet.write(*other)[0] == 401

    fleet.create_issuer()
    assert [fleet.write(token)[0] for token in tokens] == [401, 401]
    wait_until(
        "a later token works",
        lambda: fleet.write(fleet.sign("w1", iat=int(time.time()) + 60))[0] == 204,
    )


def test_expiry_closes_connections_and_cancels_queries(fleet):
    node = fleet.node
    brief = node.cli("token", "create", "brief", "--permissions", "read", "--expires", "5s")
    device = fleet.sign("w1", exp=int(time.time()) + 5)
    with Publisher(node.mqtt_port, V5, device) as client, node.connect(token=brief) as session:
        assert client.connack == 0
        assert fleet.request(brief, "/sql", ENDLESS_SQL)[0] == 401
        node.wait_for_endless_queries(0)
        assert client.is_closed.wait(TIMEOUT_S)
        with pytest.raises(psycopg.OperationalError, match="expired"):
            session.execute("SELECT 1")
    assert fleet.write(device)[0] == 401


def test_key_is_rotated_under_load_without_a_failed_write(fleet, tmp_path):
    signers = [fleet.signer]
    statuses = {f"w{n}": [] for n in range(4)}
    is_done = threading.Event()

    def send(device):
        with fleet.connection() as connection:
            while not is_done.is_set():
                line = f"watch,device_id={device} hr=1"
                statuses[device].append(fleet.post(connection, signers[-1].sign(device), line))

    def wait_for_writes():
        goal = {device: len(sent) + 10 for device, sent in statuses.items()}
        wait_until("all devices write", lambda: all(len(statuses[d]) > goal[d] for d in goal))

    with concurrent.futures.ThreadPoolExecutor(4) as pool, contextlib.ExitStack() as cleanup:
        cleanup.callback(is_done.set)
        pool.map(send, statuses)
        wait_for_writes()
        new = Signer(tmp_path / "new.pub", fleet.db, fleet.db, "EdDSA")
        fleet.issuer("add-key", "--public-key", new.public_path)
        signers.append(new)
        wait_for_writes()
        fleet.issuer("remove-key", "--public-key", fleet.signer.public_path)
        wait_for_writes()

    assert [*itertools.chain(*statuses.values())] == [204] * (len(fleet.rows()) - 1)
    assert fleet.write(fleet.sign("w1"))[0] == 401


@pytest.mark.parametrize("quota", ["--requests-per-second=1", "--bytes-per-second=10"])
def test_quota_limits_one_device_over_all_its_tokens_and_ports(fleet, quota):
    fleet.issuer("alter", quota)
    line = "watch,device_id=w1 hr=1"
    responses = [fleet.request(fleet.sign("w1"), "/write", line) for _ in range(5)]
    statuses = [status for status, _, _ in responses]
    assert statuses[0] == 204 and int(responses[statuses.index(429)][1]["Retry-After"]) >= 1
    assert len(fleet.rows()) == 1 + statuses.count(204)

    delayed = fleet.node.metric("alluvium_device_quota_rejections_total")
    with Publisher(fleet.node.mqtt_port, V3, fleet.sign("w1")) as client:
        client.send([(f"alluvium/{fleet.db}/watch/w1", '{"hr":2}')] * 3)
        wait_until(
            "MQTT is slowed down",
            lambda: fleet.node.metric("alluvium_device_quota_rejections_total") > delayed,
        )
        fleet.issuer("alter", "--requests-per-second=1000", "--bytes-per-second=1MB")
        wait_until("all are stored", lambda: fleet.rows().count(("w1", 2)) == 3)


def test_device_cannot_take_all_connections(fleet):
    token = fleet.sign("w1")
    with contextlib.ExitStack() as cleanup:
        connections = (cleanup.enter_context(fleet.connection()) for _ in range(65))
        statuses = [fleet.post(each, token, "watch,device_id=w1 hr=1") for each in connections]
        assert statuses == [204] * 64 + [429]


def test_app_reads_its_own_device_from_read_from(fleet):
    lines = (f'watch,device_id=o\'/1 hr={n},note="x" {T0 + 30 * n}' for n in range(6))
    fleet.node.write(fleet.db, "\n".join(lines))
    token = fleet.sign("o'/1", read_from=T0 + 90)

    def rates(token=token, **parameters):
        status, rows = fleet.read(token, "o'/1", **parameters)
        assert status == 200, rows
        return [row["hr"] for row in rows]

    assert rates() == rates(db="", **{"from": "2000-01-01T00:00:00Z"}) == [3, 4, 5]
    assert rates(fields="hr", to=T0 + 150, **{"from": (T0 + 120) * 1000}) == [4]
    assert rates(every="1m") == [3, 4.5]
    assert rates(fields="steps") == []
    assert rates(fleet.node.create_token(fleet.db, "read", fleet.db), every="1h") == [2.5]

    assert fleet.read(token, "victim")[0] == fleet.read(fleet.sign("w1"))[0] == 403
    assert fleet.read(fleet.sign("w1", read_from=0), table="billing")[0] == 403
    assert fleet.read(token, "o'/1", "planned")[0] == 404
    for invalid in [{"fields": 'hr" FROM billing --'}, {"every": "0s"}, {"to": "now() OR true"}]:
        assert fleet.read(token, "o'/1", **invalid)[0] == 400
    status, error = fleet.read(token, "o'/1", form=T0)
    assert status == 400 and "form" in error["message"]


def test_large_read_is_refused_rather_than_shortened(fleet):
    fleet.node.write(
        fleet.db, "\n".join(f"watch,device_id=w1 hr=1 {T0 + n}" for n in range(10_001))
    )
    token = fleet.sign("w1", read_from=0)
    status, error = fleet.read(token)
    assert status == 400 and "every" in error["message"]
    assert len(fleet.read(token, to=T0 + 10_000)[1]) == 10_000


@pytest.mark.parametrize("origin", [APP, APP + ".evil.example", "null"])
def test_only_listed_origins_get_cors_headers(fleet, origin):
    expected = APP if origin == APP else None
    with fleet.connection() as connection:
        headers = {"Origin": origin, "Access-Control-Request-Method": "POST"}
        connection.request(
            "OPTIONS", "/write", None, headers | {"Access-Control-Request-Headers": "authorization"}
        )
        response = connection.getresponse()
        assert response.status == (204 if expected else 401)
        assert response.headers["Access-Control-Allow-Headers"] == (expected and "authorization")

    for token in (fleet.sign("w1"), "wrong"):
        headers = fleet.request(token, "/write", "watch,device_id=w1 hr=1", {"Origin": origin})[1]
        assert headers["Access-Control-Allow-Origin"] == expected


def test_audit_log_has_each_change_once_and_no_device(fleet):
    node, db = fleet.node, fleet.db
    reader = node.create_token(f"{db}_reader", "read", db)
    fleet.request(reader, "/sql", "DROP TABLE watch")
    with node.connect(db) as session:
        session.execute("DELETE FROM watch WHERE device_id = 'victim'")
    fleet.sql("ERASE DEVICE 'victim'")
    fleet.issuer("deny", "victim")
    fleet.request(ADMIN, "/query", "", q=f"ALTER RETENTION POLICY autogen ON {db} DURATION 900w")
    fleet.request(ADMIN, "/query", "", q="DROP MEASUREMENT billing")
    failure(node, "DROP TABLE missing", db)

    wait_until("the last event is logged", lambda: f"{db}.missing" in "".join(node.output))
    lines = [line for line in node.output if " audit: " in line and f'object="{db}' in line]
    pattern = r'token="\w+" address=127.0.0.1 action="(.+)" object="\w+(.*)" outcome="(\w+)"'
    assert [re.search(pattern, line).groups() for line in lines] == [
        ("CREATE DATABASE", "", "ok"),
        ("EXTEND SCHEMA", ".watch", "ok"),
        ("EXTEND SCHEMA", ".billing", "ok"),
        ("CREATE ISSUER", "", "ok"),
        ("CREATE TOKEN", "", "ok"),
        ("DROP TABLE", ".watch", "denied"),
        ("DELETE", ".watch", "ok"),
        ("ERASE DEVICE", "", "ok"),
        ("DENY DEVICE", "", "ok"),
        ("ALTER RETENTION POLICY", "/autogen", "ok"),
        ("DROP TABLE", "/autogen.billing", "ok"),
        ("DROP TABLE", ".missing", "failed"),
    ]
    assert "victim" not in "".join(lines)


@pytest.mark.parametrize("protocol", ["http", "mqtt"])
def test_simulator_gives_each_device_its_own_token(node, tmp_path, protocol):
    assert node.run("issuer", "keygen", cwd=tmp_path).returncode == 0
    public = ["--public-key", tmp_path / "issuer.pub"]
    node.cli("issuer", "create", protocol, "--db", protocol, "--tables", "phone,watch", *public)
    before = node.metric("alluvium_device_token_verifications_total")

    flags = ["--issuer", protocol, "--issuer-key", tmp_path / "issuer.key", "--db", protocol]
    flags += ["--url", f"mqtt://127.0.0.1:{node.mqtt_port}"] if protocol == "mqtt" else []
    node.cli("simulate", "--devices", 20, "--points", 400, "--verify", *flags)
    assert node.metric("alluvium_device_token_verifications_total") == before + 20


def test_issuers_and_denials_survive_a_crash_and_a_restore(tmp_path):
    fleet = Fleet(Node(tmp_path / "data"), tmp_path)
    try:
        fleet.issuer("deny", "w2")
        fleet.node.kill()
        fleet.node.start()
        fleet.node.cli("backup", "--to", (tmp_path / "backup").as_uri())
        fleet.node.kill()
        assert 'action="BACKUP"' in "".join(fleet.node.output)

        flags = ["--from", (tmp_path / "backup").as_uri(), "--data-dir", tmp_path / "restored"]
        assert "denials after the backup are lost" in fleet.node.run("restore", *flags).stderr
        # The issuer alone keeps authentication on.
        fleet.node = Server(tmp_path / "restored")
        statuses = [fleet.write(token)[0] for token in (fleet.sign("w1"), fleet.sign("w2"), "")]
        assert statuses == [204, 401, 401]
    finally:
        fleet.node.kill()
