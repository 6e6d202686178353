"""A killed node retains every acknowledged write, and two nodes never share a directory."""

import json
import re
import socket
import subprocess
import threading
import time

import pytest

from harness import BINARY, TIMEOUT_S
from harness.server import Server


def test_kill_9_while_writing_loses_no_acknowledged_row(server):
    acknowledged = set()
    attempted = set()
    enough_written = threading.Event()

    def write(writer):
        number = 0
        while True:
            batch = range(number, number + 20)
            number += 20
            body = "".join(f"phone,device_id=w{writer} n={i}i {i + 1}\n" for i in batch)
            attempted.update((f"w{writer}", i) for i in batch)
            try:
                status, _, _ = server.request("/api/v3/write_lp", body, db="home", precision="ns")
            except OSError:
                return
            if status == 204:
                acknowledged.update((f"w{writer}", i) for i in batch)
                if len(acknowledged) >= acknowledged_before + 20_000:
                    enough_written.set()

    for kills in range(2):
        enough_written.clear()
        acknowledged_before = len(acknowledged)
        writers = [threading.Thread(target=write, args=(f"{kills}{i}",)) for i in range(4)]
        for writer in writers:
            writer.start()
        # Kill the server while writes are in flight: the writers continue until their connections
        # break.
        assert enough_written.wait(60)
        server.kill()
        for writer in writers:
            writer.join(60)
        assert len(acknowledged) > acknowledged_before
        server.start()
        rows = server.sql("SELECT device_id, n, cast(time AS BIGINT) AS ns FROM phone", db="home")
        stored = [(row["device_id"], row["n"]) for row in rows]
        assert len(stored) == len(set(stored)), "duplicate rows"
        assert acknowledged <= set(stored), "acknowledged rows were lost"
        assert set(stored) <= attempted, "found rows that were never written"
        assert all(row["ns"] == row["n"] + 1 for row in rows), "rows were altered"


def test_simulation_verifies_after_kills_during_flushes_and_compactions(tmp_path):
    server = Server(tmp_path / "data", "--shards", 2, "--flush-bytes", "1MiB")
    server.pin_port()
    fleet = subprocess.Popen(
        [
            BINARY,
            "simulate",
            "--url",
            server.url,
            "--devices",
            "1000",
            "--points",
            "200000",
            "--batch",
            "500",
            "--verify",
        ],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    try:
        kills, deadline = 0, time.monotonic() + 5 * TIMEOUT_S
        while kills < 3 and fleet.poll() is None:
            assert time.monotonic() < deadline, "the simulation timed out"
            # The simulation does not signal its progress, so poll.
            time.sleep(0.02)
            if ingested_lines(server) >= 40_000:
                server.kill()
                server.start()
                kills += 1
        output = fleet.communicate(timeout=5 * TIMEOUT_S)[0]
        assert (
            kills > 0
            and fleet.returncode == 0
            and "lost 0 · unexpected 0 · mismatched 0 · duplicated 0" in output
        ), output
        assert server.sql("SELECT count(*) AS n FROM system.files")[0]["n"] > 0
    finally:
        fleet.kill()
        server.kill()


def ingested_lines(server):
    """Returns the number of lines that the server has ingested since it started."""
    return float(
        re.search(
            r"^alluvium_ingest_lines_total (\S+)",
            server.request("/metrics")[2].decode(),
            re.MULTILINE,
        )[1]
    )


def test_truncated_response_from_a_killed_node_is_not_mistaken_for_complete(server):
    """With HTTP/1.0, which proxies use, a streamed response ends when the connection closes."""
    server.request("/write", "".join(f"phone,device_id=p n={i}i {i + 1}\n" for i in range(5_000)))

    def send_query(query):
        client = socket.create_connection(("127.0.0.1", server.port), TIMEOUT_S)
        client.sendall(
            (
                "POST /sql?format=csv HTTP/1.0\r\nHost: localhost\r\n"
                f"Content-Length: {len(query)}\r\n\r\n{query}"
            ).encode()
        )
        return client

    with send_query("SELECT repeat('x', 100) FROM phone") as client:
        assert b"".join(iter(lambda: client.recv(1 << 20), b"")).count(b"x" * 100) == 5_000
    with send_query("SELECT a.n, b.n AS m FROM phone a, phone b") as client:
        assert b" 200 " in client.recv(1 << 10)
        server.kill()
        with pytest.raises(ConnectionResetError):
            while client.recv(1 << 20):
                pass


def test_second_server_on_the_same_directory_is_rejected(server):
    second = server.run("serve", "--data-dir", server.data_dir, "--listen", "127.0.0.1:0")
    assert second.returncode == 1
    assert "in use by another process" in second.stderr
    server.request("/write", "phone,device_id=p v=1 1", db="home")
    assert len(server.sql("SELECT * FROM phone", db="home")) == 1


def test_node_json_describes_the_node_while_it_runs(tmp_path):
    server = Server(tmp_path / "data")
    node = json.loads((tmp_path / "data" / "node.json").read_text())
    assert node["http"] == f"127.0.0.1:{server.port}"
    assert node["pid"] == server.process.pid
    assert node["node_id"] and node["rpc"] is None
    assert server.stop() == 0
    assert not (tmp_path / "data" / "node.json").exists()
