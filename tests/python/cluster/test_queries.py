"""Tests of distributed queries.

System tables include data from every node, and a cancelled query stops on every node regardless of
how it was cancelled.
"""

import http.client
import json
import os
import pathlib

import pytest

from harness import TIMEOUT_S
from harness.dev_cluster import DevCluster

pytestmark = [pytest.mark.slow, pytest.mark.serial]

# Maximum CPU seconds that one node may spend on a query after it was cancelled.
MAX_CPU_AFTER_CANCEL_S = 2
# Number of consecutive polls without a busy thread after which the cluster counts as idle.
IDLE_POLLS = 10


@pytest.fixture
def cluster(tmp_path):
    if not os.path.isdir("/proc/self/task"):
        pytest.skip("this system does not expose per-thread statistics")
    cluster = DevCluster(tmp_path / "c", "--shards", "3")
    yield cluster
    cluster.terminate()


def query_thread_usage(cluster, node):
    """Returns the CPU seconds of a node's query threads and whether any of them is runnable."""
    cpu_s, is_busy = 0, False
    for thread in pathlib.Path(f"/proc/{cluster.nodes[node]['pid']}/task").iterdir():
        try:
            name, fields = (thread / "stat").read_text().split("(", 1)[1].rsplit(") ", 1)
        except OSError:
            # The thread has exited in the meantime.
            continue
        if name == "query":
            fields = fields.split()
            cpu_s += (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
            is_busy |= fields[0] == "R"
    return cpu_s, is_busy


def test_killed_or_disconnected_query_stops_on_all_nodes(cluster):
    lines = "\n".join(f"m,device_id=d{n % 12} v={n}i {n}" for n in range(6000))
    cluster.request_until(lambda a: a[0] == 204, "ingest-1", "/write?db=default", lines)
    storage = cluster.nodes_with_role("storage")
    cluster.wait(
        "each storage node leads a shard",
        lambda: {s["leader"] for s in cluster.status()["shards"]} == set(storage),
    )
    # 500 x 500 x 500 rows per device: about a minute of work for each device, with little memory.
    slow = (
        "SELECT count(*) FROM m a JOIN m b ON a.device_id = b.device_id "
        "JOIN m c ON a.device_id = c.device_id WHERE sin(a.v + b.v + c.v) > 2"
    )

    # The first query is split into stages on all nodes. The second is forwarded to the node that
    # stores its device.
    for sql, min_nodes in [(slow, len(storage)), (f"{slow} AND a.device_id = 'd1'", 1)]:
        for should_kill in (True, False):
            before = {node: query_thread_usage(cluster, node)[0] for node in storage}
            client = http.client.HTTPConnection(cluster.nodes["query-1"]["http"], timeout=TIMEOUT_S)
            client.request("POST", "/sql?timeout=1h", sql)
            cluster.wait(
                "the storage nodes are executing the query",
                lambda: (
                    sum(
                        query_thread_usage(cluster, node)[0] > before[node] + 0.2
                        for node in storage
                    )
                    >= min_nodes
                ),
            )

            before = {node: query_thread_usage(cluster, node)[0] for node in cluster.nodes}
            if should_kill:
                running = (
                    "SELECT query_id FROM system.queries "
                    "WHERE state = 'running' AND node_id = 'query-1'"
                )
                [query] = json.loads(
                    cluster.request_until(
                        lambda a: a[0] == 200 and a[1] != "[]",
                        "query-2",
                        "/sql?format=json",
                        running,
                    )[1]
                )
                before = {node: query_thread_usage(cluster, node)[0] for node in cluster.nodes}
                # If the response to the first attempt was late, the retry finds nothing to kill.
                cluster.request_until(
                    lambda a: a[0] in (200, 404),
                    "query-3",
                    "/sql",
                    f"KILL QUERY {query['query_id']}",
                )
                assert b"was killed" in client.getresponse().read()
            client.close()

            busy_samples = []

            def all_idle():
                busy_samples.append(
                    any(query_thread_usage(cluster, node)[1] for node in cluster.nodes)
                )
                return len(busy_samples) >= IDLE_POLLS and not any(busy_samples[-IDLE_POLLS:])

            cluster.wait("no node is executing the query", all_idle)
            # Measure CPU time, not wall time: on a busy machine the nodes get little CPU.
            after = {
                node: query_thread_usage(cluster, node)[0] - before[node] for node in cluster.nodes
            }
            assert max(after.values()) < MAX_CPU_AFTER_CANCEL_S, (sql, should_kill, after)
    assert cluster.find_errors() == []


def test_query_node_lists_the_rejected_lines_of_all_ingest_nodes(cluster):
    for node in cluster.nodes_with_role("ingest"):
        cluster.request_until(
            lambda a: a[0] == 400, node, "/write?db=default", f"m,device_id=d v=1 1\nbad-at-{node}"
        )
    rejected_sql = (
        "SELECT DISTINCT original_line, line_number FROM system.rejected_lines ORDER BY 1"
    )
    expected = [
        {"original_line": f"bad-at-{node}", "line_number": 2}
        for node in cluster.nodes_with_role("ingest")
    ]
    # On a slow machine, a node may report its lines late.
    cluster.wait(
        "all rejected lines are listed", lambda: cluster.sql(rejected_sql, "query-2") == expected
    )
