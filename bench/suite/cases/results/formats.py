"""The formats of results: how a client requests and reads each, and the peers' equivalents."""

import dataclasses
import functools
import json
from collections.abc import Callable
from typing import Any

from suite.node import Node
from suite.server import DATABASE


@dataclasses.dataclass(frozen=True)
class Format:
    # Takes the node, a PostgreSQL connection to it and a query, and returns the whole response.
    fetch: Callable[[Node, Any, str], Any]
    # Converts a response to an argument of `pyarrow.table`.
    decode: Callable[[Any], Any]
    clickhouse: str
    # The format of DuckDB's `COPY … TO`, or `arrow`.
    duckdb: str | None


def fetch_http(name: str, node: Node, _: Any, sql: str) -> Any:
    return node.request("POST", "/sql", sql, db=DATABASE, format=name)[1]


def fetch_influxql(node: Node, _: Any, sql: str) -> Any:
    return node.request("GET", "/query", db=DATABASE, q=sql)[1]


def fetch_rows(is_binary: bool, _: Node, postgres: Any, sql: str) -> Any:
    return postgres.execute(sql, prepare=False, binary=is_binary)


def fetch_copy(_: Node, postgres: Any, sql: str) -> bytes:
    with postgres.cursor().copy(f"COPY ({sql}) TO STDOUT (FORMAT csv, HEADER)") as copy:
        return b"".join(copy)


def to_columns(names: list[str], rows: list[Any]) -> dict[str, list[Any]]:
    return {name: [row[index] for row in rows] for index, name in enumerate(names)}


def decode_rows(cursor: Any) -> Any:
    return to_columns([column.name for column in cursor.description], cursor.fetchall())


def decode_json(body: bytes) -> Any:
    rows = json.loads(body)
    return {name: [row[name] for row in rows] for name in rows[0]}


def decode_influxql(body: bytes) -> Any:
    [series] = json.loads(body)["results"][0]["series"]
    return to_columns(series["columns"], series["values"])


def decode_csv(body: bytes) -> Any:
    # Other cases do not need PyArrow.
    from pyarrow import BufferReader, csv

    booleans = csv.ConvertOptions(true_values=["t", "true"], false_values=["f", "false"])
    return csv.read_csv(BufferReader(body), convert_options=booleans)


def decode_arrow(body: bytes) -> Any:
    from suite.compare.clickhouse import read_table

    return read_table(body)


FORMATS = {
    "postgres-text": Format(functools.partial(fetch_rows, False), decode_rows, "TSV", "csv"),
    "postgres-binary": Format(functools.partial(fetch_rows, True), decode_rows, "RowBinary", None),
    "copy-csv": Format(fetch_copy, decode_csv, "CSV", "csv"),
    "csv": Format(functools.partial(fetch_http, "csv"), decode_csv, "CSV", "csv"),
    "json": Format(functools.partial(fetch_http, "json"), decode_json, "JSONEachRow", "json"),
    "arrow": Format(functools.partial(fetch_http, "arrow"), decode_arrow, "ArrowStream", "arrow"),
    "influxql": Format(fetch_influxql, decode_influxql, "JSONCompactEachRow", "json"),
}
