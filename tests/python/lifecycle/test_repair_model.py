"""Computed updates, undos and loads against a model, among splits, crashes, erasures and expiry.

ALLUVIUM_SECONDS=600 runs the model test for ten minutes, and ALLUVIUM_SEED repeats its choices.
"""

import concurrent.futures
import contextlib
import dataclasses
import http.client
import itertools
import json
import os
import random
import time

import pytest

from harness import TIMEOUT_S, wait_until

HOUR_S, DAY_S = 3_600, 86_400
# The rows of each age are in one hour, which is half a day from any cutoff.
NEWEST_S = int(time.time()) // HOUR_S * HOUR_S - DAY_S // 2
DAYS = 12
MINUTES = range(2)
# Each assignment, and its values for a row.
ASSIGNMENTS = {
    "a = a + 1": lambda a, b: {"a": None if a is None else a + 1},
    "a = b, b = a": lambda a, b: {"a": b, "b": a},
    "b = coalesce(a, 0) + coalesce(b, 1)": lambda a, b: {"b": (a or 0) + (1 if b is None else b)},
    "a = nullif(a, 2), b = 3": lambda a, b: {"a": None if a == 2 else a, "b": 3},
    "b = NULL": lambda a, b: {"b": None},
}


def choose_seed():
    seed = int(os.environ.get("ALLUVIUM_SEED", random.randrange(10**6)))
    print(f"ALLUVIUM_SEED={seed}")
    return seed


@dataclasses.dataclass
class Response:
    status: int
    undo_id: str | None
    body: bytes
    is_retry: bool


class Client:
    """Sends requests to a server that may be killed, and keeps its port."""

    def __init__(self, server):
        server.pin_port()
        self.server = server
        self.url = server.url
        self.keys = (f"key-{number}" for number in itertools.count())

    def attempt(self, sql, key, is_retry=False):
        """Returns the response, or `None` if the outcome is unknown."""
        connection = http.client.HTTPConnection(self.url.removeprefix("http://"), timeout=TIMEOUT_S)
        with (
            contextlib.closing(connection),
            contextlib.suppress(OSError, http.client.HTTPException),
        ):
            connection.request("POST", "/sql?format=json", sql, {"Idempotency-Key": key})
            response = connection.getresponse()
            body = response.read()
            if response.status != 503:
                undo_id = response.getheader("alluvium-undo-id")
                return Response(response.status, undo_id, body, is_retry)
        return None

    def send(self, sql, key=None):
        """Repeats a statement with one idempotency key until it has an outcome."""
        key = key or next(self.keys)
        deadline = time.monotonic() + TIMEOUT_S
        response = self.attempt(sql, key)
        while response is None:
            assert time.monotonic() < deadline, sql
            time.sleep(0.05)
            response = self.attempt(sql, key, is_retry=True)
        return response

    def rows(self, sql, key=None):
        response = self.send(sql, key)
        assert response.status == 200, (sql, response.body)
        return [tuple(row.values()) for row in json.loads(response.body)]

    def write(self, lines):
        body = "\n".join(lines)
        wait_until(
            "the rows are stored",
            lambda: self.server.request("/write", body, precision="s")[0] == 204,
        )

    def crash(self):
        self.server.kill()
        assert "panicked" not in "".join(self.server.output)
        self.server.start()


@dataclasses.dataclass
class Entry:
    """A saved change: its rows before it, and their assigned fields after an update."""

    undo_id: str
    before: dict
    after: dict | None


def seconds(age, minute=0):
    return NEWEST_S - age * DAY_S + 60 * minute


def summarize(rows):
    """Returns the count and the sum of `a` by device and age."""
    buckets = {}
    for (device, age, _), row in rows.items():
        count, total = buckets.get((device, age), (0, None))
        buckets[device, age] = count + 1, total if row["a"] is None else (total or 0) + row["a"]
    return buckets


