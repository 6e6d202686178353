"""Checks the late and repeated lines that `bench compare` sends in `late` and `live`."""

import collections

import pytest

from harness import ROOT


def test_disorder_has_its_shares_until_the_end_and_loses_no_line(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "bench")
    from suite.compare.stream import Disorder

    count = 200_000
    disorder = Disorder(count, lines_per_s=100)
    load = disorder.deliver(range(count // 2))
    writes = disorder.deliver(range(count // 2, count))

    copies = collections.Counter(load + writes)
    assert copies.keys() == set(range(count))
    assert copies.total() - count == pytest.approx(0.001 * count, rel=0.1)

    newest = max(load)
    late = 0
    for line in writes:
        late += line < newest and copies[line] == 1
        newest = max(newest, line)
    assert late == pytest.approx(0.01 * len(writes), rel=0.1)
