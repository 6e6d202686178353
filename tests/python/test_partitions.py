"""A real cluster whose network is cut or bad: the side with most of the replicas goes on, no other side acknowledges anything."""

import itertools
import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from hosted_cluster import NODES, ROLES, hosted, of_role
from network import CUT, Link
from witness import chance, rounds


@pytest.fixture
def cluster(tmp_path):
    with hosted(tmp_path) as one:
        one.start()
        yield one


def lines(numbers):
    return "".join(f"m,device_id=d{n % 20} v={n}i {n}\n" for n in numbers)


def found(cluster, node):
    """All values that a query finds, each once."""
    answer = cluster.until(lambda a: a[0] == 200, node, "/sql?format=json", "SELECT v FROM m ORDER BY v")
    values = [row["v"] for row in json.loads(answer[1])]
    assert len(values) == len(set(values)), "rows are doubled"
    return set(values)


def leaders(cluster, node):
    return [shard["leader"] for shard in cluster.status(node)["shards"]]


def test_only_the_side_with_a_majority_writes_and_nothing_is_lost(cluster):
    kept, tried = set(), set()

    def write(node, numbers):
        """Whether the node acknowledged them."""
        tried.update(numbers)
        answer = cluster.ask(node, "/write?db=default", lines(numbers))
        if answer and answer[0] == 204:
            kept.update(numbers)
            return True
        assert answer is None or answer[0] == 503, answer
        return False

    def write_until_kept(node, numbers):
        cluster.until(lambda _: write(node, numbers), node, "/ping")

    write_until_kept("ingest-1", range(100))
    assert found(cluster, "query-1") == kept

    # A leader is cut off, with a node of each other role beside it.
    lonely = leaders(cluster, "query-2")[0]
    few = [lonely, "ingest-1", "query-1"]
    many = [name for name in NODES if name not in few]
    cluster.partition(many, few)
    write_until_kept("ingest-2", range(100, 200))
    assert found(cluster, "query-2") == kept
    assert lonely not in leaders(cluster, "query-3")
    # Whoever asks in vain waits for a few elections: all at once.
    with ThreadPoolExecutor() as pool:
        written = pool.submit(write, "ingest-1", range(200, 300))
        asked = pool.submit(cluster.ask, "query-1", "/sql?format=json", "SELECT count(*) FROM m")
        # No shard is read for these, and the few have not heard of the new table.
        cluster.until(lambda a: a[0] == 204, "ingest-2", "/write?db=default", "newer,device_id=d v=1i 1")
        lists = [pool.submit(cluster.ask, "query-1", "/sql", "SHOW TABLES"),
                 pool.submit(cluster.ask, "query-1", "/sql", "SHOW COLUMNS FROM newer"),
                 pool.submit(cluster.ask, "ingest-1", "/query?q=SHOW+MEASUREMENTS")]
        write_until_kept("ingest-3", range(300, 400))
        assert not written.result(), "a minority has acknowledged"
        assert asked.result()[0] == 503
        assert [one.result()[0] for one in lists] == [503] * 3
    assert cluster.ask("query-1", "/sql?consistency=stale", "SHOW TABLES")[0] == 200
    assert cluster.ask("ingest-1", "/query?q=SHOW+DATABASES")[0] == 200, "clients connect by it"
    cluster.heal()
    write_until_kept("ingest-1", range(400, 500))
    for node in ["query-1", "query-2"]:
        assert kept <= found(cluster, node) <= tried, node

    # No side has a majority: nobody acknowledges, nobody answers, and afterwards all is as before.
    cluster.partition(*([f"{role}-{number}" for role in ROLES] for number in (1, 2, 3)))
    with ThreadPoolExecutor() as pool:
        asked = pool.submit(cluster.ask, "query-2", "/sql?format=json", "SELECT count(*) FROM m")
        written = [pool.submit(write, f"ingest-{n}", range(400 + 100 * n, 500 + 100 * n)) for n in (1, 2, 3)]
        assert not any(one.result() for one in written), "nobody has a majority"
        assert asked.result()[0] == 503
    cluster.heal()
    for number in (1, 2, 3):
        write_until_kept(f"ingest-{number}", range(700 + 100 * number, 800 + 100 * number))
    for node in ["query-1", "query-2", "query-3"]:
        assert kept <= found(cluster, node) <= tried, node
    assert len(kept) >= 100 * 7


def both_ways(one, others, link=CUT):
    return {pair: link for other in others if other != one for pair in [(one, other), (other, one)]}


def everywhere(link):
    return dict.fromkeys(itertools.permutations(NODES, 2), link)


# By a leader and another storage node: the links that are not whole. With each, a majority is left that everybody reaches.
BEARABLE = {
    "a leader hears nobody": lambda leader, _: {(node, leader): CUT for node in NODES},
    "nobody hears a leader": lambda leader, _: {(leader, node): CUT for node in NODES},
    "a leader is cut off from the storage nodes only": lambda leader, _: both_ways(leader, of_role("storage")),
    "two storage nodes do not hear each other": lambda leader, other: both_ways(leader, [other]),
    "a storage node does not hear a leader": lambda leader, other: {(leader, other): CUT},
    "a leader loses a third of its packets": lambda leader, _: both_ways(leader, NODES, Link(lost=0.3)),
    "a leader is far away": lambda leader, _: both_ways(leader, NODES, Link(delay_s=0.2)),
    "all lose packets": lambda *_: everywhere(Link(lost=0.02)),
    "packets are late, doubled and out of order": lambda *_: everywhere(Link(doubled=0.1, delay_s=0.005, jitter_s=0.02)),
}


def test_writes_and_questions_go_on_in_order_while_the_network_is_bad(cluster):
    rng = chance()
    faults = itertools.cycle(rng.sample(list(BEARABLE), len(BEARABLE)))
    with cluster.witness(rng) as witness:
        for _, fault in zip(rounds(len(BEARABLE)), faults):
            witness.wait()
            leader = rng.choice([node for node in leaders(cluster, "query-1") if node] or of_role("storage"))
            other = rng.choice([node for node in of_role("storage") if node != leader])
            print(f"{fault} ({leader}, {other}): ", end="")
            cluster.network.links = BEARABLE[fault](leader, other)
            print(f"all went on after {witness.wait():.1f} s, five more requests took {witness.wait(5):.1f} s")
            cluster.heal()
        witness.wait()
    assert not cluster.trouble()


def test_no_answer_is_wrong_whatever_the_links_do_and_all_goes_on_once_they_are_whole(cluster):
    rng = chance()
    links = [CUT, CUT, Link(lost=0.3), Link(delay_s=0.3), Link(doubled=0.3, jitter_s=1)]
    with cluster.witness(rng) as witness:
        for _ in rounds(2):
            print(f"all went on after {witness.wait():.1f} s")
            for _ in range(3):
                share = rng.uniform(0.1, 0.5)
                cluster.network.links = {pair: rng.choice(links) for pair in itertools.permutations(NODES, 2) if rng.random() < share}
                # How long the fault lasts: nothing need happen meanwhile that could be waited for.
                witness.ended.wait(rng.uniform(0.2, 3))
            cluster.heal()
        witness.wait()
    assert not cluster.trouble()
