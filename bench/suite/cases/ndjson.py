"""Bulk writes of NDJSON against line protocol with the same rows.

Every measurement starts an empty node. With `--against`, the binaries take turns within each round,
and `speed_to_baseline` has the quartiles of the rounds' ratios.
"""

import os

from suite.contestants import ALLUVIUM
from suite.context import Case
from suite.fleet import first_lines, simulate, write_lines
from suite.node import start_node
from suite.options import number
from suite.process import expect
from suite.progress import step
from suite.server import DATABASE
from suite.timing import medians, paired_ratios, quartiles, take_turns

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
    with context.scratch() as scratch:
        seconds = time_loads(scratch)

    rows = context.arguments.rows
    median = medians(seconds)
    results = {}
    for build in context.builds:
        result = results[context.label(build)] = {
            "rows": rows,
            "line_protocol_rows_per_s": round(rows / median["line protocol", build]),
            "ndjson_rows_per_s": round(rows / median["NDJSON", build]),
            "ndjson_to_line_protocol": median["line protocol", build] / median["NDJSON", build],
        }
        if build.name == ALLUVIUM and context.arguments.against:
            baseline = context.builds[1]
            result["speed_to_baseline"] = {
                name: quartiles(paired_ratios(seconds[name, baseline], seconds[name, build]))
                for name in ("line protocol", "NDJSON")
            }
    return results


def time_loads(context):
    """Returns the seconds of each round, by format and build."""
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

    def load(contestant, index):
        name, build = contestant
        text = f"round {index + 1}: writing {name} to {build.name}"
        with step(text), start_node(context, build=build) as node:
            # Line protocol creates the table, so that both formats have the same tags and types.
            node.load(warm_up)
            os.sync()
            seconds = node.load(*loads[name])["seconds"]
            expect("the stored rows", node.count("phone"), rows)
        return seconds, None

    contestants = [(name, build) for name in loads for build in context.builds]
    return take_turns(contestants, load, arguments.rounds)


CASE = Case(
    __doc__,
    measure,
    [
        number("--rows", "rows of each load", 2_000_000),
        number("--devices", "simulated devices", 10_000),
        number("--rounds", "loads of each format", 5),
    ],
    compares_builds=True,
)
