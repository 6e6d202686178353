"""An HTTP client, and the base class of all servers: a child process with a port on loopback."""

import http.client
import json
import os
import pathlib
import resource
import select
import shutil
import statistics
import subprocess
import tempfile
import time
import urllib.parse

from harness.ports import free_port
from suite.context import BENCH
from suite.process import BenchmarkError, cpu_seconds, run
from suite.progress import log

DATABASE = "bench"
REQUEST_TIMEOUT_S = 600
IDLE_TIMEOUT_S = 120
# A server is idle below this fraction of one core. Timers and polling keep it above 0.
IDLE_CORES = 0.2


def generate_load(path, *flags, lines_per_request=5000, connections=2, timeout_s=None):
    """Runs `bench load` on a file of lines, and returns its figures."""
    shape = ["--lines", lines_per_request, "--connections", connections]
    # A backtrace would push the server's responses out of an error message.
    environment = os.environ | {"RUST_LIB_BACKTRACE": "0"}
    return json.loads(run(BENCH, "load", path, *shape, *flags, timeout=timeout_s, env=environment))


class Client:
    """A keep-alive connection that times its requests. Decoding a response is not timed."""

    def __init__(self, name, address, timeout_s=None):
        self.name = name
        self.address = address
        self.url = f"http://{address}"
        self.timeout_s = timeout_s or REQUEST_TIMEOUT_S
        self.connection = http.client.HTTPConnection(address, timeout=self.timeout_s)
        self.headers = {}

    def request(self, method, path, body=None, **parameters):
        """Returns the seconds that a request took, and the body of its response."""
        target = f"{path}?{urllib.parse.urlencode(parameters)}" if parameters else path
        # An idle connection is readable only if the server has closed it.
        if self.connection.sock and select.select([self.connection.sock], [], [], 0)[0]:
            self.connection.close()

        try:
            started = time.perf_counter()
            self.connection.request(method, target, body, self.headers)
            response = self.connection.getresponse()
            body = response.read()
            seconds = time.perf_counter() - started
        except (OSError, http.client.HTTPException) as error:
            self.connection.close()
            raise BenchmarkError(f"{path} of {self.name} failed: {error!r}") from None
        if response.status >= 300:
            message = body[:1000].decode(errors="replace")
            raise BenchmarkError(f"{path} of {self.name} returned {response.status}: {message}")
        return seconds, body

    def request_json(self, method, path, **parameters):
        seconds, body = self.request(method, path, **parameters)
        return seconds, self.parse_json(body)

    def parse_json(self, body):
        try:
            return json.loads(body)
        except ValueError:
            raise BenchmarkError(f"{self.name} returned invalid JSON: {body[-300:]}") from None

    def sql(self, sql, db=DATABASE):
        """Returns the seconds that a statement took on alluvium, and its rows as dictionaries."""
        started = time.monotonic()
        try:
            return self.request_json("POST", "/sql", db=db, timeout="24h", q=sql)
        except BenchmarkError as error:
            if time.monotonic() - started >= self.timeout_s:
                raise self.timeout_error(sql.split()[0], error) from None
            raise

    def write(self, lines):
        """Sends one request of line protocol."""
        self.request("POST", "/write", lines, db=DATABASE)

    def rows(self, sql, db=DATABASE):
        return self.sql(sql, db)[1]

    def count(self, *tables):
        """Returns the total number of rows in `tables`."""
        return sum(self.rows(f"SELECT count(*) AS n FROM {table}")[0]["n"] for table in tables)

    def timeout_error(self, subject, cause=""):
        return BenchmarkError(f"{subject} took more than {self.timeout_s:g} s\n{cause}".strip())


