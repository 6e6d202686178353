"""`ALTER MATERIALIZED VIEW … LOAD FROM` computes frozen buckets from another table.

The oracle is the view's query on a table without retention. Floats are multiples of 0.25, so that
their sums do not depend on the order of addition.
"""

import contextlib
import json
import os
import random
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import TIMEOUT_S, wait_until
from harness.server import Server
from harness.tail import Tail
from harness.view_nodes import Cluster, Node, assert_same, delete, instant, values

HOUR, DAY = 3600, 86_400
TODAY = int(time.time()) // DAY * DAY
OLD, RECENT = TODAY - 50 * DAY, TODAY - 2 * DAY


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with contextlib.closing(Node(tmp_path_factory.mktemp("loads"))) as node:
        yield node


def create_history(db, table, lines, bucket="'1d', time", options="", purge="PURGE"):
    """Creates `table` with 30 days of retention, and the view `{table}_v`."""
    db.write("\n".join(f"{table},{line}" for line in [f"device_id=z v=0,w=0 {RECENT}", *lines]))
    db.sql(
        f"CREATE MATERIALIZED VIEW {table}_v {options} AS SELECT time_bucket({bucket}) AS time, "
        f"device_id, count(*) AS n, sum(v) AS v, max(w) AS w FROM {table} GROUP BY 1, 2"
    )
    db.sql(f"ALTER TABLE {table} SET retention = '30d' {purge}")


def write_archive(db, table, lines):
    db.write("\n".join(f"{table}_a,{line}" for line in lines))


def statement(table, suffix=""):
    return f"ALTER MATERIALIZED VIEW {table}_v LOAD FROM {table}_a {suffix}"


def read(db, table):
    """Returns the rows of the view without their times, apart from the live bucket."""
    return values(
        db, f"SELECT device_id, n, v, w FROM {table}_v WHERE device_id <> 'z' ORDER BY 1, time"
    )


def test_load_fills_frozen_buckets_and_counts_the_other_rows(node):
    create_history(node, "oven", [f"device_id=a v=1,w=1 {OLD}"], options="WITH (retention = '1y')")
    times = [OLD, OLD + HOUR, OLD - DAY, RECENT, RECENT + 1, TODAY - 800 * DAY]
    # Integers stand for floats, and other fields are ignored.
    write_archive(node, "oven", [f"device_id=b other=1,w=3i,v=2i {t}" for t in times])

    assert node.sql(statement("oven")) == [
        {
            "result": "loaded 3 rows into materialized view oven_v; skipped 2 rows in buckets that "
            "are not frozen, and 1 row before the view's retention"
        }
    ]
    expected = [("a", 1, 1, 1), ("b", 1, 2, 3), ("b", 2, 4, 3)]
    assert read(node, "oven") == expected
    assert values(node, "SELECT count(*) FROM oven") == [(1,)]

    node.sql("DROP TABLE oven_a PURGE")
    for action in (lambda: node.disturb(None), lambda: node.sql("COMPACT")) * 2:
        action()
        assert read(node, "oven") == expected


def test_existing_bucket_needs_replace_which_asks_first(node):
    create_history(node, "kiln", [f"device_id={d} v=1,w=9 {OLD}" for d in "ab"])
    write_archive(node, "kiln", [f"device_id=a v=5 {OLD + 1}", f"device_id=c v=7,w=1 {OLD}"])
    before = read(node, "kiln")

    error = node.error(statement("kiln"))
    assert "device_id=a" in error and instant(OLD).strip("'") in error and "REPLACE" in error
    replace = statement("kiln", "REPLACE")
    status, headers, _ = node.server.request("/sql", replace, irreversible="preview")
    assert (status, headers["alluvium-irreversible"]) == (
        204,
        "REPLACE overwrites frozen buckets of kiln_v with those of 2 rows of kiln_a. "
        "This cannot be undone.",
    )
    assert read(node, "kiln") == before

    # The maximum that the archive lacks is gone, in memory, in two files and in one.
    node.sql(replace)
    for action in ("SELECT 1", "FLUSH", "COMPACT", replace):
        node.sql(action)
        assert read(node, "kiln") == [("a", 1, 5, None), ("b", 1, 1, 9), ("c", 1, 7, 1)], action