class Model:
    """The table `t`, the frozen buckets of its view, and the saved changes."""

    def __init__(self, server, pool, seed):
        self.client = Client(server)
        self.pool = pool
        self.rng = random.Random(seed)
        self.new_ids = (f"d{number}" for number in itertools.count())
        self.devices = list(itertools.islice(self.new_ids, 6))
        # The fields by device, age in days and minute.
        self.rows = {}
        self.frozen = {}
        self.entries = []
        self.retention_days = DAYS
        self.split_request = None

        for statement in [
            "CREATE TABLE t (time TIMESTAMP, device_id TAG, a BIGINT, b BIGINT)",
            "CREATE MATERIALIZED VIEW hourly AS SELECT time_bucket('1h', time) AS time, device_id, "
            "count(*) AS n, sum(a) AS total FROM t GROUP BY 1, 2",
            f"ALTER TABLE t SET retention = '{DAYS}d' PURGE",
        ]:
            self.client.rows(statement)
        self.write(count=200)

    def send_during_a_crash(self, sql):
        """Sends a statement, and sometimes kills the server while it runs."""
        print(sql)
        sending = self.pool.submit(self.client.send, sql)
        if self.rng.random() < 0.2:
            concurrent.futures.wait([sending], timeout=self.rng.uniform(0, 0.08))
            self.client.crash()
        return sending.result()

    def random_rows(self, table, ages, count):
        """Writes some fields of some rows, and returns them."""
        rows = {}
        for _ in range(count):
            key = self.rng.choice(self.devices), self.rng.choice(ages), self.rng.choice(MINUTES)
            rows[key] = {name: self.rng.randrange(5) for name in self.rng.choice(["a", "b", "ab"])}

        def line(key):
            fields = ",".join(f"{name}={value}i" for name, value in rows[key].items())
            return f"{table},device_id={key[0]} {fields} {seconds(*key[1:])}"

        self.client.write(map(line, rows))
        return rows

    def write(self, count=3):
        for key, fields in self.random_rows("t", range(self.retention_days), count).items():
            self.rows[key] = self.rows.get(key, dict.fromkeys("ab")) | fields

    def select(self):
        """Returns a condition and its rows."""
        device = self.rng.choice(self.devices)
        value = self.rng.randrange(5)
        condition, matches = self.rng.choice(
            [
                (f"device_id = '{device}'", lambda key, _: key[0] == device),
                (f"upper(device_id) = '{device.upper()}'", lambda key, _: key[0] == device),
                (f"a = {value}", lambda _, row: row["a"] == value),
                (f"time >= to_timestamp({seconds(value)})", lambda key, _: key[1] <= value),
            ]
        )
        return condition, {key: row for key, row in self.rows.items() if matches(key, row)}

    def update(self):
        condition, before = self.select()
        assignment, compute = self.rng.choice(list(ASSIGNMENTS.items()))
        if any(abs(value or 0) > 10**9 for row in before.values() for value in row.values()):
            return
        after = {key: compute(**row) for key, row in before.items()}

        response = self.send_during_a_crash(f"UPDATE t SET {assignment} WHERE {condition}")
        assert json.loads(response.body) == [{"count": len(before)}]
        self.rows |= {key: row | after[key] for key, row in before.items()}
        if before:
            self.entries.append(Entry(response.undo_id, before, after))

    def delete(self):
        condition, before = self.select()
        response = self.send_during_a_crash(f"DELETE FROM t WHERE {condition}")
        assert response.status == 200, response.body
        self.rows = {key: row for key, row in self.rows.items() if key not in before}
        # Each attempt of a delete saves the rows that it still finds.
        if before and not response.is_retry:
            self.entries.append(Entry(response.undo_id, before, None))

    def has_changed(self, entry, key):
        row, before = self.rows.get(key), entry.before[key]
        if entry.after is None:
            return row not in (None, before)
        after = before | entry.after[key]
        return row is None or any(row[name] not in (before[name], after[name]) for name in row)

    def undo(self):
        if not self.entries:
            return
        entry = self.entries.pop(self.rng.choice([-1, -1, self.rng.randrange(len(self.entries))]))
        response = self.send_during_a_crash(f"UNDROP {entry.undo_id}")

        if any(self.has_changed(entry, key) for key in entry.before):
            assert response.status == 400 and b" AS t_restored" in response.body, response.body
            self.client.rows(f"UNDROP {entry.undo_id} AS saved")
            self.assert_rows("saved", entry.before)
            self.client.rows("DROP TABLE saved PURGE")
        else:
            was_done = response.is_retry and b"not in system.dropped" in response.body
            assert response.status == 200 or was_done, response.body
            self.rows |= entry.before

    def load(self):
        self.client.rows("CREATE TABLE archive (time TIMESTAMP, device_id TAG, a BIGINT, b BIGINT)")
        # The newest of these days is not frozen.
        ages = range(self.retention_days - 1, DAYS + 3)
        rows = self.random_rows("archive", ages, self.rng.choice([2, 8]))
        loaded = {key: {"a": row.get("a")} for key, row in rows.items() if key[1] > ages[0]}
        buckets = summarize(loaded)

        statement = "ALTER MATERIALIZED VIEW hourly LOAD FROM archive"
        response = self.send_during_a_crash(statement)
        has_conflict = not buckets.keys().isdisjoint(self.frozen)
        if has_conflict:
            self.check()
        # A retry may find the buckets of its own first attempt.
        if has_conflict or (response.is_retry and response.status != 200):
            assert response.status == 400 and b"already has" in response.body, response.body
            response = self.send_during_a_crash(f"{statement} REPLACE")

        assert f"loaded {len(loaded)} row".encode() in response.body, response.body
        assert f"skipped {len(rows) - len(loaded)} row".encode() in response.body, response.body
        self.frozen |= buckets
        self.client.rows("DROP TABLE archive PURGE")

    def remove(self, is_removed):
        """Removes rows from the table and all saved changes, and returns those of the table."""
        removed = {key: row for key, row in self.rows.items() if is_removed(key)}
        for rows in [self.rows, *(entry.before for entry in self.entries)]:
            for key in list(filter(is_removed, rows)):
                del rows[key]
        return removed

    def expire(self):
        if self.retention_days > 5:
            self.retention_days -= 1
            self.client.rows(f"ALTER TABLE t SET retention = '{self.retention_days}d' PURGE")
            self.frozen |= summarize(self.remove(lambda key: key[1] >= self.retention_days))

    def erase(self):
        device = self.devices.pop(self.rng.randrange(len(self.devices)))
        self.devices.append(next(self.new_ids))
        self.client.rows(f"ERASE DEVICE '{device}'")
        self.remove(lambda key: key[0] == device)
        self.frozen = {key: bucket for key, bucket in self.frozen.items() if key[0] != device}
        self.write(count=30)

    def split(self):
        """Starts a split beside the next steps. A crash may interrupt it."""
        shards = self.client.rows("SELECT DISTINCT shard_id FROM system.shards")
        if len(shards) < 8 and (self.split_request is None or self.split_request.done()):
            arguments = ["cluster", "split", self.rng.choice(shards)[0], "--url", self.client.url]
            self.split_request = self.pool.submit(self.client.server.run, *arguments)

    def compact(self):
        self.client.rows(self.rng.choice(["FLUSH", "COMPACT"]))

    def assert_rows(self, table, rows):
        actual = self.client.rows(f"SELECT device_id, time::BIGINT AS ns, a, b FROM {table}")
        expected = [(k[0], seconds(*k[1:]) * 10**9, row["a"], row["b"]) for k, row in rows.items()]
        assert sorted(actual) == sorted(expected)

    def check(self):
        self.assert_rows("t", self.rows)
        buckets = self.frozen | summarize(self.rows)
        actual = self.client.rows("SELECT device_id, time::BIGINT AS ns, n, total FROM hourly")
        expected = [(key[0], seconds(key[1]) * 10**9, *bucket) for key, bucket in buckets.items()]
        assert sorted(actual) == sorted(expected)


