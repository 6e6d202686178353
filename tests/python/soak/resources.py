"""Samples memory, open files, disk use and latency, and checks that they stay bounded."""

import bisect
import collections
import contextlib
import os
import pathlib
import re
import time

import pyarrow.fs

from soak.workload import Workload, difference, poll

MIB = 1 << 20
# The setting `memory_bytes` of each node.
MEMORY_MIB = 768
MAX_OPEN_FILES = 1_024
RETENTION_S = 1_200


class Samples:
    """Appends measurements to a CSV file. Any thread may call `add`."""

    def __init__(self, path):
        self.path = path
        self.started = time.monotonic()
        path.write_text("seconds,metric,series,value\n")

    def add(self, metric, series, value):
        with open(self.path, "a") as file:
            file.write(f"{time.monotonic() - self.started:.1f},{metric},{series},{value:.2f}\n")


def list_files(directory):
    """Returns the status of each file below a directory that is changing, by path."""
    files = {}
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                files[f"{parent}/{name}"] = os.stat(f"{parent}/{name}")
    return files


class Resources(Workload):
    """Observes the nodes from outside, so that it also sees those that are paused."""

    pause_s = 5

    def __init__(self, cluster, args, samples):
        super().__init__(cluster, args)
        self.samples = samples

    def step(self):
        for node, process in list(self.cluster.processes.items()):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                self.sample_process(node, pathlib.Path(f"/proc/{process.pid}"))

        # Shards share hard links to their files after a split.
        sizes = collections.defaultdict(dict)
        for node in self.cluster.nodes:
            for path, status in list_files(self.cluster.directory / node).items():
                kind = "WAL" if "/wal/" in path else "Parquet" if ".parquet" in path else "other"
                sizes[kind][status.st_ino] = status.st_size
        for kind, by_inode in sizes.items():
            self.samples.add("disk", kind, sum(by_inode.values()) / MIB)

    def sample_process(self, node, directory):
        # The rest of the resident memory is the program and the mapped WAL, which can be evicted.
        memory = re.search(r"RssAnon:\s+(\d+) kB", (directory / "status").read_text())
        if not memory:
            return
        usage = {"memory": int(memory[1]) // 1024, "files": len(os.listdir(directory / "fd"))}
        for metric, value in usage.items():
            self.samples.add(metric, node, value)
            self.counts[f"peak {metric}"] = max(self.counts[f"peak {metric}"], value)

    def finish(self):
        assert self.counts["peak memory"] <= MEMORY_MIB, self.counts
        assert self.counts["peak files"] <= MAX_OPEN_FILES, self.counts
        poll("the nodes have deleted their obsolete files", self.find_obsolete_files)

    def find_obsolete_files(self):
        live = self.client.sql("default", "SELECT path FROM system.files WHERE tier = 'local'")
        live_names = {os.path.basename(path) for (path,) in live}
        sizes = {
            path: status.st_size
            for node in self.cluster.nodes
            for path, status in list_files(self.cluster.directory / node).items()
            if path.endswith(".parquet")
        }
        obsolete = [path for path in sizes if os.path.basename(path) not in live_names]
        obsolete_bytes = sum(sizes[path] for path in obsolete)
        self.counts["obsolete MiB"] = obsolete_bytes // MIB

        # The output of an interrupted job stays for as long as a log entry could still adopt it.
        return obsolete_bytes > sum(sizes.values()) / 4 + 16 * MIB and obsolete


class ObjectStoreUse(Workload):
    """Samples the size of the tier. It has its own thread because an outage blocks it."""

    pause_s = 20

    def __init__(self, cluster, args, samples, s3):
        super().__init__(cluster, args)
        self.samples = samples
        self.s3 = s3

    def step(self):
        selector = pyarrow.fs.FileSelector(f"{self.s3.bucket}/tier", recursive=True)
        with contextlib.suppress(OSError):
            size = sum(file.size or 0 for file in self.s3.filesystem.get_file_info(selector))
            self.samples.add("disk", "object store", size / MIB)


class Latency(Workload):
    """Times a write of one line and a query of its device's latest row, including their retries.

    The lines have no time, so only their idempotency keys keep a retry from doubling them. They
    expire during the run.
    """

    def __init__(self, cluster, args, samples):
        super().__init__(cluster, args)
        self.samples = samples
        self.sent_at = []
        self.client.sql("default", "CREATE TABLE probe (time TIMESTAMP, device_id TAG, n BIGINT)")
        self.client.sql("default", f"ALTER TABLE probe SET retention = '{RETENTION_S}s' PURGE")

    def step(self):
        number = len(self.sent_at)
        device = f"p{number % 100}"
        self.sent_at.append(time.time())
        with self.timed("write"):
            self.client.write("default", [f"probe,device_id={device} n={number}i"])

        query = f"SELECT n FROM latest(probe) WHERE device_id = '{device}'"
        with self.timed("query"):
            rows = self.client.sql("default", query)
        assert rows == [(number,)], f"the latest row of {device} is {rows} instead of {number}"

    def finish(self):
        numbers = [number for (number,) in self.client.sql("default", "SELECT n FROM probe")]
        first = bisect.bisect(self.sent_at, time.time() - RETENTION_S + 1)
        problem = difference([n for n in numbers if n >= first], range(first, len(self.sent_at)))
        assert not problem, problem
        self.counts["expired rows"] = len(self.sent_at) - len(numbers)

    @contextlib.contextmanager
    def timed(self, name):
        started = time.monotonic()
        yield
        elapsed_ms = 1000 * (time.monotonic() - started)
        self.samples.add("latency", name, elapsed_ms)
        self.counts[f"slowest {name} ms"] = max(
            self.counts[f"slowest {name} ms"], round(elapsed_ms)
        )
