"""Cost as nodes, connections, cores, devices, days, shards and tables grow.

Prints the ratios of each case, and writes CASE.json and CASE.svg to `--out` or TARGET/scale.
A failure of the baseline does not change the exit code.

  bench scale                         all cases
  bench scale --against OLD_BINARY    before and after a change
  bench scale --cases idle,restart    two cases
  bench scale --percent 10            a quick run with a tenth of the sizes

Unless noted, a case sends 5,000 lines per request on two connections to one node with two shards.

  nodes        3 to 12 nodes: the work per CPU-second of the busiest, for writes and queries; and
               the idle traffic of 6 and 18
  connections  3,000 to 15,000 devices that each keep a connection and report every 10 seconds
  cores        a node that is told to have 2 to 64 cores: peak memory, and the division of COMPACT
  aggregates   2 and 12 million rows with 2 to 32 such cores: CPU time, and the share of it in the
               longest chain of work, which is the slowest partition of each operator in turn
  devices      the rate of 6 million rows from 1,000 to a million devices
  latest       latest() of a million devices after 1 to 30 days, with too small a last-value cache
  history      queries about the present after 3 and 30 days, and the size before COMPACT
  year         the CPU time of such queries with 7 and 365 daily files
  phones       alerts and the console's queries with 20,000 and 2 million devices
  shards       the rate of three nodes with 2 to 64 shards, without flushes
  idle         CPU, threads and elections of three idle nodes with 2 to 256 shards
  restart      the start after kill -9 and after a clean stop, with 50 to 800 tables
  cpu          the rate with 1, 10 and 5,000 lines per request

The ends of a curve are measured repeatedly, in alternating order, and a ratio is the median over
those rounds. Results are checked against the lines that were sent. The page cache is warm, and all
nodes share this machine, so the cases show CPU time and not the limits of disks or a network. A run
needs about 8 GB each of memory and temporary disk space.
"""

import dataclasses

from suite.contestants import ALLUVIUM
from suite.context import Case
from suite.options import Option, number, positive, subset
from suite.process import BenchmarkError
from suite.progress import log
from suite.report import describe_run, ratio_table, report_header, text_table, write_json
from suite.scale import (
    aggregate_case,
    connection_case,
    core_case,
    history_cases,
    node_case,
    phone_case,
    present_case,
    shard_cases,
    write_cases,
    year_case,
)
from suite.scale.curve import CaseRun
from suite.scale.plot import curve_chart, curve_table, list_failures

CASES = {
    "nodes": node_case.NODES,
    "connections": connection_case.CONNECTIONS,
    "cores": core_case.CORES,
    "aggregates": aggregate_case.AGGREGATE,
    "devices": write_cases.DEVICES,
    "phones": phone_case.PHONES,
    "latest": history_cases.LATEST,
    "history": present_case.HISTORY,
    "year": year_case.YEAR,
    "shards": shard_cases.SHARDS,
    "idle": shard_cases.IDLE,
    "restart": history_cases.RESTART,
    "cpu": write_cases.CPU,
}


def run_case(name, context):
    """Runs one case, and returns its report."""
    case = CASES[name]
    names = context.arguments.cases
    run = CaseRun(f"{name} ({names.index(name) + 1} of {len(names)})", case, context)
    case.measure(run)

    return {
        "title": case.title,
        **report_header(
            context.arguments, "percent", "connections", "settle_seconds", "serve_flag"
        ),
        "dimension": case.dimension,
        "figures": case.figures,
        "curves": {
            build: [point.to_json() for point in points] for build, points in run.curves.items()
        },
        "ratios": [*case.ratios(run), *run.other_ratios],
    }


def measure(context):
    arguments = context.arguments
    if len(arguments.against) > 1:
        raise BenchmarkError("this case takes --against only once")
    limits = [arguments.timeout, arguments.against_timeout]
    builds = [dataclasses.replace(b, timeout_s=limits[i]) for i, b in enumerate(context.builds)]
    out = context.create_report_directory()

    ratios = []
    errors = []
    for name in arguments.cases:
        with context.scratch(builds=builds) as scratch:
            report = run_case(name, scratch)
        # An interrupted run keeps the cases that it has completed.
        write_json(out / f"{name}.json", report)
        (out / f"{name}.svg").write_text(curve_chart(report), encoding="utf-8")
        print(f"\n== {report['title']}. {describe_run(report)}\n")
        print(text_table(curve_table(report)), end="", flush=True)
        ratios += [row | {"ratio": f"{name}: {row['ratio']}"} for row in report["ratios"]]
        errors += [f"{name}, {failure}" for failure in list_failures(report, ALLUVIUM)]

    print(text_table(ratio_table(ratios)), end="", flush=True)
    log(f"the reports are in {out}")
    if errors:
        raise BenchmarkError("the reports have failures:\n" + "\n".join(errors))


CASE = Case(
    __doc__,
    measure,
    [
        subset("--cases", "cases to run", CASES),
        Option("--percent", "share of the full sizes and idle times", type=positive, default=100),
        number("--rounds", "measurements at each end of a curve [default: 1 to 7]", None),
        number("--connections", "connections of `shards`", 32),
        number("--settle-seconds", "wait after the load of `history`", 120, minimum=0),
        Option("--timeout", "seconds for one load, statement or start", type=positive, default=600),
        Option("--against-timeout", "the same for the baseline", type=positive, default=120),
    ],
    compares_builds=True,
)
