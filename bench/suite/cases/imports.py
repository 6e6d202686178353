"""`alluvium write` from Parquet, CSV and line protocol, against the bulk load.

All files have the same rows in the same order. Every measurement starts an empty node.
"""

import os

from suite.context import Case
from suite.fleet import TABLES, simulate
from suite.node import start_node
from suite.options import number
from suite.process import expect
from suite.progress import step
from suite.timing import medians, take_turns, timed

FORMATS = ("lp", "csv", "parquet")


def export_tables(node, directory):
    for table in TABLES:
        sql = f"SELECT * FROM {table} ORDER BY time, device_id"
        for kind in FORMATS:
            with (directory / f"{table}.{kind}").open("wb") as file:
                node.run_client("sql", "--timeout", "10m", "--format", kind, sql, stdout=file)


def import_tables(node, directory, kind):
    for table in TABLES:
        node.run_client("write", "--table", table, directory / f"{table}.{kind}")


def measure(context):
    arguments = context.arguments
    rows = arguments.rows
    with step("generating files"), start_node(context) as node:
        path = simulate(node.program, context.directory / "lines.lp", arguments.devices, rows)
        node.load(path)
        export_tables(node, context.directory)

    def load(kind, index):
        with step(f"round {index + 1}: {kind}"), start_node(context) as node:
            os.sync()
            if kind == "bulk":
                seconds = node.load(path)["seconds"]
            else:
                seconds, _ = timed(import_tables, node, context.directory, kind)
            expect(f"the rows stored by {kind}", node.count(*TABLES), rows)
        return seconds, None

    seconds = medians(take_turns(["bulk", *FORMATS], load, arguments.rounds))
    return {
        "rows": rows,
        "bulk_rows_per_s": round(rows / seconds["bulk"]),
        "lp_import_rows_per_s": round(rows / seconds["lp"]),
        "csv_import_rows_per_s": round(rows / seconds["csv"]),
        "parquet_import_rows_per_s": round(rows / seconds["parquet"]),
        "parquet_to_bulk": seconds["bulk"] / seconds["parquet"],
        "parquet_to_lp_import": seconds["lp"] / seconds["parquet"],
    }


CASE = Case(
    __doc__,
    measure,
    [
        number("--rows", "rows of each load", 2_000_000, minimum=2),
        number("--devices", "simulated devices", 10_000, minimum=2),
        number("--rounds", "loads of each kind", 3),
    ],
)
