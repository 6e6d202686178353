"""Real nodes on real file systems that lose their power or fill up (`loop_disk.py`)."""

import errno
import itertools
import os
import subprocess
import time

import pytest

import loop_disk
from conftest import PATIENCE_S, PROGRAM, Server
from dev_cluster import DevCluster
from witness import Witness, ask, chance, rounds

MIB = 1 << 20


@pytest.fixture(params=list(loop_disk.OPTIONS))
def disk_at(request):
    """Makes disks, which last as long as the test."""
    disks = []

    def make(path, size=8_192 * MIB):
        try:
            disks.append(loop_disk.LoopDisk(path, request.param, size))
        except loop_disk.Unable as why_not:
            pytest.skip(f"{why_not}; the tests of storage and cluster lose the power of a simulated disk")
        return disks[-1]

    yield make
    for disk in disks:
        disk.close()


@pytest.fixture
def server_on():
    """Starts nodes, which last no longer than the test."""
    servers = []

    def start(disk):
        server = Server(disk.path / "new" / "data", "--shards", 2, "--flush-bytes", "1MiB")
        servers.append(server)
        server.keep_port()
        return server

    yield start
    for server in servers:
        server.kill()


def lose_power(server, disk):
    server.kill()
    disk.lose_power()
    server.start()


def assert_undamaged(data_dir):
    doctor = subprocess.run([PROGRAM, "doctor", data_dir], capture_output=True, text=True, timeout=PATIENCE_S)
    assert doctor.returncode == 0, doctor.stdout + doctor.stderr


def test_what_was_acknowledged_or_seen_outlasts_the_power(tmp_path, disk_at, server_on):
    rng, disk = chance(), disk_at(tmp_path / "disk")
    server = server_on(disk)
    with Witness(rng, [server.url], [server.url]) as witness:
        for _ in rounds(4):
            witness.wait(rng.randrange(2, 20))
            if rng.random() < 0.3:
                # The next process finds what this one has not synced, and may answer by it.
                server.kill()
                server.start()
                witness.wait()
            if rng.random() < 0.5:
                # The client gives up, the statement goes on.
                ask(server.url, "/sql", rng.choice(["FLUSH", "COMPACT"]), timeout=rng.uniform(0.001, 0.05))
            lose_power(server, disk)
        witness.wait()
    assert server.stop() == 0
    disk.lose_power()
    assert_undamaged(server.data_dir)


def test_each_statement_that_was_answered_outlasts_the_power(tmp_path, disk_at, server_on):
    disk = disk_at(tmp_path / "disk")
    server = server_on(disk)

    def then_the_power_fails(path, body):
        status, _, answer = server.request(path, body, db="home")
        assert status in (200, 204), answer
        lose_power(server, disk)

    then_the_power_fails("/write", "phone,device_id=p v=1i 1\nwatch,device_id=w v=1i 1")
    then_the_power_fails("/sql", "FLUSH")
    then_the_power_fails("/write", "phone,device_id=p v=2i 1")
    then_the_power_fails("/sql", "COMPACT")
    then_the_power_fails("/sql", "DROP TABLE watch")
    assert server.sql("SELECT v FROM phone", db="home") == [{"v": 2}]
    assert server.request("/sql", "SELECT v FROM watch", db="home")[0] == 400
    assert server.run("token", "create", "admin", "--can", "admin", "--url", server.url).returncode == 0
    lose_power(server, disk)
    assert server.request("/sql", "SELECT v FROM phone", db="home")[0] == 401


def test_a_node_starts_whenever_the_power_failed_in_its_last_start(tmp_path, disk_at, server_on):
    rng, disk = chance(), disk_at(tmp_path / "disk")
    began = time.monotonic()
    server = server_on(disk)
    a_start_s = time.monotonic() - began
    for number in rounds(3):
        server.kill()
        server.command[server.command.index("--data-dir") + 1] = str(disk.path / str(number))
        for starts in range(3):
            starting = subprocess.Popen(server.command, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
            with pytest.raises(subprocess.TimeoutExpired):
                print(starting.communicate(timeout=rng.uniform(0, a_start_s))[1])
            starting.kill()
            starting.communicate()
            disk.lose_power()
            server.start()
            assert server.request("/write", f"phone,device_id=p v=1i {starts}")[0] == 204
            assert server.sql("SELECT count(*) AS n FROM phone") == [{"n": starts + 1}]
            server.kill()
        subprocess.run(["rm", "--recursive", disk.path / str(number)], check=True)


def test_a_cluster_outlasts_the_power_of_some_or_all_of_its_storage_nodes(tmp_path, disk_at):
    rng = chance()
    disks = {node: disk_at(tmp_path / node) for node in ["storage-1", "storage-2", "storage-3"]}
    (tmp_path / "alluvium.toml").write_text('flush_bytes = "1MiB"\n')
    cluster = DevCluster(tmp_path, "--shards", 2)
    try:
        to_write, to_ask = ([cluster.url(node) for node in cluster.of_role(role)] for role in ("ingest", "query"))
        with Witness(rng, to_write, to_ask) as witness:
            for _, count in zip(rounds(3), itertools.cycle([3, 2, 1])):
                witness.wait(rng.randrange(2, 20))
                victims = rng.sample(list(disks), count)
                cluster.kill_all(victims)
                for node in victims:
                    disks[node].lose_power()
                for node in victims:
                    cluster.restart(node)
            witness.wait()
        assert cluster.stop() == 0
    finally:
        cluster.abandon()
    assert not cluster.trouble()
    for disk in disks.values():
        assert_undamaged(disk.path)


def fill(path):
    """Takes every block that is left."""
    with open(path, "ab", buffering=0) as file:
        for size in (16 * MIB, MIB, 4_096):
            try:
                while True:
                    os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, size)
            except OSError as error:
                assert error.errno == errno.ENOSPC
        os.fsync(file.fileno())


def test_a_full_disk_refuses_writes_answers_questions_and_takes_writes_once_there_is_room(tmp_path, disk_at, server_on):
    disk = disk_at(tmp_path / "disk", 1_024 * MIB)
    server = server_on(disk)
    with Witness(chance(), [server.url], [server.url]) as witness:
        for is_restarted in (False, True):
            witness.wait(10)
            fill(disk.path / "ballast")
            end = time.monotonic() + PATIENCE_S
            while (answer := server.request("/write", "phone,device_id=p v=1i 1"))[0] == 204:
                assert time.monotonic() < end, "writes are taken for ever"
            assert answer[0] == 503 and answer[1]["Retry-After"] and b"disk" in answer[2], answer
            if is_restarted:
                server.kill()
                server.start()
            assert server.sql("SELECT count(*) AS n FROM counters")[0]["n"] > 0
            (disk.path / "ballast").unlink()
        witness.wait(10)
        lose_power(server, disk)
        witness.wait()
