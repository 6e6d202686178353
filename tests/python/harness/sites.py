"""The two ends of a replication, and a simulated fleet that is verified at the target."""

import contextlib
import http.client
import http.server
import json
import re
import subprocess
import threading
import time

from harness import BINARY, TIMEOUT_S, wait_until
from harness.link import Link
from harness.server import Server

ADMIN = "0123456789abcdef0123456789abcdef"
DAY_NS = 86_400 * 10**9
NOW_NS = int(time.time()) * 10**9
# A shard waits for 30 seconds after a restart, an election or a split.
CATCH_UP_TIMEOUT_S = TIMEOUT_S + 30


class Site:
    """A client of the node at `url`. By default, it is the admin and uses the database `fleet`."""

    def __init__(self, url):
        self.url = url

    def request(self, path, body=None, headers=None, token=ADMIN, **parameters):
        headers = {"Authorization": f"Bearer {token}", **(headers or {})}
        return Server.request(self, path, body, headers, **parameters)

    def sql(self, sql, db="fleet"):
        return Server.sql(self, sql, db)

    def error(self, sql, status=400, db="fleet", token=ADMIN):
        """Returns the message of a statement that must fail with `status`."""
        actual, _, body = self.request("/sql", sql, token=token, db=db)
        assert actual == status, (sql, body)
        return json.loads(body)["message"]

    def write(self, lines, db="fleet"):
        status, _, body = self.request("/write", lines, db=db)
        assert status == 204, body

    def cli(self, *arguments):
        """Runs a subcommand as the admin and returns its output."""
        result = Server.run(self, *arguments, "--url", self.url, "--token", ADMIN)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout.strip()

    def create_token(self, name, permissions, *flags):
        return self.cli("token", "create", name, "--permissions", permissions, *flags)

    def tables(self, db="fleet"):
        """Returns the names of the tables, without the one that a replication adds."""
        rows = self.sql(f"SELECT * FROM system.tables WHERE database = '{db}'")
        return {row["table"] for row in rows} - {"replication_status"}

    def rows(self, table="car", db="fleet"):
        return self.sql(f"SELECT * FROM {table} ORDER BY time, device_id", db)

    def count(self, table="car", db="fleet"):
        """Returns the number of rows, which is 0 if the table does not exist yet."""
        if table not in self.tables(db):
            return 0
        return self.sql(f"SELECT count(*) AS n FROM {table}", db)[0]["n"]

    def metric(self, name, **labels):
        """Returns the sum of the samples of `alluvium_replication_<name>`, or None without any."""
        text = self.request("/metrics")[2].decode()
        samples = re.findall(rf"^alluvium_replication_{name}{{(.*)}} (\S+)", text, re.MULTILINE)
        values = [
            float(value)
            for actual, value in samples
            if all(f'{label}="{expected}"' in actual for label, expected in labels.items())
        ]
        return sum(values) if values else None

    def replicate(self, options=None, name="up", db="fleet"):
        """Creates a replication to the remote `centre`, and returns the response as text."""
        statement = f'CREATE REPLICATION {name} FROM DATABASE "{db}" TO centre'
        return str(self.sql(f"{statement} WITH ({options})" if options else statement))

    def status(self, name="up", columns="*"):
        (row,) = self.sql(f"SELECT {columns} FROM system.replications WHERE name = '{name}'")
        return row

    def wait_for_status(self, name="up", timeout_s=TIMEOUT_S, columns="*", **expected):
        """Waits until the columns in `expected` have these values, and returns the status."""
        deadline = time.monotonic() + timeout_s
        while True:
            status = self.status(name, columns)
            if expected.items() <= status.items():
                return status
            assert time.monotonic() < deadline, f"expected {expected}, but the status is {status}"
            time.sleep(0.05)

    def catch_up(self, name="up", timeout_s=CATCH_UP_TIMEOUT_S):
        """Waits until the status reports every earlier write as delivered, and returns it."""
        columns = f"*, CAST(caught_up_at AS BIGINT) >= {time.time_ns()} AS is_caught_up"
        return self.wait_for_status(name, timeout_s, columns, is_caught_up=True)


class Node(Site, Server):
    """A node with an admin token and the database `fleet`, which keeps its port in a restart."""

    def __init__(self, data_dir, *arguments, shards=2):
        Server.__init__(self, data_dir, "--shards", shards, "--admin-token", ADMIN, *arguments)
        self.pin_port()
        self.sql("CREATE DATABASE IF NOT EXISTS fleet", "default")

    def files(self, table="car"):
        return list(self.data_dir.glob(f"shards/*/data/parquet/fleet/{table}/*/*.parquet"))


