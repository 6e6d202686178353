"""The parts of the command line that `bench compare` and `bench scale` share."""

import argparse
import json
import os
import pathlib
import signal
import sys

import install
from install import BenchmarkError
from progress import step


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


def create_parser(subcommand, description, examples):
    """Returns a parser, and a function that adds a flag whose help shows its default."""
    parser = argparse.ArgumentParser(
        prog=f"bench {subcommand}",
        description=description,
        epilog=examples,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )

    def add(flag, metavar, help, **options):
        default = " [default: %(default)s]" if options.get("default") else ""
        parser.add_argument(flag, metavar=metavar, help=help + default, **options)

    # `bench` passes its own path and its description of the machine.
    parser.add_argument("--bench", type=existing, required=True, help=argparse.SUPPRESS)
    parser.add_argument("--machine", type=json.loads, required=True, help=argparse.SUPPRESS)
    return parser, add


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


def run_main(main):
    """Calls `main`, and turns a BenchmarkError or an interrupt into an exit code."""
    # SIGTERM unwinds like Ctrl-C, which stops the servers and removes their data.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main()
    except BenchmarkError as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
