"""Floats and times come back bit for bit from the files that pack them, wherever those go."""

import math
import operator
import random
import struct
import time

import pyarrow
import pyarrow.dataset
import pyarrow.parquet
import pytest

from harness.data_files import EXCEPTIONS, read_data_file, single
from harness.server import Server

START_S = (int(time.time()) // 86_400 - 10) * 86_400
DEVICES, REPORTS = 4, 5_000
ODD_VALUES = [-0.0, 5e-324, 1e300, -1e300, 2.0**53 + 2, 0.1 + 0.2, 1e-30, 3.5e38]
COMPARISONS = {"<": operator.lt, "<=": operator.le, "=": operator.eq, ">": operator.gt}


def arbitrary(rng):
    value = struct.unpack("d", rng.randbytes(8))[0]
    return value if math.isfinite(value) else 0.0


def generate(seed):
    """Returns the fields of each row by its second. They rise, so that pages have narrow ranges."""
    rng = random.Random(seed)
    digits = rng.randrange(1, 6)

    def rarely_odd(value):
        return rng.choice([*ODD_VALUES, arbitrary(rng)]) if rng.random() < 0.002 else value

    def fields(n):
        level = (n - 7_000) / 70 + rng.random()
        row = {
            "exact": round(level, digits) + 0.0,
            "decimal": rarely_odd(round(level, digits)),
            "short": rarely_odd(single(round(level, 1))),
            "single": rarely_odd(single(level / 7e5)),
            "any": arbitrary(rng),
            "drifting": float(n) if n % REPORTS < 1_500 else level,
        }
        return row | ({"sparse": rarely_odd(n / 4)} if rng.random() < 0.3 else {})

    return {START_S + n: fields(n) for n in range(DEVICES * REPORTS)}


def write(server, rows):
    def line(second, fields):
        text = ",".join(f"{name}={value!r}" for name, value in fields.items())
        return f"m,device_id=d{(second - START_S) // REPORTS} {text} {second}"

    body = "\n".join(line(*row) for row in rows.items())
    status, _, body = server.request("/write", body, db="d", precision="s")
    assert status == 204, body


def as_bits(rows):
    return {
        second: {name: value.hex() for name, value in row.items() if isinstance(value, float)}
        for second, row in rows.items()
    }


def table_bits(table):
    seconds = [ns // 10**9 for ns in table["time"].cast(pyarrow.int64()).to_pylist()]
    return as_bits(dict(zip(seconds, table.drop_columns("time").to_pylist(), strict=True)))


def queried_bits(server):
    status, _, body = server.request("/sql", "SELECT * FROM m", db="d", format="arrow")
    assert status == 200, body
    return table_bits(pyarrow.ipc.open_stream(body).read_all())


def stored_types(path):
    return {field.name: str(field.type) for field in pyarrow.parquet.read_schema(path)}


def live_paths(server):
    return [server.data_dir / row["path"] for row in server.sql("SELECT path FROM system.files")]


def succeed(server, *arguments):
    result = server.run(*arguments)
    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 9))]
)
def test_every_bit_survives_flush_compaction_tier_export_and_backup(tmp_path, seed):
    rows = generate(seed)
    expected = as_bits(rows)
    server = Server(tmp_path / "data", "--object-store", f"file://{tmp_path}/cold")
    try:
        write(server, rows)
        for statement in ["FLUSH", "COMPACT"]:
            server.sql(statement, db="d")
            assert queried_bits(server) == expected, statement
            stored = {}
            for path in live_paths(server):
                stored |= table_bits(read_data_file(path))
                types = stored_types(path)
                assert types["decimal"].startswith("decimal") and types["single"] == "float"
                assert types["short"].endswith("(18, 1)") and "any" + EXCEPTIONS not in types
            assert stored == expected, statement

        succeed(server, "backup", "--url", server.url, "--to", f"file://{tmp_path}/backup")
        server.sql("ALTER DATABASE d SET tier_after = '7d'")
        server.sql("COMPACT", db="d")
        assert server.sql("SELECT DISTINCT tier FROM system.files") == [{"tier": "object_store"}]
        server.kill()
        server.start()
        assert queried_bits(server) == expected

        succeed(
            server, "export", "--url", server.url, "--db", "d", "--to", f"file://{tmp_path}/out"
        )
        assert table_bits(pyarrow.dataset.dataset(tmp_path / "out/m").to_table()) == expected
    finally:
        server.kill()

    succeed(
        server, "restore", "--from", f"file://{tmp_path}/backup", "--data-dir", tmp_path / "new"
    )
    restored = Server(tmp_path / "new", "--object-store", f"file://{tmp_path}/other")
    try:
        assert queried_bits(restored) == expected
    finally:
        restored.kill()