def test_only_one_of_concurrent_loads_adds_a_bucket(node):
    create_history(node, "hob", [])
    node.write("\n".join(f"hob_{n},device_id=a v={n},w=1 {OLD}" for n in range(4)))

    def load(n):
        sql = f"ALTER MATERIALIZED VIEW hob_v LOAD FROM hob_{n}"
        return node.server.request("/sql", sql, db="default")[0]

    with ThreadPoolExecutor(4) as pool:
        statuses = list(pool.map(load, range(4)))
    assert sorted(statuses) == [200, 400, 400, 400]
    assert read(node, "hob") == [("a", 1, statuses.index(200), 1)]


def test_bucket_of_several_stored_ones_is_replaced_as_a_whole(node):
    lines = [f"device_id=a v=1,w=9 {OLD + hour * HOUR}" for hour in (3, 9, 27)]
    create_history(node, "lathe", lines, bucket="'1d', time, 'Europe/Berlin'")
    write_archive(node, "lathe", [f"device_id=a v=5,w=2 {OLD + 15 * HOUR}"])

    assert "already has" in node.error(statement("lathe"))
    node.sql(statement("lathe", "REPLACE"))
    for action in ("SELECT 1", "COMPACT"):
        node.sql(action)
        assert read(node, "lathe") == [("a", 1, 5, 2), ("a", 1, 1, 9)]

    assert delete(node, f"lathe_v WHERE time < {instant(OLD + HOUR)}") == 1
    node.sql(statement("lathe"))
    assert read(node, "lathe") == [("a", 1, 5, 2), ("a", 1, 1, 9)]


def test_bucket_that_contains_the_cutoff_stays(node):
    cutoff = int(time.time()) - 30 * DAY
    create_history(node, "mill", [], bucket="'1000d', time")
    start = cutoff // (1000 * DAY) * 1000 * DAY
    write_archive(node, "mill", [f"device_id=a v=1,w=1 {t}" for t in (start - 1, start)])
    assert "loaded 1 row into materialized view mill_v; skipped 1 row in" in str(
        node.sql(statement("mill"))
    )
    assert read(node, "mill") == [("a", 1, 1, 1)]


def test_series_without_the_routing_tag_are_found_in_their_own_shard(node):
    node.sql("CREATE TABLE pump (time TIMESTAMP, x TAG, y TAG, v DOUBLE)")
    node.sql("CREATE TABLE pump_a (time TIMESTAMP, y TAG, x TAG, v DOUBLE)")
    node.write("\n".join(f"pump,x=x{n},y=y{n} v=1 {OLD}" for n in range(20)))
    node.sql(
        "CREATE MATERIALIZED VIEW pump_v AS SELECT time_bucket('1d', time, 'Europe/Berlin') AS "
        "time, x, y, sum(v) AS v FROM pump GROUP BY 1, 2, 3"
    )
    node.sql("ALTER TABLE pump SET retention = '30d' PURGE")
    write_archive(node, "pump", [f"x=x{n},y=y{n} v={n} {OLD + 5 * HOUR}" for n in range(20)])

    assert "already has" in node.error(statement("pump"))
    node.sql(statement("pump", "REPLACE"))
    expected = [(f"x{n}", f"y{n}", n) for n in range(20)]
    assert values(node, "SELECT x, y, v FROM pump_v ORDER BY v") == expected


def test_unfit_archives_are_rejected_with_the_reason(node):
    create_history(node, "tank", [])
    node.write(
        f"more_tags,device_id=a,site=x v=1,w=1 {OLD}\n"
        f"no_field,device_id=a v=1 {OLD}\n"
        f'text_field,device_id=a v=1,w="x" {OLD}'
    )
    node.sql("CREATE ATTRIBUTE TABLE tank_owners (device_id TAG, v DOUBLE, w DOUBLE)")
    for rest, reason in {
        "tank_v LOAD FROM more_tags": "needs exactly those of 'tank': (device_id)",
        "tank_v LOAD FROM no_field": "lacks the field 'w'",
        "tank_v LOAD FROM text_field REPLACE": "is TEXT, but the view needs DOUBLE",
        "tank_v LOAD FROM tank": "other than that of the view",
        "tank_v LOAD FROM tank_owners": "a table with a time",
        "tank_v LOAD FROM tank_v": "is a view",
        "tank_v LOAD FROM elsewhere.no_field": "not in database default",
        "tank_v LOAD FROM missing": "missing",
        "tank_v LOAD no_field": "FROM",
        "tank LOAD FROM no_field": "not a materialized view",
    }.items():
        assert reason in node.error(f"ALTER MATERIALIZED VIEW {rest}"), rest
    absent = "ALTER MATERIALIZED VIEW IF EXISTS missing LOAD FROM tank"
    assert "does not exist" in str(node.sql(absent))


