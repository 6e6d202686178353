"""Data files are readable by other tools, listed in the manifest and verified by `doctor`."""

import json
import re
import shutil

import duckdb
import pyarrow

from harness import BINARY
from harness.data_files import read_data_file
from harness.server import Server

BASE_TIME_S = 1_780_000_000


def write_mixed_rows(server):
    """Writes rows that span three days and two tables.

    They include overwrites, missing fields, late rows and names that need escaping.
    """
    lines = []
    for i in range(3_000):
        time = (BASE_TIME_S + i * 97) * 10**9 + i
        lines.append(
            f"phone,device_id=p-{i % 13},region=eu\\ {i % 3} battery={i % 100}.5,steps={i}i,"
            f'big={2**63 + i}u,on={i % 2 == 0},note="n {i}" {time}'
        )
        if i % 5 == 0:
            lines.append(f"phone,device_id=p-{i % 13},region=eu\\ {i % 3} battery=0.25 {time}")
        if i % 7 == 0:
            lines.append(f"Smart\\ TV,device_id=tv-{i % 4} volume={i % 30}i {time - 10**18 // 50}")
        if i == 1_500:
            status, _, body = server.request("/write", "\n".join(lines), db="home")
            assert status == 204, body
            lines = []
            server.sql("FLUSH", db="home")
    status, _, body = server.request("/write", "\n".join(lines), db="home")
    assert status == 204, body


def list_files(server):
    listed = server.run("inspect", "manifest", server.data_dir, "--format", "json")
    assert listed.returncode == 0, listed.stderr
    return json.loads(listed.stdout)


def as_comparable(rows):
    return sorted(tuple("" if v is None else repr(v) for v in row) for row in rows)


def test_other_tools_read_the_same_rows_from_the_files_as_sql_returns(server):
    write_mixed_rows(server)
    server.sql("COMPACT", db="home")
    files = list_files(server)
    for table in ["phone", "Smart TV"]:
        paths = [
            file["path"] for file in files if file["database"] == "home" and file["table"] == table
        ]
        paths = [path if path.startswith("/") else str(server.data_dir / path) for path in paths]
        assert paths, files
        sql_rows = server.sql(f'SELECT * FROM "{table}"', db="home")
        columns = list(sql_rows[0])
        stored = pyarrow.concat_tables(map(read_data_file, paths), promote_options="default")
        assert sorted(stored.column_names) == sorted(columns)
        projection = ", ".join(
            'epoch_ns("time")' if column == "time" else f'"{column}"' for column in columns
        )
        duckdb_rows = duckdb.from_arrow(stored).project(projection).fetchall()
        in_ns = server.sql(f'SELECT cast(time AS BIGINT) AS ns, * FROM "{table}"', db="home")
        expected = [[row["ns"] if c == "time" else row.get(c) for c in columns] for row in in_ns]
        assert len(duckdb_rows) == len(sql_rows)
        assert as_comparable(duckdb_rows) == as_comparable(expected)
        assert sum(
            f["rows"] for f in files if f["database"] == "home" and f["table"] == table
        ) == len(sql_rows)
    sql_rows = server.sql("SELECT DISTINCT date_trunc('day', time) AS day FROM phone", db="home")
    day_directories = {
        re.search(r"/day=([0-9-]+)/", f["path"])[1] for f in files if f["table"] == "phone"
    }
    assert day_directories == {row["day"][:10] for row in sql_rows}


def test_one_wide_line_does_not_widen_the_files_of_other_days(server):
    def flush(*days):
        lines = [
            f"w,device_id=a {fields} {BASE_TIME_S + day * 86_400}"
            for day, fields in enumerate(days)
        ]
        assert server.request("/write", "\n".join(lines), db="default", precision="s")[0] == 204
        server.sql("FLUSH")

    def widths():
        return sorted(
            len(
                duckdb.read_parquet(
                    str(server.data_dir / file["path"]), hive_partitioning=False
                ).columns
            )
            for file in list_files(server)
        )

    flush(",".join(f"f{i}=0" for i in range(200)), "f7=2,f8=2")
    flush("f7=1", "f8=3,f199=3")
    assert widths() == [5, 5, 202, 202]
    server.sql("COMPACT")
    assert widths() == [5, 202]
    assert [
        list(row.values()) for row in server.sql("SELECT f0, f7, f8, f199 FROM w ORDER BY time")
    ] == [[0, 1, 0, 0], [None, 2, 3, 3]]


