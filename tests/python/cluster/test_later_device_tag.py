"""Tests that a fleet whose device tag is named late behaves like one that says `device_id`."""

import contextlib
import json
import queue

import pytest

from harness import TIMEOUT_S, wait_until
from harness.dev_cluster import DevCluster
from harness.issuer import Signer
from harness.mqtt_clients import V5, Publisher
from harness.protocol_node import ADMIN, Node
from harness.tail import Tail

pytestmark = [pytest.mark.slow, pytest.mark.serial]

T0 = 1_767_225_600
CARS = [f"WVW{number:05}" for number in range(12)]
FIRMWARES = 8
CAR = CARS[3]


class Member(Node):
    """A client of one node of a cluster."""

    def __init__(self, cluster, name):
        self.url, self.data_dir = cluster.url(name), cluster.directory / name


@pytest.fixture
def cluster(tmp_path):
    (tmp_path / "c").mkdir()
    settings = f'mqtt_listen = "127.0.0.1:0"\nadmin_token = "{ADMIN}"\n'
    (tmp_path / "c/alluvium.toml").write_text(settings)
    cluster = DevCluster(tmp_path / "c", "--ingest", 1, "--storage", 3, "--query", 1)
    yield cluster
    cluster.terminate()


def observe(cluster, directory, tag):
    """Uses a fleet whose cars are named by `tag`, and returns what its users see."""
    ingest, query, db = Member(cluster, "ingest-1"), Member(cluster, "query-1"), f"by_{tag}"
    seen = {}

    def sql(text):
        return [tuple(row.values()) for row in query.sql(text, db)]

    for firmware in range(FIRMWARES):
        lines = []
        for number, car in enumerate(CARS):
            soc = f",soc={10 * number}" if firmware == 0 else ""
            fields = f"lat={40 + firmware},lon={number}{soc}"
            lines.append(f"car,{tag}={car},fw={firmware} {fields} {T0 + firmware}")
        ingest.write(db, "\n".join(lines))
        if firmware == FIRMWARES // 2:
            sql("FLUSH")
    sql(f"ALTER DATABASE {db} SET device_tag = '{tag}'")

    seen["list"] = sql("SELECT * FROM system.devices ORDER BY 1")
    seen["map"] = sql(f"SELECT {tag}, time, lat, lon, soc FROM device_state(car) ORDER BY 1")
    seen["one"] = sql(f"SELECT lat, soc FROM device_state(car) WHERE {tag} = '{CAR}'")
    seen["groups"] = sql(f"SELECT {tag}, count(*) FROM car GROUP BY 1 ORDER BY 1")

    sql(f"CREATE ALERT low EVERY '1s' AS SELECT {tag}, soc FROM device_state(car) WHERE soc < 35")
    alerts = f"SELECT device, state FROM system.alerts WHERE database = '{db}' ORDER BY 1"
    wait_until("the alert fires", lambda: len(sql(alerts)) == 4)
    seen["alerts"] = sql(alerts)

    signer = Signer(directory / f"{db}.pub", db, db)
    options = ["--db", db, "--tables", "car", "--public-key", signer.public_path]
    ingest.cli("issuer", "create", db, *options)
    as_car = {"Authorization": f"Bearer {signer.sign(CAR, read_from=0)}"}

    with contextlib.ExitStack() as stack:
        tail = stack.enter_context(Tail(query.url, ADMIN, db=db, table="car", tag=f"{tag}={CAR}"))
        subscriber = stack.enter_context(Publisher(ingest.mqtt_port, V5, ADMIN))
        events = queue.Queue()
        subscriber.client.on_subscribe = lambda *_: events.put("subscribed")
        subscriber.client.on_message = lambda _c, _u, message: events.put(message.topic)
        subscriber.client.subscribe(f"alluvium/{db}/+/{CAR}")
        assert events.get(timeout=TIMEOUT_S) == "subscribed"

        ingest.write(db, f"car,{tag}={CARS[0]},fw=0 lat=1 {T0 + 50}")
        lines = [f"car,{tag}={CAR},fw={n} lat={n} {T0 + 100 + n}" for n in range(FIRMWARES)]
        lines.append(f"car,{tag}={CARS[0]},fw=0 lat=1 {T0 + 100}")
        seen["writes"] = [
            ingest.request("/write", line, as_car, db=db, precision="s")[0] for line in lines
        ]

        wait_until("the rows arrive", lambda: len(tail.rows) == FIRMWARES)
        seen["live"] = sorted((row[tag], row["lat"]) for row in tail.rows)
        seen["topics"] = [events.get(timeout=TIMEOUT_S).split("/", 2)[2] for _ in range(FIRMWARES)]

    own = query.request(f"/api/v1/devices/{CAR}/car", None, as_car, db=db)[2]
    seen["own rows"] = [(row[tag], row["time"], row["lat"]) for row in json.loads(own)]

    seen["erased"] = [row[1:] for row in sql(f"ERASE DEVICE '{CAR}' WAIT")]
    seen["remaining"] = sql(f"SELECT {tag}, count(*) FROM car GROUP BY 1 ORDER BY 1")
    seen["history"] = sql("SELECT DISTINCT device_id FROM alert_history ORDER BY 1")
    return seen


def test_fleet_that_is_named_late_gives_the_same_results(cluster, tmp_path):
    expected = observe(cluster, tmp_path, "device_id")
    assert expected["one"] == [(47, 30)]
    assert expected["writes"] == [204] * FIRMWARES + [400]
    assert expected["erased"] == [("alert_history", 1, None), ("car", 2 * FIRMWARES, None)]
    assert (CAR,) not in expected["history"]

    assert observe(cluster, tmp_path, "vin") == expected

    # Only a fleet that is spread over the shards shows a query that prunes by the device tag.
    query = Member(cluster, "query-1")
    files = "SELECT count(DISTINCT shard_id) AS n FROM system.files WHERE database = 'by_vin'"
    assert query.sql(files, "by_vin")[0]["n"] >= 3
    for path in cluster.directory.rglob("*"):
        with contextlib.suppress(OSError):
            assert CAR.encode() not in path.read_bytes(), path
