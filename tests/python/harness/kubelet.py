"""A stand-in for the kubelet, which runs the pods of a rendered chart as processes.

Each pod has its own network namespace, mount namespace and root directory, so its arguments,
variables, ports and paths are used unchanged. It runs as the user of its security context and can
write only to its volumes. /etc/hosts replaces DNS, and a Service resolves to its pods. Resource
limits and network policies are not enforced.
"""

import os
import pathlib
import shlex
import shutil
import ssl
import subprocess
import urllib.request

from harness import BINARY, TIMEOUT_S, wait_until
from harness.helm import WORKLOADS, container, environment, of_kind, pod_fields, template
from harness.network import Network

ENTRYPOINT = "/usr/local/bin/alluvium"
SYSTEM_PATHS = ["/lib", "/lib64", "/usr/lib", "/etc/ssl/certs", "/dev", "/proc"]
MAX_PODS = 6


class Pod:
    """One pod of `workload` on the network namespace `host`."""

    def __init__(self, kubelet, workload, name, host):
        self.kubelet = kubelet
        self.workload = workload
        self.name = name
        self.host = host
        self.spec = template(workload)["spec"]
        self.container = container(workload)
        self.root = kubelet.directory / "pods" / name
        self.log = self.root.with_suffix(".log")
        self.mounts = {}
        self.process = None

    def start(self):
        self._create_root()
        self.process = self._spawn([ENTRYPOINT, *self.container["args"]])

    def _create_root(self):
        self.mounts = {path: path for path in SYSTEM_PATHS if os.path.exists(path)}
        self.mounts[ENTRYPOINT] = os.path.abspath(BINARY)
        for mount in self.container.get("volumeMounts", []):
            self.mounts[mount["mountPath"]] = self._create_volume(mount["name"])

        for path, source in self.mounts.items():
            target = pathlib.Path(f"{self.root}{path}")
            target.parent.mkdir(parents=True, exist_ok=True)
            if os.path.isdir(source):
                target.mkdir(exist_ok=True)
            else:
                target.touch()
        (self.root / "etc/hosts").write_text(self.kubelet.hosts_file())
        (self.root / "etc/host.conf").write_text("multi on\n")
        (self.root / "etc/nsswitch.conf").write_text("hosts: files\n")

    def _create_volume(self, name):
        """Returns the directory of a volume. Only that of a claim survives a restart."""
        volumes = {volume["name"]: volume for volume in self.spec["volumes"]}
        for claim in self.workload["spec"].get("volumeClaimTemplates", []):
            prefix = claim["metadata"]["name"]
            volumes[prefix] = {"persistentVolumeClaim": {"claimName": f"{prefix}-{self.name}"}}

        if claim := volumes[name].get("persistentVolumeClaim"):
            directory = self.kubelet.claims / claim["claimName"]
        else:
            directory = self.root.with_suffix(f".{name}")
            shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True, exist_ok=True)
        os.chown(directory, 0, self.spec["securityContext"]["fsGroup"])
        directory.chmod(0o2770)

        if secret := volumes[name].get("secret"):
            contents = self.kubelet.secrets[secret["secretName"]]
            for item in secret.get("items", [{"key": key, "path": key} for key in contents]):
                (directory / item["path"]).write_text(contents[item["key"]])
                (directory / item["path"]).chmod(secret["defaultMode"])
            directory.chmod(0o750)
        return directory

    def _spawn(self, command):
        fields = pod_fields(self.name, self.host.address, f"zone-{self.name[-1]}")
        variables = environment(self.workload, fields, self.kubelet.secrets)
        user = "--userspec={runAsUser}:{runAsGroup}".format(**self.spec["securityContext"])
        script = [
            ["mount", "--rbind", str(source), f"{self.root}{path}"]
            for path, source in self.mounts.items()
        ]
        script.append(["exec", "chroot", user, str(self.root), *command])
        with self.host.entered(), open(self.log, "a") as log:
            return subprocess.Popen(
                ["unshare", "--mount", "sh", "-ec", "\n".join(map(shlex.join, script))],
                env=variables | {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def exec(self, *command):
        """Runs a command in the container and returns its exit code."""
        process = self._spawn(command)
        try:
            return process.wait(2 * TIMEOUT_S)
        finally:
            process.kill()

    def port(self, name):
        [number] = [p["containerPort"] for p in self.container["ports"] if p["name"] == name]
        return number

    def is_passing(self, probe):
        """Runs a probe. Like the kubelet, it sends no token and accepts any certificate."""
        assert self.process.poll() is None, f"{self.name} exited"
        get = self.container[probe]["httpGet"]
        url = f"{get['scheme']}://{self.host.address}:{self.port(get['port'])}{get['path']}"
        timeout = self.container[probe].get("timeoutSeconds", 1)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        try:
            with self.kubelet.client.entered():
                urllib.request.urlopen(url, timeout=timeout, context=context).close()
        except OSError:
            return False
        return True

    def wait_until_ready(self):
        for probe in ["startupProbe", "readinessProbe", "livenessProbe"]:
            wait_until(f"{self.name} passes its {probe}", lambda: self.is_passing(probe))

    def terminate(self):
        """Runs the preStop command and sends SIGTERM. Both must succeed."""
        if hook := self.container.get("lifecycle", {}).get("preStop", {}).get("exec"):
            assert self.exec(*hook["command"]) == 0
        self.process.terminate()
        assert self.process.wait(self.spec["terminationGracePeriodSeconds"]) == 0


class Kubelet:
    """The pods of one release, and the host `client` from which tests reach them."""

    def __init__(self, directory):
        self.directory = directory
        self.claims = directory / "claims"
        self.network = Network(["client", *range(MAX_PODS)])
        self.client = self.network.hosts["client"]
        self.secrets = {}
        self.services = []
        self.pods = []

    def _add_pod(self, workload, name):
        self.pods.append(Pod(self, workload, name, self.network.hosts[len(self.pods)]))
        return self.pods[-1]

    def install(self, objects):
        """Starts all pods, of which a Deployment has one, and waits until they are ready."""
        self.services = of_kind(objects, "Service")
        for workload in of_kind(objects, *WORKLOADS):
            for index in range(workload["spec"].get("replicas", 1)):
                self._add_pod(workload, f"{workload['metadata']['name']}-{index}")
        for pod in self.pods:
            pod.start()
        for pod in self.pods:
            pod.wait_until_ready()

    def run_to_completion(self, job):
        """Runs a Pod or the pod of a CronJob, which must succeed."""
        pod = self._add_pod(job, job["metadata"]["name"])
        pod.start()
        assert pod.process.wait(TIMEOUT_S) == 0
        self.pods.remove(pod)

    def _select_pods(self, service):
        selector = service["spec"]["selector"].items()
        return [
            pod
            for pod in self.pods
            if selector <= template(pod.workload)["metadata"].get("labels", {}).items()
        ]

    def endpoint(self, name, port):
        """Returns the (address, port) to which a Service forwards `port`."""
        [service] = [s for s in self.services if s["metadata"]["name"] == name]
        [target] = [p["targetPort"] for p in service["spec"]["ports"] if p["port"] == port]
        pod = self._select_pods(service)[0]
        return pod.host.address, pod.port(target)

    def hosts_file(self):
        lines = ["127.0.0.1 localhost\n"]
        for service in self.services:
            name = service["metadata"]["name"]
            domain = f"{name}.{service['metadata']['namespace']}.svc"
            is_headless = service["spec"].get("clusterIP") == "None"
            for pod in self._select_pods(service):
                lines.append(f"{pod.host.address} {name} {domain}\n")
                if is_headless and pod.workload["spec"].get("serviceName") == name:
                    lines.append(f"{pod.host.address} {pod.name}.{domain}\n")
        return "".join(lines)

    def kill_pods(self):
        """Kills all pods and keeps their claims. It prints their logs, for a failure's report."""
        for pod in self.pods:
            if pod.process:
                pod.process.kill()
                pod.process.wait()
                print(f"{pod.log}:\n{pod.log.read_text()[-3000:]}")
        self.pods = []

    def close(self):
        self.kill_pods()
        self.network.close()
