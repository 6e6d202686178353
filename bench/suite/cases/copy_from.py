"""One `COPY … FROM STDIN` in CSV against bulk writes of line protocol with the same rows.

Every measurement starts an empty node.
"""

import csv
import datetime
import os

from suite.context import Case
from suite.fleet import SECOND_NS, first_lines, simulate
from suite.node import start_node
from suite.options import number
from suite.process import expect
from suite.progress import step
from suite.timing import medians, take_turns, timed

CHUNK_BYTES = 128 << 10


def to_row(line):
    """Converts a line of a simulated phone, which has no string fields, to its values by name."""
    series, fields, time_ns = line.rstrip().rsplit(" ", 2)
    seconds, nanoseconds = divmod(int(time_ns), SECOND_NS)
    time = datetime.datetime.fromtimestamp(seconds, datetime.UTC)

    row = {"time": f"{time:%Y-%m-%d %H:%M:%S}.{nanoseconds:09}+00"}
    row.update(tag.split("=", 1) for tag in series.replace("\\ ", " ").split(",")[1:])
    row.update(field.removesuffix("i").split("=") for field in fields.split(","))
    return row


def write_csv(lines_path, columns):
    path = lines_path.with_suffix(".csv")
    with lines_path.open() as lines, path.open("w") as output:
        csv.DictWriter(output, columns, lineterminator="\n").writerows(map(to_row, lines))
    return path


def send_csv(cursor, path, columns):
    names = ", ".join(f'"{name}"' for name in columns)
    sql = f"COPY phone ({names}) FROM STDIN (FORMAT csv)"
    with path.open("rb") as file, cursor.copy(sql) as copy:
        while chunk := file.read(CHUNK_BYTES):
            copy.write(chunk)


def time_copy(node, path, columns):
    with node.postgres() as connection:
        return timed(send_csv, connection.cursor(), path, columns)[0]


def measure(context):
    arguments = context.arguments
    rows = arguments.rows
    with step("generating rows"):
        path = context.directory / "lines.lp"
        simulate(context.build.binary, path, arguments.devices, rows, "--kinds", "phone")
        warm_up = first_lines(path, 5000)
        with warm_up.open() as lines:
            columns = list({name: None for line in lines for name in to_row(line)})
        csv_path = write_csv(path, columns)

    loads = {
        "line protocol": lambda node: node.load(path)["seconds"],
        "COPY": lambda node: time_copy(node, csv_path, columns),
    }

    def load(name, index):
        with (
            step(f"round {index + 1}: writing with {name}"),
            start_node(context, "--pg-listen=127.0.0.1:0") as node,
        ):
            # Line protocol creates the table, so that both formats have the same tags and types.
            node.load(warm_up)
            os.sync()
            seconds = loads[name](node)
            expect("the stored rows", node.count("phone"), rows)
        return seconds, None

    seconds = medians(take_turns(loads, load, arguments.rounds))
    return {
        "rows": rows,
        "line_protocol_rows_per_s": round(rows / seconds["line protocol"]),
        "copy_rows_per_s": round(rows / seconds["COPY"]),
        "copy_to_line_protocol": seconds["line protocol"] / seconds["COPY"],
    }


CASE = Case(
    __doc__,
    measure,
    [
        number("--rows", "rows of each load", 2_000_000),
        number("--devices", "simulated devices", 10_000),
        number("--rounds", "loads of each format", 3),
    ],
    needs_packages=True,
)
