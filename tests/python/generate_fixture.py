"""Writes the compatibility fixture of a release, with the binary that ALLUVIUM names.

    python tests/python/generate_fixture.py tests/fixtures/0.3

Two databases get the same objects. `saved` ends up in the metadata snapshot, the manifests, the
Parquet files and the backup. `logged` stays in the logs, because flushes fail while it is
written and the node is then killed. `lifecycle/test_compatibility.py` has the expected contents.

The objects that release 0.2 has added are in `saved_cars` and `logged_cars`, and the
replications of release 0.3 in `saved_edge` and `logged_edge`. Release 0.4 has added loaded states
in `saved_history` and `logged_history`, and the restored databases `saved_copy` and `logged_copy`.

The clock is set to 2025-01-01, and everything that must not expire lasts 50 years.
"""

import argparse
import contextlib
import gzip
import hashlib
import itertools
import json
import os
import pathlib
import re
import shutil
import struct
import subprocess
import tarfile
import tempfile
import time

import psycopg

from harness import BINARY, ROOT, wait_until
from harness.fixture_node import FORGOTTEN_LINE, START_S, FixtureNode
from harness.issuer import Signer

NOW_S = 1_735_689_600
DAY_S = 86_400
LIFETIME_DAYS = 50 * 365
LIFETIME = f"{LIFETIME_DAYS}d"
CLAIMS = {"iat": NOW_S - DAY_S, "exp": NOW_S + (LIFETIME_DAYS - 1) * DAY_S}
# The node records the URL of its store. This path is the same on every machine.
HERE = "/proc/self/cwd"
DATA = pathlib.Path("data")

# A view with each kind of state that release 0.3 has added, and a place for more columns.
EVERY_STATE = """SELECT time_bucket('1d', time) AS time, device_id, var_pop(v) AS spread,
    count(*) FILTER (WHERE v > 2 AND device_id <> 'b') AS n, approx_percentile(v, 1) AS top,
    approx_distinct(v) AS kinds, delta(v, time) AS change, increase(v, time) AS growth,
    integral(v, time, '1m', '1h') AS area, time_weighted_avg(v, time, 'locf', '1m') AS held,
    avg(exp(v / 9)) FILTER (WHERE v % 7 <> 3) AS computed, time_in_state(v > 2, time) AS warm{}
    FROM meter GROUP BY 1, 2"""

# A healthy standalone node proposes none of these after its first start.
OMITTED_COMMANDS = {
    *("Bootstrap", "SetVersion", "SetNodeState", "RemoveNode", "SetPlacement", "CompleteMove"),
    *("RestoreSplit", "AcceptClaims", "RecordLoss"),
    # These end an erasure, which needs a flush.
    *("Confirm", "Complete"),
}
# These JSON keys are in the metadata snapshot, in its log and in the backup. The fixture lacks
# `waiting_since` and `partial_run`, which a task has only while it is late or its target fails.
# It also lacks `restores`, which needs an interrupted restore, and `ancestors` of a restored node.
METADATA_KEYS = """scope scope_tag declared database_alias has_postgres_values is_deferred
    expression proposal undo_id originals"""
OMITTED_ENTRIES = {
    "COMPRESSED_MANIFEST",  # It needs 8 MiB of file metadata.
    "COMPRESSED_ROWS",  # Only a cluster writes it, so the rolling upgrade has to test it.
    "RANGE",  # It needs a shard that has lost its quorum.
    "SPLIT",  # It is flushed at once, so the unfinished split is in a manifest instead.
}


def run_sql(node, db, *statements):
    for statement in statements:
        node.sql(statement, db)


def run_influxql(node, *statements):
    for statement in statements:
        status, _, body = node.request("/query", "", q=statement)
        assert status == 200 and b'"error"' not in body, body


