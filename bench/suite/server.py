"""The base class of all database servers: a child process with an HTTP port on loopback."""

import http.client
import json
import os
import pathlib
import select
import socket
import subprocess
import time
import urllib.parse

from install import BenchmarkError
from progress import log

DATABASE = "bench"
START_TIMEOUT_S = 120
REQUEST_TIMEOUT_S = 600
IDLE_TIMEOUT_S = 120
# A server is idle below this fraction of one core. Timers and polling keep it above 0.
IDLE_CORES = 0.2


def free_port():
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return listener.getsockname()[1]


def total_bytes(paths):
    """Returns the size of the files among `paths`, without the holes of sparse files."""
    stats = [path.stat() for path in paths if path.is_file()]
    return sum(min(stat.st_size, stat.st_blocks * 512) for stat in stats)


class Server:
    """A database server with its own directory.

    A subclass has these attributes and methods:

    - `dialect`: the attribute of a `Query` that holds its text.
    - `durability`: the meaning of an acknowledgement.
    - `configure()`: writes its settings and returns its command line.
    - `query(statement)`: returns the seconds until the last byte of the response, and the rows as
      dictionaries. Decoding is not timed.
    - `stop_and_measure()`: stops the server and returns the bytes of its data.
    """

    def __init__(self, name, directory, program, version):
        self.name, self.directory, self.program, self.version = name, directory, program, version
        self.data = directory / "data"
        self.process = None

    def start(self):
        self.data.mkdir(parents=True)
        self.port = free_port()
        self.address = f"127.0.0.1:{self.port}"
        self.connection = http.client.HTTPConnection(self.address, timeout=REQUEST_TIMEOUT_S)
        log_path = self.directory / "log"
        with log_path.open("wb") as output:
            self.process = subprocess.Popen(
                self.configure(), stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )
        deadline = time.monotonic() + START_TIMEOUT_S
        while True:
            try:
                return self.check_ready()
            except BenchmarkError as error:
                if self.process.poll() is not None or time.monotonic() > deadline:
                    tail = log_path.read_text(errors="replace")[-2000:]
                    raise BenchmarkError(f"{self.name} did not start: {error}\n{tail}") from None
                time.sleep(0.1)

    def check_ready(self):
        """Raises BenchmarkError unless the server accepts requests."""
        self.request("GET", "/ping")

    def create_database(self, dataset):
        """Prepares for the first write, which creates the tables."""

    def publish_writes(self):
        """Makes acknowledged rows visible to queries, if the server needs a request for that."""

    def reconnect(self):
        """Opens a new connection, because servers close idle ones. This is not timed."""
        self.connection.close()
        self.check_ready()

    def request(self, method, path, **parameters):
        """Returns the seconds that a request took, and the body of its response."""
        target = f"{path}?{urllib.parse.urlencode(parameters)}" if parameters else path
        # An idle connection is readable only if the server has closed it.
        if self.connection.sock and select.select([self.connection.sock], [], [], 0)[0]:
            self.connection.close()
        try:
            started = time.perf_counter()
            self.connection.request(method, target)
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
        try:
            return seconds, json.loads(body)
        except ValueError:
            raise BenchmarkError(f"{self.name} returned invalid JSON: {body[-300:]}") from None

    def cpu_seconds(self):
        stat = pathlib.Path(f"/proc/{self.process.pid}/stat").read_text()
        user, system = stat.rpartition(")")[2].split()[11:13]
        return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")

    def wait_until_idle(self):
        """Waits for the end of background work, so that it slows no other server down."""
        deadline = time.monotonic() + IDLE_TIMEOUT_S
        while time.monotonic() < deadline:
            before = self.cpu_seconds()
            time.sleep(1)
            if self.cpu_seconds() - before < IDLE_CORES:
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

    def close(self):
        if self.process:
            self.process.kill()
            self.process.wait()
