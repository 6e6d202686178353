"""Ingest, size and queries against QuestDB, VictoriaMetrics, InfluxDB and DuckDB.

Installs the peers below the target directory, loads the same lines into each, checks all results
against DuckDB, and writes report.json, report.html and queries.svg to `--out` or TARGET/compare.

  bench compare                                  everything, with 10 million rows
  bench compare --suites day --peers questdb     the dashboard goals only
  bench compare --against OLD_BINARY --peers ''  before and after a change, with DuckDB only
"""

from suite.compare import goals, report
from suite.compare.peers import PEERS
from suite.compare.suites import SUITES
from suite.context import Case
from suite.install import TOOLS
from suite.options import number, subset
from suite.process import BenchmarkError
from suite.progress import log
from suite.report import report_header


def measure(context):
    # This imports DuckDB, which other cases do not need.
    from suite.compare.measure import run_suite

    arguments = context.arguments
    if arguments.devices > arguments.rows:
        raise BenchmarkError("--devices must not exceed --rows")
    if len(arguments.against) > 1:
        raise BenchmarkError("this case takes --against only once")
    peers = {peer: PEERS[peer](TOOLS) for peer in arguments.peers}
    out = context.create_report_directory()

    results = report_header(arguments, "rounds", "query_seconds", "serve_flag") | {"suites": {}}
    for name in arguments.suites:
        with context.scratch() as scratch:
            suite = run_suite(name, scratch, peers)
        results["suites"][name] = suite | {"ratios": list(goals.suite_ratios(name, suite))}
        # An interrupted run keeps the suites that it has completed.
        report.write_files(results, out)

    print(report.to_text(results), end="", flush=True)
    log(f"the reports are in {out}")
    if errors := report.list_errors(results):
        raise BenchmarkError("the report has failures:\n" + "\n".join(errors))


CASE = Case(
    __doc__,
    measure,
    [
        subset("--suites", "suites to run", SUITES),
        subset("--peers", "peers besides DuckDB", PEERS),
        number("--rows", "rows of `day`; others use fewer", 10_000_000, minimum=10_000),
        number("--devices", "devices of `day`; others use fewer", 10_000, minimum=10),
        number("--rounds", "timed rounds of each query", 7),
        number(
            "--query-seconds",
            "time after which InfluxDB and VictoriaMetrics skip the remaining rounds of a query",
            2,
            minimum=0,
        ),
    ],
    compares_builds=True,
    needs_packages=True,
)
