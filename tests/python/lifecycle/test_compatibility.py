"""This build reads the data directory and the backup of every release in `tests/fixtures`.

The expectations follow by hand from the statements in `generate_fixture.py`. A failure means that
users could not upgrade, so fix the code and never the fixture. An expectation for a new kind of
object applies only to the releases that have it.
"""

import contextlib
import hashlib
import json
import subprocess
import tarfile

import pytest

from harness import BINARY, ROOT, TIMEOUT_S, wait_until
from harness.fixture_node import FORGOTTEN_LINE, START_S, FixtureNode

FIXTURES = ROOT / "tests" / "fixtures"
pytestmark = pytest.mark.parametrize("release", sorted(path.name for path in FIXTURES.iterdir()))

START = "2024-01-01T00:00:00Z"
DAY_NS = 86_400 * 10**9
YEAR_NS = 365 * DAY_NS
PENDING_ERASURES = """SELECT database, extract(year FROM deadline) FROM system.erasures
    WHERE state = 'pending'"""

# The rows of each query, in any order. `{db}` is the current database.
EXPECTED = {
    "SELECT * FROM types": [
        (START, "a", "Zürich", 0.1, -(2**63), 2**64 - 1, True, "❄"),
        (START, "b", None, -1e300, 2, None, False, ""),
    ],
    'SELECT kind, kind_field FROM "odd name/ü"': [("tag", 1)],
    "SELECT place, renamed, gone, widened, mixed FROM altered": [
        ("hall", 1, None, 3.0, 4.0),
        (None, None, "new", 0.5, 1.5),
    ],
    "SELECT v FROM edited": [(31,), (40,), (41,), (50,), (60,), (70,), (99,)],
    "SELECT v FROM latest(edited)": [(31,), (41,), (50,), (60,), (70,), (99,)],
    "SELECT * FROM updated": [(START, "a", 0.1, -2, 3, True, "new", None, 1.0)],
    "SELECT device_id FROM people": [("kept",)],
    "SELECT v FROM undropped": [(7,)],
    "SELECT v FROM retried": [(2,)],
    "SELECT v FROM late WHERE time >= '2024-01-02'": [(1,), (2,)],
    "SELECT device_id, site, to_unixtime(time), v FROM fleet": [
        (f"d{d:02}", f"s{d % 2}", START_S + t, d + t / 4) for d in range(64) for t in range(40)
    ],
    "SELECT v FROM latest(fleet)": [(d + 9.75,) for d in range(64)],
    "SELECT count(*) FROM fleet WHERE device_id = 'd17'": [(40,)],
    "SELECT s, count(*) FROM chunked GROUP BY s": [("x" * 30_000, 40)],
    "SELECT time, v FROM declared": [("2024-01-01T00:00:00.123456789Z", 1)],
    "SELECT * FROM owners": [("a", "Alder"), ("b", "Beech")],
    "SELECT v FROM {db}_strict.cpu WHERE host = 'a'": [(1,)],
    'SELECT v FROM "{db}/archive".cold': [(5,)],
    "SELECT v FROM meter": [(10,), (20,)],
    "SELECT * FROM hourly": [
        ("1970-01-01T00:00:00Z", "a", 2, 2, 6, 3.0, 2, 4, 4, 2),
        (START, "a", 2, 2, 30, 15.0, 10, 20, 10, 20),
    ],
    "SELECT device_id, sum(v) FROM default.tiled WHERE time >= '2024-01-01 12:00' GROUP BY 1": [
        (d, sum(hashlib.shake_128(d.encode()).digest(12_000)[7_200:]))
        for d in ("d0", "d1", "d2", "d3")
    ],
    """SELECT routing_tag, retention_ns, strict_schema, future_limit_ns FROM system.databases
       WHERE database IN ('{db}', '{db}_strict')""": [
        ("device_id", 50 * YEAR_NS, False, DAY_NS),
        ("host", None, True, None),
    ],
    "SELECT retention_ns, tier_after_ns FROM system.databases WHERE database = '{db}/archive'": [
        (None, 7 * DAY_NS)
    ],
    "SELECT 1 FROM system.tables WHERE \"table\" IN ('original', 'purged')": [],
    "SELECT name FROM system.tasks WHERE database = '{db}'": [("daily",), ("hot",), ("warm",)],
    "SELECT state, time < '2025-01-02' FROM alert_history WHERE device_id = 'a'": [
        ("firing", True)
    ],
    "SELECT devices FROM system.erasures WHERE database = '{db}'": [(1,)],
}
DROPS = "FROM system.dropped WHERE database LIKE '{db}%' AND kind NOT IN ('delete', 'update')"
BEFORE_CHANGES = {
    "SELECT v FROM shortened": [(10,)],
    "SELECT kind " + DROPS: [(kind,) for kind in ("database", "retention", "table", "view")],
}
AFTER_CHANGES = {
    "SELECT v FROM shortened": [(4,), (2,), (10,)],
    "SELECT v FROM dropped": [(7,)],
    "SELECT v FROM {db}_dropped.m": [(7,)],
    "SELECT * FROM monthly": [("2023-12-31T23:00:00Z", 103)],
    "SELECT v FROM added": [(8,)],
    # A changed routing hash or series key would add rows instead of completing the old ones.
    "SELECT count(*) FROM fleet WHERE is_marked AND v IS NOT NULL": [(64,)],
}
# The status of a write with each token.
TOKEN_STATUS = {
    "read": 403,
    **dict.fromkeys(["append", "write", "ES256", "EdDSA"], 204),
    **dict.fromkeys(["expired", "revoked", "denied", "removed key", "revoked issuer"], 401),
}

