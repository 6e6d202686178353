"""Tests the log of slow queries, and their history in `system.queries`."""

import json
import re

import pytest

from harness import wait_until
from harness.issuer import Signer
from harness.protocol_node import ADMIN, ENDLESS_SQL
from harness.readers import INFLUXQL_PROTOCOLS, SQL_PROTOCOLS, Failure, Reader, start_nodes

# With this setting every statement is slow, so no test has to wait for one.
ALL_SLOW = ["--slow-query", "1ns"]
FIELDS = {"query_id", "token", "database", "tables", "duration_ms", "rows_scanned", "state"}
LINES = "\n".join(f"fridge,device_id=private{n // 3} v={n} {n}" for n in range(6))
ONE_DEVICE = "SELECT v AS private_alias FROM fridge WHERE device_id = 'private1'"


def parse_fields(line):
    if line.startswith("{"):
        event = json.loads(line)
        return {name: str(value) for name, value in event.get("fields", event).items()}
    return {name: value.strip('"') for name, value in re.findall(r'(\w+)=("[^"]*"|\S+)', line)}


def find_lines(nodes):
    return [line for node in nodes for line in list(node.output) if "slow query" in line]


def find_slow(nodes, token):
    """Returns the fields of each slow query of `token`."""
    return [fields for fields in map(parse_fields, find_lines(nodes)) if fields["token"] == token]


@pytest.mark.parametrize(
    ("count", "log_format"),
    [
        (1, "text"),
        (1, "json"),
        pytest.param(3, "text", marks=[pytest.mark.slow, pytest.mark.serial]),
    ],
)
def test_slow_query_is_logged_once_without_text_or_ids(tmp_path, count, log_format):
    protocols = SQL_PROTOCOLS + INFLUXQL_PROTOCOLS
    with start_nodes(tmp_path, count, *ALL_SLOW, "--log-format", log_format) as nodes:
        nodes[0].write("fleet", LINES)
        nodes[0].sql("CREATE VIEW shown AS SELECT * FROM fridge", "fleet")
        # On a cluster, the statements of such a token are forwarded to the node of the device.
        tokens = {
            name: nodes[0].cli("token", "create", name, "--permissions", "read")
            for name in [*protocols, "route", "failure"]
        }
        signer = Signer(tmp_path / "key.pub", "vendor", "fleet")
        flags = ["--tables=fridge", "--views=shown", "--public-key", signer.public_path]
        nodes[0].cli("issuer", "create", "vendor", "--db", "fleet", *flags)
        tokens["device"] = signer.sign("private1", read_from=0)

        for node in nodes:
            # The second statement finds its plan or its route in a cache.
            for protocol in protocols * 2:
                with Reader(node, "fleet", tokens[protocol]) as reader:
                    assert len(reader.run(protocol, ONE_DEVICE)) == 3
            for name in ["route", "device"]:
                with Reader(node, "fleet", tokens[name]) as reader:
                    for source in ["fridge", "shown"]:
                        assert reader.request(f"/api/v1/devices/private1/{source}")[0] == 200
            with Reader(node, "fleet", tokens["failure"]) as reader:
                sql = "SELECT device_id::BIGINT FROM fridge WHERE device_id = 'private1'"
                assert "private1" in reader.http(sql).message

        wait_until("all are logged", lambda: len(find_slow(nodes, "failure")) >= count)
        total = sum(node.metric("alluvium_queries_slow_total") for node in nodes)

    # The nodes have exited, so their logs are complete.
    assert len(find_lines(nodes)) == total
    assert not re.search("private|SELECT", "".join(find_lines(nodes)))
    for token in [*protocols, "route", "issuer vendor"]:
        # Some protocols also plan a statement for its columns, which scans nothing.
        queries = find_slow(nodes, token)
        assert all(query.keys() >= FIELDS for query in queries)
        summaries = [
            (query["database"], query["tables"], query["rows_scanned"], query["state"])
            for query in queries
            if query["rows_scanned"] != "0"
        ]
        assert summaries == [("fleet", "fleet.fridge", "3", "done")] * 2 * count, (token, queries)
    failures = [(query["tables"], query["state"]) for query in find_slow(nodes, "failure")]
    assert failures == [("fleet.fridge", "failed")] * count


