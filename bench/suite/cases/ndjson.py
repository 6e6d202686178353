"""Bulk writes of NDJSON against line protocol with the same rows.

Every measurement starts an empty node.
"""

import os

from suite.context import Case
from suite.fleet import first_lines, simulate, write_lines
from suite.node import start_node
from suite.options import number
from suite.process import expect
from suite.progress import step
from suite.server import DATABASE
from suite.timing import medians, take_turns

JSON_TARGET = f"/api/v1/write/json?db={DATABASE}&table=phone&precision=ns"
BOOLEANS = {"t": "true", "f": "false"}


def to_json(line):
    """Converts a line of a simulated phone, which has no string fields, to a JSON object."""
    series, fields, time_ns = line.rstrip().rsplit(" ", 2)
    members = [f'"time":{time_ns}']
    for tag in series.replace("\\ ", " ").split(",")[1:]:
        name, _, value = tag.partition("=")
        members.append(f'"{name}":"{value}"')
    for field in fields.split(","):
        name, _, value = field.partition("=")
        members.append(f'"{name}":{BOOLEANS.get(value, value.removesuffix("i"))}')
    return "{" + ",".join(members) + "}"


def measure(context):
    arguments = context.arguments
    rows = arguments.rows
    with step("generating lines"):
        path = context.directory / "lines.lp"
        # A JSON request has a single table.
        simulate(context.build.binary, path, arguments.devices, rows, "--kinds", "phone")
        with path.open() as lines:
            records = write_lines(path.with_suffix(".ndjson"), map(to_json, lines))
        warm_up = first_lines(path, 5000)
    loads = {"line protocol": [path], "NDJSON": [records, "--target", JSON_TARGET]}

    def load(name, index):
        with step(f"round {index + 1}: writing {name}"), start_node(context) as node:
            # Line protocol creates the table, so that both formats have the same tags and types.
            node.load(warm_up)
            os.sync()
            seconds = node.load(*loads[name])["seconds"]
            expect("the stored rows", node.count("phone"), rows)
        return seconds, None

    seconds = medians(take_turns(loads, load, arguments.rounds))
    return {
        "rows": rows,
        "line_protocol_rows_per_s": round(rows / seconds["line protocol"]),
        "ndjson_rows_per_s": round(rows / seconds["NDJSON"]),
        "ndjson_to_line_protocol": seconds["line protocol"] / seconds["NDJSON"],
    }


CASE = Case(
    __doc__,
    measure,
    [
        number("--rows", "rows of each load", 2_000_000),
        number("--devices", "simulated devices", 10_000),
        number("--rounds", "loads of each format", 3),
    ],
)
