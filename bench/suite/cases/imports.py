"""`alluvium write` from CSV, NDJSON, Parquet and line protocol, against the peers and a bulk load.

All files have the same rows in the same order. Every measurement starts with an empty table, and
all tables must have the same checksum. A small and a large import are measured.

    cpu_us_per_row    the CPU time of command and server until the rows are in files
    to_better_peer    that time to the lower one of DuckDB and ClickHouse, which read the same file
    rows_per_s        the rate until the last acknowledgement
"""

import contextlib
import os
import time

from suite.compare.peers import install_clickhouse
from suite.contestants import ALLUVIUM, CLICKHOUSE, DUCKDB
from suite.context import Case
from suite.install import TOOLS
from suite.node import start_node
from suite.options import number, two_sizes
from suite.phones import CHECKSUM, COLUMNS, NULLABLE, create_phone_table, simulate_phones
from suite.process import expect
from suite.progress import step
from suite.timing import median_figures, take_turns, timed

# The names of each format that the peers read.
PEER_FORMATS = {
    "csv": {DUCKDB: "csv, HEADER", CLICKHOUSE: "CSVWithNames"},
    "jsonl": {DUCKDB: "json", CLICKHOUSE: "JSONEachRow"},
    "parquet": {DUCKDB: "parquet", CLICKHOUSE: "Parquet"},
}
FORMATS = ["lp", *PEER_FORMATS]
BULK = "bulk"


def write_files(context, rows):
    """Returns the path of the file of each format."""
    paths = {kind: context.directory / f"phone.{kind}" for kind in [BULK, *FORMATS]}
    sql = f"SELECT {', '.join(COLUMNS)} FROM phone ORDER BY time, device_id"
    with start_node(context) as node:
        node.load(simulate_phones(node.program, paths[BULK], context.arguments.devices, rows))
        for kind in FORMATS:
            with paths[kind].open("wb") as file:
                node.run_client("sql", "--timeout", "10m", "--format", kind, sql, stdout=file)
    return paths


def import_into_alluvium(context, kind, path):
    """Returns the `cpu_s` and the `seconds` of an import, and the checksum of the table."""
    with start_node(context) as node:
        create_phone_table(node)
        node.wait_until_idle(interval_s=0.1)

        cpu_before = node.cpu_seconds_with_commands()
        if kind == BULK:
            seconds = node.load(path)["seconds"]
        else:
            seconds, _ = timed(node.run_client, "write", "--table", "phone", path)
        node.sql("FLUSH")
        figures = {"cpu_s": node.cpu_seconds_with_commands() - cpu_before, "seconds": seconds}
        return figures, list(node.rows(CHECKSUM)[0].values())


def import_into_duckdb(context, kind, path):
    # Other cases do not need DuckDB.
    from suite.compare.oracle import DuckDb

    # Each format gets the type of time that DuckDB reads without a conversion.
    columns = COLUMNS | ({"time": "TIMESTAMPTZ"} if kind == "parquet" else {})
    with contextlib.closing(DuckDb(DUCKDB, context.directory / "data")) as duckdb:
        duckdb.execute(f"CREATE TABLE phone ({', '.join(map(' '.join, columns.items()))})")
        cpu_before = time.process_time()
        duckdb.execute(f"COPY phone FROM '{path}' (FORMAT {PEER_FORMATS[kind][DUCKDB]})")
        duckdb.execute("CHECKPOINT")
        return {"cpu_s": time.process_time() - cpu_before}, list(duckdb.execute(CHECKSUM)[0])


def import_into_clickhouse(context, kind, path):
    # Other cases do not need PyArrow.
    from suite.compare.clickhouse import ClickHouse

    installation = install_clickhouse(TOOLS)
    with contextlib.closing(ClickHouse(context.directory / "data", *installation)) as session:
        session.create_table("phone", COLUMNS, "device_id", NULLABLE)
        cpu_before = time.process_time()
        source = f"file('{path}', {PEER_FORMATS[kind][CLICKHOUSE]})"
        session.execute(f"INSERT INTO phone SELECT * FROM {source}")
        figures = {"cpu_s": time.process_time() - cpu_before}
        return figures, list(session.rows(CHECKSUM)[0].values())


IMPORTERS = {
    ALLUVIUM: import_into_alluvium,
    DUCKDB: import_into_duckdb,
    CLICKHOUSE: import_into_clickhouse,
}


def measure_size(context, rows):
    with step(f"generating files of {rows:,} rows"):
        paths = write_files(context, rows)
    engines = {kind: list(IMPORTERS) if kind in PEER_FORMATS else [ALLUVIUM] for kind in paths}

    def load(contestant, index):
        kind, engine = contestant
        with step(f"round {index + 1}: {kind} into {engine}"), context.scratch() as scratch:
            os.sync()
            figures, checksum = IMPORTERS[engine](scratch, kind, paths[kind])
        expect(f"the rows of {kind} in {engine}", checksum[0], rows)
        return figures, checksum

    contestants = [(kind, engine) for kind in paths for engine in engines[kind]]
    turns = take_turns(contestants, load, context.arguments.rounds)

    results = {"rows": rows}
    for kind in paths:
        figures = {engine: median_figures(turns[kind, engine]) for engine in engines[kind]}
        cpu_us = {engine: 1e6 * figures[engine]["cpu_s"] / rows for engine in figures}
        results[kind] = {
            "rows_per_s": round(rows / figures[ALLUVIUM]["seconds"]),
            "cpu_us_per_row": cpu_us,
        }
        if kind in PEER_FORMATS:
            better = min(cpu_us[DUCKDB], cpu_us[CLICKHOUSE])
            results[kind]["to_better_peer"] = cpu_us[ALLUVIUM] / better
    return results


def measure(context):
    sizes = {"small": context.arguments.small, "large": context.arguments.rows}
    return {size: measure_size(context, rows) for size, rows in sizes.items()}


CASE = Case(
    __doc__,
    measure,
    [
        *two_sizes("import", 500_000),
        number("--devices", "simulated devices", 1000),
        number("--rounds", "imports of each kind and size", 3),
    ],
    needs_packages=True,
)
