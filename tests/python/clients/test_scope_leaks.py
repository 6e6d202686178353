"""Sends every kind of request with scoped tokens, and searches the responses for markers.

A marker is a word that occurs only in data that the scope must not reveal. Each walk is repeated
with the admin token, which must find the markers.
"""

import contextlib
import dataclasses
import http.client
import json
import re
import urllib.parse

import cramjam
import pyarrow
import pytest
import yaml

from harness import ROOT, TIMEOUT_S, otlp, remote_write, wait_until
from harness.protocol_node import ADMIN
from harness.readers import Failure, Reader, start_nodes
from harness.remote_write import field

ROW_MARKERS = {"zqcustomer", "zqdevice", "zqtag", "zqfield", "zquntagged"}
SCHEMA_MARKERS = {"zqtable", "zqcolumn", "zqview", "zqrollup", "zqdatabase"}
ACTIVITY_MARKERS = {"zqrejected", "zqquery", "zqdefinition", "zqalert", "zqtask", "zqdropped"}
# These are in the rows of hidden tables. The row of `alert_history` is about the scope's device.
HIDDEN_ROW_MARKERS = {"zqhiddenrow", "zqhistory"}
MARKERS = ROW_MARKERS | SCHEMA_MARKERS | ACTIVITY_MARKERS | HIDDEN_ROW_MARKERS | {"zqtoken"}

# The device `sold` has newer rows at another customer. In `zqtable`, `customer` is only a field.
FOREIGN_LINES = """
fridge,customer=zqcustomer,device_id=sold,site=zqtag v=2,note="zqfield"
fridge,customer=zqcustomer,device_id=zqdevice,site=zqtag v=3,note="zqfield"
fridge,device_id=sold,site=zquntagged v=4
zqtable,device_id=sold zqcolumn="zqhiddenrow",customer="acme"
"""
OWN_LINE = 'fridge,customer=acme,device_id=sold,site=shop v=1,note="ours"'
STATEMENTS = [
    "CREATE VIEW notes AS SELECT * FROM fridge WHERE site <> 'zqdefinition'",
    "CREATE VIEW zqview AS SELECT * FROM zqtable",
    """CREATE MATERIALIZED VIEW daily AS SELECT time_bucket('1d', time) AS time, site,
       last(note, time) AS note FROM fridge GROUP BY 1, 2""",
    """CREATE MATERIALIZED VIEW zqrollup AS
       SELECT time_bucket('1d', time) AS time, count(*) AS n FROM zqtable GROUP BY 1""",
    """CREATE ALERT zqalert EVERY '1s' AS SELECT device_id, customer, 'zqhistory' AS remark
       FROM latest(fridge) WHERE customer = 'acme'""",
    "CREATE TABLE zqdropped (time TIMESTAMP, customer TAG, v DOUBLE)",
    "DROP TABLE zqdropped",
]
CONTINUOUS_QUERY = """CREATE CONTINUOUS QUERY zqtask ON fleet
    BEGIN SELECT max(v) INTO peaks FROM fridge GROUP BY time(1000d), * END"""

