"""Tests that a scan evaluates a condition only on the rows of the token's scope."""

import json

import pytest

from harness.readers import start_nodes

# Each of these fails for the rows of the other customer, and for no other.
FAILING = [
    "SELECT count(*) AS n FROM watch WHERE note::INT > 0",
    "SELECT count(*) AS n FROM watch WHERE model::INT > 0",
    "SELECT count(*) AS n FROM watch WHERE 10 / steps > 0",
    "SELECT count(*) AS n FROM (SELECT time FROM watch ORDER BY note::INT, time LIMIT 500)",
    "SELECT count(*) AS n FROM watch JOIN owners USING (device_id) WHERE 10 / steps > rank",
]
SCOPES = {
    "tag": {"tag": "customer", "values": ["acme"]},
    "table": {"table": "owners", "tag": "clinic", "values": ["acme"]},
}


@pytest.mark.parametrize("kind", SCOPES)
def test_no_error_depends_on_a_row_outside_the_scope(tmp_path, kind):
    with start_nodes(tmp_path, 1) as [node]:
        own = 'customer=acme,model=7 note="7",steps=1i'
        other = 'customer=bolt,model=secret note="secret",steps=0i'
        lines = [f"watch,device_id=d{n % 20},{other if n % 2 else own} {n}" for n in range(400)]
        node.write("fleet", "\n".join(lines))
        node.sql("CREATE ATTRIBUTE TABLE owners (device_id TAG, clinic TEXT, rank BIGINT)", "fleet")
        owners = (f"('d{n}', '{'bolt' if n % 2 else 'acme'}', 0)" for n in range(20))
        node.sql(f"INSERT INTO owners VALUES {', '.join(owners)}", "fleet")

        token = {"name": kind, "permissions": ["read"], "database": "fleet", "scope": SCOPES[kind]}
        status, _, body = node.request("/api/v3/configure/token", json.dumps(token))
        assert status == 201, body
        headers = {"Authorization": f"Bearer {json.loads(body)['token']}"}

        # A scope by tag does not reach a table that lacks the tag.
        statements = FAILING if kind == "table" else FAILING[:-1]
        for step in ["SELECT 1", "FLUSH", "COMPACT"]:
            node.sql(step, "fleet")
            for sql in statements:
                assert node.request("/sql", sql, db="fleet")[0] == 400, (step, sql)
                status, _, body = node.request("/sql", sql, headers, db="fleet", format="json")
                assert (status, json.loads(body)) == (200, [{"n": 200}]), (step, sql)
