"""Compares the OpenAPI document that a node serves with its routes and responses."""

import contextlib
import http.client
import random
import re
import subprocess
import sys

import openapi_spec_validator
import pytest
import yaml

from harness import ROOT, TIMEOUT_S
from harness.server import Server

TOKEN = "an-admin-token-for-the-openapi-test"
ADMIN = {"Authorization": f"Bearer {TOKEN}"}
METHODS = {"get", "post", "put", "patch", "delete"}
CONSOLE_FILES = {"/", "/console.js", "/console.css", "/console.json", "/map.js", "/icon.svg"}
FLIGHT_PREFIX = "/arrow.flight.protocol.FlightService/"
# A write or query that cannot run at the moment returns 503, and an unimplemented one 501.
SCHEMATHESIS_CONFIG = """
hooks = "hooks"

[checks]
enabled = false
not_a_server_error = {enabled = true, expected-statuses = ["2xx", "4xx", 501, 503]}
content_type_conformance.enabled = true
response_headers_conformance.enabled = true
response_schema_conformance.enabled = true

# A stream of live rows does not end.
[[operations]]
include-path = "/api/v1/tail"
enabled = false

# A chunked response is a sequence of JSON documents, which no schema describes.
[[operations]]
include-path = "/query"
checks.response_schema_conformance.enabled = false
"""
SCHEMATHESIS_HOOKS = """
import schemathesis
schemathesis.serializer.alias("application/vnd.apache.arrow.stream", "application/octet-stream")
schemathesis.serializer.alias("application/x-protobuf", "application/octet-stream")
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """A node with the data that the examples of the document refer to."""
    directory = tmp_path_factory.mktemp("openapi")
    server = Server(directory / "data", "--shards", 2, "--admin-token", TOKEN)
    try:
        assert server.request("/write", "phone,device_id=p1 battery=1", ADMIN, db="home")[0] == 204
        yield server
    finally:
        code = server.stop()
    output = "".join(server.output)
    assert code == 0 and "panicked" not in output, output


@pytest.fixture(scope="module")
def document(server):
    status, headers, body = server.request("/openapi.yaml")
    assert (status, headers["Content-Type"]) == (200, "application/yaml")
    return yaml.safe_load(body)


def read_route_table():
    """Returns the paths and path prefixes in `ROUTES`. The listener rejects all others."""
    source = (ROOT / "server/src/http/routes.rs").read_text()
    constants = dict(re.findall(r'const (\w+): &str = "(.+)";', source))
    entries = re.findall(r'\(\s*(?:"(.+)"|(\w+)),\s+AuthRequirement::', source)
    assert len(entries) == int(re.search(r"static ROUTES: .*; (\d+)\]", source)[1])
    return {path or constants[name] for path, name in entries}


def request_status(server, method, template, headers):
    connection = http.client.HTTPConnection("127.0.0.1", server.port, timeout=TIMEOUT_S)
    with contextlib.closing(connection):
        connection.request(method.upper(), re.sub(r"{\w+}", "x", template), headers=headers)
        return connection.getresponse().status


def test_document_is_valid_and_has_the_version_of_the_node(server, document):
    openapi_spec_validator.validate(document)
    assert document["info"]["version"] == server.run("--version").stdout.split()[1]


def test_document_has_exactly_the_routes_of_the_node(document):
    documented = {path.partition("{")[0] for path in document["paths"]}
    assert documented == read_route_table() - CONSOLE_FILES - {FLIGHT_PREFIX}


def test_document_has_exactly_the_methods_of_each_route(server, document):
    for path, item in document["paths"].items():
        allowed = {name for name in METHODS if request_status(server, name, path, ADMIN) != 405}
        assert item.keys() & METHODS == allowed, path


def test_document_states_which_operations_need_a_token(server, document):
    for path, item in document["paths"].items():
        for method in item.keys() & METHODS:
            is_protected = bool(item[method].get("security", document["security"]))
            assert (request_status(server, method, path, {}) == 401) == is_protected, path


@pytest.mark.slow
def test_schemathesis_finds_no_500_and_no_undocumented_body(server, tmp_path):
    seed = random.randrange(2**32)
    print(f"seed: {seed}")
    (tmp_path / "schemathesis.toml").write_text(SCHEMATHESIS_CONFIG)
    (tmp_path / "hooks.py").write_text(SCHEMATHESIS_HOOKS)
    command = [sys.executable, "-m", "schemathesis.cli", "run", f"{server.url}/openapi.yaml"]
    options = [
        f"--header=Authorization: Bearer {TOKEN}",
        f"--seed={seed}",
        f"--request-timeout={TIMEOUT_S}",
        "--phases=examples,coverage,fuzzing",
        "--max-examples=50",
        "--suppress-health-check=all",
        "--no-color",
    ]
    subprocess.check_call([*command, *options], cwd=tmp_path)
