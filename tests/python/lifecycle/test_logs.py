"""A log outlives an erasure, so it must hold no device ids."""

import psycopg
import pytest

from harness import wait_until
from harness.issuer import Signer
from harness.mqtt_clients import connect_packet, exchange, packet, publish_packet, text
from harness.protocol_node import ADMIN, Node

ID = "marked-7f3a"


def use_mqtt(node, token):
    """Sends each kind of bad packet on a connection of its own."""
    login = connect_packet(ID, password=token, will=(f"wills/{ID}", ID))
    for bad in [
        publish_packet(f"tele/{ID}/STATE", "1", 1),
        publish_packet(f"alluvium/fleet/watch/{ID}", f'{{"hr": "{ID}"', 1),
        publish_packet(f"alluvium/fleet/watch/{ID}", f'{{"hr": "{ID}"}}', 1),
        publish_packet(f"alluvium/other/watch/{ID}", '{"hr": 1}', 1),
        packet(0x82, b"\0\1" + text(f"alluvium/fleet/watch/{ID}+") + b"\0"),
        packet(0xF0, ID.encode()),
    ]:
        exchange(node.mqtt_port, login + bad)


def use_http(node, token):
    headers = {
        "Authorization": f"Bearer {token}",
        "traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
    }
    for path, body, parameters in [
        ("/write", f"watch,device_id={ID} hr=oops", {}),
        ("/write", f"watch,device_id={ID} hr=1", {"precision": ID}),
        ("/write", f"watch,device_id={ID} hr=1", {"db": "other"}),
        ("/api/v1/write/json", f'{{"device_id": "{ID}", "time": "{ID}"}}', {"table": "watch"}),
        (f"/api/v1/devices/{ID}/watch", None, {}),
        (f"/unknown/{ID}", None, {}),
        ("/api/v1/tail", None, {"table": "absent", "tag": f"device_id={ID}"}),
        ("/sql", f"SELECT '{ID}' FROM", {}),
        ("/sql", "SELECT device_id::BIGINT FROM watch", {}),
        ("/query", None, {"q": f"SELECT * FROM watch WHERE '{ID}' '{ID}'"}),
    ]:
        node.request(path, body, headers, **{"db": "fleet", **parameters})


@pytest.mark.slow
def test_log_names_no_device_even_at_debug_level(tmp_path):
    node = Node(tmp_path / "data", "--mqtt-listen", "127.0.0.1:0", "--log", "debug")
    try:
        node.write("fleet", f"watch,device_id={ID} hr=60")
        signer = Signer(tmp_path / "key.pub", "maker", "fleet")
        key = ["--public-key", signer.public_path]
        node.cli("issuer", "create", "maker", "--db", "fleet", "--tables", "watch", *key)
        device_token = signer.sign(ID)

        for token in (ADMIN, device_token, ID):
            use_mqtt(node, token)
            use_http(node, token)
        node.cli("issuer", "deny", "maker", ID)
        use_mqtt(node, device_token)
        use_http(node, device_token)

        with node.connect("fleet") as connection, pytest.raises(psycopg.Error, match=ID):
            connection.execute("SELECT device_id::BIGINT FROM watch WHERE device_id = %s", [ID])

        cast = "SELECT device_id FROM watch WHERE device_id::BIGINT > 0"
        node.sql(f"CREATE ALERT broken EVERY '1s' AS {cast}", "fleet")
        wait_until("the alert fails", lambda: node.metric("alluvium_task_failures_total"))
        node.sql(f"ERASE DEVICE '{ID}' WAIT", "fleet")
    finally:
        node.stop()

    log = "".join(node.output)
    for event in (
        "MQTT message rejected",
        "MQTT connection rejected",
        "DENY DEVICE",
        "task failed",
    ):
        assert event in log
    assert [line for line in node.output if ID in line] == []
