"""A materialized view affects nothing else, whatever the names and the values of its table.

`tests/fixtures/0.3/stopped_view.tar.xz` is a directory whose shard release 0.3 stops after each
start. `write_fixture` made it with that release.
"""

import pathlib
import re
import tarfile

import pytest

from harness import ROOT, wait_until
from harness.server import Server

FIXTURE = ROOT / "tests" / "fixtures" / "0.3" / "stopped_view.tar.xz"
DAY_NS = 86_400 * 10**9
START_NS = 20_454 * DAY_NS
MAX_POINTS = 131_072


def write(server, lines, db="default"):
    status, _, body = server.request("/write", lines, db=db)
    assert status == 204, body


def values(server, sql):
    return [tuple(row.values()) for row in server.sql(sql)]


def create_daily(server, name, aggregate, table="watch"):
    query = f"SELECT time_bucket('1d', time) AS time, device_id, {aggregate} AS a FROM {table}"
    server.sql(f"CREATE MATERIALIZED VIEW {name} AS {query} GROUP BY 1, 2")


def view_errors(server):
    return dict(values(server, "SELECT name, error FROM system.materialized_views"))


def has_files(server, view):
    return bool(server.sql(f"SELECT path FROM system.files WHERE \"table\" = '{view}'"))


def write_tag_named_like_a_state(server):
    write(server, f"watch,device_id=w1 pulse=60 {START_NS}")
    create_daily(server, "daily", "max(pulse)")
    write(server, f"watch,device_id=w1,count(*)=y,max(pulse)=z pulse=90 {START_NS + 1}")


def assert_is_healthy(server):
    server.sql("COMPACT")
    write(server, "phone,device_id=p1 battery=1", db="other")
    assert values(server, "SELECT device_id, a FROM daily") == [("w1", 90)]
    by_tag = 'SELECT "count(*)", max(pulse) AS a FROM watch GROUP BY 1 ORDER BY a'
    assert values(server, by_tag) == [(None, 60), ("y", 90)]
    assert view_errors(server) == {"daily": None}
    assert "panicked" not in "".join(server.output)


def write_fixture(directory):
    server = Server(directory / "data", "--shards", 1)
    write_tag_named_like_a_state(server)
    assert server.request("/sql", "COMPACT", db="default")[0] >= 500
    server.kill()
    with tarfile.open(FIXTURE, "w:xz") as archive:
        archive.add(directory / "data", "data")


def test_tag_may_have_the_name_of_a_state(server):
    write_tag_named_like_a_state(server)
    assert_is_healthy(server)


def test_directory_whose_shard_a_view_has_stopped_recovers(tmp_path):
    with tarfile.open(FIXTURE) as archive:
        archive.extractall(tmp_path, filter="data")
    server = Server(tmp_path / "data", "--shards", 1)
    try:
        assert_is_healthy(server)
    finally:
        server.kill()


def test_failing_refresh_affects_only_its_view(server):
    write(server, f"watch,device_id=w1 pulse=60 {START_NS}")
    server.sql("FLUSH")
    [table_dir] = server.data_dir.glob("shards/*/data/parquet/default/watch")
    obstacle = table_dir.with_name("broken")
    obstacle.touch()
    create_daily(server, "broken", "max(pulse)")
    create_daily(server, "intact", "min(pulse)")
    write(server, f"watch,device_id=w1 pulse=90 {START_NS + 1}")

    server.sql("COMPACT")
    errors = view_errors(server)
    assert errors["intact"] is None and str(obstacle) in errors["broken"], errors
    assert has_files(server, "intact") and not has_files(server, "broken")
    assert len(server.sql("SELECT path FROM system.files WHERE \"table\" = 'watch'")) == 1
    assert values(server, "SELECT a FROM broken") == [(90,)]
    status = server.run("cluster", "status", "--url", server.url)
    assert status.returncode == 1 and "view 'broken' of database 'default'" in status.stderr

    obstacle.unlink()
    server.sql("COMPACT")
    assert view_errors(server) == {"broken": None, "intact": None} and has_files(server, "broken")


