"""The page cache and tiled files, seen through the metrics. DuckDB is the oracle."""

import os
import subprocess

import duckdb
import pyarrow
import pytest

from harness import BINARY, TIMEOUT_S
from harness.data_files import read_data_file
from harness.server import Server

START_NS = 1_767_225_600_000_000_000
LOW_BATTERY = "SELECT count(*) AS n, min(battery_pct) AS lowest FROM phone WHERE battery_pct < 60"
TEN_MINUTES = " AND time >= '2026-01-01T01:00:00' AND time < '2026-01-01T01:10:00'"


def metric(server, name):
    samples = (line.split() for line in server.request("/metrics")[2].decode().splitlines())
    return next(float(value) for key, value, *_ in samples if key == f"alluvium_page_cache_{name}")


def test_repeated_query_is_served_from_the_cache_until_an_erasure(server):
    lines = "\n".join(f"m,device_id=d{i % 10} v={i}i {i}" for i in range(100))
    assert server.request("/write", lines, db="default")[0] == 204
    server.sql("FLUSH")
    assert server.sql("SELECT sum(v) AS v FROM m") == [{"v": 4950}]
    misses, hits = metric(server, "misses_total"), metric(server, "hits_total")
    assert server.sql("SELECT sum(v) AS v FROM m") == [{"v": 4950}]
    assert metric(server, "misses_total") == misses
    assert metric(server, "hits_total") > hits and metric(server, "bytes") > 0
    server.sql("ERASE DEVICE 'd0' WAIT")
    assert metric(server, "bytes") == 0
    assert server.sql("SELECT sum(v) AS v FROM m") == [{"v": 4500}]


def test_daily_average_larger_than_the_cache_reads_no_times_and_evicts_nothing(tmp_path):
    days, rows_per_day = 3, 80_000
    # With more threads than shards, a repartition separates the aggregate from the scan.
    flags = ["--shards", max(2, len(os.sched_getaffinity(0)))]
    server = Server(tmp_path, *flags, "--page-cache-bytes", 8 * rows_per_day)
    try:
        for day in range(days):
            start = day * 86_400 * 10**9
            lines = (f"m,device_id=d{i % 10} v={day} {start + i}" for i in range(rows_per_day))
            assert server.request("/write", "\n".join(lines), db="default")[0] == 204
        assert server.request("/write", "panel,device_id=d0 v=1 0", db="default")[0] == 204
        server.sql("FLUSH")
        server.sql("COMPACT")

        def pages_of(sql):
            before = metric(server, "hits_total") + metric(server, "misses_total")
            rows = server.sql(sql)
            return rows, metric(server, "hits_total") + metric(server, "misses_total") - before

        server.sql("SELECT v FROM panel")
        _, pages_of_values = pages_of("SELECT avg(v) FROM m")
        for day in ["date_trunc('day', time)", "time::DATE", "time_bucket('1d', time)"]:
            rows, pages = pages_of(f"SELECT {day} AS day, avg(v) AS v FROM m GROUP BY 1 ORDER BY 1")
            assert [row["v"] for row in rows] == list(range(days))
            assert pages == pages_of_values, day

        misses = metric(server, "misses_total")
        server.sql("SELECT v FROM panel")
        assert metric(server, "misses_total") == misses
        assert metric(server, "evictions_total") == 0
    finally:
        server.kill()


@pytest.mark.slow
def test_ten_minutes_decode_a_small_part_of_files_that_grew_by_a_quarter(tmp_path, monkeypatch):
    path = tmp_path / "fleet.lp"
    size = ["--devices", 40, "--points", 340_000, "--interval", "10s", "--start", START_NS]
    command = [BINARY, "simulate", *map(str, size), "--out", path]
    subprocess.run(command, check=True, capture_output=True, timeout=TIMEOUT_S)
    lines = path.read_text().splitlines()
    file_bytes, shares = {}, {}
    for disabled in ["tiling", "nothing"]:
        monkeypatch.setenv("ALLUVIUM_DISABLED_OPTIMIZATIONS", disabled)
        server = Server(tmp_path / disabled, "--shards", 1)
        try:
            for start in range(0, len(lines), 50_000):
                body = "\n".join(lines[start : start + 50_000])
                assert server.request("/write", body, db="default")[0] == 204
            server.sql("FLUSH")
            server.sql("COMPACT")
            files = server.sql("SELECT * FROM system.files")
            file_bytes[disabled] = sum(file["bytes"] for file in files)
            oracle = duckdb.connect()
            paths = [str(server.data_dir / f["path"]) for f in files if "/phone/" in f["path"]]
            oracle.register("phone", pyarrow.concat_tables(map(read_data_file, paths)))
            cached_bytes = []
            for query in [LOW_BATTERY + TEN_MINUTES, LOW_BATTERY]:
                (row,) = server.sql(query)
                assert (row["n"], row["lowest"]) == oracle.execute(query).fetchone()
                cached_bytes.append(metric(server, "bytes"))
            shares[disabled] = cached_bytes[0] / cached_bytes[1]
        finally:
            server.kill()
    # The first query decodes the time and the field, and the second adds the rest of the field.
    assert shares["tiling"] > 0.9 and shares["nothing"] < 0.3, shares
    assert file_bytes["nothing"] <= 1.25 * file_bytes["tiling"], file_bytes
