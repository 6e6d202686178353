"""Standalone nodes and clusters of three, observed through HTTP and /proc.

Only long-standing flags and routes are used, so that older binaries can be measured too.
"""

import contextlib
import functools
import http.client
import json
import pathlib
import secrets
import shutil
import subprocess
import tempfile
import time

from install import BenchmarkError, run
from server import DATABASE, Server, free_port, total_bytes

MIB = 1 << 20


@functools.cache
def fixed_shard_flags(binary):
    """Returns the flags that keep a load from splitting shards, if the binary can do that."""
    flag = "--split-rows-per-second"
    return [f"{flag}=0"] if flag in run(binary, "serve", "--help") else []


def expect(subject, actual, expected):
    if actual != expected:
        raise BenchmarkError(f"wrong result for {subject}: {actual} instead of {expected}")


def copy_data(source, destination):
    """Copies the data directory of a stopped node, with the holes of its sparse files."""
    destination.parent.mkdir(parents=True, exist_ok=True)
    run("cp", "--archive", source, destination)


class Node(Server):
    """An `alluvium serve` process in a temporary directory. As a context manager, it cleans up."""

    def __init__(self, case_run, build, shards, flags=(), copy_of=None):
        directory = pathlib.Path(tempfile.mkdtemp(prefix="node-", dir=case_run.directory))
        super().__init__(build.name, directory, build.binary, version=None)
        self.bench, self.timeout_s = case_run.arguments.bench, build.timeout_s
        self.flags = [f"--shards={shards}", *fixed_shard_flags(build.binary), *flags]
        self.flags += case_run.arguments.serve_flag
        if copy_of:
            copy_data(copy_of, self.data)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()
        shutil.rmtree(self.directory)

    def launch(self):
        """Starts the process without waiting for it."""
        self.address = f"127.0.0.1:{free_port()}"
        self.connection = http.client.HTTPConnection(self.address, timeout=self.timeout_s)
        options = ["--listen", self.address, "--log", "warn", "--data-dir", self.data]
        with (self.directory / "log").open("ab") as output:
            self.process = subprocess.Popen(
                [self.program, "serve", *options, *self.flags],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )

    def start(self):
        self.launch()
        self.retry("the start", self.check_ready, interval_s=0.002)

    def check_ready(self):
        self.request("GET", "/ready")

    def retry(self, subject, attempt, interval_s=0.2):
        """Returns the result of the first `attempt()` that raises no BenchmarkError."""
        deadline = time.monotonic() + self.timeout_s
        while True:
            try:
                return attempt()
            except BenchmarkError as error:
                if self.process.poll() is not None:
                    tail = (self.directory / "log").read_text(errors="replace")[-2000:]
                    raise BenchmarkError(f"{self.name} exited during {subject}\n{tail}") from None
                if time.monotonic() > deadline:
                    raise self.timeout_error(subject, error) from None
                time.sleep(interval_s)

    def timeout_error(self, subject, cause=""):
        return BenchmarkError(f"{subject} took more than {self.timeout_s:g} s\n{cause}".strip())

    def query(self, sql):
        """Returns the seconds that a statement took, and its rows as dictionaries."""
        # Servers close idle connections.
        self.connection.close()
        started = time.monotonic()
        try:
            return self.request_json("POST", "/sql", db=DATABASE, timeout="24h", q=sql)
        except BenchmarkError as error:
            if time.monotonic() - started >= self.timeout_s:
                raise self.timeout_error(sql.split()[0], error) from None
            raise

    def check(self, subject, sql, expected):
        """Returns the seconds that a query took. Its only row must be `expected`."""
        seconds, rows = self.query(sql)
        expect(subject, rows, [expected])
        return seconds

    def load(self, path, lines_per_request=5000, connections=2):
        """Sends a file of lines, and returns the seconds until the last acknowledgement."""
        target = ["--address", self.address, "--target", f"/write?db={DATABASE}"]
        shape = ["--lines", lines_per_request, "--connections", connections]
        try:
            output = run(self.bench, "load", path, *target, *shape, timeout=self.timeout_s)
        except subprocess.TimeoutExpired:
            raise self.timeout_error("a load") from None
        return json.loads(output)["seconds"]

    def cpu_seconds(self):
        """Returns the CPU time of the process. The ticks in /proc are too coarse at idle."""
        self.ensure_running()
        # This is the clock id that clock_getcpuclockid(3) returns on Linux.
        return time.clock_gettime(~self.process.pid << 3 | 2)

    def process_status(self, field):
        """Returns a number from /proc/PID/status."""
        self.ensure_running()
        text = pathlib.Path(f"/proc/{self.process.pid}/status").read_text()
        return int(text.partition(f"\n{field}:")[2].split()[0])

    def ensure_running(self):
        if self.process.poll() is not None:
            raise BenchmarkError(f"{self.name} exited with {self.process.returncode}")

    def wal_mib(self):
        """Returns the disk space of a stopped node's WALs, including spare segments."""
        return total_bytes(self.data.glob("**/wal/**/*")) / MIB


@contextlib.contextmanager
def start_cluster(case_run, build, shards):
    """Yields three ready nodes. Each has all roles and a replica of every shard."""
    secret = case_run.directory / "cluster-secret"
    secret.write_text(secrets.token_hex(32))
    addresses = set()
    while len(addresses) < 3:
        addresses.add(f"127.0.0.1:{free_port()}")
    common = ["--bootstrap-expect=3", f"--join={','.join(addresses)}"]
    common += [f"--cluster-secret-file={secret}"]
    with contextlib.ExitStack() as cleanup:
        nodes = []
        for number, address in enumerate(addresses, 1):
            flags = [*common, f"--node-id=n{number}", f"--rpc-listen={address}"]
            nodes.append(cleanup.enter_context(Node(case_run, build, shards, flags)))
            nodes[-1].launch()
        for node in nodes:
            node.retry("the start", node.check_ready)
        yield nodes
