"""Runs one suite: loads the servers in turn, times the queries in rounds, and measures the files.

A server or query that fails is recorded with an `error`, and the suite continues without it.
"""

import contextlib
import os
import random
import statistics
import time

from suite.compare import engines
from suite.compare.clickhouse import ClickHouse
from suite.compare.oracle import DuckDb, find_difference
from suite.compare.queries import Inexpressible
from suite.compare.suites import SUITES
from suite.contestants import AFTER_COMPACT, CLICKHOUSE, DUCKDB, TUNED_CLICKHOUSE, on_files_of
from suite.process import BenchmarkError
from suite.progress import log, step

# The time that a server has to apply the writes that it has acknowledged.
VISIBLE_TIMEOUT_S = 900
# The warm-up of one query on one engine ends at the first of these limits.
WARM_UP_RUNS = 100
WARM_UP_S = 1


def run_suite(suite, context, peers):
    """Returns the part of the report for `suite`. `peers` maps names to (program, version)."""
    arguments = context.arguments
    directory = context.directory
    with contextlib.ExitStack() as cleanup:
        with step(f"{suite}: generating lines"):
            size = arguments.rows, arguments.devices
            dataset = SUITES[suite](directory / "lines.lp", context.build.binary, *size)
        oracle = cleanup.enter_context(contextlib.closing(DuckDb(DUCKDB, directory / "duckdb")))
        with step(f"{suite}: loading {dataset.rows:,} rows into {DUCKDB}"):
            oracle.load_lines(dataset)
        time_range = oracle.time_range(dataset.tables)

        results, loaded = {}, []
        for server in create_servers(dataset, context, peers):
            cleanup.enter_context(server)
            result = results[server.name] = describe(server)
            with step(f"{suite}: loading {dataset.rows:,} rows into {server.name}"), record(result):
                result["ingest"] = load(server, dataset, oracle, time_range)
                if isinstance(server, engines.Alluvium):
                    server.settle(arguments.settle_seconds)
                loaded.append(server)
            if "error" in result:
                server.kill()
        results[DUCKDB] = describe(oracle)

        readers = []
        for server in loaded:
            if suite == "iot" and isinstance(server, engines.Alluvium) and server.is_compacted:
                with record(results[server.name]):
                    readers.append(DuckDb(on_files_of(server.name)))
                    cleanup.callback(readers[-1].close)
                    readers[-1].attach_files(server.list_files())
        loaded = [server for server in loaded if "error" not in results[server.name]]

        if "clickhouse" in peers and ClickHouse.can_run(dataset.queries):
            clickhouse = ClickHouse(directory / "clickhouse", *peers["clickhouse"])
            cleanup.callback(clickhouse.close)
            result = results[CLICKHOUSE] = describe(clickhouse)
            with step(f"{suite}: loading {dataset.rows:,} rows into {CLICKHOUSE}"), record(result):
                clickhouse.load_tables(dataset, oracle)
                tuned_bytes = sum(map(clickhouse.tuned_bytes, dataset.tables))
                results[TUNED_CLICKHOUSE] = result | {"bytes_per_row": tuned_bytes / dataset.rows}
                loaded.append(clickhouse)

        queries = {}
        rivals = [engine for engine in loaded if engine.is_queried] + readers
        for number, query in enumerate(dataset.queries, 1):
            with step(f"{suite}: query {number} of {len(dataset.queries)}, {query.name}"):
                queries[query.name] = time_query(
                    query, dataset, time_range, oracle, rivals, arguments
                )

        if dataset.queries:
            with step(f"{suite}: stopping the servers and measuring their files"):
                for engine in [*loaded, oracle]:
                    with record(results[engine.name]):
                        bytes_per_row = engine.stop_and_measure() / dataset.rows
                        results[engine.name]["bytes_per_row"] = bytes_per_row
        return describe_dataset(dataset, time_range) | {"engines": results, "queries": queries}


def describe_dataset(dataset, time_range):
    return {
        "title": dataset.title,
        "rows": dataset.rows,
        "devices": dataset.devices,
        "hours": (time_range[1] - time_range[0]) / 3_600_000,
    }


def create_servers(dataset, context, peers):
    """Yields the servers in the order in which they are loaded.

    Each alluvium binary runs twice, so that the states before and after COMPACT are timed in the
    same rounds. Two binaries load in the order A, B, B, A, which cancels a steady drift in speed.
    """
    for build in context.builds:
        yield engines.Alluvium(context, build)
    if dataset.queries:
        for build in reversed(context.builds):
            yield engines.Alluvium(context, build, AFTER_COMPACT)
    for peer, installation in peers.items():
        if peer in engines.SERVERS:
            yield engines.SERVERS[peer](context, *installation)


def describe(engine):
    return {"version": engine.version, "durability": engine.durability}


