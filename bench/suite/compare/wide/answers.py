"""Compares results as Arrow tables, because some have too many rows for Python's lists."""

import pyarrow
from pyarrow import compute, types

# The engines add floats in different orders, and compute variances with different formulas.
TOLERANCE = 1e-7


def normalize_column(
    column: pyarrow.ChunkedArray, expected_type: pyarrow.DataType
) -> pyarrow.ChunkedArray:
    """Returns text as strings, times as integer milliseconds, and all else as floats."""
    if types.is_string(expected_type) or types.is_large_string(expected_type):
        return column.cast(pyarrow.string())
    if types.is_temporal(expected_type):
        # ClickHouse's type DateTime arrives as a number of seconds.
        if types.is_integer(column.type):
            column = column.cast(pyarrow.int64()).cast(pyarrow.timestamp("s"))
        return column.cast(pyarrow.timestamp("ms")).cast(pyarrow.int64())
    return column.cast(pyarrow.float64())


def normalize(table: pyarrow.Table, schema: pyarrow.Schema) -> pyarrow.Table:
    """Returns a sorted table whose columns are named by their positions."""
    columns = map(normalize_column, table.columns, schema.types, strict=True)
    table = pyarrow.table({str(number): column for number, column in enumerate(columns)})
    return table.sort_by([(name, "ascending") for name in table.column_names])


def match_cells(
    expected: pyarrow.ChunkedArray, actual: pyarrow.ChunkedArray
) -> pyarrow.ChunkedArray:
    matches = compute.equal(expected, actual)
    if types.is_floating(expected.type):
        error = compute.abs(compute.subtract(expected, actual))
        limit = compute.multiply(compute.add(compute.abs(expected), 1), TOLERANCE)
        matches = compute.less_equal(error, limit)
    return compute.coalesce(matches, compute.and_(expected.is_null(), actual.is_null()))


def find_difference(expected: pyarrow.Table, actual: pyarrow.Table) -> str | None:
    """Describes a difference from the oracle's table, or returns None. Order is ignored."""
    if expected.num_rows != actual.num_rows:
        return f"{actual.num_rows} rows instead of {expected.num_rows}"
    if not expected.num_rows:
        return None
    if expected.num_columns != actual.num_columns:
        return f"{actual.num_columns} columns instead of {expected.num_columns}"

    tables = [normalize(table, expected.schema) for table in (expected, actual)]
    for number, name in enumerate(expected.column_names):
        row = compute.index(match_cells(*(table[number] for table in tables)), False).as_py()
        if row >= 0:
            want, got = (tuple(table.slice(row, 1).to_pylist()[0].values()) for table in tables)
            return f"{got} instead of {want}, in the column {name}"
    return None
