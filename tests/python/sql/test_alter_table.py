"""Tests ALTER TABLE with rows in memtables, files, caches and the WAL."""

import json
import re
import time

import pytest

from harness.protocol_node import failure, kinds, select


def restart(server):
    server.kill()
    server.start()


def rejection(node, line, db="home"):
    """Returns the reason why a line is rejected."""
    status, _, body = node.request("/write", line, db=db, precision="s")
    assert status == 400, line
    return json.loads(body)["data"][0]["error_message"]


def test_dropping_a_column_frees_its_name_for_another_type(node):
    node.write("home", 'boiler celsius="unavailable" 1')
    assert "field type conflict" in rejection(node, "boiler celsius=61.5 2")
    node.sql("ALTER TABLE boiler DROP COLUMN celsius", "home")
    for command in ("SHOW TABLES", "FLUSH", "COMPACT"):
        node.sql(command, "home")
        assert select(node, "SELECT count(*) FROM boiler") == [(1,)]
    node.write("home", "boiler celsius=61.5 2")
    assert select(node, "SELECT celsius FROM boiler ORDER BY time") == [(None,), (61.5,)]


@pytest.mark.parametrize(
    "options, table, field, stored, rejected",
    [
        ("", r"Odd\ Name", "Wärme", "9007199254740993i", "0.5"),
        ("", "if", "to", "1u", "-1i"),
        ("WITH (strict_schema = true)", "m5", "v", "1i", "0.5"),
    ],
)
def test_statement_in_a_type_conflict_repairs_it(node, options, table, field, stored, rejected):
    db = "strict" if options else "lenient"
    node.sql(f"CREATE DATABASE IF NOT EXISTS {db} {options}")
    node.write(db, f"{table} {field}={stored} 1")
    line = f"{table} {field}={rejected} 2"
    node.sql(re.search("ALTER TABLE .*", rejection(node, line, db))[0], db)
    node.write(db, line)
    name = table.replace("\\", "")
    rows = node.sql(f'SELECT "{field}" AS v FROM "{name}" ORDER BY time', db)
    assert len(rows) == 2 and rows[1]["v"] == json.loads(rejected.rstrip("iu"))


def test_changes_apply_to_files_memtables_and_caches_and_survive_replay(server):
    def write(lines):
        assert server.request("/write", lines)[0] == 204

    def rows(sql):
        return [tuple(row.values()) for row in server.sql(sql)]

    cached = "SELECT * FROM t WHERE device_id = 'd' ORDER BY time"
    write("t,device_id=d,room=a n=1i,x=10,gone=true 1")
    server.sql("FLUSH")
    write("t,device_id=d,room=a n=2i,x=20,gone=true 2")
    assert rows(cached) == rows(cached)
    for action in [
        "DROP COLUMN gone",
        "RENAME COLUMN room TO zone",
        "RENAME x TO y",
        "ALTER COLUMN n TYPE DOUBLE PRECISION",
    ]:
        server.sql(f"ALTER TABLE t {action}")
    assert list(server.sql(cached)[0]) == ["time", "device_id", "zone", "n", "y"]
    # The first line overwrites a row under the new names. The second reuses the old ones.
    write('t,device_id=d,zone=a y=11 1\nt,device_id=d,room=a n=0.5,x="new",gone=7 3')
    server.sql("ALTER TABLE t RENAME TO u")
    assert server.request("/sql", cached)[0] in (400, 404)
    write("t,device_id=d other=1 1")

    expected = [
        ("a", None, 1.0, 11.0, None, None),
        ("a", None, 2.0, 20.0, None, None),
        (None, "a", 0.5, None, "new", 7.0),
    ]
    for command in ("SHOW TABLES", None, "FLUSH", "COMPACT", None):
        server.sql(command) if command else restart(server)
        assert rows("SELECT zone, room, n, y, x, gone FROM u ORDER BY time") == expected
        assert rows("SELECT zone, room, n, y, x, gone FROM latest(u) ORDER BY time") == expected[1:]
        assert rows("SELECT count(*) FROM u WHERE zone = 'a'") == [(2,)]
        assert rows("SELECT other FROM t") == [(1.0,)]


def test_table_retention_overrides_the_database_in_both_directions(server):
    def line(table, days):
        return f"{table} days={days}i {int(time.time()) - days * 86_400}"

    def ages(table):
        return [row["days"] for row in server.sql(f"SELECT days FROM {table} ORDER BY days")]

    tables = ["short", "usual", "long", "endless"]
    lines = [line(table, days) for table in tables for days in (1, 20, 50, 400)]
    assert server.request("/write", "\n".join(lines), precision="s")[0] == 204
    server.sql("FLUSH")
    server.sql("ALTER TABLE short SET retention = '7d'")
    server.sql("ALTER TABLE long SET (retention = '1y')")
    server.sql("ALTER TABLE endless SET retention = none")
    server.sql("ALTER DATABASE default SET retention = '30d'")
    for command in (None, "COMPACT"):
        server.sql(command) if command else restart(server)
        assert list(map(ages, tables)) == [[1], [1, 20], [1, 20, 50], [1, 20, 50, 400]]

    assert "retention period of its table" in rejection(server, line("short", 10), "default")
    assert server.request("/write", line("long", 100), precision="s")[0] == 204
    assert ages("long") == [1, 20, 50, 100]
    server.sql("ALTER TABLE long SET retention = DEFAULT")
    assert ages("long") == [1, 20]
    listed = server.sql("SELECT retention_ns AS ns FROM system.tables ORDER BY ns")
    assert [row["ns"] and row["ns"] // 86_400e9 for row in listed] == [7, 30, 30, None]


def test_rejected_changes_name_the_obstacle(node):
    node.write("home", 'fixed,h=a,room=b v=1,note="x" 1')
    before = kinds(node, "fixed")
    for action, words in [
        ("DROP COLUMN room", "is a tag"),
        ("DROP COLUMN time", "timestamp"),
        ("DROP COLUMN missing", "does not exist"),
        ("RENAME COLUMN h TO host", "routing tag"),
        ("RENAME COLUMN v TO note", "already exists"),
        ("RENAME TO m", "already exists"),
        ("ALTER COLUMN note TYPE DOUBLE", "only integers"),
        ("ALTER COLUMN v TYPE BIGINT", "expected DOUBLE"),
        ("DROP COLUMN v, DROP COLUMN note", "the end of the statement"),
    ]:
        status, message = failure(node, f"ALTER TABLE fixed {action}")
        assert status in (400, 404) and words in message, (action, message)
    node.sql("ALTER TABLE fixed DROP COLUMN IF EXISTS missing", "home")
    node.sql("ALTER TABLE IF EXISTS missing RENAME TO other", "home")
    assert kinds(node, "fixed") == before
