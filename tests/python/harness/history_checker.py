"""A linearizability checker: clients that write and query continuously and verify every result.

Each writer sends requests sequentially and retries each one with the same `Idempotency-Key` until
it is acknowledged. A request contains the next numbers for each of the writer's devices, and
overwrites one row per device with the highest of them. Each device is therefore a single-writer
counter. Its history is linearizable if, in every query result:

- the numbers from 1 to the highest appear exactly once, and the overwritten row holds the highest;
- the highest is at least what had been acknowledged, or returned by any other query, before this
  query was sent;
- the highest is at most what had been sent when the result arrived.
"""

import collections
import http.client
import json
import os
import random
import threading
import time
import urllib.parse

TIMEOUT_S = 60
# Rows per device in each request, by writer. Small and large requests take different code paths.
ROWS_PER_REQUEST = [1, 1, 3, 40]
DEVICES = 4
TABLE = "counters"
QUERY = (
    "SELECT device_id, count(n) AS count, sum(n) AS sum, max(n) AS highest, "
    f"max(newest) AS newest FROM {TABLE} {{}} GROUP BY 1"
)
# Delay before a client retries after a retryable error or a connection failure.
RETRY_DELAY_S = 0.05


def seeded_rng():
    """Returns the RNG for a randomized test and prints its seed. Set ALLUVIUM_SEED to reuse one."""
    seed = int(os.environ.get("ALLUVIUM_SEED") or random.SystemRandom().randrange(1 << 32))
    print(f"ALLUVIUM_SEED={seed}")
    return random.Random(seed)


def rounds(default):
    """Returns the range of fault rounds to run. Set ALLUVIUM_ROUNDS for a longer run."""
    return range(int(os.environ.get("ALLUVIUM_ROUNDS", default)))


def send_request(url, path, body=None, headers=None, timeout=TIMEOUT_S):
    """Returns (status, body) of the response, or None if no response arrived."""
    connection = http.client.HTTPConnection(urllib.parse.urlsplit(url).netloc, timeout=timeout)
    try:
        connection.request("GET" if body is None else "POST", path, body, headers or {})
        response = connection.getresponse()
        return response.status, response.read().decode()
    except OSError, http.client.HTTPException:
        return None
    finally:
        connection.close()


def build_lines(writer, after, last):
    lines = []
    for device in (f"{writer}-{number}" for number in range(DEVICES)):
        lines += [
            f'{TABLE},device_id={device} n={n}i,note="{n:0200}" {n}\n'
            for n in range(after + 1, last + 1)
        ]
        lines += [f"{TABLE},device_id={device} newest={last}i 0\n"]
    return "".join(lines)


