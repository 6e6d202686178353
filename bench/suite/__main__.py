"""Runs a benchmark of alluvium. `bench CASE --help` describes a case and its flags.

The results are only meaningful on an otherwise idle machine. A failed request or a wrong result
makes the exit code 1.
"""

import argparse
import json
import pathlib
import signal
import sys
import tempfile

from suite import install
from suite.cases import CASES
from suite.contestants import ALLUVIUM, BASELINE
from suite.context import Build, Context
from suite.options import Option, existing
from suite.process import BenchmarkError
from suite.report import write_json

EXAMPLES = """examples:
  bench                              the four write workloads
  bench one --rows 500000            the same as `bench --case one --rows 500000`
  bench ten --against OLD_BINARY     before and after a change"""
COMMON_OPTIONS = [
    Option("--server", "binary to test [default: a release build]", metavar="PATH", type=existing),
    Option(
        "--against",
        "another alluvium binary, reported as `baseline`",
        metavar="PATH",
        type=existing,
        action="append",
        default=[],
    ),
    Option(
        "--serve-flag",
        "extra flag for `alluvium serve`, as in --serve-flag=--shards=1",
        metavar="FLAG",
        action="append",
        default=[],
    ),
    Option(
        "--dir", "parent of the data", metavar="DIR", type=existing, default=tempfile.gettempdir()
    ),
    Option("--out", "directory for report files", metavar="DIR", type=pathlib.Path),
]


def parse_arguments(words):
    layout = {"formatter_class": argparse.RawDescriptionHelpFormatter}
    parser = argparse.ArgumentParser("bench", description=__doc__, epilog=EXAMPLES, **layout)
    subparsers = parser.add_subparsers(dest="case", metavar="CASE", required=True)
    for name, case in CASES.items():
        summary = case.description.partition("\n")[0]
        subparser = subparsers.add_parser(
            name, help=summary, description=case.description, **layout
        )
        for option in [*case.options, *COMMON_OPTIONS]:
            option.add_to(subparser)

    # The case may also be named by `--case`, or be omitted.
    selector = argparse.ArgumentParser("bench", add_help=False, allow_abbrev=False)
    selector.add_argument("--case")
    selection, words = selector.parse_known_args(words)
    if selection.case:
        words.insert(0, selection.case)
    elif not words or (words[0].startswith("-") and words[0] not in ("-h", "--help")):
        words.insert(0, "all")
    return parser.parse_args(words)


def list_builds(arguments):
    builds = [Build(ALLUVIUM, arguments.server or install.provide_alluvium())]
    for number, binary in enumerate(arguments.against, 1):
        builds.append(Build(BASELINE if number == 1 else f"{BASELINE} {number}", binary))
    return builds


def measure_each_build(case, context):
    """Runs a case on one build after another, and returns the results by label."""
    results = {}
    for build in context.builds:
        with context.scratch(builds=[build]) as scratch:
            results[context.label(build)] = case.measure(scratch)
    return results


def print_results(results, context):
    """Prints results as JSON, and raises BenchmarkError if they list errors."""
    if context.arguments.out:
        write_json(context.create_report_directory() / f"{context.arguments.case}.json", results)

    errors = []
    for result in results.values():
        if isinstance(result, dict):
            result.pop("samples", None)
            errors += result.get("errors", [])
    print(json.dumps(results, indent=2))
    if errors:
        raise BenchmarkError("the results have errors:\n" + "\n".join(errors[:20]))


def main():
    arguments = parse_arguments(sys.argv[1:])
    case = CASES[arguments.case]
    if case.needs_packages:
        install.provide_packages()

    context = Context(arguments, list_builds(arguments), arguments.dir)
    results = case.measure(context) if case.compares_builds else measure_each_build(case, context)
    if results:
        print_results(results, context)


if __name__ == "__main__":
    # SIGTERM unwinds like Ctrl-C, which stops the servers and removes their data.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main()
    except BenchmarkError as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
