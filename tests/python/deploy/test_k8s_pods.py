"""Runs the chart with real pods, on the cluster of `harness.kubernetes_machine`."""

import contextlib
import json
import re
import select
import socket
import socketserver
import threading
import time

import pytest
import yaml

from harness.control_plane import COMPONENT, PROGRAMS, needs_programs, object_list
from harness.helm import K8S, container, readme_values
from harness.kubernetes_machine import ADDRESS, MACHINE_PROGRAMS, POD_RANGE, Machine
from harness.network import UnsupportedError
from harness.release import Release, create_secret, is_ready, merged, prepare_namespace

pytestmark = [pytest.mark.slow, pytest.mark.serial, needs_programs(PROGRAMS + MACHINE_PROGRAMS)]

REPOSITORY = "registry.example/alluvium"
BASE = {
    "image": {"repository": REPOSITORY},
    "mqtt": {"enabled": True},
    "postgres": {"enabled": True},
}
SINGLE = BASE | {"mode": "single"}
THREE_PODS = BASE | {"mode": "cluster", "tls": {"enabled": True}}
SEPARATE_PODS = THREE_PODS | {
    "ingest": {"enabled": True, "minReplicas": 2},
    "query": {"enabled": True, "minReplicas": 1},
}
STORAGE_PODS = [f"alluvium-storage-{index}" for index in range(3)]
DEVICES = "SELECT device_id FROM m ORDER BY 1"

both_clusters = pytest.mark.parametrize(
    "values", [THREE_PODS, SEPARATE_PODS], ids=["three-pods", "separate-pods"]
)


@pytest.fixture(scope="module")
def machine(tmp_path_factory):
    version = yaml.safe_load((K8S / "chart/Chart.yaml").read_text())["appVersion"]
    images = [f"{REPOSITORY}:{tag}" for tag in [version, "next"]]
    try:
        machine = Machine(tmp_path_factory.mktemp("kubernetes"), images)
    except UnsupportedError as reason:
        pytest.skip(str(reason))
    try:
        machine.start()
        prepare_namespace(machine)
        yield machine
    finally:
        machine.stop()


@pytest.fixture
def release(machine):
    release = Release(machine)
    yield release
    # This appears in the report of a failure.
    print(release.logs())
    release.uninstall()


@pytest.fixture
def bucket(machine, s3, tmp_path):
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

    with machine.entered():
        relay = socketserver.ThreadingTCPServer((ADDRESS, 0), Relay)
    relay.daemon_threads = True
    endpoint = f"http://{ADDRESS}:{relay.server_address[1]}"
    create_secret(machine, "alluvium-s3", s3.env | {"AWS_ENDPOINT_URL": endpoint})
    with relay:
        threading.Thread(target=relay.serve_forever, daemon=True).start()
        yield s3.url(tmp_path.name)
        relay.shutdown()


def start(release, values):
    release.install(values)
    release.wait_until_ready()


def addresses(pods):
    return {pod["status"].get("podIP") for pod in pods} - {None}


def test_waiting_pods_find_each_other_with_few_dns_queries(machine, release):
    # The third pod has no volume, so the others cannot form a cluster.
    release.install(THREE_PODS, volumes=2)
    machine.wait_until("two pods are in DNS", lambda: len(machine.resolve("alluvium-storage")) == 2)
    assert not any(map(is_ready, machine.pods("storage")))

    before = machine.count_dns_queries()
    time.sleep(15)
    assert 0 < machine.count_dns_queries() - before < 150

    machine.add_volumes(1)
    release.wait_until_ready()
    assert release.sql("SELECT roles FROM system.nodes") == ["ingest,storage,query"] * 3


@both_clusters
def test_rolling_update_replaces_one_storage_pod_at_a_time(machine, release, values):
    def is_updated():
        pods = machine.pods("storage")
        assert sum(map(is_ready, pods)) >= 2
        return [container(pod)["image"] for pod in pods] == [f"{REPOSITORY}:next"] * 3

    start(release, values)
    with release.under_load():
        release.upgrade({"image": {"tag": "next"}, "settings": {"flush_bytes": "32Mi"}})
        machine.wait_until("all storage pods are replaced", is_updated)
        release.wait_until_ready()

    assert "FailedPreStopHook" not in machine.kubectl("get", "events")
    # The stopped ingest and query pods have left the cluster.
    pods = sorted(pod["metadata"]["name"] for pod in release.node_pods())
    assert release.sql("SELECT node_id FROM system.nodes ORDER BY 1") == pods


@both_clusters
def test_restart_behind_stale_dns_caches_stops_no_request(machine, release, values):
    start(release, values)
    # It is worst if the storage pods see the new address, and all others the old one.
    sources = addresses(machine.pods("ingest") + machine.pods("query")) or [POD_RANGE]
    names = [f"{pod}.alluvium-storage" for pod in STORAGE_PODS]
    leaders = "SELECT leader FROM system.shards"

    with machine.stale_dns(sources, ["alluvium-storage", *names]), release.under_load():
        machine.kubectl("delete", "pod", STORAGE_PODS[1])
        release.wait_until_ready()
        machine.wait_until("it leads again", lambda: STORAGE_PODS[1] in release.sql(leaders))
        time.sleep(5)
        assert machine.resolve(names[1]).isdisjoint(addresses(release.node_pods()))