SOURCES = ["fridge", "latest(fridge)", "device_state(fridge)", "notes", "daily", "alert_history"]
HIDDEN_SOURCES = ["zqtable", "latest(zqtable)", "zqview", "zqrollup", "zqdatabase.fridge"]
SQL = [
    *(f"SELECT * FROM {source}" for source in SOURCES + HIDDEN_SOURCES),
    *(f"SHOW {subject}" for subject in ["DATABASES", "TABLES", "QUERIES", "FUNCTIONS", "ALL"]),
    "SHOW TABLES FROM zqdatabase",
    *(f"SHOW COLUMNS FROM {name}" for name in ["fridge", "zqtable", "alert_history"]),
    *(f"DESCRIBE {name}" for name in ["notes", "zqtable", "zqview"]),
    *(f"SHOW CREATE TABLE {name}" for name in ["fridge", "notes", "zqtable"]),
    "SHOW CREATE VIEW notes",
    "SHOW CREATE MATERIALIZED VIEW zqrollup",
    "EXPLAIN SELECT * FROM notes",
    "EXPLAIN ANALYZE SELECT * FROM notes",
    # The errors of these statements may quote a value, or suggest a similar name.
    "SELECT note::BIGINT FROM fridge WHERE note <> 'ours'",
    "SELECT v FROM fridge WHERE site <> 'shop' AND site::BIGINT > 0",
    "SELECT * FROM zqtabl",
    "SELECT * FROM zqvie",
    "SELECT * FROM latest(zqtabl)",
    "SELECT * FROM zqdatabas.fridge",
    "SELECT missing FROM zqtable",
    "SELECT missing FROM zqview",
    "SELECT * FROM device_state(zqtable, missing)",
    "INSERT INTO zqtable (time, missing) VALUES (1, 1)",
    "DELETE FROM fridge WHERE note::BIGINT > 0",
    "DROP TABLE zqtabl",
]
INFLUXQL = [
    "SELECT * FROM /.*/",
    "SELECT last(*) FROM /.*/ GROUP BY *",
    "SELECT * FROM zqtable",
    "SELECT * FROM zqdatabase..fridge",
    "EXPLAIN SELECT * FROM fridge",
    "SHOW TAG VALUES WITH KEY =~ /.*/",
    "SHOW TAG VALUES CARDINALITY WITH KEY =~ /.*/",
    "SHOW MEASUREMENTS ON zqdatabase",
    "SHOW SERIES EXACT CARDINALITY GROUP BY site",
    *(
        f"SHOW {subject}"
        for subject in [
            *["DATABASES", "RETENTION POLICIES", "MEASUREMENTS", "SERIES", "TAG KEYS"],
            *["FIELD KEYS", "CONTINUOUS QUERIES", "QUERIES", "USERS", "SHARDS", "SHARD GROUPS"],
            *["STATS", "DIAGNOSTICS", "SUBSCRIPTIONS", "FIELD KEY CARDINALITY"],
            *["TAG KEY CARDINALITY", "MEASUREMENT EXACT CARDINALITY"],
        ]
    ),
]
POSTGRES_RELATIONS = ROOT / "query/src/catalog/postgres/pg_catalog/relations.txt"
VISIBLE_SYSTEM_TABLES = {"databases", "tables", "columns", "devices"}
# The catalog commands of Flight SQL, with their encoded fields.
FLIGHT_CALLS = [
    ("CommandGetCatalogs", b""),
    ("CommandGetDbSchemas", b""),
    ("CommandGetTableTypes", b""),
    ("CommandGetSqlInfo", b""),
    ("CommandGetXdbcTypeInfo", b""),
    # Field 5 requests the schema of each table.
    ("CommandGetTables", b"\x28\x01"),
    ("CommandGetPrimaryKeys", field(3, "fridge")),
    ("CommandGetImportedKeys", field(3, "fridge")),
    ("CommandGetExportedKeys", field(3, "fridge")),
    ("CommandGetCrossReference", field(3, "fridge") + field(6, "fridge")),
]


@dataclasses.dataclass(frozen=True)
class Request:
    """The parameters of the path and the query, and the body, of one HTTP request."""

    parameters: dict = dataclasses.field(default_factory=dict)
    body: bytes | str | dict | None = None
    headers: dict = dataclasses.field(default_factory=dict)


def in_fleet(body=None, headers=None, **parameters):
    return Request({"db": "fleet"} | parameters, body, headers or {})


def encode_arrow(**row):
    table = pyarrow.Table.from_pylist([row])
    sink = pyarrow.BufferOutputStream()
    with pyarrow.ipc.new_stream(sink, table.schema) as writer:
        writer.write_table(table)
    return sink.getvalue().to_pybytes()


