"""Erasures hide rows at once, and share one rewrite that starts by their deadline."""

import datetime
import json
import time

import pytest

from harness import wait_until
from harness.server import Server
from lifecycle.test_erase import (
    ERASE,
    ERASED,
    KEPT,
    START_NS,
    find_traces,
    lines,
    rows_per_device,
    write,
)

PENDING = "SELECT id FROM system.erasures WHERE state = 'pending'"
HOURS = 72
QUERIES = [
    "SELECT count(*) FROM {m}",
    "SELECT count(v), min(time), max(time), min(v), max(v) FROM {m}",
    "SELECT device_id, count(*), sum(v) FROM {m} GROUP BY 1 ORDER BY 1",
    "SELECT date_bin('1 day', time), avg(v) FROM {m} GROUP BY 1 ORDER BY 1",
    "SELECT device_id, time, v FROM latest({m}) ORDER BY 1",
    "SELECT device_id, time, readings FROM {m}_daily ORDER BY 1, 2",
    f"SELECT count(*), sum(v) FROM {{m}} WHERE device_id = '{KEPT[0]}'",
    f"SELECT count(*), sum(v) FROM {{m}} WHERE device_id = '{KEPT[9]}'",
    f"SELECT count(*), sum(v) FROM {{m}} WHERE device_id IN ('{ERASED[0]}', '{KEPT[9]}')",
]


@pytest.fixture
def start_with_history(tmp_path):
    """Returns a function that starts a server whose table `m` has three compacted days."""
    servers = []

    def start(*arguments, shards=2):
        servers.append(Server(tmp_path / "data", "--shards", shards, *arguments))
        write(servers[-1], lines("m", range(HOURS)))
        servers[-1].sql("COMPACT")
        return servers[-1]

    yield start
    for server in servers:
        server.kill()


def live_files(server):
    return {row["path"] for row in server.sql("SELECT path FROM system.files")}


def back_up(server, target):
    """Returns the bytes that a backup has copied."""
    result = server.run("backup", "--url", server.url, "--to", target.as_uri())
    assert result.returncode == 0, result.stderr
    newest = "SELECT copied_bytes FROM system.backups ORDER BY started_at DESC LIMIT 1"
    return server.sql(newest)[0]["copied_bytes"]


def test_erasure_rewrites_nothing_until_a_later_one_waits(start_with_history, tmp_path):
    server = start_with_history()
    files = live_files(server)
    assert back_up(server, tmp_path / "backups") > 0
    server.sql(f"SELECT * FROM m WHERE device_id = '{ERASED[0]}'")
    assert server.request("/write", f"m,device_id={ERASED[1]} v=", db="default")[0] == 400

    for device in ERASED:
        server.sql(f"ERASE DEVICE '{device}'")

    assert rows_per_device(server.sql, "m") == dict.fromkeys(KEPT, HOURS)
    wait_until("the line is gone", lambda: not server.sql("SELECT * FROM system.rejected_lines"))
    assert ERASED[0] not in json.dumps(server.sql("SELECT * FROM system.queries"))
    assert back_up(server, tmp_path / "backups") == 0
    server.kill()
    server.start()
    assert rows_per_device(server.sql, "m") == dict.fromkeys(KEPT, HOURS)
    assert live_files(server) == files
    for erasure in server.sql("SELECT * FROM system.erasures"):
        times = [datetime.datetime.fromisoformat(erasure[c]) for c in ("requested_at", "deadline")]
        assert (erasure["state"], times[1] - times[0]) == ("pending", datetime.timedelta(days=7))

    server.sql("CREATE DATABASE other")
    server.sql("ERASE DEVICE 'nobody' WAIT", "other")

    assert server.sql(PENDING) == []
    assert find_traces(server.data_dir) == []
    assert rows_per_device(server.sql, "m") == dict.fromkeys(KEPT, HOURS)


def test_first_deadline_starts_the_rewrite_for_all_pending_erasures(start_with_history):
    server = start_with_history("--erasure-deadline", "4s")
    server.sql(f"ERASE DEVICE '{ERASED[0]}'")
    time.sleep(1.5)
    server.sql(f"ERASE DEVICE '{ERASED[1]}'")

    wait_until("the erasures are complete", lambda: not server.sql(PENDING))
    assert len(server.sql("SELECT DISTINCT completed_at FROM system.erasures")) == 1
    assert find_traces(server.data_dir) == []