class Server(Client):
    """A database server in a new directory below `parent`. As a context manager, it cleans up.

    A subclass defines `configure()`, which writes its settings and returns its command line.
    Without `timeout_s`, a load may take any time.
    """

    def __init__(self, name, program, parent, timeout_s=None):
        super().__init__(name, f"127.0.0.1:{free_port()}", timeout_s)
        self.program = program
        self.load_timeout_s = timeout_s
        self.directory = pathlib.Path(tempfile.mkdtemp(prefix="server-", dir=parent))
        self.data = self.directory / "data"
        # Variables in addition to those of this process.
        self.environment = {}
        self.process = None

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.discard()

    def launch(self):
        """Starts the process without waiting for it."""
        self.data.mkdir(exist_ok=True)
        with (self.directory / "log").open("ab") as output:
            self.process = subprocess.Popen(
                self.configure(),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=os.environ | self.environment,
            )

    def start(self):
        self.launch()
        self.retry("the start", self.check_ready, interval_s=0.002)

    def check_ready(self):
        """Raises BenchmarkError unless the server accepts requests."""
        self.request("GET", "/ping")

    def retry(self, subject, attempt, interval_s=0.2):
        """Returns the result of the first `attempt()` that raises no BenchmarkError."""
        deadline = time.monotonic() + self.timeout_s
        while True:
            try:
                return attempt()
            except BenchmarkError as error:
                self.ensure_running()
                if time.monotonic() > deadline:
                    raise self.timeout_error(subject, error) from None
                time.sleep(interval_s)

    def ensure_running(self):
        if (code := self.process.poll()) is not None:
            tail = (self.directory / "log").read_text(errors="replace")[-2000:]
            raise BenchmarkError(f"{self.name} exited with {code}\n{tail}")

    def load(self, path, *flags, address=None, **shape):
        """Sends a file of lines. The arguments and the result are those of `generate_load`."""
        flags = ["--address", address or self.address, *flags]
        try:
            return generate_load(path, *flags, **shape, timeout_s=self.load_timeout_s)
        except subprocess.TimeoutExpired:
            raise self.timeout_error("a load") from None

    def cpu_seconds(self):
        self.ensure_running()
        return cpu_seconds(self.process.pid)

    def cpu_seconds_with_commands(self) -> float:
        """Returns the CPU time of the server and of all commands that have ended."""
        # A child counts once it has exited, so this usage does not include the server.
        commands = resource.getrusage(resource.RUSAGE_CHILDREN)
        return commands.ru_utime + commands.ru_stime + float(self.cpu_seconds())

    def time_requests(self, send, requests):
        """Returns the server's mean `cpu_ms` and the median `latency_ms`, and all results.

        `send(request)` returns the seconds and the result of one request.
        """
        cpu_before = self.cpu_seconds()
        seconds, results = zip(*map(send, requests), strict=True)
        cpu_ms = 1000 * (self.cpu_seconds() - cpu_before) / len(results)
        return {"cpu_ms": cpu_ms, "latency_ms": 1000 * statistics.median(seconds)}, results

    def process_status(self, field):
        """Returns a number from /proc/PID/status."""
        self.ensure_running()
        text = pathlib.Path(f"/proc/{self.process.pid}/status").read_text()
        return int(text.partition(f"\n{field}:")[2].split()[0])

    def memory_mib(self, field="VmRSS"):
        """Returns the resident memory, or its peak for the field VmHWM."""
        return self.process_status(field) / 1024

    def wait_until_idle(self, interval_s=1):
        """Waits for the end of background work, so that it slows no other server down."""
        deadline = time.monotonic() + IDLE_TIMEOUT_S
        while time.monotonic() < deadline:
            before = self.cpu_seconds()
            time.sleep(interval_s)
            if self.cpu_seconds() - before < IDLE_CORES * interval_s:
                return
        log(f"warning: {self.name} is still busy after {IDLE_TIMEOUT_S} s")

    def stop(self):
        """Shuts the server down cleanly, so that it writes out its buffers."""
        self.connection.close()
        self.process.terminate()
        try:
            self.process.wait(REQUEST_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            raise BenchmarkError(f"{self.name} did not stop after SIGTERM") from None

    def kill(self):
        self.connection.close()
        if self.process:
            self.process.kill()
            self.process.wait()

    def discard(self):
        """Kills the server and removes its directory."""
        self.kill()
        shutil.rmtree(self.directory, ignore_errors=True)
