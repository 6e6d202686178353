"""A real Kubernetes control plane: etcd, API server, controller manager and scheduler."""

import json
import os
import re
import secrets
import shutil
import subprocess
import time

import pytest

from harness.helm import CHART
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
TIMEOUT_S = 300
COMPONENT = "app.kubernetes.io/component"
SERVICE_RANGE = "10.96.0.0/24"


def needs_programs(programs):
    """Returns a mark that skips a test unless all `programs` are installed."""
    missing = [program for program in programs if not shutil.which(program)]
    reason = f"needs {', '.join(missing)}; ./check --full installs them"
    return pytest.mark.skipif(bool(missing), reason=reason)


def object_list(items):
    return {"apiVersion": "v1", "kind": "List", "items": items}


class ControlPlane:
    """The control plane's processes, with all their files in one directory."""

    address = "127.0.0.1"

    def __init__(self, directory):
        self.directory = directory
        self.processes = {}
        # The command that precedes every program.
        self.launcher = []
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
            f"--bind-address={self.address}",
            f"--advertise-address={self.address}",
            f"--secure-port={api_port}",
            "--cert-dir=certs",
            "--endpoint-reconciler-type=none",
            f"--service-cluster-ip-range={SERVICE_RANGE}",
            "--kubelet-preferred-address-types=InternalIP",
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
            # The machines may be plain objects, which send no heartbeats.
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
        cluster = {"server": f"https://{self.address}:{api_port}", "insecure-skip-tls-verify": True}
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

    def _spawn(self, program, *arguments, name=None):
        name = name or program
        with open(self.directory / f"{name}.log", "w") as log:
            self.processes[name] = subprocess.Popen(
                [*self.launcher, program, *arguments],
                cwd=self.directory,
                env=self.environment,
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
            [*self.launcher, program, *arguments],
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

    def upgrade(self, release, values, *flags):
        """Installs or upgrades a release, and returns helm's errors and warnings."""
        command = ["upgrade", "--install", release, CHART, "--values=-", *flags]
        return self.helm(*command, body=values)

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
