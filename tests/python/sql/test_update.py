"""`UPDATE`, alone and against a model under concurrent writes, retries, splits and crashes.

ALLUVIUM_SECONDS=600 runs the model test for ten minutes, and ALLUVIUM_SEED repeats its choices.
"""

import concurrent.futures
import http.client
import json
import os
import random
import threading
import time

import psycopg
import pytest

from harness import TIMEOUT_S, wait_until
from harness.protocol_node import failure
from harness.server import Server

AIR = """
air,device_id=a c=20,rh=40i,note="ok" 1767225600
air,device_id=a c=85,rh=41i 1767225660
air,device_id=b c=85 1767225660
"""


@pytest.fixture
def air(node):
    """Returns a function that runs a statement on a database with the table `air`."""
    node.sql("DROP DATABASE IF EXISTS u PURGE")
    node.write("u", AIR)
    return lambda sql: [tuple(row.values()) for row in node.sql(sql, "u")]


@pytest.mark.parametrize("maintenance", ["SELECT 1", "FLUSH"])
def test_wrong_reading_disappears_from_rows_views_and_latest(node, air, maintenance):
    air(
        "CREATE MATERIALIZED VIEW hourly AS "
        "SELECT time_bucket('1h', time) AS time, max(c) AS high, count(*) AS n FROM air GROUP BY 1"
    )
    air(maintenance)
    assert air("SELECT max(c) FROM latest(air)") == [(85,)]
    assert air("UPDATE air SET c = NULL WHERE c = 85") == [(2,)]

    for statement in ["SELECT 1", "FLUSH", "COMPACT"]:
        air(statement)
        assert air("SELECT c, rh FROM air ORDER BY device_id, time") == [
            (20, 40),
            (None, 41),
            (None, None),
        ]
        assert air("SELECT high, n FROM hourly") == [(20, 3)]
        assert air("SELECT max(c), count(c) FROM air") == [(20, 1)]
        assert air("SELECT c, rh FROM latest(air) ORDER BY device_id") == [(None, 41), (None, None)]
        assert air("SELECT last(c, time) FROM air WHERE device_id = 'a'") == [(20,)]

    # InfluxQL has no points without a field.
    response = json.loads(node.request("/query", q="SELECT * FROM air", db="u")[2])
    assert len(response["results"][0]["series"][0]["values"]) == 2


def test_constants_take_the_type_of_their_field(air):
    air("FLUSH")
    air("UPDATE air x SET c = -1 - 0.1, rh = '9007199254740993', x.note = 007 WHERE x.c > 80")

    expected = [(-1.1, 9007199254740993, "007")] * 2
    assert air("SELECT c, rh, note FROM air WHERE c < 0") == expected
    air("COMPACT")
    assert air("SELECT c, rh, note FROM air WHERE rh > 100") == expected


@pytest.mark.parametrize("value", ["9007199254740993", "9007199254740952 + rh"])
def test_large_integer_prevents_widening_like_a_written_one(node, air, value):
    air(f"UPDATE air SET rh = {value}")
    node.request("/write", "air,device_id=a rh=0.5 1", db="u")
    assert air("SELECT max(rh) FROM air") == [(9007199254740993,)]


@pytest.mark.parametrize(
    "statement, remedy",
    [
        ("SET c = 1 AND rh = 2", "AND"),
        ("SET rh = rh * 0.5", "TYPE DOUBLE"),
        ("SET rh = 1 / (rh - 41)", "zero"),
        ("SET c = lag(c) OVER (ORDER BY time)", "INSERT … SELECT"),
        ("SET c = (SELECT max(c) FROM air)", "INSERT … SELECT"),
        ("SET c = max(c)", "INSERT … SELECT"),
        ("SET device_id = 'x'", "only fields"),
        ("SET time = now()", "only fields"),
        ("SET cc = 1", "ADD COLUMN"),
        ("SET c = 1, c = 2", "more than once"),
        ("SET rh = 1.5", "TYPE DOUBLE"),
        ("SET c = 'warm'", "warm"),
        ("SET c = 'NaN'", "use NULL"),
        ("SET c = 1 WHER rh = 40", "WHER"),
        ("SET c = 1 WHERE rh = 40 LIMIT 1", "only a WHERE clause"),
        ("SET c = 1 WHERE device_id = 7", "nothing was updated"),
        ("SET c = 1 WHERE time > now() - INTERVAL '6m'", "nothing was updated"),
    ],
)
def test_invalid_update_names_the_remedy_and_changes_nothing(node, air, statement, remedy):
    before = air("SELECT * FROM air ORDER BY device_id, time")
    status, error = failure(node, f"UPDATE air {statement}", "u")

    assert status == 400 and remedy in error, error
    assert air("SELECT * FROM air ORDER BY device_id, time") == before


