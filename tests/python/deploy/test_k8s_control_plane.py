"""Installs and upgrades the chart on a real Kubernetes control plane on loopback.

Machines are plain Node objects, so that there can be several zones. Pods are admitted and
scheduled, but do not run; test_k8s_pods.py runs them.
"""

import re

import pytest

from harness.control_plane import PROGRAMS, ControlPlane, needs_programs, object_list
from harness.helm import IMAGE, K8S, readme_values

pytestmark = [pytest.mark.slow, pytest.mark.serial, needs_programs(PROGRAMS)]

ZONE = "topology.kubernetes.io/zone"
# (zone, CPUs) by machine. Zone a could take all storage pods, and its machines have the most room.
MACHINES = {"a1": ("a", 64), "a2": ("a", 64), "a3": ("a", 64), "b1": ("b", 3), "c1": ("c", 3)}
APPLY = ["apply", "--server-side", "--validate=strict", "--warnings-as-errors"]
# The values by release.
RELEASES = {"alluvium": readme_values() | {"zones": {"required": False}}, "single": IMAGE}


def upgrade(plane, release, *flags):
    return plane.upgrade(release, RELEASES[release], *flags)


def wait_for_scheduled_pods(plane, component, count):
    plane.wait_until(
        f"{count} {component} pods are scheduled",
        lambda: sum("nodeName" in pod["spec"] for pod in plane.pods(component)) == count,
    )
    return plane.pods(component)


def machine(name, zone, cpus):
    return {
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name, ZONE: zone}},
        "status": {
            "capacity": {"cpu": str(cpus), "memory": f"{5 * cpus}Gi", "pods": "50"},
            "conditions": [{"type": "Ready", "status": "True"}],
        },
    }


def volume(name):
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": name},
        "spec": {
            "capacity": {"storage": "100Gi"},
            "accessModes": ["ReadWriteOnce"],
            "hostPath": {"path": f"/{name}"},
        },
    }


def deploy(plane):
    """Creates the machines and volumes, and installs the releases as the README does."""
    items = [machine(name, *properties) for name, properties in MACHINES.items()]
    items += [volume(f"volume-{index}") for index in range(4)]
    plane.kubectl("create", "--filename=-", body=object_list(items))
    # New machines are tainted until the controller manager has seen that they are ready.
    plane.wait_until(
        "all machines accept pods",
        lambda: not any(node["spec"].get("taints") for node in plane.get("nodes")["items"]),
    )
    plane.kubectl(*APPLY, "--filename", K8S / "namespace.yaml")
    keys = [f"--from-literal={key}=secret" for key in ["admin-token", "cluster-secret"]]
    plane.kubectl("create", "secret", "generic", "alluvium", *keys)
    for release in RELEASES:
        assert upgrade(plane, release) == ""


@pytest.fixture(scope="module")
def plane(tmp_path_factory):
    plane = ControlPlane(tmp_path_factory.mktemp("kubernetes"))
    try:
        plane.start()
        deploy(plane)
        yield plane
    finally:
        plane.stop()


@pytest.mark.parametrize(
    "component, count", [("storage", 3), ("ingest", 3), ("query", 3), ("node", 1)]
)
def test_all_pods_are_admitted_and_scheduled(plane, component, count):
    wait_for_scheduled_pods(plane, component, count)


def test_remaining_manifests_are_admitted(plane):
    for name in ["recover-metadata.yaml", "restore.yaml"]:
        plane.kubectl(*APPLY, "--dry-run=server", "--filename", K8S / name)


def test_backup_pod_is_admitted_and_scheduled(plane):
    plane.kubectl("create", "job", "backup-now", "--from=cronjob/alluvium-backup")
    plane.wait_until(
        "a backup pod is scheduled",
        lambda: any("nodeName" in pod["spec"] for pod in plane.pods("backup")),
    )


def test_unrestricted_pods_are_rejected(plane):
    """The control for the tests above. For a workload, a violation is only a warning."""
    plane.wait_until(
        "the default service account exists",
        lambda: plane.run("get", "serviceaccount/default").returncode == 0,
    )
    for command in [["run"], ["create", "deployment", "--warnings-as-errors"]]:
        result = plane.run(*command, "control", "--image=none", "--dry-run=server")
        assert result.returncode != 0 and 'PodSecurity "restricted' in result.stderr, result.stderr
        assert ("Forbidden" in result.stderr) == (command == ["run"]), result.stderr


