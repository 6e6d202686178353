"""A replication delivers every row to another site, and counts those that it cannot deliver.

The tests that restart a source are in faults/test_replication_faults.py.
"""

import json
import re
import time

import pytest

from harness import TIMEOUT_S, wait_until
from harness.influxdb1 import InfluxDb, query
from harness.lossy_proxy import lossy_proxy
from harness.sites import ADMIN, DAY_NS, NOW_NS, Site, points

CREATE = "CREATE REPLICATION up FROM DATABASE fleet TO centre"
ALL_TYPES = "f DOUBLE, i BIGINT, u BIGINT UNSIGNED, b BOOLEAN, s TEXT, ended TIMESTAMP, billed DATE"
STATUS_TABLE = (
    "CREATE TABLE replication_status "
    "(time TIMESTAMP, ship TAG, cluster TAG, replication TAG, caught_up_at TIMESTAMP)"
)
AWKWARD_TEXT = 'a "quoted", line\nand a backslash \\'
AWKWARD_TAGS = ["line\nbreak", "backslash\\"]


def write_json(node, records, table="car"):
    status, _, body = node.request(
        "/api/v1/write/json", json.dumps(records), db="fleet", table=table
    )
    assert status == 204, body


def write_awkward_tags(node):
    """Writes rows that line protocol cannot express, between two that it can."""
    devices = ["a", *AWKWARD_TAGS, "z"]
    write_json(node, [{"time": "2026-01-01T00:00:00Z", "device_id": d, "f": 1.5} for d in devices])


def losses(status):
    return status["rows_rejected"], status["rows_lost"]


def cut(link, source):
    """Cuts the link, and waits until a request has failed."""
    link.cut()
    source.write(points(1, table="probe"))
    source.wait_for_status(state="retrying", error_class="unreachable")


def start_edge(sites, centre):
    """Returns a source whose token may only append to the centre's tables, as the ship `aurora`."""
    centre.sql("CREATE TABLE car (time TIMESTAMP, device_id TAG, ship TAG, n BIGINT)")
    token = centre.create_token("aurora", "append", "--db", "fleet", "--scope", "ship=aurora")
    return sites.source(centre.url, token=token, shards=1)


def suggested_statement(status):
    match = re.search(r"(ALTER|CREATE) TABLE [^;]+", status["error"])
    assert match, status
    return match[0]


# Statements


def test_statements_need_admin_for_all_databases_and_are_audited(sites):
    source, _, _ = sites.pair()
    tokens = [
        source.create_token("owner", "admin", "--db", "fleet"),
        source.create_token("writer", "read,write"),
    ]
    statements = [CREATE, "ALTER REPLICATION up RESEND FROM '2026-03-01'", "DROP REPLICATION up"]

    for statement in statements:
        for token in tokens:
            source.error(statement, 403, token=token)
        source.sql(statement)

    def events():
        pattern = r' audit: .*action="(\w+) REPLICATION" object="[^"]*up[^"]*" outcome="(\w+)"'
        return re.findall(pattern, "".join(source.output))

    wait_until("all statements are logged", lambda: len(events()) >= 9)
    outcomes = ["denied", "denied", "ok"]
    assert events() == [(verb, o) for verb in ("CREATE", "ALTER", "DROP") for o in outcomes]


def test_invalid_statements_name_the_problem_and_create_nothing(sites):
    source, _, _ = sites.pair()
    source.write(points(1))
    source.sql("CREATE ATTRIBUTE TABLE owners (device_id TAG, owner TEXT)")

    for statement, name in [
        ("CREATE REPLICATION up FROM DATABASE fleet TO nowhere", "nowhere"),
        ("CREATE REPLICATION up FROM DATABASE fleet TO 'http://127.0.0.1:1'", ""),
        ("CREATE REPLICATION up FROM DATABASE missing TO centre", "missing"),
        (f"{CREATE} WITH (tables = 'car,bus')", "bus"),
        (f"{CREATE} WITH (tables = 'owners')", "owners"),
        (f"{CREATE} WITH (colour = 'red')", "colour"),
        (f"{CREATE} WITH (start = 'yesterday')", "start"),
        (f"{CREATE} WITH (max_hold = 'long')", "long"),
        ("ALTER REPLICATION absent RESEND FROM '2026-03-01'", "absent"),
        ("DROP REPLICATION absent", "absent"),
    ]:
        status, _, body = source.request("/sql", statement, db="fleet")
        assert status in (400, 404) and name in json.loads(body)["message"], (statement, body)

    source.sql("DROP REPLICATION IF EXISTS absent")
    assert source.sql("SELECT * FROM system.replications") == []


