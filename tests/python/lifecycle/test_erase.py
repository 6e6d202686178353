"""`ERASE DEVICE`: afterwards the id is in no file, raw or decoded.

The files are searched by this module and decoded by pyarrow, not by the server. Each test first
checks that the search finds the id.
"""

import json
import os
import pathlib
import random
import time

import psycopg
import pyarrow
import pyarrow.parquet
import pytest

from harness import wait_until
from harness.dev_cluster import DevCluster
from harness.server import Server

# These sort first and last, so they become the key bounds of files in manifests and edits.
ERASED = ["a-watch-7f3c91", "z-phone-04be52"]
ERASE = "ERASE DEVICE " + ", ".join(f"'{device}'" for device in ERASED)
KEPT = [f"m-kept-{n}" for n in range(20)]
HOUR_NS = 3_600 * 10**9
START_NS = 1_700_000_000 * 10**9


def lines(table, hours):
    """Returns one point per device and hour."""
    return "\n".join(
        f"{table},device_id={device} v={hour} {START_NS + hour * HOUR_NS}"
        for device in ERASED + KEPT
        for hour in hours
    )


def find_traces(root):
    """Returns the files below `root` that hold an erased id as text, in hex or in Parquet."""
    needles = [form for d in ERASED for form in (d.encode(), d.encode().hex().encode())]
    found = []
    for directory, _, names in os.walk(root):
        for path in (pathlib.Path(directory, name) for name in names):
            try:
                contents = path.read_bytes()
            except FileNotFoundError:
                continue
            if contents.startswith(b"PAR1") and contents.endswith(b"PAR1"):
                table = pyarrow.parquet.ParquetFile(pyarrow.BufferReader(contents)).read()
                contents += repr(table.to_pydict()).encode()
            if any(needle in contents for needle in needles):
                found.append(path)
    return found


def names_erased_device(rows):
    return any(device in json.dumps(rows) for device in ERASED)


def rows_per_device(sql, table):
    rows = sql(f"SELECT device_id, count(*) AS n FROM {table} GROUP BY 1")
    return {row["device_id"]: row["n"] for row in rows}


def write(server, body):
    status, _, response = server.request("/write", body, db="default")
    assert status == 204, response


@pytest.fixture
def start_server(tmp_path):
    """Returns a function that starts the test's server with the given flags."""
    servers = []

    def start(*arguments):
        servers.append(Server(tmp_path / "data", *arguments))
        return servers[-1]

    yield start
    for server in servers:
        server.kill()


def test_erased_devices_leave_every_file_and_system_table(start_server):
    server = start_server("--shards", 3, "--pg-listen", "127.0.0.1:0")
    write(server, lines("m", range(30)) + "\n" + lines("dropped", range(2)))
    server.sql(
        "CREATE MATERIALIZED VIEW daily AS SELECT time_bucket('1d', time) AS time, device_id, "
        "count(*) AS readings FROM m GROUP BY 1, 2"
    )
    server.sql("COMPACT")
    server.sql("DROP TABLE dropped")
    server.sql(f"DELETE FROM m WHERE device_id = '{ERASED[0]}' AND time < '2023-11-15'")
    write(server, lines("m", range(30, 32)))
    assert server.sql(f"SELECT v FROM latest(m) WHERE device_id = '{ERASED[1]}'") == [{"v": 31}]
    invalid = f"m,device_id={ERASED[0]} v=\nm,device_id={KEPT[0]} v="
    assert server.request("/write", invalid, db="default")[0] == 400
    traces = find_traces(server.data_dir)
    assert {".wal", ".parquet", ""} <= {path.suffix for path in traces}
    assert any("dropped" in path.parts for path in traces)
    assert names_erased_device(server.sql("SELECT * FROM system.queries"))

    assert server.sql(ERASE + " WAIT") == [{"id": 1}]

    assert find_traces(server.data_dir) == []
    [erasure] = server.sql("SELECT * FROM system.erasures")
    assert (erasure["state"], erasure["replicas_pending"], erasure["devices"]) == ("complete", 0, 2)
    assert erasure["completed_at"] is not None
    assert server.sql(f"SELECT * FROM m WHERE device_id = '{ERASED[0]}'") == []
    assert not names_erased_device(server.sql("SELECT * FROM system.queries"))
    assert not names_erased_device(server.output)
    [rejected] = server.sql("SELECT original_line FROM system.rejected_lines")
    assert KEPT[0] in rejected["original_line"]
    assert rows_per_device(server.sql, "latest(m)") == dict.fromkeys(KEPT, 1)
    assert rows_per_device(server.sql, "daily").keys() == set(KEPT)

    # An invalid statement does not disclose its ids either.
    status, _, body = server.request("/sql", "erase device 'unlisted' 'unlisted'", db="default")
    assert status == 400 and b"unlisted" not in body
    assert "unlisted" not in json.dumps(server.sql("SELECT * FROM system.queries"))

    # The rows are invisible without WAIT too, and later writes are unaffected.
    address = f"postgresql://127.0.0.1:{server.pg_port}/default"
    with psycopg.connect(address, autocommit=True) as connection:
        assert connection.execute("ERASE DEVICE %s", [KEPT[0]]).fetchall() == [(2,)]
    assert KEPT[0] not in rows_per_device(server.sql, "m")
    write(server, f"m,device_id={KEPT[0]} v=1 {START_NS}")
    server.kill()
    server.start()
    pending = "SELECT id FROM system.erasures WHERE state = 'pending'"
    wait_until("the second erasure is complete", lambda: not server.sql(pending))
    assert rows_per_device(server.sql, "m") == {**dict.fromkeys(KEPT, 32), KEPT[0]: 1}