# The database `{db}_cars` exists from release 0.2 on.
CARS = {
    "SELECT vin, count(*) FROM car GROUP BY vin": [("A", 12), ("B", 1)],
    "SELECT vin, speed FROM device_state(car)": [("A", 11), ("B", 50)],
    "SELECT device_tag FROM system.databases WHERE database = '{db}'": [("vin",)],
    """SELECT "table", device_tag FROM system.tables
       WHERE database = '{db}' AND "table" IN ('car', 'driver', 'weather')""": [
        ("car", "vin"),
        ("driver", "user_id"),
        ("weather", None),
    ],
    "SELECT site FROM weather": [("erased",)],
    "SELECT due, done, km, litres FROM service": [("2024-02-29", "2024-01-02T03:04:00Z", 7, 0.5)],
    "SELECT * FROM models": [("A", "1969-12-31")],
    "SELECT total FROM daily WHERE vin = 'A'": [(day,) for day in range(12)],
    "SELECT * FROM weekly": [(START, 71), ("2024-01-08T00:00:00Z", 45)],
    "SELECT name FROM system.views WHERE database = '{db}'": [("fast",), ("fastest",)],
    "SELECT * FROM fast": [("A", 11), ("B", 50)],
    "SELECT * FROM fastest": [(50,)],
    "SELECT devices FROM system.erasures WHERE database = '{db}'": [(2,), (1,)],
}
CARS_AFTER_CHANGES = {
    "SELECT DISTINCT vin, customer FROM car": [
        ("A", "acme"),
        ("B", "bolt"),
        ("C", "cedar"),
        ("D", "dune"),
        ("allowed", None),
    ],
    "SELECT total FROM daily WHERE vin = 'A'": [(day,) for day in (100, *range(1, 12))],
    "SELECT * FROM fastest": [(100,)],
    "SELECT due FROM service": [("2024-02-29",), ("2025-03-01",)],
}

# The databases `{db}_history` and `{db}_copy` exist from release 0.4 on.
HISTORY = {
    "SELECT v FROM pump": [(10,)],
    "SELECT * FROM doubled": [("1970-01-01T00:00:00Z", "a", 12), (START, "a", 20)],
}


def has_cars(release):
    return release != "0.1"


def has_history(release):
    return release not in ("0.1", "0.2", "0.3")


