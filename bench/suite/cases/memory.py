"""The peak memory of a small node under writes, dashboard queries and a full sort.

The simulator loads a node that has `--memory-mib` as its memory_bytes. Meanwhile each client runs
the dashboard queries of `compare` and a sort of all rows of a table, in a loop. After the load each
client runs them once more. The node is then killed and restarted, and must have every row. The run
fails if a query does, or if the anonymous memory exceeds `--limit-mib`.
"""

import concurrent.futures
import contextlib
import http.client
import json
import random
import threading
import time
import urllib.parse

from suite.compare.dashboard_queries import QUERIES, choose_parameters
from suite.context import Case
from suite.fleet import SECOND_NS, START_NS, TABLES
from suite.node import start_node
from suite.options import number
from suite.process import BenchmarkError, expect
from suite.progress import step
from suite.server import DATABASE, Client

SORT = "SELECT * FROM phone ORDER BY cpu_temp, time"
SAMPLE_INTERVAL_S = 0.01
# The simulator's default time between two rows of a device.
INTERVAL_S = 10


class MemorySampler:
    """Records the peak of a node's anonymous memory while the `with` block runs."""

    def __init__(self, node):
        self.node = node
        self.peak_mib = 0
        self.should_stop = threading.Event()
        self.thread = threading.Thread(target=self.run)

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.should_stop.set()
        self.thread.join()

    def run(self):
        # The clients report it if the node exits.
        with contextlib.suppress(BenchmarkError, OSError, IndexError):
            while not self.should_stop.wait(SAMPLE_INTERVAL_S):
                self.peak_mib = max(self.peak_mib, self.node.memory_mib("RssAnon"))


class DashboardClient(Client):
    """One client of the dashboard, with its own connection and random parameters."""

    def __init__(self, node, devices, seed):
        super().__init__(node.name, node.address)
        self.devices = devices
        self.rng = random.Random(seed)
        self.queries = 0
        self.sort_seconds = []
        self.errors = []

    def run(self, is_loaded):
        """Runs rounds until one has started after `is_loaded` was set."""
        for round_number in range(1 << 30):
            is_last = is_loaded.is_set()
            try:
                self.run_round(round_number)
            except BenchmarkError as error:
                self.errors.append(str(error))
                time.sleep(0.1)
            if is_last:
                return

    def run_round(self, round_number):
        rows = self.count("phone")
        start_ms = START_NS // 1_000_000
        length_ns = (2 * rows // self.devices + 1) * INTERVAL_S * SECOND_NS
        time_range = (start_ms, start_ms + length_ns // 1_000_000)
        parameters = choose_parameters(self.devices, round_number, self.rng)
        for query in QUERIES:
            window = query.choose_window(time_range, self.rng)
            self.sql(query.bind("sql", window, parameters).text)
            self.queries += 1

        started = time.perf_counter()
        if (sorted_rows := self.count_sorted_rows()) < rows:
            raise BenchmarkError(f"the sort returned {sorted_rows} of {rows} rows")
        self.sort_seconds.append(time.perf_counter() - started)

    def count_sorted_rows(self):
        """Runs the sort and counts its rows without holding them."""
        parameters = {"db": DATABASE, "timeout": "24h", "format": "csv", "q": SORT}
        connection = http.client.HTTPConnection(self.address)
        with contextlib.closing(connection):
            try:
                connection.request("POST", f"/sql?{urllib.parse.urlencode(parameters)}")
                response = connection.getresponse()
                if response.status != 200:
                    raise BenchmarkError(f"the sort returned {response.status}: {response.read()}")
                chunks = iter(lambda: response.read(1 << 20), b"")
                return sum(chunk.count(b"\n") for chunk in chunks) - 1
            except (OSError, http.client.HTTPException) as error:
                raise BenchmarkError(f"the sort failed: {error!r}") from None


def load(node, arguments, rows):
    """Writes the first `rows` rows of the fleet, with retries, and returns the report."""
    path = node.directory / "report.json"
    node.run_client("simulate", "--devices", arguments.devices, "--points", rows, "--report", path)
    return json.loads(path.read_text())


def measure(context):
    arguments = context.arguments
    flags = [f"--memory-bytes={arguments.memory_mib}MiB", f"--shards={arguments.shards}"]
    with start_node(context, *flags) as node:
        clients = [DashboardClient(node, arguments.devices, n) for n in range(arguments.clients)]
        is_loaded = threading.Event()
        with MemorySampler(node) as sampler, concurrent.futures.ThreadPoolExecutor(64) as pool:
            # The queries need the tables. The full load overwrites these rows.
            load(node, arguments, min(arguments.rows, arguments.devices))
            runs = [pool.submit(client.run, is_loaded) for client in clients]
            try:
                with step(f"loading {arguments.rows:,} rows beside {len(clients)} clients"):
                    report = load(node, arguments, arguments.rows)
            finally:
                is_loaded.set()
            with step("querying all rows"):
                for run in runs:
                    run.result()

        with step("counting the rows after a crash"):
            node.kill()
            node.start()
            expect("the acknowledged rows", report["acknowledged"], arguments.rows)
            expect("the stored rows", node.count(*TABLES), arguments.rows)

    errors = [error for client in clients for error in client.errors]
    if sampler.peak_mib > arguments.limit_mib:
        errors.insert(0, f"the node used {sampler.peak_mib:.0f} MiB of anonymous memory")
    sort_seconds = [seconds for client in clients for seconds in client.sort_seconds]
    return {
        "peak_anonymous_mib": round(sampler.peak_mib),
        "rows": arguments.rows,
        "rows_per_s": round(report["points_per_second"]),
        "write_retries": report["retries"],
        "dashboard_queries": sum(client.queries for client in clients),
        "sorts": len(sort_seconds),
        "longest_sort_s": max(sort_seconds, default=None),
        "errors": errors[:10],
    }


CASE = Case(
    __doc__,
    measure,
    [
        number("--rows", "rows to load", 10_000_000),
        number("--devices", "number of devices", 10_000, minimum=2),
        number("--clients", "number of query clients", 4, minimum=0),
        number("--shards", "number of shards", 2),
        number("--memory-mib", "memory_bytes of the node, in MiB", 400),
        number("--limit-mib", "limit of its anonymous memory, in MiB", 512),
    ],
)
