"""A real alluvium process on a free port. It counts as ready once it logs its ready line."""

import json
import re
import signal
import subprocess
import threading
import urllib.error
import urllib.parse
import urllib.request

from harness import BINARY, TIMEOUT_S

# In a JSON log, the address precedes the message.
READY_PATTERN = re.compile(r'(?:ready|^(?={.*"message":"ready")).*?(http://[0-9.]+:([0-9]+))')


class Server:
    """A single node on one data directory. It can be killed and restarted."""

    def __init__(self, data_dir, *arguments, binary=BINARY, host="127.0.0.1"):
        self.data_dir = data_dir
        self.host = host
        self.command = [
            binary,
            "serve",
            "--data-dir",
            str(data_dir),
            "--listen",
            f"{host}:0",
            *map(str, arguments or ("--shards", 2)),
        ]
        self.process = None
        self.start()

    def start(self):
        self.process = subprocess.Popen(
            self.command, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
        )
        self.output = []
        self.is_ready = threading.Event()
        self.stderr_reader = threading.Thread(
            target=self._read_stderr, args=(self.process.stderr,), daemon=True
        )
        self.stderr_reader.start()
        ready = self.is_ready.wait(TIMEOUT_S) and self.url
        assert ready, "the server did not become ready:\n" + "".join(self.output)

    def _read_stderr(self, stderr):
        self.url = None
        for line in stderr:
            self.output.append(line)
            match = READY_PATTERN.search(line)
            if match and not self.url:
                self.url, self.port = match[1], int(match[2])
                self.is_ready.set()
        self.is_ready.set()

    @property
    def pg_port(self):
        """The PostgreSQL port of a server that was started with --pg-listen."""
        address = json.loads((self.data_dir / "node.json").read_text())["pg"]
        return int(address.rpartition(":")[2])

    @property
    def mqtt_port(self):
        """The MQTT port of a server that was started with --mqtt-listen."""
        address = json.loads((self.data_dir / "node.json").read_text())["mqtt"]
        return int(address.rpartition(":")[2])

    def pin_port(self):
        """Makes restarts reuse the current port, for clients configured with one address."""
        self.command[self.command.index("--listen") + 1] = f"{self.host}:{self.port}"

    def kill(self):
        self.process.kill()
        self.process.wait(TIMEOUT_S)
        self.stderr_reader.join(TIMEOUT_S)

    def stop(self):
        """Sends SIGTERM and returns the exit code."""
        self.process.send_signal(signal.SIGTERM)
        code = self.process.wait(TIMEOUT_S)
        self.stderr_reader.join(TIMEOUT_S)
        return code

    def request(self, path, body=None, headers=None, **parameters):
        """Returns (status, headers, body) of the response, including error responses."""
        query = "?" + urllib.parse.urlencode(parameters) if parameters else ""
        body = body.encode() if isinstance(body, str) else body
        request = urllib.request.Request(self.url + path + query, data=body, headers=headers or {})
        try:
            with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
                return response.status, response.headers, response.read()
        except urllib.error.HTTPError as error:
            return error.code, error.headers, error.read()

    def sql(self, sql, db="default"):
        """Runs a statement and returns the rows of the JSON result as dictionaries."""
        status, _, body = self.request("/sql", sql, db=db, format="json")
        assert status == 200, body.decode()
        return json.loads(body)

    def run(self, *arguments, timeout=TIMEOUT_S, **options):
        """Runs an alluvium subcommand to completion."""
        return subprocess.run(
            [BINARY, *map(str, arguments)],
            capture_output=True,
            text=True,
            timeout=timeout,
            **options,
        )
