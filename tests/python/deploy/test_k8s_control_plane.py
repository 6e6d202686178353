"""Installs and upgrades the chart on a real Kubernetes control plane on loopback.

etcd, the API server, the controller manager and the scheduler run as child processes. There is no
kubelet: machines are plain Node objects, no container runs, and the tests set the status of pods.
"""

import json
import os
import re
import secrets
import shutil
import subprocess
import time

import pytest

from harness.helm import CHART, IMAGE, K8S, container, readme_values
from harness.ports import free_ports

PROGRAMS = [
    "etcd",
    "helm",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kubectl",
    "openssl",
]
MISSING = [program for program in PROGRAMS if not shutil.which(program)]
TIMEOUT_S = 180
ZONE = "topology.kubernetes.io/zone"
COMPONENT = "app.kubernetes.io/component"
# (zone, CPUs) by machine. Zone a could take all storage pods, and its machines have the most room.
MACHINES = {"a1": ("a", 64), "a2": ("a", 64), "a3": ("a", 64), "b1": ("b", 3), "c1": ("c", 3)}
APPLY = ["apply", "--server-side", "--validate=strict", "--warnings-as-errors"]
# The values by release.
RELEASES = {"alluvium": readme_values() | {"zones": {"required": False}}, "single": IMAGE}

pytestmark = [
    pytest.mark.slow,
    pytest.mark.serial,
    pytest.mark.skipif(
        bool(MISSING),
        reason=f"needs {', '.join(MISSING)} (conda-forge packages kubernetes-server, "
        "kubernetes-client, kubernetes-helm and etcd); ./check --full installs them",
    ),
]