def test_small_days_are_merged_and_survive_a_kill_a_delete_and_a_view(server):
    def write(rows):
        lines = "\n".join(f"m,device_id={device} v={v}i {at}" for (device, at), v in rows.items())
        assert server.request("/write", lines, db="default", precision="s")[0] == 204
        expected.update(rows)

    def check():
        server.sql("COMPACT")
        paths = [str(server.data_dir / f["path"]) for f in list_files(server) if f["table"] == "m"]
        assert len(paths) == 1
        query = "SELECT device_id, epoch(time)::BIGINT, v FROM read_parquet(?)"
        stored = duckdb.connect().execute(query, [paths]).fetchall()
        assert sorted(stored) == sorted((*key, v) for key, v in expected.items())
        server.kill()
        server.start()
        newest_first = [v for _, v in sorted(expected.items(), reverse=True)]
        found = server.sql("SELECT v FROM m ORDER BY time DESC")
        assert [row["v"] for row in found] == newest_first
        assert server.sql("SELECT sum(total) AS total FROM daily") == [{"total": sum(newest_first)}]

    expected = {}
    write({("a", BASE_TIME_S + hour * 3_600): hour for hour in range(30 * 24)})
    server.sql(
        "CREATE MATERIALIZED VIEW daily AS SELECT time_bucket('1d', time) AS time, device_id, "
        "sum(v) AS total FROM m GROUP BY 1, 2"
    )
    check()
    write({("a", BASE_TIME_S + 100 * 3_600): -1})
    server.sql(f"DELETE FROM m WHERE time = to_timestamp({BASE_TIME_S + 3_600})")
    del expected["a", BASE_TIME_S + 3_600]
    check()


def test_files_of_a_dropped_table_are_not_listed_as_live(server):
    write_mixed_rows(server)
    server.sql("FLUSH", db="home")
    server.sql("DROP TABLE phone", db="home")
    assert {file["table"] for file in list_files(server)} == {"Smart TV"}


def test_directory_is_removed_with_its_last_file_and_recreated_for_the_next(server):
    for _ in range(2):
        lines = "\n".join(f"w,device_id=a v=1 {BASE_TIME_S + day * 86_400}" for day in range(3))
        assert server.request("/write", lines, db="default", precision="s")[0] == 204
        server.sql("FLUSH")
        (late,) = server.data_dir.rglob("late")
        server.sql("COMPACT")
        assert not late.exists()


def test_doctor_accepts_a_cleanly_stopped_directory_and_detects_a_flipped_bit(server):
    write_mixed_rows(server)
    server.sql("FLUSH", db="home")
    path = list_files(server)[0]["path"]
    path = server.data_dir / path
    assert server.stop() == 0
    healthy = server.run("doctor", server.data_dir)
    assert healthy.returncode == 0, healthy.stdout + healthy.stderr
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)
    corrupt = server.run("doctor", server.data_dir)
    assert corrupt.returncode == 1
    assert path.name in corrupt.stdout + corrupt.stderr


def test_scan_merges_more_files_than_the_open_file_limit(tmp_path):
    limited = tmp_path / "limited"
    limited.write_text(f'#!/bin/sh\nulimit -n 128 && exec "{BINARY}" "$@"\n')
    limited.chmod(0o755)
    server = Server(tmp_path / "data", "--shards", 1, binary=limited)
    try:
        for day in range(150):
            lines = "\n".join(
                f"w,device_id={device} v={day}i {BASE_TIME_S + day * 86_400}" for device in "ab"
            )
            assert server.request("/write", lines, db="default", precision="s")[0] == 204
            server.sql("FLUSH")
        assert [
            row["v"] for row in server.sql("SELECT * FROM w ORDER BY device_id NULLS FIRST, time")
        ] == 2 * list(range(150))
    finally:
        server.kill()


def remove_path(relative_path):
    """Returns a function that removes a file or subdirectory from a data directory."""

    def remove(directory):
        path = directory / relative_path
        shutil.rmtree(path) if path.is_dir() else path.unlink()
        return path

    return remove


def corrupt_hard_state(relative_path):
    """Returns a function that flips a bit in the second slot of a log's hard state."""

    def flip(directory):
        path = directory / relative_path / "hard_state"
        content = bytearray(path.read_bytes())
        content[4096 + 70] ^= 1
        path.write_bytes(content)
        return path

    return flip


def test_doctor_reports_the_missing_or_corrupt_path(server, tmp_path):
    write_mixed_rows(server)
    server.sql("FLUSH", db="home")
    assert server.stop() == 0
    assert server.run("doctor", server.data_dir).returncode == 0
    corruptions = [
        remove_path("identity"),
        remove_path("meta"),
        remove_path("shards/0"),
        remove_path("shards/0/wal"),
        remove_path("shards/0/replica"),
        remove_path("shards/0/data/MANIFEST"),
        corrupt_hard_state("shards/0/wal"),
        corrupt_hard_state("meta/wal"),
    ]
    for number, corrupt in enumerate(corruptions):
        directory = tmp_path / f"copy-{number}"
        shutil.copytree(server.data_dir, directory)
        path = corrupt(directory)
        result = server.run("doctor", directory)
        findings = [line for line in result.stdout.splitlines() if line.startswith("corrupt  ")]
        assert result.returncode == 1 and any(str(path) in line for line in findings), (
            path,
            result.stdout,
            result.stderr,
        )
