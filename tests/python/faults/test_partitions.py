"""Tests of a real cluster with a partitioned or degraded network.

The side with a quorum of replicas stays available, and no other side acknowledges any write.
"""

import itertools
import json
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.history_checker import rounds, seeded_rng
from harness.netns_cluster import NODES, ROLES, create_cluster, nodes_with_role
from harness.network import CUT, Link

pytestmark = [pytest.mark.slow, pytest.mark.serial]


@pytest.fixture
def cluster(tmp_path):
    with create_cluster(tmp_path) as cluster:
        cluster.start()
        yield cluster


def lines(numbers):
    return "".join(f"m,device_id=d{n % 20} v={n}i {n}\n" for n in numbers)


def read_values(cluster, node):
    """Returns all values that a query on `node` finds, and checks that none is duplicated."""
    response = cluster.request_until(
        lambda a: a[0] == 200, node, "/sql?format=json", "SELECT v FROM m ORDER BY v"
    )
    values = [row["v"] for row in json.loads(response[1])]
    assert len(values) == len(set(values)), "duplicate rows"
    return set(values)


def leaders(cluster, node):
    return [shard["leader"] for shard in cluster.status(node)["shards"]]


def test_only_the_side_with_a_quorum_accepts_writes_and_nothing_is_lost(cluster):
    acknowledged, attempted = set(), set()

    def write(node, numbers):
        """Writes `numbers` and returns whether the node acknowledged them."""
        attempted.update(numbers)
        response = cluster.request(node, "/write?db=default", lines(numbers))
        if response and response[0] == 204:
            acknowledged.update(numbers)
            return True
        assert response is None or response[0] == 503, response
        return False

    def write_until_acknowledged(node, numbers):
        cluster.request_until(lambda _: write(node, numbers), node, "/ping")

    write_until_acknowledged("ingest-1", range(100))
    assert read_values(cluster, "query-1") == acknowledged

    # Isolate a leader together with one ingest node and one query node.
    isolated = leaders(cluster, "query-2")[0]
    minority = [isolated, "ingest-1", "query-1"]
    majority = [name for name in NODES if name not in minority]
    cluster.partition(majority, minority)
    write_until_acknowledged("ingest-2", range(100, 200))
    assert read_values(cluster, "query-2") == acknowledged
    assert isolated not in leaders(cluster, "query-3")
    # Each failing request waits for several elections, so send them concurrently.
    with ThreadPoolExecutor() as pool:
        written = pool.submit(write, "ingest-1", range(200, 300))
        queried = pool.submit(
            cluster.request, "query-1", "/sql?format=json", "SELECT count(*) FROM m"
        )
        # These statements read no shard, and the minority does not know about the new table.
        cluster.request_until(
            lambda a: a[0] == 204, "ingest-2", "/write?db=default", "newer,device_id=d v=1i 1"
        )
        listings = [
            pool.submit(cluster.request, "query-1", "/sql", "SHOW TABLES"),
            pool.submit(cluster.request, "query-1", "/sql", "SHOW COLUMNS FROM newer"),
            pool.submit(cluster.request, "ingest-1", "/query?q=SHOW+MEASUREMENTS"),
        ]
        write_until_acknowledged("ingest-3", range(300, 400))
        assert not written.result(), "the minority acknowledged a write"
        assert queried.result()[0] == 503
        assert [future.result()[0] for future in listings] == [503] * 3
    assert cluster.request("query-1", "/sql?consistency=stale", "SHOW TABLES")[0] == 200
    assert cluster.request("ingest-1", "/query?q=SHOW+DATABASES")[0] == 200, (
        "clients need this statement to connect"
    )
    cluster.heal()
    write_until_acknowledged("ingest-1", range(400, 500))
    for node in ["query-1", "query-2"]:
        assert acknowledged <= read_values(cluster, node) <= attempted, node

    # No side has a quorum: all writes and queries fail, and the cluster recovers after healing.
    cluster.partition(*([f"{role}-{number}" for role in ROLES] for number in (1, 2, 3)))
    with ThreadPoolExecutor() as pool:
        queried = pool.submit(
            cluster.request, "query-2", "/sql?format=json", "SELECT count(*) FROM m"
        )
        written = [
            pool.submit(write, f"ingest-{n}", range(400 + 100 * n, 500 + 100 * n))
            for n in (1, 2, 3)
        ]
        assert not any(future.result() for future in written), (
            "a write was acknowledged without a quorum"
        )
        assert queried.result()[0] == 503
    cluster.heal()
    for number in (1, 2, 3):
        write_until_acknowledged(f"ingest-{number}", range(700 + 100 * number, 800 + 100 * number))
    for node in ["query-1", "query-2", "query-3"]:
        assert acknowledged <= read_values(cluster, node) <= attempted, node
    assert len(acknowledged) >= 100 * 7


