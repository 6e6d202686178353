"""Runs the pods of the rendered chart as real processes, and writes and queries through them.

`harness.kubelet` describes what replaces Kubernetes.
"""

import contextlib
import json
import secrets
import select
import shutil
import socket
import socketserver
import ssl
import subprocess
import threading
import urllib.request

import paho.mqtt.publish
import psycopg
import pytest
import yaml

from harness import BINARY, TIMEOUT_S, wait_until
from harness.helm import K8S, container, needs_helm, of_kind, readme_values, render
from harness.kubelet import Kubelet
from harness.network import UnsupportedError

pytestmark = [
    pytest.mark.slow,
    pytest.mark.serial,
    needs_helm,
    pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl"),
]

TOKEN = secrets.token_hex(32)
PORTS = {"mqtt": {"enabled": True}, "postgres": {"enabled": True}}
DEVICES = "SELECT device_id FROM m ORDER BY 1"


def issue_certificate(directory, names):
    """Returns a Secret with a certificate for `names` from a new CA."""
    directory.mkdir()
    request = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256"
    for arguments in [
        "-subj /CN=ca -keyout ca.key -out ca.crt -addext keyUsage=keyCertSign",
        "-subj /CN=node -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key "
        "-addext basicConstraints=CA:FALSE -addext extendedKeyUsage=serverAuth,clientAuth "
        f"-addext subjectAltName={','.join(f'DNS:{name}' for name in names)}",
    ]:
        command = f"{request} {arguments}".split()
        subprocess.run(command, cwd=directory, check=True, capture_output=True)
    return {name: (directory / name).read_text() for name in ["tls.crt", "tls.key", "ca.crt"]}


@pytest.fixture
def kubelet(tmp_path):
    """A kubelet with the Secrets that the README requires."""
    try:
        kubelet = Kubelet(tmp_path)
    except UnsupportedError as reason:
        pytest.skip(str(reason))
    with contextlib.closing(kubelet):
        names = ["localhost", "alluvium", "alluvium-query"]
        kubelet.secrets = {
            "alluvium": {"admin-token": TOKEN, "cluster-secret": secrets.token_hex(32)},
            "alluvium-tls": issue_certificate(tmp_path / "tls", names),
            "alluvium-rpc-tls": issue_certificate(tmp_path / "rpc-tls", ["any"]),
        }
        yield kubelet


@pytest.fixture
def bucket(kubelet, s3, tmp_path):
    """The URL of an empty S3 prefix. A relay connects the pods' network to the S3 server."""

    class Relay(socketserver.BaseRequestHandler):
        def handle(self):
            upstream = socket.create_connection(("127.0.0.1", s3.ports["s3.port"]))
            peers = {self.request: upstream, upstream: self.request}
            with upstream, contextlib.suppress(ConnectionError):
                while True:
                    sender = select.select(peers, [], [])[0][0]
                    if not (data := sender.recv(65536)):
                        return
                    peers[sender].sendall(data)

    with kubelet.client.entered():
        relay = socketserver.ThreadingTCPServer((kubelet.client.address, 8333), Relay)
    relay.daemon_threads = True
    endpoint = f"http://{kubelet.client.address}:8333"
    kubelet.secrets["alluvium-s3"] = s3.env | {"AWS_ENDPOINT_URL": endpoint}
    with relay:
        threading.Thread(target=relay.serve_forever, daemon=True).start()
        yield s3.url(tmp_path.name)
        relay.shutdown()


