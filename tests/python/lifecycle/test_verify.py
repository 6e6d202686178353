"""Tests `alluvium verify`, and the replications in `alluvium cluster status`.

Most tests write both sides directly. A run that finds a difference pauses for three seconds, so
each test checks several tables in one run.
"""

import concurrent.futures
import contextlib
import datetime
import itertools
import json
import os
import re
import threading
import time

import pytest

from harness import wait_until
from harness.protocol_node import ADMIN, Node
from harness.server import Server

DAY = 86_400
# 2026-01-01T00:00:00Z
T0 = 1_767_225_600
NAMES = (f"db{number}" for number in itertools.count())


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    target = Node(tmp_path_factory.mktemp("target") / "data", is_empty=True)
    yield target
    assert target.stop() == 0, "".join(target.output)


@pytest.fixture(scope="module")
def source(tmp_path_factory, target):
    """A node with the remotes `centre`, which is `target`, and `ship`, which is down."""
    directory = tmp_path_factory.mktemp("source")
    (directory / "token").write_text(ADMIN)
    remotes = ("--remote", f"centre={target.url},ship=http://127.0.0.1:1")
    token = ("--remote-token-file", f"centre={directory / 'token'}")
    source = Node(directory / "data", *remotes, *token, is_empty=True)
    yield source
    assert source.stop() == 0, "".join(source.output)


class Sides:
    """A database of the same name at the source and at the target."""

    def __init__(self, source, target):
        self.source, self.target, self.db = source, target, next(NAMES)
        self.sql(f"CREATE DATABASE {self.db}", db="default")

    def sql(self, sql, db=None):
        for node in (self.source, self.target):
            node.sql(sql, db or self.db)

    def write(self, lines, target_lines=None):
        self.source.write(self.db, lines)
        self.target.write(self.db, target_lines or lines)

    def replicate(self, name, options="", remote="centre"):
        statement = f"CREATE REPLICATION {name} FROM DATABASE {self.db} TO {remote} {options}"
        self.source.sql(statement, self.db)

    def wait_until_delivered(self):
        now = datetime.datetime.now(datetime.UTC).isoformat()
        sql = f"SELECT 1 FROM system.replications WHERE caught_up_at >= '{now}'"
        wait_until("the rows are delivered", lambda: self.source.sql(sql, self.db))

    def verify(self, *flags, db=None, token=ADMIN, against_token=ADMIN, against=None, **options):
        return self.source.run(
            *("verify", "--url", self.source.url, "--token", token, "--db", db or self.db),
            *("--against", against or self.target.url, "--format", "json", *flags),
            env={**os.environ, "ALLUVIUM_AGAINST_TOKEN": against_token},
            **options,
        )


@pytest.fixture
def sides(source, target):
    sides = Sides(source, target)
    yield sides
    for row in source.sql("SELECT name FROM system.replications"):
        source.sql(f'DROP REPLICATION "{row["name"]}"')


def differences(result):
    """Returns (table, day, source rows, target rows) for each day that differs."""
    assert result.returncode == 1 and result.stdout, result.stderr
    columns = ("table", "day", "source_rows", "target_rows")
    return [tuple(row[name] for name in columns) for row in json.loads(result.stdout)]


def assert_equal(result, summary):
    assert (result.returncode, result.stdout.strip()) == (0, "[]"), result.stdout + result.stderr
    assert f"no differences in {summary}\n" in result.stderr


