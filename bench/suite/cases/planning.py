"""The server's CPU time for queries that consist mostly of planning.

The tables have one row for each of two devices, and every result is checked. `device_state` gets a
new alias in each request, so that it is always planned. A time literal is new in each request too.

    wide_to_narrow        `SELECT * FROM device_state(t)` with many fields, to the same with few
    minutes_to_seconds    a filter on a time without seconds, to the same with seconds
"""

import datetime
from collections.abc import Callable
from typing import Any

from suite.context import Case, Context
from suite.fleet import SECOND_NS, START_NS
from suite.node import Node, start_node
from suite.options import number
from suite.process import expect
from suite.progress import step
from suite.timing import median_figures, take_turns

DEVICES = ["d0", "d1"]
START = datetime.datetime.fromtimestamp(START_NS // SECOND_NS, datetime.UTC)
TIME_FORMATS = {"seconds": "%Y-%m-%d %H:%M:%S", "minutes": "%Y-%m-%d %H:%M"}
FILTER_REQUESTS = 100

type Row = dict[str, Any]
type Figures = dict[str, dict[str, float]]


def create_table(node: Node, table: str, fields: int) -> Row:
    """Stores the same fields for each device, and returns them."""
    row = {f"f{field}": field + 0.5 for field in range(fields)}
    text = ",".join(f"{name}={value}" for name, value in row.items())
    node.write("".join(f"{table},device_id={device} {text} {START_NS}\n" for device in DEVICES))
    return row


def time_queries(
    node: Node, expected: dict[str, Row], text: Callable[[str, int], str], rounds: int, count: int
) -> Figures:
    """Returns the figures of each contestant, given the fields that it returns for each device.

    `text(contestant, serial)` is the text of a request. A turn has `count` requests.
    """

    def take_turn(name: str, index: int) -> tuple[dict[str, float], None]:
        texts = [text(name, index * count + request) for request in range(count)]
        figures, results = node.time_plans(node.sql, texts)
        for rows in results:
            fields = [{field: row.get(field) for field in expected[name]} for row in rows]
            expect(name, fields, [expected[name]] * len(DEVICES))
        return figures, None

    turns = take_turns(expected, take_turn, rounds, warm_up=1)
    return {name: median_figures(figures) for name, figures in turns.items()}


def select_state(table: str, serial: int) -> str:
    return f"SELECT * FROM device_state({table}) AS state_{serial}"


def select_since(precision: str, serial: int) -> str:
    since = START - datetime.timedelta(minutes=serial)
    return f"SELECT f0 FROM narrow WHERE time >= '{since:{TIME_FORMATS[precision]}}'"


def measure(context: Context) -> dict[str, Any]:
    arguments = context.arguments
    with start_node(context) as node, step("timing the queries"):
        sizes = {"narrow": arguments.narrow, "wide": arguments.wide}
        tables = {table: create_table(node, table, fields) for table, fields in sizes.items()}
        states = time_queries(node, tables, select_state, arguments.rounds, 1)

        first_field = {precision: {"f0": tables["narrow"]["f0"]} for precision in TIME_FORMATS}
        times = time_queries(node, first_field, select_since, arguments.rounds, FILTER_REQUESTS)

    return {
        "device_state": states,
        "wide_to_narrow": states["wide"]["cpu_ms"] / states["narrow"]["cpu_ms"],
        "time_literal": times,
        "minutes_to_seconds": times["minutes"]["cpu_ms"] / times["seconds"]["cpu_ms"],
    }


CASE = Case(
    __doc__,
    measure,
    [
        number("--narrow", "fields of the narrow table", 150),
        number("--wide", "fields of the wide table", 1500),
        number("--rounds", "turns of each query", 7),
    ],
)
