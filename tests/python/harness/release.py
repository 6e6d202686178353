"""A release of the chart on a `Machine`, and clients that use its Services as the README does."""

import concurrent.futures
import contextlib
import http.client
import itertools
import json
import secrets
import ssl
import subprocess
import threading
import time

import paho.mqtt.publish
import psycopg

from harness import TIMEOUT_S
from harness.control_plane import COMPONENT
from harness.helm import K8S

TOKEN = secrets.token_hex(32)
# Requests and limits with which all pods fit on one small machine.
SMALL_POD = {"cpu": "10m", "memory": "1Gi"}
SMALL_PODS = dict.fromkeys(["node", "storage", "ingest", "query", "backup"], SMALL_POD)
MAX_WRITE_WAIT_S = 3
# A starting node may lead a shard while it catches up on others, for up to five seconds, before it
# serves queries.
MAX_QUERY_WAIT_S = MAX_WRITE_WAIT_S + 5
SIMULATION_S = 20
# One line for each of so many devices that the request reaches every shard.
PROBE_LINES = "\n".join(f"probe,device_id=d{index} v=1 1" for index in range(100))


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


def merged(base, changes):
    """Returns `base` with `changes` merged into it at every level."""
    if not isinstance(base, dict) or not isinstance(changes, dict):
        return changes
    return base | {key: merged(base.get(key), value) for key, value in changes.items()}


def is_ready(pod):
    conditions = {item["type"]: item["status"] for item in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


def create_secret(machine, name, contents):
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}}
    machine.kubectl("apply", "--filename=-", body=secret | {"stringData": contents})


def prepare_namespace(machine):
    """Creates the namespace and the Secrets that the README requires."""
    machine.kubectl("apply", "--filename", K8S / "namespace.yaml")
    names = ["localhost", "alluvium", "alluvium-ingest", "alluvium-query"]
    for name, contents in {
        "alluvium": {"admin-token": TOKEN, "cluster-secret": secrets.token_hex(32)},
        "alluvium-tls": issue_certificate(machine.directory / "tls", names),
        "alluvium-rpc-tls": issue_certificate(machine.directory / "rpc-tls", ["any"]),
    }.items():
        create_secret(machine, name, contents)


