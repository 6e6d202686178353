"""Shards split when they grow or get hot, and moves stay within each node's limits."""

import concurrent.futures
import contextlib
import itertools
import json
import pathlib
import random
import re
import shutil
import time

import pytest

from harness import TIMEOUT_S
from harness.dev_cluster import DevCluster
from harness.load import Reader, Writer
from harness.server import Server

pytestmark = [pytest.mark.slow, pytest.mark.serial]


@contextlib.contextmanager
def running_cluster(tmp_path, settings, arguments):
    directory = tmp_path / "c"
    directory.mkdir()
    lines = [f"{key} = {json.dumps(value)}\n" for key, value in settings.items()]
    (directory / "alluvium.toml").write_text("".join(lines))
    cluster = DevCluster(directory, *arguments.split())
    try:
        yield cluster
        assert cluster.find_errors() == []
    finally:
        cluster.terminate()


class Fleet:
    """Generates rows of the table `bulk`. Their values are random, so files stay large."""

    CHECK = "SELECT count(*) AS n, count(DISTINCT id) AS different, sum(id) AS total FROM bulk"

    def __init__(self):
        self.rows, self.rng = 0, random.Random(1)

    def next_body(self, rows, devices=499):
        ids, self.rows = range(self.rows, self.rows + rows), self.rows + rows
        return "\n".join(
            f"bulk,device_id=d{n % devices} id={n}i,"
            + ",".join(f"{field}={self.rng.random():.17f}" for field in "abcd")
            + f" {n + 1}"
            for n in ids
        )

    def write(self, cluster, rows):
        """Writes like a client that retries after a 503. Any other error fails the test."""
        request = ("ingest-1", "/write?db=default", self.next_body(rows))
        response = cluster.request_until(lambda response: response[0] != 503, *request)
        assert response[0] == 204, response

    def load(self, cluster, rows):
        """Writes and compacts, and returns the bytes of each shard."""
        for _ in range(rows // 5_000):
            self.write(cluster, 5_000)
        for statement in ("FLUSH", "COMPACT"):
            run(cluster, statement)
        sizes = cluster.sql("SELECT shard_id, sum(bytes) AS bytes FROM system.files GROUP BY 1")
        return {row["shard_id"]: row["bytes"] for row in sizes}

    def expected(self):
        """Returns the result of `CHECK` if every row is stored once."""
        return [{"n": self.rows, "different": self.rows, "total": sum(range(self.rows))}]


def run(cluster, statement):
    cluster.request_until(lambda a: a[0] == 200, "query-1", "/sql", statement, TIMEOUT_S)


def metric(text, name):
    return float(re.search(rf"^alluvium_{name} (\S+)", text, re.MULTILINE)[1])


def storage_metric(cluster, name):
    """Returns the sum of a metric over the storage nodes."""
    responses = (
        cluster.request_until(lambda a: a[0] == 200, node, "/metrics")
        for node in cluster.nodes_with_role("storage")
    )
    return sum(metric(body, name) for _, body in responses)


def is_settled(cluster):
    return not cluster.sql("SELECT move_id FROM system.moves WHERE state = 'running'")


@pytest.mark.parametrize(
    "limits",
    [
        {"split_bytes": "100KiB", "split_rows_per_second": 0},
        {"split_bytes": 0, "split_rows_per_second": 20},
    ],
    ids=["size", "rate"],
)
def test_shards_split_under_load_without_an_error_to_a_retrying_client(tmp_path, limits):
    settings = limits | {"split_interval": "2s", "split_max_shards_per_node": 4}
    with running_cluster(tmp_path, settings, "--shards 1") as cluster:
        fleet, writer = Fleet(), Writer(cluster)
        writer.start()
        writer.wait_for_progress()
        reader = Reader(cluster, writer)
        reader.start()

        def grow_and_count_shards():
            fleet.write(cluster, 1_000)
            run(cluster, "FLUSH")
            return len(cluster.sql("SELECT shard_id FROM system.shards"))

        try:
            for shards in (2, 3, 4):
                cluster.wait(f"{shards} shards exist", lambda: grow_and_count_shards() >= shards)
            cluster.wait(
                "the limit on shards postpones a split",
                lambda: grow_and_count_shards() and storage_metric(cluster, "postponed_splits"),
            )
            writer.wait_for_progress()
        finally:
            writer.stopped.set()
            for thread in (writer, reader):
                thread.join(TIMEOUT_S)

        assert not writer.errors, writer.errors[:3]
        assert reader.query_count > 0 and not reader.errors, reader.errors[:3]
        splits = cluster.sql("SELECT state FROM system.moves WHERE kind = 'split'")
        assert splits == [{"state": "done"}] * 3
        assert storage_metric(cluster, "automatic_splits_total") == 3
        assert cluster.sql(Fleet.CHECK) == fleet.expected()
        rows = cluster.sql("SELECT count(*) AS n, count(DISTINCT v) AS different FROM m")[0]
        # The last body may have been stored without the writer receiving the acknowledgement.
        assert rows["n"] == rows["different"] and rows["n"] - writer.acknowledged in (0, 20)


def test_standalone_node_stops_splitting_for_one_hot_device_and_resumes_for_many(tmp_path):
    options = "--shards 1 --split-rows-per-second 20 --split-interval 1s"
    server = Server(tmp_path / "data", *options.split(), "--split-max-shards-per-node", 4)
    fleet = Fleet()

    def write_until(devices, condition):
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            assert time.monotonic() < deadline, "".join(server.output[-20:])
            body = fleet.next_body(200, devices)
            while (response := server.request("/write", body, db="default"))[0] == 503:
                assert time.monotonic() < deadline, response
            assert response[0] == 204, response

    def shards():
        return len(server.sql("SELECT shard_id FROM system.shards"))

    def postponements():
        return sum("a few devices cause" in line for line in list(server.output))

    try:
        write_until(1, lambda: postponements() >= 3)
        assert shards() == 2
        write_until(499, lambda: shards() == 4)
        server.kill()
        server.start()
        assert shards() == 4
        assert server.sql(Fleet.CHECK) == fleet.expected()
    finally:
        server.kill()


def test_joining_nodes_receive_shards_at_the_same_time_but_one_at_a_time_each(tmp_path):
    rate = 50_000
    settings = {"max_moves_per_node": 1, "move_bytes_per_second": rate}
    arguments = "--storage 6 --replicas 1 --shards 12 --ingest 1 --query 2"
    with running_cluster(tmp_path, settings, arguments) as cluster:
        # A node that returns from a drain is as empty as a new one.
        joining = cluster.nodes_with_role("storage")[3:]
        for node in joining:
            cluster.run_cluster_command("drain", node, "--wait")
        cluster.wait("the shards have moved", lambda: is_settled(cluster))
        fleet = Fleet()
        sizes = fleet.load(cluster, 80_000)
        last_id = cluster.sql("SELECT max(move_id) AS id FROM system.moves")[0]["id"]
        for node in joining:
            cluster.run_cluster_command("drain", node, "--cancel")

        def is_balanced():
            fleet.write(cluster, 10)
            placed = [shard["placed"][0] for shard in cluster.status()["shards"]]
            return all(placed.count(node) == 2 for node in joining) and is_settled(cluster)

        cluster.wait("every node has two shards", is_balanced)
        moves = cluster.sql(
            "SELECT shard_id, from_nodes, to_nodes, date_part('epoch', started) AS started "
            f"FROM system.moves WHERE move_id > {last_id} ORDER BY move_id"
        )
        for move in moves:
            move["nodes"] = {move["from_nodes"], move["to_nodes"]}
            # No copy can end before this, allowing for a burst of 0.1 s.
            move["copying_until"] = move["started"] + sizes[move["shard_id"]] / rate - 0.1
        for earlier, later in itertools.combinations(moves, 2):
            if earlier["nodes"] & later["nodes"]:
                assert later["started"] >= earlier["copying_until"], moves
        concurrency = [
            sum(other["started"] <= move["started"] < other["copying_until"] for other in moves)
            for move in moves
        ]
        assert max(concurrency) == 3, moves
        assert cluster.sql(Fleet.CHECK) == fleet.expected()


def test_moves_from_one_node_share_its_bandwidth(tmp_path):
    rate = 40_000
    arguments = "--storage 4 --replicas 1 --shards 12 --ingest 1 --query 2"
    with running_cluster(tmp_path, {"move_bytes_per_second": rate}, arguments) as cluster:
        fleet = Fleet()
        sizes = fleet.load(cluster, 80_000)
        shards = [s["shard"] for s in cluster.status()["shards"] if s["placed"] == ["storage-4"]]
        assert len(shards) == 3
        started = time.monotonic()
        cluster.run_cluster_command("drain", "storage-4", "--wait")
        assert time.monotonic() - started >= sum(sizes[shard] for shard in shards) / rate - 0.1
        assert cluster.sql(Fleet.CHECK) == fleet.expected()


def copied_bytes(data_dir):
    """Returns the size of the complete and partial data files under `data_dir`."""
    total = 0
    # The complete files come first, so that one which is renamed meanwhile is not counted twice.
    for pattern in ("shards/*/data/parquet/**/*.parquet", "shards/*/data/incoming/*"):
        with contextlib.suppress(FileNotFoundError):
            total += sum(path.stat().st_size for path in data_dir.glob(pattern))
    return total


def test_lost_disk_is_rebuilt_from_several_nodes_within_its_bandwidth(tmp_path):
    rate = 200_000
    arguments = "--shards 6 --ingest 1 --query 2"
    with running_cluster(tmp_path, {"move_bytes_per_second": rate}, arguments) as cluster:
        fleet = Fleet()
        total = sum(fleet.load(cluster, 80_000).values())
        assert storage_metric(cluster, "move_received_bytes_total") == 0, "flushes were throttled"
        data_dir = pathlib.Path(cluster.nodes["storage-3"]["data_dir"])
        cluster.kill_all(["storage-3"])
        shutil.rmtree(data_dir)
        empty_at = time.monotonic()

        def has_all_files():
            nonlocal empty_at
            fleet.write(cluster, 10)
            sampled_at, copied = time.monotonic(), copied_bytes(data_dir)
            if copied == 0:
                empty_at = sampled_at
            assert copied <= rate * (time.monotonic() - empty_at + 1)
            return copied >= total

        with concurrent.futures.ThreadPoolExecutor() as pool:
            restart = pool.submit(cluster.restart, "storage-3")
            cluster.wait("the files are copied", has_all_files)
            restart.result()
        cluster.request_until(lambda a: a[0] == 200, "storage-3", "/ready")
        assert storage_metric(cluster, "move_received_bytes_total") >= total
        assert cluster.sql(Fleet.CHECK) == fleet.expected()
