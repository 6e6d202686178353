"""Tests that `alluvium write` imports JSON correctly, or stops and names the flag that it needs."""

import json
import subprocess

import pytest

from harness import BINARY, TIMEOUT_S
from harness.server import Server

NOON = "2026-03-01T12:00:00Z"
NOON_S = 1_772_366_400


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    server = Server(tmp_path_factory.mktemp("json") / "data", "--shards", 2)
    yield server
    assert server.stop() == 0, "".join(server.output)


@pytest.fixture
def write(node, tmp_path, request):
    """Imports text into a table of this test, and returns the exit code and the output."""
    table = request.node.originalname

    def run(text, *flags):
        (tmp_path / "in.json").write_text(text)
        command = [BINARY, "write", "--url", node.url, "--table", table, tmp_path / "in.json"]
        result = subprocess.run(
            [*command, *flags], capture_output=True, text=True, timeout=TIMEOUT_S
        )
        return result.returncode, result.stdout + result.stderr

    def select(columns):
        rows = node.sql(f"SELECT {columns} FROM {table}")
        return sorted(tuple(row.values()) for row in rows)

    run.select = select
    return run


def ndjson(rows):
    return "".join(json.dumps(row) + "\n" for row in rows)


@pytest.mark.parametrize(
    ("text", "flag"),
    [
        ('{"v": 1}', "--arrival-time"),
        ('{"timestamp": 86400, "v": 1}', "--arrival-time"),
        (f'{{"tst": {NOON_S}, "v": 1}}', "--time-column tst"),
        (json.dumps({"data": [{"time": NOON_S, "v": 1}]}), "--records data"),
        (json.dumps({"data": [{"time": NOON_S, "v": 1}] * 20}, indent=1), "--records data"),
        (json.dumps([{"bn": "a", "bt": NOON_S, "v": 1}]), "--format senml"),
        (json.dumps({"time": NOON_S, "data": [{"time": NOON_S, "v": 1}] * 2}), "--records data"),
        (json.dumps({"timestamp": NOON_S, "d": [{"time": NOON_S, "v": 1}] * 30}), "--records d"),
        (json.dumps({"hourly": {"time": [NOON] * 24, "c": [1] * 24}}), "one array per column"),
        ('{"time": "01/03/2026", "v": 1}', "--time-format"),
        (ndjson({"time": NOON_S, "id": n, "v": n} for n in (1, 2)), "--tags id"),
    ],
)
def test_doubtful_file_is_refused_with_its_flag(node, write, text, flag):
    code, output = write(text)
    assert code != 0 and flag in output, output
    assert "doubtful" not in str(node.sql("SHOW TABLES"))


def test_records_of_one_long_line_become_rows(write):
    rows = [{"timestamp": NOON_S + n, "hr": {"bpm": str(60 + n % 2)}} for n in range(200_000)]
    flags = ["--records", "data", "--quoted-numbers", "number"]
    code, output = write(json.dumps({"device_id": "w", "data": rows}), *flags)
    assert code == 0 and "hr_bpm" in output, output
    columns = "count(*), min(time), max(hr_bpm), max(device_id)"
    assert write.select(columns) == [(200_000, NOON, 61, "w")]


def test_later_row_decides_the_order_of_dates(write):
    rows = [{"Date": f"{day:02}/03/2026", "Hour": "13:00", "v": day} for day in (1, 2, 3, 13)]
    flags = ["--time-column", "Date,Hour", "--time-zone", "Europe/Vienna", "--batch", "1"]
    code, output = write(ndjson(rows), *flags)
    assert code == 0, output
    assert write.select("min(time), max(time)") == [(NOON, "2026-03-13T12:00:00Z")]


def test_keys_and_dates_are_decided_within_a_later_batch(write):
    dates = ["01/01/2026", "02/02/2026", "03/03/2026", "01/03/2026", "04/04/2026", "13/03/2026"]
    rows = [{"time": f"{date} 12:00", "device_id": "a", "v": n} for n, date in enumerate(dates)]
    rows += [{"time": NOON, "device_id": "b", "v": 6}]
    rows += [{"time": NOON, "device_id": "c", "v": 7, "w": 1, "secret": 1}]
    code, output = write(ndjson(rows), "--ignore", "secret", "--batch", "2")
    assert code == 0 and "secret" not in output, output
    assert write.select(f"count(*), sum(w), sum(v) FILTER (WHERE time = '{NOON}')") == [(8, 1, 16)]


def test_order_of_rows_resolves_the_autumn_hour_across_batches(write):
    hours = enumerate(["01", "02", "02", "03"])
    text = ndjson({"time": f"2026-10-25 {h}:30", "id": i, "v": n} for n, h in hours for i in "ab")
    assert "--time-zone" in write(text, "--tags", "id")[1]

    assert write(text, "--tags", "id", "--time-zone", "Europe/Vienna", "--batch", "1")[0] == 0
    assert write.select("count(*), count(DISTINCT time)") == [(8, 4)]


def test_odd_values_and_rows_cost_no_others(write):
    values = ['"--"', "NaN", "400", '"90"', '"error"']
    lines = [f'{{"time": {NOON_S + n}, "v": {value}}}' for n, value in enumerate(values)]
    code, output = write("\n".join([*lines, '{"v": 5}']))
    assert code != 0 and "6" in output and "has no time" in output, output
    assert write.select("count(*), max(v), max(v_string)") == [(3, 400, "error")]


def test_senml_pack_is_resolved(write):
    pack = [{"bn": "m1/", "bt": NOON_S, "n": "a", "v": 1}, {"n": "b", "v": 2}]
    assert write(json.dumps(pack), "--format", "senml")[0] == 0
    assert write.select("time, name, value") == [(NOON, "m1/a", 1), (NOON, "m1/b", 2)]


def test_flags_allow_arrival_times_and_overwrites(write):
    assert write('{"timestamp": 7, "v": 1}\n{"timestamp": 7, "v": 2}', "--arrival-time")[0] == 0
    assert write(ndjson({"time": NOON_S, "v": v} for v in (4, 8)), "--overwrite")[0] == 0
    assert write.select("sum(v), sum(timestamp)") == [(11, 14)]


def test_rows_that_fit_the_table_are_stored_like_the_others(node, write):
    node.sql(
        "CREATE TABLE test_rows_that_fit_the_table_are_stored_like_the_others "
        "(time TIMESTAMP, device_id TAG, f DOUBLE, i BIGINT, b BOOLEAN, s TEXT)"
    )
    rows = [
        {"time": NOON_S + n, "device_id": f"d{n % 3}", "f": n / 2, "i": n, "b": n < 4500, "s": "é"}
        for n in range(6000)
    ]
    rows[1500] |= {"f": None, "s": None}
    rows[2500] |= {"i": "2500", "extra": 1}
    del rows[4200]["time"]
    code, output = write(ndjson(rows), "--batch", "1000")
    assert code != 0 and "in.json:4201: the record has no time" in output, output

    total = sum(range(6000)) - 4200
    columns = "count(*), sum(f), sum(i), count(*) FILTER (WHERE b), count(s), sum(extra), max(time)"
    assert write.select(columns) == [
        (5999, (total - 1500) / 2, total, 4499, 5998, 1, "2026-03-01T13:39:59Z")
    ]

    # A row in a later batch is compared with one of the first.
    assert write(ndjson([*rows[:1100], rows[0]]), "--batch", "1000")[0] == 0
    code, output = write(ndjson([*rows[:1100], rows[0] | {"f": 9}]), "--batch", "1000")
    assert code != 0 and "record 1101 would overwrite 'f'" in output, output
