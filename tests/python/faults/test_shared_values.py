"""A query that would copy one shared string for thousands of rows fails at the memory limit."""

import pathlib
import re

import pytest

from harness.server import Server

pytestmark = pytest.mark.slow

MEMORY_MIB = 256
TEXT = "string_agg('0123456789', '')"
VIEW = f"arrow_cast({TEXT}, 'Utf8View')"
DICTIONARY = f"arrow_cast({TEXT}, 'Dictionary(Int32, LargeUtf8)')"
CAST = "arrow_cast(substr(s, value % 2 + 1), 'LargeUtf8')"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    directory = tmp_path_factory.mktemp("alluvium") / "data"
    node = Server(directory, "--shards", 2, "--memory-bytes", f"{MEMORY_MIB}MiB")
    yield node
    node.kill()


def one_row(value, text_bytes):
    return f"(SELECT {value} AS s FROM range({text_bytes // 10}))"


def run_within_memory(node, sql):
    """Returns the status and the body of the response."""
    process = pathlib.Path(f"/proc/{node.process.pid}")
    (process / "clear_refs").write_text("5")
    status, _, body = node.request("/sql", sql)
    peak_kib = int(re.search(r"VmHWM:\s+(\d+)", (process / "status").read_text())[1])
    # A debug build has 100 MiB of code.
    assert peak_kib // 1024 < MEMORY_MIB + 100
    return status, body


def assert_fails_at_the_limit(node, sql):
    status, body = run_within_memory(node, sql)
    assert status == 507 and b"the limit is" in body, body[:300]


def test_sort_fails_only_if_it_would_spill_copies_of_a_shared_string(node):
    def last_row(rows):
        source = f"{one_row(VIEW, 1_000_000)}, range({rows})"
        return f"SELECT * FROM {source} ORDER BY value % 7919 OFFSET {rows - 1}"

    assert run_within_memory(node, last_row(3_000))[0] == 200
    assert_fails_at_the_limit(node, last_row(5_000_000))


@pytest.mark.parametrize(
    "query",
    [
        f"SELECT {CAST} FROM range(8192), {{}}",
        f"SELECT count(DISTINCT {CAST}) FROM range(8192), {{}}",
        f"SELECT {CAST} FROM range(8192), {{}} WHERE value + octet_length(s) > 0",
    ],
)
def test_batches_of_one_row_are_not_coalesced_beyond_the_limit(node, query):
    assert_fails_at_the_limit(node, query.format(one_row(VIEW, 1_000_000)))


@pytest.mark.parametrize(
    ("value", "expression"),
    [
        (VIEW, CAST),
        (VIEW, "arrow_cast(substr(s, value + 1), 'Dictionary(Int32, LargeUtf8)')"),
        (VIEW, "upper(s)"),
        (VIEW, "replace(s, 'x', 'y')"),
        (VIEW, "decode(s, 'hex')"),
        (DICTIONARY, "upper(s)"),
        (f"[{VIEW}]", "arrow_cast(s, 'List(LargeUtf8)')"),
        (f"[{VIEW}]", "arrow_cast(s, 'Utf8View')"),
        (f"[{VIEW}]", "array_sort(s)"),
        (f"[{VIEW}]", "array_distinct(s)"),
        (f"[{VIEW}]", "array_max(s)"),
        (f"named_struct('a', {VIEW})", """arrow_cast(s, 'Struct("a": LargeUtf8)')"""),
    ],
)
def test_shared_value_is_not_copied_beyond_the_limit(node, value, expression):
    # A batch of copies stays below the fixed limit of 512 MiB.
    assert_fails_at_the_limit(
        node, f"SELECT {expression} FROM {one_row(value, 240_000)}, range(8192)"
    )
