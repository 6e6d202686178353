"""Tests for the size of the record batches passed between the operators of a plan."""

import re


def test_long_strings_are_not_coalesced_into_huge_batches_when_repartitioned(server):
    for request in range(4):
        lines = (f'log,device_id=a note="{i:060000}" {request * 100 + i}' for i in range(100))
        assert server.request("/write", "\n".join(lines), db="default")[0] == 204
    # Add enough rows to make repartitioning worthwhile.
    assert (
        server.request(
            "/write",
            "\n".join(f'log,device_id=a note="" {i}' for i in range(400, 40_000)),
            db="default",
        )[0]
        == 204
    )
    server.sql("FLUSH")
    (explained,) = server.sql(
        "EXPLAIN ANALYZE SELECT max(length(note)) FROM log WHERE device_id = 'a' AND note != 'b'"
    )
    batches = int(re.search(r"RoundRobin.*output_batches=(\d+)", explained["plan"])[1])
    assert batches > 4, explained["plan"]