def test_changed_missing_and_extra_rows_are_found_and_resend_repairs_the_first_two(sides):
    lines = [f"car,device_id=c{n} kmh={n} {T0 + day * DAY}" for day in range(5) for n in range(3)]
    sides.source.write(sides.db, "\n".join(lines))
    sides.replicate("up")
    sides.wait_until_delivered()
    assert_equal(sides.verify(), "15 rows of 1 table")

    sides.target.write(sides.db, f"car,device_id=c1 kmh=1.5 {T0 + DAY}")
    sides.target.sql("DELETE FROM car WHERE device_id = 'c2' AND time = '2026-01-03'", sides.db)
    sides.target.write(sides.db, f"car,device_id=c9 kmh=9 {T0 + 3 * DAY}")
    result = sides.verify()
    extra = ("car", "2026-01-04", 3, 4)
    assert differences(result) == [("car", "2026-01-02", 3, 3), ("car", "2026-01-03", 3, 2), extra]
    assert "deleted or erased only at the target" in result.stderr
    assert "repeat those statements at the source first" in result.stderr
    assert "cannot remove extra rows" in result.stderr

    [resend] = re.findall(r"ALTER REPLICATION .*", result.stderr)
    assert resend == "ALTER REPLICATION up RESEND FROM '2026-01-02'"
    sides.source.sql(resend, sides.db)
    sql = "SELECT count(*) AS n, sum(kmh) AS kmh FROM car"
    repaired = [{"n": 16, "kmh": 24}]
    wait_until("the rows are resent", lambda: sides.target.sql(sql, sides.db) == repaired)
    assert differences(sides.verify()) == [extra]


def test_values_that_look_alike_differ(sides):
    cases = {
        "empty_or_null": ('v=1,s=""', "v=1"),
        "text_boundary": ('a="x,",b="y"', 'a="x",b=",y"'),
        "number_boundary": ("a=1i,b=23i", "a=12i,b=3i"),
        "other_column": ("a=1i", "b=1i"),
        "large_integer": (f"v={2**53 + 1}i", f"v={2**53}i"),
        "large_unsigned": (f"v={2**64 - 1}u", f"v={2**64 - 2}u"),
        "rounded_to_float": (f"v={2**53 + 1}i", f"v={2**53}"),
        "fraction": ("v=2i", "v=2.25"),
        "last_digit": ("v=0.3", "v=0.30000000000000004"),
        "text_or_number": ('v="1"', "v=1i"),
        "missing_column": ("a=1,b=2", "a=1"),
    }
    sides.sql("CREATE TABLE other_column (time TIMESTAMP, device_id TAG, a BIGINT, b BIGINT)")
    for table, (at_source, at_target) in cases.items():
        sides.write(f"{table} {at_source} {T0}", f"{table} {at_target} {T0}")
    sides.write(f"other_time v=1 {T0}", f"other_time v=1 {T0 + 1}")
    sides.write(f"other_tag,k=a v=1 {T0}", f"other_tag,k=b v=1 {T0}")
    sides.write(
        f"swapped,k=a v=1 {T0}\nswapped,k=b v=2 {T0}", f"swapped,k=a v=2 {T0}\nswapped,k=b v=1 {T0}"
    )
    sides.source.write(sides.db, f"missing_table v=1 {T0}")

    result = sides.verify()
    counts = dict.fromkeys([*cases, "other_time", "other_tag"], (1, 1))
    counts |= {"swapped": (2, 2), "missing_table": (1, 0)}
    assert differences(result) == sorted((table, "2026-01-01", *n) for table, n in counts.items())
    assert "ALTER REPLICATION <name> RESEND FROM '2026-01-01'" in result.stderr


def test_numbers_and_times_are_compared_by_value(sides):
    sides.source.sql("CREATE TABLE trip (time TIMESTAMP, k TAG, ended TIMESTAMP, d DATE)", sides.db)
    sides.write(f"trip,k=a ended=1767225600123456789i,d=20454i {T0}")
    sides.write(
        f"n a=5i,b=-7,c={2**60}i,d=3u,e=-0.0,f=0i,g={2**63}u,h={2**63 - 1}i,ok=true {T0}",
        f"n a=5,b=-7i,c={2**60},d=3i,e=0.0,f=-0.0,g={2**63},h={2**63 - 1}u,ok=true {T0}",
    )
    # The sum of these hashes exceeds 64 bits.
    sides.write("\n".join(f"many v=1e300 {T0 + n}" for n in range(100)))
    assert_equal(sides.verify(), "102 rows of 3 tables")


