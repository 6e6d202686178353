"""An hourly query over 30 days, and bulk ingest, with a materialized view against none.

Each round loads the same rows into two empty nodes, one of which has the view. The nodes of the
last round then take turns at the same query on the table.
"""

import contextlib
import os

from suite.context import Case
from suite.fleet import first_lines, simulate
from suite.node import start_node
from suite.options import number
from suite.process import BenchmarkError
from suite.progress import step
from suite.timing import medians, take_turns

# One row every ten seconds for 30 days.
ROWS_PER_DEVICE = 30 * 8640
CREATE_VIEW = (
    "CREATE MATERIALIZED VIEW phone_hourly AS "
    "SELECT time_bucket('1h', time) AS time, device_id, count(*) AS readings, "
    "avg(battery_pct) AS mean, min(battery_pct) AS low, max(battery_pct) AS high "
    "FROM phone GROUP BY 1, 2"
)
QUERY = (
    "SELECT time_bucket('1h', time), count(*), avg(battery_pct), min(battery_pct), "
    "max(battery_pct) FROM phone GROUP BY 1 ORDER BY 1"
)


def measure(context):
    arguments = context.arguments
    devices = max(1, arguments.rows // ROWS_PER_DEVICE)
    rows = min(arguments.rows, devices * ROWS_PER_DEVICE)
    with step("generating lines"):
        path = context.directory / "lines.lp"
        simulate(context.build.binary, path, devices, rows, "--kinds", "phone")
    nodes = {}

    def ingest(name, index):
        if name in nodes:
            nodes[name].discard()
        with step(f"round {index + 1}: loading {rows:,} rows into the {name} node"):
            node = nodes[name] = cleanup.enter_context(start_node(context))
            node.load(first_lines(path, 5000))
            if name == "view":
                node.sql(CREATE_VIEW)
            os.sync()
            seconds = node.load(path)["seconds"]
            # The other node must not share the machine with this one's compactions.
            node.compact()
        return seconds, node.count("phone")

    def query(name, _):
        return nodes[name].sql(QUERY)[0], None

    with contextlib.ExitStack() as cleanup:
        load_seconds = medians(take_turns(["plain", "view"], ingest, arguments.loads))
        plan = str(nodes["view"].rows(f"EXPLAIN {QUERY}"))
        if "phone_hourly" not in plan:
            raise BenchmarkError(f"the view is not used: {plan}")
        with step("timing the query"):
            query_seconds = medians(take_turns(nodes, query, arguments.rounds))

    return {
        "rows": rows,
        "devices": devices,
        "rows_per_s_without_view": round(rows / load_seconds["plain"]),
        "rows_per_s_with_view": round(rows / load_seconds["view"]),
        "ingest_ratio": load_seconds["plain"] / load_seconds["view"],
        "query_on_rows_ms": 1000 * query_seconds["plain"],
        "query_through_view_ms": 1000 * query_seconds["view"],
        "query_speedup": query_seconds["plain"] / query_seconds["view"],
    }


CASE = Case(
    __doc__,
    measure,
    [
        number("--rows", "rows of each load, rounded down to 30 days per device", 10_000_000),
        number("--loads", "loads of each kind", 3),
        number("--rounds", "runs of the query", 9),
    ],
)
