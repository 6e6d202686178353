"""Ingest, size and queries against QuestDB, DuckDB, ClickHouse, VictoriaMetrics and InfluxDB.

Installs the peers below the target directory, loads the same lines into each, checks all results
against DuckDB, and writes report.json, report.html and three charts to `--out` or TARGET/compare.

  bench compare                                                everything, with 10 million rows
  bench compare --suites day,month --peers questdb,clickhouse  the dashboard queries
  bench compare --suites late,live --peers questdb             late and repeated rows
  bench compare --suites wide                                  ordinary telemetry queries
  bench compare --against OLD_BINARY --peers ''                before and after a change

Suites (docs/design/performance.md has the method):

  day         phones and watches that report every 10 seconds: ingest, size, ten dashboard queries
  month       the same over 30 days, with a fifth of the rows and a fiftieth of the devices
  percentile  as `day`, with an approximate 95th percentile that may be off by a tenth
  iot         trucks over two days, and the 13 `iot` queries of TSBS; the trucks also park, so the
              results are not comparable with published ones
  one-line    one line per request on 64 connections, with a hundredth of the rows
  late        each dashboard query directly after a small write, on three nodes: rows in order;
              1 in 100 late and 1 in 1,000 repeated; and each write sent twice
  live        four clients query alluvium and QuestDB while late and repeated rows arrive
  wide        60 queries of seven families, on 1,000 cars over days and on 100,000 phones over
              hours, each with two fifths of the rows; CPU time and latency, also after a restart

`wide` compares with DuckDB and ClickHouse. A third of its queries are held out: the report has only
their means, which show whether a gain is general. Its first run of a query directly follows a
restart of the engine, with the files in the kernel's cache. `--wide-data` does not notice a new
binary: delete the directory after a change to the files that alluvium writes.

In `live`, QuestDB deduplicates by device and time. The sustained share is the length of the
schedule, divided by the time until all requests are answered and all rows are visible. If it is
well below 1, offer less.

InfluxDB and VictoriaMetrics are Debian's packages, which are years old, and take most of the time.
InfluxDB syncs its writes, and VictoriaMetrics does not. QuestDB needs Java and Maven from the PATH
or from micromamba; failing both, a run as root installs Debian's packages on the system.
"""

import contextlib

from suite.compare import ratios, report
from suite.compare.peers import PEERS
from suite.compare.suites import SUITES
from suite.compare.wide.means import FAMILIES
from suite.context import Case
from suite.install import TOOLS
from suite.options import Option, existing, number, positive, subset
from suite.process import BenchmarkError
from suite.progress import log
from suite.report import report_header

# The suites that write while they query. They share their lines.
STREAM_SUITES = ["late", "live"]
FLEETS = ["cars", "phones"]


def run_suites(context, peers):
    """Yields the name and the results of each selected suite."""
    # These import DuckDB, which other cases do not need.
    from suite.compare import live
    from suite.compare.measure import run_suite
    from suite.compare.wide.measure import run_fleet

    with contextlib.ExitStack() as cleanup:
        stream = None
        for name in context.arguments.suites:
            if name == "wide":
                for fleet in context.arguments.wide_fleets:
                    with context.scratch() as scratch:
                        suite = run_fleet(fleet, scratch, peers)
                    yield f"wide-{fleet}", suite
                continue

            if name in STREAM_SUITES and not stream:
                stream = cleanup.enter_context(live.open_stream(context))
            with context.scratch() as scratch:
                if name == "late":
                    suite = live.run_late(scratch, stream)
                elif name == "live":
                    suite = live.run_live(scratch, stream, peers)
                else:
                    suite = run_suite(name, scratch, peers)
            yield name, suite


def measure(context):
    arguments = context.arguments
    if arguments.devices > arguments.rows:
        raise BenchmarkError("--devices must not exceed --rows")
    if len(arguments.against) > 1:
        raise BenchmarkError("this case takes --against only once")
    if not (arguments.wide_fleets and arguments.wide_families):
        raise BenchmarkError("--wide-fleets and --wide-families must not be empty")
    if arguments.suites == ["wide"]:
        arguments.peers = [peer for peer in arguments.peers if peer == "clickhouse"]
    peers = {peer: PEERS[peer](TOOLS) for peer in arguments.peers}
    out = context.create_report_directory()

    options = [
        "rounds",
        "query_seconds",
        "settle_seconds",
        "live_rows",
        "live_queries",
        "wide_rounds",
        "serve_flag",
    ]
    results = report_header(arguments, *options) | {"suites": {}}
    with contextlib.closing(run_suites(context, peers)) as suites:
        for name, suite in suites:
            results["suites"][name] = suite | {"ratios": list(ratios.suite_ratios(name, suite))}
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
        subset("--suites", "suites to run", [*SUITES, *STREAM_SUITES, "wide"]),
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
        number(
            "--settle-seconds", "pause in which alluvium starts to compact a load", 30, minimum=0
        ),
        number("--live-rows", "rows per second that `live` offers", 2000, minimum=4),
        Option("--live-queries", "queries per second that `live` offers", type=positive, default=4),
        subset("--wide-fleets", "data sets of `wide`", FLEETS),
        subset("--wide-families", "query families of `wide`", FAMILIES),
        number("--wide-rounds", "timed rounds of `wide`", 3),
        Option("--wide-no-restarts", "skip the runs after a restart", action="store_true"),
        Option("--wide-as-loaded", "also query a node without COMPACT", action="store_true"),
        Option(
            "--wide-data",
            "directory in which `wide` keeps the loaded data for later runs",
            metavar="DIR",
            type=existing,
        ),
    ],
    compares_builds=True,
    needs_packages=True,
)