def test_only_the_columns_of_the_source_and_rows_with_a_value_are_compared(sides):
    sides.source.sql("CREATE TABLE unused (time TIMESTAMP, k TAG, v DOUBLE)", sides.db)
    sides.source.sql("CREATE TABLE car (time TIMESTAMP, k TAG, unset TAG, never TEXT)", sides.db)
    sides.write(
        f"car,k=a v=1 {T0}\ncar,k=b dropped=1 {T0}",
        f"car,k=a,site=x v=1,more=2 {T0}\ncar,k=c more=3 {T0}\nonly_here v=1 {T0}",
    )
    sides.source.sql("ALTER TABLE car DROP COLUMN dropped", sides.db)
    assert_equal(sides.verify(), "1 row of 2 tables")


def test_only_whole_days_that_both_sides_retain_are_compared(sides):
    now = int(time.time())
    for table, node in (("short_source", sides.source), ("short_target", sides.target)):
        sides.write(f"{table} v=1 {now - 20 * DAY}\n{table} v=1 {now - DAY}")
        # This row is retained, but on the day that has begun to expire.
        retention_s = 10 * DAY + now % DAY + DAY // 2
        node.write(sides.db, f"{table} v=2 {now - retention_s + 3600}")
        node.sql(f"ALTER TABLE {table} SET retention = '{retention_s}s'", sides.db)
    sides.source.write(sides.db, f"not_at_target v=1 {now - 40 * DAY}")
    sides.target.sql(f"ALTER DATABASE {sides.db} SET retention = '30d'", sides.db)

    result = sides.verify()
    assert_equal(result, "2 rows of 3 tables")
    first_day = datetime.datetime.fromtimestamp(now - 10 * DAY, datetime.UTC).date()
    assert f"2 tables before {first_day}" in result.stderr


def test_flags_select_tables_and_days(sides):
    lines = [f"car v=1 {T0 + seconds}" for seconds in (0, 2 * DAY - 1)]
    sides.write("\n".join(lines))
    sides.source.write(sides.db, f"car v=1 {T0 - 1}\ncar v=1 {T0 + 2 * DAY}\nbus v=1 {T0}")
    days = ("--from", "2026-01-01", "--to", "2026-01-02")
    assert_equal(sides.verify("--table", "car", *days), "2 rows of 1 table")

    for flags in (
        ("--table", "typo"),
        ("--from", "2026-01-01T12:00:00Z"),
        ("--from", "2026-01-02", "--to", "2026-01-01"),
    ):
        assert sides.verify(*flags).returncode == 2, flags


def test_what_is_not_carried_is_skipped_and_named(sides):
    now = int(time.time())
    sides.write(f"car,device_id=a v=1 {now}\nbus,device_id=a v=1 {now}")
    sides.source.write(sides.db, f"car,device_id=a v=1 {T0}\nreplication_status v=1 {T0}")
    hourly = "AS SELECT time_bucket('1h', time) AS hour, avg(v) AS v FROM {} GROUP BY 1"
    for statement in (
        "CREATE ATTRIBUTE TABLE owners (device_id TAG, owner TEXT)",
        "INSERT INTO owners VALUES ('a', 'Ada')",
        "CREATE VIEW plain AS SELECT * FROM car",
        f"CREATE MATERIALIZED VIEW car_hourly {hourly.format('car')}",
        f"CREATE MATERIALIZED VIEW bus_hourly {hourly.format('bus')}",
        "ALTER TABLE car SET retention = '7d' PURGE",
        "ALTER TABLE bus SET retention = '7d' PURGE",
        "CREATE ALERT moving EVERY '1s' AS SELECT device_id FROM car",
    ):
        sides.source.sql(statement, sides.db)
    history = ("/sql", "SELECT * FROM alert_history")
    wait_until(
        "the alert fires", lambda: b"moving" in sides.source.request(*history, db=sides.db)[2]
    )

    result = sides.verify()
    assert_equal(result, "2 rows of 2 tables")
    assert re.findall(r"note: (.*) not carried", result.stderr) == [
        "the attribute table 'owners' is",
        "the materialized view 'car_hourly' has frozen buckets, which are",
    ]

    # The buckets stay frozen without the retention.
    sides.source.sql("ALTER TABLE car SET retention = none", sides.db)
    assert "'car_hourly' has frozen buckets" in sides.verify().stderr