def test_storage_pods_are_in_three_zones(plane):
    pods = wait_for_scheduled_pods(plane, "storage", 3)
    assert {MACHINES[pod["spec"]["nodeName"]][0] for pod in pods} == {"a", "b", "c"}


def test_storage_pods_get_the_zone_of_their_machine(plane):
    if plane.version < (1, 34):
        pytest.skip("needs Kubernetes 1.34 or newer")
    for pod in wait_for_scheduled_pods(plane, "storage", 3):
        assert pod["metadata"]["labels"].get(ZONE) == MACHINES[pod["spec"]["nodeName"]][0]


def generations(plane):
    """Returns numbers that change whenever the specification of a StatefulSet does."""
    return [item["metadata"]["generation"] for item in plane.get("statefulsets")["items"]]


def test_upgrade_without_changes_restarts_and_scales_nothing(plane):
    pods = {pod["metadata"]["uid"] for pod in wait_for_scheduled_pods(plane, "query", 3)}
    before = plane.get("statefulset/alluvium-storage", "deployment/alluvium-query")["items"]
    assert upgrade(plane, "alluvium") == ""
    after = plane.get("statefulset/alluvium-storage", "deployment/alluvium-query")["items"]
    assert [item["spec"] for item in after] == [item["spec"] for item in before]
    assert {pod["metadata"]["uid"] for pod in plane.pods("query")} == pods


@pytest.mark.parametrize(
    "release, change, message",
    [
        ("alluvium", "mode=single", "would abandon the volume claim data-alluvium-storage-0"),
        ("single", "mode=cluster", "would abandon the volume claim data-single-0"),
        ("alluvium", "secretName=other", "dangerous change of secretName"),
        ("alluvium", "tls.enabled=false", "dangerous change of tls.enabled"),
        ("alluvium", "objectStore.url=s3://other", "dangerous change of objectStore.url"),
        ("alluvium", "backup.url=", "dangerous change of backup.url"),
        ("alluvium", "query.enabled=false", "dangerous change of query.enabled"),
        ("single", "volume.size=1Gi", "is invalid"),
    ],
)
def test_dangerous_upgrade_is_refused(plane, release, change, message):
    wait_for_scheduled_pods(plane, "node", 1)
    before = generations(plane)
    assert message in upgrade(plane, release, f"--set={change}")
    assert generations(plane) == before


def test_certificate_without_a_ca_is_refused_with_the_remedy(plane):
    plane.kubectl("create", "secret", "generic", "public", "--from-literal=tls.crt=any")
    assert "set tls.publicName" in upgrade(plane, "alluvium", "--set=tls.secretName=public")


# The remaining tests replace or remove pods, so they come last.


def test_each_removal_of_storage_nodes_needs_its_own_confirmation(plane):
    assert upgrade(plane, "alluvium", "--set=storage.replicas=5") == ""
    error = upgrade(plane, "alluvium", "--set=storage.replicas=4")
    confirmation = re.search(r"from 5 to 4: .* (--set \S+)", error)[1].split()
    assert upgrade(plane, "alluvium", "--set=storage.replicas=4", *confirmation) == ""
    assert "storage.replicas from 4 to 3" in upgrade(plane, "alluvium", *confirmation)


def test_volume_size_can_change_after_the_stateful_set_is_orphaned(plane):
    plane.kubectl("delete", "statefulset/single", "--cascade=orphan")
    assert upgrade(plane, "single", "--set=volume.size=200Gi") == ""
    assert plane.get("statefulset/single")


def test_uninstalling_keeps_the_secret_and_the_claims(plane):
    names = ["secret/alluvium", *(f"pvc/data-alluvium-storage-{index}" for index in range(3))]
    before = plane.get(*names)
    assert plane.helm("uninstall", "alluvium") == ""
    plane.wait_until(
        "the storage pods terminate",
        lambda: all("deletionTimestamp" in pod["metadata"] for pod in plane.pods("storage")),
    )
    assert "would abandon" in upgrade(plane, "alluvium", "--set=mode=single")
    assert upgrade(plane, "alluvium") == ""
    assert plane.get(*names) == before
