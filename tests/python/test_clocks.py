"""A real cluster whose nodes disagree about the time of day by years: the log alone gives the order, and a majority of clocks what expires."""

import json
import time

import pytest

from hosted_cluster import ROLES, hosted, of_role

DAY_S = 86_400
# By the number of a node, of each role.
OFF_S = {1: 400 * DAY_S, 2: -400 * DAY_S, 3: 0}


@pytest.fixture
def cluster(tmp_path):
    with hosted(tmp_path, shards=1) as one:
        for role in ROLES:
            for number, off_s in OFF_S.items():
                one.set_clock(f"{role}-{number}", off_s)
        one.start()
        yield one
        assert not one.trouble()


def write(cluster, node, lines, db="default", key=None):
    """The status of the answer that is not `try again`."""
    headers = {"Idempotency-Key": key} if key else {}
    return cluster.until(lambda a: a[0] != 503, node, f"/write?db={db}&precision=s", lines, 30, headers)[0]


def let_lead(cluster, node):
    cluster.until(lambda a: a[0] == 202, "query-3", "/cluster/v1/move", json.dumps({"shard": 0, "to": node}))
    cluster.status(once=lambda status: status["shards"][0]["leader"] == node)


def test_a_point_without_a_time_gets_that_of_the_node_that_took_it(cluster):
    for number in OFF_S:
        assert write(cluster, f"ingest-{number}", f"m,device_id=d number={number}i") == 204
    rows = cluster.sql("SELECT number, to_unixtime(time) AS at FROM m")
    assert {row["number"]: round((row["at"] - time.time()) / DAY_S) * DAY_S for row in rows} == OFF_S


def test_the_later_write_wins_and_a_repeat_undoes_nothing_whoever_leads(cluster):
    def lines(value):
        return "".join(f"m,device_id=d{device} v={value}i 1\n" for device in range(20))

    # Each clock follows each of the others.
    for value, number in enumerate([1, 2, 3, 1, 3, 2, 1]):
        let_lead(cluster, f"storage-{number}")
        assert write(cluster, f"ingest-{number}", lines(value), key=f"key-{value}") == 204
        for older in range(value):
            assert write(cluster, f"ingest-{number}", lines(older), key=f"key-{older}") == 204
        assert cluster.sql("SELECT v, count(*) AS n FROM m GROUP BY v", f"query-{number}") == [{"v": value, "n": 20}]
        if value % 3 == 2:
            cluster.sql("COMPACT")


def test_what_expires_is_the_same_whichever_node_is_asked(cluster):
    now = int(time.time())
    young, old = f"m,device_id=d v=1i {now - DAY_S // 2}", f"m,device_id=d v=2i {now - 2 * DAY_S}"
    for asked in [*of_role("query"), *of_role("storage")]:
        db = asked.replace("-", "_")
        assert write(cluster, "ingest-3", f"{young}\n{old}", db) == 204
        if asked.startswith("storage"):
            let_lead(cluster, asked)
        cluster.sql(f"ALTER DATABASE {db} SET retention = '1d'", asked.replace("storage", "query"))
        for node in of_role("query"):
            assert cluster.sql("SELECT v FROM m", node, db) == [{"v": 1}], (asked, node)
        for node in of_role("ingest"):
            assert write(cluster, node, young, db) == 204, (asked, node)
            # An ingest node hears of the cutoff a moment later.
            cluster.until(lambda a: a[0] == 400, node, f"/write?db={db}&precision=s", old)
        cluster.sql("COMPACT")
        assert cluster.sql("SELECT v FROM m", db=db) == [{"v": 1}], asked
