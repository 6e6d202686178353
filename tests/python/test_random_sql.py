"""Statements at random are answered as DuckDB answers them without its optimizer, of points that overwrite each other in files and memory.

The tests ask those of one seed. To look for more, of a server or a cluster that runs, in a database that this makes:

    python tests/python/test_random_sql.py --seed 7 --statements 10000 --points 30000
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

import duckdb

from dev_cluster import PATIENCE_S, DevCluster
from random_sql import COLUMNS, Statements, text

THREE_DAYS_S = 3 * 86_400
# Of a table, where nobody asks for more.
POINTS = 36


def post(url, body):
    with urllib.request.urlopen(url, body.encode(), PATIENCE_S) as answer:
        return answer.read()


class Both:
    """The same tables in alluvium and in DuckDB."""

    def __init__(self, url, write_url, database):
        self.sql_url, self.write_url = f"{url}/sql?db={database}", f"{write_url}/write?db={database}&precision=s"
        self.oracle = duckdb.connect(config={"threads": 1, "default_null_order": "NULLS_LAST_ON_ASC_FIRST_ON_DESC"})
        self.oracle.execute("SET integer_division = true; PRAGMA disable_optimizer")
        self.oracle.execute("CREATE MACRO latest(t) AS TABLE SELECT DISTINCT ON (device_id, os) * FROM query_table(t) ORDER BY time DESC")

    def fill(self, table, points, chance):
        """Two thirds go into files. DuckDB gets what the last writes should leave, not what alluvium says of it."""
        rows = collections.defaultdict(dict)
        for third in range(3):
            lines = []
            for _ in range(points // 3):
                device, os = f"d{chance.randrange(6)}", chance.choice(["a", "a", "b", None])
                time = chance.randrange(0, THREE_DAYS_S, max(1, THREE_DAYS_S * 6 // points))
                n, v = chance.randrange(-2, 5), chance.randrange(-2, 5) / 2
                fields, written = chance.choice([({"n": n}, f"n={n}i"), ({"v": v}, f"v={v}"), ({"n": n, "v": v}, f"n={n}i,v={v}")])
                rows[device, os, time].update(fields)
                lines.append(f"{table},device_id={device}{f',os={os}' if os else ''} {written} {time}")
            post(self.write_url, "\n".join(lines))
            if third < 2:
                post(self.sql_url, f"FLUSH TABLE {table}")
        with tempfile.NamedTemporaryFile("w") as file:
            json.dump([dict(zip(COLUMNS, key), **fields) for key, fields in rows.items()], file)
            file.flush()
            self.oracle.execute(f"CREATE TABLE {table} AS SELECT * REPLACE (make_timestamp(time * 1000000) AS time) FROM read_json('{file.name}')")

    def difference(self, steps):
        """How the answers differ, if they do."""
        sql = text(steps)
        try:
            got = [tuple(row.values()) for row in json.loads(post(self.sql_url, sql))]
        except urllib.error.HTTPError as refusal:
            return f"{refusal.code}: {json.load(refusal)['message']}"
        # As aggregates they have other names there.
        expected = self.oracle.execute(re.sub(r"(first|last)_value(?=\(\w+ ORDER)", r"\1", sql)).fetchall()
        expected = [tuple(f"{value.isoformat()}Z" if isinstance(value, datetime.datetime) else value for value in row) for row in expected]
        invented, lost = (list(collections.Counter(a) - collections.Counter(b)) for a, b in [(got, expected), (expected, got)])
        if invented or lost:
            return f"too many: {invented[:3]}, missing: {lost[:3]}"
        return "in another order" if "ORDER BY" in steps[-1] and got != expected else None

    def shortest(self, steps):
        for i in reversed(range(1, len(steps) - 1)):
            if self.difference(fewer := steps[:i] + steps[i + 1 :]):
                steps = fewer
        return steps


def differences(url, write_url, seed, statements, points=POINTS):
    chance = random.Random(seed)
    both = Both(url, write_url or url, f"random_{seed}_{points}")
    both.fill("phone", points, chance)
    both.fill("watch", POINTS, chance)
    for _ in range(statements):
        if first := both.difference(steps := Statements(chance).steps()):
            steps = both.shortest(steps)
            yield f"seed {seed}: {text(steps)}\n    {both.difference(steps) or first}"


def test_a_node_answers_as_duckdb_does(server):
    assert list(differences(server.url, server.url, seed=1, statements=300)) == []


def test_a_cluster_answers_as_duckdb_does(tmp_path):
    cluster = DevCluster(tmp_path / "c", "--shards", "3")
    try:
        assert list(differences(cluster.url("query-1"), cluster.url("ingest-1"), seed=2, statements=150)) == []
    finally:
        cluster.abandon()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--url", default="http://127.0.0.1:2558")
    parser.add_argument("--write-url", help="where --url takes no writes")
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--statements", type=int, default=1_000)
    parser.add_argument("--points", type=int, default=POINTS)
    options, found = parser.parse_args(), 0
    for found, difference in enumerate(differences(**vars(options)), 1):
        print(difference, flush=True)
    print(f"{found} of {options.statements} answers differ")
    sys.exit(found > 0)