def write_rows(node, db):
    """Creates the database and the rows that the later stages change."""
    node.sql(f"CREATE DATABASE {db} WITH (retention = '{LIFETIME}', future_limit = '1d')")
    node.write(
        db,
        f'types,device_id=a,site=Zürich f=0.1,i={-(2**63)}i,u={2**64 - 1}u,b=t,s="❄" {START_S}',
        f'types,device_id=b f=-1e300,b=f,s="" {START_S}',
        f"odd\\ name/ü,device_id=a,kind=tag kind=1i {START_S}",
        f"original,device_id=a,room=hall old=1i,gone=2i,widened=3i,mixed=4i {START_S}",
        *(f"edited,device_id=d{d} v={10 * d + t}i {START_S + t}" for d in range(9) for t in (0, 1)),
        f'updated,device_id=a f=1,i=1i,u=1u,b=f,s="old",cleared=1,kept=1 {START_S}',
        *(f"people,device_id={name} v=1i {START_S}" for name in ("kept", "erased")),
        *(f"{table},device_id=a v=7i {START_S}" for table in ("dropped", "undropped", "purged")),
        *(f"late,device_id=a v={day}i {START_S + day * DAY_S}" for day in range(3)),
    )
    node.write(
        db,
        *(
            f"fleet,device_id=d{d:02},site=s{d % 2} v={d + t / 4} {START_S + t}"
            for d in range(64)
            for t in range(40)
        ),
    )
    # This request exceeds the size of one log entry.
    node.write(db, *(f'chunked,device_id=a s="{"x" * 30_000}" {START_S + t}' for t in range(40)))
    node.write(db, f"retried,device_id=a v=1i {START_S}", headers={"Idempotency-Key": db})
    run_sql(
        node,
        db,
        "CREATE TABLE declared (device_id TAG, v BIGINT, time TIMESTAMP)",
        "INSERT INTO declared VALUES ('a', 1, '2024-01-01T00:00:00.123456789')",
        "CREATE ATTRIBUTE TABLE owners (device_id TAG, owner TEXT)",
        "INSERT INTO owners VALUES ('a', 'Alder'), ('b', 'Birch')",
    )


def create_policies(node, db):
    node.sql(f"CREATE DATABASE {db}_strict WITH (routing_tag = 'host', strict_schema = true)")
    node.write(f"{db}_strict", f"cpu,host=a v=1i {START_S}")
    run_influxql(
        node,
        f"CREATE RETENTION POLICY archive ON {db} DURATION {LIFETIME} REPLICATION 1",
        f"ALTER RETENTION POLICY archive ON {db} DURATION INF SHARD DURATION 2d",
    )
    node.write(db, f"cold,device_id=a v=5i {START_S}", rp="archive")
    node.sql(f"ALTER DATABASE \"{db}/archive\" SET tier_after = '7d'")


def create_views(node, db):
    """Creates a view whose first bucket is frozen, and rows that a retention only hides."""
    for table in ("meter", "shortened"):
        node.sql(f"CREATE TABLE {table} (time TIMESTAMP, device_id TAG, v BIGINT)", db)
        node.sql(f"ALTER TABLE {table} SET retention = none", db)
        points = {0: 4, 60: 2, START_S: 10}
        body = "\n".join(f"{table},device_id=a v={v}i {t}" for t, v in points.items())
        wait_until(
            "old rows are accepted",
            lambda: node.request("/write", body, db=db, precision="s")[0] == 204,
        )
    run_sql(
        node,
        db,
        """CREATE MATERIALIZED VIEW hourly WITH (retention = '110y') AS
           SELECT time_bucket('1h', time) AS time, device_id, count(*) AS n, count(v) AS n_v,
               sum(v) AS total, avg(v) AS mean, min(v) AS low, max(v) AS high,
               first(v, time) AS oldest, last(v, time) AS newest FROM meter GROUP BY 1, 2""",
        """CREATE MATERIALIZED VIEW monthly AS
           SELECT time_bucket('1mo', time, 'Europe/Vienna') AS time, sum(v) AS total
           FROM late GROUP BY 1""",
        f"CREATE MATERIALIZED VIEW states AS {EVERY_STATE.format('')}",
        f"ALTER TABLE meter SET retention = '{LIFETIME}' PURGE",
        f"CREATE OR REPLACE MATERIALIZED VIEW states AS {EVERY_STATE.format(', max(v) AS added')}",
        f"ALTER TABLE shortened SET retention = '{LIFETIME}'",
    )


