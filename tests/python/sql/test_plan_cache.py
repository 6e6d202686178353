"""A cached plan returns what planning the same statement with its literals returns."""

import datetime
import json
import random

import psycopg
import pytest

HITS = "alluvium_query_plan_cache_hits_total"
# Berlin changes to summer time on the second day.
START = datetime.datetime(2024, 3, 30, tzinfo=datetime.UTC)
# A statement of this length is not cached.
UNCACHED = " -- " + "x" * 5000
PANEL = """SELECT time_bucket('1h', time) AS t, sum(v) AS v FROM {table} WHERE {filter}
           GROUP BY 1 ORDER BY 1"""
FILTERS = [
    "h = '{device}' AND time >= '{first}' AND time < '{last}'",
    "h = '{device}' AND time BETWEEN '{first}' AND '{last}'",
    "'{device}' = h AND '{first}' < time",
    "h = '{device}'::TEXT AND time > TIMESTAMP '{first}' AND time <= '{last}'::TIMESTAMPTZ",
    "time > now() - INTERVAL '{hours} hours' AND time <= now() AND h = '{device}'",
    "time >= to_timestamp({epoch}) AND time < TIMESTAMPTZ '{last}' + INTERVAL '1 day'",
    "time >= to_timestamp({epoch}000 / 1000) AND time < to_timestamp({epoch}999 / 999.0)",
    "time >= TO_DATE('{day}', 'YYYY-MM-DD')",
    "h = '{device}' AND time::DATE = '{day}'",
    "date_trunc('day', time) = DATE '{day}'",
    "extract(epoch FROM time) > {epoch}",
    "h IN ('{device}', 'd1', 'd2', 'd3', 'd4') AND time >= '{first}'",
    "h != '{device}' AND v > -{number} AND n NOT IN ({number}, 7, 8, 9)",
    "h > '{device}' OR v < {number}.5",
]
QUERIES = [PANEL.replace("{filter}", text) for text in FILTERS] + [
    """SELECT time_bucket_gapfill('20m', time) AS t, locf(sum(v)) AS v FROM {table}
       WHERE h = '{device}' AND time BETWEEN '{first}' AND '{last}' GROUP BY 1 ORDER BY 1""",
    "SELECT h, v FROM latest({table}) WHERE time < now() AND v < {number} ORDER BY 1",
    "SELECT h, v FROM device_state({table}) WHERE h = '{device}'",
    """SELECT "public"."{table}"."h", sum(v) FROM "public"."{table}"
       WHERE "public"."{table}"."time" >= '{first}' GROUP BY 1 ORDER BY 1""",
    "SELECT max(time) FROM {table} WHERE time < '{last}'",
    "SELECT count(*) FROM {table} WHERE time >= '{first}'",
    "SELECT v FROM {table} WHERE h = '{device}' AND time < '{last}' ORDER BY time DESC LIMIT 3",
]


@pytest.fixture(scope="module", autouse=True)
def tables(node):
    """`panel` and `summarized` have the same rows, in files and in memory."""
    start = int(START.timestamp())
    for steps in (range(100), range(100, 144)):
        node.sql("FLUSH", "home")
        lines = [
            f"{table},h=d{device} v={(step * 7 + device) % 40 - 10},n={step % 30}i "
            f"{(start + step * 1800) * 10**9}"
            for table in ("panel", "summarized")
            for step in steps
            for device in range(8)
        ]
        assert node.request("/write", "\n".join(lines), db="home")[0] == 204
    node.sql(
        """CREATE MATERIALIZED VIEW summary AS
           SELECT time_bucket('1h', time) AS time, h, sum(v) AS v FROM summarized GROUP BY 1, 2""",
        "home",
    )


def choose_literals(generator):
    first = START + datetime.timedelta(minutes=30 * generator.randrange(1, 90))
    last = first + datetime.timedelta(hours=generator.randrange(6, 20))
    style = generator.choice(["%Y-%m-%dT%H:%M:%SZ", "%Y-%m-%d %H:%M:%S", "%Y-%m-%d %H:%M:%S-03"])
    return {
        "device": f"d{generator.randrange(9)}",
        "first": first.strftime(style),
        "last": last.strftime(style),
        "day": first.date(),
        "epoch": int(first.timestamp()),
        "hours": generator.randrange(200_000, 300_000),
        "number": generator.randrange(1, 30),
    }


