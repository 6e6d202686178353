"""Tables with thousands of fields, of which each row has few, stay within `memory_bytes`."""

import functools
import pathlib
import random
import re

import pytest

from harness import TIMEOUT_S, wait_until
from harness.sites import NOW_NS

MEMORY_MIB = 256
# An idle release build takes less than this. A debug build has far more code.
IDLE_MIB = 64
LINES_PER_WRITE = 100


def peak_mib(node):
    status = pathlib.Path(f"/proc/{node.process.pid}/status").read_text()
    return int(re.search(r"VmHWM:\s+(\d+)", status)[1]) // 1024


def value_of(field, number):
    """Returns a value of the type that `field` has, and its text in line protocol."""
    return [
        (number + 0.5, f"{number}.5"),
        (number, f"{number}i"),
        (number % 3 == 0, "t" if number % 3 == 0 else "f"),
        (f"the text of row {number}", f'"the text of row {number}"'),
    ][field % 4]


def is_stored(node, lines):
    """Sends `lines`. Returns false if the node's memtables are full."""
    status, _, body = node.request("/write", lines, db="fleet")
    assert status in (204, 503), body
    return status == 204


def write_rows(node, rows):
    """Writes a line for each pair of a row's number and its values by field."""
    for start in range(0, len(rows), LINES_PER_WRITE):
        lines = []
        for number, fields in rows[start : start + LINES_PER_WRITE]:
            values = ",".join(f"f{field}={value_of(field, number)[1]}" for field in fields)
            lines.append(f"wide,device_id=d{number % 7} {values} {NOW_NS + number}\n")
        wait_until("a write is stored", functools.partial(is_stored, node, "".join(lines)))


def test_sparse_values_come_back_from_memtables_flushes_and_compactions(sites):
    node = sites.node("node", shards=1)
    rng = random.Random(1)
    expected = {}

    def check():
        rows = node.sql(f"SELECT CAST(time AS BIGINT) - {NOW_NS} AS n, * FROM wide")
        stored = {
            row["n"]: {k: v for k, v in row.items() if k.startswith("f") and v is not None}
            for row in rows
        }
        assert stored == expected

    for _ in range(3):
        # The first fields are in most rows, and later rounds add fields to earlier rows.
        numbers = rng.sample(range(900), 600)
        rows = [(n, {*rng.sample(range(5), 4), *rng.sample(range(150), 2)}) for n in numbers]
        write_rows(node, rows)
        for number, fields in rows:
            values = {f"f{field}": value_of(field, number)[0] for field in fields}
            expected.setdefault(number, {}).update(values)
        check()
        node.sql("FLUSH")
    check()
    node.sql("COMPACT")
    check()


@pytest.mark.slow
def test_compaction_and_four_replications_stay_within_memory_bytes(sites):
    fields, rows = 4_000, 12_000
    target = sites.node("target")
    source = sites.source(target.url, "--memory-bytes", f"{MEMORY_MIB}MiB")
    limit_mib = peak_mib(source) + MEMORY_MIB - IDLE_MIB
    write_rows(source, [(number, [number % fields]) for number in range(rows)])
    source.sql("COMPACT")
    assert peak_mib(source) < limit_mib

    copies = [f"copy{number}" for number in range(4)]
    for copy in copies:
        target.sql(f"CREATE DATABASE {copy}")
        source.replicate(f"database = '{copy}'", copy)
    for copy in copies:
        source.catch_up(copy, 5 * TIMEOUT_S)
        query = "SELECT count(*) AS n, sum(f1) AS total FROM wide"
        assert target.sql(query, copy) == [{"n": rows, "total": 1 + 4_001 + 8_001}]
    assert peak_mib(source) < limit_mib