@pytest.mark.slow
def test_erasure_resumes_after_kills_at_random_times(start_server):
    seed = random.randrange(2**32)
    print("seed", seed)
    rng = random.Random(seed)
    server = start_server("--shards", 2)
    pending = "SELECT id FROM system.erasures WHERE state = 'pending'"
    for hours in range(30, 301, 30):
        write(server, lines("m", range(hours - 30, hours - 1)))
        server.sql("FLUSH")
        write(server, lines("m", [hours - 1]))
        assert find_traces(server.data_dir)
        server.sql(ERASE)
        for _ in range(2):
            time.sleep(rng.uniform(0, 0.3))
            server.kill()
            server.start()
            assert rows_per_device(server.sql, "m") == dict.fromkeys(KEPT, hours)
        wait_until("the erasure is complete", lambda: not server.sql(pending))
        assert find_traces(server.data_dir) == []


@pytest.mark.slow
def test_erasure_stays_pending_on_a_leader_without_the_object_store(start_server, tmp_path):
    store = tmp_path / "store"
    store.mkdir()
    server = start_server("--shards", 1, "--object-store", store.as_uri())
    write(server, lines("m", range(2)))
    server.sql("ALTER DATABASE default SET tier_after = '1d'")
    server.sql("COMPACT")
    assert find_traces(store)
    server.sql("DROP TABLE m")
    server.kill()

    server = start_server("--shards", 1)
    server.sql(ERASE)
    reason = "cannot be swept"
    wait_until("the reason is logged", lambda: any(reason in line for line in server.output))
    server.kill()

    start_server("--shards", 1, "--object-store", store.as_uri()).sql(ERASE + " WAIT")
    assert find_traces(store) == []


@pytest.mark.slow
def test_erasure_reaches_the_object_store_and_its_cache(start_server, tmp_path):
    store = tmp_path / "store"
    store.mkdir()
    server = start_server("--shards", 1, "--object-store", store.as_uri())
    write(server, lines("m", range(48)))
    server.sql("COMPACT")
    server.sql("ALTER DATABASE default SET tier_after = '1d'")
    server.sql("COMPACT")

    def tiers():
        return {row["tier"] for row in server.sql("SELECT tier FROM system.files")}

    wait_until("all files are tiered", lambda: tiers() == {"object_store"})
    assert rows_per_device(server.sql, "m") == dict.fromkeys(ERASED + KEPT, 48)
    assert find_traces(store)

    server.sql(ERASE + " WAIT")

    assert find_traces(tmp_path) == []
    assert rows_per_device(server.sql, "m") == dict.fromkeys(KEPT, 48)


@pytest.mark.slow
@pytest.mark.serial
def test_erasure_waits_for_a_node_that_is_down_and_then_purges_it(tmp_path):
    cluster = DevCluster(
        tmp_path / "c", "--storage", 3, "--ingest", 1, "--query", 2, "--shards", 2, "--replicas", 3
    )

    def store(body):
        cluster.request_until(lambda a: a[0] == 204, "ingest-1", "/write?db=default", body)

    def erasure():
        [row] = cluster.sql("SELECT * FROM system.erasures", "query-2")
        return row

    try:
        store(lines("m", range(30)) + "\n" + lines("dropped", range(2)))
        cluster.sql("COMPACT")
        cluster.sql("DROP TABLE dropped")
        # Both halves of a split have links to the files of the parent.
        cluster.run_cluster_command("split", "0")
        cluster.run_cluster_command("split", "1")
        cluster.wait("the splits are done", lambda: len(cluster.status()["shards"]) == 4)
        store(lines("m", range(30, 32)))
        invalid = f"m,device_id={ERASED[0]}"
        assert cluster.request("ingest-1", "/write?db=default", invalid)[0] == 400
        cluster.sql(f"SELECT * FROM m WHERE device_id = '{ERASED[1]}'", "query-2")
        *running, down = cluster.nodes_with_role("storage")

        def data_dir(node):
            return cluster.nodes[node]["data_dir"]

        cluster.kill_all([down])
        cluster.count()

        assert cluster.sql(ERASE) == [{"id": 1}]

        assert rows_per_device(cluster.sql, "m") == dict.fromkeys(KEPT, 32)
        cluster.wait("the others have confirmed", lambda: erasure()["pending_nodes"] == down)
        assert (erasure()["state"], erasure()["replicas_pending"]) == ("pending", 1)
        assert [path for node in running for path in find_traces(data_dir(node))] == []
        assert find_traces(data_dir(down))

        cluster.restart(down)
        cluster.wait("the erasure is complete", lambda: erasure()["state"] == "complete")

        # The directory of the cluster also has the logs of all nodes.
        assert find_traces(cluster.directory) == []
        assert not names_erased_device(cluster.sql("SELECT * FROM system.queries"))
        assert cluster.sql("SELECT * FROM system.rejected_lines") == []
        # The node that was down is needed for a quorum now.
        cluster.kill_all(running[:1])
        assert rows_per_device(cluster.sql, "m") == dict.fromkeys(KEPT, 32)
        assert cluster.find_errors() == []
    finally:
        cluster.terminate()
