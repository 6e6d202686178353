"""Command-line flags and the parsers of their values."""

import argparse
import os
import pathlib


class Option:
    """A flag. `settings` are those of `argparse`, and the help shows the default."""

    def __init__(self, flag, help, **settings):
        has_default = settings.get("default") not in (None, [])
        self.flag = flag
        self.settings = settings | {"help": help + " [default: %(default)s]" * has_default}

    def add_to(self, parser):
        parser.add_argument(self.flag, **self.settings)


def number(flag, help, default, minimum=1):
    """Returns a flag that takes an integer."""

    def integer(text):
        if int(text) < minimum:
            raise argparse.ArgumentTypeError(f"must be at least {minimum}")
        return int(text)

    return Option(flag, help, metavar="N", type=integer, default=default)


def two_sizes(subject: str, large_rows: int) -> list[Option]:
    """Returns the flags of a case that measures a small and a large `subject`."""
    return [
        number("--small", f"rows of the small {subject}", 1000),
        number("--rows", f"rows of the large {subject}", large_rows),
    ]


def subset(flag, help, choices):
    """Returns a flag that takes a comma-separated list. Its default is all `choices`."""

    def parse(text):
        names = list(dict.fromkeys(filter(None, text.split(","))))
        if unknown := [name for name in names if name not in choices]:
            raise argparse.ArgumentTypeError(f"unknown '{unknown[0]}': use {', '.join(choices)}")
        return names

    return Option(flag, help, metavar="LIST", type=parse, default=",".join(choices))


def positive(text):
    if float(text) <= 0:
        raise argparse.ArgumentTypeError("must be positive")
    return float(text)


def existing(text):
    if not os.path.exists(text):
        raise argparse.ArgumentTypeError(f"{text} does not exist")
    return pathlib.Path(text).resolve()
