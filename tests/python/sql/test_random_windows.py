"""Differential test of random windows and grouped aggregates against DuckDB.

Every statement also runs on a node with optimizations off, which is the reference for the functions
that DuckDB lacks. A failure shows the shortest statement that was found to differ. To search for
more differences, set ALLUVIUM_SEED, and ALLUVIUM_STATEMENTS for their number per storage state.
"""

import contextlib
import dataclasses
import json
import math
import os
import random
import re

import pyarrow
import pytest

from harness.choices import Choices, shrink
from harness.random_aggregates import NO_ORACLE, AggregateGenerator, spell
from harness.random_history import DATABASE, LONG_TABLES, SHORT_TABLES, History
from harness.random_sql import connect_oracle
from harness.random_windows import WindowGenerator
from harness.readers import Failure, start_nodes
from harness.routines import list_functions

GENERATORS = [WindowGenerator, WindowGenerator, AggregateGenerator]


@dataclasses.dataclass(frozen=True)
class Deployment:
    nodes: int = 1
    cores: int = 2
    disabled_optimizations: str = "nothing"


UNOPTIMIZED = Deployment(disabled_optimizations="all")


def normalize(column):
    """Casts a column to a type that is the same for both engines."""
    kind = column.type
    if pyarrow.types.is_temporal(kind):
        return column.cast(pyarrow.timestamp("us", getattr(kind, "tz", None))).cast(pyarrow.int64())
    if pyarrow.types.is_nested(kind):
        # pyarrow cannot sort the string views within a list.
        return pyarrow.array(column.to_pylist())
    if pyarrow.types.is_boolean(kind):
        return column
    if "string" in str(kind):
        return column.cast(pyarrow.large_string())
    return column.cast(pyarrow.float64())


def to_comparable(table, is_ordered):
    table = pyarrow.table(list(map(normalize, table.columns)), table.column_names)
    keys = [(name, "ascending") for name in table.column_names if not name.startswith("r")]
    return table if is_ordered or not keys else table.sort_by(keys)


def is_close(a, b):
    if isinstance(a, float) and isinstance(b, float):
        return math.isclose(a, b, rel_tol=1e-9, abs_tol=1e-7) or (math.isnan(a) and math.isnan(b))
    return a == b


def describe_difference(actual, expected):
    """Returns how two results differ, or None if they are equal or both were refused."""
    if isinstance(actual, Failure) or isinstance(expected, Failure):
        outcomes = [getattr(result, "message", "200 OK") for result in (actual, expected)]
        is_refused = all(outcome.startswith("400") for outcome in outcomes)
        return None if is_refused else " instead of ".join(outcomes)
    if len(actual) != len(expected):
        return f"{len(actual)} rows instead of {len(expected)}"
    for ours, theirs in zip(actual.columns, expected.columns, strict=True):
        if ours.equals(theirs):
            continue
        for row, pair in enumerate(zip(ours.to_pylist(), theirs.to_pylist(), strict=True)):
            if not is_close(*pair):
                rows = [table.slice(row, 1).to_pylist()[0] for table in (actual, expected)]
                return f"row {row} of {len(actual)} is {rows[0]} instead of {rows[1]}"
    return None


class Comparison:
    """Runs statements on DuckDB and on `clusters`, which has the nodes of each deployment."""

    def __init__(self, clusters):
        self.clusters = clusters
        self.oracle = connect_oracle()

    def run(self, deployment, statement):
        sql = spell(statement)
        nodes = self.clusters[deployment]
        node = nodes[len(sql) % len(nodes)]
        status, _, body = node.request("/sql", sql, db=DATABASE, format="arrow")
        if status != 200:
            return Failure(f"{status} {json.loads(body)['message']}")
        return to_comparable(pyarrow.ipc.open_stream(body).read_all(), is_ordered(sql))

    def expected(self, statement):
        sql = spell(statement, for_oracle=True)
        if NO_ORACLE in sql:
            return self.run(UNOPTIMIZED, statement)
        # Without its optimizer, DuckDB aggregates each frame anew, which takes quadratic time.
        is_long = any(table.name in sql for table in LONG_TABLES)
        self.oracle.execute(f"PRAGMA {'enable' if is_long else 'disable'}_optimizer")
        return to_comparable(self.oracle.sql(sql).to_arrow_table(), is_ordered(sql))

    def find_difference(self, generate, choices):
        """Generates a statement, and describes its first difference after shrinking it."""
        statement = generate(choices)
        expected = self.expected(statement)
        for deployment in self.clusters:
            if first := describe_difference(self.run(deployment, statement), expected):

                def difference(text):
                    return describe_difference(self.run(deployment, text), self.expected(text))

                shortest = shrink(generate, choices, difference)
                return f"{deployment}\n  {spell(shortest)}\n  {difference(shortest) or first}"
        return None


