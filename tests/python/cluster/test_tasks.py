"""Tests that the scheduler of continuous queries survives the loss of its node."""

import time
import urllib.parse

import pytest

from harness.dev_cluster import DevCluster

pytestmark = [pytest.mark.slow, pytest.mark.serial]


@pytest.fixture
def cluster(tmp_path):
    cluster = DevCluster(tmp_path / "c", "--ingest", 1, "--query", 1)
    yield cluster
    cluster.terminate()


def test_continuous_query_leaves_no_gap_when_its_node_is_killed(cluster):
    # The rows exist in advance, so that only a missed run can cause a gap.
    now = int(time.time())
    lines = (f"m,device_id=d{d} v=1 {s}" for s in range(now, now + 600) for d in range(5))
    path = "/write?db=d&precision=s"
    cluster.request_until(lambda a: a[0] == 204, "ingest-1", path, "\n".join(lines))
    statements = (
        "CREATE RETENTION POLICY p ON d DURATION INF REPLICATION 1;"
        "CREATE CONTINUOUS QUERY c ON d BEGIN SELECT count(v) INTO p.t FROM m "
        "GROUP BY time(1s), * END"
    )
    form = urllib.parse.urlencode({"q": statements})
    assert "error" not in cluster.request_until(lambda a: a[0] == 200, "query-1", "/query", form)[1]
    start = int(time.time())

    def runner():
        return cluster.sql("SELECT node_id FROM system.tasks", db="d")[0].get("node_id")

    def assert_no_gap():
        end = int(time.time())
        sql = f"""SELECT count(*) AS n FROM t WHERE count = 1
            AND time >= to_timestamp_seconds({start}) AND time < to_timestamp_seconds({end})"""
        expected = [{"n": 5 * (end - start)}]
        cluster.wait("every second is counted", lambda: cluster.sql(sql, db="d/p") == expected)

    for _ in range(2):
        cluster.wait("the query has run", runner)
        victim = runner()
        cluster.kill_all([victim])
        cluster.wait("another node runs it", lambda victim=victim: runner() != victim)
        assert_no_gap()
        cluster.restart(victim)

    # A whole outage is caught up as well.
    storage = cluster.nodes_with_role("storage")
    cluster.kill_all(storage[:2])
    outage_end = time.time() + 5
    cluster.wait("several runs are overdue", lambda: time.time() > outage_end)
    for node in storage[:2]:
        cluster.restart(node)
    assert_no_gap()
    assert not cluster.find_errors()