def create_tasks(node, db):
    run_influxql(
        node,
        f"CREATE CONTINUOUS QUERY daily ON {db} RESAMPLE FOR 2d "
        "BEGIN SELECT sum(v) INTO daily FROM late GROUP BY time(1d), * END",
    )
    node.write(db, f"freezer,device_id=a v=1 {START_S}", f"freezer,device_id=b v=-9 {START_S}")
    query = "SELECT device_id FROM freezer GROUP BY device_id HAVING last(v, time) >"
    run_sql(
        node,
        db,
        f"CREATE ALERT warm EVERY '1s' AS {query} 99",
        f"CREATE OR REPLACE ALERT warm EVERY '1s' AS {query} 0",
        f"CREATE ALERT hot EVERY '1h' FOR '5m' BY (device_id) NOTIFY ops AS {query} 99",
        f"CREATE ALERT dropped EVERY '1h' AS {query} 99",
        "DROP ALERT dropped",
    )
    alerts = f"SELECT state FROM system.alerts WHERE database = '{db}'"
    wait_until("the alert fires", lambda: node.rows(alerts) == [("firing",)])


def create_tokens(node, db):
    """Creates access tokens and issuers, and returns the secrets by name."""

    def create(name, permissions, *options):
        options = ("--db", db, "--permissions", permissions, *options)
        return node.run_client("token", "create", f"{db}-{name}", *options)

    tokens = {name: create(name, name) for name in ("read", "append")}
    tokens["write"] = create("write", "write", "--expires", LIFETIME)
    tokens["expired"] = create("expired", "write", "--expires", "1s")
    tokens["revoked"] = create("revoked", "write")
    node.run_client("token", "revoke", f"{db}-revoked")

    options = ("--db", db, "--tables", "types", "--max-lifetime", LIFETIME)
    for name, issuer, algorithm, command in [
        ("revoked issuer", f"{db}-old", "ES256", ("create", *options)),
        ("removed key", db, "ES256", ("create", *options)),
        ("ES256", db, "ES256", ("add-key",)),
        ("EdDSA", db, "EdDSA", ("add-key",)),
    ]:
        signer = Signer(pathlib.Path(name), issuer, db, algorithm)
        node.run_client("issuer", *command, issuer, "--public-key", name)
        tokens[name] = signer.sign("kept", **CLAIMS)
    tokens["denied"] = signer.sign("stolen", **CLAIMS)
    node.run_client("issuer", "revoke", f"{db}-old")
    node.run_client("issuer", "remove-key", db, "--public-key", "removed key")
    node.run_client("issuer", "alter", db, "--tables", "people", "--requests-per-second", 500)
    node.run_client("issuer", "deny", db, "stolen")
    return tokens


def create_cars(node, db):
    """Creates device tags, declared types, views and an alert that all need cluster version 13."""
    node.write(
        db,
        *(f"car,vin=A,customer=acme speed={d}i {START_S + d * DAY_S}" for d in range(12)),
        f"car,vin=B,customer=bolt speed=50i {START_S}",
        *(f"car,vin={vin} speed=0i {START_S}" for vin in ("erased", "allowed", "deferred")),
        f"driver,user_id=u,shift=day score=1i {START_S}",
        f"weather,site=erased celsius=2 {START_S}",
    )
    run_sql(
        node,
        db,
        f"ALTER DATABASE {db} SET device_tag = 'vin'",
        "ALTER TABLE driver SET device_tag = 'user_id'",
        "ALTER TABLE weather SET device_tag = none",
        """CREATE TABLE service (time TIMESTAMP, vin TAG, due DATE, done TIMESTAMP, km INTEGER,
           litres REAL)""",
        "INSERT INTO service VALUES ('2024-01-01', 'A', '2024-02-29', '2024-01-02 03:04', 7, 0.5)",
        "CREATE ATTRIBUTE TABLE models (vin TAG, built DATE)",
        "INSERT INTO models VALUES ('A', '1969-12-31')",
        """CREATE MATERIALIZED VIEW daily AS
           SELECT time_bucket('1d', time) AS time, vin, sum(speed) AS total
           FROM car GROUP BY 1, 2""",
        """CREATE MATERIALIZED VIEW weekly AS
           SELECT time_bucket('1w', time) AS time, sum(speed) AS total FROM car GROUP BY 1""",
        "CREATE VIEW fast AS SELECT vin, speed FROM car",
        "CREATE OR REPLACE VIEW fast AS SELECT vin, speed FROM car WHERE speed ^ 2 > 100",
        "CREATE VIEW removed AS SELECT 1 AS one",
        "DROP VIEW removed",
        "CREATE ALERT cubed EVERY '1s' AS SELECT user_id FROM latest(driver) WHERE score ^ 3 = 8",
        "ERASE DEVICE 'erased', 'allowed'",
        f"ALTER DATABASE {db} ALLOW DEVICE 'allowed'",
    )
    # Only the PostgreSQL port accepts the schema `public`.
    url = f"postgresql://any:{node.token}@127.0.0.1:{node.pg_port}/{db}"
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute("CREATE VIEW fastest AS SELECT max(speed) AS speed FROM public.fast")


