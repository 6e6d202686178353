"""InfluxDB 1 as an oracle, and InfluxQL requests to either database.

`influxd` and `influx` come from Debian's packages; ./check extracts them.
"""

import json
import os
import shutil
import subprocess
import time
import urllib.error
import urllib.parse

import pytest

from harness import TIMEOUT_S
from harness.ports import free_ports
from harness.server import Server


def tool(name, remedy="install the Debian packages influxdb and influxdb-client"):
    path = shutil.which(name)
    if not path:
        pytest.skip(f"{name} is missing: {remedy}")
    return path


class InfluxDb:
    """An InfluxDB 1 process on loopback."""

    request = Server.request

    def __init__(self, directory):
        address, rpc_address = (f"127.0.0.1:{port}" for port in free_ports(2))
        settings = {
            "BIND_ADDRESS": rpc_address,
            "HTTP_BIND_ADDRESS": address,
            "META_DIR": directory / "meta",
            "DATA_DIR": directory / "data",
            "DATA_WAL_DIR": directory / "wal",
            "MONITOR_STORE_ENABLED": "false",
        }
        # Debian's build and the upstream one have different names for this setting.
        no_reports = "reporting-enabled = false\nreporting-disabled = true\n"
        (directory / "influxdb.conf").write_text(no_reports)
        self.url, self.log = f"http://{address}", directory / "log"
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [tool("influxd"), "-config", directory / "influxdb.conf"],
                env=os.environ | {f"INFLUXDB_{name}": str(v) for name, v in settings.items()},
                stdout=log,
                stderr=log,
            )

    def wait_until_ready(self):
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            try:
                return self.request("/ping")
            except urllib.error.URLError:
                is_starting = self.process.poll() is None and time.monotonic() < deadline
                assert is_starting, self.log.read_text()
                time.sleep(0.05)


def query(node, text, post=False, status=200, **parameters):
    """Sends a query as Grafana does, and returns the decoded response."""
    parameters = {"db": "d", "epoch": "ms"} | parameters
    if post:
        response = node.request("/query", urllib.parse.urlencode({"q": text}), **parameters)
    else:
        response = node.request("/query", q=text, **parameters)
    assert response[0] == status, f"{text}: {response[2]}"
    return json.loads(response[2])
