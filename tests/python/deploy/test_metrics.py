"""Checks node metrics with the Prometheus linter, promtool (Debian package `prometheus`)."""

import shutil
import subprocess

import pytest

from harness.dev_cluster import DevCluster

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("promtool"), reason="needs Debian's package prometheus"),
]


def lint(node, metrics):
    result = subprocess.run(
        ["promtool", "check", "metrics"], input=metrics, capture_output=True, text=True
    )
    assert result.returncode == 0, f"{node}: {result.stdout}{result.stderr}"


def test_metrics_of_a_node_with_all_roles_pass_the_linter(server):
    server.request("/write", "phone,device_id=p v=1 1\nphone wrong 1", db="home")
    server.sql("SELECT * FROM phone", db="home")
    server.sql("FLUSH", db="home")
    lint("server", server.request("/metrics")[2].decode())


def test_metrics_of_single_role_nodes_pass_the_linter(tmp_path):
    cluster = DevCluster(
        tmp_path / "c", "--ingest", 1, "--storage", 1, "--query", 1, "--replicas", 1
    )
    try:
        cluster.request_until(
            lambda a: a[0] == 204, "ingest-1", "/write?db=default", "m,device_id=a v=1 1"
        )
        assert cluster.count() == 1
        for node in cluster.nodes:
            status, metrics = cluster.request(node, "/metrics")
            assert status == 200 and "alluvium_build_info" in metrics
            lint(node, metrics)
    finally:
        cluster.terminate()