def test_queries_with_pending_erasures_equal_those_without_the_devices(start_with_history):
    server = start_with_history()
    erased = [*ERASED, *KEPT[:3]]

    def write_both(text):
        write(server, text)
        kept = [line for line in text.split("\n") if not any(f"={d} " in line for d in erased)]
        write(server, "\n".join(f"expected{line[1:]}" for line in kept))

    def check():
        for query in QUERIES:
            results = [server.sql(query.format(m=table)) for table in ("m", "expected")]
            actual, expected = ([list(row.values()) for row in rows] for rows in results)
            assert actual == expected, query

    write_both(lines("m", range(HOURS)))
    for table in ("m", "expected"):
        server.sql(
            f"CREATE MATERIALIZED VIEW {table}_daily AS SELECT time_bucket('1d', time) AS time, "
            f"device_id, count(*) AS readings FROM {table} GROUP BY 1, 2"
        )
    server.sql("COMPACT")
    # These rows replace some in the files, and are in the memtable during the first erasure.
    write_both(lines("m", range(HOURS - 5, HOURS + 5)))
    for device in erased:
        server.sql(f"ERASE DEVICE '{device}'")
    check()

    # A later reading of an erased device is visible until the device is erased again.
    future_ns = time.time_ns() + 60 * 10**9
    write(server, "\n".join(f"{t},device_id={KEPT[0]} v=7 {future_ns}" for t in ("m", "expected")))
    server.sql("FLUSH")
    server.sql(f"ERASE DEVICE '{KEPT[5]}'")
    check()
    server.sql(f"ERASE DEVICE '{KEPT[0]}'")
    assert KEPT[0] not in rows_per_device(server.sql, "m")

    for table in ("m", "expected"):
        server.sql(f"DELETE FROM {table} WHERE device_id = '{KEPT[9]}' AND time > '2023-11-16'")
    check()
    server.kill()
    server.start()
    check()


@pytest.mark.slow
def test_tiered_files_stay_until_the_rewrite_starts(start_with_history, tmp_path):
    store = tmp_path / "store"
    store.mkdir()
    server = start_with_history("--object-store", store.as_uri())
    server.sql("ALTER DATABASE default SET tier_after = '1d'")
    server.sql("COMPACT")
    local = "SELECT path FROM system.files WHERE tier = 'local'"
    wait_until("all files are tiered", lambda: not server.sql(local))
    files = live_files(server)

    server.sql(ERASE)
    server.sql("FLUSH")
    assert rows_per_device(server.sql, "m") == dict.fromkeys(KEPT, HOURS)
    # Background compaction has had a round by then.
    time.sleep(6)
    assert live_files(server) == files

    server.sql(ERASE + " WAIT")
    assert find_traces(tmp_path) == []


@pytest.mark.slow
def test_script_of_many_erasures_shares_a_rewrite_at_each_threshold(start_with_history):
    server = start_with_history()
    files = live_files(server)
    devices = [*ERASED, *(f"unknown-{n}" for n in range(1_098))]
    for number, device in enumerate(devices, 1):
        server.sql(f"ERASE DEVICE '{device}'")
        if number == 499:
            assert live_files(server) == files

    wait_until("two batches are complete", lambda: len(server.sql(PENDING)) == 100)
    assert len(server.sql("SELECT DISTINCT completed_at FROM system.erasures")) == 3
    assert find_traces(server.data_dir) == []
    assert rows_per_device(server.sql, "m") == dict.fromkeys(KEPT, HOURS)


@pytest.mark.slow
def test_threshold_of_tombstones_in_one_shard_starts_the_pending_erasures(start_with_history):
    server = start_with_history(shards=1)
    times = [START_NS + n for n in range(1, 501)]
    write(server, "\n".join(f"m,device_id={KEPT[0]} v=1 {time_ns}" for time_ns in times))
    server.sql("COMPACT")
    server.sql(ERASE)
    for time_ns in times:
        row = f"device_id = '{KEPT[0]}' AND time = to_timestamp_nanos({time_ns})"
        server.sql(f"DELETE FROM m WHERE {row}")

    wait_until("the erasure is complete", lambda: not server.sql(PENDING))
    assert find_traces(server.data_dir) == []
