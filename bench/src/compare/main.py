"""Compares alluvium with QuestDB, VictoriaMetrics, InfluxDB and DuckDB on this machine.

Installs the peers below the target directory, loads the same lines into each, checks all results
against DuckDB, and writes report.json, report.html and queries.svg. The exit code is 1 if a load
or a query failed or a result was wrong. A missed goal does not change it.
"""

import argparse
import datetime
import json
import os
import pathlib
import signal
import sys

import goals
import install
import report
from install import BenchmarkError
from progress import log, step
from suites import SUITES

EXAMPLES = """examples:
  bench compare                                  everything, with 10 million rows
  bench compare --suites day --peers questdb     the dashboard goals only
  bench compare --against OLD_BINARY --peers ''  before and after a change, with DuckDB only"""


def list_of(choices):
    def parse(text):
        names = list(dict.fromkeys(filter(None, text.split(","))))
        if unknown := [name for name in names if name not in choices]:
            raise argparse.ArgumentTypeError(f"unknown '{unknown[0]}': use {', '.join(choices)}")
        return names

    return parse


def at_least(minimum):
    def number(text):
        if int(text) < minimum:
            raise argparse.ArgumentTypeError(f"must be at least {minimum}")
        return int(text)

    return number


def existing(text):
    if not os.path.exists(text):
        raise argparse.ArgumentTypeError(f"{text} does not exist")
    return pathlib.Path(text).resolve()


def parse_arguments():
    parser = argparse.ArgumentParser(
        prog="bench compare",
        description=__doc__,
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )

    def add(flag, metavar, help, **options):
        default = " [default: %(default)s]" if options.get("default") else ""
        parser.add_argument(flag, metavar=metavar, help=help + default, **options)

    # `bench compare` passes its own path and its description of the machine.
    parser.add_argument("--bench", type=existing, required=True, help=argparse.SUPPRESS)
    parser.add_argument("--machine", type=json.loads, required=True, help=argparse.SUPPRESS)
    suites, peers = ",".join(SUITES), ",".join(install.PEERS)
    add("--suites", "LIST", "suites to run", type=list_of(SUITES), default=suites)
    add("--peers", "LIST", "peers besides DuckDB", type=list_of(install.PEERS), default=peers)
    add("--rows", "N", "rows of `day`; others use fewer", type=at_least(10_000), default=10_000_000)
    add("--devices", "N", "devices of `day`; others use fewer", type=at_least(10), default=10_000)
    add("--rounds", "N", "timed rounds of each query", type=at_least(1), default=7)
    limit = "time after which InfluxDB and VictoriaMetrics skip the remaining rounds of a query"
    add("--query-seconds", "S", limit, type=at_least(0), default=2)
    add("--server", "BINARY", "alluvium binary [default: a release build]", type=existing)
    add("--against", "BINARY", "second alluvium binary, reported as `baseline`", type=existing)
    add("--serve-flag", "FLAG", "extra flag for `alluvium serve`", action="append", default=[])
    add("--dir", "DIR", "parent of the data [default: the temporary directory]", type=existing)
    add("--out", "DIR", "directory of the reports [default: TARGET/compare]", type=pathlib.Path)
    arguments = parser.parse_args()
    if arguments.devices > arguments.rows:
        parser.error("--devices must not exceed --rows")
    return arguments


def provide_alluvium(target):
    """Returns the release binary. It is built under `cargo run`, or if it is missing."""
    binary = target / "release/alluvium"
    if "CARGO" in os.environ or not binary.exists():
        # Build scripts watch the variables that `cargo run` sets, and would all run again.
        inherited = ("CARGO_PKG_", "CARGO_MANIFEST_")
        environment = {k: v for k, v in os.environ.items() if not k.startswith(inherited)}
        build = [os.environ.get("CARGO", "cargo"), "build", "--release", "--package", "alluvium"]
        with step("building alluvium in release mode; the first build takes long"):
            install.run(*build, "--target-dir", target, cwd=install.ROOT, env=environment)
    return binary


def main():
    arguments = parse_arguments()
    target = arguments.bench.parents[1]
    tools, out = target / "compare/tools", arguments.out or target / "compare"
    environment = install.install_duckdb(tools)
    if not environment.samefile(sys.prefix):
        python = environment / "bin/python"
        os.execv(python, [python, "-B", *sys.argv])
    # This imports DuckDB, which exists only in the virtual environment.
    from measure import run_suite

    peers = {peer: install.PEERS[peer](tools) for peer in arguments.peers}
    arguments.server = arguments.server or provide_alluvium(target)
    out.mkdir(parents=True, exist_ok=True)
    options = ("rounds", "query_seconds", "serve_flag")
    results = {
        "date": datetime.date.today().isoformat(),
        "machine": arguments.machine,
        "options": {key: getattr(arguments, key) for key in options},
        "suites": {},
    }
    for name in arguments.suites:
        suite = run_suite(name, arguments, peers)
        results["suites"][name] = suite | {"ratios": list(goals.suite_ratios(name, suite))}
        # An interrupted run keeps the suites that it has completed.
        report.write_files(results, out)
    print(report.to_text(results), end="", flush=True)
    log(f"the reports are in {out}")
    if errors := report.list_errors(results):
        raise BenchmarkError("the report has failures:\n" + "\n".join(errors))


if __name__ == "__main__":
    # SIGTERM unwinds like Ctrl-C, which stops the servers and removes their data.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main()
    except BenchmarkError as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
