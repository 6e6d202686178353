"""Tests that the scheduler of continuous queries and alerts survives the loss of its node."""

import time
import urllib.parse

import pytest

from harness.alert_targets import Webhook
from harness.dev_cluster import DevCluster

pytestmark = [pytest.mark.slow, pytest.mark.serial]


@pytest.fixture
def webhook():
    with Webhook() as webhook:
        yield webhook


@pytest.fixture
def cluster(tmp_path, webhook):
    (tmp_path / "c").mkdir()
    targets = f'["ops=webhook:{webhook.url}", "manager=alertmanager:{webhook.url}"]'
    (tmp_path / "c/alluvium.toml").write_text(f"alert_target = {targets}")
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


def test_hourly_alert_keeps_firing_when_its_node_is_killed(cluster, webhook):
    def last_run():
        return cluster.sql("SELECT node_id, last_run FROM system.tasks")[0]

    cluster.request_until(lambda a: a[0] == 204, "ingest-1", "/write", "m,device_id=d v=1")
    query = "SELECT device_id FROM latest(m) WHERE v > 0"
    cluster.sql(f"CREATE ALERT IF NOT EXISTS a EVERY '1h' NOTIFY manager AS {query}")
    cluster.wait("it fires", lambda: webhook.alerts() and last_run()["node_id"])
    run = last_run()

    cluster.kill_all([run["node_id"]])
    webhook.bodies.clear()
    cluster.wait("another node sends it again and again", lambda: webhook.count() >= 2)
    assert last_run() == run


def test_alert_keeps_its_wait_and_its_notifications_when_its_node_is_killed(cluster, webhook):
    devices = [f"d{n}" for n in range(10)]

    def report(value):
        lines = "\n".join(f"m,device_id={device} v={value}" for device in devices)
        cluster.request_until(lambda a: a[0] == 204, "ingest-1", "/write", lines)

    def runner():
        return cluster.sql("SELECT node_id FROM system.tasks")[0]["node_id"]

    report(1)
    webhook.status = 503
    query = "SELECT device_id FROM latest(m) WHERE v > 0"
    cluster.sql(f"CREATE ALERT IF NOT EXISTS a EVERY '1s' FOR '15s' NOTIFY ops AS {query}")
    for state in ("pending", "firing"):
        sql = f"SELECT count(*) AS n FROM system.alerts WHERE state = '{state}'"
        cluster.wait(
            f"all are {state}", lambda sql=sql: cluster.sql(sql) == [{"n": 10}] and runner()
        )
        victim = runner()
        cluster.kill_all([victim])
        cluster.wait("another node runs it", lambda victim=victim: runner() != victim)
        cluster.restart(victim)

    report(0)
    webhook.status = 200
    for device in devices:
        webhook.wait_for(device, "firing")
        webhook.wait_for(device, "resolved")
    history = cluster.sql(
        "SELECT state, count(*) AS n FROM alert_history GROUP BY 1 ORDER BY min(time)"
    )
    assert history == [{"state": state, "n": 10} for state in ("pending", "firing", "resolved")]
    assert not cluster.find_errors()
