"""A client that retries as an application would, and the base class of all workloads."""

import collections
import contextlib
import itertools
import json
import os
import random
import subprocess
import threading
import time
import traceback
import uuid

from harness.history_checker import send_request
from harness.netns_cluster import HEADERS, TOKEN

# The database whose old days move to the object store. Those of `default` stay local.
TIERED = "tiered"
DAY_S = 86_400
# Consecutive faults may delay an operation for this long. They pause after half of it.
DEADLINE_S = 150
ATTEMPT_TIMEOUT_S = 30
RETRY_DELAY_S = 0.2


def poll(description, find_problem, timeout_s=DEADLINE_S):
    """Repeats `find_problem` until it returns nothing, and otherwise fails with its last result."""
    deadline = time.monotonic() + timeout_s
    while problem := find_problem():
        assert time.monotonic() < deadline, (
            f"timed out waiting until {description}: {problem!s:.2000}"
        )
        time.sleep(1)


def difference(actual, expected):
    """Describes how two lists of rows differ apart from their order, or returns None."""
    actual, expected = collections.Counter(actual), collections.Counter(expected)
    if actual == expected:
        return None
    missing, unexpected = list(expected - actual), list(actual - expected)
    return (
        f"{len(missing)} rows are missing, such as {missing[:3]}; "
        f"{len(unexpected)} are unexpected, such as {unexpected[:3]}"
    )


def command_environment(cluster):
    """Returns the environment of a client command: the token and the access to S3."""
    variables = os.environ | cluster.environment
    kept = {name: value for name, value in variables.items() if not name.startswith("ALLUVIUM")}
    return kept | {"ALLUVIUM_TOKEN": TOKEN, "ALLUVIUM_URL": cluster.url("query-1")}


def run_command(cluster, *arguments, check=True, timeout_s=8 * DEADLINE_S):
    """Runs a subcommand of alluvium to completion."""
    result = subprocess.run(
        [cluster.binary, *map(str, arguments)],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        env=command_environment(cluster),
        timeout=timeout_s,
    )
    assert not check or result.returncode == 0, f"{arguments}: {result.stdout}{result.stderr}"
    return result


class Client:
    """Sends each request to the next node until one accepts it. Only a 503 is a valid failure."""

    # When each request of any client that is in progress was first sent.
    pending = []

    def __init__(self, write_urls, query_urls):
        self.write_urls = itertools.cycle(write_urls)
        self.query_urls = itertools.cycle(query_urls)
        self.retries = 0

    @classmethod
    def for_cluster(cls, cluster):
        return cls(*(map(cluster.url, cluster.nodes_with_role(r)) for r in ("ingest", "query")))

    @classmethod
    def longest_wait_s(cls):
        """Returns the age of the oldest request that is in progress."""
        now = time.monotonic()
        return now - min(cls.pending.copy(), default=now)

    @contextlib.contextmanager
    def track_request(self):
        started = time.monotonic()
        self.pending.append(started)
        try:
            yield started + DEADLINE_S
        finally:
            self.pending.remove(started)

    def send(self, urls, path, body, headers=HEADERS, rejection=None, retried=(503,)):
        """Returns the response body. With `rejection`, it must be that of a 400 with this text."""
        with self.track_request() as deadline:
            for url in urls:
                # A query that needs more than one timeout would otherwise start over forever.
                waited_s = time.monotonic() - (deadline - DEADLINE_S)
                response = send_request(url, path, body, headers, max(ATTEMPT_TIMEOUT_S, waited_s))
                if response and response[0] < 300:
                    assert not rejection, f"{url}: nothing was rejected: {body:.200}"
                    return response[1]
                if response and response[0] == 400 and rejection and rejection in response[1]:
                    return response[1]

                is_retryable = not response or response[0] in retried
                assert is_retryable and time.monotonic() < deadline, (
                    f"{url}{path}: {body!s:.200}: {response}"
                )
                self.retries += 1
                time.sleep(RETRY_DELAY_S)

    def write(self, db, lines, headers=HEADERS, rejection=None):
        """Writes lines whose times are in seconds."""
        path = f"/write?db={db}&precision=s"
        key = {"Idempotency-Key": uuid.uuid4().hex}
        self.send(self.write_urls, path, "\n".join(lines), headers | key, rejection)

    def records(self, db, statement, headers=HEADERS):
        """Returns the rows as dictionaries."""
        body = self.send(self.query_urls, f"/sql?db={db}&format=json", statement, headers)
        return json.loads(body)

    def sql(self, db, statement, headers=HEADERS):
        """Returns the rows as tuples."""
        return [tuple(row.values()) for row in self.records(db, statement, headers)]


class Workload(threading.Thread):
    """Repeats `step` during the faults, until it is stopped or fails."""

    pause_s = 1

    def __init__(self, cluster, args):
        super().__init__(name=type(self).__name__, daemon=True)
        self.cluster = cluster
        self.args = args
        self.client = Client.for_cluster(cluster)
        self.rng = random.Random(f"{args.seed} {self.name}")
        self.stopped = threading.Event()
        # Completed operations by name, for the report.
        self.counts = collections.Counter()
        self.error = None

    def run(self):
        try:
            while not self.stopped.wait(self.pause_s):
                self.step()
        except Exception as error:
            print(f"\n{self.name} failed: {error!r:.500}", flush=True)
            self.error = f"{self.name}: {traceback.format_exc()}"

    def step(self):
        raise NotImplementedError

    def require(self, *names):
        """Fails if any of these counts is zero, because the run has then not tested it."""
        missing = [name for name in names if not self.counts[name]]
        assert not missing, f"the run had no {missing}; increase --minutes"

    def finish(self):
        """Checks the healed cluster after the last step."""

    def verify(self, client):
        """Checks the final rows, once on the cluster and once on its restored backup."""