def test_error_for_an_expired_row_names_the_statement(node):
    create_history(node, "vent", [])
    line = f"vent,device_id=a v=1 {OLD}"
    status, _, body = node.server.request("/write", line, db="default", precision="s")
    assert status == 400 and b"ALTER MATERIALIZED VIEW vent_v LOAD FROM" in body


def test_subscription_to_all_tables_receives_no_states(node):
    create_history(node, "fan", [])
    write_archive(node, "fan", [f"device_id=a v=1,w=1 {OLD}"])
    with Tail(node.server.url, db="default", table="*") as tail:
        node.sql(statement("fan"))
        node.write(f"fan,device_id=a v=2 {RECENT}")
        wait_until("a row has arrived", lambda: tail.rows)
        assert [event["table"] for event in tail.rows] == ["fan"]


def test_undone_retention_computes_loaded_buckets_from_the_table_again(node):
    create_history(node, "well", [f"device_id=a v=1,w=1 {OLD}"], purge="")
    write_archive(node, "well", [f"device_id={d} v=5,w=5 {OLD}" for d in "ab"])
    [result] = node.sql(statement("well", "REPLACE"))
    assert "can still be undone" in result["notice"]

    node.sql("ALTER TABLE well SET retention = none")
    for action in ("SELECT 1", "FLUSH", "COMPACT"):
        node.sql(action)
        assert read(node, "well") == [("a", 1, 1, 1)], action
        assert values(node, "SELECT sum(v) FROM well") == [(1,)], action


def test_notice_names_a_column_that_was_added_later(node):
    create_history(node, "drum", [])
    node.sql(
        "CREATE OR REPLACE MATERIALIZED VIEW drum_v AS SELECT time_bucket('1d', time) AS time, "
        "device_id, count(*) AS n, sum(v) AS v, max(w) AS w, min(w) AS low FROM drum GROUP BY 1, 2"
    )
    write_archive(node, "drum", [f"device_id=a v=1,w=1 {OLD}"])
    [result] = node.sql(statement("drum"))
    assert "column low was added later" in result["notice"]


def test_no_step_leads_from_a_loaded_bucket_into_a_column_that_was_added_later(node):
    create_history(node, "coil", [f"device_id=z v=3,w=0 {RECENT + HOUR}"])
    node.sql(
        "CREATE OR REPLACE MATERIALIZED VIEW coil_v AS SELECT time_bucket('1d', time) AS time, "
        "device_id, count(*) AS n, sum(v) AS v, max(w) AS w, delta(v, time) AS rise "
        "FROM coil GROUP BY 1, 2"
    )
    write_archive(node, "coil", [f"device_id=z v=100,w=1 {OLD}"])
    node.sql(statement("coil"))
    assert values(node, "SELECT v, rise FROM coil_v ORDER BY time") == [(100, None), (3, 3)]


def test_erasure_reaches_loaded_buckets_and_a_backup_has_the_others(tmp_path):
    with contextlib.closing(Node(tmp_path / "data")) as node:
        create_history(node, "m", [])
        devices = ["erased-flushed", "erased-unflushed", "kept"]
        for device, action in zip(devices, ["FLUSH", "SELECT 1", "SELECT 1"], strict=True):
            write_archive(node, "m", [f"device_id={device} v=1,w=1 {OLD}"])
            node.sql(statement("m", "REPLACE"))
            node.sql(action)
        node.sql("ERASE DEVICE 'erased-flushed', 'erased-unflushed' WAIT")
        node.sql(statement("m", "REPLACE"))
        assert read(node, "m") == [("kept", 1, 1, 1)]

        target = (tmp_path / "backup").as_uri()
        for command in (
            ("backup", "--url", node.server.url, "--to", target),
            ("restore", "--from", target, "--data-dir", tmp_path / "restored"),
        ):
            result = node.server.run(*command)
            assert result.returncode == 0, result.stderr

    restored = Server(tmp_path / "restored")
    try:
        assert read(restored, "m") == [("kept", 1, 1, 1)]
    finally:
        restored.kill()


QUERY = """SELECT time_bucket('1d', time, 'Asia/Kolkata') AS time, device_id, site, count(*) AS n,
    sum(v) AS v, max(w) AS w, last(s, time) AS s, stddev_pop(v) AS spread,
    approx_distinct(s) AS texts, count(v) FILTER (WHERE v > 0) AS positive, avg(v * 2) AS doubled
    FROM {} GROUP BY 1, 2, 3"""
