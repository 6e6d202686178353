"""A SeaweedFS server with one bucket. `./check --full` installs the program."""

import contextlib
import os
import signal
import socket
import subprocess
import time

import duckdb
import pyarrow.fs
from fsspec.implementations.arrow import ArrowFSWrapper

from harness import TIMEOUT_S
from harness.ports import free_ports

SERVICES = ("master", "volume", "filer", "s3")


def connect_duckdb(filesystem):
    """Returns a DuckDB connection that reads `s3://` paths through a file system of PyArrow."""
    # Concurrent reads through a Python file system return wrong bytes in DuckDB 2.0, also for a
    # file that PyArrow wrote.
    connection = duckdb.connect(config={"threads": 1, "async_threads": 0})
    connection.register_filesystem(ArrowFSWrapper(filesystem))
    return connection


class S3Server:
    """One `weed server` process. It keeps its ports and objects across restarts."""

    bucket = "alluvium"

    def __init__(self, directory, host="127.0.0.1"):
        self.host = host
        self.directory = directory
        flags = [f"{service}.port{suffix}" for service in SERVICES for suffix in ("", ".grpc")]
        self.ports = dict(zip(flags, free_ports(len(flags)), strict=True))
        self.env = {
            "AWS_ACCESS_KEY_ID": "test",
            "AWS_SECRET_ACCESS_KEY": "testtest",
            "AWS_REGION": "us-east-1",
            "AWS_ENDPOINT_URL": f"http://{host}:{self.ports['s3.port']}",
        }
        self.filesystem = pyarrow.fs.S3FileSystem(
            access_key=self.env["AWS_ACCESS_KEY_ID"],
            secret_key=self.env["AWS_SECRET_ACCESS_KEY"],
            region=self.env["AWS_REGION"],
            endpoint_override=self.env["AWS_ENDPOINT_URL"],
            allow_bucket_creation=True,
        )
        self.process = None

    def url(self, prefix):
        return f"s3://{self.bucket}/{prefix}"

    def start(self):
        """Starts the server and waits until it stores and returns an object."""
        command = [
            "weed",
            "server",
            f"-dir={self.directory}",
            f"-ip={self.host}",
            f"-ip.bind={self.host}",
            "-master.telemetry=false",
            "-master.volumeSizeLimitMB=64",
            "-volume.max=200",
            "-volume.minFreeSpace=100MiB",
            "-volume.preStopSeconds=0",
            "-s3",
            "-s3.port.iceberg=0",
            *(f"-{flag}={port}" for flag, port in self.ports.items()),
        ]
        log_path = self.directory / "weed.log"
        with open(log_path, "a") as log:
            self.process = subprocess.Popen(
                command,
                cwd=self.directory,
                env=os.environ | self.env,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        deadline = time.monotonic() + TIMEOUT_S
        while not self._is_ready():
            is_running = self.process.poll() is None and time.monotonic() < deadline
            assert is_running, "SeaweedFS did not start:\n" + log_path.read_text()
            time.sleep(0.1)

    def _is_ready(self):
        path = f"{self.bucket}/ready"
        try:
            socket.create_connection((self.host, self.ports["s3.port"])).close()
            self.filesystem.create_dir(self.bucket)
            # The first object makes the server create its volumes. That takes about 15 s after a
            # start, and blocks the second object.
            for _ in range(2):
                with self.filesystem.open_output_stream(path) as probe:
                    probe.write(b"ready")
            with self.filesystem.open_input_stream(path) as probe:
                probe.read()
            self.filesystem.delete_file(path)
        except OSError:
            return False
        return True

    def stop(self):
        """Kills the server, so that connections are refused."""
        self.process.kill()
        self.process.wait(TIMEOUT_S)

    @contextlib.contextmanager
    def paused(self):
        """Suspends the server, so that requests get no response."""
        self.process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)
