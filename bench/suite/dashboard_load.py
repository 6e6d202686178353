"""Clients that repeat the dashboard queries, and the peak memory of the node that serves them."""

import contextlib
import http.client
import random
import threading
import time
import urllib.parse

from suite.compare.dashboard_queries import QUERIES, choose_parameters
from suite.fleet import SECOND_NS, START_NS
from suite.process import BenchmarkError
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

    def __init__(self, node, devices, seed, sorts=True):
        super().__init__(node.name, node.address)
        self.devices = devices
        self.sorts = sorts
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
        if not self.sorts:
            return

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