def create_scoped_tokens(node, db):
    """Creates tokens and an issuer with scopes, and returns the secrets by name."""
    tokens = {}
    for name, scope in {"read": "customer=acme,cedar", "append": "customer=cedar"}.items():
        options = ("--db", db, "--permissions", name, "--scope", scope)
        tokens[name] = node.run_client("token", "create", f"{db}-{name}", *options)

    signer = Signer(pathlib.Path("scoped key"), db, db)
    options = ("--db", db, "--tables", "car", "--max-lifetime", LIFETIME, "--scope-tag", "customer")
    node.run_client("issuer", "create", db, *options, "--public-key", signer.public_path)
    tokens["device"] = signer.sign("D", scope_value="dune", **CLAIMS)
    return tokens


def create_app_tokens(node, db):
    """Creates a scope through a table and an issuer with views, which need cluster version 14."""
    run_sql(
        node,
        db,
        "CREATE ATTRIBUTE TABLE leases (vin TAG, lessee TEXT)",
        "INSERT INTO leases VALUES ('A', 'elm'), ('B', 'fir')",
    )
    options = ("--db", db, "--permissions", "read", "--scope-table", "leases")
    lessee = node.run_client("token", "create", f"{db}-lessee", *options, "--scope", "lessee=fir")

    issuer = f"{db}-app"
    signer = Signer(pathlib.Path("app key"), issuer, db)
    options = ("--db", db, "--tables", "car", "--max-lifetime", LIFETIME, "--views", "daily")
    node.run_client("issuer", "create", issuer, *options, "--public-key", signer.public_path)
    # The log also gets the command that changes the views.
    node.run_client("issuer", "alter", issuer, "--views", "daily")
    return {"lessee": lessee, "app": signer.sign("B", read_from=START_S, **CLAIMS)}


def create_replication(node, db):
    """Creates a replication whose target is down, with unsent rows in files and in memory."""
    edge = f"{db}_edge"
    node.write(edge, *(f"engine,device_id=e{n} rpm={n}i {START_S}" for n in range(8)))
    node.sql(
        f"CREATE REPLICATION {db} FROM DATABASE {edge} TO centre WITH (max_hold = '{LIFETIME}')"
    )
    node.write(edge, f"engine,device_id=e0 rpm=8i {START_S}")


def create_history(node, db):
    """Creates a view of an expression, whose frozen bucket is loaded from an archive."""
    history = f"{db}_history"
    archived = ("archive,device_id=a v=4i 0", "archive,device_id=a v=2i 60")
    node.write(history, f"pump,device_id=a v=10i {START_S}", *archived)
    run_sql(
        node,
        history,
        """CREATE MATERIALIZED VIEW doubled AS SELECT time_bucket('1d', time) AS time, device_id,
           sum(v * 2) AS total FROM pump GROUP BY 1, 2""",
        f"ALTER TABLE pump SET retention = '{LIFETIME}' PURGE",
        "ALTER MATERIALIZED VIEW doubled LOAD FROM archive",
    )
    assert node.rows("SELECT total FROM doubled ORDER BY time", history) == [(12,), (20,)]


def create_copy(node, db):
    """Restores `saved_history` from the newest backup, and resumes the retention of the copy."""
    copy = f"{db}_copy"
    source = ("--from", f"file://{HERE}/backup", "--db", "saved_history")
    node.run_client("restore", *source, "--as", copy)
    node.run_client("cluster", "resume-retention", "--db", copy)


