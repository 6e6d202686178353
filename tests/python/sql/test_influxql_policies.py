"""Runs the same writes and statements about retention policies on alluvium and on InfluxDB 1."""

import json
import time
import urllib.parse

import pytest

from harness import TIMEOUT_S
from harness.influxdb1 import InfluxDb, query
from harness.server import Server

NOW_S = int(time.time())
CREATE = "CREATE RETENTION POLICY"
POLICIES = "SHOW RETENTION POLICIES"
# Each policy has the measurement `m` and one of its own.
THREE_POLICIES = f"""
    CREATE DATABASE $d
    write m,host=a v=1
    write only_autogen,room=hall c=20
    {CREATE} p ON $d DURATION INF REPLICATION 1 DEFAULT
    {CREATE} week ON $d DURATION 7d REPLICATION 1
    write m,host=b v=2
    rp=p write m,host=c,rack=r1 v=3
    rp=autogen write m,host=d v=4
    rp=week write m,host=a v=5
    rp=week write m,host=e v=6,extra=1i
    rp=week write only_week,site=x n=1i
"""
ALL_ROWS = """
    SELECT v, c FROM autogen./.*/ GROUP BY host
    SELECT v FROM p.m GROUP BY host
    SELECT v FROM week.m GROUP BY host
    SHOW MEASUREMENTS
"""

# A line is a statement or a write of one point, after any parameter of the request.
SCRIPTS = {
    "a policy has its name whether or not it is the default": f"""
        {THREE_POLICIES}
        {POLICIES}
        SELECT sum(v) FROM m
        SELECT sum(v) FROM p.m
        SELECT sum(v) FROM "autogen"."m"
        SELECT sum(v) FROM $d..m
        SELECT sum(v) FROM $d.week.m
        SELECT sum(v) FROM week./^m$/
        SELECT max(s) FROM (SELECT sum(v) AS s FROM week.m GROUP BY host)
        SELECT * FROM only_week
        SELECT * FROM missing.m
        rp=week SELECT sum(v) FROM m
        rp=week SELECT sum(v) FROM p.m
        rp=missing SELECT sum(v) FROM m
        ALTER RETENTION POLICY week ON $d DEFAULT
        write m,host=f v=10
        {POLICIES}
        SELECT sum(v) FROM m
        SELECT sum(v) FROM p.m
        ALTER RETENTION POLICY autogen ON $d DEFAULT
        SELECT sum(v) FROM m
        SELECT sum(v) FROM week.m
    """,
    "one query merges several policies": f"""
        CREATE DATABASE $d
        {CREATE} p ON $d DURATION INF REPLICATION 1
        write m,host=a v=1
        write m,host=b v=2
        rp=p write m,host=c v=4i,w=true
        rp=p write n,host=a v=8
        SELECT * FROM m, p.m GROUP BY host
        SELECT sum(v), count(w) FROM autogen.m, p.m
        SELECT max(v), host FROM m, p.m WHERE host != 'c' AND time > now() - 1h
        SELECT sum(v) FROM /./, p././ WHERE v > 1
        SELECT mean(v) FROM m, p.m WHERE time = {NOW_S}s GROUP BY time(1h), * ORDER BY time DESC
        SELECT sum(s) FROM (SELECT sum(v) AS s FROM m, p.m GROUP BY host)
    """,
    "show covers all policies": f"""
        {THREE_POLICIES}
        SHOW MEASUREMENTS
        SHOW MEASUREMENTS WHERE host = 'e'
        SHOW MEASUREMENTS LIMIT 1 OFFSET 2
        SHOW TAG KEYS
        SHOW TAG KEYS FROM week.m
        SHOW TAG VALUES WITH KEY = host
        SHOW TAG VALUES FROM m WITH KEY =~ /./ LIMIT 3 OFFSET 1
        SHOW TAG VALUES WITH KEY = host WHERE rack = 'r1'
        SHOW SERIES
        SHOW FIELD KEYS FROM week.m
        rp=week SHOW FIELD KEYS
        rp=week SHOW TAG VALUES WITH KEY = host
        db=other SHOW MEASUREMENTS ON $d
    """,
    "delete covers all policies": f"""
        {THREE_POLICIES}
        DELETE FROM m WHERE host = 'a'
        {ALL_ROWS}
        rp=p DELETE WHERE host = 'd' AND time > now() - 1h
        {ALL_ROWS}
        DROP SERIES FROM m WHERE rack = 'r1'
        {ALL_ROWS}
    """,
    "drop measurement covers all policies": f"""
        {THREE_POLICIES}
        DROP MEASUREMENT m
        DROP MEASUREMENT only_week
        {ALL_ROWS}
    """,
    "drop database covers all policies": f"""
        {THREE_POLICIES}
        DROP DATABASE $d
        DROP DATABASE $d
        {POLICIES}
        SELECT * FROM week.m
        CREATE DATABASE $d
        {POLICIES}
        SELECT * FROM week.m
        SHOW MEASUREMENTS
    """,
    "dropping a policy leaves the others": f"""
        {THREE_POLICIES}
        DROP RETENTION POLICY week ON $d
        DROP RETENTION POLICY week ON $d
        DROP RETENTION POLICY week ON missing
        {POLICIES}
        SELECT * FROM week.m
        SELECT sum(v) FROM m
        DROP RETENTION POLICY p ON $d
        {POLICIES}
        SELECT * FROM m
        SELECT sum(v) FROM autogen.m
        {CREATE} p ON $d DURATION 2d REPLICATION 1
        {POLICIES}
        SELECT * FROM m
    """,
    "a database outlives its last policy": f"""
        CREATE DATABASE $d
        DROP RETENTION POLICY autogen ON $d
        CREATE DATABASE $d
        {POLICIES}
        SHOW MEASUREMENTS
        {CREATE} month ON $d DURATION 30d REPLICATION 1 DEFAULT
        write m v=1
        {POLICIES}
        SELECT * FROM month.m
        SELECT * FROM autogen.m
        DROP RETENTION POLICY month ON $d
        CREATE DATABASE $d WITH NAME again
        {POLICIES}
    """,
    "create database names the first policy": f"""
        CREATE DATABASE $d WITH DURATION 30d REPLICATION 1 SHARD DURATION 12h NAME month
        CREATE DATABASE $d WITH DURATION 30d SHARD DURATION 12h NAME month
        CREATE DATABASE $d
        CREATE DATABASE $d WITH DURATION 31d NAME month
        CREATE DATABASE $d WITH DURATION INF NAME month
        CREATE DATABASE $d WITH DURATION 30d
        CREATE DATABASE $d WITH NAME other
        {POLICIES}
        write m v=1
        rp=month write m,host=a v=2
        SELECT sum(v) FROM month.m
        SELECT sum(v) FROM m
        SELECT sum(v) FROM autogen.m
    """,
    "settings are reported and compared": f"""
        {CREATE} p ON $d DURATION 1h REPLICATION 1
        ALTER RETENTION POLICY p ON $d DEFAULT
        CREATE DATABASE $d WITH DURATION 30m
        CREATE DATABASE $d
        {CREATE} p ON $d DURATION 1h REPLICATION 1
        {CREATE} p ON $d DURATION 1h REPLICATION 1
        {CREATE} p ON $d DURATION 2h REPLICATION 1
        {CREATE} p ON $d DURATION 1h REPLICATION 2
        {CREATE} p ON $d DURATION 1h REPLICATION 1 DEFAULT
        {CREATE} q ON $d DURATION 1s REPLICATION 1
        {CREATE} "a/b" ON $d DURATION 1h REPLICATION 1
        {CREATE} "default" ON $d DURATION 3d REPLICATION 3 SHARD DURATION 30m
        {CREATE} "one year" ON $d DURATION 52w REPLICATION 1
        ALTER RETENTION POLICY p ON $d DURATION 300d REPLICATION 2
        ALTER RETENTION POLICY "one year" ON $d SHARD DURATION 4w DEFAULT
        ALTER RETENTION POLICY autogen ON $d DURATION 90d
        ALTER RETENTION POLICY missing ON $d DURATION 1d
        {POLICIES}
        rp=default write m v=1
        SELECT * FROM m
        SELECT * FROM "default".m
    """,
}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    node = Server(tmp_path_factory.mktemp("alluvium") / "data")
    yield node
    node.kill()


