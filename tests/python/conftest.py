"""The fixtures that several test modules use, the time limit of slow tests, and reruns."""

import shutil

import pytest

# This must precede the imports, so that the helpers' assertions show their operands.
pytest.register_assert_rewrite("harness")

from harness import browser as chromium  # noqa: E402
from harness import reruns  # noqa: E402
from harness.postgres15 import Postgres15  # noqa: E402
from harness.protocol_node import Node  # noqa: E402
from harness.s3 import S3Server  # noqa: E402
from harness.server import Server  # noqa: E402
from harness.sites import Sites  # noqa: E402


def pytest_addoption(parser):
    parser.addini("slow_timeout", "replaces `timeout` for tests that are marked as slow")


def pytest_itemcollected(item):
    reruns.validate_mark(item)
    if "browser" in item.fixturenames and not item.get_closest_marker("smoke"):
        item.add_marker(pytest.mark.slow)


def pytest_collection_modifyitems(config, items):
    if config.getoption("timeout") is not None:
        return
    limit = pytest.mark.timeout(float(config.getini("slow_timeout")))
    for item in items:
        if item.get_closest_marker("slow"):
            item.add_marker(limit)


@pytest.fixture
def server(tmp_path):
    """An empty server for one test."""
    server = Server(tmp_path / "data")
    yield server
    if server.process.poll() is None:
        assert server.stop() == 0, "".join(server.output)


@pytest.fixture
def sites(tmp_path):
    """Starts the sources, links and targets of one test's replications."""
    with Sites(tmp_path) as sites:
        yield sites


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """A server with tokens, the PostgreSQL port and some data, shared by a module."""
    node = Node(tmp_path_factory.mktemp("node") / "data")
    yield node
    code, output = node.stop(), "".join(node.output)
    assert code == 0 and "panicked" not in output, output


@pytest.fixture(scope="module")
def postgres15():
    """A real PostgreSQL 15 with the data of `node`, shared by a module. Mark its tests as slow."""
    server = Postgres15()
    try:
        server.start()
        yield server
    finally:
        server.stop()


@pytest.fixture(params=["node", pytest.param("postgres15", marks=pytest.mark.slow)])
def postgres(request):
    """Runs a test against alluvium and against PostgreSQL 15. See `harness.postgres15`."""
    return request.getfixturevalue(request.param)


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    """An S3 server with one empty bucket, shared by a module."""
    if not shutil.which("weed"):
        pytest.skip("needs weed (conda-forge's package seaweedfs)")
    server = S3Server(tmp_path_factory.mktemp("seaweedfs"))
    try:
        server.start()
        yield server
    finally:
        server.stop()


@pytest.fixture(scope="module")
def browser():
    """Chromium, shared by a module. Its tests count as slow, unless they are marked as smoke."""
    if not chromium.CHROMIUM:
        pytest.skip("the console is not tested; install the Debian package chromium")
    with chromium.launch() as browser:
        yield browser
