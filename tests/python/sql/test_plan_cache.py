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
    """SELECT h, sum(v) FROM {table} GROUP BY 1
       HAVING count(*) > {number} AND max(v) > {number}.5 ORDER BY 1""",
    """SELECT count(*) FROM (SELECT n - lag(n) OVER (PARTITION BY h ORDER BY time) AS step, n
                             FROM {table} WHERE time >= '{first}')
       WHERE step = 1 AND n > {number}""",
    """SELECT h, v FROM (SELECT h, v, row_number() OVER (PARTITION BY h ORDER BY time DESC) AS r
                         FROM {table} WHERE time < '{last}')
       WHERE r <= 2 ORDER BY 1, 2""",
    """SELECT h, max(v) FROM {table} JOIN sites USING (h)
       WHERE site = 's{site}' AND time >= '{first}' AND time < '{last}' GROUP BY 1 ORDER BY 1""",
    """SELECT site, count(*) FROM {table} t LEFT JOIN sites s ON t.h = s.h
       WHERE t.h = '{device}' AND time > now() - INTERVAL '{hours} hours' GROUP BY 1""",
    """SELECT count(*) FROM {table} r
       JOIN (SELECT h, max(v) AS peak FROM {table} WHERE time < '{first}' GROUP BY 1) a ON r.h = a.h
       WHERE r.time >= '{last}' AND r.v < a.peak AND r.n > {number}""",
    """SELECT count(*) FROM {table}
       WHERE h IN (SELECT h FROM sites WHERE site = 's{site}') AND time >= '{first}'""",
    """SELECT h FROM sites s WHERE NOT EXISTS (
           SELECT 1 FROM {table} t WHERE t.h = s.h AND time = '{first}' AND v > {number})
       ORDER BY 1""",
    """SELECT sum(v) FROM (SELECT v, h FROM {table} WHERE time < '{first}'
                           UNION ALL SELECT v, h FROM {table} WHERE time > '{last}')
       WHERE h = '{device}'""",
]
TIME_FORMATS = [
    "%Y-%m-%d",
    "%Y-%m-%d %H:%M",
    "%Y-%m-%dT%H:%M",
    "%Y-%m-%dT%H:%MZ",
    "%Y-%m-%d %H:%M+02:00",
    "%Y-%m-%d %H:%M:%S",
    "%Y-%m-%dT%H:%M:%S.%f",
    "%Y-%m-%d %H:%M:%S.%f-03:30",
]
TIME_OPERANDS = [
    "'{}'",
    "TIMESTAMP '{}'",
    "TIMESTAMPTZ '{}'",
    "'{}'::timestamptz",
    "CAST('{}' AS TIMESTAMP)",
    "TIMESTAMP '{}' - INTERVAL '1 hour'",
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
    node.sql("CREATE ATTRIBUTE TABLE sites (h TAG, site TEXT)", "home")
    rows = ", ".join(f"('d{device}', 's{device % 3}')" for device in range(7))
    node.sql(f"INSERT INTO sites VALUES {rows}", "home")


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
        "site": generator.randrange(4),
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


@pytest.mark.parametrize("zone", [None, "UTC", "Europe/Berlin"])
@pytest.mark.parametrize("operand", TIME_OPERANDS)
def test_every_spelling_of_a_time_shares_one_plan(node, operand, zone):
    """A zone of `None` stands for HTTP. Berlin's clocks skip the second time."""
    times = [START + datetime.timedelta(hours=hours) for hours in (10, 26.5, 50)]
    literals = [time.strftime(style) for style in TIME_FORMATS for time in times]
    with node.connect() as connection:
        connection.execute(f"SET TIME ZONE '{zone or 'UTC'}'")

        def run(sql):
            return (
                connection.execute(sql, prepare=False).fetchall() if zone else node.sql(sql, "home")
            )

        query = f"SELECT count(v) AS n FROM panel WHERE h = 'd1' AND time >= {operand}"
        run(query.format("2024-03-31 12:00:00"))
        for literal in literals:
            sql = query.format(literal)
            expected = run(sql + UNCACHED)
            before = node.metric(HITS)
            assert run(sql) == expected, sql
            assert node.metric(HITS) == before + 1, sql


def test_text_that_resembles_a_time_is_compared_as_written(node):
    notes = ["2024-03-31 10:00", "2024-03-31 10:00:00", "2024-03-31T10:00"]
    lines = [f'notes,h=d{index} note="{note}"' for index, note in enumerate(notes)]
    assert node.request("/write", "\n".join(lines), db="home")[0] == 204
    for index, note in enumerate(notes):
        sql = f"SELECT h FROM notes WHERE note = '{note}' AND time > '{note}'"
        assert node.sql(sql, "home") == [{"h": f"d{index}"}]


def test_cached_join_reads_the_current_attributes(node):
    node.sql("CREATE ATTRIBUTE TABLE keepers (h TAG, keeper TEXT)", "home")
    sql = "SELECT DISTINCT h FROM panel JOIN keepers USING (h) WHERE keeper = 'ann' ORDER BY 1"
    before = node.metric(HITS)
    for device in range(3):
        node.sql(f"INSERT INTO keepers VALUES ('d{device}', 'ann')", "home")
        assert node.sql(sql, "home") == [{"h": f"d{known}"} for known in range(device + 1)]
    assert node.metric(HITS) - before == 2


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
