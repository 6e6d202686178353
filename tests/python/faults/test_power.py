"""Tests of real nodes on file systems that lose power or fill up (see `loop_disk.py`)."""

import errno
import itertools
import os
import subprocess
import time

import pytest

from harness import BINARY, TIMEOUT_S, loop_disk
from harness.dev_cluster import DevCluster
from harness.history_checker import HistoryChecker, rounds, seeded_rng, send_request
from harness.server import Server

pytestmark = [pytest.mark.slow, pytest.mark.serial]

MIB = 1 << 20


@pytest.fixture(params=list(loop_disk.MOUNT_OPTIONS))
def make_disk(request):
    """A factory for loop disks, which are removed when the test ends."""
    disks = []

    def make(path, size=8_192 * MIB):
        try:
            disks.append(loop_disk.LoopDisk(path, request.param, size))
        except loop_disk.UnsupportedError as reason:
            pytest.skip(
                f"{reason}; the storage and cluster tests cover power loss on a simulated disk"
            )
        return disks[-1]

    yield make
    for disk in disks:
        disk.close()


@pytest.fixture
def start_server():
    """A factory for servers, which are killed when the test ends."""
    servers = []

    def start(disk):
        server = Server(disk.path / "new" / "data", "--shards", 2, "--flush-bytes", "1MiB")
        servers.append(server)
        server.pin_port()
        return server

    yield start
    for server in servers:
        server.kill()


def lose_power(server, disk):
    server.kill()
    disk.lose_power()
    server.start()


def assert_no_corruption(data_dir):
    doctor = subprocess.run(
        [BINARY, "doctor", data_dir], capture_output=True, text=True, timeout=TIMEOUT_S
    )
    assert doctor.returncode == 0, doctor.stdout + doctor.stderr


def test_acknowledged_and_observed_writes_survive_power_loss(tmp_path, make_disk, start_server):
    rng, disk = seeded_rng(), make_disk(tmp_path / "disk")
    server = start_server(disk)
    with HistoryChecker(rng, [server.url], [server.url]) as checker:
        for _ in rounds(4):
            checker.wait(rng.randrange(2, 20))
            if rng.random() < 0.3:
                # The next process can read this one's unsynced writes and may return them in
                # results.
                server.kill()
                server.start()
                checker.wait()
            if rng.random() < 0.5:
                # The client times out while the statement continues to run.
                send_request(
                    server.url,
                    "/sql",
                    rng.choice(["FLUSH", "COMPACT"]),
                    timeout=rng.uniform(0.001, 0.05),
                )
            lose_power(server, disk)
        checker.wait()
    assert server.stop() == 0
    disk.lose_power()
    assert_no_corruption(server.data_dir)


def test_every_completed_statement_survives_power_loss(tmp_path, make_disk, start_server):
    disk = make_disk(tmp_path / "disk")
    server = start_server(disk)

    def request_then_lose_power(path, body):
        status, _, response = server.request(path, body, db="home")
        assert status in (200, 204), response
        lose_power(server, disk)

    request_then_lose_power("/write", "phone,device_id=p v=1i 1\nwatch,device_id=w v=1i 1")
    request_then_lose_power("/sql", "FLUSH")
    request_then_lose_power("/write", "phone,device_id=p v=2i 1")
    request_then_lose_power("/sql", "COMPACT")
    request_then_lose_power("/sql", "DROP TABLE watch")
    assert server.sql("SELECT v FROM phone", db="home") == [{"v": 2}]
    assert server.request("/sql", "SELECT v FROM watch", db="home")[0] == 400
    created = server.run("token", "create", "admin", "--permissions", "admin", "--url", server.url)
    assert created.returncode == 0
    lose_power(server, disk)
    assert server.request("/sql", "SELECT v FROM phone", db="home")[0] == 401


def test_node_starts_after_power_loss_at_any_point_of_startup(tmp_path, make_disk, start_server):
    rng, disk = seeded_rng(), make_disk(tmp_path / "disk")
    started = time.monotonic()
    server = start_server(disk)
    startup_s = time.monotonic() - started
    for number in rounds(3):
        server.kill()
        server.command[server.command.index("--data-dir") + 1] = str(disk.path / str(number))
        for attempt in range(3):
            starting = subprocess.Popen(
                server.command, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
            )
            with pytest.raises(subprocess.TimeoutExpired):
                print(starting.communicate(timeout=rng.uniform(0, startup_s))[1])
            starting.kill()
            starting.communicate()
            disk.lose_power()
            server.start()
            assert server.request("/write", f"phone,device_id=p v=1i {attempt}")[0] == 204
            assert server.sql("SELECT count(*) AS n FROM phone") == [{"n": attempt + 1}]
            server.kill()
        subprocess.run(["rm", "--recursive", disk.path / str(number)], check=True)


def test_cluster_survives_power_loss_on_some_or_all_storage_nodes(tmp_path, make_disk):
    rng = seeded_rng()
    disks = {node: make_disk(tmp_path / node) for node in ["storage-1", "storage-2", "storage-3"]}
    (tmp_path / "alluvium.toml").write_text('flush_bytes = "1MiB"\n')
    cluster = DevCluster(tmp_path, "--shards", 2)
    try:
        write_urls, query_urls = (
            [cluster.url(node) for node in cluster.nodes_with_role(role)]
            for role in ("ingest", "query")
        )
        with HistoryChecker(rng, write_urls, query_urls) as checker:
            for _, count in zip(rounds(3), itertools.cycle([3, 2, 1])):
                checker.wait(rng.randrange(2, 20))
                victims = rng.sample(list(disks), count)
                cluster.kill_all(victims)
                for node in victims:
                    disks[node].lose_power()
                for node in victims:
                    cluster.restart(node)
            checker.wait()
        assert cluster.stop() == 0
    finally:
        cluster.terminate()
    assert not cluster.find_errors()
    for disk in disks.values():
        assert_no_corruption(disk.path)


def fill_disk(path):
    """Allocates all remaining space on the disk."""
    with open(path, "ab", buffering=0) as file:
        for size in (16 * MIB, MIB, 4_096):
            try:
                while True:
                    os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, size)
            except OSError as error:
                assert error.errno == errno.ENOSPC
        os.fsync(file.fileno())


def test_full_disk_rejects_writes_serves_queries_and_recovers_when_space_is_freed(
    tmp_path, make_disk, start_server
):
    disk = make_disk(tmp_path / "disk", 1_024 * MIB)
    server = start_server(disk)
    with HistoryChecker(seeded_rng(), [server.url], [server.url]) as checker:
        for should_restart in (False, True):
            checker.wait(10)
            fill_disk(disk.path / "ballast")
            deadline = time.monotonic() + TIMEOUT_S
            while (response := server.request("/write", "phone,device_id=p v=1i 1"))[0] == 204:
                assert time.monotonic() < deadline, "the full disk still accepts writes"
            assert response[0] == 503 and response[1]["Retry-After"] and b"disk" in response[2], (
                response
            )
            if should_restart:
                server.kill()
                server.start()
            assert server.sql("SELECT count(*) AS n FROM counters")[0]["n"] > 0
            (disk.path / "ballast").unlink()
        checker.wait(10)
        lose_power(server, disk)
        checker.wait()