def list_requests(hidden="zqtable"):
    """Returns plausible requests for each operation. Some of them name the table `hidden`."""
    # An own row, a type conflict, an unknown column and a hidden table.
    lines = [OWN_LINE, 'fridge v="x"', "fridge zqcolum=1", f"{hidden},device_id=sold zqcolum=1"]
    tables = ["fridge", hidden, "zqtabl"]
    series = remote_write.series(hidden, {"device_id": "sold"}, remote_write.sample(1, 1))
    metrics = otlp.request(otlp.metric(hidden, otlp.point({"device_id": "sold"}, as_double=1)))
    sql = ["SELECT * FROM fridge", "SELECT * FROM system.queries", f"SELECT v FROM {hidden}"]
    influxql = ["SELECT * FROM /.*/", "SHOW SERIES", f"SHOW FIELD KEYS FROM {hidden}"]
    form = {"Content-Type": "application/x-www-form-urlencoded"}
    window = {"start": "2000-01-01T00:00:00Z", "stop": "2000-01-02T00:00:00Z"}
    backup_file = {"shard": 0, "node": 1, "checksum": 1, "bytes": 1}
    progress = {"id": "b", "state": "running", "files": 0, "bytes": 0, "copied_bytes": 0}
    issuer = {"name": "mine", "database": "fleet", "tables": ["fridge"], "public_key": "none"}
    plain = [
        *["queryFlux", "executeFlux", "listOrganizations", "listTokens", "listIssuers"],
        *["getClusterStatus", "resumeRetention", "getHealth", "getReadiness", "getMetrics"],
        *["getQuestdbSettings", "getOpenapiDocument"],
    ]
    return {name: [Request()] for name in plain} | {
        "writeV1": [in_fleet(line) for line in lines],
        "writeV2": [Request({"bucket": "fleet"}, line) for line in lines],
        "writeV3": [in_fleet(line) for line in lines],
        "writeJson": [
            in_fleet({"device_id": "sold", "v": 1}, table=table, dry_run=dry_run)
            for table in tables
            for dry_run in ["true", "false"]
        ],
        "writeArrow": [
            in_fleet(encode_arrow(device_id="sold", v=1.0), table=table) for table in tables
        ],
        "writePrometheus": [
            in_fleet(bytes(cramjam.snappy.compress_raw(series)), remote_write.HEADERS)
        ],
        "writeOtlp": [in_fleet(metrics, {"Content-Type": otlp.PROTOBUF})],
        "querySql": [in_fleet(q=sql[0], format=name) for name in ["csv", "arrow", "lp", "table"]],
        "executeSql": [in_fleet(q) for q in sql],
        "querySqlV3": [in_fleet(q=q, partial="allow", consistency="stale") for q in sql],
        "executeSqlV3": [Request(body={"db": "fleet", "q": q}) for q in sql],
        "queryInfluxqlV3": [in_fleet(q=q) for q in influxql],
        "executeInfluxqlV3": [Request(body={"db": "fleet", "q": q}) for q in influxql],
        "queryInfluxql": [in_fleet(q=q, chunked="true") for q in influxql],
        "executeInfluxql": [in_fleet(urllib.parse.urlencode({"q": q}), form) for q in influxql],
        "getDeviceRows": [
            *(in_fleet(device="sold", table=table) for table in [*tables, "alert_history"]),
            in_fleet(device="zqdevice", table="fridge"),
            in_fleet(device="sold", table="fridge", every="1h"),
            in_fleet(device="sold", table=hidden, fields="missing"),
        ],
        "tailRows": [
            *(in_fleet(table=table) for table in ["*", *tables]),
            in_fleet(table="fridge", tag="customer=zqcustomer"),
            in_fleet(table=hidden, tag="missing=1"),
        ],
        "describeExport": [in_fleet(), in_fleet(table=hidden)],
        "planExport": [in_fleet(), in_fleet(table="fridge")],
        "deleteRows": [Request({"bucket": "fleet"}, window)],
        "listDatabases": [Request(), Request({"policies": "true"})],
        "createDatabase": [Request(body={"db": "mine"})],
        "dropDatabase": [in_fleet()],
        "listBuckets": [Request(), Request({"name": "zqdatabase"})],
        "createBucket": [Request(body={"name": "mine"})],
        "getBucket": [Request({"id": f"{number:016x}"}) for number in range(1, 5)],
        "updateBucket": [Request({"id": f"{2:016x}"}, {"retentionRules": []})],
        "createToken": [Request(body={"name": "mine", "permissions": ["read"]})],
        "revokeToken": [Request({"name": "zqtoken"})],
        "createIssuer": [Request(body=issuer)],
        "updateIssuer": [Request({"name": "mine"}, {"deny": "sold"})],
        "revokeIssuer": [Request({"name": "mine"})],
        "moveReplica": [Request(body={"shard": 0, "to": "n1"})],
        "splitShard": [Request(body={"shard": 0})],
        "drainNode": [Request(body={"node": "n0"})],
        "transferLeadership": [Request(body={"timeout_ms": 1})],
        "recover": [Request(body={"shard": 0, "accept_loss": False})],
        "reportBackupProgress": [Request(body=progress)],
        "createBackupSnapshot": [Request(body={"id": "b"})],
        "readBackupFile": [Request(body={"id": "b", "file": backup_file})],
        "beginRestore": [Request(body={"name": "mine"})],
        "storeRestoredBatches": [Request({"id": 1}, b"")],
        "reportRestoreProgress": [Request(body={"id": 1, "through": {"table": 1, "time": 0}})],
        "finishRestore": [Request(body={"id": 1})],
        "resumeDatabaseRetention": [Request(body={"db": "fleet"})],
        "ping": [Request({"verbose": "true"})],
        "pingWithPost": [Request({"verbose": "true"})],
    }


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with start_nodes(tmp_path_factory.mktemp("leaks"), 1) as [node]:
        node.write("zqdatabase", FOREIGN_LINES)
        node.write("fleet", OWN_LINE)
        node.write("fleet", FOREIGN_LINES)
        node.sql("FLUSH", "fleet")
        node.write("fleet", FOREIGN_LINES)
        assert node.request("/write", "fridge,customer=zqrejected v=", db="fleet")[0] == 400

        for statement in STATEMENTS:
            node.sql(statement, "fleet")
        assert b"error" not in node.request("/query", "", db="fleet", q=CONTINUOUS_QUERY)[2]
        history = "SELECT * FROM alert_history"
        wait_until(
            "the alert fires", lambda: b"zqhistory" in node.request("/sql", history, db="fleet")[2]
        )
        yield node