def test_repairs_match_a_model_among_splits_crashes_erasures_and_expiry(server):
    deadline = time.monotonic() + float(os.environ.get("ALLUVIUM_SECONDS", 0))
    with concurrent.futures.ThreadPoolExecutor() as pool:
        model = Model(server, pool, choose_seed())
        steps = [model.update, model.undo] * 6 + [model.write, model.delete] * 3
        steps += [model.load, model.expire, model.erase, model.split, model.compact]
        for number in itertools.count():
            if number >= 2 and time.monotonic() > deadline:
                break
            for step in model.rng.sample(steps, len(steps)):
                print(step.__name__)
                step()
                model.check()


ROWS = 200_000
# `base` has the first value of `a`. A tenth of the rows lose `b`, and a tenth gain it.
UPDATE = "UPDATE t SET a = a + 1, b = CASE base % 10 WHEN 0 THEN NULL WHEN 1 THEN 7 ELSE b + 1 END"
STATE = "SELECT count(*), min(a - base), max(a - base), count(b), sum(b) FROM t"
BEFORE = [(ROWS, 0, 0, ROWS * 9 // 10, ROWS * 9 // 10)]
AFTER = [(ROWS, 1, 1, ROWS * 9 // 10, ROWS * (8 * 2 + 7) // 10)]


@pytest.mark.slow
@pytest.mark.parametrize("is_retried", [True, False], ids=["retried", "abandoned"])
def test_killed_update_reaches_no_row_twice_and_its_undo_restores_the_table(server, is_retried):
    rng = random.Random(choose_seed())
    client = Client(server)
    client.rows("CREATE TABLE t (time TIMESTAMP, device_id TAG, base BIGINT, a BIGINT, b BIGINT)")
    client.rows(
        "INSERT INTO t SELECT to_timestamp(value) AS at, 'd' || (value % 100) AS id, "
        "value AS base, value AS a, CASE WHEN value % 10 <> 1 THEN 1 END AS b "
        f"FROM range({ROWS})"
    )

    def undo_all():
        for (undo,) in client.rows("SELECT undo FROM system.dropped ORDER BY id DESC"):
            client.rows(undo)
            assert client.rows(STATE) == BEFORE
        assert client.rows(STATE) == BEFORE

    started = time.monotonic()
    client.rows(UPDATE)
    duration = time.monotonic() - started
    assert client.rows(STATE) == AFTER
    undo_all()

    # The kills are spread over the statement, and the last follows its first change.
    for share in [*((part + rng.random()) / 6 for part in range(6)), None]:
        key = next(client.keys)
        with concurrent.futures.ThreadPoolExecutor() as pool:
            attempt = pool.submit(client.attempt, UPDATE, key)
            if share is None:
                wait_until("a row has changed", lambda: client.rows(STATE) != BEFORE)
            else:
                concurrent.futures.wait([attempt], timeout=share * duration)
            client.crash()

        [(count, lowest, highest, *_)] = client.rows(STATE)
        print(f"killed at {share}: rows have changed by {lowest} to {highest}")
        assert count == ROWS and 0 <= lowest <= highest <= 1
        for _ in range(2 * is_retried):
            assert client.rows(UPDATE, key) == [(ROWS,)]
            assert client.rows(STATE) == AFTER
        undo_all()