class Sites(contextlib.ExitStack):
    """Starts nodes and links in `directory`. On exit, it ends them and checks for panics."""

    def __init__(self, directory):
        super().__init__()
        self.directory = directory

    def node(self, name, *arguments, **options):
        node = Node(self.directory / name, *arguments, **options)
        self.callback(self._end, node)
        return node

    def link(self, target):
        return self.enter_context(Link(target.url))

    def token_file(self, name, token=ADMIN):
        path = self.directory / f"{name}.token"
        path.write_text(token + "\n")
        return path

    def source(self, url, *arguments, name="source", token=ADMIN, **options):
        """Starts a node whose remote `centre` is at `url`, and accepts `token`."""
        flags = ["--remote", f"centre={url}"]
        if token:
            flags += ["--remote-token-file", f"centre={self.token_file(name, token)}"]
        return self.node(name, *flags, *arguments, **options)

    def pair(self, *source_arguments, **options):
        """Returns a source, its link and its target."""
        target = self.node("target")
        link = self.link(target)
        return self.source(link.url, *source_arguments, **options), link, target

    @staticmethod
    def _end(node):
        node.kill()
        assert "panicked" not in "".join(node.output), "".join(node.output)


def points(count, start=0, age_days=0, table="car", fields="", devices=10):
    """Returns lines that are numbered from `start`. The number is in `n`, and sets the time."""
    base_ns = NOW_NS - int(age_days * DAY_NS)
    return "".join(
        f"{table},device_id=d{n % devices} n={n}i{fields} {base_ns + n}\n"
        for n in range(start, start + count)
    )


class Simulation(http.server.ThreadingHTTPServer):
    """Runs `alluvium simulate --verify` through a proxy that writes to one site and reads another.

    The proxy slows the writes down until `verify` is called, so that they continue during a test's
    faults. It holds the simulator's final queries until the replication has caught up. `write_url`
    names the source's ingest node, if that is a separate one.
    """

    def __init__(self, source, target, write_url=None):
        super().__init__(("127.0.0.1", 0), SimulationHandler)
        self.source, self.target = source, target
        self.ingest = Site(write_url or source.url)
        self.has_writes, self.has_ended_writes = threading.Event(), threading.Event()
        self.is_unthrottled, self.is_caught_up = threading.Event(), threading.Event()
        threading.Thread(target=self.serve_forever, daemon=True).start()

        flags = f"--url http://127.0.0.1:{self.server_port} --db fleet --token {ADMIN} --verify"
        flags += " --devices 200 --points 100000 --batch 100 --late 5 --duplicate 2"
        self.process = subprocess.Popen(
            [BINARY, "simulate", *flags.split(), "--retry-timeout", "10m"],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def __exit__(self, *exception):
        self.process.kill()
        self.process.wait(TIMEOUT_S)
        self.is_caught_up.set()
        self.shutdown()
        super().__exit__(*exception)

    def wait_for_rows(self, site):
        """Waits until `site` has received more rows."""
        before = site.count("phone")
        wait_until("more rows arrive", lambda: site.count("phone") > before + 300)

    def verify(self):
        """Completes the writes, and asserts that the target then has exactly these points."""
        assert not self.has_ended_writes.is_set(), "the writes ended before the last fault"
        self.is_unthrottled.set()
        assert self.has_ended_writes.wait(5 * TIMEOUT_S), "the simulation timed out"

        status = self.source.catch_up()
        assert (status["rows_rejected"], status["rows_lost"]) == (0, 0), status
        self.is_caught_up.set()

        output = self.process.communicate(timeout=5 * TIMEOUT_S)[0]
        assert "lost 0 · unexpected 0 · mismatched 0 · duplicated 0" in output, output
        assert self.process.returncode == 0, output


class SimulationHandler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        simulation = self.server
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        is_query = self.path.startswith("/sql")
        if not is_query:
            simulation.has_writes.set()
            simulation.is_unthrottled.wait(0.2)
        elif simulation.has_writes.is_set():
            simulation.has_ended_writes.set()
            simulation.is_caught_up.wait()

        site = simulation.target if is_query else simulation.ingest
        try:
            status, _, body = Server.request(site, self.path, body, dict(self.headers))
        except OSError, http.client.HTTPException:
            status, body = 503, b""

        with contextlib.suppress(OSError):
            self.send_response(status)
            self.send_header("content-length", str(len(body)))
            self.send_header("connection", "close")
            self.end_headers()
            self.wfile.write(body)

    def log_message(self, *_):
        pass