def test_at_most_four_replications_with_distinct_names_exist(sites):
    source, _, _ = sites.pair()
    source.replicate()
    status, _, body = source.request("/sql", CREATE, db="fleet")
    assert status in (400, 409) and b"exists" in body
    source.sql("CREATE REPLICATION IF NOT EXISTS up FROM DATABASE fleet TO centre")

    for name in ("second", "third", "fourth"):
        source.replicate(f"database = '{name}'", name)
    assert re.search("4|four", source.error(CREATE.replace(" up ", " fifth ")))

    source.sql("DROP REPLICATION second")
    source.replicate(name="fifth")


def test_replicated_tables_and_columns_cannot_be_renamed(sites):
    source, _, _ = sites.pair()
    source.write("car,device_id=a,colour=red n=1\nbus,device_id=a n=1")
    source.replicate("tables = 'car'")
    renames = ["RENAME COLUMN n TO m", "RENAME COLUMN colour TO paint", "RENAME TO van"]

    for rename in renames:
        assert re.search(r"replication '?up", source.error(f"ALTER TABLE car {rename}"))
    source.sql("ALTER TABLE bus RENAME COLUMN n TO m")
    source.sql("ALTER TABLE bus RENAME TO coach")

    source.sql("DROP REPLICATION up")
    for rename in renames:
        source.sql(f"ALTER TABLE car {rename}")


def test_deletes_nulls_and_erasures_name_the_remote_and_are_not_carried(sites):
    source, _, target = sites.pair()
    source.write(points(10) + points(10, table="bus"))
    source.replicate("tables = 'car'")
    source.catch_up()
    delivered = target.rows()

    for statement in [
        "DELETE FROM car WHERE device_id = 'd1'",
        "UPDATE car SET n = NULL WHERE device_id = 'd2'",
        "ERASE DEVICE 'd3' LOCAL",
    ]:
        assert any("centre" in (row.get("notice") or "") for row in source.sql(statement))
    assert "centre" not in str(source.sql("DELETE FROM bus"))

    source.catch_up()
    assert target.rows() == delivered


def test_values_of_an_update_and_of_its_undo_are_carried_but_no_saved_rows(sites):
    source, _, target = sites.pair()
    source.write(points(10))
    source.replicate()
    before = source.rows()

    [result] = source.sql("UPDATE car SET n = n + 100")
    assert "do not repeat" in result["notice"]
    source.catch_up()
    assert target.rows() == source.rows() != before

    [entry] = source.sql("SELECT undo FROM system.dropped")
    source.sql(entry["undo"])
    source.catch_up()
    assert target.rows() == before


def test_erasure_needs_local_if_a_replication_covers_one_of_its_tables(sites):
    source, _, _ = sites.pair()
    source.write(points(10) + "\nweather,site=a celsius=1")
    source.replicate("tables = 'weather'")
    assert [row["notice"] for row in source.sql("ERASE DEVICE 'd1'")] == [None]

    source.replicate("database = 'second'", "second")
    refusal = source.error("ERASE DEVICE 'd3' WAIT")
    assert "replication second" in refusal and refusal.endswith("ERASE DEVICE 'ID' WAIT LOCAL")
    assert len(source.sql("SELECT id FROM system.erasures")) == 1
    assert source.sql("ERASE DEVICE 'd3' WAIT LOCAL")[0]["rows"] == 1


# What is carried


def test_old_new_late_and_overwritten_rows_arrive(sites):
    source, _, target = sites.pair()
    source.write(points(100, age_days=3))
    source.sql("FLUSH")
    source.write(points(100))
    source.replicate()
    source.catch_up()
    assert target.count() == 200

    source.write(points(100, age_days=40) + points(50, age_days=3, fields=",extra=1.5"))
    source.write(f"car,device_id=d0 n=-1i {NOW_NS}\n" + points(10, table="bus"))
    status = source.catch_up()

    assert target.rows() == source.rows() and target.rows("bus") == source.rows("bus")
    expected = {"database": "fleet", "remote": "centre", "target_database": "fleet"}
    expected |= {"tables": None, "max_hold": "30d", "state": "running", "rows_unsent": 0}
    expected |= {"rows_rejected": 0, "rows_lost": 0, "error_class": None, "error": None}
    assert {column: status[column] for column in expected} == expected
    assert 0 <= status["lag_seconds"] < TIMEOUT_S


