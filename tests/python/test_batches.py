"""How large the batches are that the steps of a plan give each other."""

import re


def test_long_texts_are_not_gathered_into_huge_batches_on_their_way_to_the_threads(server):
    for request in range(4):
        lines = (f'log,device_id=a note="{i:060000}" {request * 100 + i}' for i in range(100))
        assert server.request("/write", "\n".join(lines), db="default")[0] == 204
    # So many that it pays to deal them out.
    assert server.request("/write", "\n".join(f'log,device_id=a note="" {i}' for i in range(400, 10_000)), db="default")[0] == 204
    server.sql("FLUSH")
    (explained,) = server.sql("EXPLAIN ANALYZE SELECT max(length(note)) FROM log WHERE device_id = 'a'")
    dealt, filtered = (int(re.search(step + r".*output_batches=(\d+)", explained["plan"])[1]) for step in ["RoundRobin", "FilterExec"])
    assert min(dealt, filtered) > 4, explained["plan"]