def test_it_needs_admin_and_can_be_previewed(node, air):
    token = {"Authorization": "Bearer " + node.create_token("writer", "read,write", "u")}
    assert node.request("/sql", "UPDATE air SET c = 0", token, db="u")[0] == 403

    _, headers, _ = node.request("/sql", "UPDATE air SET c = 0", db="u", irreversible="preview")
    assert headers["alluvium-irreversible"] == "UPDATE changes 3 rows. UNDROP can undo this."
    assert air("SELECT min(c) FROM air") == [(20,)]


def test_postgres_client_binds_parameters_and_gets_the_count(node, air):
    with node.connect("u") as connection:
        sql = "UPDATE public.air SET c = %s, note = %s WHERE device_id = %s"
        assert connection.execute(sql, [1.5, None, "a"]).rowcount == 2
    assert air("SELECT sum(c), count(note) FROM air") == [(88, 0)]

    with node.connect("u") as connection:
        # psycopg declares no type for a string, and sends a repeated name as one parameter.
        sql = "UPDATE air SET c = %(n)s, rh = %(n)s, note = %(note)s WHERE device_id = 'b'"
        assert connection.execute(sql, {"n": 7, "note": "new"}).rowcount == 1
    assert air("SELECT c, rh, note FROM air WHERE device_id = 'b'") == [(7, 7, "new")]

    with pytest.raises(psycopg.errors.ActiveSqlTransaction):
        node.connect("u", autocommit=False).execute("UPDATE air SET c = 0")


def test_rows_whose_nulls_change_have_a_lower_limit(tmp_path):
    server = Server(tmp_path / "data", "--query-max-delete-rows", 1, "--undo-max-rows", 2)
    try:
        server.request("/write", AIR, precision="s")
        for update, setting in [
            ("c = 0", b"undo_max_rows"),
            ("c = NULL WHERE c = 85", b"query_max_delete_rows"),
            ("note = 'hot' WHERE c = 85", b"query_max_delete_rows"),
        ]:
            status, _, body = server.request("/sql", f"UPDATE air SET {update}")
            assert status == 400 and setting in body
        assert server.sql("UPDATE air SET c = 0 WHERE c = 85") == [{"count": 2}]
    finally:
        server.kill()


DEVICES_PER_EDITOR = 6
# The rows at the first times are never deleted, and another client writes their field `w`.
SHARED_TIMES = range(4)
TIMES = range(10)
STEP_NS = 7 * 3_600 * 10**9


class RetryingClient:
    """Repeats each request, with the same idempotency key, until it succeeds."""

    def __init__(self, server, name):
        self.url = server.url
        self.keys = (f"{name}-{number}" for number in range(10**9))

    def send(self, path, body, key=None):
        headers = {"Idempotency-Key": key or next(self.keys)}
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            connection = http.client.HTTPConnection(self.url.removeprefix("http://"), timeout=30)
            try:
                connection.request("POST", path, body, headers)
                response = connection.getresponse()
                text = response.read()
                if response.status < 300:
                    return json.loads(text or "null")
                assert response.status == 503, (body, text)
            except OSError, http.client.HTTPException:
                pass
            finally:
                connection.close()
            assert time.monotonic() < deadline, body
            time.sleep(0.05)

    def sql(self, sql, key=None):
        return self.send("/sql?format=json", sql, key)


def literal(value):
    return "NULL" if value is None else repr(value)