def create_objects(node, db):
    """Creates one object of every kind, and returns the secrets of the tokens by database."""
    cars = f"{db}_cars"
    write_rows(node, db)
    create_policies(node, db)
    create_views(node, db)
    create_tasks(node, db)
    create_cars(node, cars)
    tokens = {db: create_tokens(node, db), cars: create_scoped_tokens(node, cars)}
    tokens[cars] |= create_app_tokens(node, cars)
    return tokens


def change_objects(node, db):
    """Alters, drops, overwrites and deletes. The conditions cover every kind of tombstone.

    Each `DELETE` and the `UPDATE` leave saved rows.
    """
    node.write(f"{db}_dropped", f"m,device_id=a v=7i {START_S}")
    run_sql(
        node,
        db,
        "ALTER TABLE original RENAME TO altered",
        "ALTER TABLE altered RENAME COLUMN old TO renamed",
        "ALTER TABLE altered RENAME COLUMN room TO place",
        "ALTER TABLE altered DROP COLUMN gone",
        "ALTER TABLE altered ALTER COLUMN widened TYPE DOUBLE",
        f"DROP DATABASE {db}_dropped",
        "DROP MATERIALIZED VIEW monthly",
        "DROP TABLE dropped",
        "DROP TABLE undropped",
        "UNDROP TABLE undropped",
        "DROP TABLE purged",
        "INSERT INTO owners VALUES ('b', 'Beech')",
    )
    [(purged,)] = node.rows("SELECT id FROM system.dropped WHERE name = 'purged'")
    node.sql(f"PURGE DROPPED {purged}", db)
    node.write(
        db,
        f'altered,device_id=b widened=0.5,mixed=1.5,gone="new" {START_S}',
        f"types,device_id=b i=2i {START_S}",
        f"retried,device_id=a v=2i {START_S}",
        f"meter,device_id=a v=20i {START_S + 60}",
    )
    run_sql(
        node,
        db,
        """DELETE FROM edited WHERE device_id = 'd0' OR device_id ~ '1$' OR device_id > 'd7'
           OR (device_id NOT IN ('d2', 'd3', 'd4') AND time > '2024-01-01')""",
        "DELETE FROM edited WHERE upper(device_id) = 'D2'",
        "DELETE FROM edited WHERE v = 30",
    )
    update = "UPDATE updated SET f = 0.1, i = -2, u = 3, b = true, s = 'new', cleared = NULL"
    status, _, body = node.request("/sql", update, {"Idempotency-Key": f"{db}-update"}, db=db)
    assert status == 200, body
    node.write(db, f"edited,device_id=d0 v=99i {START_S}")
    node.sql("ERASE DEVICE 'deferred'", f"{db}_cars")


def write_tiled_table(node):
    """Writes incompressible values, because a file is tiled only if that hardly enlarges it."""
    for device in ("d0", "d1", "d2", "d3"):
        values = enumerate(hashlib.shake_128(device.encode()).digest(12_000))
        lines = (f"tiled,device_id={device} v={v}i {START_S + 6 * t}" for t, v in values)
        node.write("default", *lines)


def force_metadata_snapshot(node):
    while not (DATA / "meta/snapshot").exists():
        for value in ("true", "false"):
            node.sql(f"ALTER DATABASE default SET strict_schema = {value}")


def erase_earlier(node):
    """Erases a device while the clock is still behind, and then corrects the clock."""
    node.write("default", FORGOTTEN_LINE)
    node.sql("ERASE DEVICE 'forgotten' WAIT")
    assert node.stop() == 0
    set_clock(NOW_S)
    node.start()


def restart_with_new_admin_token(node):
    """Also lets the earlier erasure expire, and makes the deadline of later ones pass."""
    assert node.stop() == 0
    node.token = node.run("token", "reset", "--data-dir", DATA, check=True).stdout.strip()
    os.environ.update(ALLUVIUM_ERASURE_MEMORY="30min", ALLUVIUM_ERASURE_DEADLINE="0s")
    node.start()
    wait_until(
        "the first erasure is forgotten",
        lambda: node.request("/write", FORGOTTEN_LINE, db="default", precision="s")[0] == 204,
    )


