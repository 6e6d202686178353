"""Receivers of alerts: a webhook in this process, and Debian's Alertmanager."""

import contextlib
import http.server
import json
import math
import shutil
import subprocess
import threading
import urllib.request

import pytest

from harness import TIMEOUT_S, wait_until
from harness.ports import free_port


class Webhook(http.server.ThreadingHTTPServer):
    """Records the bodies that it accepts. It responds with `status`, once `is_awake` is set."""

    def __init__(self, host="127.0.0.1"):
        super().__init__((host, 0), Handler)
        self.url = f"http://{host}:{self.server_port}/hook?key=secret"
        self.status, self.attempts, self.bodies = 200, 0, []
        self.max_alerts = 150
        # The number of bodies after which it responds with 429.
        self.max_bodies = math.inf
        self.is_awake = threading.Event()
        self.is_awake.set()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *exception):
        self.is_awake.set()
        self.shutdown()
        super().__exit__(*exception)

    def alerts(self, status=None):
        alerts = [alert for body in list(self.bodies) for alert in body["alerts"]]
        return [alert for alert in alerts if status in (None, alert.get("status"))]

    def count(self):
        return sum(len(body["alerts"]) for body in list(self.bodies))

    def events(self, label="device_id"):
        return [(alert["labels"].get(label), alert.get("status")) for alert in self.alerts()]

    def wait_for(self, device, status):
        wait_until(f"{device} is announced as {status}", lambda: (device, status) in self.events())


class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        # Alertmanager's API takes a bare list.
        body = {"alerts": body} if isinstance(body, list) else body
        self.server.attempts += 1
        self.server.is_awake.wait()
        status = self.server.status if len(body["alerts"]) <= self.server.max_alerts else 413
        if len(self.server.bodies) >= self.server.max_bodies:
            status = 429
        if status == 200:
            self.server.bodies.append(body)
        with contextlib.suppress(OSError):
            self.send_response(status)
            self.end_headers()

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def alertmanager(directory, webhook):
    """Yields the URL of an Alertmanager that passes each alert on to `webhook`."""
    program = shutil.which("prometheus-alertmanager")
    if not program:
        pytest.skip("needs Debian's package prometheus-alertmanager")
    route = {"receiver": "all", "group_by": ["..."], "group_wait": "0s", "group_interval": "1s"}
    receiver = {"name": "all", "webhook_configs": [{"url": webhook.url}]}
    config = directory / "alertmanager.yml"
    config.write_text(json.dumps({"route": route, "receivers": [receiver]}))

    address = f"127.0.0.1:{free_port()}"
    flags = [f"--config.file={config}", f"--storage.path={directory}/alertmanager"]
    flags += [f"--web.listen-address={address}", "--cluster.listen-address="]
    with subprocess.Popen([program, *flags]) as process:
        try:
            yield f"http://{address}"
        finally:
            process.kill()


def active_alerts(url):
    """Returns the alerts of the Alertmanager at `url`."""
    with urllib.request.urlopen(f"{url}/api/v2/alerts", timeout=TIMEOUT_S) as response:
        return json.load(response)
