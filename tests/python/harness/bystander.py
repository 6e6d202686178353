"""A well-behaved client that checks that a server stays available during a test."""

import http.client
import threading
import time
import urllib.parse

MAX_LATENCY_S = 5
INTERVAL_S = 0.05


class Bystander:
    """Writes to its own database and probes /health while the `with` block runs.

    Every request uses a new connection. Leaving the block fails if a request failed or took more
    than MAX_LATENCY_S. `server` is anything with a `url`; `token` must be able to create the
    database `bystander` and write to it.
    """

    def __init__(self, server, token=None):
        self.address = urllib.parse.urlsplit(server.url).netloc
        self.headers = {"Authorization": f"Bearer {token}"} if token else {}
        self.failures = []
        self.rounds = 0
        self.should_stop = threading.Event()
        self.thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self):
        # The first write creates the database and the table, before the test disturbs the server.
        self._run_round()
        assert not self.failures, f"the bystander could not start: {self.failures}"
        self.thread.start()
        return self

    def __exit__(self, error_type, error, traceback):
        self.should_stop.set()
        self.thread.join()
        self._run_round()

        message = f"{len(self.failures)} requests of a second client failed: {self.failures[:5]}"
        if error is None:
            assert not self.failures, message
        elif self.failures:
            error.add_note(message)

    def _run(self):
        while not self.should_stop.wait(INTERVAL_S):
            self._run_round()

    def _run_round(self):
        self.rounds += 1
        line = f"heartbeat,device_id=bystander round={self.rounds}i"
        self._request("POST", "/write?db=bystander", line, self.headers, 204)
        self._request("GET", "/health", None, {}, 200)

    def _request(self, method, path, body, headers, expected_status):
        started = time.monotonic()
        connection = http.client.HTTPConnection(self.address, timeout=MAX_LATENCY_S)
        try:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            status, text = response.status, response.read()
        except (OSError, http.client.HTTPException) as error:
            self.failures.append(f"{method} {path}: {error!r}")
            return
        finally:
            connection.close()

        elapsed = time.monotonic() - started
        if status != expected_status:
            self.failures.append(f"{method} {path}: {status} {text[:200]!r}")
        elif elapsed > MAX_LATENCY_S:
            self.failures.append(f"{method} {path}: took {elapsed:.1f} s")
