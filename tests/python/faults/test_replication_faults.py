"""A replication delivers every point despite crashes, splits and bad links.

A shard waits for 30 seconds after a restart, an election or a split, so these tests are slow.
"""

import base64
import random
import time

import pytest

from harness import TIMEOUT_S, wait_until
from harness.dev_cluster import DevCluster
from harness.sites import Simulation, Site, points

pytestmark = [pytest.mark.slow, pytest.mark.serial]

# The simulator's rows then span several flushes and compactions.
SMALL_FLUSHES = ["--flush-bytes", "1MiB"]
# A shard saves its cursor at most this often.
CURSOR_INTERVAL_S = 10


def test_every_point_arrives_after_a_cut_link_and_kill_9_of_either_side(sites):
    source, link, target = sites.pair(*SMALL_FLUSHES)
    source.replicate()
    simulation = sites.enter_context(Simulation(source, target))
    simulation.wait_for_rows(target)

    link.cut()
    simulation.wait_for_rows(source)
    source.sql("FLUSH")
    source.wait_for_status(state="retrying", error_class="unreachable")
    link.restore()
    simulation.wait_for_rows(target)

    target.kill()
    simulation.wait_for_rows(source)
    source.sql("COMPACT")
    target.start()
    simulation.wait_for_rows(target)

    source.kill()
    source.start()
    simulation.verify()


def test_every_point_arrives_after_kill_9_of_a_leader_and_a_split(sites, tmp_path):
    target = sites.node("target")
    link = sites.link(target)
    directory = tmp_path / "cluster"
    directory.mkdir()
    (directory / "alluvium.toml").write_text(
        f'remote = ["centre={link.url}"]\n'
        f'remote_token_file = ["centre={sites.token_file("cluster")}"]\n'
        f'flush_bytes = "{SMALL_FLUSHES[1]}"\n'
    )
    cluster = DevCluster(directory, "--ingest", 1, "--query", 2, "--shards", 2)
    sites.callback(cluster.terminate)

    source = Site(cluster.url("query-1"))
    source.sql("CREATE DATABASE fleet", "default")
    source.replicate()
    simulation = sites.enter_context(Simulation(source, target, cluster.url("ingest-1")))
    simulation.wait_for_rows(target)

    leader = cluster.sql("SELECT leader FROM system.shards WHERE shard_id = 0")[0]["leader"]
    cluster.kill_all([leader])
    cluster.wait(
        "other nodes lead all shards",
        lambda: all(s["leader"] not in (None, leader) for s in cluster.status()["shards"]),
    )
    cluster.restart(leader)

    # The child of the split then starts with unsent rows.
    link.cut()
    simulation.wait_for_rows(source)
    cluster.run_cluster_command("split", "1", "--wait")
    link.restore()

    simulation.verify()
    assert not cluster.find_errors()


def test_backlog_crosses_a_link_that_drops_after_every_megabyte(sites):
    source, link, target = sites.pair()
    link.drop_after_bytes = 1_000_000
    # Random text makes the bodies about as large as compressed ones can be.
    generator = random.Random(1)
    for start in range(0, 6_000, 1_000):
        texts = (base64.b64encode(generator.randbytes(750)).decode() for _ in range(1_000))
        lines = (points(1, start + n, fields=f',s="{text}"') for n, text in enumerate(texts))
        source.write("".join(lines))
    source.sql("FLUSH")

    source.replicate()
    source.catch_up(timeout_s=3 * TIMEOUT_S)

    assert link.drops >= 4
    assert target.rows() == source.rows()


def test_twenty_scoped_edges_feed_one_centre(sites):
    centre = sites.node("centre")
    centre.sql("CREATE TABLE car (time TIMESTAMP, device_id TAG, ship TAG, n BIGINT)")
    centre.sql(
        "CREATE TABLE replication_status "
        "(time TIMESTAMP, ship TAG, cluster TAG, replication TAG, caught_up_at TIMESTAMP)"
    )
    edges = {}
    for ship in (f"ship{n:02}" for n in range(20)):
        token = centre.create_token(ship, "append", "--db", "fleet", "--scope", f"ship={ship}")
        edges[ship] = sites.source(centre.url, name=ship, token=token, shards=1)
        edges[ship].replicate()

    # All edges use the same ids and times, so only the scope's tag keeps their rows apart.
    for batch in range(3):
        for number, edge in enumerate(edges.values()):
            edge.write(points(200 + number, age_days=batch))

    for ship, edge in edges.items():
        assert edge.catch_up()["rows_rejected"] == 0
        rows = centre.sql(f"SELECT * FROM car WHERE ship = '{ship}' ORDER BY time, device_id")
        assert rows == [row | {"ship": ship} for row in edge.rows()]

    # An edge sends its status on a timer, so the first one may follow its rows.
    reporting = "SELECT DISTINCT ship FROM replication_status ORDER BY ship"
    expected = [{"ship": ship} for ship in edges]
    wait_until("every edge has sent its status", lambda: centre.sql(reporting) == expected)


def test_restart_in_an_outage_beyond_the_retention_repeats_at_most_one_flush(sites):
    source, link, target = sites.pair()
    flush = 100
    source.replicate()
    for batch in range(5):
        source.write(points(flush, batch * flush, age_days=20))
        source.sql("FLUSH")
    source.catch_up()
    # The last ten seconds may be repeated too, and nothing shows when the cursor has been saved.
    time.sleep(CURSOR_INTERVAL_S + 2)

    link.cut()
    for batch in range(5, 10):
        source.write(points(flush, batch * flush, age_days=20))
        source.sql("FLUSH")
    source.sql("COMPACT")
    # Shortening the retention has the effect of waiting for weeks.
    source.sql("ALTER DATABASE fleet SET retention = '7d' PURGE")
    source.kill()
    source.start()
    source.sql("COMPACT")
    assert source.count() == 0
    link.restore()

    assert source.catch_up()["rows_lost"] == 0
    assert target.count() == 10 * flush
    assert 5 * flush <= source.metric("sent_rows_total") <= 6 * flush
    wait_until("the delivered rows expire", lambda: not source.files(), 2 * TIMEOUT_S)


def test_restored_source_sends_no_old_value_until_a_resend(sites, tmp_path):
    source, link, target = sites.pair()
    link.cut()
    source.write(points(100, fields=",version=1i"))
    source.replicate()
    backups = (tmp_path / "backups").as_uri()
    source.cli("backup", "--to", backups)

    source.write(points(100, fields=",version=2i"))
    link.restore()
    source.catch_up()
    source.kill()

    result = source.run("restore", "--from", backups, "--data-dir", tmp_path / "restored")
    assert result.returncode == 0, result.stderr
    restored = sites.source(link.url, name="restored")
    status = restored.wait_for_status(state="stopped", error_class="source_restored")
    assert "RESEND" in status["error"] and "DROP" in status["error"]
    assert target.rows() != restored.rows()

    restored.sql("ALTER REPLICATION up RESEND FROM '1970-01-01'")
    assert restored.catch_up()["state"] == "running"
    assert target.rows() == restored.rows()


def test_cycle_stops(sites):
    # The link gives the first node an address before it exists.
    link = sites.link(Site(None))
    second = sites.source(link.url, name="second")
    first = sites.source(second.url, name="first")
    link.target_url = first.url

    first.write(points(10))
    first.replicate()
    second.replicate()

    def error_classes():
        return [node.status()["error_class"] for node in (first, second)]

    wait_until("a node finds the cycle", lambda: "cycle" in error_classes(), 3 * TIMEOUT_S)
    assert first.rows() == second.rows()