def is_ordered(sql):
    """Returns whether a statement ends with an ORDER BY of its own."""
    return "ORDER BY" in sql.rpartition(")")[2]


@contextlib.contextmanager
def start_deployments(directory, deployments):
    with contextlib.ExitStack() as stack:
        clusters = {}
        for number, deployment in enumerate(deployments):
            (path := directory / str(number)).mkdir()
            with pytest.MonkeyPatch.context() as patch:
                patch.setenv("ALLUVIUM_DISABLED_OPTIMIZATIONS", deployment.disabled_optimizations)
                nodes = start_nodes(path, deployment.nodes, "--cores", deployment.cores)
                clusters[deployment] = stack.enter_context(nodes)
        yield clusters


def differences(clusters, tables, seed, statements):
    """Yields the differences of `statements` statements in each state of the storage."""
    rng = random.Random(seed)
    comparison = Comparison(clusters)
    writers = [nodes[0] for nodes in clusters.values()]
    for state in History(rng, dict.fromkeys(tables), writers, comparison.oracle).states():
        for number in range(statements):

            def generate(choices):
                return GENERATORS[number % len(GENERATORS)](choices, tables).statement()

            if difference := comparison.find_difference(generate, Choices(rng)):
                yield f"seed {seed}, {state}, {difference}"


def assert_no_difference(directory, deployment, tables, seed, statements):
    seed = int(os.environ.get("ALLUVIUM_SEED", seed))
    statements = int(os.environ.get("ALLUVIUM_STATEMENTS", statements))
    print(f"ALLUVIUM_SEED={seed}")
    with start_deployments(directory, [deployment, UNOPTIMIZED]) as clusters:
        for difference in differences(clusters, tables, seed, statements):
            pytest.fail(difference, pytrace=False)


# With so few rows, most statements use the operators of large queries only in this deployment.
def without_small_queries(nodes):
    return Deployment(nodes, cores=16, disabled_optimizations="small_queries")


def test_results_match_duckdb(tmp_path):
    tables = [*SHORT_TABLES * 4, LONG_TABLES[0]]
    assert_no_difference(tmp_path, without_small_queries(1), tables, seed=1, statements=15)


@pytest.mark.slow
@pytest.mark.serial
@pytest.mark.parametrize(
    "deployment",
    [Deployment(1), Deployment(3), without_small_queries(1), without_small_queries(3)],
    ids=lambda deployment: f"{deployment.nodes}x{deployment.cores}",
)
def test_results_match_duckdb_in_every_deployment(tmp_path, deployment):
    tables = SHORT_TABLES * 3 + LONG_TABLES
    seed = 100 * deployment.nodes + deployment.cores
    assert_no_difference(tmp_path, deployment, tables, seed, statements=90)


def test_every_function_is_generated(server):
    rng = random.Random(1)
    statements = [
        spell(generator(Choices(rng), SHORT_TABLES).statement()) for generator in GENERATORS * 1000
    ]
    generated = set(re.findall(r"(\w+)\(", " ".join(statements)))
    assert list_functions(server) - generated == set()


def test_reference_node_has_no_optimizations(tmp_path):
    with start_deployments(tmp_path, [UNOPTIMIZED]) as clusters:
        [node] = clusters[UNOPTIMIZED]
        node.write(DATABASE, "m,device_id=a v=1 1")
        plan = node.sql("EXPLAIN SELECT v FROM m WHERE device_id = 'a'", DATABASE)
        assert "2 of 2 shards" in str(plan)
