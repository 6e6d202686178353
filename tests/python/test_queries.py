"""Queries over all nodes: they show what any node knows, and once nobody wants them the work ends on every node, whoever ends it."""

import http.client
import json
import os
import pathlib

import pytest

from dev_cluster import PATIENCE_S, DevCluster

# Seconds that the threads of one node may still compute for it.
LAST_WORK_S = 2
# So often in a row nobody is seen at work before all are said to rest.
LOOKS = 10


@pytest.fixture
def cluster(tmp_path):
    if not os.path.isdir("/proc/self/task"):
        pytest.skip("this system does not tell what each thread does")
    one = DevCluster(tmp_path / "c", "--shards", "3")
    yield one
    one.abandon()


def work(cluster, node):
    """Of a node's threads for queries: the seconds that they have computed, and whether one has something to do now."""
    computed, is_busy = 0, False
    for thread in pathlib.Path(f"/proc/{cluster.nodes[node]['pid']}/task").iterdir():
        try:
            name, figures = (thread / "stat").read_text().split("(", 1)[1].rsplit(") ", 1)
        except OSError:
            # It has ended meanwhile.
            continue
        if name == "query":
            figures = figures.split()
            computed += (int(figures[11]) + int(figures[12])) / os.sysconf("SC_CLK_TCK")
            is_busy |= figures[0] == "R"
    return computed, is_busy


def test_a_query_that_is_killed_or_whose_client_leaves_ends_on_all_nodes(cluster):
    lines = "\n".join(f"m,device_id=d{n % 12} v={n}i {n}" for n in range(6000))
    cluster.until(lambda a: a[0] == 204, "ingest-1", "/write?db=default", lines)
    storage = cluster.of_role("storage")
    cluster.wait("each storage node leads a shard", lambda: {s["leader"] for s in cluster.status()["shards"]} == set(storage))
    # 500 x 500 x 500 rows of each device: about a minute of work for each, and little memory.
    slow = "SELECT count(*) FROM m a JOIN m b ON a.device_id = b.device_id JOIN m c ON a.device_id = c.device_id WHERE sin(a.v + b.v + c.v) > 2"

    # One is cut into stages for all nodes, the other goes whole to the node of its device.
    for sql, at_least in [(slow, len(storage)), (f"{slow} AND a.device_id = 'd1'", 1)]:
        for is_killed in (True, False):
            before = {node: work(cluster, node)[0] for node in storage}
            client = http.client.HTTPConnection(cluster.nodes["query-1"]["http"], timeout=PATIENCE_S)
            client.request("POST", "/sql?timeout=1h", sql)
            cluster.wait("storage nodes work for it", lambda: sum(
                work(cluster, node)[0] > before[node] + 0.2 for node in storage) >= at_least)

            before = {node: work(cluster, node)[0] for node in cluster.nodes}
            if is_killed:
                running = "SELECT query_id FROM system.queries WHERE state = 'running' AND node_id = 'query-1'"
                [query] = json.loads(cluster.until(lambda a: a[0] == 200 and a[1] != "[]", "query-2", "/sql?format=json", running)[1])
                before = {node: work(cluster, node)[0] for node in cluster.nodes}
                # Where the answer to the first try was late, there is nothing left to kill.
                cluster.until(lambda a: a[0] in (200, 404), "query-3", "/sql", f"KILL QUERY {query['query_id']}")
                assert b"was killed" in client.getresponse().read()
            client.close()

            looks = []

            def all_rest():
                looks.append(any(work(cluster, node)[1] for node in cluster.nodes))
                return len(looks) >= LOOKS and not any(looks[-LOOKS:])

            cluster.wait("nobody works for it", all_rest)
            # Not the time that passes: a machine that does other things too gives them little of it.
            after = {node: work(cluster, node)[0] - before[node] for node in cluster.nodes}
            assert max(after.values()) < LAST_WORK_S, (sql, is_killed, after)
    assert cluster.trouble() == []


def test_a_query_node_shows_the_lines_that_all_ingest_nodes_have_refused(cluster):
    for node in cluster.of_role("ingest"):
        cluster.until(lambda a: a[0] == 400, node, "/write?db=default", f"m,device_id=d v=1 1\nbad-at-{node}")
    refused = "SELECT DISTINCT original_line, line_number FROM system.refused_lines ORDER BY 1"
    expected = [{"original_line": f"bad-at-{node}", "line_number": 2} for node in cluster.of_role("ingest")]
    # A slow machine's node may be late with them.
    cluster.wait("all are shown", lambda: cluster.sql(refused, "query-2") == expected)
