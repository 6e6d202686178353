"""A year of daily `time_in_state` and of an expression's average, from a view and from rows.

Two tables of one node have the same readings of fridges, and one of them has a daily view. They
take turns at the same queries, whose results must be equal.

    time_in_state   the seconds above 8 °C, for each fridge and day
    expression      the average from which the mean kinetic temperature follows

`read_view_ms` is the time to select the same column from the view by its name.
"""

import random
from collections.abc import Iterator
from typing import Any

from suite.context import Case, Context
from suite.fleet import SECOND_NS, START_NS, write_lines
from suite.node import Node, start_node
from suite.options import number
from suite.process import BenchmarkError
from suite.progress import step
from suite.timing import medians, take_turns

DAY_S = 86_400
CALLS = {
    "time_in_state": "time_in_state(celsius > 8, time)",
    "expression": "avg(exp(-10000 / (celsius + 273.15)))",
}
CREATE_VIEW = (
    "CREATE MATERIALIZED VIEW daily AS SELECT time_bucket('1d', time) AS time, device_id, "
    + ", ".join(f"{call} AS of_{name}" for name, call in CALLS.items())
    + " FROM viewed GROUP BY 1, 2"
)
# The sum over the days keeps the time to send the result out of the comparison.
TOTALS = "SELECT device_id, count(*) AS days, {} AS total FROM ({}) GROUP BY 1 ORDER BY 1"
TOTAL = {"time_in_state": "sum(value)", "expression": "sum(ln(value))"}


def readings(table: str, devices: int, days: int, interval_s: int) -> Iterator[str]:
    """Yields the same lines for each table. A fridge is warm in about one reading of twenty."""
    rng = random.Random(1)
    for second in range(0, days * DAY_S, interval_s):
        time = START_NS + second * SECOND_NS
        for device in range(devices):
            yield f"{table},device_id=f{device} celsius={rng.gauss(5, 1.8):.1f} {time}"


def compare(node: Node, name: str, days: int, rounds: int) -> dict[str, float]:
    start_s = START_NS // SECOND_NS
    daily = (
        f"SELECT time_bucket_gapfill('1d', time), device_id, {CALLS[name]} AS value FROM {{}} "
        f"WHERE time >= to_timestamp({start_s}) AND time < to_timestamp({start_s + days * DAY_S}) "
        "GROUP BY 1, 2"
    )
    query = TOTALS.format(TOTAL[name], daily)
    plan = str(node.rows(f"EXPLAIN {query.format('viewed')}"))
    if "materialized view" not in plan:
        raise BenchmarkError(f"the view is not used: {plan}")

    tables = ["plain", "viewed"]
    turns = take_turns(tables, lambda table, _: node.sql(query.format(table)), rounds, warm_up=1)
    by_name = TOTALS.format(TOTAL[name], f"SELECT device_id, of_{name} AS value FROM daily")
    turns |= take_turns(["by_name"], lambda *_: node.sql(by_name), rounds, warm_up=1)
    seconds = medians(turns)
    return {
        "on_rows_ms": 1000 * seconds["plain"],
        "through_view_ms": 1000 * seconds["viewed"],
        "read_view_ms": 1000 * seconds["by_name"],
        "view_to_rows": seconds["viewed"] / seconds["plain"],
    }


def measure(context: Context) -> dict[str, Any]:
    arguments = context.arguments
    with start_node(context) as node:
        with step("loading the readings"):
            for table in ("plain", "viewed"):
                lines = readings(table, arguments.devices, arguments.days, arguments.interval)
                node.load(write_lines(context.directory / "lines.lp", lines))
            node.sql(CREATE_VIEW)
            node.compact()
        with step("timing the queries"):
            queries = {
                name: compare(node, name, arguments.days, arguments.rounds) for name in CALLS
            }
        rows = node.count("plain")

    return {
        "rows": rows,
        "queries": queries,
        "view_to_rows": queries["time_in_state"]["view_to_rows"],
    }


CASE = Case(
    __doc__,
    measure,
    [
        number("--devices", "fridges", 100),
        number("--days", "days of readings", 365),
        number("--interval", "seconds between the readings of a fridge", 300),
        number("--rounds", "runs of each query", 9),
    ],
)
