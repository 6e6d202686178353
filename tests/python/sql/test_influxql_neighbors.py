"""InfluxQL's deletes spare the tables of SQL, and SQL's changes spare continuous queries."""

import itertools
import json

import pytest

from harness import wait_until
from harness.protocol_node import Node, failure

NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    node = Node(tmp_path_factory.mktemp("node") / "data")
    yield node
    node.kill()


@pytest.fixture
def db(node):
    name = f"db{next(NUMBERS)}"
    node.write(name, "cpu,device_id=a,env=dev,site=x v=1,temp1=2,spare=3,ok=true")
    return name


def influxql(node, db, statement):
    status, _, body = node.request("/query", "", db=db, q=statement)
    assert status == 200 and "error" not in json.loads(body)["results"][0], body


@pytest.mark.parametrize(
    "delete",
    [
        "DROP SERIES WHERE env != 'prod'",
        "DROP SERIES FROM /.*/",
        "DELETE WHERE env !~ /prod/",
        "DELETE WHERE time < now() + 1h",
        {"start": "1970-01-01T00:00:00Z", "stop": "2100-01-01T00:00:00Z"},
    ],
)
def test_delete_reaches_attributes_and_alerts_only_by_name(node, db, delete):
    def count(table):
        return node.sql(f"SELECT count(*) AS n FROM {table}", db)[0]["n"]

    node.sql("CREATE ATTRIBUTE TABLE owners (device_id TAG, owner TEXT)", db)
    node.sql("INSERT INTO owners VALUES ('a', 'Ada')", db)
    node.sql("CREATE ALERT up EVERY '1h' AS SELECT device_id FROM cpu", db)
    wait_until("the alert has fired", lambda: count("alert_history"))

    if isinstance(delete, dict):
        assert node.request("/api/v2/delete", json.dumps(delete), bucket=db)[0] == 204
    else:
        influxql(node, db, delete)
    assert [count(table) for table in ("cpu", "owners", "alert_history")] == [0, 1, 1]

    influxql(node, db, "DROP SERIES FROM owners, alert_history")
    assert count("owners") == count("alert_history") == 0


@pytest.mark.parametrize(
    ("source", "change"),
    [
        ("mean(v) INTO hourly FROM cpu", "RENAME COLUMN v TO w"),
        ("mean(v) INTO hourly FROM cpu", "RENAME COLUMN site TO place"),
        ("mean(v) INTO hourly FROM cpu", "RENAME TO load"),
        ("mean(v) INTO hourly FROM /^cp/", "RENAME TO load"),
        ("mean(v) INTO hourly FROM cpu WHERE ok = true", "DROP COLUMN ok"),
        ("mean(/^temp/) INTO hourly FROM cpu", "RENAME COLUMN temp1 TO celsius"),
        ("mean(x) INTO hourly FROM (SELECT v AS x FROM cpu)", "RENAME COLUMN v TO w"),
    ],
)
def test_table_keeps_what_a_continuous_query_reads(node, db, source, change):
    select = f"SELECT {source} GROUP BY time(1h), site"
    influxql(node, db, f"CREATE CONTINUOUS QUERY rollup ON {db} BEGIN {select} END")
    status, message = failure(node, f"ALTER TABLE cpu {change}", db)
    assert status == 400 and "'rollup'" in message and "DROP CONTINUOUS QUERY" in message

    node.sql("ALTER TABLE cpu RENAME COLUMN spare TO temp2", db)
    node.sql("ALTER TABLE cpu RENAME COLUMN temp2 TO temp3", db)
    influxql(node, db, f"DROP CONTINUOUS QUERY rollup ON {db}")
    node.sql(f"ALTER TABLE cpu {change}", db)
