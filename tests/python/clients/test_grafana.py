"""Replays the requests of Grafana's SQL and PostgreSQL data sources, and the dashboards' queries.

No Grafana server runs here. The requests are those of its data source plugins, sent in the same
way: Flight SQL statements without preparation, and PostgreSQL's simple query protocol.
test_influxql.py replays the InfluxQL data source.
"""

import datetime
import json
import shutil
import subprocess

import adbc_driver_flightsql
import adbc_driver_manager
import pyarrow
import pytest
import yaml
from psycopg import pq

from harness import ROOT
from harness.protocol_node import ADMIN, COLUMNS, MINUTE, START, in_utc

GRAFANA = ROOT / "docs/grafana"
FROM, TO = "'2026-01-01T00:00:00Z'", "'2026-01-01T01:00:00.123Z'"
TIME_FILTER = f"time >= {FROM} AND time <= {TO}"
DATE_BIN = "date_bin(interval '60 second', time, timestamp '1970-01-01T00:00:00Z')"
EPOCH = START.replace(tzinfo=datetime.UTC).timestamp()
TABLES = [("Mixed Case",), ("m",)]


def is_readable(arrow_type):
    """Returns whether Grafana shows the values of a Flight column correctly."""
    types = pyarrow.types
    if types.is_timestamp(arrow_type) or types.is_duration(arrow_type):
        return arrow_type.unit == "ns"
    checks = (types.is_string, types.is_boolean, types.is_integer, types.is_floating)
    return any(check(arrow_type) for check in checks)


def flight_sql(node, sql, db="home"):
    """Returns the rows of a statement. ADBC uses Grafana's library, arrow-go."""
    options = {
        "adbc.flight.sql.authorization_header": f"Bearer {ADMIN}",
        "adbc.flight.sql.rpc.call_header.database": db,
    }
    with (
        adbc_driver_flightsql.connect(node.flight_url, options) as database,
        adbc_driver_manager.AdbcConnection(database) as connection,
        adbc_driver_manager.AdbcStatement(connection) as statement,
    ):
        statement.set_sql_query(sql)
        table = pyarrow.RecordBatchReader.from_stream(statement.execute_query()[0]).read_all()
    assert all(map(is_readable, table.schema.types)), table.schema
    return list(zip(*(column.to_pylist() for column in table.columns), strict=True))


SQL_REQUESTS = {
    "select 1": [(1,)],
    "SELECT table_name FROM information_schema.tables WHERE table_schema = 'iox' "
    "ORDER BY table_name": TABLES,
    "SELECT table_name FROM information_schema.tables WHERE table_schema = database() "
    "ORDER BY table_name": TABLES,
    "SELECT column_name, data_type FROM information_schema.columns WHERE table_schema = 'iox' "
    "AND table_name = 'Mixed Case' ORDER BY column_name": [
        ("Value", "Float64"),
        ("time", "Timestamp(ns)"),
    ],
    f'SELECT AVG("v") FROM "m" WHERE "time" >= cast({FROM} as timestamp) AND "time" <= '
    f'cast({TO} as timestamp) AND "h" = \'a\' GROUP BY "h" LIMIT 50': [(2.0,)],
    f"SELECT \"v\" FROM iox.m WHERE {TIME_FILTER} AND h IN ('a', 'c') ORDER BY \"time\" ASC "
    "LIMIT 50": [(1.5,), (2.5,)],
    'SELECT VARIANCE("v") FROM "m" WHERE h = \'a\'': [(0.5,)],
    f"SELECT {DATE_BIN} as time_binned, count(*) FROM m GROUP BY 1 ORDER BY 1": [
        (START, 2),
        (START + MINUTE, 1),
    ],
    f"SELECT {DATE_BIN.replace('60', '0')} FROM m WHERE h = 'b'": [(START,)],
    "SELECT datepart('hour', time),datepart('day', time),datepart('month', time),"
    "datepart('year', time) FROM m WHERE h = 'b'": [(0, 1, 1, 2026)],
    "SELECT to_timestamp_seconds(1767225600), DATE '2026-01-01' AS d, 1.25::decimal(5, 2) AS n, "
    "NULL AS nothing, INTERVAL '1 day' AS i": [(START, START, 1.25, None, "1 days")],
}