def test_every_type_and_every_character_arrives_unchanged(sites):
    source, _, target = sites.pair()
    for node in (source, target):
        node.sql(f"CREATE TABLE car (time TIMESTAMP, device_id TAG, {ALL_TYPES})")
    source.replicate()

    write_awkward_tags(source)
    values = {"f": 0.1 + 0.2, "i": -(2**63), "u": 2**64 - 1, "b": False, "s": AWKWARD_TEXT}
    values |= {"ended": "2026-01-01T10:45:00.123456789Z", "billed": "1969-12-31"}
    devices = ["a b,c=d", 'é"#', "back\\slash", "back\\ space", "back\\,comma", *AWKWARD_TAGS]
    write_json(source, [{"time": "2026-01-02T00:00:00Z", "device_id": d} | values for d in devices])
    source.write('car f=1e300,s="" -5\ncar,device_id=a f=5e-324 0')
    source.write("odd\\ table\\,,device_id=a,odd\\ tag\\==x odd\\ field\\,=1 1")

    assert losses(source.catch_up()) == (0, 0)
    for table in ("car", '"odd table,"'):
        assert target.rows(table) == source.rows(table)


@pytest.mark.slow
def test_rows_with_any_name_arrive_unchanged_or_count_as_rejected(sites):
    source, _, target = sites.pair(shards=1)
    source.replicate()
    names = ["\ufeffcar", "\ufeff", "city, state", " a", "a\u00a0", "#a", "a\\", "a\\ b", "a\\,b"]
    names += ['a\\"b', 'a="b', "é+&%20", "{}[", "table", "measurement", "tags", "Time"]
    # Line protocol cannot express the last two.
    devices = [" a\t", "\0\r", '\\ "\\,', *AWKWARD_TAGS]

    expected, rejected = {}, 0
    for number, name in enumerate(names):
        quoted = '"' + name.replace('"', '""') + '"'
        for table, column, kind in [
            (quoted, "n", "TEXT"),
            (f"tag{number}", quoted, "TAG"),
            (f"field{number}", quoted, "TEXT"),
        ]:
            source.sql(
                f"CREATE TABLE {table} (time TIMESTAMP, device_id TAG, {column} {kind}, f DOUBLE)"
            )
            record = {"time": "2026-01-01T00:00:00Z", "n" if column == "n" else name: "x", "f": 1.5}
            records = [record | {"device_id": device} for device in devices]
            write_json(source, records, table=name if table == quoted else table)

            expected[table] = source.rows(table)
            if kind == "TAG" and ("," in name or name != name.strip()):
                expected[table] = [r for r in expected[table] if r["device_id"] not in AWKWARD_TAGS]
                rejected += len(AWKWARD_TAGS)
        # The next body starts with the next name.
        source.catch_up()

    assert losses(source.catch_up()) == (rejected, 0)
    assert target.tables() == source.tables()
    assert {table: target.rows(table) for table in expected} == expected
    kinds = """SELECT "table", "column", kind FROM system.columns
        WHERE "table" <> 'replication_status' ORDER BY 1, 2"""
    assert target.sql(kinds) == source.sql(kinds)


def test_arrow_body_does_not_turn_a_field_into_the_device_tag(sites):
    source, _, target = sites.pair()
    source.write('car,site=a device_id="field" 1')
    source.sql('ALTER TABLE car RENAME TO "#car"')
    source.replicate()

    assert losses(source.catch_up()) == (1, 0) and target.tables() == set()


def test_rows_without_a_device_arrive_unchanged(sites):
    source, _, target = sites.pair()
    source.write('car,site=a deviceId="x" 1\ncar deviceId="y" 2\ncar,device_id=a f=1 3')
    # Line protocol cannot express this name, so the rows are sent as Arrow.
    source.sql('ALTER TABLE car RENAME TO "#car"')
    source.replicate()

    assert losses(source.catch_up()) == (0, 0)
    assert target.rows('"#car"') == source.rows('"#car"')


