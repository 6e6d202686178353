"""Tests the expressions of materialized views through failures, renames, widening and upgrades.

`test_view_aggregates.py` compares their values with those of the rows at random.
"""

import contextlib

import pytest

from harness import wait_until
from harness.view_nodes import Node, plan, values

HOUR, DAY = 3600, 86_400
DAILY = "SELECT time_bucket('1d', time) AS time, device_id, {} FROM {} GROUP BY 1, 2"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with contextlib.closing(Node(tmp_path_factory.mktemp("expressions"))) as node:
        yield node


def create(node, table, columns, verb="CREATE"):
    node.sql(f"{verb} MATERIALIZED VIEW {table}_v AS {DAILY.format(columns, table)}")


def read(node, table):
    """Returns the aggregates of the view of `table`, by device and day."""
    rows = values(node, f"SELECT * FROM {table}_v ORDER BY device_id, time")
    return [row[2:] for row in rows]


def freeze(node, table):
    node.sql(f"ALTER TABLE {table} SET retention = '1d' PURGE")
    node.sql("COMPACT")
    assert values(node, f"SELECT count(*) FROM {table}") == [(0,)]


def create_again(node, view):
    """Replaces `view` with the text of its own definition, and returns that."""
    definition = f"SELECT definition FROM system.materialized_views WHERE name = '{view}'"
    [(text,)] = values(node, definition)
    node.sql(f"CREATE OR REPLACE MATERIALIZED VIEW {view} AS {text}")
    return text


def scanned_rows(node, query):
    node.sql(query)
    quoted = query.replace("'", "''")
    [(rows,)] = values(node, f"SELECT rows_scanned FROM system.queries WHERE sql = '{quoted}'")
    return rows


def test_failure_affects_only_its_series_bucket_and_column(node):
    # The first day of `a` spans several batches, and fails in the last of them.
    count = 20_000
    node.write("\n".join(f"pump,device_id=a n={int(t < count - 1)}i {t}" for t in range(count)))
    node.write(f"pump,device_id=a n=3i {DAY}\npump,device_id=b n=4i 0")
    create(
        node, "pump", "sum(12 / n) AS q, count(*) FILTER (WHERE 12 / n > 3) AS k, sum(n + 1) AS s"
    )
    expected = [(None, None, 2 * count - 1), (4, 1, 4), (3, 0, 5)]
    assert read(node, "pump") == expected

    query = "SELECT sum(12 / n) FROM pump"
    assert "pump_v" in plan(node, query)
    assert "Divide by zero" in node.error(query)
    assert values(node, f"{query} WHERE device_id = 'b'") == [(3,)]
    assert values(node, f"{query} WHERE time < to_timestamp(100)") == [(1203,)]

    freeze(node, "pump")
    assert read(node, "pump") == expected
    errors = "SELECT error FROM system.materialized_views WHERE name = 'pump_v'"
    assert values(node, errors) == [(None,)]


def test_query_reads_the_rows_where_the_view_has_a_failure(node):
    node.write('note,device_id=a s="x" 0')
    create(node, "note", "max(repeat(s, 5000)) AS long")
    assert read(node, "note") == [(None,)]

    query = "SELECT max(repeat(s, 5000)) FROM note"
    assert "note_v" in plan(node, query)
    assert values(node, query) == [("x" * 5000,)]


def test_state_takes_the_rows_that_report_it(node):
    node.write(
        f"""door,device_id=a c=9,open=f 0
door,device_id=a volts=3 100
door,device_id=a c=9,open=t 300
door,device_id=a c=1,open=t 400
door,device_id=b c=9,open=f 0
door,device_id=b c=1 50
door,device_id=b c=9,open=f {DAY}
door,device_id=b c=1,open=f {DAY + 20}"""
    )
    warm, both = (
        "time_in_state(coalesce(c, 0) > 8, time)",
        "time_in_state(c > 8 AND NOT open, time)",
    )
    create(node, "door", f"{warm} AS warm, {both} AS shut")
    assert read(node, "door") == [(400, 300), (50, None), (20, 20)]

    query = f"SELECT {both} FROM door WHERE device_id = '{{}}'"
    assert "door_v" in plan(node, query.format("a"))
    assert values(node, query.format("a")) == [(300,)]
    assert "a row has only some of them" in node.error(query.format("b"))
    assert "FILTER" not in create_again(node, "door_v")