@pytest.mark.parametrize("sql", SQL_REQUESTS)
def test_sql_data_source_request(node, sql):
    assert flight_sql(node, sql) == SQL_REQUESTS[sql]


def test_sql_data_source_lists_schemas_and_tag_keys(node):
    sql = (
        "SELECT DISTINCT {0} FROM information_schema.tables "
        "WHERE table_schema != 'information_schema' ORDER BY {0}"
    )
    assert {("iox",), ("other",)} <= set(flight_sql(node, sql.format("table_schema")))
    assert ("iox", "m") in flight_sql(node, sql.format("table_schema, table_name"))
    assert flight_sql(node, "SHOW TAG KEYS") == [("m", "h")]


SEARCH_PATH = "string_to_array(current_setting('search_path'),',')"
IS_IN_PATH = f"""quote_ident(table_schema) IN (
    SELECT CASE WHEN trim(s[i]) = '"$user"' THEN user ELSE trim(s[i]) END
    FROM generate_series(array_lower({SEARCH_PATH},1), array_upper({SEARCH_PATH},1)) as i,
    {SEARCH_PATH} s)"""
HIDDEN = (
    "'information_schema', 'pg_catalog', '_timescaledb_cache', '_timescaledb_catalog', "
    "'_timescaledb_internal', '_timescaledb_config', 'timescaledb_information', "
    "'timescaledb_experimental'"
)


def columns_request(table):
    parts = f"parse_ident('{table}')"
    return f"""SELECT quote_ident(column_name) AS "column", data_type AS "type"
        FROM information_schema.columns WHERE CASE WHEN array_length({parts},1) = 2
        THEN quote_ident(table_schema) = ({parts})[1] AND quote_ident(table_name) = ({parts})[2]
        ELSE quote_ident(table_name) = '{table}' AND {IS_IN_PATH} END"""