def test_read_tokens_suffice_and_the_scope_selects_one_edge(sides, tmp_path):
    sides.target.write(sides.db, f"car,device_id=b,site=other v=2 {T0}")
    sides.write(f"car,device_id=a v=1 {T0}", f"car,device_id=a,site=ship v=1 {T0}")
    sides.replicate("up", "WITH (tables = 'car')", remote="ship")
    sides.source.write(sides.db, f"local v=1 {T0}")
    token = sides.source.create_token("reader", "read", sides.db)
    scoped = sides.target.create_token("ship", "read", sides.db, "--scope", "site=ship")
    (tmp_path / "token").write_text(scoped + "\n")

    from_file = ("--against-token-file", tmp_path / "token")
    assert_equal(sides.verify(*from_file, token=token, against_token="x"), "1 row of 1 table")


def test_failure_of_the_target_names_its_flags(sides):
    # The source's token is valid at the target too, so this also shows that it is not sent there.
    refused = sides.verify(against_token="")
    assert refused.returncode == 1 and "--against-token-file" in refused.stderr
    missing = sides.verify("--against-db", "typo")
    assert missing.returncode == 1 and "target: database not found" in missing.stderr
    down = sides.verify(against="http://127.0.0.1:1")
    assert down.returncode == 3 and "check --against" in down.stderr


def test_retention_policies_and_odd_names(sides):
    for node, policy in ((sides.source, "week"), (sides.target, "copy")):
        create = f"CREATE RETENTION POLICY {policy} ON {sides.db} DURATION INF REPLICATION 1"
        assert node.request("/query", "", q=create)[0] == 200
        line = f"""it's\\ "a.b",Select=x order=1,a"b=2i,hash="é",day=3,Day=4 {T0}"""
        node.write(f"{sides.db}/{policy}", line)
    sides.write(f"car v=1 {T0}\ncar v=2 {T0 + 1}")

    policies = sides.verify("--against-db", f"{sides.db}/copy", db=f"{sides.db}/week")
    assert_equal(policies, "1 row of 1 table")
    assert_equal(sides.verify(db=f"{sides.db}/autogen"), "2 rows of 1 table")


def test_only_replication_supplies_defaults_and_several_are_listed(sides):
    copy = f"{sides.db}_copy"
    sides.source.write(sides.db, f"car v=1 {T0}\nbus v=1 {T0}")
    sides.target.write(copy, f"car v=1 {T0}")
    sides.replicate("first", f"WITH (database = '{copy}', tables = 'car')", remote="ship")
    assert_equal(sides.verify(), "1 row of 1 table")

    sides.replicate("second", remote="ship")
    assert_equal(sides.verify("--against-db", copy), "1 row of 1 table")
    result = sides.verify()
    assert differences(result) == [("bus", "2026-01-01", 1, 0), ("car", "2026-01-01", 1, 0)]
    assert f"first (to ship): --against-db {copy} --table car\n" in result.stderr
    assert re.findall(r"ALTER REPLICATION (\w+)", result.stderr) == ["first", "second"]


