"""Runs the Go and Java clients in tests/go and tests/java against a server.

Each program exits with an error if a result differs from the data of `protocol_node`.
"""

import shutil
import subprocess

import pytest

from harness import ROOT
from harness.protocol_node import ADMIN

TESTS = ROOT / "tests"
# The first run downloads and compiles the libraries.
BUILD_TIMEOUT_S = 1200

pytestmark = pytest.mark.slow


def run(directory, *command):
    result = subprocess.run(
        list(map(str, command)),
        cwd=TESTS / directory,
        capture_output=True,
        text=True,
        timeout=BUILD_TIMEOUT_S,
    )
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.skipif(shutil.which("go") is None, reason="needs go")
@pytest.mark.parametrize("client", ["pgx", "arrow-go"])
def test_go_client(node, client):
    run("go", "go", "run", ".", client, node.port, node.pg_port, ADMIN)


@pytest.fixture(scope="module")
def classpath(tmp_path_factory):
    path = tmp_path_factory.mktemp("java") / "classpath"
    run("java", "mvn", "--batch-mode", "dependency:build-classpath", f"-Dmdep.outputFile={path}")
    return path.read_text()


@pytest.mark.skipif(not all(map(shutil.which, ["mvn", "javac"])), reason="needs mvn and a JDK")
@pytest.mark.parametrize("client", ["pgjdbc", "flight-sql-jdbc", "influxdb-java"])
def test_java_client(node, classpath, client):
    # The Flight SQL driver sends a timestamp as the local time of the JVM.
    zone = "Europe/Vienna" if client == "pgjdbc" else "UTC"
    options = [
        "--add-opens=java.base/java.nio=ALL-UNNAMED",
        "--sun-misc-unsafe-memory-access=allow",
        f"-Duser.timezone={zone}",
    ]
    arguments = [client, node.port, node.pg_port, ADMIN]
    run("java", "java", *options, "--class-path", classpath, "Clients.java", *arguments)
