"""Tests of `alluvium backup` and `alluvium restore`.

A proxy between the command and the server injects faults at exact steps of a backup.
"""

import contextlib
import csv
import http.server
import itertools
import os
import shutil
import subprocess
import threading
import time
import types
import urllib.error
import urllib.request

import pytest

from harness import BINARY, TIMEOUT_S
from harness.dev_cluster import DevCluster
from harness.ports import free_ports
from harness.server import Server

DAY_NS = 86_400 * 10**9


def start(*arguments, env=None):
    return subprocess.Popen(
        [BINARY, *map(str, arguments)],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, **(env or {})},
    )


def run(*arguments, code=0, env=None):
    """Runs a command that must exit with `code`, and returns its stdout and stderr."""
    process = start(*arguments, env=env)
    try:
        stdout, stderr = process.communicate(timeout=2 * TIMEOUT_S)
    finally:
        process.kill()
    assert process.returncode == code, stdout + stderr
    return types.SimpleNamespace(stdout=stdout, stderr=stderr)


def back_up(url, target, *flags, env=None):
    """Makes a backup and returns its id."""
    return run("backup", "--url", url, "--to", target, *flags, env=env).stdout.strip()


def listed(target, env=None):
    rows = csv.DictReader(run("backup", "--to", target, "--list", env=env).stdout.splitlines())
    return [row["id"] for row in rows]


@contextlib.contextmanager
def restored(target, directory, *flags, env=None):
    """Restores a backup and yields the running node."""
    run("restore", "--from", target, "--data-dir", directory, *flags, env=env)
    node = Server(directory)
    try:
        yield node
    finally:
        node.kill()


def write(node, lines, db="default"):
    status, _, body = node.request("/write", "\n".join(lines), db=db, precision="ns")
    assert status == 204, body


def wait_until(condition):
    deadline = time.monotonic() + 2 * TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.02)


def once(action):
    """Returns a function that runs `action` at its first call. Concurrent calls wait for it."""
    lock, pending = threading.Lock(), [action]

    def call():
        with lock:
            if pending:
                pending.pop()()

    return call