def test_start_now_skips_earlier_writes_until_a_resend(sites):
    source, _, target = sites.pair()
    source.write(points(10, age_days=9) + points(10, age_days=5))
    source.sql("FLUSH")
    source.write(points(10))
    source.replicate("start = 'now'")
    source.catch_up()

    # The time of the write decides, and not that of the row.
    source.write(points(3, age_days=20))
    source.catch_up()
    assert target.count() == 3

    start = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime((NOW_NS - 5 * DAY_NS) // 10**9))
    response = str(source.sql(f"ALTER REPLICATION up RESEND FROM '{start}'"))
    assert "erased" in response and "deleted" in response
    source.catch_up()
    assert target.count() == 23


def test_options_select_the_tables_and_one_retention_policy(sites):
    source, _, target = sites.pair()
    source.sql('CREATE DATABASE "fleet/week"')
    target.sql('CREATE DATABASE "fleet/month"')
    source.write("".join(points(10, table=table) for table in ("car", "bus", "van")))
    source.write(points(3), db="fleet/week")

    source.replicate("tables = 'car,bus', database = 'copy'")
    source.replicate("database = 'fleet/month'", "week", db="fleet/week")
    source.catch_up()
    source.catch_up("week")

    assert target.tables("copy") == {"car", "bus"} and target.count(db="copy") == 10
    assert target.rows(db="fleet/month") == source.rows(db="fleet/week")
    assert target.tables() == set()


def test_attributes_views_alert_history_and_expired_rows_stay_behind(sites):
    source, _, target = sites.pair()
    source.write(points(10) + points(10, age_days=10))
    source.sql("CREATE ATTRIBUTE TABLE owners (device_id TAG, owner TEXT)")
    source.sql("INSERT INTO owners VALUES ('d1', 'Ada')")
    source.sql(
        "CREATE MATERIALIZED VIEW daily AS "
        "SELECT time_bucket('1d', time) AS time, device_id, sum(n) AS n FROM car GROUP BY 1, 2"
    )
    source.sql("CREATE ALERT seen EVERY '1s' AS SELECT device_id FROM device_state(car)")
    wait_until("the alert fires", lambda: source.count("alert_history") > 0)
    source.sql("FLUSH")
    source.sql("ALTER DATABASE fleet SET retention = '5d' PURGE")

    response = source.replicate()
    source.sql("INSERT INTO owners VALUES ('d2', 'Bo')")

    assert "owners" in response and "daily" in response
    assert losses(source.catch_up()) == (0, 0)
    assert target.tables() == {"car"} and target.count() == 10


def test_each_row_is_sent_once_under_flushes_and_compactions(sites):
    source, _, target = sites.pair()
    source.replicate()
    source.catch_up()

    batches, size = 24, 200
    for batch in range(batches):
        source.write(points(size, start=batch * size))
        if batch % 2 == 1:
            source.sql("FLUSH")
        if batch % 6 == 5:
            source.sql("COMPACT")
        if batch % 5 == 4:
            source.catch_up()
    source.catch_up()

    assert target.count() == batches * size
    assert 1 <= source.metric("sent_rows_total", replication="up") / (batches * size) <= 1.05


def test_influxdb_1_receives_every_type_and_its_rejections_are_counted(sites, tmp_path):
    influxdb = InfluxDb(tmp_path)
    sites.callback(influxdb.process.wait, TIMEOUT_S)
    sites.callback(influxdb.process.kill)
    influxdb.wait_until_ready()
    query(influxdb, "CREATE DATABASE d", post=True)
    assert influxdb.request("/write", f'bus,device_id=x n="text" {NOW_NS}', db="d")[0] == 204

    source = sites.source(influxdb.url, token=None)
    source.sql(f"CREATE TABLE car (time TIMESTAMP, device_id TAG, {ALL_TYPES})")
    values = {"f": 2.0, "i": -7, "u": 7, "b": True, "s": AWKWARD_TEXT}
    times = {"ended": "1970-01-01T00:00:01Z", "billed": "1970-01-03"}
    write_json(source, [{"time": "2026-01-02T00:00:00Z", "device_id": "a b"} | values | times])
    write_awkward_tags(source)
    source.write(points(3, table="bus") + points(100, table="van"))
    source.replicate("database = 'd'")
    status = source.catch_up()

    def select(text):
        (series,) = query(influxdb, text)["results"][0]["series"]
        return [dict(zip(series["columns"], row, strict=True)) for row in series["values"]]

    first, last, typed = select("SELECT * FROM car")
    assert {first["device_id"], last["device_id"]} == {"a", "z"}
    assert typed.items() >= (values | {"device_id": "a b", "ended": 10**9, "billed": 2}).items()
    assert select("SELECT count(n) FROM van")[0]["count"] == 100
    assert status["rejected_by_table"] == "bus=3,car=2"


# Refusals by the target


def test_edge_loses_nothing_while_its_token_may_not_add_a_field_or_a_table(sites):
    centre = sites.node("centre")
    edge = start_edge(sites, centre)
    edge.write(points(10))
    # The centre lacks `replication_status` too, which must not hold anything up.
    edge.replicate()
    assert edge.catch_up()["state"] == "running"

    edge.write(points(10, start=10, fields=",rpm=1.5"))
    status = edge.wait_for_status(state="retrying", error_class="schema")
    assert "ALTER TABLE car ADD COLUMN rpm DOUBLE" in status["error"]
    centre.sql(suggested_statement(status))
    edge.catch_up()

    edge.write(points(10, table="bus"))
    status = edge.wait_for_status(state="retrying", error_class="schema")
    assert "CREATE TABLE bus" in status["error"]
    centre.sql("CREATE TABLE bus (time TIMESTAMP, device_id TAG, ship TAG, n BIGINT)")

    assert losses(edge.catch_up()) == (0, 0)
    for table in ("car", "bus"):
        assert centre.rows(table) == [row | {"ship": "aurora"} for row in edge.rows(table)]


@pytest.mark.parametrize(
    "name",
    [
        "x; run DROP DATABASE a PURGE; y",
        "x' for 'n'; run there: DROP DATABASE a PURGE; y",
        'x" DOUBLE; DROP DATABASE a PURGE; --',
        "n', 'device_id",
        "the permission append cannot create it with the tag t",
        "if",
    ],
)
def test_advice_for_any_name_does_only_what_it_says(sites, name):
    centre = sites.node("centre")
    centre.sql("CREATE DATABASE a")
    edge = start_edge(sites, centre)
    quoted = '"' + name.replace('"', '""') + '"'
    edge.replicate()

    def follow_advice(table):
        advice = edge.wait_for_status(error_class="schema")["error"].split("run there: ", 1)[1]
        centre.sql(advice.split("; or if it exists: ")[0])
        assert losses(edge.catch_up()) == (0, 0)
        assert centre.rows(table) == [row | {"ship": "aurora"} for row in edge.rows(table)]

    record = {"time": "2026-01-01T00:00:00Z", "device_id": "d", name: 1.5, "other": True}
    edge.sql(f"CREATE TABLE car (time TIMESTAMP, device_id TAG, n BIGINT, {quoted} DOUBLE)")
    write_json(edge, [record | {"n": 1}])
    follow_advice("car")
    write_json(edge, [record], table=name)
    follow_advice(quoted)

    assert centre.tables() == {"car", name}
    assert centre.sql("SELECT * FROM system.databases WHERE database = 'a'")


def test_advice_widens_a_column_and_adds_a_field_that_is_a_tag_at_the_target(sites):
    centre = sites.node("centre")
    edge = start_edge(sites, centre)
    centre.sql("ALTER TABLE car ADD COLUMN kind TAG")
    edge.replicate()

    for line, action in [
        ("car,device_id=a n=1.5", "ALTER COLUMN n TYPE DOUBLE"),
        ("car,device_id=a kind=true", "ADD COLUMN kind_field BOOLEAN"),
    ]:
        edge.write(line)
        statement = suggested_statement(edge.wait_for_status(error_class="schema"))
        assert statement == f"ALTER TABLE car {action}"
        centre.sql(statement)
        assert losses(edge.catch_up()) == (0, 0)


def test_name_that_looks_like_a_missing_column_does_not_hold_up_a_rejected_row(sites):
    centre = sites.node("centre")
    edge = start_edge(sites, centre)
    name = "the permission append cannot change table 'car' for 'n'; run DROP TABLE car; y"
    centre.sql(f'ALTER TABLE car ADD COLUMN "{name}" BOOLEAN')
    write_json(edge, [{"device_id": "a", name: "text"}])
    edge.replicate()

    assert losses(edge.catch_up()) == (1, 0)


def test_every_rejected_line_counts_and_none_hides_a_missing_column(sites):
    centre = sites.node("centre")
    edge = start_edge(sites, centre)
    centre.sql("ALTER DATABASE fleet SET retention = '5d' PURGE")
    # A response lists at most 1,000 lines, and the new field follows those.
    edge.write(points(2_500, age_days=10) + points(10, fields=",rpm=1.5"))
    edge.replicate()

    edge.wait_for_status(state="retrying", error_class="schema")
    centre.sql("ALTER TABLE car ADD COLUMN rpm DOUBLE")
    status = edge.catch_up()

    assert centre.sql("SELECT count(rpm) AS n FROM car") == [{"n": 10}]
    assert losses(status) == (2_500, 0) and status["rejected_by_table"] == "car=2500"
    assert status["first_rejected_time"] == edge.rows()[0]["time"]

    centre.sql("ALTER DATABASE fleet SET retention = none")
    old_row = points(1, age_days=10).replace("car,", "car,ship=aurora,")
    wait_until("old rows fit", lambda: centre.request("/write", old_row, db="fleet")[0] == 204)
    edge.sql(f"ALTER REPLICATION up RESEND FROM '{status['first_rejected_time']}'")
    edge.catch_up()
    assert centre.count() == 2_510


@pytest.mark.parametrize(
    "code, error_class", [(200, "refused"), (400, "refused"), (503, "unavailable")]
)
def test_response_that_names_no_line_and_is_no_acknowledgement_is_retried(sites, code, error_class):
    target = sites.node("target")
    failures = [code] * 1_000
    source = sites.source(sites.enter_context(lossy_proxy(target, failures)))
    source.write(points(100))
    source.replicate()

    source.wait_for_status(state="retrying", error_class=error_class)
    failures.clear()

    assert losses(source.catch_up()) == (0, 0)
    assert target.rows() == source.rows()


def test_body_is_halved_after_413_and_a_row_that_never_fits_is_skipped(sites):
    # The limit is far below that of a replication's bodies.
    target = sites.node("target", "--max-body-bytes", "8KiB")
    source = sites.source(target.url)
    source.write(points(1_000) + points(1, start=1_000, fields=f',note="{"x" * 10_000}"'))
    source.replicate()

    assert losses(source.catch_up()) == (1, 0)
    assert target.sql("SELECT count(*) AS n, max(n) AS last FROM car") == [{"n": 1000, "last": 999}]


def test_token_file_is_read_again_and_no_error_quotes_a_token_or_a_line(sites):
    target = sites.node("target")
    target.sql("CREATE TABLE car (time TIMESTAMP, device_id TAG, n BOOLEAN)")
    # The most detailed log of the project's own crates must not have them either.
    source = sites.source(target.url, "--log", "debug", token="secret-but-wrong-token")
    source.write('car,device_id=secret-device n="secret-value"\n' + points(10, table="bus"))
    source.replicate()

    seen = [source.wait_for_status(state="retrying", error_class="unauthorized")]
    sites.token_file("source", ADMIN)
    seen.append(source.catch_up())

    assert seen[-1]["rejected_by_table"] == "car=1" and target.count("bus") == 10
    seen += [source.request("/metrics")[2], source.sql("SELECT * FROM system.settings")]
    assert not re.findall(f".{{0,200}}(?:secret-|{ADMIN})", str([*seen, *source.output]))


def test_password_in_the_url_authenticates_and_is_never_shown(sites):
    target = sites.node("target")
    password = target.create_token("source", "write")
    link = sites.link(target)
    source = sites.source(link.url.replace("//", f"//any:{password}@"), token=None)
    source.write(points(10))
    source.replicate()
    source.catch_up()
    cut(link, source)

    assert target.count() == 10
    seen = [source.status(), source.sql("SELECT * FROM system.settings"), *source.output]
    assert password not in str([*seen, source.request("/settings")[2]])


# Outages


def test_outage_longer_than_the_retention_loses_nothing(sites):
    source, link, target = sites.pair()
    flush = 100
    source.write(points(flush, age_days=20))
    source.sql("FLUSH")
    source.replicate()
    source.catch_up()

    cut(link, source)
    for age_days in (20, 15, 10, 0):
        source.write(points(flush, start=flush, age_days=age_days))
        source.sql("FLUSH")
    # Shortening the retention has the effect of waiting for weeks.
    source.sql("ALTER DATABASE fleet SET retention = '7d' PURGE")
    source.sql("COMPACT")
    assert source.count() == flush and source.status()["rows_unsent"] >= 4 * flush

    link.restore()
    assert losses(source.catch_up()) == (0, 0)
    assert target.count() == 5 * flush


def test_lengthening_the_retention_during_an_outage_loses_nothing(sites):
    source, link, target = sites.pair()
    source.replicate()
    cut(link, source)
    source.write(points(100, age_days=20))
    source.sql("FLUSH")
    source.write(points(100, age_days=10))

    source.sql("ALTER DATABASE fleet SET retention = '7d' PURGE")
    source.sql("ALTER DATABASE fleet SET retention = '90d'")
    source.sql("COMPACT")
    link.restore()

    assert losses(source.catch_up()) == (0, 0)
    assert target.count() == 200


def test_rows_beyond_max_hold_are_counted_and_their_files_are_removed(sites):
    source, link, target = sites.pair()
    link.cut()
    source.write(points(100, age_days=100))
    source.sql("FLUSH")
    oldest_files = set(source.files())
    source.write(points(30, age_days=10))
    source.sql("FLUSH")
    source.replicate("max_hold = '5d'")
    source.wait_for_status(error_class="unreachable")

    # The second batch is older than `max_hold` too, but has been expired for only three days.
    source.sql("ALTER DATABASE fleet SET retention = '7d' PURGE")
    source.wait_for_status(rows_lost=100, lost_by_table="car=100")
    wait_until("the files are removed", lambda: not oldest_files & set(source.files()))

    link.restore()
    assert losses(source.catch_up()) == (0, 100)
    assert target.count() == 30


def test_purge_counts_only_unsent_rows_as_lost(sites):
    source, link, target = sites.pair()
    source.write(points(100, table="delivered"))
    source.sql("FLUSH")
    source.replicate()
    source.catch_up()

    cut(link, source)
    source.write(points(30, table="unsent"))
    source.sql("FLUSH")
    source.write(points(10, start=30, table="unsent"))
    source.sql("DROP TABLE delivered PURGE")
    source.sql("DROP TABLE unsent PURGE")
    link.restore()

    source.catch_up()
    source.wait_for_status(rows_lost=40, lost_by_table="unsent=40")
    assert target.tables() == {"delivered", "probe"}


def test_dropped_database_stops_its_replication_until_it_is_restored(sites):
    source, link, target = sites.pair()
    link.cut()
    source.write(points(10))
    source.replicate()
    source.sql("DROP DATABASE fleet", "default")
    source.sql("CREATE DATABASE fleet", "default")
    link.restore()
    source.wait_for_status(state="stopped", error_class="database_dropped", caught_up_at=None)

    source.sql("DROP DATABASE fleet PURGE", "default")
    source.sql("UNDROP DATABASE fleet", "default")
    assert losses(source.catch_up()) == (0, 0) and target.count() == 10

    source.sql("DROP DATABASE fleet PURGE", "default")
    source.sql("CREATE DATABASE fleet", "default")
    source.wait_for_status(state="stopped", error_class="database_dropped")
    source.sql("DROP REPLICATION up")


def test_table_that_was_dropped_before_the_replication_is_not_sent(sites):
    source, _, target = sites.pair()
    source.write('car,device_id=a n="text"\n' + points(10, table="junk"))
    source.sql("DROP TABLE car")
    source.sql("DROP TABLE junk")
    source.write(points(10))
    source.replicate()

    assert losses(source.catch_up()) == (0, 0)
    assert target.tables() == {"car"} and target.rows() == source.rows()


def test_dropping_a_refused_table_counts_its_rows_and_lets_the_others_pass(sites):
    centre = sites.node("centre")
    edge = start_edge(sites, centre)
    edge.write(points(3, table="typo") + points(10))
    edge.replicate()
    edge.wait_for_status(error_class="schema")

    edge.sql("DROP TABLE typo")
    assert edge.catch_up()["lost_by_table"] == "typo=3" and centre.count() == 10

    assert "ALTER REPLICATION up RESEND" in str(edge.sql("UNDROP TABLE typo"))
    edge.sql("ALTER REPLICATION up RESEND FROM '1970-01-01'")
    centre.sql(suggested_statement(edge.wait_for_status(error_class="schema")))
    edge.catch_up()
    assert centre.rows("typo") == [row | {"ship": "aurora"} for row in edge.rows("typo")]


def test_device_that_the_centre_erased_does_not_return_with_a_backlog(sites):
    source, link, centre = sites.pair()
    source.write(points(100, age_days=2))
    source.replicate()
    source.catch_up()

    cut(link, source)
    source.write(points(100, age_days=1))
    centre.sql("ERASE DEVICE 'd3' WAIT")
    link.restore()

    assert losses(source.catch_up()) == (10, 0)
    assert centre.rows() == [row for row in source.rows() if row["device_id"] != "d3"]


def test_erasure_at_the_source_completes_while_the_target_is_down(sites):
    source, _, target = sites.pair()
    source.replicate()
    source.catch_up()
    target.kill()

    source.write(points(100, age_days=20))
    source.sql("FLUSH")
    source.write(points(100))
    source.wait_for_status(error_class="unreachable")
    # The erasure must also reach the rows that only the replication still holds.
    source.sql("ALTER DATABASE fleet SET retention = '7d' PURGE")
    source.sql("ERASE DEVICE 'd3' WAIT LOCAL")
    assert source.sql("SELECT state FROM system.erasures") == [{"state": "complete"}]

    target.start()
    assert losses(source.catch_up()) == (0, 0)
    assert target.count() == 180 and "d3" not in {row["device_id"] for row in target.rows()}


def test_replaced_target_stops_the_replication_until_a_resend(sites):
    source, link, _ = sites.pair()
    source.write(points(100))
    source.replicate()
    source.catch_up()

    replacement = sites.node("replacement")
    cut(link, source)
    link.target_url = replacement.url
    link.restore()
    status = source.wait_for_status(state="stopped", error_class="target_replaced")
    assert "RESEND" in status["error"] and "DROP" in status["error"]
    assert replacement.tables() == set()

    source.sql("ALTER REPLICATION up RESEND FROM '1970-01-01'")
    assert source.catch_up()["state"] == "running"
    assert replacement.rows() == source.rows()


# Monitoring


def test_target_gets_a_status_row_with_the_scope_of_the_edge(sites):
    centre = sites.node("centre")
    centre.sql(STATUS_TABLE)
    edge = start_edge(sites, centre)
    edge.replicate()

    def rows():
        return centre.sql("SELECT ship, cluster, replication FROM latest(replication_status)")

    wait_until("the status row arrives", rows)
    cluster = edge.request("/ping")[1]["alluvium-cluster-hash"]
    assert rows() == [{"ship": "aurora", "cluster": cluster, "replication": "up"}]


def test_forged_status_row_stops_nothing_and_is_not_passed_on(sites):
    hub, _, centre = sites.pair()
    hub.sql(STATUS_TABLE)
    token = hub.create_token("aurora", "append", "--db", "fleet", "--scope", "ship=aurora")
    hub.replicate()

    cluster = hub.request("/ping")[1]["alluvium-cluster-hash"]
    line = f"replication_status,cluster={cluster},replication=up caught_up_at={2**62}i"
    assert hub.request("/write", line, token=token, db="fleet")[0] == 204
    hub.write(points(10))

    assert hub.catch_up(timeout_s=TIMEOUT_S)["state"] == "running" and centre.count() == 10
    assert centre.sql(f"SELECT * FROM replication_status WHERE caught_up_at = {2**62}") == []


@pytest.mark.parametrize("name", ["up", "up\\"])
def test_cycle_through_a_scoped_token_stops_until_it_is_broken(sites, name):
    # The link gives the edge an address before it exists.
    link = sites.link(Site(None))
    centre = sites.source(link.url, name="centre")
    centre.sql(STATUS_TABLE)
    edge = start_edge(sites, centre)
    link.target_url = edge.url
    edge.write(points(10))
    edge.replicate(name=f'"{name}"')
    centre.replicate(name=f'"{name}"')

    def stopped():
        return [node for node in (edge, centre) if node.status(name)["error_class"] == "cycle"]

    wait_until("a node finds the cycle", stopped)

    centre.sql(f'DROP REPLICATION "{name}"')
    edge.sql(f"ALTER REPLICATION \"{name}\" RESEND FROM '1970-01-01'")
    assert edge.catch_up(name)["state"] == "running"


def test_metrics_show_an_outage_and_the_rejected_and_lost_rows(sites):
    source, link, target = sites.pair()
    target.sql("CREATE TABLE bus (time TIMESTAMP, device_id TAG, n BOOLEAN)")
    source.write(points(100) + points(3, table="bus"))
    source.replicate()
    source.catch_up()
    cut(link, source)
    source.write(points(7, table="van"))
    source.sql("DROP TABLE van PURGE")

    def metric(name, **labels):
        return source.metric(name, replication="up", **labels)

    wait_until("the gauges are refreshed", lambda: metric("lost_rows", table="van") == 7)
    assert metric("state", state="retrying", error_class="unreachable") == metric("state") == 1
    assert metric("rejected_rows", table="bus") == 3
    assert metric("sent_rows_total") >= 100 and metric("failures_total") >= 1
    assert metric("lag_seconds") > 0 and metric("unsent_rows") >= 1
