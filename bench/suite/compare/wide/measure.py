"""Runs the suite `wide` on one fleet: times each query after a restart, and then in warm rounds.

A query that fails on an engine is recorded with an `error`, and the suite continues.
"""

import argparse
import contextlib
import random
import statistics
from typing import Any

from suite.compare.measure import describe, describe_dataset, record
from suite.compare.wide import held_out, visible
from suite.compare.wide.answers import find_difference
from suite.compare.wide.fleets import FLEETS, Fleet
from suite.compare.wide.load import Alluvium, Loader
from suite.compare.wide.means import Results, compute_means
from suite.compare.wide.query import WideQuery
from suite.contestants import AFTER_COMPACT
from suite.context import Context
from suite.process import BenchmarkError
from suite.progress import step


def run_fleet(name: str, context: Context, peers: dict[str, Any]) -> dict[str, Any]:
    """Returns the part of the report for a fleet. It has no figure of a single held-out query."""
    arguments = context.arguments
    fleet = FLEETS[name](arguments.rows * 2 // 5, arguments.devices)
    shown, hidden = (
        [query for query in module.QUERIES if query.family in arguments.wide_families]
        for module in (visible, held_out)
    )
    with contextlib.ExitStack() as cleanup:
        engines = open_engines(context, fleet, peers, cleanup)
        oracle = engines[0]
        [(rows,)] = oracle.execute("SELECT count(*) FROM readings")
        suite: dict[str, Any] = describe_dataset(fleet, oracle.time_range(fleet.tables))
        results = time_queries([*shown, *hidden], fleet, engines, arguments)

    return suite | {
        "rows": rows,
        "engines": {engine.name: describe(engine) for engine in engines},
        "queries": {query.name: results[query] for query in shown},
        "means": compute_means({"visible": shown, "held out": hidden}, results),
        "errors": [
            f"{query.name}, {engine}: {result['error']}"
            for query in hidden
            for engine, result in results[query].items()
            if "error" in result
        ],
    }


def open_engines(
    context: Context, fleet: Fleet, peers: dict[str, Any], cleanup: contextlib.ExitStack
) -> list[Any]:
    """Returns the running engines, of which DuckDB is the first."""
    arguments = context.arguments
    loader = Loader(context, fleet, arguments.wide_data or context.directory)
    oracle = cleanup.enter_context(contextlib.closing(loader.open_duckdb()))
    engines: list[Any] = [oracle]
    if "clickhouse" in peers:
        clickhouse = loader.open_clickhouse(oracle, peers["clickhouse"])
        engines.append(cleanup.enter_context(contextlib.closing(clickhouse)))

    suffixes = {"compacted": AFTER_COMPACT} | ({"loaded": ""} if arguments.wide_as_loaded else {})
    for build in context.builds:
        files = loader.provide_alluvium(oracle, build)
        for state, suffix in suffixes.items():
            node = cleanup.enter_context(Alluvium(context, build, suffix, copy_of=files / state))
            node.start()
            node.settle(arguments.settle_seconds)
            engines.append(node)
    return engines


def time_queries(
    queries: list[WideQuery], fleet: Fleet, engines: list[Any], arguments: argparse.Namespace
) -> dict[WideQuery, Results]:
    """Returns the result of each engine for each query.

    A result has the medians `median_ms` and `cpu_ms`, and `first_ms` and `first_cpu_ms` after a
    restart. A round has all queries, so that a slow phase of the machine affects few runs of each.
    """
    results: dict[WideQuery, Results] = {
        query: {engine.name: {} for engine in engines} for query in queries
    }

    def run_round(number: int, title: str, should_restart: bool = False) -> None:
        with step(f"wide: {fleet.name}, {title}"):
            for query in queries:
                run_query(query, number, fleet, engines, results[query], should_restart)

    # The warm-up follows the restarts, which empty the caches.
    has_restarts = not arguments.wide_no_restarts
    if has_restarts:
        run_round(-1, "each query after a restart", should_restart=True)
    run_round(0, "warm-up")
    for number in range(1, arguments.wide_rounds + 1):
        run_round(number, f"round {number} of {arguments.wide_rounds}")

    for result in (result for by_engine in results.values() for result in by_engine.values()):
        runs = result.pop("runs", [])
        if "error" not in result:
            if has_restarts:
                result["first_ms"], result["first_cpu_ms"] = runs[0]
            latencies, cpu_times = zip(*runs[-arguments.wide_rounds :], strict=True)
            result["median_ms"] = statistics.median(latencies)
            result["cpu_ms"] = statistics.median(cpu_times)
    return results


def run_query(
    query: WideQuery,
    number: int,
    fleet: Fleet,
    engines: list[Any],
    results: Results,
    should_restart: bool,
) -> None:
    """Runs a query once on each engine, and appends its latency and CPU time to `runs`."""
    active = [engine for engine in engines if "error" not in results[engine.name]]
    tables = {}
    # No engine always runs first, or always after the same one.
    for engine in random.Random(f"{query.name} {number}").sample(active, len(active)):
        result = results[engine.name]
        statement = query.bind_round(engine.dialect, fleet, number)
        result["text"] = statement.text
        with record(result):
            if should_restart:
                engine.restart()
            cpu_before = engine.cpu_seconds()
            seconds, tables[engine] = engine.query_arrow(statement)
            cpu_seconds = engine.cpu_seconds() - cpu_before
            result.setdefault("runs", []).append((1000 * seconds, 1000 * cpu_seconds))

    expected = tables.pop(engines[0], None)
    for engine, table in tables.items():
        with record(results[engine.name]):
            if expected is None:
                raise BenchmarkError(f"{engines[0].name} has no result to compare with")
            if difference := find_difference(expected, table):
                raise BenchmarkError(f"wrong result of {engine.name}: {difference}")
