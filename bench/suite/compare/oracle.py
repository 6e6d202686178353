"""DuckDB, as a contestant and as the oracle that all results are compared with."""

import datetime
import json
import math
import time

import duckdb

from suite.process import BenchmarkError, total_bytes

EPOCH = datetime.datetime(1970, 1, 1)
TIME_COLUMNS = ("time", "bucket")
# The suffix of the column with the values that a packed field cannot hold.
EXCEPTIONS = "\texceptions"
# Turns `phone,os=ios` and `steps=1i` into `{"table":"phone","os":"ios","steps":"1i"}`.
LINE_AS_JSON = """
    '{"table":"' || replace(replace(tags || ',' || fields, ',', '","'), '=', '":"') || '"}'"""


class DuckDb:
    """DuckDB in this process. It has the query methods of an `Engine`."""

    dialect = "duckdb"
    version = duckdb.__version__
    durability = "In process. It does not accept line protocol, so its load is not timed."

    def __init__(self, name, path=None):
        self.name, self.path = name, path
        self.start()

    def start(self):
        self.connection = duckdb.connect(str(self.path or ":memory:"))
        self.execute("SET enable_progress_bar = false; SET TimeZone = 'UTC'")
        self.execute("CREATE TEMP MACRO date_bin(width, t) AS time_bucket(width, t)")

    def restart(self):
        self.close()
        self.start()

    def execute(self, sql, parameters=()):
        return self.connection.execute(sql, parameters).fetchall()

    def load_lines(self, dataset, is_numbered=False):
        """Parses the lines with SQL, in arrival order, so that no code of alluvium is involved.

        The generated lines have no escapes and no string fields. With `is_numbered`, the column
        `line` has the position of each row in the file, counted from 0.
        """
        numbering = ", row_number() OVER () - 1 AS line" if is_numbered else ""
        for table, columns in dataset.tables.items():
            cells = ["line"] if is_numbered else []
            for name, kind in columns.items():
                text = f"rtrim(cells.{name}, 'i')" if kind == "BIGINT" else f"cells.{name}"
                cells.append(f"{text}::{kind} AS {name}")
            self.execute(
                f"""CREATE TABLE {table} AS
                    SELECT make_timestamp(ns // 1000) AS time, {", ".join(cells)}
                    FROM (SELECT from_json({LINE_AS_JSON}, ?) AS cells, * EXCLUDE (tags, fields)
                          FROM (SELECT *{numbering} FROM read_csv(
                              ?, delim = ' ', header = false, auto_detect = false,
                              columns = {{tags: 'VARCHAR', fields: 'VARCHAR', ns: 'BIGINT'}}))
                          WHERE starts_with(tags, '{table},'))""",
                [json.dumps(dict.fromkeys(columns, "VARCHAR")), str(dataset.path)],
            )
        self.execute("CHECKPOINT")

    def attach_files(self, files):
        """Creates a view of the Parquet files of each table, in which packed floats are DOUBLE."""
        self.execute("SET parquet_metadata_cache = true")
        for table, paths in files.items():
            options = {"hive_partitioning": False, "union_by_name": True}
            rows = self.connection.read_parquet(list(map(str, paths)), **options)
            cells = [
                f'coalesce("{name}"::DOUBLE, "{name}{EXCEPTIONS}") AS "{name}"'
                if name + EXCEPTIONS in rows.columns
                else f'"{name}"'
                for name in rows.columns
                if not name.endswith(EXCEPTIONS)
            ]
            rows.project(", ".join(cells)).create_view(table)

    def time_range(self, tables):
        """Returns the first timestamp and the one after the last, in milliseconds."""
        times = " UNION ALL ".join(f"SELECT time FROM {table}" for table in tables)
        sql = f"SELECT epoch_ms(min(time)), epoch_ms(max(time)) + 1 FROM ({times})"
        return self.execute(sql)[0]

    def reconnect(self):
        """Does nothing, because there is no socket."""

    def cpu_seconds(self):
        return time.process_time()

    def query(self, statement):
        seconds, table = self.query_arrow(statement)
        return seconds, table.to_pylist()

    def query_arrow(self, statement):
        try:
            started = time.perf_counter()
            table = self.connection.sql(statement.text).to_arrow_table()
            return time.perf_counter() - started, table
        except duckdb.Error as error:
            raise BenchmarkError(f"{self.name} failed: {error}") from None

    def stop_and_measure(self):
        self.close()
        return total_bytes([self.path])

    def close(self):
        self.connection.close()


def to_milliseconds(value):
    """Converts a time in UTC, in the form in which an engine returns it."""
    if isinstance(value, str):
        value = datetime.datetime.fromisoformat(value.removesuffix("Z"))
    if isinstance(value, datetime.datetime):
        return (value.replace(tzinfo=None) - EPOCH) // datetime.timedelta(milliseconds=1)
    return value


def normalize(rows, columns, has_ties):
    """Returns the `columns` of `rows` as sorted tuples, with times in milliseconds."""
    rows = [
        tuple(to_milliseconds(row.get(c)) if c in TIME_COLUMNS else row.get(c) for c in columns)
        for row in rows
    ]
    if has_ties and rows:
        # Several devices may share the last place of a ranking, and any of them is correct.
        last_place = min(value for _, value in rows)
        rows = [(None if value == last_place else key, value) for key, value in rows]
    return sorted(rows, key=lambda row: [(cell is not None, cell) for cell in row])


def is_equal(expected, actual, tolerance):
    if expected is None or actual is None or isinstance(expected, str):
        return expected == actual
    if isinstance(expected, list):
        lowest, highest = expected
        expected = float(min(max(lowest, actual), highest))
    if isinstance(expected, int):
        return expected == round(actual, 2)
    return math.isclose(expected, actual, rel_tol=tolerance, abs_tol=1e-9)


def find_difference(query, dialect, expected, actual):
    """Describes the first difference from the oracle's rows, or returns None. Order is ignored."""
    if len(expected) != len(actual):
        return f"{len(actual)} rows instead of {len(expected)}"
    columns = list(expected[0]) if expected else []
    tolerance = query.tolerance if dialect in query.approximate_in else 1e-9
    for want, got in zip(
        *(normalize(rows, columns, query.has_ties) for rows in (expected, actual)), strict=True
    ):
        if not all(is_equal(*cells, tolerance) for cells in zip(want, got, strict=True)):
            return f"{got} instead of {want} in the columns {', '.join(columns)}"
    return None
