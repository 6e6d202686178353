"""Measures how the cost of alluvium grows with devices, days, shards and tables.

Prints the ratios of each case with their goals, and writes CASE.json and CASE.svg. The exit code is
1 if a step failed or a result was wrong. A missed goal or a failure of the baseline does not change
it.
"""

# | File | Purpose |
# |---|---|
# | `write_cases.py`, `shard_cases.py`, `history_cases.py` | The cases |
# | `case.py` | The order of measurements, their samples and ratios |
# | `node.py`, `fleet.py` | The servers, and the simulated lines with their check |
# | `plot.py` | Tables and charts |
#
# The other imports are from `../compare`.

import datetime
import json
import pathlib
import sys
import tempfile

sys.path.append(str(pathlib.Path(__file__).resolve().parents[1] / "compare"))

import history_cases
import shard_cases
import write_cases
from case import Build, CaseRun
from command_line import at_least, create_parser, existing, list_of, provide_alluvium, run_main
from goals import ALLUVIUM, BASELINE
from install import BenchmarkError
from plot import curve_chart, curve_table, list_failures
from progress import log
from report import describe_run, ratio_table, text_table

CASES = {
    "devices": write_cases.DEVICES,
    "latest": history_cases.LATEST,
    "shards": shard_cases.SHARDS,
    "idle": shard_cases.IDLE,
    "restart": history_cases.RESTART,
    "cpu": write_cases.CPU,
}
EXAMPLES = """examples:
  bench scale                         all cases
  bench scale --against OLD_BINARY    before and after a change
  bench scale --cases idle,restart    two cases
  bench scale --percent 10            a quick run; its ratios say little about the goals"""


def parse_arguments():
    parser, add = create_parser("scale", __doc__, EXAMPLES)
    add("--cases", "LIST", "cases to run", type=list_of(CASES), default=",".join(CASES))
    sizes = "share of the full number of rows, devices, shards, tables and idle seconds"
    add("--percent", "P", sizes, type=float, default=100)
    add("--rounds", "N", "measurements at each end of a curve [default: 1 to 5]", type=at_least(1))
    add("--server", "BINARY", "alluvium binary [default: a release build]", type=existing)
    add("--against", "BINARY", "second alluvium binary, reported as `baseline`", type=existing)
    add("--timeout", "S", "time limit of one load, statement or start", type=float, default=600)
    add("--against-timeout", "S", "the same for the baseline", type=float, default=120)
    add("--serve-flag", "FLAG", "extra flag for `alluvium serve`", action="append", default=[])
    add("--dir", "DIR", "parent of the data [default: the temporary directory]", type=existing)
    add("--out", "DIR", "directory of the reports [default: TARGET/scale]", type=pathlib.Path)
    arguments = parser.parse_args()
    if not all(n > 0 for n in (arguments.percent, arguments.timeout, arguments.against_timeout)):
        parser.error("--percent, --timeout and --against-timeout must be positive")
    return arguments


def run_case(name, builds, arguments):
    """Runs one case in a temporary directory, and returns its report."""
    case = CASES[name]
    label = f"{name} ({arguments.cases.index(name) + 1} of {len(arguments.cases)})"
    with tempfile.TemporaryDirectory(prefix="alluvium-scale-", dir=arguments.dir) as directory:
        run = CaseRun(label, case, builds, pathlib.Path(directory).resolve(), arguments)
        case.measure(run)
    return {
        "title": case.title,
        "date": datetime.date.today().isoformat(),
        "machine": arguments.machine,
        "options": {key: getattr(arguments, key) for key in ("percent", "serve_flag")},
        "dimension": case.dimension,
        "figures": case.figures,
        "curves": {
            build: [point.to_json() for point in points] for build, points in run.curves.items()
        },
        "ratios": list(case.ratios(run)),
    }


def main():
    arguments = parse_arguments()
    target = arguments.bench.parents[1]
    out = arguments.out or target / "scale"
    out.mkdir(parents=True, exist_ok=True)
    builds = [Build(ALLUVIUM, arguments.server or provide_alluvium(target), arguments.timeout)]
    if arguments.against:
        builds.append(Build(BASELINE, arguments.against, arguments.against_timeout))

    ratios, errors = [], []
    for name in arguments.cases:
        report = run_case(name, builds, arguments)
        # An interrupted run keeps the cases that it has completed.
        (out / f"{name}.json").write_text(json.dumps(report, indent=1) + "\n")
        (out / f"{name}.svg").write_text(curve_chart(report), encoding="utf-8")
        print(f"\n== {report['title']}. {describe_run(report)}\n")
        print(text_table(curve_table(report)), end="", flush=True)
        ratios += [row | {"ratio": f"{name}: {row['ratio']}"} for row in report["ratios"]]
        errors += [f"{name}, {failure}" for failure in list_failures(report, ALLUVIUM)]
    print(text_table(ratio_table({"ratios": ratios})), end="", flush=True)
    log(f"the reports are in {out}")
    if errors:
        raise BenchmarkError("the reports have failures:\n" + "\n".join(errors))


if __name__ == "__main__":
    run_main(main)