class HistoryChecker:
    """A context manager that writes and queries in the background, and raises if a check failed.

    Each request goes to a randomly chosen URL from `write_urls` or `query_urls`. Each client waits
    `pause_s` seconds after a successful request.
    """

    def __init__(self, rng, write_urls, query_urls, headers=None, timeout=TIMEOUT_S, pause_s=0):
        self.pause_s = pause_s
        self.write_urls, self.query_urls, self.headers, self.timeout = (
            write_urls,
            query_urls,
            headers or {},
            timeout,
        )
        self.sent = [0] * len(ROWS_PER_REQUEST)
        # Lower bound that every later result must reach, by device.
        self.lower_bounds = {
            f"{writer}-{number}": 0
            for writer in range(len(ROWS_PER_REQUEST))
            for number in range(DEVICES)
        }
        # Number of successful requests, by client.
        self.completed = collections.Counter()
        self.errors = []
        self.changed, self.stopped = threading.Condition(), threading.Event()
        clients = [(f"writer {n}", self._write, n) for n in range(len(ROWS_PER_REQUEST))]
        clients += [
            ("reader of all devices", self._query, False),
            ("reader of one device", self._query, True),
        ]
        self.threads = [
            threading.Thread(
                target=self._run,
                name=name,
                args=(operation, argument, random.Random(rng.random())),
                daemon=True,
            )
            for name, operation, argument in clients
        ]

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, failure, *_):
        self.stopped.set()
        for thread in self.threads:
            thread.join(self.timeout)
        assert failure or not self.errors, self.errors
        print(
            f"{sum(self.lower_bounds.values())} rows, "
            f"{sum(n for name, n in self.completed.items() if name.startswith('reader'))} "
            "results checked"
        )

    def wait(self, requests=2):
        """Waits until each client completes `requests` more requests; returns the seconds waited.

        The second of these requests is guaranteed to have started after this call.
        """
        started = time.monotonic()
        with self.changed:
            before = self.completed.copy()

            def lagging_clients():
                return [
                    thread.name
                    for thread in self.threads
                    if self.completed[thread.name] < before[thread.name] + requests
                ]

            self.changed.wait_for(lambda: self.errors or not lagging_clients(), TIMEOUT_S)
            assert not self.errors, self.errors
            assert not lagging_clients(), (
                f"{lagging_clients()} made no progress within {TIMEOUT_S} s"
            )
        return time.monotonic() - started

    def _run(self, operation, argument, rng):
        while not self.stopped.is_set() and not self.errors:
            try:
                succeeded = operation(argument, rng)
            except Exception as error:
                succeeded = False
                self.errors.append(f"{threading.current_thread().name}: {error!r}")
            with self.changed:
                self.completed[threading.current_thread().name] += succeeded
                self.changed.notify_all()
            self.stopped.wait(self.pause_s if succeeded else RETRY_DELAY_S)

    def _send(self, url, path, body, expected, headers=None):
        """Returns the response body, or None if the request must be retried."""
        response = send_request(url, path, body, self.headers | (headers or {}), self.timeout)
        if response is None or response[0] in (503, 504):
            return None
        assert response[0] == expected, f"{url}: {response}"
        return response[1]

    def _write(self, writer, rng):
        after = self.completed[threading.current_thread().name] * ROWS_PER_REQUEST[writer]
        last = self.sent[writer] = after + ROWS_PER_REQUEST[writer]
        key = {"Idempotency-Key": f"{writer}-{last}"}
        if (
            self._send(
                rng.choice(self.write_urls),
                "/write?db=default",
                build_lines(writer, after, last),
                204,
                key,
            )
            is None
        ):
            return False
        self._raise_lower_bounds({f"{writer}-{number}": last for number in range(DEVICES)})
        return True

    def _query(self, single_device, rng):
        with self.changed:
            lower_bounds = dict(self.lower_bounds)
        if not any(lower_bounds.values()):
            return False
        devices = [rng.choice(list(lower_bounds))] if single_device else list(lower_bounds)
        query = QUERY.format(f"WHERE device_id = '{devices[0]}'" if single_device else "")
        body = self._send(rng.choice(self.query_urls), "/sql?format=json", query, 200)
        if body is None:
            return False
        rows = json.loads(body)
        observed = {row["device_id"]: row["highest"] for row in rows}
        assert len(observed) == len(rows) and set(observed) <= set(devices), f"phantom rows: {rows}"
        for row in rows:
            highest = row["highest"]
            assert (row["count"], row["sum"]) == (highest, highest * (highest + 1) // 2), (
                f"rows lost, duplicated or altered: {row}"
            )
            assert row["newest"] == highest, f"an older write overwrote a newer one: {row}"
            assert highest <= self.sent[int(row["device_id"].split("-")[0])], f"phantom rows: {row}"
        for device in devices:
            assert observed.get(device, 0) >= lower_bounds[device], (
                f"rows lost: {device} is at {observed.get(device)}, "
                f"expected at least {lower_bounds[device]}"
            )
        self._raise_lower_bounds(observed)
        return True

    def _raise_lower_bounds(self, highest):
        with self.changed:
            self.lower_bounds |= {
                device: max(n, self.lower_bounds[device]) for device, n in highest.items()
            }
