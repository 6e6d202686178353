"""Differential test of random SQL statements against DuckDB with its optimizer disabled.

The data consists of points that overwrite each other across files and memtables. The tests use
fixed seeds. To search for more differences, run this file against a running server or cluster; it
creates its own database:

    cd tests/python
    python -m sql.test_random_sql --seed 7 --statements 10000 --points 30000
"""

import argparse
import collections
import datetime
import json
import random
import re
import sys
import tempfile
import urllib.error
import urllib.request

import pytest

from harness import TIMEOUT_S
from harness.dev_cluster import DevCluster
from harness.random_sql import COLUMNS, StatementGenerator, build_statement, connect_oracle

THREE_DAYS_S = 3 * 86_400
# Default number of points per table.
POINTS = 36


def post(url, body):
    with urllib.request.urlopen(url, body.encode(), TIMEOUT_S) as response:
        return response.read()


class DatabasePair:
    """Identical tables in alluvium and in DuckDB."""

    def __init__(self, url, write_url, database):
        self.sql_url, self.write_url = (
            f"{url}/sql?db={database}",
            f"{write_url}/write?db={database}&precision=s",
        )
        self.oracle = connect_oracle()
        self.oracle.execute(
            "CREATE MACRO latest(t) AS TABLE SELECT DISTINCT ON (device_id, os) * "
            "FROM query_table(t) ORDER BY time DESC"
        )

    def fill(self, table, points, rng):
        """Writes random points and flushes two thirds of them to files.

        DuckDB receives the expected last-write-wins rows, computed independently of alluvium.
        """
        rows = collections.defaultdict(dict)
        for third in range(3):
            lines = []
            for _ in range(points // 3):
                device, os = f"d{rng.randrange(6)}", rng.choice(["a", "a", "b", None])
                time = rng.randrange(0, THREE_DAYS_S, max(1, THREE_DAYS_S * 6 // points))
                n, v = rng.randrange(-2, 5), rng.randrange(-2, 5) / 2
                fields, written = rng.choice(
                    [
                        ({"n": n}, f"n={n}i"),
                        ({"v": v}, f"v={v}"),
                        ({"n": n, "v": v}, f"n={n}i,v={v}"),
                    ]
                )
                rows[device, os, time].update(fields)
                lines.append(
                    f"{table},device_id={device}{f',os={os}' if os else ''} {written} {time}"
                )
            post(self.write_url, "\n".join(lines))
            if third < 2:
                post(self.sql_url, f"FLUSH TABLE {table}")
        with tempfile.NamedTemporaryFile("w") as file:
            json.dump(
                [
                    dict(zip(COLUMNS[:3], key, strict=True), **fields)
                    for key, fields in rows.items()
                ],
                file,
            )
            file.flush()
            self.oracle.execute(
                f"CREATE TABLE {table} AS SELECT * REPLACE (make_timestamp(time * 1000000) AS "
                f"time) FROM read_json('{file.name}')"
            )

    def difference(self, steps):
        """Describes how the two results differ, or returns None if they are equal."""
        sql = build_statement(steps)
        try:
            actual = [tuple(row.values()) for row in json.loads(post(self.sql_url, sql))]
        except urllib.error.HTTPError as error:
            return f"{error.code}: {json.load(error)['message']}"
        # In DuckDB, these aggregate functions are named `first` and `last`.
        expected = self.oracle.execute(
            re.sub(r"(first|last)_value(?=\(\w+ ORDER)", r"\1", sql)
        ).fetchall()
        expected = [
            tuple(
                f"{value.isoformat()}Z" if isinstance(value, datetime.datetime) else value
                for value in row
            )
            for row in expected
        ]
        unexpected, missing = (
            list(collections.Counter(a) - collections.Counter(b))
            for a, b in [(actual, expected), (expected, actual)]
        )
        if unexpected or missing:
            return f"unexpected: {unexpected[:3]}, missing: {missing[:3]}"
        return "row order differs" if "ORDER BY" in steps[-1] and actual != expected else None

    def shrink(self, steps):
        for i in reversed(range(1, len(steps) - 1)):
            if self.difference(fewer := steps[:i] + steps[i + 1 :]):
                steps = fewer
        return steps


def differences(url, write_url, seed, statements, points=POINTS):
    rng = random.Random(seed)
    pair = DatabasePair(url, write_url or url, f"random_{seed}_{points}")
    pair.fill("phone", points, rng)
    pair.fill("watch", POINTS, rng)
    for _ in range(statements):
        if first := pair.difference(steps := StatementGenerator(rng).steps()):
            steps = pair.shrink(steps)
            yield f"seed {seed}: {build_statement(steps)}\n    {pair.difference(steps) or first}"


# With so few rows, the operators of large queries run only if small queries are switched off.
@pytest.mark.parametrize("disabled", ["nothing", "small_queries"])
def test_node_results_match_duckdb(request, monkeypatch, disabled):
    monkeypatch.setenv("ALLUVIUM_DISABLED_OPTIMIZATIONS", disabled)
    server = request.getfixturevalue("server")
    assert list(differences(server.url, server.url, seed=1, statements=300)) == []


@pytest.mark.slow
@pytest.mark.serial
def test_cluster_results_match_duckdb(tmp_path):
    cluster = DevCluster(tmp_path / "c", "--shards", "3")
    try:
        assert (
            list(
                differences(cluster.url("query-1"), cluster.url("ingest-1"), seed=2, statements=150)
            )
            == []
        )
    finally:
        cluster.terminate()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--url", default="http://127.0.0.1:2558")
    parser.add_argument("--write-url", help="URL for writes, if --url does not accept them")
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--statements", type=int, default=1_000)
    parser.add_argument("--points", type=int, default=POINTS)
    options = parser.parse_args()
    count = 0
    for difference in differences(**vars(options)):
        count += 1
        print(difference, flush=True)
    print(f"{count} of {options.statements} results differ")
    sys.exit(count > 0)