@pytest.fixture(scope="module")
def oracle(tmp_path_factory):
    oracle = InfluxDb(tmp_path_factory.mktemp("influxdb"))
    try:
        oracle.wait_until_ready()
        yield oracle
    finally:
        oracle.process.kill()
        oracle.process.wait(TIMEOUT_S)


def run_line(node, db, line):
    """Returns the status of a write, or the result of a statement without its warnings."""
    parameters = {"db": db}
    first, _, rest = line.partition(" ")
    if "=" in first:
        parameters |= dict(urllib.parse.parse_qsl(first))
        line = rest

    if line.startswith("write "):
        point = f"{line.removeprefix('write ')} {NOW_S}"
        return {"status": node.request("/write", point, precision="s", **parameters)[0]}
    (result,) = query(node, line, post=True, **parameters)["results"]
    result.pop("messages", None)
    for series in result.get("series", []):
        series.setdefault("values", [])
    return result


@pytest.mark.parametrize("name", SCRIPTS)
def test_same_results_as_influxdb(node, oracle, name):
    db = name.replace(" ", "_")
    lines = SCRIPTS[name].replace("$d", db).splitlines()
    for line in filter(None, map(str.strip, lines)):
        actual = run_line(node, db, line)
        expected = run_line(oracle, db, line)
        # An error may add the remedy to InfluxDB's words.
        if "error" in expected and actual.get("error", "").startswith(expected["error"]):
            actual["error"] = expected["error"]
        assert actual == expected, line


def test_requests_of_the_tsbs_loader(node, oracle):
    def databases(server):
        (result,) = json.loads(server.request("/query", q="show databases")[2])["results"]
        (series,) = result["series"]
        return [name for (name,) in series.get("values", [])]

    create = "CREATE DATABASE benchmark WITH REPLICATION 1"
    for server in (node, oracle):
        for run in range(2):
            if "benchmark" in databases(server):
                assert server.request("/query", "", q="drop database benchmark")[0] == 200
            assert server.request("/query", consistency="all", q=create)[0] == 200
            point = f"cpu,hostname=host_{run} usage_user=58i 1451606400000000000"
            assert server.request("/write", point, db="benchmark", consistency="all")[0] == 204

        for level in ("any", "one", "quorum", "all", "ALL"):
            result = query(server, "SELECT * FROM cpu", db="benchmark", consistency=level)
            assert result["results"][0]["series"][0]["values"] == [[1451606400000, "host_1", 58]]


def test_flux_is_rejected_with_its_alternatives(node):
    status, _, body = node.request("/api/v2/query", 'from(bucket: "d")', org="any")
    message = json.loads(body)["message"]
    assert status == 400 and message.startswith("Flux is not supported")
    assert "InfluxQL" in message and "/sql" in message