class ControlPlane:
    """The control plane's processes, with all their files in one directory."""

    def __init__(self, directory):
        self.directory = directory
        self.processes = {}
        self.environment = os.environ | {
            "KUBECONFIG": str(directory / "kubeconfig"),
            "KUBECACHEDIR": str(directory / "cache"),
        }
        banner = subprocess.check_output(["kube-apiserver", "--version"], text=True)
        self.version = tuple(map(int, re.search(r"v(\d+)\.(\d+)", banner).groups()))

    def start(self):
        client_port, peer_port, api_port = free_ports(3)
        etcd_url = f"http://127.0.0.1:{client_port}"
        self._write_credentials(api_port)
        self._spawn(
            "etcd",
            "--data-dir=etcd",
            f"--listen-client-urls={etcd_url}",
            f"--advertise-client-urls={etcd_url}",
            f"--listen-peer-urls=http://127.0.0.1:{peer_port}",
        )
        # The gate is on by default from 1.35. In 1.33 it copies a different label.
        gates = ["--feature-gates=PodTopologyLabelsAdmission=true"] * (self.version == (1, 34))
        self._spawn(
            "kube-apiserver",
            f"--etcd-servers={etcd_url}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            f"--secure-port={api_port}",
            "--cert-dir=certs",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.96.0.0/24",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://test",
            "--service-account-key-file=sa.key",
            "--service-account-signing-key-file=sa.key",
            *gates,
        )
        self.wait_until(
            "the API server is ready", lambda: self.run("get", "--raw=/readyz").returncode == 0
        )
        common = ["--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0"]
        self._spawn("kube-scheduler", *common)
        self._spawn(
            "kube-controller-manager",
            *common,
            "--service-account-private-key-file=sa.key",
            "--flex-volume-plugin-dir=plugins",
            # The machines send no heartbeats.
            "--node-monitor-grace-period=1h",
        )

    def _write_credentials(self, api_port):
        subprocess.run(
            ["openssl", "genrsa", "-out", self.directory / "sa.key", "2048"],
            check=True,
            capture_output=True,
        )
        token = secrets.token_hex(16)
        (self.directory / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
        cluster = {"server": f"https://127.0.0.1:{api_port}", "insecure-skip-tls-verify": True}
        context = {"cluster": "test", "user": "test", "namespace": "alluvium"}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": context}],
            "current-context": "test",
        }
        (self.directory / "kubeconfig").write_text(json.dumps(config))

    def _spawn(self, program, *arguments):
        with open(self.directory / f"{program}.log", "w") as log:
            self.processes[program] = subprocess.Popen(
                [program, *arguments],
                cwd=self.directory,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def stop(self):
        for process in reversed(self.processes.values()):
            process.kill()
            process.wait()

    def run(self, *arguments, body=None, program="kubectl"):
        """Runs `program` with `body` as JSON on its standard input."""
        return subprocess.run(
            [program, *arguments],
            input=json.dumps(body) if body else "",
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )

    def kubectl(self, *arguments, body=None):
        """Runs kubectl and returns its output. It must succeed without a warning."""
        result = self.run(*arguments, body=body)
        assert (result.returncode, result.stderr) == (0, ""), f"{arguments}: {result.stderr}"
        return result.stdout

    def helm(self, *arguments, body=None):
        """Runs helm and returns its errors and warnings."""
        result = self.run(*arguments, body=body, program="helm")
        assert result.returncode == 0 or result.stderr
        return result.stderr

    def upgrade(self, release, *flags):
        """Installs or upgrades one of `RELEASES`, and returns helm's errors and warnings."""
        command = ["upgrade", "--install", release, CHART, "--values=-", *flags]
        return self.helm(*command, body=RELEASES[release])

    def get(self, *arguments):
        return json.loads(self.kubectl("get", *arguments, "--output=json"))

    def pods(self, component):
        return self.get("pods", f"--selector={COMPONENT}={component}")["items"]

    def wait_until(self, description, condition):
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            for program, process in self.processes.items():
                log = self.directory / f"{program}.log"
                assert process.poll() is None, f"{program} exited:\n{log.read_text()[-2000:]}"
            assert time.monotonic() < deadline, (
                f"timed out waiting until {description}; the logs are in {self.directory}\n"
                + self.run("get", "events", "--field-selector=type=Warning").stdout
            )
            time.sleep(0.5)

    def wait_for_scheduled_pods(self, component, count):
        self.wait_until(
            f"{count} {component} pods are scheduled",
            lambda: sum("nodeName" in pod["spec"] for pod in self.pods(component)) == count,
        )
        return self.pods(component)

    def set_pod_readiness(self, index, is_ready):
        """Marks one storage pod as running, since longer ago than its minReadySeconds."""
        since = "2020-01-01T00:00:00Z"
        status = {
            "phase": "Running",
            "podIP": f"10.0.0.{index + 1}",
            "conditions": [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": since}],
        }
        patch = json.dumps({"status": status})
        pod = f"pod/alluvium-storage-{index}"
        self.kubectl("patch", pod, "--subresource=status", "--patch", patch)

    def set_storage_readiness(self, *readiness):
        """Marks the storage pods as running, and waits until the disruption budget has seen it."""
        self.wait_for_scheduled_pods("storage", len(readiness))
        for index, is_ready in enumerate(readiness):
            self.set_pod_readiness(index, is_ready)
        self.wait_until(
            "the disruption budget is current",
            lambda: self.get("pdb/alluvium-storage")["status"]["currentHealthy"] == sum(readiness),
        )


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
    objects = {"apiVersion": "v1", "kind": "List", "items": items}
    plane.kubectl("create", "--filename=-", body=objects)
    # New machines are tainted until the controller manager has seen that they are ready.
    plane.wait_until(
        "all machines accept pods",
        lambda: not any(node["spec"].get("taints") for node in plane.get("nodes")["items"]),
    )
    plane.kubectl(*APPLY, "--filename", K8S / "namespace.yaml")
    keys = [f"--from-literal={key}=secret" for key in ["admin-token", "cluster-secret"]]
    plane.kubectl("create", "secret", "generic", "alluvium", *keys)
    for release in RELEASES:
        assert plane.upgrade(release) == ""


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
    plane.wait_for_scheduled_pods(component, count)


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
    pods = plane.wait_for_scheduled_pods("storage", 3)
    assert {MACHINES[pod["spec"]["nodeName"]][0] for pod in pods} == {"a", "b", "c"}


def test_storage_pods_get_the_zone_of_their_machine(plane):
    if plane.version < (1, 34):
        pytest.skip("needs Kubernetes 1.34 or newer")
    for pod in plane.wait_for_scheduled_pods("storage", 3):
        assert pod["metadata"]["labels"].get(ZONE) == MACHINES[pod["spec"]["nodeName"]][0]


def test_unready_storage_pods_are_published_to_their_peers(plane):
    def published_hosts():
        selector = "--selector=kubernetes.io/service-name=alluvium-storage"
        slices = plane.get("endpointslices", selector)
        endpoints = [e for item in slices["items"] for e in item["endpoints"] or []]
        # DNS serves the endpoints that are `ready`. `serving` is the readiness of the pod.
        return {
            e["hostname"]
            for e in endpoints
            if e["conditions"]["ready"] and not e["conditions"]["serving"]
        }

    plane.set_storage_readiness(False, False, False)
    expected = {f"alluvium-storage-{index}" for index in range(3)}
    plane.wait_until("all storage pods are published", lambda: published_hosts() == expected)


def test_no_storage_pod_is_evicted_while_another_catches_up(plane):
    def evict(pod):
        path = f"/api/v1/namespaces/alluvium/pods/{pod}/eviction?dryRun=All"
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        return plane.run("create", "--raw", path, "--filename=-", body=eviction)

    plane.set_storage_readiness(True, True, False)
    assert "disruption budget" in evict("alluvium-storage-0").stderr
    plane.set_storage_readiness(True, True, True)
    result = evict("alluvium-storage-0")
    assert result.returncode == 0, result.stderr


def generations(plane):
    """Returns numbers that change whenever the specification of a StatefulSet does."""
    return [item["metadata"]["generation"] for item in plane.get("statefulsets")["items"]]


def test_upgrade_without_changes_restarts_and_scales_nothing(plane):
    pods = {pod["metadata"]["uid"] for pod in plane.wait_for_scheduled_pods("query", 3)}
    before = plane.get("statefulset/alluvium-storage", "deployment/alluvium-query")["items"]
    assert plane.upgrade("alluvium") == ""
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
        ("single", "volume.size=1Gi", "is invalid"),
    ],
)
def test_dangerous_upgrade_is_refused(plane, release, change, message):
    plane.wait_for_scheduled_pods("node", 1)
    before = generations(plane)
    assert message in plane.upgrade(release, f"--set={change}")
    assert generations(plane) == before