@contextlib.contextmanager
def repeating(action):
    """Calls `action` with 0, 1, 2 and so on in the background."""
    is_done = threading.Event()

    def repeat():
        for number in itertools.count():
            action(number)
            if is_done.wait(0.05):
                return

    with concurrent.futures.ThreadPoolExecutor() as pool:
        future = pool.submit(repeat)
        try:
            yield
        finally:
            is_done.set()
        future.result()


def test_rows_on_their_way_and_rows_being_written_are_not_reported(sides):
    future = int(time.time()) + 3600
    sides.source.write(sides.db, f"delayed v=1 {T0}\nidle v=1 {future}\nlive v=1 {future}")
    hashed = """SELECT 1 FROM system.queries
                WHERE state = 'done' AND sql LIKE 'SELECT day, is_recent%FROM "delayed"%'"""

    def write(number):
        sides.source.write(sides.db, f"live v={number} {future}")
        if sides.source.sql(hashed, sides.db):
            sides.target.write(sides.db, f"delayed v=1 {T0}")

    with repeating(write):
        result = sides.verify()
    # A recent row counts if the source has not changed.
    assert [table for table, *_ in differences(result)] == ["idle"]
    assert re.findall(r"'(\w+)' is being written to", result.stderr) == ["live"]


def test_default_query_timeout_does_not_apply(tmp_path):
    # Every query exceeds this timeout, as one day of a large table exceeds the default.
    node = Server(tmp_path / "data", "--shards", 1, "--query-timeout", "1ms")
    try:
        lines = "\n".join(f"car v={n} {T0 + 600 * n}" for n in range(5000))
        for db in ("default", "copy"):
            assert node.request("/write", lines, db=db, precision="s")[0] == 204
        against = ("--against", node.url, "--against-db", "copy")
        result = node.run("verify", "--url", node.url, *against, "--format", "json")
        assert_equal(result, "5,000 rows of 1 table")
    finally:
        assert node.stop() == 0


@pytest.mark.slow
def test_each_of_a_thousand_columns_is_compared(sides):
    def line(day, suffix="", last=999):
        fields = ",".join(f"f{n}={n}{suffix}" for n in range(999))
        return f"wide {fields},f999={last}{suffix} {T0 + day * DAY}"

    sides.write(f"{line(0, 'i')}\n{line(1, 'i')}", f"{line(0)}\n{line(1, last=0)}")
    # A debug build plans these queries for about a minute.
    assert differences(sides.verify(timeout=300)) == [("wide", "2026-01-02", 1, 1)]


def test_source_is_not_compared_with_itself(sides):
    result = sides.verify(against=sides.source.url)
    assert result.returncode == 2 and "the source itself" in result.stderr


def test_cluster_status_shows_each_replication(sides):
    def status(output_format):
        flags = ("--url", sides.source.url, "--token", ADMIN, "--format", output_format)
        result = sides.source.run("cluster", "status", *flags)
        # A target that is down must not block a rolling restart.
        assert result.returncode == 0, result.stderr
        return result

    def replications():
        return {
            row["replication"]: row for row in json.loads(status("json").stdout)["replications"]
        }

    def is_settled():
        down, up = (replications()[name] for name in ("down", "up"))
        return down["state"] == "retrying" and up["rows_rejected"] == 1 and up["caught_up_at"]

    assert "replication" not in status("table").stdout
    assert replications() == {}

    sides.target.write(sides.db, f'bus v="text" {T0}')
    sides.source.write(sides.db, f"car v=1 {T0}\nbus v=1 {T0}")
    sides.replicate("up")
    sides.replicate("down", remote="ship")
    wait_until("both replications have a state", is_settled)

    down, up = (replications()[name] for name in ("down", "up"))
    assert (up["state"], up["rows_lost"], up["error_class"]) == ("running", 0, None)
    assert up["lag_seconds"] < 60
    assert (down["rows_unsent"], down["error_class"]) == (2, "unreachable")
    assert re.search(r"down .* retrying .* unreachable", status("table").stdout)
    assert "replication down: retrying: " in status("csv").stderr