@contextlib.contextmanager
def proxy(choose_upstream):
    """Yields the URL of a proxy that sends each request to `choose_upstream(path, body)`.

    If that is `None`, the proxy closes the connection instead.
    """

    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self):
            body = self.rfile.read(int(self.headers.get("content-length", 0)))
            upstream = choose_upstream(self.path, body)
            if upstream is None:
                self.close_connection = True
                return
            url = upstream + self.path
            request = urllib.request.Request(url, body, dict(self.headers), method=self.command)
            try:
                response = urllib.request.urlopen(request, timeout=TIMEOUT_S)
            except urllib.error.HTTPError as error:
                response = error
            with response:
                content = response.read()
            self.send_response(response.status)
            self.send_header("content-length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        do_GET = do_POST

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def before_first_file(url, action):
    """Returns a proxy for `url` that runs `action` between the snapshot and the first transfer."""
    action = once(action)

    def choose_upstream(path, _):
        if path.endswith("/backup/file"):
            action()
        return url

    return proxy(choose_upstream)


# Each of these must return the same rows before the backup and after the restore.
QUERIES = [
    "SELECT * FROM probes ORDER BY device_id, time",
    "SELECT * FROM hourly ORDER BY device_id, time",
    "SELECT * FROM latest(probes) ORDER BY device_id",
    "SELECT * FROM expiring.m",
]


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    """A node with a pending delete, altered columns, a view and a retention, and its backup."""
    directory = tmp_path_factory.mktemp("backup")
    node = Server(directory / "data")
    try:
        write(node, (f"probe,device_id=d{n % 8} c={n},junk=1i {n * 10**11}" for n in range(200)))
        node.sql("FLUSH")
        for statement in [
            "CREATE MATERIALIZED VIEW hourly AS SELECT time_bucket('1h', time) AS time, device_id,"
            " max(c) AS peak FROM probe GROUP BY 1, 2",
            "DELETE FROM probe WHERE device_id = 'd3'",
            "ALTER TABLE probe DROP COLUMN junk",
            "ALTER TABLE probe RENAME COLUMN c TO celsius",
            "ALTER TABLE probe RENAME TO probes",
            "CREATE DATABASE expiring WITH (retention = '1s')",
        ]:
            node.sql(statement)
        write(node, ["probes,device_id=d3 celsius=-1 5"])
        written_ns = time.time_ns()
        write(node, [f"m,device_id=a v=1 {written_ns}"], db="expiring")
        rows = [node.sql(query) for query in QUERIES]
        assert (len(rows[0]), len(rows[3])) == (176, 1)
        target = directory / "target"
        backup = back_up(node.url, target.as_uri())
        yield types.SimpleNamespace(
            node=node, rows=rows, target=target, id=backup, expires_ns=written_ns + 10**9
        )
    finally:
        node.kill()


@pytest.fixture
def target(source, tmp_path):
    """A copy of the first backup, which a test may change."""
    return shutil.copytree(source.target, tmp_path / "target")


def test_restored_node_has_the_same_rows_until_retention_is_resumed(source, tmp_path):
    wait_until(lambda: time.time_ns() > source.expires_ns)
    with restored(source.target.as_uri(), tmp_path / "new") as node:
        assert [node.sql(query) for query in QUERIES] == source.rows
        # The pause also keeps the saved rows of the `DELETE` in `default`.
        assert b"\nalluvium_retention_paused_databases 2\n" in node.request("/metrics")[2]
        node.sql("COMPACT")
        node.kill()
        node.start()
        assert [node.sql(query) for query in QUERIES] == source.rows

        assert "expiring" in run("cluster", "resume-retention", "--url", node.url).stderr
        assert node.sql("SELECT * FROM expiring.m") == []
        # The first entries of the new log must not be mistaken for those of the old one.
        write(node, ["probes,device_id=d3 celsius=500 5"])
        assert node.sql("SELECT peak FROM hourly WHERE device_id = 'd3'") == [{"peak": 500}]


@pytest.mark.slow
def test_restored_node_can_undo_a_delete_whose_window_has_passed(tmp_path):
    target = (tmp_path / "target").as_uri()
    # The window must be long enough for the backup, and short enough to wait for.
    node = Server(tmp_path / "data", "--shards", 2, "--undo-window", "10s")
    try:
        write(node, ["m,device_id=a v=1 5", "m,device_id=b v=2 5"])
        node.sql("FLUSH")
        node.sql("DELETE FROM m WHERE device_id = 'a'")
        back_up(node.url, target)
        [saved] = node.sql("SELECT undo FROM system.dropped")
        wait_until(lambda: not node.sql("SELECT 1 FROM system.dropped"))
    finally:
        node.kill()

    with restored(target, tmp_path / "new") as node:
        node.sql(saved["undo"])
        assert len(node.sql("SELECT * FROM m")) == 2


def test_backups_are_shown_in_the_system_table_and_in_metrics(source):
    [row] = source.node.sql(f"SELECT * FROM system.backups WHERE id = '{source.id}'")
    sizes = [file.stat().st_size for file in (source.target / "files").iterdir()]
    assert (row["state"], row["files"]) == ("complete", len(sizes))
    assert row["bytes"] == sum(sizes) == row["copied_bytes"]
    metrics = source.node.request("/metrics")[2].decode()
    last_success = metrics.split("\nalluvium_backup_last_success_timestamp_seconds ")[1].split()[0]
    assert 0 <= time.time() - int(last_success) < 3_600


@pytest.mark.parametrize(
    "directory, damage",
    [("files", "flip"), ("files", "truncate"), ("files", "remove"), ("backups", "flip")],
)
def test_damaged_object_fails_verify_and_restore_by_name(target, tmp_path, directory, damage):
    victim = max((target / directory).iterdir())
    content = bytearray(victim.read_bytes())
    content[len(content) // 2] ^= damage == "flip"
    victim.write_bytes(content[:-1] if damage == "truncate" else content)
    if damage == "remove":
        victim.unlink()
    for command in [
        ("backup", "--to", target.as_uri(), "--verify"),
        ("restore", "--from", target.as_uri(), "--data-dir", tmp_path / "new"),
    ]:
        assert victim.name in run(*command, code=1).stderr
    assert not (tmp_path / "new" / "identity").exists()


def test_restore_refuses_a_directory_that_is_not_empty(source, tmp_path):
    (tmp_path / "notes").write_text("keep")
    for directory in [tmp_path, source.node.data_dir]:
        result = run("restore", "--from", source.target.as_uri(), "--data-dir", directory, code=1)
        assert "is not empty" in result.stderr
    assert [path.name for path in tmp_path.iterdir()] == ["notes"]


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_creates_no_files_in_the_data_directory_of_another_user(source, tmp_path):
    restore = ("restore", "--from", source.target.as_uri(), "--data-dir", tmp_path)
    os.chown(tmp_path, 999, 999)
    assert "sudo -u '#999'" in run(*restore, code=1).stderr

    os.chown(tmp_path, 0, 0)
    run(*restore)
    os.chown(tmp_path / "identity", 999, 999)
    assert "sudo -u '#999'" in run("token", "reset", "--data-dir", tmp_path, code=1).stderr


def test_killed_restore_cannot_be_served_and_is_continued(source, target, tmp_path):
    directory = tmp_path / "new"
    # Opening a pipe blocks, so the restore cannot get past this object.
    *others, blocked = sorted((target / "files").iterdir())
    blocked.unlink()
    os.mkfifo(blocked)
    process = start("restore", "--from", target.as_uri(), "--data-dir", directory)
    try:
        wait_until(lambda: len(list(directory.glob("restoring/*.parquet"))) == len(others))
    finally:
        process.kill()
        process.communicate()
    result = run("serve", "--data-dir", directory, "--listen", "127.0.0.1:0", code=1)
    assert "unfinished restore" in result.stderr

    # The files that were downloaded are not needed again.
    for file in [*others, blocked]:
        file.unlink()
    shutil.copy(source.target / "files" / blocked.name, blocked)
    run("restore", "--from", target.as_uri(), "--data-dir", directory)
    assert "no corruption found" in run("doctor", directory).stdout


def test_killed_backup_is_not_listed_and_the_next_one_completes(source, target):
    write(source.node, ["killed,device_id=a v=1 1"])
    is_copying, is_killed = threading.Event(), threading.Event()

    def block():
        is_copying.set()
        is_killed.wait(TIMEOUT_S)

    with before_first_file(source.node.url, block) as url:
        process = start("backup", "--url", url, "--to", target.as_uri())
        assert is_copying.wait(TIMEOUT_S)
        process.kill()
        process.communicate()
        is_killed.set()
    assert listed(target.as_uri()) == [source.id]
    assert source.node.sql("SELECT state FROM system.backups ORDER BY id")[-1]["state"] == "running"
    second = back_up(source.node.url, target.as_uri())
    assert listed(target.as_uri()) == [source.id, second]
    run("backup", "--to", target.as_uri(), "--verify")


def test_backup_outlives_a_compaction_and_keep_deletes_only_unused_files(server, tmp_path):
    target, count = tmp_path / "target", "SELECT count(*) AS n FROM m"

    def stored():
        return {file.name: file.stat().st_ino for file in (target / "files").iterdir()}

    write(server, (f"m,device_id=d{n % 8} v={n} {n}" for n in range(100)))
    first = back_up(server.url, target.as_uri())
    first_files = stored()

    write(server, [f"m,device_id=d0 v=1 {DAY_NS}"])
    with before_first_file(server.url, lambda: server.sql("COMPACT")) as url:
        result = run("backup", "--url", url, "--to", target.as_uri())
    assert "retrying" not in result.stderr
    assert first_files.items() < stored().items() and len(stored()) == len(first_files) + 1
    with restored(target.as_uri(), tmp_path / "first", "--backup", first) as node:
        assert node.sql(count) == [{"n": 100}]

    (target / "files" / "notes.parquet").write_text("not part of a backup")
    last = back_up(server.url, target.as_uri(), "--keep", 1)
    assert listed(target.as_uri()) == [last]
    live = server.sql("SELECT checksum, bytes FROM system.files")
    names = {f"{file['checksum']}-{file['bytes']}.parquet" for file in live}
    assert stored().keys() == names | {"notes.parquet"}
    run("backup", "--to", target.as_uri(), "--verify")


@pytest.mark.slow
def test_keep_spares_the_files_that_a_running_backup_relies_on(server, tmp_path):
    target = (tmp_path / "target").as_uri()
    write(server, (f"m,device_id=d{n} v=1 {n}" for n in range(8)))
    back_up(server.url, target)
    write(server, ["m,device_id=d0 v=1 100"])

    def replace_all_files():
        server.sql("COMPACT")
        back_up(server.url, target, "--keep", 1)

    with before_first_file(server.url, replace_all_files) as url:
        slow = back_up(url, target)
    with restored(target, tmp_path / "new", "--backup", slow) as node:
        assert node.sql("SELECT count(*) AS n FROM m") == [{"n": 9}]


@pytest.mark.slow
def test_backup_has_its_own_copy_of_tiered_files(tmp_path):
    target, tier = (tmp_path / "target").as_uri(), tmp_path / "tier"
    query, tiers = "SELECT * FROM m ORDER BY time", "SELECT DISTINCT tier FROM system.files"
    server = Server(tmp_path / "data", "--shards", 2, "--object-store", tier.as_uri())
    try:
        write(server, (f"m,device_id=d{n % 8} v={n} {n}" for n in range(100)))
        server.sql("ALTER DATABASE \"default\" SET tier_after = '7d'")
        server.sql("COMPACT")
        wait_until(lambda: server.sql(tiers) == [{"tier": "object_store"}])
        rows = server.sql(query)
        back_up(server.url, target)
    finally:
        server.kill()
    shutil.rmtree(tier)
    with restored(target, tmp_path / "new") as node:
        assert (node.sql(query), node.sql(tiers)) == (rows, [{"tier": "local"}])


@pytest.fixture
def cluster(tmp_path):
    flags = ["--ingest", 1, "--storage", 3, "--query", 1, "--shards", 3]
    cluster = DevCluster(tmp_path / "cluster", *flags)
    yield cluster
    cluster.terminate()


@contextlib.contextmanager
def background_writes(cluster):
    """Writes the rows 0, 1, 2, … to the database `load`, and yields the acknowledged ones."""
    acknowledged, is_done = [], threading.Event()

    def write_batches():
        for first in itertools.count(step=20):
            numbers = range(first, first + 20)
            lines = "\n".join(f"m,device_id=d{n % 50} v={n}i {n}" for n in numbers)
            cluster.request_until(lambda a: a[0] == 204, "ingest-1", "/write?db=load", lines)
            acknowledged.extend(numbers)
            if is_done.is_set():
                return

    writer = threading.Thread(target=write_batches)
    writer.start()
    try:
        wait_until(lambda: acknowledged)
        yield acknowledged
    finally:
        is_done.set()
        writer.join()


def assert_contains(node, acknowledged):
    """Checks that the rows of `background_writes` are intact, and include `acknowledged`."""
    rows = node.sql("SELECT device_id, v, CAST(time AS BIGINT) AS n FROM m", db="load")
    assert all(row["v"] == row["n"] and row["device_id"] == f"d{row['n'] % 50}" for row in rows)
    numbers = {row["n"] for row in rows}
    assert len(numbers) == len(rows) and numbers >= set(acknowledged)


def check_ledger_after_restore(cluster, directory, target, points, env=None):
    """Sends the simulator's writes to the cluster, and its verification to a restored node."""
    has_written, is_restored = threading.Event(), threading.Event()
    nodes = []

    def choose_upstream(path, body):
        if not body.startswith(b"SELECT * FROM"):
            return cluster.url("ingest-1" if "write" in path else "query-1")
        has_written.set()
        assert is_restored.wait(2 * TIMEOUT_S)
        return nodes[0].url

    with proxy(choose_upstream) as url, contextlib.ExitStack() as stack:
        with background_writes(cluster) as acknowledged:
            simulator = start(
                *["simulate", "--url", url, "--verify", "--devices", 100, "--points", points],
                *["--batch", 500, "--late", 5, "--duplicate", 2],
            )
            stack.callback(simulator.kill)
            first = back_up(cluster.url("query-1"), target, env=env)
            assert has_written.wait(2 * TIMEOUT_S)
            before_backup = list(acknowledged)
            second = back_up(cluster.url("ingest-1"), target, env=env)
            assert len(acknowledged) > len(before_backup)
        assert listed(target, env) == [first, second]
        run("backup", "--to", target, "--verify", env=env)
        nodes.append(stack.enter_context(restored(target, directory, env=env)))
        is_restored.set()
        stdout, stderr = simulator.communicate(timeout=2 * TIMEOUT_S)
        assert simulator.returncode == 0, stdout + stderr
        assert "lost 0 · unexpected 0 · mismatched 0 · duplicated 0" in stdout
        assert_contains(nodes[0], before_backup)
    assert cluster.find_errors() == []


@pytest.mark.serial
def test_ledger_verifies_on_the_restore_of_a_cluster_under_load(cluster, tmp_path):
    check_ledger_after_restore(cluster, tmp_path / "new", (tmp_path / "target").as_uri(), 3_000)


@pytest.mark.slow
@pytest.mark.serial
def test_ledger_verifies_after_a_backup_to_s3(cluster, tmp_path, s3):
    target = s3.url("cluster")
    check_ledger_after_restore(cluster, tmp_path / "new", target, 50_000, s3.env)
    last = back_up(cluster.url("query-1"), target, "--keep", 1, env=s3.env)
    assert listed(target, s3.env) == [last]
    run("backup", "--to", target, "--verify", env=s3.env)


@pytest.mark.slow
def test_file_of_several_parts_is_restored_from_s3_and_missed_by_name(server, tmp_path, s3):
    target, query = s3.url("large"), "SELECT * FROM m ORDER BY time"
    for batch in range(20):
        numbers = range(batch * 500, (batch + 1) * 500)
        write(server, (f'm,device_id=a s="{os.urandom(1_000).hex()}" {n}' for n in numbers))
    back_up(server.url, target, env=s3.env)
    [file] = server.sql("SELECT checksum, bytes FROM system.files")
    assert file["bytes"] > 8 << 20
    with restored(target, tmp_path / "new", env=s3.env) as node:
        assert node.sql(query) == server.sql(query)
    name = f"{file['checksum']}-{file['bytes']}.parquet"
    s3.filesystem.delete_file(f"{s3.bucket}/large/files/{name}")
    assert name in run("backup", "--to", target, "--verify", code=1, env=s3.env).stderr


@pytest.mark.slow
@pytest.mark.serial
def test_backup_survives_a_split_and_a_lost_leader_and_grows_into_a_cluster(cluster, tmp_path):
    target = (tmp_path / "target").as_uri()

    def split_and_kill():
        run("cluster", "split", 0, "--wait", "--url", cluster.url("query-1"))
        cluster.kill_all([leader])

    with background_writes(cluster) as acknowledged:
        wait_until(lambda: len(acknowledged) >= 100)
        before_backup = list(acknowledged)
        leader = cluster.sql("SELECT leader FROM system.shards WHERE shard_id = 1")[0]["leader"]
        with before_first_file(cluster.url("query-1"), split_and_kill) as url:
            back_up(url, target)
    cluster.terminate()

    run("restore", "--from", target, "--data-dir", tmp_path / "s1")
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    with contextlib.ExitStack() as stack:
        nodes = []
        for name, address in zip(["s1", "s2", "s3"], addresses, strict=True):
            flags = ["--node-id", name, "--rpc-listen", address, "--join", ",".join(addresses)]
            nodes.append(Server(tmp_path / name, *flags))
            stack.callback(nodes[-1].kill)

        def is_replicated():
            shards = nodes[2].sql("SELECT replicas FROM system.shards")
            is_placed = all((shard["replicas"] or "").count(",") == 2 for shard in shards)
            status = nodes[2].run("cluster", "status", "--url", nodes[2].url)
            return is_placed and status.returncode == 0

        wait_until(is_replicated)
        nodes[0].kill()
        wait_until(lambda: nodes[2].request("/sql", "SELECT count(v) FROM m", db="load")[0] == 200)
        assert_contains(nodes[2], before_backup)


@pytest.mark.parametrize(
    "url, variable, remedy",
    [
        ("gs://data/b", "GOOGLE_SERVICE_ACCOUNT", "$GOOGLE_SERVICE_ACCOUNT"),
        ("az://data/b", "AZURE_STORAGE_CONNECTION_STRING", "AZURE_STORAGE_ACCOUNT_NAME"),
    ],
)
def test_key_in_the_wrong_variable_is_reported_without_its_value(server, url, variable, remedy):
    environment = {variable: '{"private_key": "do-not-print"}'}
    result = server.run("backup", "--list", "--to", url, env=environment)
    assert result.returncode != 0 and remedy in result.stderr, result.stderr
    assert "do-not-print" not in result.stdout + result.stderr