def test_certificate_without_a_ca_is_refused_with_the_remedy(plane):
    plane.kubectl("create", "secret", "generic", "public", "--from-literal=tls.crt=any")
    assert "set tls.publicName" in plane.upgrade("alluvium", "--set=tls.secretName=public")


# The remaining tests replace or remove pods, so they come last.


def test_upgrade_replaces_one_storage_pod_at_a_time(plane):
    def terminating_pods():
        metadata = [pod["metadata"] for pod in plane.pods("storage")]
        return [item["name"] for item in metadata if "deletionTimestamp" in item]

    plane.set_storage_readiness(True, True, True)
    assert plane.upgrade("alluvium", "--set=image.tag=next,settings.log=debug") == ""
    for index in [2, 1, 0]:
        name = f"alluvium-storage-{index}"
        plane.wait_until("a pod terminates", terminating_pods)
        assert terminating_pods() == [name]
        # A kubelet would complete the deletion.
        plane.run("delete", "pod", name, "--force", "--wait=false").check_returncode()

        replacement = container(plane.wait_for_scheduled_pods("storage", 3)[index])
        assert replacement["image"].endswith(":next")
        assert {"name": "ALLUVIUM_LOG", "value": "debug"} in replacement["env"]
        assert not terminating_pods()
        plane.set_pod_readiness(index, True)


def test_each_removal_of_storage_nodes_needs_its_own_confirmation(plane):
    assert plane.upgrade("alluvium", "--set=storage.replicas=5") == ""
    error = plane.upgrade("alluvium", "--set=storage.replicas=4")
    confirmation = re.search(r"from 5 to 4: .* (--set \S+)", error)[1].split()
    assert plane.upgrade("alluvium", "--set=storage.replicas=4", *confirmation) == ""
    assert "storage.replicas from 4 to 3" in plane.upgrade("alluvium", *confirmation)


def test_volume_size_can_change_after_the_stateful_set_is_orphaned(plane):
    plane.kubectl("delete", "statefulset/single", "--cascade=orphan")
    assert plane.upgrade("single", "--set=volume.size=200Gi") == ""
    assert plane.get("statefulset/single")


def test_uninstalling_keeps_the_secret_and_the_claims(plane):
    names = ["secret/alluvium", *(f"pvc/data-alluvium-storage-{index}" for index in range(3))]
    before = plane.get(*names)
    assert plane.helm("uninstall", "alluvium") == ""
    plane.wait_until(
        "the storage pods terminate",
        lambda: all("deletionTimestamp" in pod["metadata"] for pod in plane.pods("storage")),
    )
    assert "would abandon" in plane.upgrade("alluvium", "--set=mode=single")
    assert plane.upgrade("alluvium") == ""
    assert plane.get(*names) == before