class Editor:
    """Changes the rows of its own devices at random, and compares them with a model."""

    def __init__(self, server, number, seed):
        self.client = RetryingClient(server, f"editor{number}")
        self.random = random.Random(f"{seed}-{number}")
        self.devices = [f"d{number}-{n}" for n in range(DEVICES_PER_EDITOR)]
        self.is_own = f"device_id IN ({', '.join(map(repr, self.devices))})"
        # The fields by device and time. Those of the attribute table have the time None.
        self.tables = {"t": {}, "owners": {}}
        self.sent_updates = []
        self.steps = 0
        self.write([(device, step) for device in self.devices for step in SHARED_TIMES])

    def write(self, keys):
        lines = []
        for device, step in keys:
            names = self.random.choice(["a", "b", "ab"])
            fields = {name: self.random.randrange(5) for name in names}
            self.tables["t"].setdefault((device, step), dict.fromkeys("ab")).update(fields)
            values = ",".join(f"{name}={value}i" for name, value in fields.items())
            lines.append(f"t,device_id={device} {values} {step * STEP_NS}")
        self.client.send("/write", "\n".join(lines))

    def any_value(self):
        return self.random.choice([None, *range(5)])

    def replace_attributes(self):
        device = self.random.choice(self.devices)
        row = self.tables["owners"][device, None] = {name: self.any_value() for name in "ab"}
        values = ", ".join(map(literal, [device, *row.values()]))
        self.client.sql(f"INSERT INTO owners VALUES ({values})")

    def any_condition(self, table):
        """Returns a condition, the keys of its rows, and whether it is on tags and time alone."""
        rows = self.tables[table]
        device = self.random.choice(self.devices)
        value = self.random.randrange(5)
        kinds = [
            (f"device_id = '{device}'", [key for key in rows if key[0] == device], True),
            (f"{self.is_own} AND a = {value}", [k for k in rows if rows[k]["a"] == value], False),
            (f"{self.is_own} AND b IS NULL", [k for k in rows if rows[k]["b"] is None], False),
        ]
        if table == "t":
            condition = f"{self.is_own} AND time >= to_timestamp_nanos({2 * value * STEP_NS})"
            kinds.append((condition, [key for key in rows if key[1] >= 2 * value], True))
        return self.random.choice(kinds)

    def update(self, table):
        condition, keys, is_repeatable = self.any_condition(table)
        fields = {name: self.any_value() for name in self.random.choice(["a", "b", "ab"])}
        for key in keys:
            self.tables[table][key].update(fields)

        assignments = ", ".join(f"{name} = {literal(value)}" for name, value in fields.items())
        request = (f"UPDATE {table} SET {assignments} WHERE {condition}", next(self.client.keys))
        self.client.sql(*request)
        if is_repeatable:
            self.sent_updates.append(request)

    def delete(self, table):
        condition, keys, _ = self.any_condition(table)
        if table == "t":
            condition += f" AND time >= to_timestamp_nanos({len(SHARED_TIMES) * STEP_NS})"
        for key in keys:
            if key[1] not in SHARED_TIMES:
                del self.tables[table][key]
        self.client.sql(f"DELETE FROM {table} WHERE {condition}")

    def step(self):
        table = self.random.choice(["t", "t", "owners"])
        choice = self.random.randrange(10)
        if choice < 4 and table == "t":
            self.write(
                (self.random.choice(self.devices), self.random.choice(TIMES)) for _ in "12345"
            )
        elif choice < 4:
            self.replace_attributes()
        elif choice < 8:
            self.update(table)
        elif choice == 8:
            self.delete(table)
        elif self.sent_updates:
            # A late retry must not undo what followed it.
            self.client.sql(*self.random.choice(self.sent_updates[-20:]))
        self.check()
        self.steps += 1

    def check(self):
        rows, owners = self.tables.values()
        step = f"time::BIGINT / {STEP_NS}"
        latest = dict(sorted(rows))
        sums = {}
        for (device, _), row in rows.items():
            if (device, None) in owners:
                owner = owners[device, None]["a"]
                sums[owner] = sums.get(owner, 0) + (row["b"] or 0)

        def listed(table, keys):
            return [(*key, *table[key].values()) for key in keys]

        checks = {
            f"device_id, {step}, a, b FROM t WHERE {{}}": listed(rows, rows),
            f"device_id, {step}, a, b FROM t WHERE {{}} AND a > 2": listed(
                rows, [key for key in rows if (rows[key]["a"] or 0) > 2]
            ),
            f"device_id, {step}, a, b FROM latest(t) WHERE {{}}": listed(rows, latest.items()),
            "device_id, NULL, a, b FROM owners WHERE {}": listed(owners, owners),
            "coalesce(sum(total), 0) FROM daily WHERE {}": [
                (sum(row["a"] or 0 for row in rows.values()),)
            ],
            "o.a, coalesce(sum(t.b), 0) FROM t JOIN owners o USING (device_id) "
            "WHERE {} GROUP BY 1": list(sums.items()),
        }
        for query, expected in self.random.sample(list(checks.items()), 2):
            actual = self.client.sql("SELECT " + query.format(self.is_own))
            actual = [tuple(row.values()) for row in actual]
            assert sorted(actual, key=repr) == sorted(expected, key=repr), query