def test_expression_follows_renames_and_keeps_its_history(node):
    node.write(
        'fan,device_id=a rpm=10,amps=2,mode="rpm" 0\nfan,device_id=a rpm=3,amps=4,mode="rpm" 1'
    )
    call = "sum(fan.rpm * amps) FILTER (WHERE {0} > amps AND mode LIKE 'rpm%')"
    create(node, "fan", f"{call.format('rpm')} AS load")
    assert "fan_v" in node.error("ALTER TABLE fan DROP COLUMN amps")
    assert "fan_v" in node.error("ALTER TABLE fan DROP COLUMN mode")

    node.sql('ALTER TABLE fan RENAME COLUMN rpm TO "order"')
    renamed = call.replace("fan.rpm", '"order"').format('"order"')
    assert "fan_v" in plan(node, f"SELECT {renamed} FROM fan")
    assert "fan_v" not in plan(node, f"SELECT {renamed.replace('*', '+')} FROM fan")

    freeze(node, "fan")
    assert """"order" > "amps" AND "mode" LIKE 'rpm%'""" in create_again(node, "fan_v")
    assert read(node, "fan") == [(20,)]
    changed = DAILY.format('sum("order" + amps) AS load', "fan")
    assert "would lose" in node.error(f"CREATE OR REPLACE MATERIALIZED VIEW fan_v AS {changed}")


@pytest.mark.parametrize(
    "table, widen",
    [
        ("altered", lambda node: node.sql("ALTER TABLE altered ALTER COLUMN n TYPE DOUBLE")),
        ("written", lambda node: [node.write(f"written,device_id=a n={n} 0") for n in (7.5, 7.0)]),
    ],
)
def test_widening_computes_the_stored_buckets_again(node, table, widen):
    node.write(f"{table},device_id=a n=7i 0\n{table},device_id=a n=1i {DAY}")
    create(node, table, "sum(n / 2) AS half, max(to_hex(n)) AS hex")
    assert read(node, table) == [(3, "7"), (0, "1")]

    widen(node)
    query = f"SELECT sum(n / 2) FROM {table}"
    for statement in ("SELECT 1", "COMPACT"):
        node.sql(statement)
        assert read(node, table) == [(3.5, None), (0.5, None)]
        assert f"{table}_v" in plan(node, query)
        assert values(node, query) == [(4,)]


def test_times_dates_and_narrow_integers_keep_their_types(node):
    node.sql(
        "CREATE TABLE trip (time TIMESTAMP, device_id TAG, due DATE, s TEXT, u BIGINT UNSIGNED)"
    )
    node.sql("INSERT INTO trip VALUES ('1970-01-01 00:00:07', 'a', '2030-02-03', 'four', 5)")
    calls = "min(due) AS due, max(time + INTERVAL '1 hour') AS later, max(length(s)) AS size"
    create(node, "trip", f"{calls}, sum(u - 7) AS signed")
    expected = ("2030-02-03", "1970-01-01T01:00:07Z", 4)
    assert read(node, "trip") == [(*expected, -2)]

    assert "trip_v" in plan(node, f"SELECT {calls} FROM trip")
    assert values(node, f"SELECT {calls} FROM trip") == [expected]


@pytest.mark.parametrize(
    "zone, states_per_day",
    [("Europe/Berlin", 24), ("-05:00", 24), ("Asia/Kolkata", 96), ("America/Caracas", 96)],
)
def test_view_stores_hours_if_all_offsets_of_its_zone_are_whole(node, zone, states_per_day):
    table = "zone_" + "".join(filter(str.isalnum, zone)).lower()
    node.write("\n".join(f"{table},device_id=a v=1 {t}" for t in range(0, DAY, 300)))
    query = f"SELECT time_bucket('1d', time, '{zone}') AS day, sum(v) AS v FROM {table} GROUP BY 1"
    expected = sorted(values(node, f"{query} ORDER BY 1"))
    node.sql(f"CREATE MATERIALIZED VIEW {table}_v AS {query}")

    assert scanned_rows(node, query) == states_per_day
    assert sorted(values(node, query)) == expected
    assert sorted(values(node, f"SELECT * FROM {table}_v")) == expected


def test_expressions_wait_for_the_upgrade_and_earlier_views_keep_their_quarters(tmp_path):
    flag = "--max-cluster-version=14"
    query = (
        "SELECT time_bucket('1d', time, 'Europe/Berlin') AS day, device_id, {} FROM t GROUP BY 1, 2"
    )
    replace = f"CREATE OR REPLACE MATERIALIZED VIEW v AS {query}"

    def is_accepted(columns):
        return node.server.request("/sql", replace.format(columns), db="default")[0] == 200

    with contextlib.closing(Node(tmp_path, flag)) as node:
        node.write("\n".join(f"t,device_id=a v=1,ok=t {t}" for t in range(0, HOUR, 300)))
        for call in ("sum(v * 2)", "time_in_state(ok, time)"):
            _, _, body = node.server.request("/sql", replace.format(call), db="default")
            assert b"needs cluster version 15" in body
        assert is_accepted("sum(v) AS v")
        freeze(node, "t")

        node.server.kill()
        node.server.command.remove(flag)
        node.server.start()
        wait_until("the version is raised", lambda: is_accepted("sum(v) AS v, sum(v * 2) AS w"))
        assert values(node, "SELECT v, w FROM v") == [(12, None)]
        assert scanned_rows(node, "SELECT v FROM v") == 4
