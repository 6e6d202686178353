"""A node that is killed keeps what it acknowledged; two nodes never share a directory."""

import json
import re
import socket
import subprocess
import threading
import time

import pytest

from conftest import PATIENCE_S, PROGRAM, Server


def test_kill_9_while_writing_loses_no_acknowledged_row(server):
    acknowledged = set()
    attempted = set()
    enough = threading.Event()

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
                    enough.set()

    for kills in range(2):
        enough.clear()
        acknowledged_before = len(acknowledged)
        writers = [threading.Thread(target=write, args=(f"{kills}{i}",)) for i in range(4)]
        for writer in writers:
            writer.start()
        # Killed in the middle of writing, not after it: the writers go on until the connection breaks.
        assert enough.wait(60)
        server.kill()
        for writer in writers:
            writer.join(60)
        assert len(acknowledged) > acknowledged_before
        server.start()
        rows = server.sql("SELECT device_id, n, cast(time AS BIGINT) AS ns FROM phone", db="home")
        found = [(row["device_id"], row["n"]) for row in rows]
        assert len(found) == len(set(found)), "rows are doubled"
        assert acknowledged <= set(found), "acknowledged rows are lost"
        assert set(found) <= attempted, "rows are invented"
        assert all(row["ns"] == row["n"] + 1 for row in rows), "rows are altered"


def test_the_fleet_verifies_after_kills_amid_flushes_and_compactions(tmp_path):
    server = Server(tmp_path / "data", "--shards", 2, "--flush-bytes", "1MiB")
    server.keep_port()
    fleet = subprocess.Popen([PROGRAM, "simulate", "--url", server.url, "--devices", "1000", "--points", "200000", "--batch", "500", "--verify"],
                             stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    try:
        kills, end = 0, time.monotonic() + 5 * PATIENCE_S
        while kills < 3 and fleet.poll() is None:
            assert time.monotonic() < end, "the fleet does not get on"
            # Nothing tells from outside how far it is: it is looked at again and again.
            time.sleep(0.02)
            if rows_taken(server) >= 40_000:
                server.kill()
                server.start()
                kills += 1
        said = fleet.communicate(timeout=5 * PATIENCE_S)[0]
        assert kills > 0 and fleet.returncode == 0 and "lost 0 · invented 0 · altered 0 · doubled 0" in said, said
        assert server.sql("SELECT count(*) AS n FROM system.files")[0]["n"] > 0
    finally:
        fleet.kill()
        server.kill()


def rows_taken(server):
    """Since it was started."""
    return float(re.search(r"^alluvium_ingest_lines_total (\S+)", server.request("/metrics")[2].decode(), re.MULTILINE)[1])


def test_half_an_answer_of_a_killed_node_is_not_taken_for_the_whole(server):
    """Over HTTP/1.0, as proxies speak it, only the end of the connection says where such an answer ends."""
    server.request("/write", "".join(f"phone,device_id=p n={i}i {i + 1}\n" for i in range(5_000)))

    def ask(query):
        client = socket.create_connection(("127.0.0.1", server.port), PATIENCE_S)
        client.sendall(f"POST /sql?format=csv HTTP/1.0\r\nHost: localhost\r\nContent-Length: {len(query)}\r\n\r\n{query}".encode())
        return client

    with ask("SELECT repeat('x', 100) FROM phone") as client:
        assert b"".join(iter(lambda: client.recv(1 << 20), b"")).count(b"x" * 100) == 5_000
    with ask("SELECT a.n, b.n AS m FROM phone a, phone b") as client:
        assert b" 200 " in client.recv(1 << 10)
        server.kill()
        with pytest.raises(ConnectionResetError):
            while client.recv(1 << 20):
                pass


def test_a_second_server_on_the_same_directory_is_refused(server):
    second = server.run("serve", "--data-dir", server.data_dir, "--listen", "127.0.0.1:0")
    assert second.returncode == 1
    assert "in use by another process" in second.stderr
    server.request("/write", "phone,device_id=p v=1 1", db="home")
    assert len(server.sql("SELECT * FROM phone", db="home")) == 1


def test_node_json_names_the_node_while_it_runs(tmp_path):
    server = Server(tmp_path / "data")
    node = json.loads((tmp_path / "data" / "node.json").read_text())
    assert node["http"] == f"127.0.0.1:{server.port}"
    assert node["pid"] == server.process.pid
    assert node["node_id"] and node["rpc"] is None
    assert server.stop() == 0
    assert not (tmp_path / "data" / "node.json").exists()
