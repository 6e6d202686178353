"""Tests the Compose file without a Docker engine, as `docker-compose config` resolves it."""

import json
import os
import pathlib
import re
import shutil
import subprocess

import pytest

from harness import BINARY, ROOT
from harness.server import Server

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        not shutil.which("docker-compose"), reason="needs docker-compose (from conda-forge)"
    ),
]


@pytest.fixture(scope="module")
def services():
    output = subprocess.check_output(
        ["docker-compose", "config", "--format", "json"],
        cwd=ROOT / "alluvium/packaging",
        env={"PATH": os.environ["PATH"], "ALLUVIUM_TOKEN": "a-token-for-the-compose-test"},
    )
    return json.loads(output)["services"]


def test_image_is_built_from_the_checkout(services):
    build = services["alluvium"]["build"]
    assert pathlib.Path(build["context"]) == ROOT
    assert (ROOT / build["dockerfile"]).is_file()


def test_ports_are_published_only_on_loopback(services):
    hosts = {port["host_ip"] for service in services.values() for port in service["ports"]}
    assert hosts == {"127.0.0.1"}


def test_grafana_has_the_variables_of_its_provisioning_files(services):
    grafana = services["grafana"]
    variables = set()
    for volume in grafana["volumes"]:
        if volume["type"] == "bind":
            source = pathlib.Path(volume["source"])
            for file in source.iterdir() if source.is_dir() else [source]:
                variables.update(re.findall(r"\$([A-Z][A-Z_]+)", file.read_text()))
    assert variables == {name for name in grafana["environment"] if not name.startswith("GF_")}


def test_node_passes_its_health_check_and_accepts_grafana(services, tmp_path, monkeypatch):
    for name, value in services["alluvium"]["environment"].items():
        monkeypatch.setenv(name, value)
    _, _, *health_check = services["alluvium"]["healthcheck"]["test"]
    token = services["grafana"]["environment"]["ALLUVIUM_TOKEN"]

    # The flags override the addresses and the directory of the container.
    server = Server(tmp_path / "data", "--pg-listen", "127.0.0.1:0")
    try:
        subprocess.check_call([BINARY, *health_check, "--url", server.url])
        assert server.request("/sql", "SELECT 1")[0] == 401
        assert server.request("/sql", "SELECT 1", {"Authorization": f"Bearer {token}"})[0] == 200
    finally:
        assert server.stop() == 0