def run(*arguments):
    command = [BINARY, *map(str, arguments)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def extract(path, directory):
    """Extracts an archive and returns the secrets of its tokens."""
    with tarfile.open(path) as archive:
        archive.extractall(directory)
    return json.loads((directory / "tokens.json").read_text())


@contextlib.contextmanager
def serve(directory, token, *flags):
    """Verifies the data directory, and runs a node on it that must log no error."""
    (directory / "store").mkdir(exist_ok=True)
    run("doctor", directory / "data", "--object-store", f"file://{directory}/store")
    # By default, the node would forget the erasures of the fixture at once.
    options = ("--erasure-memory", "100y", *flags)
    node = FixtureNode(directory / "data", directory / "store", *options, token=token)
    try:
        yield node
        assert node.stop() == 0
        assert not [line for line in node.output if "ERROR" in line or "panicked" in line]
    finally:
        node.kill()
        print("".join(node.output))


def verify_rows(node, db, expected):
    for sql, rows in expected.items():
        actual = node.rows(sql.format(db=db), db)
        assert sorted(actual, key=repr) == sorted(rows, key=repr), f"{db}: {sql}"


def write_status(node, db, line, token=None):
    return node.request("/write", line, token=token, db=db, precision="s")[0]


def verify_tokens(node, db, tokens):
    line = f"people,device_id=kept v=1i {START_S}"
    statuses = {name: write_status(node, db, line, token) for name, token in tokens.items()}
    assert statuses == TOKEN_STATUS


def verify_scopes(node, db, tokens):
    """Adds the cars C and D, which receive their customers from the tokens."""
    for token, tags, status in [
        ("append", "vin=C", 204),
        ("append", "vin=C,customer=acme", 400),
        ("device", "vin=D", 204),
    ]:
        assert write_status(node, db, f"car,{tags} speed=1i {START_S}", tokens[token]) == status

    query = "SELECT DISTINCT vin FROM car ORDER BY vin"
    _, _, body = node.request("/sql", query, token=tokens["read"], db=db, format="json")
    assert json.loads(body) == [{"vin": "A"}, {"vin": "C"}]


def verify_app_tokens(node, db, tokens):
    query = "SELECT DISTINCT vin FROM car"
    _, _, body = node.request("/sql", query, token=tokens["lessee"], db=db, format="json")
    assert json.loads(body) == [{"vin": "B"}]

    _, _, body = node.request("/api/v1/devices/B/daily", token=tokens["app"])
    assert [row["total"] for row in json.loads(body)] == [50]


def verify_erasure_memory(node, db):
    for vin, status in {"erased": 400, "deferred": 400, "allowed": 204}.items():
        assert write_status(node, db, f"car,vin={vin} speed=1i {START_S}") == status, vin
    assert write_status(node, "default", FORGOTTEN_LINE) == 204


def verify_and_change_cars(node, db, tokens):
    verify_rows(node, db, CARS)
    [(definition,)] = node.rows("SHOW CREATE TABLE service", db)
    assert "km INTEGER" in definition and "litres REAL" in definition
    verify_scopes(node, db, tokens)
    # These tokens exist from release 0.3 on.
    if "lessee" in tokens:
        verify_app_tokens(node, db, tokens)
    verify_erasure_memory(node, db)

    node.write(
        db,
        # The states of this day share a file with those of other days.
        f"car,vin=A,customer=acme speed=100i {START_S}",
        f'service,vin=B due="2025-03-01" {START_S}',
        f"driver,user_id=u,shift=day score=2i {START_S + 1}",
    )
    # Without the mark of its dialect, this alert would fail.
    alerts = f"SELECT state, device FROM system.alerts WHERE database = '{db}'"
    wait_until("the alert fires", lambda: node.rows(alerts) == [("firing", "u")])


def verify_history_and_saved_rows(node, db):
    verify_rows(node, f"{db}_history", HISTORY)
    verify_rows(node, f"{db}_copy", HISTORY)

    updates = f"SELECT id FROM system.dropped WHERE database = '{db}' AND kind = 'update'"
    [(update,)] = node.rows(updates)
    node.sql(f"UNDROP {update} AS before_update", db)
    assert node.rows("SELECT s, cleared FROM before_update", db) == [("old", 1.0)]


def make_changes(node, db):
    """Undoes the drops, writes to old and new tables, and waits until the alert reacts."""
    for (undo,) in node.rows("SELECT undo " + DROPS.format(db=db)):
        node.sql(undo, db)
    node.sql("INSERT INTO declared VALUES ('a', 1, '2024-01-01T00:00:00.123456789')", db)
    node.write(
        db,
        *(f"fleet,device_id=d{d:02},site=s{d % 2} is_marked=t {START_S}" for d in range(64)),
        f"late,device_id=a v=100i {START_S}",
        f"added,device_id=a v=8i {START_S}",
        f"freezer,device_id=b v=5 {START_S + 1}",
    )
    firing = f"SELECT device FROM system.alerts WHERE database = '{db}' AND state = 'firing'"
    wait_until("both freezers fire", lambda: sorted(node.rows(firing)) == [("a",), ("b",)])


def wait_for_background_work(node):
    for pending in (
        "system.moves WHERE state = 'running'",
        "system.erasures WHERE state = 'pending' AND (deadline > now()) IS NOT TRUE",
        "system.tasks WHERE error IS NOT NULL OR (name = 'daily' AND next_run < now())",
    ):
        wait_until(f"{pending} is empty", lambda: not node.rows(f"SELECT 1 FROM {pending}"))


def verify_and_change(node, release, databases, tokens):
    for db in databases:
        verify_rows(node, db, EXPECTED | BEFORE_CHANGES)
        verify_tokens(node, db, tokens[db])
        if has_history(release):
            verify_history_and_saved_rows(node, db)
        make_changes(node, db)
        if has_cars(release):
            verify_and_change_cars(node, f"{db}_cars", tokens[f"{db}_cars"])
    wait_for_background_work(node)
    node.sql("COMPACT")


def verify_changed(node, release, db):
    verify_rows(node, db, EXPECTED | AFTER_CHANGES)
    if has_cars(release):
        verify_rows(node, f"{db}_cars", CARS_AFTER_CHANGES)
        verify_erasure_memory(node, f"{db}_cars")


def test_data_directory_is_readable_and_writable(release, tmp_path):
    tokens = extract(FIXTURES / release / "node.tar.xz", tmp_path)
    databases = ["saved", "logged"]

    with serve(tmp_path, tokens["admin"]) as node:
        for db in databases:
            # If the key were forgotten, this retry would overwrite the later value.
            node.write(db, f"retried,device_id=a v=1i {START_S}", headers={"Idempotency-Key": db})
        verify_and_change(node, release, databases, tokens)

    with serve(tmp_path, tokens["owner"]) as node:
        assert node.rows("SELECT count(*) FROM system.shards") == [(4,)]
        assert node.rows(PENDING_ERASURES) == []
        assert node.rows("SELECT state FROM system.backups") == [("complete",)] * 2
        for db in databases:
            verify_changed(node, release, db)


def test_view_with_frozen_buckets_can_be_replaced(release, tmp_path):
    tokens = extract(FIXTURES / release / "node.tar.xz", tmp_path)
    expected = [
        (*row, median)
        for row, median in zip(EXPECTED["SELECT * FROM hourly"], [None, 10.0], strict=True)
    ]

    with serve(tmp_path, tokens["admin"]) as node:
        for db in ("saved", "logged"):
            [(old,)] = node.rows("SHOW CREATE MATERIALIZED VIEW hourly", db)
            new = old.replace(" FROM ", ", approx_percentile(v, 0.5) AS median FROM ")
            node.sql(new.replace("CREATE", "CREATE OR REPLACE"), db)
            verify_rows(node, db, {"SELECT * FROM hourly": expected})

    with serve(tmp_path, tokens["admin"]) as node:
        node.sql("COMPACT")
        for db in ("saved", "logged"):
            verify_rows(node, db, {"SELECT * FROM hourly": expected})


@pytest.mark.slow
def test_replications_deliver_their_backlog(release, tmp_path, server):
    source = tmp_path / "source"
    tokens = extract(FIXTURES / release / "node.tar.xz", source)
    names = [] if release in ("0.1", "0.2") else ["logged", "saved"]

    with serve(source, tokens["admin"], "--remote", f"centre={server.url}") as node:
        assert [name for (name,) in node.rows("SELECT name FROM system.replications")] == names
        behind = "SELECT 1 FROM system.replications WHERE (lag_seconds < 5) IS NOT TRUE"
        wait_until("the rows are delivered", lambda: not node.rows(behind), 2 * TIMEOUT_S)

    for name in names:
        rows = server.sql("SELECT rpm FROM engine ORDER BY device_id", f"{name}_edge")
        assert [row["rpm"] for row in rows] == [8, *range(1, 8)]


def test_incremental_backup_is_restorable_and_writable(release, tmp_path):
    tokens = extract(FIXTURES / release / "backup.tar.xz", tmp_path)
    run("backup", "--to", f"file://{tmp_path}/backup", "--verify")
    run("restore", "--from", f"file://{tmp_path}/backup", "--data-dir", tmp_path / "data")

    with serve(tmp_path, tokens["admin"]) as node:
        node.run_client("cluster", "resume-retention")
        verify_and_change(node, release, ["saved"], tokens)

    with serve(tmp_path, tokens["owner"]) as node:
        if has_cars(release):
            assert node.rows(PENDING_ERASURES) == [("saved_cars", 2074)]
            node.sql("ERASE DEVICE 'absent' WAIT")
        assert node.rows(PENDING_ERASURES) == []
        verify_changed(node, release, "saved")


def test_earlier_backup_lacks_the_later_changes_but_not_the_erasures(release, tmp_path):
    tokens = extract(FIXTURES / release / "backup.tar.xz", tmp_path)
    url = f"file://{tmp_path}/backup"
    backups = json.loads(run("backup", "--to", url, "--list", "--format", "json"))
    first = min(backups, key=lambda backup: backup["started_at"])
    (tmp_path / "store").mkdir()
    targets = ("--data-dir", tmp_path / "data", "--object-store", f"file://{tmp_path}/store")
    run("restore", "--from", url, "--backup", first["id"], *targets)
    assert list(tmp_path.glob("store/**/*.parquet"))

    with serve(tmp_path, tokens["owner"]) as node:
        assert node.rows("SELECT room, old, gone FROM original", "saved") == [("hall", 1, 2)]
        assert node.rows("SELECT count(*) FROM edited", "saved") == [(18,)]
        assert node.rows("SELECT v FROM cold", "saved/archive") == [(5,)]
        if has_cars(release):
            assert node.rows("SELECT DISTINCT vin FROM car ORDER BY 1", "saved_cars") == [
                ("A",),
                ("B",),
            ]