class Release:
    """An installed release, with clients that use the Services and ports of the README."""

    def __init__(self, kubelet, values):
        self.kubelet = kubelet
        # Fewer shards start faster.
        self.objects = render(values | {"storage": {"settings": {"shards": 3}}})
        is_cluster = values["mode"] == "cluster"
        self.ingest = "alluvium-ingest" if is_cluster else "alluvium"
        self.query = "alluvium-query" if is_cluster else "alluvium"
        self.tls = None
        if "tls" in values:
            self.tls = ssl.create_default_context(cadata=kubelet.secrets["alluvium-tls"]["ca.crt"])
            # The clients connect by address. The hook and the backup verify the names.
            self.tls.check_hostname = False
        kubelet.install(self.objects)

    def write_http(self, line):
        host, port = self.kubelet.endpoint(self.ingest, 2558)
        url = f"{'https' if self.tls else 'http'}://{host}:{port}/write"
        request = urllib.request.Request(url, line.encode(), {"Authorization": f"Bearer {TOKEN}"})
        with self.kubelet.client.entered():
            urllib.request.urlopen(request, timeout=TIMEOUT_S, context=self.tls).close()

    def write_mqtt(self, line):
        host, port = self.kubelet.endpoint(self.ingest, 8883 if self.tls else 1883)
        auth = {"username": "any", "password": TOKEN}
        with self.kubelet.client.entered():
            paho.mqtt.publish.single(
                "alluvium/default", line, qos=1, hostname=host, port=port, auth=auth, tls=self.tls
            )

    def sql(self, statement):
        """Runs a statement through the PostgreSQL port and returns the first column."""
        host, port = self.kubelet.endpoint(self.query, 2560)
        mode = "require" if self.tls else "disable"
        url = f"postgresql://any:{TOKEN}@{host}:{port}/default?sslmode={mode}"
        with self.kubelet.client.entered(), psycopg.connect(url, autocommit=True) as connection:
            cursor = connection.execute(statement)
            return [row[0] for row in cursor] if cursor.description else []

    def back_up(self):
        [job] = of_kind(self.objects, "CronJob")
        self.kubelet.run_to_completion(job)


@pytest.mark.parametrize(
    "values",
    [{"mode": "single"}, {"mode": "cluster"}, {"mode": "cluster", "tls": {"enabled": True}}],
    ids=["single", "cluster", "cluster-tls"],
)
def test_writes_survive_a_rolling_restart_and_are_backed_up(kubelet, values):
    backup = {"url": "file:///backups/daily", "claimName": "backups", "keep": 1}
    release = Release(kubelet, values | PORTS | {"backup": backup})
    release.write_http("m,device_id=http v=1")
    release.write_mqtt("m,device_id=mqtt v=1")
    assert release.sql(DEVICES) == ["http", "mqtt"]
    for pod in kubelet.pods:
        assert pod.exec("alluvium", "sql", DEVICES) == 0

    for pod in reversed(kubelet.pods):
        if pod.workload["kind"] == "StatefulSet":
            pod.terminate()
            pod.start()
            pod.wait_until_ready()
    release.write_http("m,device_id=restarted v=1")
    assert release.sql(DEVICES) == ["http", "mqtt", "restarted"]

    release.back_up()
    release.back_up()
    target = (kubelet.claims / "backups" / "daily").as_uri()
    command = [BINARY, "backup", "--to", target, "--list", "--format=jsonl"]
    [kept] = subprocess.check_output(command).splitlines()
    assert json.loads(kept)["files"] > 0


@pytest.mark.parametrize("mode", ["single", "cluster"])
def test_tiered_data_is_backed_up_to_s3_and_restored_into_a_cluster(kubelet, bucket, mode):
    values = readme_values()
    values["objectStore"]["url"] = f"{bucket}/history"
    values["backup"]["url"] = f"{bucket}/backups"
    release = Release(kubelet, values | {"mode": mode})
    release.write_http("m,device_id=new v=1\nm,device_id=old v=1 1600000000000000000")
    release.sql("ALTER DATABASE \"default\" SET tier_after = '7d'")
    release.sql("COMPACT")
    tiers = "SELECT tier FROM system.files"
    wait_until("the old day is tiered", lambda: "object_store" in release.sql(tiers))
    release.back_up()

    kubelet.kill_pods()
    shutil.rmtree(kubelet.claims)
    [restore] = of_kind(yaml.safe_load_all((K8S / "restore.yaml").read_text()), "Pod")
    container(restore)["args"][1] = f"--from={bucket}/backups"
    kubelet.run_to_completion(restore)

    release = Release(kubelet, values)
    assert release.sql(DEVICES) == ["new", "old"]

    # The other nodes must get their own replicas, even if the backup is that of a single node.
    [restored] = [pod for pod in kubelet.pods if pod.name == "alluvium-storage-0"]
    wait_until("all is replicated", lambda: restored.exec("alluvium", "cluster", "status") == 0)
    restored.terminate()
    assert release.sql(DEVICES) == ["new", "old"]