@pytest.mark.parametrize("disabled", ["nothing", "field_filters,page_cache,summaries"])
def test_filters_and_extremes_agree_with_the_values_at_the_bounds_of_pages(
    tmp_path, monkeypatch, disabled
):
    monkeypatch.setenv("ALLUVIUM_DISABLED_OPTIMIZATIONS", disabled)
    rows = generate(1)
    # One shard has one file, whose pages begin at known rows.
    server = Server(tmp_path / "data", "--shards", 1)
    try:
        write(server, rows)
        for statement in ["FLUSH", "COMPACT"]:
            server.sql(statement, db="d")
            for field in ["exact", "decimal", "short", "single"]:
                values = [row[field] for row in rows.values()]
                extremes = (
                    f"SELECT min({field}) AS a, max({field}) AS b, count({field}) AS n FROM m"
                )
                [found] = server.sql(extremes, db="d")
                assert found == {"a": min(values), "b": max(values), "n": len(values)}

                usual = [[v for v in page if 0 < abs(v) < 1e3] for page in split_pages(values)]
                bounds = [max(usual[0]), min(usual[1]), max(usual[1]), 1e300]
                bounds += [math.nextafter(bounds[0], side) for side in (-math.inf, math.inf)]
                for bound in bounds:
                    counts = " UNION ALL ".join(
                        f"SELECT '{sign}' AS sign, count(*) AS n FROM m "
                        f"WHERE {field} {sign} '{bound!r}'::DOUBLE"
                        for sign in COMPARISONS
                    )
                    assert {row["sign"]: row["n"] for row in server.sql(counts, db="d")} == {
                        sign: sum(holds(value, bound) for value in values)
                        for sign, holds in COMPARISONS.items()
                    }, (statement, field, bound)
    finally:
        server.kill()


def split_pages(values):
    return values[:16_384], values[16_384:]


def test_compaction_chooses_again_if_the_first_rows_misled(tmp_path):
    rng = random.Random(0)
    rows = {START_S + n: {"v": float(n) if n < 150_000 else rng.random()} for n in range(200_000)}
    lines = "\n".join(f"m,device_id=d v={row['v']!r} {second}" for second, row in rows.items())
    server = Server(tmp_path / "data")
    try:
        # All rows lie within one day.
        assert server.request("/write", lines, db="d", precision="ms")[0] == 204
        server.sql("FLUSH", db="d")
        [flushed] = live_paths(server)
        assert stored_types(flushed)["v"].startswith("decimal")

        server.sql("COMPACT", db="d")
        [compacted] = live_paths(server)
        assert stored_types(compacted)["v"] == "double"
        assert read_data_file(compacted)["v"].to_pylist() == [row["v"] for row in rows.values()]
    finally:
        server.kill()


def test_deletes_updates_and_last_values_see_exceptions(server):
    rows = {START_S + n: {"v": n / 10} for n in range(2_000)}
    rows[START_S + 500] = {"v": 1e300}
    rows[START_S + 1_999] = {"v": math.pi}
    write(server, rows)
    server.sql("COMPACT", db="d")
    server.kill()
    server.start()

    assert server.sql("SELECT v FROM latest(m)", db="d") == [{"v": math.pi}]
    assert server.sql("SELECT max(v) AS v FROM m", db="d") == [{"v": 1e300}]
    server.sql(f"DELETE FROM m WHERE time = to_timestamp({START_S + 500})", db="d")
    del rows[START_S + 500]
    rows[START_S + 7] = {"v": -0.0}
    write(server, {START_S + 7: rows[START_S + 7]})
    assert queried_bits(server) == as_bits(rows)
    server.sql("COMPACT", db="d")
    assert queried_bits(server) == as_bits(rows)


def test_times_have_the_coarsest_unit_that_keeps_all_of_them(server):
    times = []
    for unit, added in [
        ("ms", [-(10**9) + 7 * 10**6 * n for n in range(100)]),
        ("us", [-(10**9) + 5_000]),
        ("ns", [-(10**9) + 3]),
    ]:
        lines = "\n".join(f"m,device_id=d v=1 {ns}" for ns in added)
        assert server.request("/write", lines, db="d")[0] == 204
        times = sorted(times + added)
        server.sql("COMPACT", db="d")
        [path] = live_paths(server)
        assert stored_types(path)["time"] == f"timestamp[{unit}]"

        ends = "SELECT min(time)::BIGINT AS a, max(time)::BIGINT AS b FROM m"
        assert server.sql(ends, db="d") == [{"a": times[0], "b": times[-1]}]
        for bound in (ns + step for ns in (times[0], times[1], times[-1]) for step in (-1, 0, 1)):
            for sign, holds in COMPARISONS.items():
                query = (
                    f"SELECT time::BIGINT AS t FROM m WHERE time {sign} to_timestamp_nanos({bound})"
                )
                found = sorted(row["t"] for row in server.sql(query, db="d"))
                assert found == [ns for ns in times if holds(ns, bound)], query
