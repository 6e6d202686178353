"""Aggregates by device whose states exceed the query memory."""

import pytest

from harness import wait_until
from harness.readers import start_nodes

pytestmark = pytest.mark.slow

DEVICES = 60_000
REQUEST_ROWS = 10_000
START_S = 1_774_697_400


def line_of(row):
    fields = f'n={row % 97}i,s="s{row % 13}",x={row % 1001}'
    return f"w,device_id=dev{row // 5} {fields} {START_S + row % 5 * 60}"


def test_distinct_counts_of_many_devices_spill(tmp_path):
    # Each of two partitions gets too little memory for the distinct values of its devices.
    with start_nodes(tmp_path, 1, "--memory-bytes", "128MiB", "--cores", 2) as [node]:
        for start in range(0, 5 * DEVICES, REQUEST_ROWS):
            body = "\n".join(map(line_of, range(start, start + REQUEST_ROWS)))
            wait_until(
                "the node accepts the rows",
                lambda body=body: (
                    node.request("/write", body, precision="s", db="default")[0] == 204
                ),
            )
        node.sql("COMPACT")

        for other, expected in [("count(DISTINCT s)", 5), ("median(x)", 998.0)]:
            groups = f"SELECT count(DISTINCT n) AS a, {other} AS b FROM w GROUP BY device_id"
            rows = node.sql(f"SELECT count(*) AS devices, min(a) AS a, max(b) AS b FROM ({groups})")
            assert rows == [{"devices": DEVICES, "a": 5, "b": expected}]
