"""The definition of a case, and the binaries, flags and directories that it runs with."""

import argparse
import contextlib
import dataclasses
import os
import pathlib
import tempfile
from collections.abc import Callable, Sequence

from harness import ROOT
from suite.contestants import ALLUVIUM

# The load generator, which passes its own path, and Cargo's target directory.
BENCH = pathlib.Path(os.environ.get("BENCH", ROOT / "target/release/bench"))
TARGET = BENCH.parents[1]


@dataclasses.dataclass(frozen=True)
class Case:
    """A subcommand of `bench`."""

    # The help text. Its first line is the summary.
    description: str
    # Takes a Context and returns the results, or None if it has reported them itself. A non-empty
    # list under the key `errors` fails the run. The key `samples` is written only to `--out`.
    measure: Callable
    options: Sequence = ()
    # Whether `measure` compares all builds. Otherwise it is called once for each build.
    compares_builds: bool = False
    # Whether `measure` imports one of `install.PACKAGES`, such as DuckDB.
    needs_packages: bool = False


@dataclasses.dataclass(frozen=True)
class Build:
    """An alluvium binary."""

    name: str
    binary: pathlib.Path
    # The time limit of one load, statement or start, if it is not the default of `Server`.
    timeout_s: float | None = None


@dataclasses.dataclass(frozen=True)
class Context:
    arguments: argparse.Namespace
    # The build under test, followed by those of `--against`.
    builds: list
    # The directory for all data.
    directory: pathlib.Path

    @property
    def build(self):
        return self.builds[0]

    def label(self, build):
        """Returns the key of a build's results."""
        return self.arguments.case + ("" if build.name == ALLUVIUM else f" ({build.name})")

    @contextlib.contextmanager
    def scratch(self, **changes):
        """Yields a copy with `changes` and a new directory, which is removed afterwards."""
        with tempfile.TemporaryDirectory(prefix="alluvium-bench-", dir=self.directory) as path:
            yield dataclasses.replace(self, directory=pathlib.Path(path).resolve(), **changes)

    def create_report_directory(self):
        directory = self.arguments.out or TARGET / self.arguments.case
        directory.mkdir(parents=True, exist_ok=True)
        return directory
