"""Elections and writes of three nodes that share their cores with busy loops.

For each number of busy loops, a new cluster settles on the idle machine. Then the loops start,
and one client per node writes a row for each of 200 devices, again and again. It retries after a
503 or a broken connection, as client libraries do. The first write also creates the table.

    elections   the increase of the shards' terms, which includes leadership transfers
    errors      writes that failed in any other way, or were not acknowledged within two minutes
"""

import concurrent.futures
import itertools
import time
import urllib.error
import urllib.request

from suite.context import Case
from suite.node import settle, start_cluster
from suite.options import Option, number
from suite.process import BenchmarkError, busy_loops, expect
from suite.progress import step
from suite.server import DATABASE
from suite.timing import quantile

DEVICES = 200
WRITE_DEADLINE_S = 120
RETRY_DELAY_S = 0.5
STABLE_S = 3


class Writer:
    """Writes to one node, one request at a time."""

    def __init__(self, node, tag):
        self.url = f"{node.url}/write?db={DATABASE}"
        self.tag = tag
        self.seconds = []
        self.retries = 0

    def write(self, timestamp):
        lines = (f"m,device_id=d{n},writer={self.tag} v=1 {timestamp}\n" for n in range(DEVICES))
        body = "".join(lines).encode()
        started = time.monotonic()
        while (remaining := started + WRITE_DEADLINE_S - time.monotonic()) > 0:
            try:
                urllib.request.urlopen(self.url, body, timeout=remaining).close()
                return self.seconds.append(time.monotonic() - started)
            except urllib.error.HTTPError as error:
                if error.code != 503:
                    raise BenchmarkError(f"a write got {error.code}: {error.read()}") from None
            except OSError:
                pass
            self.retries += 1
            time.sleep(RETRY_DELAY_S)
        raise BenchmarkError(f"a write was not acknowledged within {WRITE_DEADLINE_S} s")

    def run(self, seconds):
        """Returns the error that ended the writes, if any."""
        end = time.monotonic() + seconds
        try:
            for timestamp in itertools.takewhile(
                lambda _: time.monotonic() < end, itertools.count()
            ):
                self.write(timestamp)
        except BenchmarkError as error:
            return str(error)


def measure_level(context, loops_per_core):
    arguments = context.arguments
    with start_cluster(context, f"--shards={arguments.shards}") as nodes:
        terms = settle(nodes[0], STABLE_S)
        writers = [Writer(node, tag) for tag, node in enumerate(nodes)]
        with busy_loops(loops_per_core), concurrent.futures.ThreadPoolExecutor(3) as pool:
            outcomes = list(pool.map(lambda writer: writer.run(arguments.seconds), writers))

        elections = sum(settle(nodes[0], STABLE_S)) - sum(terms)
        seconds = [duration for writer in writers for duration in writer.seconds]
        errors = [error for error in outcomes if error]
        if not errors:
            expect("the number of rows", nodes[0].count("m"), DEVICES * len(seconds))

    return {
        "elections": elections,
        "writes": len(seconds),
        "retries": sum(writer.retries for writer in writers),
        "median_write_s": quantile(seconds, 0.5) if seconds else None,
        "slowest_write_s": max(seconds, default=None),
        "errors": errors,
    }


def measure(context):
    levels = {}
    for loops in context.arguments.loops:
        with step(f"writing beside {loops} busy loops per core"):
            levels[loops] = measure_level(context, loops)

    errors = [error for level in levels.values() for error in level.pop("errors")]
    return {"shards": context.arguments.shards, "loops_per_core": levels, "errors": errors}


CASE = Case(
    __doc__,
    measure,
    [
        Option("--loops", "busy loops per core", metavar="N", type=int, nargs="+", default=[8, 32]),
        number("--seconds", "time for which the clients write", 60),
        number("--shards", "shards of the cluster", 64),
    ],
)
