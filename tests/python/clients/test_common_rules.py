"""Tests that every path has the same retries, durations and times."""

import json
import time

import psycopg
import pytest

from harness.lossy_proxy import lossy_proxy
from harness.protocol_node import ADMIN, failure

ISO_TIMES = [
    "2026-03-01T12",
    "2026-3-1 12:0:0",
    "2026.03.01 12:00",
    "20260301T130000+0100",
    "2026-03-01T12:00:00,000Z",
    "2026-03-01 21:00 JST",
    "2026-03-01 13:00 europe/vienna",
    "2026-03-01 13:00:00 +0100 CET",
    "2026-03-01T13:00:00+01:00[Europe/Vienna]",
]


def test_write_outlasts_the_failures_of_a_proxy_and_stores_once(server):
    failures = [502, 429, 504, 408]
    with lossy_proxy(server, failures) as url:
        started = time.monotonic()
        result = server.run("write", "--url", url, input="m v=1\n")

    assert (result.returncode, failures) == (0, []), result.stderr
    assert time.monotonic() - started >= 1, "Retry-After was ignored"
    assert server.sql("SELECT v FROM m") == [{"v": 1}]


def test_import_retries_the_lookup_of_its_table(server, tmp_path):
    file = tmp_path / "m.csv"
    file.write_text("time,device_id,v\n2026-01-01T00:00:00Z,a,1\n")
    with lossy_proxy(server, [429]) as url:
        result = server.run("write", "--url", url, "--table", "m", "--retry-timeout", "1s", file)

    assert result.returncode == 0, result.stderr
    assert server.sql("SELECT v FROM m") == [{"v": 1}]


@pytest.mark.parametrize(
    "sql",
    [
        "ALTER DATABASE home SET retention = '1h30M'",
        "ALTER DATABASE home SET future_limit = '6M'",
        "ALTER DATABASE home SET tier_after = '6M'",
        "CREATE ALERT a EVERY '6M' AS SELECT 1",
        "SELECT time_bucket('6 M', now())",
    ],
)
def test_capital_m_is_not_minutes_in_sql(node, sql):
    assert "write mo for months or min for minutes" in str(failure(node, sql))


def test_capital_m_is_not_minutes_in_a_lifetime(node):
    flags = ["--url", node.url, "--token", ADMIN, "--permissions", "read", "--expires", "6M"]
    result = node.run("token", "create", "t", *flags)
    assert result.returncode != 0 and "write mo for months or min for minutes" in result.stderr


def test_json_and_copy_read_the_same_times(node):
    node.create_table("iso", "time TIMESTAMPTZ, device_id TAG, a BIGINT, b BIGINT")
    records = [{"time": text, "device_id": text, "a": 1} for text in ISO_TIMES]
    assert node.request("/api/v1/write/json", json.dumps(records), db="home", table="iso")[0] == 204

    statement = "COPY iso (time, device_id, b) FROM STDIN"
    with node.connect() as connection:
        connection.execute("SET TIME ZONE 'UTC'")
        with connection.cursor().copy(statement) as copy:
            for text in ISO_TIMES:
                copy.write_row((text, text, 1))
        # This Unix time is not 1 March 1772.
        with pytest.raises(psycopg.DataError), connection.cursor().copy(statement) as copy:
            copy.write_row(("1772030112", "unix", 1))

    rows = node.sql("SELECT a, b FROM iso WHERE time = '2026-03-01T12:00:00Z'", db="home")
    assert rows == [{"a": 1, "b": 1}] * len(ISO_TIMES)
