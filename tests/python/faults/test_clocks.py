"""Tests of a real cluster whose node clocks differ by years.

Only the log determines the order of writes, and a quorum of clocks determines what expires.
"""

import json
import time

import pytest

from harness.netns_cluster import ROLES, create_cluster, nodes_with_role

pytestmark = [pytest.mark.slow, pytest.mark.serial]

DAY_S = 86_400
# Clock offset by node number, the same for every role.
CLOCK_OFFSETS_S = {1: 400 * DAY_S, 2: -400 * DAY_S, 3: 0}


@pytest.fixture
def cluster(tmp_path):
    with create_cluster(tmp_path, shards=1) as cluster:
        for role in ROLES:
            for number, offset_s in CLOCK_OFFSETS_S.items():
                cluster.set_clock_offset(f"{role}-{number}", offset_s)
        cluster.start()
        yield cluster
        assert not cluster.find_errors()


def write(cluster, node, lines, db="default", key=None):
    """Retries a write while it fails with 503, and returns the final status."""
    headers = {"Idempotency-Key": key} if key else {}
    return cluster.request_until(
        lambda a: a[0] != 503, node, f"/write?db={db}&precision=s", lines, 30, headers
    )[0]


def make_leader(cluster, node):
    cluster.request_until(
        lambda a: a[0] == 202, "query-3", "/cluster/v1/move", json.dumps({"shard": 0, "to": node})
    )
    cluster.status(condition=lambda status: status["shards"][0]["leader"] == node)


def test_point_without_a_timestamp_uses_the_clock_of_the_ingest_node(cluster):
    for number in CLOCK_OFFSETS_S:
        assert write(cluster, f"ingest-{number}", f"m,device_id=d number={number}i") == 204
    rows = cluster.sql("SELECT number, to_unixtime(time) AS at FROM m")
    assert {
        row["number"]: round((row["at"] - time.time()) / DAY_S) * DAY_S for row in rows
    } == CLOCK_OFFSETS_S


def test_later_write_wins_and_retries_do_not_revert_it_under_any_leader(cluster):
    def lines(value):
        return "".join(f"m,device_id=d{device} v={value}i 1\n" for device in range(20))

    # In this sequence, each leader's clock follows each of the other two.
    for value, number in enumerate([1, 2, 3, 1, 3, 2, 1]):
        make_leader(cluster, f"storage-{number}")
        assert write(cluster, f"ingest-{number}", lines(value), key=f"key-{value}") == 204
        for older in range(value):
            assert write(cluster, f"ingest-{number}", lines(older), key=f"key-{older}") == 204
        assert cluster.sql("SELECT v, count(*) AS n FROM m GROUP BY v", f"query-{number}") == [
            {"v": value, "n": 20}
        ]
        if value % 3 == 2:
            cluster.sql("COMPACT")


def test_retention_cutoff_is_the_same_on_every_node(cluster):
    now = int(time.time())
    recent, expired = (
        f"m,device_id=d v=1i {now - DAY_S // 2}",
        f"m,device_id=d v=2i {now - 2 * DAY_S}",
    )
    for target in [*nodes_with_role("query"), *nodes_with_role("storage")]:
        db = target.replace("-", "_")
        assert write(cluster, "ingest-3", f"{recent}\n{expired}", db) == 204
        if target.startswith("storage"):
            make_leader(cluster, target)
        cluster.sql(f"ALTER DATABASE {db} SET retention = '1d'", target.replace("storage", "query"))
        for node in nodes_with_role("query"):
            assert cluster.sql("SELECT v FROM m", node, db) == [{"v": 1}], (target, node)
        for node in nodes_with_role("ingest"):
            assert write(cluster, node, recent, db) == 204, (target, node)
            # Ingest nodes receive the retention cutoff slightly later.
            cluster.request_until(
                lambda a: a[0] == 400, node, f"/write?db={db}&precision=s", expired
            )
        cluster.sql("COMPACT")
        assert cluster.sql("SELECT v FROM m", db=db) == [{"v": 1}], target
