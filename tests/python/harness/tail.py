"""A subscriber to /api/v1/tail that records its Server-Sent Events."""

import contextlib
import http.client
import json
import socket
import threading
import urllib.parse

from harness import TIMEOUT_S, wait_until


class Tail:
    """A subscription that has started. One that is paused reads nothing until `resume`."""

    def __init__(self, url, token=None, headers=None, is_paused=False, **parameters):
        # (type, data) of each event.
        self.events = []
        self.has_ended = threading.Event()

        headers = (headers or {}) | ({"Authorization": f"Bearer {token}"} if token else {})
        query = urllib.parse.urlencode(parameters, doseq=True)
        self.connection = http.client.HTTPConnection(url.removeprefix("http://"), timeout=TIMEOUT_S)
        self.connection.request("GET", f"/api/v1/tail?{query}", headers=headers)
        self.response = self.connection.getresponse()
        assert self.response.status == 200, self.response.read()
        assert self.response.headers["Content-Type"] == "text/event-stream"

        self.reader = threading.Thread(target=self._read, daemon=True)
        if not is_paused:
            self.resume()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        with contextlib.suppress(OSError):
            self.connection.sock.shutdown(socket.SHUT_RDWR)
        if self.reader.is_alive():
            self.reader.join(TIMEOUT_S)
        self.connection.close()

    def resume(self):
        self.reader.start()

    def _read(self):
        fields = {}
        with contextlib.suppress(OSError, http.client.HTTPException):
            for line in self.response:
                name, _, value = line.decode(errors="replace").rstrip("\n").partition(": ")
                fields[name] = value
                if line == b"\n":
                    if "data" in fields:
                        self.events.append((fields.get("event", "row"), json.loads(fields["data"])))
                    fields = {}
        self.has_ended.set()

    @property
    def rows(self):
        return [data for kind, data in list(self.events) if kind == "row"]

    @property
    def gaps(self):
        return [data["reason"] for kind, data in list(self.events) if kind == "gap"]

    def values_until(self, last):
        """Waits for the row whose field `v` is `last`, and returns that field of all rows."""
        wait_until(f"row {last} has arrived", lambda: any(row["v"] == last for row in self.rows))
        return [row["v"] for row in self.rows]