def outcome(connection, sql):
    try:
        return connection.execute(sql, prepare=False).fetchall()
    except psycopg.Error as error:
        return error.diag.message_primary


@pytest.mark.parametrize("zone", ["UTC", "Europe/Berlin"])
@pytest.mark.parametrize("query", QUERIES, ids=range(len(QUERIES)))
def test_plan_is_reused_with_other_literals(node, query, zone):
    generator = random.Random(query + zone)
    with node.connect() as connection:
        connection.execute(f"SET TIME ZONE '{zone}'")
        for table in ("panel", "summarized"):
            before = node.metric(HITS)
            for _ in range(5):
                sql = query.format(table=table, **choose_literals(generator))
                expected = connection.execute(sql + UNCACHED).fetchall()
                assert outcome(connection, sql) == expected, sql
            # A list of devices can be in another number of shards.
            assert node.metric(HITS) - before >= 3, sql


@pytest.mark.parametrize(
    ("condition", "literals"),
    [
        (
            "time >= {}",
            ["'2024-04-01'", "'2024-04-01 10:00'", "'9999-01-01'", "'1000-01-01'", "'x'"],
        ),
        ("time < {}", ["'2024-03-31 01:30:00'", "'2024-03-31 02:30:00'", "'infinity'", "NULL"]),
        ("time::DATE = {}", ["'2024-03-31'", "'2024-03-31T23:00:00-05:00'", "'2024-02-30'"]),
        (
            "v = {}",
            ["1", "0", "-0.0", "1.0", "'1'", "'-0'", "'NaN'", "1e400", "9223372036854775808"],
        ),
        ("n > {}", ["1", "0", "1.5", "-1", "'2'", "'2.5'", "18446744073709551616"]),
        ("now() - time > {}", ["'5 minutes'", "'50 years'", "'300'", "'5m'"]),
        ("time > now() - INTERVAL {}", ["'1 day'", "'50 years'", "'0.01 years'", "'9000 years'"]),
        ("time BETWEEN '2024-03-31' AND {}", ["'2024-04-01'", "'2024-03-31'", "'2024-03-01'"]),
    ],
)
def test_unusual_literal_keeps_its_meaning_or_its_error(node, condition, literals):
    with node.connect() as connection:
        connection.execute("SET TIME ZONE 'Europe/Berlin'")
        for literal in [*literals, literals[0]]:
            sql = f"SELECT count(v) FROM panel WHERE {condition.format(literal)}"
            assert outcome(connection, sql) == outcome(connection, sql + UNCACHED), sql


def test_parameters_over_http_use_the_cache(node):
    query = "SELECT count(v) AS n FROM panel WHERE h = $device AND v > $least"
    before = node.metric(HITS)
    for device, least in [("d1", 5), ("d2", 15), ("d3", -5), ("d4", -7), ("d5", 25)]:
        body = json.dumps({"db": "home", "q": query, "params": {"device": device, "least": least}})
        _, _, rows = node.request("/api/v3/query_sql", body, {"Content-Type": "application/json"})
        written = query.replace("$device", f"'{device}'").replace("$least", str(least))
        assert json.loads(rows) == node.sql(written + UNCACHED, "home")
    assert node.metric(HITS) - before == 3


def test_plan_follows_a_replaced_view(node):
    sql = "SELECT max(v) AS v FROM capped WHERE h = 'd1'"
    for limit in (5, 9):
        node.sql(f"CREATE OR REPLACE VIEW capped AS SELECT * FROM panel WHERE v <= {limit}", "home")
        for _ in range(2):
            assert node.sql(sql, "home") == [{"v": limit}]


def test_small_query_is_one_task(node):
    sql = PANEL.format(table="panel", filter="h IN ('d1', 'd2', 'd3')")
    plan = json.dumps(node.sql(f"EXPLAIN {sql}", "home"))
    assert "Repartition" not in plan and "Coalesce" not in plan and "Merge" not in plan
