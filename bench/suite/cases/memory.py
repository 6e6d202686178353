"""The peak memory of a small node under writes, dashboard queries and a full sort.

The simulator loads a node that has `--memory-mib` as its memory_bytes. Meanwhile each client runs
the dashboard queries of `compare` and a sort of all rows of a table, in a loop. After the load each
client runs them once more. The node is then killed and restarted, and must have every row. The run
fails if a query does, or if the anonymous memory exceeds `--limit-mib`.
"""

import concurrent.futures
import json
import threading

from suite.context import Case
from suite.dashboard_load import DashboardClient, MemorySampler
from suite.fleet import TABLES
from suite.node import start_node
from suite.options import number
from suite.process import expect
from suite.progress import step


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
