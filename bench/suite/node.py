"""alluvium processes: a standalone node, a cluster, and `alluvium cluster dev`.

Only long-standing flags and routes are used, so that older binaries can be measured too.
"""

import collections
import contextlib
import json
import re
import secrets
import time

from harness.dev_cluster import DevCluster
from harness.ports import free_ports
from suite.process import BenchmarkError, expect, run, total_bytes
from suite.progress import step
from suite.server import DATABASE, Server

MIB = 1 << 20
# Some clusters never stop holding elections.
MAX_SETTLE_S = 45


def copy_data(source, destination):
    """Copies the data directory of a stopped node, with the holes of its sparse files."""
    destination.parent.mkdir(parents=True, exist_ok=True)
    run("cp", "--archive", source, destination)


class Node(Server):
    """An `alluvium serve` process, of the build under test unless `build` is given."""

    def __init__(self, context, *flags, build=None, copy_of=None):
        build = build or context.build
        super().__init__(build.name, build.binary, context.directory, build.timeout_s)
        self.flags = [*flags, *context.arguments.serve_flag]
        if copy_of:
            copy_data(copy_of, self.data)

    def configure(self):
        options = ["--listen", self.address, "--log", "warn", "--data-dir", self.data]
        return [self.program, "serve", *options, *self.flags]

    def check_ready(self):
        self.request("GET", "/ready")

    def listener(self, protocol):
        """Returns the address of the port for `pg` or `mqtt`, which must be enabled."""

        def read():
            try:
                return json.loads((self.data / "node.json").read_text())[protocol]
            except (OSError, ValueError) as error:
                raise BenchmarkError(f"could not read node.json: {error}") from None

        return self.retry("the start", read)

    def postgres(self):
        """Returns a new connection of psycopg in autocommit mode."""
        # Other cases do not need psycopg.
        import psycopg

        return psycopg.connect(f"postgresql://{self.listener('pg')}/{DATABASE}", autocommit=True)

    def metrics(self):
        """Returns the values of the metrics without labels, by name without `alluvium_`."""
        text = self.request("GET", "/metrics")[1].decode()
        samples = re.findall(r"^alluvium_(\w+) (\S+)$", text, re.MULTILINE)
        return {name: float(value) for name, value in samples}

    def time_plans(self, send, requests):
        """Returns the same as `time_requests`, with the figure `plan_cache_hit_share`."""
        hits_before = self.metrics()["query_plan_cache_hits_total"]
        figures, results = self.time_requests(send, requests)
        hits = self.metrics()["query_plan_cache_hits_total"] - hits_before
        return figures | {"plan_cache_hit_share": hits / len(requests)}, results

    def check(self, subject, sql, expected):
        """Returns the seconds that a query took. Its only row must be `expected`."""
        seconds, rows = self.sql(sql)
        expect(subject, rows, [expected])
        return seconds

    def run_client(self, subcommand, *arguments, **options):
        """Runs a subcommand of the binary on the database of the benchmark."""
        target = ["--url", self.url, "--db", DATABASE]
        return run(self.program, subcommand, *target, *arguments, **options)

    def compact(self):
        """Flushes and compacts all tables, and waits until the node is idle."""
        self.sql("FLUSH")
        self.sql("COMPACT")
        self.wait_until_idle()

    def list_files(self):
        """Returns the paths of the live Parquet files of each table."""
        manifest = run(self.program, "inspect", "manifest", self.data, "--format", "json")
        files = collections.defaultdict(list)
        for file in json.loads(manifest):
            files[file["table"]].append(self.data / file["path"])
        return files

    def parquet_bytes(self):
        return sum(map(total_bytes, self.list_files().values()))

    def wal_mib(self):
        """Returns the disk space of a stopped node's WALs, including spare segments."""
        return total_bytes(self.data.glob("**/wal/**/*")) / MIB

    def stop(self):
        super().stop()
        expect(f"the exit code of {self.name}", self.process.returncode, 0)


@contextlib.contextmanager
def start_node(context, *flags, **options):
    """Yields a ready `Node`, and discards it afterwards."""
    with Node(context, *flags, **options) as node:
        node.start()
        yield node


@contextlib.contextmanager
def start_cluster(context, *flags, build=None, size=3):
    """Yields `size` ready nodes that have all roles."""
    secret = context.directory / "cluster-secret"
    secret.write_text(secrets.token_hex(32))
    addresses = [f"127.0.0.1:{port}" for port in free_ports(size)]
    common = [*flags, f"--bootstrap-expect={size}", f"--join={','.join(addresses)}"]
    common += [f"--cluster-secret-file={secret}"]

    with contextlib.ExitStack() as cleanup:
        nodes = []
        for number, address in enumerate(addresses, 1):
            identity = [f"--node-id=n{number}", f"--rpc-listen={address}"]
            nodes.append(cleanup.enter_context(Node(context, *common, *identity, build=build)))
            nodes[-1].launch()
        for node in nodes:
            node.retry("the start", node.check_ready)
        yield nodes


def read_terms(node):
    """Returns the Raft term of each shard, once all of them have a leader."""

    def attempt():
        shards = node.request_json("GET", "/cluster/v1/status")[1]["shards"]
        if leaderless := sum(not (shard.get("leader") and shard.get("term")) for shard in shards):
            raise BenchmarkError(f"{leaderless} shards have no leader")
        return [shard["term"] for shard in shards]

    return node.retry("electing leaders", attempt)


def settle(node, stable_s):
    """Returns the terms of the shards once none has changed for `stable_s` seconds."""
    terms = read_terms(node)
    deadline = time.monotonic() + MAX_SETTLE_S
    while True:
        time.sleep(stable_s)
        previous, terms = terms, read_terms(node)
        if terms == previous or time.monotonic() > deadline:
            return terms


@contextlib.contextmanager
def start_dev_cluster(context, *flags):
    """Yields a `DevCluster`, which has one process for each role and ignores `--serve-flag`."""
    with step("starting a cluster"):
        cluster = DevCluster(context.directory / "cluster", *flags, binary=context.build.binary)
    try:
        yield cluster
    finally:
        cluster.terminate()