def test_data_spreads_to_five_storage_pods_and_is_drained_back_to_three(machine, release):
    def holders():
        return set(
            re.findall(r"storage-\d", str(release.sql("SELECT replicas FROM system.shards")))
        )

    start(release, THREE_PODS)
    with release.under_load():
        release.upgrade({"storage": {"replicas": 5}})
        release.wait_until_ready()
        machine.wait_until("all pods hold shards", lambda: len(holders()) == 5)
        moves = "SELECT kind FROM system.moves WHERE state = 'running'"
        machine.wait_until("all moves have ended", lambda: not release.sql(moves))

        for pod in ["alluvium-storage-4", "alluvium-storage-3"]:
            result = release.exec(STORAGE_PODS[0], "cluster", "drain", pod, "--wait")
            assert result.returncode == 0, result.stderr
        release.upgrade({"storage": {"replicas": 3}}, "--set=confirmRevision=3")
        release.wait_until_ready()
    assert len(holders()) == 3
    release.wait_until_healthy()


def test_new_ingest_pod_gets_a_share_of_existing_clients(machine, release):
    lifetime_s = 10

    def received_lines(pods):
        texts = {host: release.request(host, "/metrics")[1] for host in addresses(pods)}
        pattern = re.compile(r"^alluvium_ingest_lines_total (\d+)", re.MULTILINE)
        return {host: int(pattern.search(text)[1]) for host, text in texts.items()}

    start(release, SEPARATE_PODS | {"settings": {"max_connection_age": f"{lifetime_s}s"}})
    old_addresses = addresses(machine.pods("ingest"))
    with release.persistent_writers(48):
        release.upgrade({"ingest": {"minReplicas": 3}})
        machine.wait_until("it is ready", lambda: sum(map(is_ready, machine.pods("ingest"))) == 3)
        pods = machine.pods("ingest")
        time.sleep(lifetime_s)
        before = received_lines(pods)
        time.sleep(lifetime_s)
        lines = {host: count - before[host] for host, count in received_lines(pods).items()}

    [new_address] = lines.keys() - old_addresses
    print("lines in the second lifetime:", lines, "new:", new_address)
    assert lines[new_address] >= sum(lines.values()) / 3 / 2 > 0


def test_lost_volume_is_rebuilt_and_blocks_evictions_meanwhile(machine, release):
    def evict(pod):
        path = f"/api/v1/namespaces/alluvium/pods/{pod}/eviction?dryRun=All"
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        return machine.run("create", "--raw", path, "--filename=-", body=eviction)

    release.install(THREE_PODS, volumes=3)
    release.wait_until_ready()
    with release.under_load():
        machine.kubectl("delete", f"pvc/data-{STORAGE_PODS[2]}", f"pod/{STORAGE_PODS[2]}")
        assert "disruption budget" in evict(STORAGE_PODS[0]).stderr
        machine.add_volumes(1)
        release.wait_until_ready()
        machine.wait_until("a pod may be evicted", lambda: evict(STORAGE_PODS[0]).returncode == 0)
    release.wait_until_healthy()


@pytest.mark.parametrize(
    "values",
    [SINGLE, BASE | {"mode": "cluster"}, SEPARATE_PODS],
    ids=["single", "three-pods-without-tls", "separate-pods"],
)
def test_writes_survive_a_restart_of_all_pods_and_are_backed_up(machine, release, values):
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "backups"}}
    machine.kubectl("create", "--filename=-", body=claim | {"spec": spec})
    backup = {"url": "file:///backups/daily", "claimName": "backups", "keep": 1}
    start(release, values | {"backup": backup})

    release.write_http("m,device_id=http v=1")
    release.write_mqtt("m,device_id=mqtt v=1")
    assert release.sql(DEVICES) == ["http", "mqtt"]
    for pod in release.node_pods():
        assert "mqtt" in release.exec(pod["metadata"]["name"], "sql", DEVICES).stdout

    # Every pod gets a new address.
    machine.kubectl("delete", "pods", f"--selector={COMPONENT}")
    release.wait_until_ready()
    release.write_http("m,device_id=restarted v=1")
    assert release.sql(DEVICES) == ["http", "mqtt", "restarted"]

    release.back_up()
    release.back_up()
    volume = machine.get("pvc/backups")["spec"]["volumeName"]
    listing = f"backup --to=file:///var/lib/{volume}/daily --list --format=jsonl"
    [kept] = machine.alluvium(listing).splitlines()
    assert json.loads(kept)["files"] > 0


@pytest.mark.parametrize("mode", ["single", "cluster"])
def test_tiered_data_is_backed_up_to_s3_and_restored_into_a_cluster(machine, release, bucket, mode):
    urls = {"objectStore": {"url": f"{bucket}/history"}, "backup": {"url": f"{bucket}/backups"}}
    examples = readme_values()
    values = merged(THREE_PODS | {key: examples[key] for key in urls}, urls)
    start(release, values | {"mode": mode})
    release.write_http("m,device_id=new v=1\nm,device_id=old v=1 1600000000000000000")
    release.sql("ALTER DATABASE \"default\" SET tier_after = '7d'")
    release.sql("COMPACT")
    tiers = "SELECT tier FROM system.files"
    machine.wait_until("the old day is tiered", lambda: "object_store" in release.sql(tiers))
    release.back_up()
    release.uninstall()

    claim, restore = yaml.safe_load_all((K8S / "restore.yaml").read_text())
    container(restore)["args"][1] = f"--from={bucket}/backups"
    machine.add_volumes(1)
    machine.kubectl("create", "--filename=-", body=object_list([claim, restore]))
    release.wait_for_success("--field-selector=metadata.name=restore")
    machine.kubectl("delete", "pod/restore")

    start(release, values)
    assert release.sql(DEVICES) == ["new", "old"]

    # The other nodes must get their own replicas, even if the backup is that of a single node.
    release.wait_until_healthy()
    machine.kubectl("delete", f"pvc/data-{STORAGE_PODS[0]}", f"pod/{STORAGE_PODS[0]}")
    assert release.sql(DEVICES) == ["new", "old"]
