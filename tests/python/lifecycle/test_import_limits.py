"""`alluvium write` refuses files that expand or nest beyond its limits, and stores none of them."""

import struct

import duckdb
import pyarrow
import pyarrow.parquet
import pytest

from harness.server import Server

MIB = 1 << 20
START = 1_767_225_600


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    node = Server(tmp_path_factory.mktemp("alluvium") / "data")
    yield node
    node.kill()


def write(node, path, *flags, stdin=None):
    """Imports into the database with the name of `path`. Returns the exit code and stderr."""
    target = ["--url", node.url, "--db", path.stem, "--table=m", "--precision=s"]
    result = node.run("write", *target, *flags, *([] if stdin else [path]), stdin=stdin)
    return result.returncode, result.stderr


def refusal(node, path, **options):
    """Returns the message of an import that must stop before it stores anything."""
    code, stderr = write(node, path, **options)
    assert code == 1, stderr[:1000]
    assert not node.sql(f"SELECT * FROM system.tables WHERE database = '{path.stem}'")
    return stderr


def write_repeated(path, value_bytes, rows, **options):
    """Writes a Parquet file whose rows all have the same string."""
    indices = pyarrow.array([0] * rows, "int32")
    strings = pyarrow.DictionaryArray.from_arrays(indices, ["x" * value_bytes])
    table = pyarrow.table({"time": range(START, START + rows), "v": [1.5] * rows, "s": strings})
    options = {"compression": "zstd", "write_statistics": False, **options}
    pyarrow.parquet.write_table(table, path, dictionary_pagesize_limit=1 << 30, **options)


def test_parquet_value_beyond_the_limit_is_refused(node, tmp_path):
    path = tmp_path / "long_value.parquet"
    write_repeated(path, 40 * MIB, 100)
    assert "column 's' has a value that is longer than the limit of 8 MiB" in refusal(node, path)


def test_parquet_value_beyond_the_limit_is_found_among_short_ones(node, tmp_path):
    path = tmp_path / "one_long_value.parquet"
    strings = [str(n) for n in range(99)] + ["x" * (9 * MIB)]
    table = pyarrow.table({"time": range(START, START + 100), "v": [1.5] * 100, "s": strings})
    pyarrow.parquet.write_table(table, path)
    assert "longer than the limit of 8 MiB" in refusal(node, path)


def test_large_dictionary_value_in_many_rows_is_refused(node, tmp_path):
    path = tmp_path / "repeated.parquet"
    write_repeated(path, 1_000_000, 100_000)
    stderr = refusal(node, path)
    assert "column 's' repeats" in stderr and "the limit is 256 MiB" in stderr


@pytest.mark.slow
def test_parquet_pages_beyond_the_limit_are_refused(node, tmp_path):
    path = tmp_path / "pages.parquet"
    strings = pyarrow.array(["x" * 100_000] * 100)
    columns = {"time": range(START, START + 100), **{f"s{n}": strings for n in range(110)}}
    options = {"compression": "zstd", "use_dictionary": False, "data_page_size": 1 << 30}
    pyarrow.parquet.write_table(pyarrow.table(columns), path, **options)
    assert "the pages of a row group decompress to" in refusal(node, path)


@pytest.mark.parametrize("encoding", ["RLE_DICTIONARY", "PLAIN", "DELTA_BYTE_ARRAY"])
def test_long_strings_below_the_limits_are_stored(node, tmp_path, encoding):
    path = tmp_path / f"{encoding.lower()}.parquet"
    strings = [None if n % 9 == 0 else "x" * 100_000 + str(n % 3) for n in range(200)]
    table = pyarrow.table({"time": range(START, START + 200), "v": [1.5] * 200, "s": strings})
    options = {"use_dictionary": False, "column_encoding": {"s": encoding}}
    pyarrow.parquet.write_table(table, path, **({} if encoding == "RLE_DICTIONARY" else options))

    code, stderr = write(node, path)
    assert code == 0, stderr
    rows = node.sql("SELECT length(s) AS n, right(s, 1) AS last FROM m ORDER BY time", path.stem)
    expected = [(s and len(s), s and s[-1]) for s in strings]
    assert [(row.get("n"), row.get("last")) for row in rows] == expected


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