POSTGRES_REQUESTS = {
    "SELECT current_setting('server_version_num')::int/100 as version": [(1500,)],
    "SELECT extversion FROM pg_extension WHERE extname = 'timescaledb'": [],
    f"""SELECT CASE WHEN {IS_IN_PATH} THEN quote_ident(table_name)
        ELSE quote_ident(table_schema) || '.' || quote_ident(table_name) END AS "table"
        FROM information_schema.tables WHERE quote_ident(table_schema) NOT IN ({HIDDEN})
        ORDER BY CASE WHEN {IS_IN_PATH} THEN 0 ELSE 1 END, 1""": [('"Mixed Case"',), ("m",)],
    columns_request('"Mixed Case"'): [
        ('"time"', "timestamp with time zone"),
        ('"Value"', "double precision"),
    ],
    f"SELECT schema_name FROM information_schema.schemata WHERE schema_name NOT IN ({HIDDEN}, "
    "'pg_toast') ORDER BY schema_name": [("public",)],
    "SELECT quote_ident(table_name) FROM information_schema.tables "
    "WHERE quote_ident(table_schema) = quote_ident('public') ORDER BY 1": [
        ('"Mixed Case"',),
        ("m",),
    ],
    "SELECT v FROM m WHERE h IN ('b','c') ORDER BY v LIMIT 50": [(88.0,)],
    f'SELECT floor(extract(epoch from "time")/60)*60 AS "time", h, avg(v) FROM m WHERE "time" '
    f"BETWEEN {FROM} AND {TO} AND h = 'a' GROUP BY 1, 2 ORDER BY 1": [
        (EPOCH, "a", 1.5),
        (EPOCH + 60, "a", 2.5),
    ],
    'SELECT time_bucket(\'60.000s\',"time") AS "time", count(*) FROM m GROUP BY 1 ORDER BY 1': [
        (START, 2),
        (START + MINUTE, 1),
    ],
    f'SELECT extract(epoch from time) as "time" FROM m WHERE time > {FROM}': [(EPOCH + 60,)],
    "SELECT n FROM m WHERE n >= 3 AND n <= 1767229200": [(3,)],
    "SELECT floor(extract(epoch from \"time\")/2.592e+06)*2.592e+06 FROM m WHERE h = 'b'": [
        (EPOCH // 2_592_000 * 2_592_000,)
    ],
    "SELECT time, time + INTERVAL '1 minute' AS timeend, note AS text, h AS tags FROM m WHERE ok": [
        (START, START + MINUTE, "it's \\", "a")
    ],
}


@pytest.mark.parametrize("sql", POSTGRES_REQUESTS, ids=lambda sql: sql[:60])
def test_postgres_data_source_request(node, sql):
    with node.connect() as connection:
        # Without parameters, psycopg uses the simple query protocol.
        assert in_utc(connection.execute(sql, prepare=False)) == POSTGRES_REQUESTS[sql]


def test_postgres_data_source_pings_and_lists(node):
    with node.connect() as connection:
        assert connection.pgconn.exec_(b"-- ping").status == pq.ExecStatus.EMPTY_QUERY
        sql = "SELECT datname FROM pg_database WHERE datistemplate = false ORDER BY datname"
        assert {("home",), ("other",)} <= set(connection.execute(sql).fetchall())
        for table in ("m", "public.m"):
            names = [name.strip('"') for name, _ in connection.execute(columns_request(table))]
            assert sorted(names) == sorted(COLUMNS)
        cursor = connection.execute("SELECT 1; SELECT 2")
        assert (cursor.fetchall(), cursor.nextset(), cursor.fetchall()) == ([(1,)], True, [(2,)])


def dashboard_targets(name):
    """Returns the queries of a dashboard, whose data sources must be provisioned."""
    files = (GRAFANA / "provisioning/datasources").glob("*.yaml")
    sources = [source for f in files for source in yaml.safe_load(f.read_text())["datasources"]]
    provisioned = [{"type": source["type"], "uid": source["uid"]} for source in sources]
    panels = json.loads((GRAFANA / "dashboards" / name).read_text())["panels"]
    assert panels and all(panel["datasource"] in provisioned for panel in panels)
    return [target for panel in panels for target in panel["targets"]]


def test_fleet_dashboard_shows_the_simulated_fleet(node):
    node.cli("simulate", "--db", "fleet", "--devices", 10, "--points", 200, "--start", FROM[1:-1])
    for target in dashboard_targets("fleet.json"):
        sql = target["rawSql"].replace("$__timeFilter(time)", TIME_FILTER)
        rows = flight_sql(node, sql.replace("$__dateBin(time)", DATE_BIN), db="fleet")
        assert rows and all(None not in row for row in rows), sql
        if target["format"] == "time_series":
            assert [row[0] for row in rows] == sorted(row[0] for row in rows), sql


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("promtool") is None, reason="needs promtool (prometheus)")
def test_metrics_dashboard_shows_a_real_scrape(node, tmp_path):
    def scrape():
        lines = node.request("/metrics")[2].decode().splitlines()
        return dict(line.rsplit(" ", 1) for line in lines if not line.startswith("#"))

    first = scrape()
    node.write("other", "secret v=2 2")
    node.sql("SELECT count(*) FROM secret", db="other")
    second = scrape()
    series = [{"series": name, "values": f"{first[name]} {second[name]}"} for name in first]
    expressions = [target["expr"] for target in dashboard_targets("alluvium.json")]
    checks = [
        {
            "expr": "count({}) > bool 0".format(expression.replace("$__rate_interval", "5m")),
            "eval_time": "1m",
            "exp_samples": [{"labels": "{}", "value": 1}],
        }
        for expression in expressions
    ]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": checks}
    (tmp_path / "test.yaml").write_text(yaml.safe_dump({"tests": [test]}))
    result = subprocess.run(
        ["promtool", "test", "rules", tmp_path / "test.yaml"], capture_output=True, text=True
    )
    assert result.returncode == 0, result.stdout + result.stderr