@pytest.mark.slow
@pytest.mark.serial
def test_forwarded_statement_that_times_out_is_logged_once(tmp_path):
    sql = """SELECT max(value % 7 + v) FROM fridge, generate_series(1, 1000000000000)
             WHERE device_id = 'private1'"""
    # Only the timeout makes a statement slow.
    with start_nodes(tmp_path, 3, "--slow-query", "1h") as nodes:
        nodes[0].write("fleet", LINES)
        token = nodes[0].cli("token", "create", "staff", "--permissions", "read")
        for node in nodes * 2:
            with Reader(node, "fleet", token) as reader:
                assert reader.request("/sql", sql, timeout="1s")[0] == 504
        running = "SELECT 1 FROM system.queries WHERE state = 'running'"
        wait_until("all have ended", lambda: len(nodes[0].sql(running)) == 1)
        wait_until("all are logged", lambda: len(find_lines(nodes)) >= 6)

    for node in nodes:
        logged = map(parse_fields, find_lines([node]))
        summaries = [(query["token"], query["tables"], query["state"]) for query in logged]
        assert summaries == [("staff", "fleet.fridge", "failed")] * 2


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """A node on which only a limit makes a query slow, even if the machine is busy."""
    flags = ["--slow-query", "1h", "--query-memory-bytes", "32MiB"]
    with start_nodes(tmp_path_factory.mktemp("slow"), 1, *flags) as [node]:
        node.write("fleet", LINES)
        yield node


def connect(node, name):
    return Reader(node, "fleet", node.create_token(name, "read", "fleet"))


def time_out(reader, comment=""):
    assert reader.request("/sql", f"{ENDLESS_SQL} -- {comment}", timeout="5ms")[0] == 504


def test_query_that_ends_at_a_limit_is_logged_however_short_it_was(node):
    lines = (f"large,device_id=private{n % 2_000} v={n} {n}" for n in range(20_000))
    node.write("fleet", "\n".join(lines))
    influxql = "SELECT median(v), spread(v) FROM large WHERE time < 6h GROUP BY time(1h), *"
    hungry = "SELECT array_agg(repeat('x', 1000) || value) FROM generate_series(1, 1000000)"

    def time_out_over_postgres(reader):
        reader.connect().execute("SET statement_timeout = '100ms'")
        assert isinstance(reader.run("postgres_simple", ENDLESS_SQL), Failure)

    def time_out_in_influxql(reader):
        # The log has the SQL that InfluxQL runs. A busy node may time out before that starts.
        started = """SELECT 1 FROM system.queries
            WHERE token = 'time_out_in_influxql' AND sql LIKE '%large%' AND state <> 'done'"""

        def times_out_in_sql():
            assert reader.request("/query", q=influxql, timeout="20ms")[0] == 504
            return node.sql(started)

        wait_until("the SQL of the statement times out", times_out_in_sql)

    def exhaust_memory(reader):
        assert reader.request("/sql", hungry)[0] == 507

    for end in [time_out, time_out_over_postgres, time_out_in_influxql, exhaust_memory]:
        name = end.__name__
        with connect(node, name) as reader:
            assert len(reader.http(ONE_DEVICE)) == 3
            assert isinstance(reader.http("SELECT missing FROM fridge"), Failure)
            end(reader)

        wait_until(f"{name} is logged", lambda name=name: find_slow([node], name))
        [logged] = find_slow([node], name)
        sql = f"SELECT query_id, state FROM system.queries WHERE token = '{name}' AND slow"
        [row] = node.sql(sql)
        assert (str(row["query_id"]), row["state"]) == (logged["query_id"], "failed")


@pytest.mark.slow
def test_last_1000_slow_queries_are_kept_beside_the_last_100_of_all(node):
    with connect(node, "history") as reader:
        for number in range(1_005):
            assert reader.request("/sql", f"{ENDLESS_SQL} -- {number}", timeout="1ms")[0] == 504
        node.wait_for_endless_queries(0)
        for _ in range(100):
            reader.http("SELECT 1")

    rows = node.sql("SELECT query_id, sql, slow FROM system.queries WHERE state <> 'running'")
    assert len({row["query_id"] for row in rows}) == len(rows) == 1_100
    numbers = [int(row["sql"].rpartition(" ")[2]) for row in rows if row["slow"]]
    assert sorted(numbers) == list(range(5, 1_005))


def test_token_of_a_query_is_visible_where_its_text_is(node):
    sql = "SELECT token, sql FROM system.queries WHERE slow"
    with connect(node, "author") as author, connect(node, "stranger") as stranger:
        time_out(author, "of the author")
        wait_until("the query has ended", lambda: find_slow([node], "author"))

        own = ["author", f"{ENDLESS_SQL} -- of the author"]
        assert own in author.http(sql)
        with Reader(node, "fleet", ADMIN) as admin:
            assert own in admin.http(sql)
        assert "author" not in str(stranger.http(sql))
        assert stranger.http(f"{sql} AND token = 'author'") == []


def test_erasure_redacts_slow_queries_that_have_left_the_last_100(node):
    node.write("fleet", "fridge,device_id=forgotten v=1 1")
    sql = "SELECT sql FROM system.queries WHERE token = 'erasure' AND slow"
    with connect(node, "erasure") as reader:
        time_out(reader, "device_id = 'forgotten'")
        for _ in range(101):
            reader.http("SELECT 1")
    assert "forgotten" in str(node.sql(sql))

    node.sql("ERASE DEVICE 'forgotten' WAIT", "fleet")
    assert node.sql(sql) == [{"sql": "<redacted>"}]