@pytest.mark.parametrize("depth", [1, 5_000, 500_000])
def test_nested_parquet_groups_are_refused(node, tmp_path, depth):
    # pyarrow cannot write so many levels, so this is a footer in Thrift's compact protocol.
    root = b"\x48\x06schema\x15\x02\x00"
    group = b"\x35\x00\x18\x01g\x15\x02\x00"
    leaf = b"\x15\x04\x25\x00\x18\x01v\x00"
    schema = b"\x19\xfc" + varint(depth + 2) + root + group * depth + leaf
    footer = b"\x15\x02" + schema + b"\x16\x00\x19\x0c\x00"
    path = tmp_path / "nested.parquet"
    path.write_bytes(b"PAR1" + footer + struct.pack("<I", len(footer)) + b"PAR1")
    assert "column 'g' is nested" in refusal(node, path)


@pytest.mark.parametrize("annotation", ["", "#datatype dateTime:number\n"])
def test_csv_header_beyond_the_limit_is_refused(node, tmp_path, annotation):
    path = tmp_path / "header.csv"
    names = "".join(f",c{n}" for n in range(100_000))
    path.write_text(f"{annotation}time{names}\n{START}{',1' * 100_000}\n")
    assert "100001 columns, and the limit is 30000" in refusal(
        node,
        path,
    )


def csv_rows(first, count):
    return "".join(f"{START + n},1.5,{'a' * 200}\n" for n in range(first, first + count))


@pytest.mark.parametrize(
    ("rows_before", "cell_mib"),
    [(0, 17), (3, 9), pytest.param(3, 70, marks=pytest.mark.slow)],
)
@pytest.mark.parametrize("is_pipe", [False, True])
def test_rest_of_a_long_quoted_cell_is_not_stored(node, tmp_path, rows_before, cell_mib, is_pipe):
    path = tmp_path / "cell.csv"
    cell = "\n" + csv_rows(10**6, cell_mib * MIB // 216)
    path.write_text(f'time,v,s\n{csv_rows(1, rows_before)}{START},1.5,"{cell}"\n')
    with path.open() as file:
        stderr = refusal(node, path, **({"stdin": file} if is_pipe else {}))
    assert f"line {rows_before + 2} is longer than the limit of 8 MiB" in stderr


@pytest.mark.slow
@pytest.mark.parametrize("file_mib", [9, 70])
def test_stray_quote_rejects_only_its_line(node, tmp_path, file_mib):
    path = tmp_path / "stray.csv"
    rows = file_mib * MIB // 216
    path.write_text(f'time,v,s\n{START},1.5,"open\n{csv_rows(1, rows)}')
    code, stderr = write(node, path, "--dry-run")
    assert code == 4 and "stray.csv:2: a quote is not closed" in stderr, stderr
    assert "rejected 1 line" in stderr


def test_rest_of_a_long_string_in_line_protocol_is_not_stored(node, tmp_path):
    path = tmp_path / "lines.lp"
    text = "".join(f"inner v=1,pad={'1' * 200} {n}\n" for n in range(17 * MIB // 216))
    path.write_text(f'm v=1 1\nm s="\n{text}" 2\n')
    code, stderr = write(node, path)
    assert code in (1, 4), stderr[:1000]
    assert not node.sql("SELECT * FROM system.tables WHERE \"table\" = 'inner'")


@pytest.mark.slow
def test_large_pages_of_duckdb_are_read(node, tmp_path):
    path = tmp_path / "duckdb.parquet"
    texts = ", ".join(f"n || repeat('{name}', 900) AS {name}" for name in "abc")
    rows = f"SELECT {START} + n AS time, {texts} FROM range(110000) numbers(n)"
    duckdb.sql(f"COPY ({rows}) TO '{path}' (COMPRESSION zstd)")

    code, stderr = write(node, path, "--tags=")
    assert code == 0, stderr
    assert node.sql("SELECT count(c) AS n FROM m", "duckdb") == [{"n": 110_000}]