@pytest.fixture(scope="module")
def tokens(node):
    return {
        "read": node.create_token("reader", "read", "fleet", "--scope=customer=acme"),
        "append": node.create_token("appender", "append", "fleet", "--scope=customer=acme"),
        "other": node.create_token("zqtoken", "read", "fleet", "--scope=customer=zqcustomer"),
    }


@pytest.fixture
def readers(node, tokens):
    """Yields the scoped reader and the admin, while another customer's query is running."""
    # The query soon waits for its client, which reads nothing, and then takes no CPU time.
    sql = "SELECT 'zqquery', value FROM generate_series(1, 1000000000000)"
    with (
        connect(node) as connection,
        Reader(node, "fleet", tokens["read"]) as scoped,
        Reader(node, "fleet", ADMIN) as admin,
    ):
        headers = {"Authorization": f"Bearer {tokens['other']}"}
        connection.request("POST", "/sql?db=fleet&timeout=10m", sql, headers)
        assert connection.getresponse().status == 200
        yield scoped, admin


def connect(node):
    return contextlib.closing(http.client.HTTPConnection("127.0.0.1", node.port, TIMEOUT_S))


def find_markers(response, request=""):
    """Returns the markers in a response, except for those that it can copy from the request."""
    return {name for name in MARKERS if name in str(response).lower() and name not in str(request)}


def walk(readers, calls):
    """Runs each call of `Reader.run` with both readers, and returns the admin's markers."""
    scoped, admin = readers
    found = set()
    leaks = []
    for call in calls:
        # The admin goes first, and leaves its plan in the cache.
        if not str(call[1]).startswith(("INSERT", "DELETE", "DROP")):
            found |= find_markers(admin.run(*call), call)
        outcome = scoped.run(*call)
        if markers := find_markers(outcome, call):
            leaks.append((call, markers, str(outcome)[:500]))
    assert not leaks
    return found


def send(node, token, method, template, request):
    """Returns the status, and the headers and the body as text."""
    path = template.format(**request.parameters)
    query = {
        key: value for key, value in request.parameters.items() if f"{{{key}}}" not in template
    }
    headers = {"Authorization": f"Bearer {token}"} | request.headers
    body = request.body
    if isinstance(body, dict):
        body = json.dumps(body)
        headers["Content-Type"] = "application/json"

    with connect(node) as connection:
        connection.request(method.upper(), f"{path}?{urllib.parse.urlencode(query)}", body, headers)
        response = connection.getresponse()
        if response.headers["Content-Type"] == "text/event-stream":
            content = read_live_rows(node, response, request)
        else:
            content = response.read()
        return response.status, f"{response.headers}{content}"


def read_live_rows(node, response, request):
    """Returns the events that follow a write of other customers' rows, up to an own row."""
    if request.parameters["table"] not in ("*", "fridge") or "tag" in request.parameters:
        # No own row would end such a stream.
        return b""
    # The rows of one device and table arrive in order.
    node.write("fleet", FOREIGN_LINES)
    node.write("fleet", OWN_LINE)
    content = b""
    while b"ours" not in content:
        line = response.readline()
        assert line, content
        content += line
    return content


@pytest.fixture(scope="module")
def operations(node):
    """The method and the path of each operation of the OpenAPI document."""
    document = yaml.safe_load(node.request("/openapi.yaml")[2])
    return {
        operation["operationId"]: (method, path)
        for path, item in document["paths"].items()
        for method, operation in item.items()
        if method != "parameters"
    }


