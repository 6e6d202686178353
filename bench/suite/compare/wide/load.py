"""Loads a fleet into each engine of the suite `wide`, or reuses the files of an earlier run."""

import contextlib
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pyarrow

from suite.compare import clickhouse, engines
from suite.compare.oracle import DuckDb
from suite.compare.queries import Statement
from suite.compare.wide import fleets
from suite.compare.wide.fleets import Fleet
from suite.contestants import CLICKHOUSE, DUCKDB
from suite.context import Build, Context
from suite.node import copy_data
from suite.progress import step
from suite.server import DATABASE


class Alluvium(engines.Alluvium):
    """A node that returns Arrow, as the peers do."""

    def query_arrow(self, statement: Statement) -> tuple[float, pyarrow.Table]:
        parameters = {"db": DATABASE, "timeout": "24h", "format": "arrow", "q": statement.text}
        seconds, stream = self.request("POST", "/sql", **parameters)
        return seconds, clickhouse.read_table(stream)

    def settle(self, seconds: float) -> None:
        """Waits for background work. The files of a compacted node need no further COMPACT."""
        if self.is_compacted:
            self.wait_until_idle()
        else:
            super().settle(seconds)

    def restart(self) -> None:
        self.stop()
        self.start()
        # The CPU time of the start must not count for the first query.
        self.wait_until_idle(interval_s=0.05)


class ClickHouse(clickhouse.ClickHouse):
    """A session that caches no results of filters, and uses the order of its table for windows."""

    settings = (
        f"{clickhouse.SETTINGS}, use_query_condition_cache = 0, join_use_nulls = 1, "
        "query_plan_reuse_storage_ordering_for_window_functions = 1"
    )


class Loader:
    """Opens the engines on the files below `parent`, and creates the files that are missing."""

    def __init__(self, context: Context, fleet: Fleet, parent: Path) -> None:
        self.context = context
        self.fleet = fleet
        self.directory = parent / f"{fleet.name}-{fleet.devices}-{fleet.rows}"

    def provide(self, name: str, create: Callable[[Path], None]) -> Path:
        """Returns a directory that `create(directory)` has filled, in this or an earlier run."""
        directory = self.directory / name
        marker = self.directory / f"{name}.complete"
        if not marker.exists():
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir(parents=True)
            with step(f"wide: loading the {self.fleet.name} into {name}"):
                create(directory)
            marker.touch()
        return directory

    def open_duckdb(self) -> DuckDb:
        def create(directory: Path) -> None:
            with contextlib.closing(DuckDb(DUCKDB, directory / "data")) as oracle:
                self.fleet.create_tables(oracle)

        return DuckDb(DUCKDB, self.provide(DUCKDB, create) / "data")

    def open_clickhouse(self, oracle: DuckDb, installation: tuple[Any, ...]) -> ClickHouse:
        def create(directory: Path) -> None:
            with contextlib.closing(ClickHouse(directory / "data", *installation)) as session:
                session.load_tables(self.fleet, oracle)
                session.load_table("devices", fleets.DEVICES, self.fleet.device_tag, oracle)

        return ClickHouse(self.provide(CLICKHOUSE, create) / "data", *installation)

    def provide_alluvium(self, oracle: DuckDb, build: Build) -> Path:
        """Returns a directory with the data directories `loaded` and `compacted`."""

        def create(directory: Path) -> None:
            with Alluvium(self.context, build) as node:
                node.start()
                self.send_rows(oracle, node)
                node.sql("FLUSH")
                node.stop()
                copy_data(node.data, directory / "loaded")
                node.start()
                node.compact()
                node.stop()
                copy_data(node.data, directory / "compacted")

        return self.provide(build.name, create)

    def send_rows(self, oracle: DuckDb, node: Alluvium) -> None:
        lines = self.context.directory / f"{self.fleet.name}.lp"
        if not lines.exists():
            fleets.write_lines(oracle, lines)
        node.create_database(self.fleet)
        node.load(lines)

        attributes = lines.with_suffix(".csv")
        oracle.connection.table("devices").write_csv(str(attributes))
        cells = ", ".join(
            f"{name} {'TAG' if name in fleets.TAGS else kind}"
            for name, kind in fleets.DEVICES.items()
        )
        node.sql(f"CREATE ATTRIBUTE TABLE devices ({cells})")
        node.run_client("write", "--table", "devices", attributes)
