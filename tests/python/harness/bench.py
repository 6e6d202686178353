"""Runs the `bench` binary that is next to the binary under test."""

import os
import pathlib
import subprocess
import sys

from harness import BINARY

BENCH = pathlib.Path(BINARY).with_name("bench")


def run_bench(directory, *arguments):
    """Runs a case with its data and reports in `directory`, and returns the completed process."""
    assert BENCH.exists(), f"{BENCH} is missing; run: cargo build --workspace"
    paths = ["--server", BINARY, "--dir", directory, "--out", directory]
    command = [BENCH, *map(str, arguments), *paths]
    # This interpreter has the packages that some cases would otherwise install.
    environment = os.environ | {"PYTHON": sys.executable}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            output = process.communicate()[0]
        finally:
            # After a timeout, SIGTERM lets the case stop its servers.
            process.terminate()
    return subprocess.CompletedProcess(command, process.returncode, output)
