"""The formats `lp` and `table` with values that no stored column has, and with wide characters."""

import pytest

from harness.server import Server


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    node = Server(tmp_path_factory.mktemp("alluvium") / "data")
    try:
        lines = "m,city=東京都 v=1i 1\nm,city=東京都 v=2i 2\nm,city=Oslo v=3i 3\n"
        assert node.request("/write", lines, db="default")[0] == 204
        yield node
    finally:
        node.kill()


def text(node, sql, format):
    status, _, body = node.request("/sql", sql, db="default", format=format)
    assert status == 200, body
    return body.decode()


@pytest.mark.parametrize(
    ("expression", "value"),
    [
        ("arrow_cast(0.1, 'Float32')", "0.1"),
        ("arrow_cast(2.25, 'Decimal128(5, 2)')", "2.25"),
        ("arrow_cast(-v, 'Int8')", "-1i"),
        ("arrow_cast(v, 'UInt16')", "1u"),
        ("arrow_cast('a\"b', 'Dictionary(Int32, Utf8)')", r'"a\"b"'),
        ("v > 0", "true"),
        ("[v, 2]", '"[1, 2]"'),
        ("time", '"1970-01-01T00:00:00.000000001Z"'),
    ],
)
def test_lp_writes_each_type_as_the_nearest_field_type(node, expression, value):
    sql = f"SELECT time, city, NULL AS absent, {expression} AS x FROM m WHERE v = 1"
    assert text(node, sql, "lp") == f"m,city=東京都 x={value} 1\n"


def test_lp_omits_null_times_and_rows_without_a_field(node):
    sql = """SELECT CASE WHEN v = 1 THEN time END AS time, city, nullif(v, 2) AS x
        FROM m ORDER BY v"""
    assert text(node, sql, "lp") == "m,city=東京都 x=1i 1\nm,city=Oslo x=3i\n"


def test_server_and_cli_align_wide_characters(node):
    sql = "SELECT city, v FROM m WHERE v > 1 ORDER BY v"
    expected = """\
┌────────┬───┐
│ city   │ v │
├────────┼───┤
│ 東京都 │ 2 │
│ Oslo   │ 3 │
└────────┴───┘
"""
    assert text(node, sql, "table") == expected
    assert node.run("sql", "--url", node.url, "--format", "table", sql).stdout == expected