class Release:
    """The release `alluvium`, which does not exist before `install`."""

    def __init__(self, machine):
        self.machine = machine
        self.ca_file = machine.directory / "tls/ca.crt"
        self.values = {}
        self.tls = None
        self.addresses = {}
        self.threads = concurrent.futures.ThreadPoolExecutor(64)

    def install(self, values, volumes=5):
        """Installs the chart, and adds that many empty volumes for its claims."""
        self.machine.add_volumes(volumes)
        self.values = SMALL_PODS
        self.upgrade(values)

        self.tls = None
        if "tls" in values:
            self.tls = ssl.create_default_context(cafile=self.ca_file)
            # These clients connect by address. The simulator and the pods verify the names.
            self.tls.check_hostname = False
        for role in ["ingest", "query"]:
            service = f"alluvium-{role}" if values["mode"] == "cluster" else "alluvium"
            self.addresses[role] = self.machine.get("service", service)["spec"]["clusterIP"]

    def upgrade(self, changes, *flags):
        self.values = merged(self.values, changes)
        assert self.machine.upgrade("alluvium", self.values, *flags) == ""

    def uninstall(self):
        """Removes the release, all pods and all volumes."""
        self.machine.run("uninstall", "alluvium", program="helm")
        self.machine.run("delete", "statefulsets,deployments,replicasets,jobs", "--all")
        self.machine.run("delete", "pods", "--all", "--grace-period=1")
        self.machine.run("delete", "pvc,pv", "--all").check_returncode()
        self.machine.kubectl("delete", "--raw=/api/v1/namespaces/alluvium/events")

    def logs(self):
        """Returns the state of all pods and claims, the warnings, and the ends of the logs."""
        commands = [
            ["get", "pods,pvc", "--output=wide"],
            ["events", "--types=Warning"],
            ["logs", "--selector=app.kubernetes.io/name", "--prefix", "--tail=40"],
        ]
        return "".join(self.machine.run(*command).stdout for command in commands)

    def node_pods(self):
        selector = f"--selector={COMPONENT} in (node,storage,ingest,query)"
        return self.machine.get("pods", selector)["items"]

    def wait_until_ready(self):
        """Waits until the pods are those of the current values, and all of them are ready."""
        count = 1
        if self.values["mode"] == "cluster":
            count = self.values["storage"].get("replicas", 3)
            count += sum(self.values[role].get("minReplicas", 0) for role in ["ingest", "query"])

        def is_complete():
            pods = self.node_pods()
            return len(pods) == count and all(map(is_ready, pods))

        for workload in self.machine.kubectl("get", "sts,deploy", "--output=name").split():
            self.machine.kubectl("rollout", "status", workload)
        self.machine.wait_until(f"{count} pods are ready", is_complete)
        self.machine.wait_until("the Services have them", self._are_services_reachable)

    def _are_services_reachable(self):
        with contextlib.suppress(OSError):
            return all(self.request(host, "/ready")[0] == 200 for host in self.addresses.values())

    def _connect(self, host, timeout=TIMEOUT_S):
        """Returns a context manager for a connection that reopens after `Connection: close`."""
        if self.tls:
            connection = http.client.HTTPSConnection(host, 2558, timeout=timeout, context=self.tls)
        else:
            connection = http.client.HTTPConnection(host, 2558, timeout=timeout)
        return contextlib.closing(connection)

    def _send(self, connection, path, body):
        method = "GET" if body is None else "POST"
        with self.machine.entered():
            connection.request(method, path, body, {"Authorization": f"Bearer {TOKEN}"})
        response = connection.getresponse()
        return response.status, response.read().decode()

    def request(self, host, path, body=None, timeout=TIMEOUT_S):
        """Sends a request on a new connection, and returns the status and the body."""
        with self._connect(host, timeout) as connection:
            return self._send(connection, path, body)

    def write_http(self, lines):
        assert self.request(self.addresses["ingest"], "/write", lines) == (204, "")

    def write_mqtt(self, line):
        with self.machine.entered():
            paho.mqtt.publish.single(
                "alluvium/default",
                line,
                qos=1,
                hostname=self.addresses["ingest"],
                port=8883 if self.tls else 1883,
                auth={"username": "any", "password": TOKEN},
                tls=self.tls,
            )

    def sql(self, statement, database="default"):
        """Runs a statement through the PostgreSQL port and returns the first column."""
        mode = "require" if self.tls else "disable"
        url = f"postgresql://any:{TOKEN}@{self.addresses['query']}:2560/{database}?sslmode={mode}"
        with self.machine.entered(), psycopg.connect(url, autocommit=True) as connection:
            cursor = connection.execute(statement)
            return [row[0] for row in cursor] if cursor.description else []

    def exec(self, pod, *arguments):
        """Runs a command of alluvium in a pod."""
        return self.machine.run("exec", pod, "--container=alluvium", "--", "alluvium", *arguments)

    def wait_until_healthy(self):
        self.machine.wait_until(
            "all shards have their replicas",
            lambda: self.exec("alluvium-storage-0", "cluster", "status").returncode == 0,
        )

    def wait_for_success(self, *selection):
        """Waits until the selected pod has ended, which it must have done without an error."""

        def has_succeeded():
            pods = self.machine.get("pods", *selection)["items"]
            phases = [pod["status"]["phase"] for pod in pods]
            assert "Failed" not in phases, self.machine.kubectl("logs", pods[0]["metadata"]["name"])
            return phases == ["Succeeded"]

        self.machine.wait_until("the pod has succeeded", has_succeeded)

    def back_up(self):
        job = f"backup-{secrets.token_hex(4)}"
        self.machine.kubectl("create", "job", job, "--from=cronjob/alluvium-backup")
        self.wait_for_success(f"--selector=job-name={job}")

    @contextlib.contextmanager
    def persistent_writers(self, count):
        """Writes during the block from `count` clients that keep their connections."""
        stop = threading.Event()

        def write():
            with self._connect(self.addresses["ingest"]) as connection:
                while not stop.wait(0.5):
                    assert self._send(connection, "/write", "m,device_id=a v=1") == (204, "")

        writers = [self.threads.submit(write) for _ in range(count)]
        try:
            yield
        finally:
            stop.set()
        for writer in writers:
            writer.result()

    @contextlib.contextmanager
    def under_load(self):
        """Writes and queries during the block, over TLS, and then checks that nothing was lost.

        The simulator keeps its connections. Since a run has a fixed duration, overlapping runs
        fill one database each. Two probes open a new connection for each request.
        """
        self.write_http(PROBE_LINES)
        stop = threading.Event()
        query = json.dumps({"db": "default", "q": "SELECT sum(v) FROM probe"})
        simulations = self.threads.submit(self._start_simulations, stop)
        probes = {
            "write": self.threads.submit(self._probe, "ingest", "/write", PROBE_LINES, stop),
            "query": self.threads.submit(self._probe, "query", "/api/v3/query_sql", query, stop),
        }
        try:
            yield
        finally:
            stop.set()
            concurrent.futures.wait(simulations.result().values())

        outages = {name: probe.result() for name, probe in probes.items()}
        for database, simulation in simulations.result().items():
            report = simulation.result()
            # A run has verified its rows when it ended, but they must have survived until now.
            assert self.sql("SELECT count(*) FROM phone", database) == [report["acknowledged"]]
            outages[database] = max(report["max_us"], report["longest_gap_us"]) / 1e6
        print("longest waits in seconds:", {name: round(s, 2) for name, s in outages.items()})
        assert outages.pop("query") <= MAX_QUERY_WAIT_S
        assert max(outages.values()) <= MAX_WRITE_WAIT_S, outages

    def _start_simulations(self, stop):
        """Starts runs until `stop` is set. Returns the future of each report by its database."""
        runs = {}
        for index in itertools.count():
            database = f"run{index}"
            runs[database] = self.threads.submit(self._simulate, database)
            if stop.wait(SIMULATION_S - 1):
                return runs

    def _simulate(self, database):
        """Runs the simulator, which must verify, and returns its report."""
        self.machine.alluvium(
            f"simulate --url=https://alluvium-ingest:2558 --token={TOKEN} --ca-file=tls/ca.crt "
            f"--db={database} --kinds=phone --devices=200 --rate=200 --batch=10 --connections=4 "
            f"--duration={SIMULATION_S}s --verify --report={database}.json"
        )
        return json.loads((self.machine.directory / f"{database}.json").read_text())

    def _probe(self, role, path, body, stop):
        """Repeats a request until `stop` is set. Returns the longest time without a success."""
        longest_s = 0
        last_success = time.monotonic()
        while not stop.wait(0.2):
            try:
                status, text = self.request(self.addresses[role], path, body, MAX_QUERY_WAIT_S)
            except (OSError, http.client.HTTPException) as error:
                status, text = None, repr(error)
            waited_s = time.monotonic() - last_success
            longest_s = max(longest_s, waited_s)

            is_success = status in (200, 204)
            if is_success:
                last_success = time.monotonic()
            if not is_success or waited_s > 1:
                print(time.strftime("%T"), role, f"after {waited_s:.1f} s:", status, text)
        return longest_s
