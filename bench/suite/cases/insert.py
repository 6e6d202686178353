"""`INSERT … VALUES` and psycopg's `executemany`, against `COPY … FROM STDIN` in CSV.

Each method stores the same rows in an empty table over one PostgreSQL connection, and all tables
must have the same checksum. A statement with VALUES has 1,000 rows of literals. `executemany`
sends a prepared statement for each row, in one pipeline. A small and a large load are measured.

    cpu_us_per_row    the server's CPU time until the last acknowledgement
    to_copy           that time to the one of COPY
"""

import datetime
import itertools
from collections.abc import Callable
from pathlib import Path
from typing import Any

from suite.cases.copy_from import send_csv, to_row, write_csv
from suite.context import Case, Context
from suite.node import Node, start_node
from suite.options import number, subset, two_sizes
from suite.phones import CHECKSUM, COLUMNS, create_phone_table, simulate_phones
from suite.process import expect
from suite.progress import step
from suite.timing import medians, take_turns

INSERT = f"INSERT INTO phone ({', '.join(COLUMNS)}) VALUES "
ROWS_PER_STATEMENT = 1000
# The conversion of a cell's text to a parameter, for each type.
PARSERS: dict[str, Callable[[str], Any]] = {
    "TIMESTAMP": datetime.datetime.fromisoformat,
    "VARCHAR": str,
    "DOUBLE": float,
    "BIGINT": int,
    "BOOLEAN": lambda text: text == "t",
}

# A function that sends all rows through a cursor.
type Sender = Callable[[Any], object]


def read_parameters(lines: Path) -> list[list[Any]]:
    def parse(row: dict[str, str]) -> list[Any]:
        return [PARSERS[kind](row[name]) if name in row else None for name, kind in COLUMNS.items()]

    with lines.open() as file:
        return [parse(to_row(line)) for line in file]


def prepare_copy(lines: Path) -> Sender:
    path = write_csv(lines, COLUMNS)
    return lambda cursor: send_csv(cursor, path, COLUMNS)


def prepare_values(lines: Path) -> Sender:
    def to_literal(value: Any) -> str:
        if value is None:
            return "NULL"
        return f"'{value}'" if isinstance(value, str | datetime.datetime) else str(value)

    rows = (f"({', '.join(map(to_literal, row))})" for row in read_parameters(lines))
    batches = itertools.batched(rows, ROWS_PER_STATEMENT, strict=False)
    statements = [INSERT + ", ".join(batch) for batch in batches]
    return lambda cursor: [cursor.execute(sql, prepare=False) for sql in statements]


def prepare_executemany(lines: Path) -> Sender:
    rows = read_parameters(lines)
    sql = f"{INSERT}({', '.join(['%s'] * len(COLUMNS))})"
    return lambda cursor: cursor.executemany(sql, rows)


METHODS = {"values": prepare_values, "executemany": prepare_executemany}


def measure_size(context: Context, node: Node, rows: int, warm_up: int) -> dict[str, Any]:
    arguments = context.arguments
    lines = simulate_phones(node.program, context.directory / "lines.lp", arguments.devices, rows)
    senders = {"copy": prepare_copy(lines)}
    senders |= {method: METHODS[method](lines) for method in arguments.methods}

    def load(method: str, index: int) -> tuple[float, dict[str, Any]]:
        create_phone_table(node)
        with step(f"round {index + 1}: {rows:,} rows by {method}"), node.postgres() as connection:
            node.wait_until_idle(interval_s=0.1)
            cpu_before = node.cpu_seconds()
            senders[method](connection.cursor())
            cpu_seconds = node.cpu_seconds() - cpu_before

        [checksum] = node.rows(CHECKSUM)
        expect(f"the rows stored by {method}", checksum["n"], rows)
        # No later turn may pay for the flush of these rows.
        node.sql("FLUSH")
        node.sql("DROP TABLE phone PURGE")
        return 1e6 * cpu_seconds / rows, checksum

    cpu_us = medians(take_turns(senders, load, arguments.rounds, warm_up))
    to_copy = {method: cpu_us[method] / cpu_us["copy"] for method in arguments.methods}
    return {"rows": rows, "cpu_us_per_row": cpu_us, "to_copy": to_copy}


def measure(context: Context) -> dict[str, Any]:
    with start_node(context, "--pg-listen=127.0.0.1:0") as node:
        return {
            "small": measure_size(context, node, context.arguments.small, warm_up=1),
            "large": measure_size(context, node, context.arguments.rows, warm_up=0),
        }


CASE = Case(
    __doc__,
    measure,
    [
        subset("--methods", "methods besides COPY", METHODS),
        *two_sizes("load", 50_000),
        number("--devices", "simulated devices", 1000),
        number("--rounds", "loads of each method and size", 3),
    ],
    needs_packages=True,
)
