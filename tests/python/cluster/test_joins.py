"""Joins and subqueries have the same result on three nodes as on one, with default settings."""

import collections
import concurrent.futures
import json
import os
import random

import pytest

from harness import random_joins, wait_until
from harness.ports import free_ports
from harness.server import Server

pytestmark = pytest.mark.slow


@pytest.fixture
def nodes(tmp_path):
    """Three nodes that have all roles, and each lead a shard."""
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    flags = ["--join", ",".join(addresses), "--bootstrap-expect", 3]

    def start(n):
        return Server(
            tmp_path / f"n{n}", "--node-id", f"n{n}", "--rpc-listen", addresses[n], *flags
        )

    with concurrent.futures.ThreadPoolExecutor() as pool:
        nodes = list(pool.map(start, range(3)))
    try:
        leaders = "SELECT DISTINCT leader FROM system.shards WHERE leader IS NOT NULL"
        wait_until("each node leads a shard", lambda: len(nodes[0].sql(leaders)) == 3)
        yield nodes
    finally:
        for node in nodes:
            node.kill()


def load(node):
    assert node.request("/write", random_joins.LINES, db="default", precision="s")[0] == 204
    for sql in random_joins.SETUP:
        node.sql(sql)


def outcome(node, sql):
    """Returns the status, and the rows in any order or else the error."""
    status, _, body = node.request("/sql", sql, format="csv")
    return status, sorted(body.splitlines()) if status == 200 else json.loads(body)["error"]


def test_generated_joins_have_the_result_of_one_node(server, nodes):
    seed = int(os.environ.get("ALLUVIUM_SEED", 106))
    print(f"ALLUVIUM_SEED={seed}")
    rng = random.Random(seed)
    load(server)
    load(nodes[0])

    outcomes = collections.Counter()
    failures = []
    while outcomes[200] < 1_000:
        if outcomes.total() == 500:
            server.sql("FLUSH")
            nodes[0].sql("FLUSH")
        sql = random_joins.generate(rng, is_of_one_device=outcomes[200] % 2 == 0)
        expected, actual = outcome(server, sql), outcome(rng.choice(nodes), sql)
        outcomes[expected[0]] += 1
        assert outcomes.total() < 1_200, f"too many queries are refused: {expected}"
        if expected[0] not in (200, 400) or (expected[0] == 200 and actual != expected):
            failures.append(f"{sql}\n  one: {expected!s:.400}\n  three: {actual!s:.400}")

    print(outcomes)
    assert not failures, f"{len(failures)} queries differ:\n" + "\n".join(failures)
    assert not any("panicked" in line for node in nodes for line in node.output)