@pytest.mark.usefixtures("readers")
def test_no_route_reveals_a_marker(node, tokens, operations):
    requests = list_requests()
    assert requests.keys() == operations.keys(), "each operation needs a plausible request"

    found = set()
    leaks = []
    successes = set()
    for name, (method, path) in operations.items():
        for request in requests[name]:
            for permission in ["read", "append"]:
                status, response = send(node, tokens[permission], method, path, request)
                assert status not in (401, 405, 500), (name, request, response)
                if markers := find_markers(response, request):
                    leaks.append((name, permission, request, markers, response[:1000]))
                if status < 300:
                    successes.add(name)
            # The other requests would change the data or the cluster.
            if method == "get" or name.startswith("execute"):
                found |= find_markers(send(node, ADMIN, method, path, request)[1], request)

    assert not leaks
    assert found >= ROW_MARKERS | HIDDEN_ROW_MARKERS | {"zqdatabase", "zqquery", "zqtoken"}
    queries = {name for name in operations if re.search("Sql|Influxql|Rows", name)}
    assert successes >= queries - {"deleteRows"} | {"writeV1", "writeV2", "writeV3"}
    changes = {name for name, (method, _) in operations.items() if method != "get"}
    assert all(name.startswith(("write", "execute", "ping")) for name in successes & changes)


def test_no_route_distinguishes_a_hidden_table_from_a_missing_one(node, tokens, operations):
    def describe(token, name, request, table):
        status, response = send(node, token, *operations[name], request)
        # The headers have the date, and an error has the id of its request.
        body = response.partition("\n\n")[2].replace(table, "TABLE")
        return status, re.sub("[0-9a-f]{12,}", "", body)

    missing = list_requests("zqother")
    for name, requests in list_requests().items():
        for request, counterpart in zip(requests, missing[name], strict=True):
            if request == counterpart:
                continue
            for token in (tokens["read"], tokens["append"]):
                expected = describe(token, name, counterpart, "zqother")
                assert describe(token, name, request, "zqtable") == expected, (name, request)


def test_no_system_table_reveals_a_marker(readers):
    scoped, admin = readers
    listing = """SELECT table_schema, table_name FROM information_schema.tables
                 WHERE table_schema IN ('system', 'information_schema')"""
    tables = admin.http(listing)
    protocols = ["http", "postgres_simple", "flight"]
    calls = [
        (protocol, f'SELECT * FROM {schema}."{table}"')
        for schema, table in tables
        for protocol in protocols
    ]

    assert walk(readers, calls) >= SCHEMA_MARKERS | ACTIVITY_MARKERS | {"zqdevice"}
    listed = {table for schema, table in scoped.http(listing) if schema == "system"}
    readable = {
        table
        for schema, table in tables
        if schema == "system"
        and not isinstance(scoped.http(f'SELECT * FROM system."{table}"'), Failure)
    }
    assert listed == readable == VISIBLE_SYSTEM_TABLES


def test_no_relation_of_the_postgres_catalog_reveals_a_marker(readers):
    relations = re.findall(r"^([\w.]+) \d+", POSTGRES_RELATIONS.read_text(), re.MULTILINE)
    assert len(relations) > 190
    statements = [f"SELECT * FROM {name}" for name in relations]
    statements += [
        "SELECT value::oid::regclass::text FROM generate_series(16384, 16500)",
        "SELECT pg_get_viewdef(oid) FROM pg_class WHERE relname IN ('notes', 'daily')",
        "SELECT 'zqtabl'::regclass",
    ]

    found = walk(readers, [("postgres_simple", sql) for sql in statements])
    assert found >= SCHEMA_MARKERS | {"zqdefinition", "zqquery"}


@pytest.mark.parametrize("protocol", ["http", "postgres_prepared", "flight"])
def test_no_sql_statement_or_error_reveals_a_marker(readers, protocol):
    found = walk(readers, [(protocol, sql) for sql in SQL])
    assert found >= ROW_MARKERS | HIDDEN_ROW_MARKERS | {"zqtable", "zqcolumn", "zqdefinition"}


@pytest.mark.parametrize("protocol", ["influxql", "flight_influxql"])
def test_no_influxql_statement_reveals_a_marker(readers, protocol):
    found = walk(readers, [(protocol, statement) for statement in INFLUXQL])
    assert found >= ROW_MARKERS | HIDDEN_ROW_MARKERS | {"zqtable", "zqcolumn"}


def test_no_flight_metadata_call_reveals_a_marker(readers):
    found = walk(readers, [("flight_call", *call) for call in FLIGHT_CALLS])
    assert found >= {"zqtable", "zqcolumn", "zqview", "zqdatabase"}
    assert "fridge" in str(readers[0].flight_call("CommandGetTables"))


def test_plans_and_definitions_are_forbidden(readers):
    for sql in ["EXPLAIN SELECT * FROM fridge", "SHOW CREATE VIEW notes", "SHOW QUERIES"]:
        assert readers[0].request("/sql", sql)[0] == 403, sql