# Midnight in Kolkata.
LOCAL_OLD = OLD - 5 * HOUR - 1800


def random_points(rng, count):
    """Returns the fields of some series and times. Few of those occur, so that buckets meet."""
    points = {}
    for _ in range(count):
        series = f"device_id=d{rng.randrange(8)},site={rng.choice('ab')}"
        moment = LOCAL_OLD - rng.randrange(12) * DAY + rng.choice([0, 7, 23]) * HOUR
        fields = [f"v={rng.randrange(-40, 40) / 4}", f"w={rng.randrange(9)}i", f's="{moment % 7}"']
        points[series, moment] = ",".join(rng.sample(fields, rng.randint(1, 3)))
    return points


def load_at_random(db, steps, disturbances):
    seed = int(os.environ.get("SEED", random.randrange(2**32)))
    print(f"SEED={seed}")
    rng = random.Random(seed)

    def create(table, points):
        db.sql(f"DROP TABLE IF EXISTS {table} PURGE")
        columns = "time TIMESTAMP, device_id TAG, site TAG, v DOUBLE, w BIGINT, s TEXT"
        db.sql(f"CREATE TABLE {table} ({columns})")
        db.write("\n".join(f"{table},{s} {fields} {t}" for (s, t), fields in points.items()))

    def bucket_of(key):
        return key[0], (key[1] - LOCAL_OLD) // DAY

    history = random_points(rng, 150)
    create("m", history)
    db.sql(f"CREATE MATERIALIZED VIEW m_v AS {QUERY.format('m')}")
    db.sql("ALTER TABLE m SET retention = '30d' PURGE")
    create("twin", history)

    actions = ["load", "load", "FLUSH", "load", "COMPACT"] * (steps // 5)
    actions += ["disturb"] * disturbances
    rng.shuffle(actions)
    for action in actions:
        print(action)
        if action == "load":
            archive = random_points(rng, rng.choice([1, 10, 100]))
            create("m_a", archive)
            loaded = set(map(bucket_of, archive))
            kept = {key: fields for key, fields in history.items() if bucket_of(key) not in loaded}
            db.sql(statement("m", "REPLACE" * (len(kept) < len(history))))
            history = kept | archive
            create("twin", history)
        elif action == "disturb":
            db.disturb(rng)
        else:
            db.sql(action)
        assert_same(values(db, "SELECT * FROM m_v"), values(db, QUERY.format("twin")), action)


def test_view_equals_its_query_on_the_loaded_rows(node):
    load_at_random(node, steps=5, disturbances=1)


@pytest.mark.slow
def test_view_equals_its_query_on_the_loaded_rows_across_crashes(tmp_path):
    with contextlib.closing(Node(tmp_path / "data")) as node:
        load_at_random(node, steps=40, disturbances=8)


@pytest.mark.slow
@pytest.mark.serial
def test_view_equals_its_query_on_the_loaded_rows_across_splits_and_leader_changes(tmp_path):
    with contextlib.closing(Cluster(tmp_path / "cluster")) as cluster:
        load_at_random(cluster, steps=15, disturbances=5)


@pytest.mark.slow
@pytest.mark.serial
def test_load_survives_a_split_a_lost_node_and_an_erasure_while_it_runs(tmp_path):
    devices, days = 1_000, 200
    with contextlib.closing(Cluster(tmp_path / "cluster")) as db:
        create_history(db, "m", [])
        for first in range(0, days, 20):
            times = [OLD - day * DAY for day in range(first, first + 20)]
            lines = [f"device_id=d{n} v=1,w=1 {t}" for n in range(devices) for t in times]
            write_archive(db, "m", lines)
        db.sql("COMPACT")

        with ThreadPoolExecutor() as pool:
            # The statement is repeated after an error, which `REPLACE` makes safe.
            load = pool.submit(db.sql, statement("m", "REPLACE"))
            erasure = pool.submit(db.sql, "ERASE DEVICE 'd7'")
            db.cluster.run_cluster_command("split", "0")
            db.cluster.kill("storage-1")
            print(json.dumps([load.result(2 * TIMEOUT_S), erasure.result(2 * TIMEOUT_S)]))
        db.cluster.restart("storage-1")
        # The restarted replica is now needed for a quorum.
        db.cluster.kill("storage-2")

        totals = "SELECT count(*), sum(n), count(DISTINCT device_id) FROM m_v WHERE v > 0"
        buckets = (devices - 1) * days
        assert values(db, totals) == [(buckets, buckets, devices - 1)]
