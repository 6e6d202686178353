"""Clients that write and ask all the time, and hold each answer against what they were told before.

A writer sends one request after the other, each again and again under one `Idempotency-Key` until it is acknowledged. A request
has the next numbers of each of the writer's devices, and overwrites one row of each with the highest of them. So a device is a counter
with one writer, and its history is linearizable if in each answer

- the numbers are those from 1 to the highest, each once, and the row that is overwritten holds the highest;
- the highest is no less than what was acknowledged, or found by any other question, before this one was asked;
- and no more than what was sent when the answer came.
"""

import collections
import http.client
import json
import os
import random
import threading
import time
import urllib.parse

PATIENCE_S = 60
# Of each writer: the rows of a device in a request. Small requests and large ones take different ways.
ROWS = [1, 1, 3, 40]
DEVICES = 4
TABLE = "counters"
QUESTION = f"SELECT device_id, count(n) AS count, sum(n) AS sum, max(n) AS highest, max(newest) AS newest FROM {TABLE} {{}} GROUP BY 1"
# Of a client that is told to try again, or reaches nobody.
PAUSE_S = 0.05


def chance():
    """What a random test draws from; ALLUVIUM_SEED repeats it."""
    seed = int(os.environ.get("ALLUVIUM_SEED") or random.SystemRandom().randrange(1 << 32))
    print(f"ALLUVIUM_SEED={seed}")
    return random.Random(seed)


def rounds(usual):
    """How many faults a test makes; ALLUVIUM_ROUNDS makes a long run of it."""
    return range(int(os.environ.get("ALLUVIUM_ROUNDS", usual)))


def ask(url, path, body=None, headers=None, timeout=PATIENCE_S):
    """(status, body) of any answer; None where there is none."""
    connection = http.client.HTTPConnection(urllib.parse.urlsplit(url).netloc, timeout=timeout)
    try:
        connection.request("GET" if body is None else "POST", path, body, headers or {})
        answer = connection.getresponse()
        return answer.status, answer.read().decode()
    except (OSError, http.client.HTTPException):
        return None
    finally:
        connection.close()


def lines(writer, after, upto):
    text = []
    for device in (f"{writer}-{number}" for number in range(DEVICES)):
        text += [f'{TABLE},device_id={device} n={n}i,note="{n:0200}" {n}\n' for n in range(after + 1, upto + 1)]
        text += [f"{TABLE},device_id={device} newest={upto}i 0\n"]
    return "".join(text)


class Witness:
    """Writes and asks from `with` to its end, which fails if anything was wrong. Requests go to any of the URLs for them."""

    def __init__(self, rng, to_write, to_ask, headers=None, timeout=PATIENCE_S):
        self.to_write, self.to_ask, self.headers, self.timeout = to_write, to_ask, headers or {}, timeout
        self.sent = [0] * len(ROWS)
        # By device: what every later answer must have.
        self.least = {f"{writer}-{number}": 0 for writer in range(len(ROWS)) for number in range(DEVICES)}
        # By client: requests that were acknowledged or answered.
        self.done = collections.Counter()
        self.wrong = []
        self.changed, self.ended = threading.Condition(), threading.Event()
        clients = [(f"writer {n}", self._write, n) for n in range(len(ROWS))]
        clients += [("asker of all", self._ask, False), ("asker of one", self._ask, True)]
        self.threads = [threading.Thread(target=self._run, name=name, args=(step, what, random.Random(rng.random())), daemon=True)
                        for name, step, what in clients]

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, failure, *_):
        self.ended.set()
        for thread in self.threads:
            thread.join(self.timeout)
        assert failure or not self.wrong, self.wrong
        print(f"{sum(self.least.values())} rows, {sum(n for name, n in self.done.items() if name.startswith('asker'))} answers checked")

    def wait(self, requests=2):
        """Until each client has had so many more requests acknowledged or answered: the second was begun after this call. Gives the seconds."""
        began = time.monotonic()
        with self.changed:
            before = self.done.copy()

            def behind():
                return [thread.name for thread in self.threads if self.done[thread.name] < before[thread.name] + requests]

            self.changed.wait_for(lambda: self.wrong or not behind(), PATIENCE_S)
            assert not self.wrong, self.wrong
            assert not behind(), f"{behind()} did not get on within {PATIENCE_S} s"
        return time.monotonic() - began

    def _run(self, step, what, rng):
        while not self.ended.is_set() and not self.wrong:
            try:
                is_done = step(what, rng)
            except Exception as error:
                is_done = False
                self.wrong.append(f"{threading.current_thread().name}: {error!r}")
            with self.changed:
                self.done[threading.current_thread().name] += is_done
                self.changed.notify_all()
            if not is_done:
                self.ended.wait(PAUSE_S)

    def _send(self, url, path, body, expected, headers=None):
        """The body of the answer; None if it is to be sent again."""
        answer = ask(url, path, body, self.headers | (headers or {}), self.timeout)
        if answer is None or answer[0] in (408, 503):
            return None
        assert answer[0] == expected, f"{url}: {answer}"
        return answer[1]

    def _write(self, writer, rng):
        after = self.done[threading.current_thread().name] * ROWS[writer]
        upto = self.sent[writer] = after + ROWS[writer]
        key = {"Idempotency-Key": f"{writer}-{upto}"}
        if self._send(rng.choice(self.to_write), "/write?db=default", lines(writer, after, upto), 204, key) is None:
            return False
        self._there_is({f"{writer}-{number}": upto for number in range(DEVICES)})
        return True

    def _ask(self, of_one, rng):
        with self.changed:
            least = dict(self.least)
        if not any(least.values()):
            return False
        devices = [rng.choice(list(least))] if of_one else list(least)
        question = QUESTION.format(f"WHERE device_id = '{devices[0]}'" if of_one else "")
        answer = self._send(rng.choice(self.to_ask), "/sql?format=json", question, 200)
        if answer is None:
            return False
        rows = json.loads(answer)
        found = {row["device_id"]: row["highest"] for row in rows}
        assert len(found) == len(rows) and set(found) <= set(devices), f"invented: {rows}"
        for row in rows:
            highest = row["highest"]
            assert (row["count"], row["sum"]) == (highest, highest * (highest + 1) // 2), f"lost, doubled or altered: {row}"
            assert row["newest"] == highest, f"an older write has won: {row}"
            assert highest <= self.sent[int(row["device_id"].split("-")[0])], f"invented: {row}"
        for device in devices:
            assert found.get(device, 0) >= least[device], f"lost: {device} has {found.get(device)} after {least[device]}"
        self._there_is(found)
        return True

    def _there_is(self, highest):
        with self.changed:
            self.least |= {device: max(n, self.least[device]) for device, n in highest.items()}
