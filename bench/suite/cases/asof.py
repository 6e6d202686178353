#!/usr/bin/env python3
"""Compares the speed of ASOF JOIN with DuckDB's on the same Parquet files, and prints JSON.

    tests/python/measure_asof.py      two tables of a million rows, 9 runs on each engine

The engines take turns, and their results must be equal. The times are medians, which are only
meaningful on an otherwise idle machine. `bench --case asof` runs this script.
"""

import argparse
import json
import pathlib
import random
import statistics
import subprocess
import tempfile
import time

import duckdb

from conftest import BINARY, Server

SELECT = "SELECT count(*) AS n, count(b.v) AS matched, sum(a.v - b.v) AS total"
ALLUVIUM_SQL = (
    f"{SELECT} FROM a ASOF JOIN b MATCH_CONDITION (a.time >= b.time) ON a.device_id = b.device_id"
)
DUCKDB_SQL = f"{SELECT} FROM a ASOF LEFT JOIN b ON a.device_id = b.device_id AND a.time >= b.time"
LINES_PER_REQUEST = 20_000


def write_table(server, table, rows, devices):
    """Writes one row per device about every ten seconds."""
    rng = random.Random(table)
    for first in range(0, rows, LINES_PER_REQUEST):
        lines = (
            f"{table},device_id=d{n % devices} v={rng.randrange(1000)}i "
            f"{1767225600_000 + n // devices * 10_000 + rng.randrange(10_000)}"
            for n in range(first, min(rows, first + LINES_PER_REQUEST))
        )
        status, _, body = server.request("/write", "\n".join(lines), db="default", precision="ms")
        assert status == 204, body


def open_files(server, binary):
    """Returns a DuckDB connection with a view of the files of each table."""
    command = [binary, "inspect", "manifest", server.data_dir, "--format", "json"]
    files = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)
    connection = duckdb.connect()
    for table in "ab":
        paths = [str(server.data_dir / file["path"]) for file in files if file["table"] == table]
        connection.read_parquet(paths, hive_partitioning=False).create_view(table)
    return connection


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--binary",
        default=BINARY,
        help="alluvium binary to run [default: $ALLUVIUM, else %(default)s]",
    )
    parser.add_argument("--rows", type=int, default=1_000_000, help="rows in each table")
    parser.add_argument("--devices", type=int, default=1_000)
    parser.add_argument("--runs", type=int, default=9)
    parser.add_argument("--dir", help="parent of the data directory")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="alluvium-asof-", dir=args.dir) as directory:
        server = Server(pathlib.Path(directory) / "data", binary=args.binary)
        try:
            for table in "ab":
                write_table(server, table, args.rows, args.devices)
            server.sql("FLUSH")
            server.sql("COMPACT")
            connection = open_files(server, args.binary)
            engines = {
                "duckdb": lambda: connection.execute(DUCKDB_SQL).fetchone(),
                "alluvium": lambda: tuple(server.sql(ALLUVIUM_SQL)[0].values()),
            }
            seconds = {name: [] for name in engines}
            # The first run warms the caches.
            for _ in range(1 + args.runs):
                results = {}
                for name, run in engines.items():
                    started = time.perf_counter()
                    results[name] = run()
                    seconds[name].append(time.perf_counter() - started)
                assert results["alluvium"] == results["duckdb"], results
        finally:
            server.kill()
    medians = {f"{name}_seconds": statistics.median(s[1:]) for name, s in seconds.items()}
    ratio = medians["alluvium_seconds"] / medians["duckdb_seconds"]
    print(json.dumps({"rows": args.rows, **medians, "ratio_to_duckdb": ratio}))


if __name__ == "__main__":
    main()