@contextlib.contextmanager
def record(result):
    """Stores a BenchmarkError in `result` instead of raising it."""
    try:
        yield
    except BenchmarkError as error:
        result["error"] = str(error)
        log(f"error: {error}")


def load(server, dataset, oracle, time_range):
    """Starts a server, sends it all lines, and returns the rates of the timed write."""
    server.start()
    server.create_database(dataset)
    for write in dataset.writes:
        # Otherwise this server's syncs would wait for the pages that others have left dirty.
        os.sync()
        server.wait_until_idle()
        cpu_before = server.cpu_seconds()
        ingest = server.load(
            write.path, lines_per_request=write.lines_per_request, connections=write.connections
        )
    server.reconnect()
    server.publish_writes()
    server.wait_until_idle()
    cpu_seconds = server.cpu_seconds() - cpu_before
    for query in dataset.checks:
        wait_for_result(server, oracle, query, query.choose_window(time_range, None))
    server.wait_until_idle()
    os.sync()
    return ingest | {
        "lines_per_request": write.lines_per_request,
        "connections": write.connections,
        "rows_per_s": ingest["rows"] / ingest["seconds"],
        "cpu_s_per_million_rows": cpu_seconds / ingest["rows"] * 1e6,
    }


def wait_for_result(server, oracle, query, window):
    _, expected = oracle.query(query.bind(oracle.dialect, window, {}))
    deadline = time.monotonic() + VISIBLE_TIMEOUT_S
    while True:
        server.reconnect()
        _, rows = server.query(query.bind(server.dialect, window, {}))
        difference = find_difference(query, server.dialect, expected, rows)
        if not difference:
            return
        if time.monotonic() > deadline:
            raise BenchmarkError(f"{server.name} lacks {query.name}: {difference}")
        time.sleep(1)


def time_query(query, dataset, time_range, oracle, rivals, arguments):
    """Returns the result of each engine: `median_ms`, `inexpressible` or `error`.

    Round 0 is reported separately, as `first_ms`, and each engine is warmed up after it. All
    engines get the same parameters in a round, and all results are checked.
    """
    results, active = {}, []
    for engine in [*rivals, oracle]:
        text = query.text(engine.dialect)
        if isinstance(text, Inexpressible):
            results[engine.name] = {"inexpressible": text.reason}
        else:
            results[engine.name] = {"ms": [], "rows": []}
            active.append(engine)
    rng = random.Random(query.name)
    for number in range(arguments.rounds + 1):
        window = query.choose_window(time_range, rng)
        parameters = dataset.choose_parameters(number, rng)
        outputs = {}
        # No engine always runs first, or always after the same one.
        for engine in random.Random(number).sample(active, len(active)):
            statement = query.bind(engine.dialect, window, parameters)
            results[engine.name]["text"] = statement.text
            with record(results[engine.name]):
                engine.reconnect()
                outputs[engine] = engine.query(statement)
                if number == 0:
                    warm_up(engine, query, dataset, time_range)
        if oracle not in outputs:
            break
        answers = {oracle.dialect: outputs[oracle][1]}
        for engine, (seconds, rows) in outputs.items():
            result = results[engine.name]
            with record(result):
                reference = query.checked_by(engine.dialect)
                if reference not in answers:
                    answers[reference] = oracle.query(query.bind(reference, window, parameters))[1]
                if difference := find_difference(query, engine.dialect, answers[reference], rows):
                    raise BenchmarkError(f"wrong result of {engine.name}: {difference}")
                if number == 0:
                    result["first_ms"] = seconds * 1000
                else:
                    result["ms"].append(seconds * 1000)
                    result["rows"].append(len(rows))
        active = [e for e in active if should_continue(e, results[e.name], arguments.query_seconds)]
    add_medians(results)
    return results


def add_medians(results):
    """Completes the result of each engine for one query, unless it has failed."""
    for result in results.values():
        if result.get("ms") and "error" not in result:
            result["median_ms"] = statistics.median(result["ms"])


def warm_up(server, query, dataset, time_range):
    """Repeats a query with other parameters, which fills caches and lets Java compile its code."""
    rng = random.Random(0)
    deadline = time.monotonic() + WARM_UP_S
    for number in range(WARM_UP_RUNS):
        window = query.choose_window(time_range, rng)
        server.query(query.bind(server.dialect, window, dataset.choose_parameters(number, rng)))
        if time.monotonic() > deadline:
            break


def should_continue(engine, result, limit_s):
    """Returns whether an engine runs the next round. Those in a ratio have no time limit."""
    is_limited = isinstance(engine, (engines.InfluxDb, engines.VictoriaMetrics))
    return "error" not in result and not (is_limited and sum(result["ms"]) > limit_s * 1000)