def write_other_field(server, devices, seed, should_stop):
    """Writes `w` in the rows that the editors update, and checks that no value is lost."""
    client = RetryingClient(server, "writer")
    rng = random.Random(seed)
    expected = {}
    while not should_stop.is_set():
        keys = {(rng.choice(devices), rng.choice(SHARED_TIMES)) for _ in range(8)}
        value = rng.randrange(10**9)
        expected |= dict.fromkeys(keys, value)
        lines = (f"t,device_id={device} w={value}i {step * STEP_NS}" for device, step in keys)
        client.send("/write", "\n".join(lines))

        rows = client.sql(f"SELECT device_id, time::BIGINT / {STEP_NS} AS step, w FROM t")
        actual = {(row["device_id"], row["step"]): row["w"] for row in rows if row["w"] is not None}
        assert actual == expected


def test_updates_match_a_model_under_writes_retries_splits_and_crashes(server):
    seed = int(os.environ.get("ALLUVIUM_SEED", random.randrange(10**6)))
    deadline = time.monotonic() + float(os.environ.get("ALLUVIUM_SECONDS", 0))
    print(f"ALLUVIUM_SEED={seed}")
    server.pin_port()
    server.sql("CREATE TABLE t (time TIMESTAMP, device_id TAG, a BIGINT, b BIGINT, w BIGINT)")
    server.sql("CREATE ATTRIBUTE TABLE owners (device_id TAG, a BIGINT, b BIGINT)")
    server.sql(
        "CREATE MATERIALIZED VIEW daily AS "
        "SELECT time_bucket('1d', time) AS time, device_id, sum(a) AS total FROM t GROUP BY 1, 2"
    )
    editors = [Editor(server, number, seed) for number in range(2)]
    devices = [device for editor in editors for device in editor.devices]
    admin = RetryingClient(server, "admin")
    rng = random.Random(seed)
    should_stop = threading.Event()

    def edit(editor):
        while not should_stop.is_set():
            editor.step()

    def crash():
        server.kill()
        assert "panicked" not in "".join(server.output)
        server.start()

    def split():
        shards = admin.sql("SELECT DISTINCT shard_id FROM system.shards")
        if len(shards) < 12:
            # The crash that follows may interrupt it. It is refused while another is under way.
            server.run("cluster", "split", rng.choice(shards)["shard_id"], "--url", admin.url)

    with concurrent.futures.ThreadPoolExecutor() as pool:
        tasks = [pool.submit(edit, editor) for editor in editors]
        tasks.append(pool.submit(write_other_field, server, devices, seed, should_stop))
        faults = [split, crash, lambda: admin.sql("COMPACT"), crash]
        try:
            while faults and not any(task.done() for task in tasks):
                target = editors[0].steps + rng.randrange(5, 25)
                wait_until(
                    "the editors make progress",
                    lambda n=target: editors[0].steps >= n or any(task.done() for task in tasks),
                )
                faults.append(faults.pop(0))
                faults[-1]()
                if time.monotonic() > deadline:
                    faults.pop()
        finally:
            should_stop.set()
        for task in tasks:
            task.result()

    shards = admin.sql("SELECT DISTINCT shard_id FROM system.shards")
    print(f"{sum(editor.steps for editor in editors)} steps, {len(shards)} shards")
    assert len(shards) > 2