def bidirectional(node, others, link=CUT):
    return {
        pair: link for other in others if other != node for pair in [(node, other), (other, node)]
    }


def all_links(link):
    return dict.fromkeys(itertools.permutations(NODES, 2), link)


# Each function maps a leader and another storage node to the faulty links. Every fault leaves a
# quorum that all nodes can reach.
TOLERATED_FAULTS = {
    "a leader receives no packets": lambda leader, _: {(node, leader): CUT for node in NODES},
    "all packets from a leader are dropped": lambda leader, _: {
        (leader, node): CUT for node in NODES
    },
    "a leader is cut off from the storage nodes only": lambda leader, _: bidirectional(
        leader, nodes_with_role("storage")
    ),
    "two storage nodes cannot reach each other": lambda leader, other: bidirectional(
        leader, [other]
    ),
    "a storage node receives no packets from a leader": lambda leader, other: {
        (leader, other): CUT
    },
    "a leader loses a third of its packets": lambda leader, _: bidirectional(
        leader, NODES, Link(loss_rate=0.3)
    ),
    "a leader has high latency": lambda leader, _: bidirectional(leader, NODES, Link(delay_s=0.2)),
    "all links lose packets": lambda *_: all_links(Link(loss_rate=0.02)),
    "packets are delayed, duplicated and reordered": lambda *_: all_links(
        Link(duplicate_rate=0.1, delay_s=0.005, jitter_s=0.02)
    ),
}


def test_writes_and_queries_stay_available_and_linearizable_on_a_degraded_network(cluster):
    rng = seeded_rng()
    faults = itertools.cycle(rng.sample(list(TOLERATED_FAULTS), len(TOLERATED_FAULTS)))
    with cluster.create_checker(rng) as checker:
        for _, fault in zip(rounds(len(TOLERATED_FAULTS)), faults, strict=False):
            checker.wait()
            leader = rng.choice(
                [node for node in leaders(cluster, "query-1") if node] or nodes_with_role("storage")
            )
            other = rng.choice([node for node in nodes_with_role("storage") if node != leader])
            print(f"{fault} ({leader}, {other}): ", end="")
            cluster.network.links = TOLERATED_FAULTS[fault](leader, other)
            print(
                f"all clients resumed after {checker.wait():.1f} s, "
                f"five more requests took {checker.wait(5):.1f} s"
            )
            cluster.heal()
        checker.wait()
    assert not cluster.find_errors()


def slow_storage_links(_):
    return dict.fromkeys(itertools.permutations(nodes_with_role("storage"), 2), Link(delay_s=0.1))


def slow_leader_links(leader):
    return bidirectional(leader, nodes_with_role("storage"), Link(delay_s=0.2))


@pytest.mark.parametrize("slow_links", [slow_storage_links, slow_leader_links])
def test_idle_shards_accept_writes_despite_slow_round_trips(cluster, slow_links):
    def write_until_acknowledged(numbers, **timeout):
        request = ("ingest-1", "/write?db=default", lines(numbers))
        cluster.request_until(lambda response: response[0] == 204, *request, **timeout)

    write_until_acknowledged(range(100))
    cluster.network.links = slow_links(leaders(cluster, "query-1")[0])
    # Let the shards become idle.
    time.sleep(5)
    write_until_acknowledged(range(100, 200), timeout_s=20)
    cluster.heal()
    assert read_values(cluster, "query-1") == set(range(200))


def test_schema_changes_and_failover_work_at_a_round_trip_time_of_250_ms(cluster):
    cluster.network.links = all_links(Link(delay_s=0.125))
    for number, node in enumerate(cluster.nodes_with_role("query")):
        create = f"CREATE TABLE t{number} (time timestamp, device_id text, v double)"
        assert cluster.request(node, "/sql", create)[0] == 200
    assert cluster.request("ingest-1", "/write?db=default", lines(range(100)))[0] == 204

    cluster.kill(leaders(cluster, "query-1")[0])
    assert cluster.request("ingest-2", "/write?db=default", lines(range(100, 200)))[0] == 204
    assert read_values(cluster, "query-2") == set(range(200))


def test_results_stay_correct_under_random_link_faults_and_clients_resume_after_healing(cluster):
    rng = seeded_rng()
    links = [CUT, CUT, Link(loss_rate=0.3), Link(delay_s=0.3), Link(duplicate_rate=0.3, jitter_s=1)]
    with cluster.create_checker(rng) as checker:
        for _ in rounds(2):
            print(f"all clients resumed after {checker.wait():.1f} s")
            for _ in range(3):
                fraction = rng.uniform(0.1, 0.5)
                cluster.network.links = {
                    pair: rng.choice(links)
                    for pair in itertools.permutations(NODES, 2)
                    if rng.random() < fraction
                }
                # Duration of the fault. There is no condition to wait for instead.
                checker.stopped.wait(rng.uniform(0.2, 3))
            cluster.heal()
        checker.wait()
    assert not cluster.find_errors()
