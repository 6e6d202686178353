"""InfluxDB's clients manage retention policies and buckets."""

import json

import influxdb
import influxdb_client
import pytest
from influxdb.exceptions import InfluxDBClientError
from influxdb_client.rest import ApiException

from harness.protocol_node import ADMIN

DAY_S = 86400


def retention_days(node, db):
    sql = f"SELECT retention_ns FROM system.databases WHERE '{db}' IN (database, qualified_name)"
    (row,) = node.sql(sql, db)
    return row["retention_ns"] and row["retention_ns"] / 10**9 / DAY_S


def v1_client(node, db, token=ADMIN):
    return influxdb.InfluxDBClient("127.0.0.1", node.port, "any", token, db)


def v2_client(node, token=ADMIN):
    return influxdb_client.InfluxDBClient(node.url, token=token, org="my org")


def rule(days):
    return influxdb_client.BucketRetentionRules(type="expire", every_seconds=days * DAY_S)


def test_client_creates_alters_and_drops_a_policy(node):
    client = v1_client(node, "app")
    with pytest.raises(InfluxDBClientError, match="database not found: app"):
        client.create_retention_policy("week", "7d", 1)
    client.create_database("app")
    for _ in range(2):
        client.create_retention_policy("week", "7d", 1)
    with pytest.raises(InfluxDBClientError, match="retention policy already exists"):
        client.create_retention_policy("week", "1d", 1)
    assert retention_days(node, "app/week") == 7
    client.alter_retention_policy("week", duration="2d", shard_duration="1d")
    client.alter_retention_policy("autogen", duration="30d")
    policies = {p["name"]: p["duration"] for p in client.get_list_retention_policies()}
    assert policies == {"autogen": "720h0m0s", "week": "48h0m0s"}
    with pytest.raises(InfluxDBClientError, match="retention policy not found: month"):
        client.alter_retention_policy("month", duration="2d")
    client.drop_retention_policy("week")
    assert [policy["name"] for policy in client.get_list_retention_policies()] == ["autogen"]
    client.drop_database("app")
    assert {"name": "app"} not in client.get_list_database()


def test_each_policy_keeps_its_retention_when_the_default_changes(node):
    node.sql("CREATE DATABASE d WITH (retention = '30d')", "home")
    client = v1_client(node, "d")
    client.create_retention_policy("short", "1d", 1, default=True)
    assert [retention_days(node, db) for db in ("d", "d/short", "d/autogen")] == [1, 1, 30]
    client.alter_retention_policy("autogen", duration="90d", default=True)
    assert [retention_days(node, db) for db in ("d", "d/short", "d/autogen")] == [90, 1, 90]


def test_retention_policy_needs_a_post(node):
    statement = "ALTER RETENTION POLICY autogen ON home DURATION 1h"
    assert node.request("/query", q=statement)[0] == 405
    assert node.request("/api/v3/query_influxql", json.dumps({"q": statement}))[0] == 400
    assert retention_days(node, "home") is None


def test_bucket_is_a_database(node):
    with v2_client(node) as client:
        assert [org.name for org in client.organizations_api().find_organizations(org="x")] == ["x"]
        buckets = client.buckets_api()
        assert buckets.find_bucket_by_name("metrics") is None
        created = buckets.create_bucket(bucket_name="metrics", retention_rules=rule(3))
        assert retention_days(node, "metrics") == 3
        assert buckets.find_bucket_by_name("metrics") == created
        assert buckets.find_bucket_by_id(created.id) == created
        with pytest.raises(ApiException, match="already exists") as conflict:
            buckets.create_bucket(bucket_name="metrics", retention_rules=rule(1))
        assert conflict.value.status == 422

        for days in (10, 0):
            created.retention_rules = [rule(days)]
            assert buckets.update_bucket(created).retention_rules[0].every_seconds == days * DAY_S
            assert retention_days(node, "metrics") == (days or None)
        created.name = "renamed"
        with pytest.raises(ApiException, match="cannot be renamed"):
            buckets.update_bucket(created)

        databases = node.sql("SELECT database FROM system.databases", "home")
        paged = [bucket.name for bucket in buckets.find_buckets_iter(limit=2)]
        assert sorted(paged) == sorted(row["database"] for row in databases)


def test_database_token_sees_one_bucket_and_needs_admin_to_change_it(node):
    with v2_client(node) as client:
        other = client.buckets_api().find_bucket_by_name("other")
    with v2_client(node, node.create_token("gateway", "read,write", "home")) as client:
        buckets = client.buckets_api()
        (home,) = buckets.find_buckets().buckets
        assert home.name == "home"
        for bucket, status in [(home, 403), (other, 404)]:
            bucket.retention_rules = [rule(1)]
            with pytest.raises(ApiException) as rejection:
                buckets.update_bucket(bucket)
            assert rejection.value.status == status
            assert retention_days(node, bucket.name) is None