def insert(server, device, value, count, day=0):
    """Inserts rows a millisecond apart, whose `value` is an expression of their number `n`."""
    server.sql("CREATE TABLE IF NOT EXISTS meter (time TIMESTAMP, device_id TAG, v DOUBLE)")
    for first in range(0, count, 500_000):
        time = f"to_timestamp_nanos({START_NS + day * DAY_NS} + n * 1000000)"
        numbers = f"range({first}, {min(count, first + 500_000)}) AS numbers(n)"
        server.sql(f"INSERT INTO meter SELECT {time}, '{device}', {value} FROM {numbers}")


def test_counter_beyond_the_limit_is_null_only_in_its_bucket(server):
    insert(server, "calm", "n % 2", 100)
    insert(server, "beyond", "n % 2", MAX_POINTS + 2, day=1)
    insert(server, "beyond", "0", 1)
    insert(server, "beyond", "1 + n", 6, day=2)
    increase = "increase(v, time, 'strict')"
    create_daily(server, "daily", increase, "meter")
    write(server, f"meter,device_id=beyond v=0 {START_NS + DAY_NS + 5 * 10**5}")

    for statement in ["SELECT 1", "COMPACT"]:
        server.sql(statement)
        stored = values(server, "SELECT a FROM daily ORDER BY device_id, time")
        assert stored == [(0,), (None,), (5,), (50,)]
        total = values(server, f"SELECT {increase} FROM meter WHERE device_id = 'beyond'")
        assert total == [(MAX_POINTS / 2 + 1 + 5,)]
    assert view_errors(server) == {"daily": None}


def test_incomplete_state_is_stored_only_after_the_upgrade(tmp_path):
    # A node of the earlier version could not read it.
    server = Server(tmp_path / "data", "--shards", 1, "--max-cluster-version", 14)
    try:
        insert(server, "beyond", "n % 2", MAX_POINTS + 1)
        create_daily(server, "daily", "increase(v, time)", "meter")
        server.sql("COMPACT")
        assert "cluster version 15" in view_errors(server)["daily"]
        assert not has_files(server, "daily")

        server.stop()
        del server.command[-2:]
        server.start()
        wait_until("it is stored", lambda: server.sql("COMPACT") and has_files(server, "daily"))
        assert values(server, "SELECT a FROM daily") == [(None,)]
    finally:
        server.kill()


@pytest.mark.slow
def test_percentiles_beyond_the_limit_are_null_only_in_their_bucket(server):
    insert(server, "calm", "n", 101)
    insert(server, "wild", "power(1.0002, n)", 600_001)
    create_daily(server, "daily", "approx_percentile(v, 0.5, 5)", "meter")
    server.sql("COMPACT")

    assert values(server, "SELECT a FROM daily ORDER BY device_id") == [(50,), (None,)]
    medians = "SELECT approx_percentile(v, 0.5, 5) FROM meter GROUP BY device_id ORDER BY 1"
    assert values(server, medians) == [(50,), (pytest.approx(1.0002**300_000, rel=1e-4),)]


@pytest.mark.slow
def test_alternating_counter_leaves_a_small_node_within_its_memory(tmp_path):
    # The limit under test.
    server = Server(tmp_path / "data", "--memory-bytes", "256MiB")
    try:
        insert(server, "calm", "n", 11)
        create_daily(server, "daily", "increase(v, time)", "meter")
        for first in range(0, 6_000_000, 50_000):
            rows = range(first, first + 50_000)
            write(server, "".join(f"meter,device_id=wild v={n % 2} {START_NS + n}\n" for n in rows))
        for statement in ["SELECT 1", "COMPACT"]:
            server.sql(statement)
            assert values(server, "SELECT a FROM daily ORDER BY device_id") == [(10,), (None,)]

        status = pathlib.Path(f"/proc/{server.process.pid}/status").read_text()
        peak, mapped = (int(re.search(rf"{f}:\s+(\d+)", status)[1]) for f in ["VmHWM", "RssFile"])
        assert peak - mapped <= 256 * 1024
    finally:
        server.kill()
