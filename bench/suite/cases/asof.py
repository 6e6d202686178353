"""ASOF JOIN against DuckDB on the same Parquet files.

The engines take turns, and their results must be equal.
"""

import random

from suite.contestants import ALLUVIUM, DUCKDB
from suite.context import Case
from suite.fleet import START_NS, write_lines
from suite.node import start_node
from suite.options import number
from suite.progress import step
from suite.timing import medians, take_turns, timed

SELECT = "SELECT count(*) AS n, count(b.v) AS matched, sum(a.v - b.v) AS total"
ALLUVIUM_SQL = (
    f"{SELECT} FROM a ASOF JOIN b MATCH_CONDITION (a.time >= b.time) ON a.device_id = b.device_id"
)
DUCKDB_SQL = f"{SELECT} FROM a ASOF LEFT JOIN b ON a.device_id = b.device_id AND a.time >= b.time"


def generate_table(table, rows, devices):
    """Yields one line per device about every ten seconds."""
    rng = random.Random(table)
    for n in range(rows):
        value = rng.randrange(1000)
        offset_ms = n // devices * 10_000 + rng.randrange(10_000)
        yield f"{table},device_id=d{n % devices} v={value}i {START_NS + offset_ms * 1_000_000}"


def measure(context):
    # Other cases do not need DuckDB.
    from suite.compare.oracle import DuckDb

    arguments = context.arguments
    with start_node(context, "--shards=2") as node:
        with step(f"loading two tables of {arguments.rows:,} rows"):
            for table in "ab":
                lines = generate_table(table, arguments.rows, arguments.devices)
                node.load(write_lines(context.directory / "lines.lp", lines))
            node.compact()
            duckdb = DuckDb(DUCKDB)
            duckdb.attach_files(node.list_files())

        def join(engine, _):
            if engine == DUCKDB:
                return timed(duckdb.execute, DUCKDB_SQL)
            seconds, rows = node.sql(ALLUVIUM_SQL)
            return seconds, [tuple(row.values()) for row in rows]

        with step("timing the join"):
            seconds = medians(take_turns([DUCKDB, ALLUVIUM], join, arguments.rounds, warm_up=1))

    return {
        "rows": arguments.rows,
        "duckdb_seconds": seconds[DUCKDB],
        "alluvium_seconds": seconds[ALLUVIUM],
        "ratio_to_duckdb": seconds[ALLUVIUM] / seconds[DUCKDB],
    }


CASE = Case(
    __doc__,
    measure,
    [
        number("--rows", "rows of each table", 1_000_000),
        number("--devices", "devices", 1000),
        number("--rounds", "runs on each engine", 9),
    ],
    needs_packages=True,
)
