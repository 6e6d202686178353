"""Checks the lines of the suite `wide` of `bench compare`, and its comparison of results."""

import contextlib
import datetime

import pyarrow
import pytest

from harness import ROOT

NOON = datetime.datetime(1970, 1, 1, 12)
EXPECTED = {"device": ["a", "b"], "time": [NOON, NOON], "value": [1.5, None]}


@pytest.fixture(autouse=True)
def import_suite(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "bench")


@pytest.mark.parametrize(
    ("changes", "is_equal"),
    [
        ({"device": ["b", "a"], "value": [None, 1.5 + 1e-12]}, True),
        ({"time": [43_200, 43_200]}, True),
        ({"time": [NOON, NOON + datetime.timedelta(milliseconds=1)]}, False),
        ({"device": ["a", "c"]}, False),
        ({"value": [1.5001, None]}, False),
        ({"value": [float("nan"), None]}, False),
        ({"value": [1.5, 0]}, False),
        ({"value": [None, None]}, False),
        ({"more": [1, 2]}, False),
        ({"device": ["a"], "time": [NOON], "value": [1.5]}, False),
    ],
)
def test_results_may_differ_only_in_order_type_and_rounding(changes, is_equal):
    from suite.compare.wide.answers import find_difference

    difference = find_difference(pyarrow.table(EXPECTED), pyarrow.table(EXPECTED | changes))
    assert (difference is None) == is_equal


def test_lines_have_every_row_with_some_late_and_some_repeated(tmp_path):
    from suite.compare.oracle import DuckDb
    from suite.compare.wide import fleets

    with contextlib.closing(DuckDb("oracle")) as oracle:
        fleets.create_cars(rows=40_000, devices=100).create_tables(oracle)
        fleets.write_lines(oracle, tmp_path / "lines")
        [(rows,)] = oracle.execute("SELECT (SELECT count(*) FROM readings) + count(*) FROM events")
    lines = (tmp_path / "lines").read_text().splitlines()

    assert len(set(lines)) == rows == pytest.approx(40_000, rel=0.05)
    assert len(lines) - rows == pytest.approx(0.001 * rows, rel=0.5)

    newest = 0
    late = 0
    for line in dict.fromkeys(lines):
        time = int(line.rpartition(" ")[2])
        late += time < newest
        newest = max(newest, time)
    assert late == pytest.approx(0.01 * rows, rel=0.2)
