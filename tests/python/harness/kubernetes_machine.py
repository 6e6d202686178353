"""A Kubernetes cluster of one machine, with a real kubelet, containerd, kube-proxy and CoreDNS.

Everything runs in new namespaces and cgroups, which `stop` removes. A kubelet changes settings of
the kernel, so /sys and /proc/sys are read-only there, except for the network namespace's own
settings. No container engine is needed, and no image is downloaded. Network policies are not
enforced, and there is no metrics-server.
"""

import contextlib
import hashlib
import io
import json
import os
import pathlib
import re
import secrets
import shutil
import subprocess
import tarfile

from harness import BINARY, ROOT, wait_until
from harness.control_plane import SERVICE_RANGE, ControlPlane, object_list
from harness.network import UnsupportedError, in_network_namespace

MACHINE_PROGRAMS = ["coredns", "getent", "ip", "kube-proxy", "kubelet", "nsenter", "setpriv"]
# Debian's packages of the container runtime, which tests/install-tools unpacks.
RUNTIME = pathlib.Path(
    os.environ.get("CARGO_TARGET_DIR", ROOT / "target"), "tools/containerd-root/usr"
)
NAMESPACES = ["--mount", "--pid", "--net", "--ipc", "--uts", "--cgroup"]
CGROUP_ROOT = pathlib.Path("/sys/fs/cgroup")
ADDRESS = "10.77.0.1"
POD_RANGE = "10.244.0.0/16"
STALE_DNS_PORT = 5353
PAUSE_IMAGE = "registry.example/pause:1"

# The arguments are the address, the two ranges, and the controllers of each cgroup hierarchy.
BOOT_SCRIPT = """
hostname machine
ip link set lo up
ip link add machine type bridge
ip address add "$1/24" dev machine
ip link set machine up
# A packet for a deleted pod gets no response, as on a real network.
ip route add blackhole "$2"
ip route add "$3" dev machine
echo 1 >/proc/sys/net/ipv4/ip_forward
shift 3

mount -t sysfs -o ro sysfs /sys
mount -t tmpfs tmpfs /sys/fs/cgroup
for hierarchy; do
    mkdir "/sys/fs/cgroup/${hierarchy#name=}"
    mount -t cgroup -o "$hierarchy" cgroup "/sys/fs/cgroup/${hierarchy#name=}"
done

mount --bind /proc/sys /proc/sys
mount --bind /proc/sys/net /proc/sys/net
mount -o remount,bind,ro /proc/sys
# The kubelet refuses to start unless it reads these values.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \\
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=$(mktemp --tmpdir=.)
    echo "${setting#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
done

mkdir lib log
mount --bind resolv.conf /etc/resolv.conf
mount --bind lib /var/lib
mount --bind log /var/log
mount -t tmpfs tmpfs /run
mount --make-rshared /
touch booted
exec catatonit -P
"""

CONTAINERD_CONFIG = f"""
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]

[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE_IMAGE}"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {{ bin_dir = "{RUNTIME}/lib/cni", conf_dir = "/var/lib/cni-config" }}
"""

CNI_CONFIG = {
    "cniVersion": "0.4.0",
    "name": "pods",
    "type": "ptp",
    "ipam": {"type": "host-local", "subnet": POD_RANGE, "routes": [{"dst": "0.0.0.0/0"}]},
}

KUBELET_CONFIG = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
    "clusterDNS": [ADDRESS],
    "clusterDomain": "cluster.local",
    "resolvConf": "",
    "protectKernelDefaults": True,
    "oomScoreAdj": 0,
    "failSwapOn": False,
    "volumePluginDir": "/var/lib/volume-plugins",
    # The disk is shared with the host, however full that is.
    "evictionHard": {"memory.available": "100Mi"},
    "imageGCHighThresholdPercent": 100,
}

# The default class. Its volumes are bound when their pod is scheduled.
STORAGE_CLASS = {
    "apiVersion": "storage.k8s.io/v1",
    "kind": "StorageClass",
    "metadata": {
        "name": "local",
        "annotations": {"storageclass.kubernetes.io/is-default-class": "true"},
    },
    "provisioner": "kubernetes.io/no-provisioner",
    "volumeBindingMode": "WaitForFirstConsumer",
}


def own_cgroups():
    """Returns {controllers: directory} of this process's cgroups of version 1."""
    cgroups = {}
    for line in pathlib.Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers:
            hierarchy = CGROUP_ROOT / controllers.removeprefix("name=")
            cgroups[controllers] = hierarchy / path.lstrip("/")
    return cgroups


def ensure_supported():
    """Raises `UnsupportedError` unless this host can run a `Machine`."""
    if not (RUNTIME / "bin/containerd").exists():
        raise UnsupportedError(f"real pods need containerd in {RUNTIME}; ./check --full unpacks it")
    if os.geteuid() != 0 or subprocess.call(["unshare", *NAMESPACES, "--fork", "true"]):
        raise UnsupportedError("real pods need root with the right to create namespaces")
    cgroups = own_cgroups()
    if "memory" not in cgroups or not all(os.access(path, os.W_OK) for path in cgroups.values()):
        raise UnsupportedError("real pods need writable cgroups of version 1")


