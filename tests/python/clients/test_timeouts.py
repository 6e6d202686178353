"""Tests that a query that times out gets 504, which neither Chromium nor a command repeats."""

import http.server
import json
import threading

import pytest

from harness.protocol_node import ADMIN, ENDLESS_SQL

INSERT = f"INSERT INTO m (time, h, v) SELECT now(), 'slow', ({ENDLESS_SQL})"


@pytest.mark.parametrize("path", ["/sql", "/api/v3/query_sql"])
def test_timeout_gets_504(node, path):
    status, headers, body = node.request(path, db="home", q=ENDLESS_SQL, timeout="20ms")
    assert (status, json.loads(body)["code"]) == (504, "timeout")
    assert "Retry-After" not in headers


@pytest.mark.parametrize("statement", [ENDLESS_SQL, INSERT], ids=["select", "insert"])
def test_chromium_runs_a_statement_that_times_out_once(node, browser, statement):
    sql = f"{statement} -- from Chromium"
    script = """async ([sql, token]) => {
        // Chromium repeats a request only on a connection that it has used before.
        await (await fetch("/health")).text();
        const headers = { authorization: `Bearer ${token}` };
        const options = { method: "POST", body: sql, headers, signal: AbortSignal.timeout(30_000) };
        return (await fetch("/sql?db=home&timeout=200ms", options)).status;
    }"""
    with browser.new_page() as page:
        page.goto(f"{node.url}/health")
        status = page.evaluate(script, [sql, ADMIN])

    runs = [row for row in node.sql("SELECT sql FROM system.queries") if row["sql"] == sql]
    assert (status, len(runs)) == (504, 1)


def test_command_repeats_the_504_of_a_proxy_but_not_that_of_the_server(node, tmp_path):
    status, _, timeout = node.request("/sql", ENDLESS_SQL, timeout="20ms")
    responses = [(504, b"<h1>Gateway Time-out</h1>"), (504, b'{"code":"timeout"}')]
    responses += [(status, timeout), (400, b"repeated")]

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            status, body = responses.pop(0)
            self.send_response(status)
            self.end_headers()
            self.wfile.write(body)

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as proxy:
        threading.Thread(target=proxy.serve_forever).start()
        try:
            url = f"http://127.0.0.1:{proxy.server_port}"
            result = node.run("export", "--url", url, "--to", f"file://{tmp_path}")
        finally:
            proxy.shutdown()

    assert result.returncode != 0 and "query timed out" in result.stderr
    assert len(responses) == 1
