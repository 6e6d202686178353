"""Compares alluvium with QuestDB, VictoriaMetrics, InfluxDB and DuckDB on this machine.

Installs the peers below the target directory, loads the same lines into each, checks all results
against DuckDB, and writes report.json, report.html and queries.svg. The exit code is 1 if a load
or a query failed or a result was wrong. A missed goal does not change it.
"""

import datetime
import os
import pathlib
import sys

import goals
import install
import report
from command_line import at_least, create_parser, existing, list_of, provide_alluvium, run_main
from install import BenchmarkError
from progress import log
from suites import SUITES

EXAMPLES = """examples:
  bench compare                                  everything, with 10 million rows
  bench compare --suites day --peers questdb     the dashboard goals only
  bench compare --against OLD_BINARY --peers ''  before and after a change, with DuckDB only"""


def parse_arguments():
    parser, add = create_parser("compare", __doc__, EXAMPLES)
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
    run_main(main)
