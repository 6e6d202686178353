"""Loads the engines of `bench results`, checks their results, and times them in turns."""

import contextlib
import dataclasses
import os
from typing import Any

import pyarrow

from suite.cases.results.formats import FORMATS, Format
from suite.compare.oracle import DuckDb
from suite.compare.peers import install_clickhouse
from suite.compare.queries import Statement
from suite.compare.wide.answers import find_difference
from suite.compare.wide.fleets import Fleet, create_cars
from suite.compare.wide.load import Alluvium, ClickHouse, Loader
from suite.compare.wide.query import WideQuery
from suite.context import Context
from suite.install import TOOLS
from suite.process import BenchmarkError
from suite.progress import step
from suite.timing import medians, take_turns

# These texts are also InfluxQL, which returns the time first.
ALL_CARS = """SELECT time, device_id, model, speed, battery, temp, rssi, charging, status, lat, lon
    FROM readings WHERE $window"""
SMALL = WideQuery("small", f"{ALL_CARS} AND device_id = $device", family="raw", span="all")
LARGE = WideQuery("large", ALL_CARS, family="raw", span="all")


@dataclasses.dataclass(frozen=True)
class Engines:
    """The engines, which all have the rows of `fleet`."""

    fleet: Fleet
    node: Alluvium
    postgres: Any
    duckdb: DuckDb
    clickhouse: ClickHouse

    def fetch(self, engine: Any, kind: Format, statement: Statement) -> Any:
        """Makes an engine write a result. Returns the response of alluvium."""
        if engine is self.node:
            return kind.fetch(self.node, self.postgres, statement.text)
        if engine is self.clickhouse:
            engine.execute(statement.text, kind.clickhouse)
        elif kind.duckdb == "arrow":
            engine.query_arrow(statement)
        else:
            options = f"FORMAT {kind.duckdb}, USE_TMP_FILE false"
            engine.execute(f"COPY ({statement.text}) TO '{os.devnull}' ({options})")
        return None

    def check(self, query: WideQuery, formats: list[str]) -> int:
        """Compares ClickHouse and each format of alluvium with DuckDB. Returns the row count."""

        def bind(engine: Any) -> Statement:
            return query.bind_round(engine.dialect, self.fleet, -1)

        def compare(subject: str, table: pyarrow.Table) -> None:
            times = table["time"].cast(pyarrow.timestamp("ns", "UTC"))
            if difference := find_difference(expected, table.set_column(0, "time", times)):
                raise BenchmarkError(f"wrong result of {subject}: {difference}")

        _, expected = self.duckdb.query_arrow(bind(self.duckdb))
        compare(self.clickhouse.name, self.clickhouse.query_arrow(bind(self.clickhouse))[1])
        for name in formats:
            response = self.fetch(self.node, FORMATS[name], bind(self.node))
            compare(name, pyarrow.table(FORMATS[name].decode(response)))
        return len(expected)

    def time(self, query: WideQuery, kind: Format, rounds: int, requests: int) -> dict[str, Any]:
        def take_turn(engine: Any, index: int) -> tuple[float, None]:
            numbers = range(index * requests, (index + 1) * requests)
            statements = [query.bind_round(engine.dialect, self.fleet, n) for n in numbers]
            cpu_before = engine.cpu_seconds()
            for statement in statements:
                self.fetch(engine, kind, statement)
            return 1000 * (engine.cpu_seconds() - cpu_before) / requests, None

        peers = [self.clickhouse, self.duckdb] if kind.duckdb else [self.clickhouse]
        cpu_ms = medians(take_turns([self.node, *peers], take_turn, rounds))
        return {
            "cpu_ms": {engine.name: value for engine, value in cpu_ms.items()},
            "to_better_peer": cpu_ms[self.node] / min(cpu_ms[peer] for peer in peers),
        }


def open_engines(context: Context, cleanup: contextlib.ExitStack) -> Engines:
    rows = context.arguments.rows
    cars = max(1, rows // context.arguments.small)
    fleet = dataclasses.replace(create_cars(rows, devices=0), devices=cars)
    loader = Loader(context, fleet, context.directory)
    duckdb = cleanup.enter_context(contextlib.closing(loader.open_duckdb()))
    clickhouse = loader.open_clickhouse(duckdb, install_clickhouse(TOOLS))
    cleanup.callback(clickhouse.close)

    node = cleanup.enter_context(Alluvium(context, context.build))
    node.flags.append("--pg-listen=127.0.0.1:0")
    with step(f"loading {node.name}"):
        node.start()
        loader.send_rows(duckdb, node)
        node.compact()
    return Engines(fleet, node, cleanup.enter_context(node.postgres()), duckdb, clickhouse)


def measure_formats(context: Context) -> dict[str, Any]:
    arguments = context.arguments
    results: dict[str, Any] = {}
    with contextlib.ExitStack() as cleanup:
        engines = open_engines(context, cleanup)
        for query, requests in [(SMALL, arguments.requests), (LARGE, 1)]:
            # The checks also warm the engines up.
            with step(f"checking the {query.name} results"):
                figures = results[query.name] = {}
                figures["rows"] = engines.check(query, arguments.formats)
            for name in arguments.formats:
                with step(f"timing the {query.name} result as {name}"):
                    figures[name] = engines.time(query, FORMATS[name], arguments.rounds, requests)
    return results