def back_up(node):
    node.run_client("backup", "--to", f"file://{HERE}/backup")


@contextlib.contextmanager
def blocking_directories(*names):
    """Puts files where the node would create these directories."""
    obstacles = [DATA / name for name in names]
    for path in obstacles:
        path.touch()
    yield
    for path in obstacles:
        path.unlink()


def populate(node):
    """Writes the directories `data`, `store` and `backup`, and the file `tokens.json`."""
    erase_earlier(node)
    node.token = node.run_client("token", "create", "owner", "--permissions", "admin")
    tokens = {"owner": node.token} | create_objects(node, "saved")
    create_replication(node, "saved")
    create_history(node, "saved")
    write_tiled_table(node)
    # Shard 0 keeps most devices, because later splits rewrite the files of the others.
    node.run_client("cluster", "split", 0, "--at", 2**64 // 8 * 7, "--wait")
    run_sql(node, "saved", "ERASE DEVICE 'erased' WAIT", "COMPACT")
    back_up(node)

    create_copy(node, "saved")
    change_objects(node, "saved")
    force_metadata_snapshot(node)
    restart_with_new_admin_token(node)
    tokens["admin"] = node.token
    node.run_client("cluster", "resume-retention")
    back_up(node)
    # These flush, so they precede the entries that must stay in the logs.
    create_copy(node, "logged")
    node.run_client("export", "--db", "saved_edge", "--to", f"file://{HERE}/export")
    create_replication(node, "logged")
    node.run_client("cluster", "split", 1, "--wait")

    # Shards 0 and 1 cannot flush, and shard 2 cannot complete its split.
    with blocking_directories(*(f"shards/{n}/data/parquet/logged" for n in (0, 1)), "shards/3"):
        # A load flushes before it writes its states, which succeeds until `logged` has rows.
        create_history(node, "logged")
        tokens |= create_objects(node, "logged")
        change_objects(node, "logged")
        node.sql("ERASE DEVICE 'erased'", "logged")
        node.run_client("cluster", "split", 2)
        wait_until(
            "the split has begun", lambda: b'"split":' in read_all(DATA, "shards/2/data/MANIFEST")
        )
        wait_until("the rewrite is due", lambda: b'{"Start":' in read_all(DATA, "meta/wal/*.wal"))
        node.kill()
    pathlib.Path("tokens.json").write_text(json.dumps(tokens, indent=2))


def read_log(directory, after):
    """Yields the payloads of the normal entries of a WAL whose index is above `after`."""
    for path in sorted(directory.glob("*.wal")):
        segment = path.read_bytes()
        offset = 4096
        while offset + 40 <= len(segment):
            length, kind, index = struct.unpack_from("<IB11xQ", segment, offset)
            if length == 0:
                break
            if kind == 1 and index > after:
                yield segment[offset + 36 : offset + length - 4]
            offset += (length + 7) // 8 * 8


def entry_kinds():
    source = (ROOT / "storage/src/log_entry.rs").read_text()
    constants = re.findall(r"^const (\w+): u8 = (\d+);", source, re.MULTILINE)
    return {int(number): name for name, number in constants if name != "FORMAT"}


def unflushed_entry_kinds():
    names = entry_kinds()
    kinds = set()
    for shard in DATA.glob("shards/*"):
        flushed = re.findall(rb'"flushed":\s*\[\s*\d+,\s*(\d+)', read_all(shard, "data/MANIFEST"))
        after = int(flushed[-1]) if flushed else 0
        kinds |= {names[entry[1]] for entry in read_log(shard / "wal", after)}
    return kinds


def read_all(directory, pattern):
    return b"".join(path.read_bytes() for path in directory.glob(pattern) if path.is_file())


def variants(file, enum):
    source = (ROOT / "cluster/src/state" / file).read_text()
    body = source.split(f"enum {enum} {{")[1].split("\n}")[0]
    return set(re.findall(r"^    (\w+)", body, re.MULTILINE))


def missing_metadata():
    """Returns the commands that are not in the log after the snapshot, and the absent keys."""
    snapshot = (DATA / "meta/snapshot").read_bytes()[24:-8]
    _, applied = json.loads(snapshot)["applied"]
    entries = [entry[1:] for entry in read_log(DATA / "meta/wal", applied)]

    missing = variants("command.rs", "Command") | variants("erasures.rs", "ErasureCommand")
    for command in itertools.chain.from_iterable(map(json.loads, entries)):
        missing -= (
            {command} if isinstance(command, str) else {*command, *command.get("Erasure", ())}
        )

    backups = gzip.decompress(read_all(pathlib.Path("backup"), "backups/*"))
    for place, text in {"snapshot": snapshot, "log": b"".join(entries), "backup": backups}.items():
        words = set(re.findall(r"\w+", text.decode()))
        missing |= {f"{key} in the {place}" for key in METADATA_KEYS.split() if key not in words}
    return missing - OMITTED_COMMANDS


def verify_coverage():
    """Fails if the fixture lacks a kind of file, or a command or log entry of the source code."""
    missing = missing_metadata()
    missing |= set(entry_kinds().values()) - OMITTED_ENTRIES - unflushed_entry_kinds()

    for pattern, markers in {
        "data/shards/0/data/MANIFEST": "tombstones f64_bits views schema_fences split_done cursors",
        "data/shards/*/data/MANIFEST": "ALLUMEDT",
        "data/**/*.parquet": "alluvium.band_rows",
        "data/**/0-*.parquet": "PAR1",
        "data/**/*.last": "PAR1",
        "data/**/saved_cars/daily/late/*.parquet": "PAR1",
        "store/**/*.parquet": "PAR1",
    }.items():
        contents = read_all(pathlib.Path(), pattern)
        missing |= {f"{m} in {pattern}" for m in markers.split() if m.encode() not in contents}
    assert not missing, f"the fixture lacks {sorted(missing)}"
    assert os.getcwdb() not in read_all(DATA, "**/*")


def set_clock(now_s):
    """Sets the clock of all later child processes. None may be running."""
    pathlib.Path("clock").write_bytes(struct.pack("q", now_s - int(time.time())))


def preload_clock():
    source = ROOT / "tests/python/harness/wrong_clock.c"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", "clock.so", source, "-ldl"], check=True)
    os.environ.update(LD_PRELOAD=f"{HERE}/clock.so", WRONG_CLOCK="clock")


def write_archive(path, *members):
    def anonymize(member):
        member.uid = member.gid = 0
        member.uname = member.gname = ""
        member.mtime = NOW_S
        return member

    with tarfile.open(path, "x:xz") as archive:
        for member in members:
            archive.add(member, filter=anonymize)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("directory", type=pathlib.Path)
    target = parser.parse_args().directory.resolve()
    if target.exists():
        parser.error(f"{target} exists, and fixtures are never regenerated: name a new release")
    if not os.path.isabs(BINARY):
        parser.error("ALLUVIUM is not an absolute path: run 'source tests/tool-paths.sh'")

    scratch = tempfile.mkdtemp(prefix="alluvium-fixture-")
    print(f"working in {scratch}, which is kept after a failure")
    with contextlib.chdir(scratch):
        # A node distrusts its clock after more than an hour of downtime.
        set_clock(NOW_S - 45 * 60)
        preload_clock()
        os.environ.update(ALLUVIUM_ERASURE_MEMORY=LIFETIME, ALLUVIUM_ERASURE_DEADLINE=LIFETIME)
        # With a small cache, a small table gets a last-value file.
        options = ("--shards", 1, "--undo-window", LIFETIME, "--last-cache-bytes", "1MiB")
        options += ("--pg-listen", "127.0.0.1:0", "--remote", "centre=http://127.0.0.1:9")
        node = FixtureNode(DATA, f"{HERE}/store", *options)
        try:
            populate(node)
        finally:
            node.kill()
            pathlib.Path("node.log").write_text("".join(node.output))
        # This file holds the path of the scratch directory.
        (DATA / "object-store-owner").unlink()
        verify_coverage()

        target.mkdir(parents=True)
        write_archive(target / "node.tar.xz", "data", "store", "tokens.json")
        write_archive(target / "backup.tar.xz", "backup", "tokens.json")
    shutil.rmtree(scratch)


if __name__ == "__main__":
    main()