def libraries(program):
    """Returns the shared libraries of `program`, from where an image without a cache finds them."""
    env = os.environ | {"LD_LIBRARY_PATH": f"/lib/{os.uname().machine}-linux-gnu"}
    listing = subprocess.run(["ldd", program], capture_output=True, text=True, env=env).stdout
    return re.findall(r"(/\S+) \(0x", listing)


def with_libraries(program, path):
    """Returns {path in an image: file} for `program` at `path`, and for its shared libraries."""
    return {path: program} | {library: library for library in libraries(program)}


class Machine(ControlPlane):
    """The cluster. Each name in `images` is an image with the binary under test."""

    address = ADDRESS

    def __init__(self, directory, images):
        ensure_supported()
        super().__init__(directory)
        self.images = images
        self.cgroups = []
        self.network = None

        [libraries] = RUNTIME.glob("lib/*-linux-gnu")
        self.environment |= {
            "PATH": f"{directory}/bin:{RUNTIME}/bin:{RUNTIME}/sbin:{os.environ['PATH']}",
            "LD_LIBRARY_PATH": str(libraries),
            "XTABLES_LIBDIR": str(libraries / "xtables"),
        }

    def start(self):
        self._boot()
        super().start()
        self._start_containerd()
        self._start_kubelet()
        self._start_dns("coredns", port=53, cache_s=0)
        self.kubectl("create", "--filename=-", body=STORAGE_CLASS)

    def stop(self):
        # The end of the first process ends all others in its namespace.
        super().stop()
        if self.network:
            self.network.close()

        def is_removed(cgroup):
            for directory, _, _ in os.walk(cgroup, topdown=False):
                with contextlib.suppress(OSError):
                    os.rmdir(directory)
            return not cgroup.exists()

        for cgroup in self.cgroups:
            wait_until(f"{cgroup} is removed", lambda: is_removed(cgroup))
        # This holds the images and the volumes. The logs remain.
        shutil.rmtree(self.directory / "lib", ignore_errors=True)

    def _boot(self):
        """Creates the cgroups and the namespaces, and makes all later programs run in them."""
        parents = own_cgroups()
        for parent in parents.values():
            cgroup = parent / f"alluvium-test-{secrets.token_hex(4)}"
            cgroup.mkdir()
            self.cgroups.append(cgroup)
            for name in ["cpuset.cpus", "cpuset.mems"]:
                if (parent / name).exists():
                    (cgroup / name).write_text((parent / name).read_text())
        joins = [f"echo $$ >'{cgroup}/cgroup.procs'" for cgroup in self.cgroups]
        self.launcher = ["sh", "-ec", "\n".join([*joins, 'exec "$@"']), "join"]
        self.launcher += ["setpriv", "--bounding-set=-sys_module,-sys_time"]

        (self.directory / "bin").mkdir()
        for suffix in ["", "-save", "-restore"]:
            link = self.directory / f"bin/iptables{suffix}"
            link.symlink_to(RUNTIME / "sbin/xtables-nft-multi")
        (self.directory / "resolv.conf").write_text(
            f"nameserver {ADDRESS}\nsearch alluvium.svc.cluster.local\noptions ndots:5\n"
        )

        unshare = [*NAMESPACES, "--kill-child", "--mount-proc", "--propagation=private"]
        arguments = [ADDRESS, POD_RANGE, SERVICE_RANGE, *parents]
        self._spawn("unshare", *unshare, "sh", "-ec", BOOT_SCRIPT, "boot", *arguments)
        self.wait_until("the namespaces exist", (self.directory / "booted").exists)

        parent_pid = str(self.processes["unshare"].pid)
        pid = int(subprocess.check_output(["pgrep", "--parent", parent_pid]))
        self.launcher += ["nsenter", f"--target={pid}", *NAMESPACES, "--wd"]
        self.network = io.FileIO(f"/proc/{pid}/ns/net")

    def _start_containerd(self):
        (self.directory / "containerd.toml").write_text(CONTAINERD_CONFIG)
        (self.directory / "lib/cni-config").mkdir()
        (self.directory / "lib/cni-config/pods.conf").write_text(json.dumps(CNI_CONFIG))
        self._spawn("containerd", "--config=containerd.toml")
        self.wait_until(
            "containerd is ready", lambda: self.run("version", program="ctr").returncode == 0
        )

        pause = with_libraries(RUNTIME / "bin/catatonit", "/pause")
        self._import_image([PAUSE_IMAGE], pause, ["/pause", "-P"])
        entrypoint = "/usr/local/bin/alluvium"
        files = with_libraries(os.path.abspath(BINARY), entrypoint)
        authorities = "/etc/ssl/certs/ca-certificates.crt"
        self._import_image(self.images, files | {authorities: authorities}, [entrypoint])

    def _import_image(self, names, files, entrypoint):
        """Builds an image of one layer with `files`, which maps its paths to those of the host."""
        directory = self.directory / "image"
        directory.mkdir()
        with tarfile.open(directory / "layer.tar", "w", dereference=True) as layer:
            for path, source in files.items():
                layer.add(source, path)
        with open(directory / "layer.tar", "rb") as layer:
            digest = hashlib.file_digest(layer, "sha256").hexdigest()

        config = {
            "os": "linux",
            "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
            "config": {"Entrypoint": entrypoint, "Env": ["PATH=/usr/local/bin"], "User": "65532"},
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
        }
        manifest = [{"Config": "config.json", "RepoTags": names, "Layers": ["layer.tar"]}]
        (directory / "config.json").write_text(json.dumps(config))
        (directory / "manifest.json").write_text(json.dumps(manifest))
        self.shell("cd image; tar --create * | ctr --namespace k8s.io images import -")
        shutil.rmtree(directory)

    def _start_kubelet(self):
        (self.directory / "kubelet.json").write_text(json.dumps(KUBELET_CONFIG))
        self._spawn(
            "kubelet", "--config=kubelet.json", "--kubeconfig=kubeconfig", f"--node-ip={ADDRESS}"
        )

        def is_ready():
            nodes = self.get("nodes")["items"]
            return nodes and not nodes[0]["spec"].get("taints")

        self.wait_until("the machine accepts pods", is_ready)
        # Without this label, the chart's anti-affinity lets storage pods share the machine.
        self.kubectl("label", "node/machine", "kubernetes.io/hostname-")
        self._spawn(
            "kube-proxy",
            "--kubeconfig=kubeconfig",
            "--oom-score-adj=0",
            "--conntrack-max-per-core=0",
            "--conntrack-tcp-timeout-established=0",
            "--conntrack-tcp-timeout-close-wait=0",
        )

    def _start_dns(self, name, port, cache_s):
        """Starts a DNS server that logs all queries to NAME.log."""
        lines = [f".:{port} {{", f"bind {ADDRESS}", "log", "kubernetes cluster.local {"]
        lines += ["kubeconfig kubeconfig test", f"ttl {cache_s}", "}"]
        lines += [f"cache {cache_s}"] * (cache_s > 0)
        (self.directory / f"{name}.conf").write_text("\n".join([*lines, "}"]))
        self._spawn("coredns", f"-conf={name}.conf", name=name)
        log = self.directory / f"{name}.log"
        self.wait_until("DNS is ready", lambda: "CoreDNS-" in log.read_text())

    def shell(self, script):
        """Runs a script on the machine and returns its output. It must succeed."""
        result = self.run("-ec", script, program="sh")
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def alluvium(self, arguments):
        """Runs the binary under test on the machine, as `shell` does."""
        return self.shell(f"'{os.path.abspath(BINARY)}' {arguments}")

    def entered(self):
        """Returns a context manager that moves the current thread to the machine's network."""
        return in_network_namespace(self.network)

    def resolve(self, name):
        """Returns the addresses of a name in the namespace `alluvium`."""
        output = self.run("ahostsv4", name, program="getent").stdout
        return {line.split()[0] for line in output.splitlines()}

    def count_dns_queries(self):
        return (self.directory / "coredns.log").read_text().count("\n")

    @contextlib.contextmanager
    def stale_dns(self, sources, names):
        """Sends the DNS queries of `sources` and `resolve` to a cache that holds `names`."""
        self._start_dns("stale-dns", STALE_DNS_PORT, cache_s=3600)
        action = f"--protocol udp --dport 53 --jump DNAT --to {ADDRESS}:{STALE_DNS_PORT}"
        rules = [f"OUTPUT {action}", f"PREROUTING --source {','.join(sources)} {action}"]
        self.shell("\n".join(f"iptables --table nat --insert {rule}" for rule in rules))
        try:
            assert all(self.resolve(name) for name in names)
            yield
        finally:
            self.shell("\n".join(f"iptables --table nat --delete {rule}" for rule in rules))
            server = self.processes.pop("stale-dns")
            # The process is nsenter, which waits for the server.
            subprocess.run(["pkill", "--signal=KILL", "--parent", str(server.pid)], check=True)
            server.wait()

    def add_volumes(self, count):
        """Adds empty volumes to the default storage class."""
        volumes = []
        for _ in range(count):
            name = f"volume-{secrets.token_hex(4)}"
            (self.directory / "lib" / name).mkdir()
            any_machine = {"key": "kubernetes.io/os", "operator": "Exists"}
            spec = {
                "capacity": {"storage": "100Gi"},
                "accessModes": ["ReadWriteOnce"],
                "storageClassName": "local",
                # Unlike a hostPath, a local volume gets the pod's fsGroup.
                "local": {"path": f"/var/lib/{name}"},
                "nodeAffinity": {
                    "required": {"nodeSelectorTerms": [{"matchExpressions": [any_machine]}]}
                },
            }
            metadata = {"name": name}
            volumes.append(
                {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec}
            )
        self.kubectl("create", "--filename=-", body=object_list(volumes))

        # The scheduler retries a waiting pod before the volume is available, and then not for
        # minutes. Its StatefulSet creates it again.
        self.wait_until(
            "the volumes are available", lambda: "Pending" not in self.kubectl("get", "pv")
        )
        self.kubectl("delete", "pods", "--field-selector=spec.nodeName=")
