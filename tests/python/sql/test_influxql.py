"""Tests InfluxQL against InfluxDB 1, with Grafana's requests and with InfluxDB's own clients."""

import json
import math
import subprocess

import influxdb
import msgpack
import pytest

from harness import TIMEOUT_S, random_influxql
from harness.influxdb1 import InfluxDb, query, tool
from harness.random_influxql import HOUR, START
from harness.server import Server

SEED = 45
RANGE = f"time >= {(START + 2 * HOUR) * 1000}ms and time <= {(START + 8 * HOUR) * 1000}ms"
# Points with equal times, unusual names and a field whose type depends on the measurement.
EXTRA_LINES = f"""
°C,entity_id=temp value=21.5 {START + 3 * HOUR}
events,host=a title="deploy \\"v2\\"",description="it's done",value=7i {START + 3 * HOUR}
events,host=b title="restart",value=9i {START + 4 * HOUR}
ties,host=a v=1 {START + 3 * HOUR}
ties,host=b v=3 {START + 3 * HOUR}
ties,host=c v=2 {START + 3 * HOUR}
"""


def load(node):
    """Creates the database `d`, with one more point in its retention policy `week`."""
    statements = "CREATE DATABASE d; CREATE RETENTION POLICY week ON d DURATION INF REPLICATION 1"
    query(node, statements, post=True)
    for parameters, lines in [
        ({}, random_influxql.lines(SEED) + EXTRA_LINES),
        ({"rp": "week"}, f"power,device_id=d9 watts=5 {START + 3 * HOUR}"),
    ]:
        status, _, body = node.request("/write", lines, db="d", precision="s", **parameters)
        assert status == 204, body


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    node = Server(tmp_path_factory.mktemp("alluvium") / "data")
    try:
        load(node)
        yield node
    finally:
        node.kill()


@pytest.fixture(scope="module")
def oracle(tmp_path_factory):
    oracle = InfluxDb(tmp_path_factory.mktemp("influxdb"))
    try:
        oracle.wait_until_ready()
        # One shard holds all points, because InfluxDB applies SLIMIT in each shard.
        statement = "CREATE DATABASE d WITH SHARD DURATION 520w NAME autogen"
        assert "error" not in str(query(oracle, statement, post=True))
        load(oracle)
        yield oracle
    finally:
        oracle.process.kill()
        oracle.process.wait(TIMEOUT_S)


def values(node, text, **parameters):
    (series,) = query(node, text, **parameters)["results"][0]["series"]
    return series["values"]


def difference(actual, expected, path=""):
    """Describes the first difference between two JSON values, or returns None.

    Floats are compared with a tolerance, because the order of summation differs.
    """
    if isinstance(actual, dict) and isinstance(expected, dict) and set(actual) == set(expected):
        pairs = [(key, actual[key], expected[key]) for key in actual]
    elif isinstance(actual, list) and isinstance(expected, list) and len(actual) == len(expected):
        pairs = zip(range(len(actual)), actual, expected, strict=True)
    else:
        types = {type(actual), type(expected)}
        if float in types and types <= {int, float}:
            is_same = math.isclose(actual, expected, rel_tol=1e-9, abs_tol=1e-9)
        else:
            is_same = len(types) == 1 and actual == expected
        return None if is_same else f"{path}: {actual!r:.300} instead of {expected!r:.300}"
    return next(filter(None, (difference(a, e, f"{path}/{key}") for key, a, e in pairs)), None)


def assert_same_results(node, oracle, texts, **parameters):
    """Checks that InfluxDB returns data for each query, and that alluvium returns the same."""
    failures = []
    for text in texts:
        expected = query(oracle, text, **parameters)
        assert all("series" in result for result in expected["results"]), f"{text}: {expected}"
        if mismatch := difference(query(node, text, **parameters), expected):
            failures.append(f"{text}\n    {mismatch}")
    assert not failures, f"{len(failures)} queries differ (seed {SEED}):\n" + "\n".join(failures)


def test_generated_queries_match_influxdb(node, oracle):
    assert_same_results(node, oracle, random_influxql.Generator(SEED).queries(200))


@pytest.mark.slow
def test_generated_queries_match_influxdb_on_files(tmp_path, oracle):
    node = Server(tmp_path / "data", "--shards", 4)
    try:
        load(node)
        node.sql("FLUSH", db="d")
        assert_same_results(node, oracle, random_influxql.Generator(SEED).queries(200), epoch="")
    finally:
        node.kill()


GRAFANA_REQUESTS = [
    "SHOW measurements",
    "SHOW MEASUREMENTS LIMIT 100",
    "SHOW MEASUREMENTS WITH MEASUREMENT =~ /(?i)POW/ LIMIT 100",
    "SHOW MEASUREMENTS WHERE \"site\"::tag = 'north' LIMIT 100",
    'SHOW FIELD KEYS FROM "climate"',
    'SHOW FIELD KEYS FROM "autogen"."climate"',
    "SHOW FIELD KEYS",
    'SHOW TAG KEYS FROM "autogen"."climate"',
    "SHOW TAG KEYS",
    'SHOW TAG VALUES FROM "climate" WITH KEY = "device_id"'
    ' WHERE "site"::tag = \'north\' AND "device_id"::tag =~ /2/',
    'SHOW TAG VALUES WITH KEY = "site"',
    "SHOW TAG VALUES FROM climate WITH KEY=device_id",
    r"SHOW TAG VALUES FROM climate WITH KEY IN (site, device_id) WHERE device_id =~ /^(d3|d\.4)$/",
    f'SELECT mean("watts") FROM "power" WHERE {RANGE} GROUP BY time(20s) fill(null)'
    " ORDER BY time ASC",
    'SELECT derivative(mean("watts"), 1s) *8 AS "a", max("level") FROM "autogen"."power"'
    f' WHERE ("site"::tag = \'north\' OR "watts"::field > 5) AND {RANGE}'
    ' GROUP BY time(1m), "site"::tag fill(0) ORDER BY time DESC limit 9 slimit 9'
    " tz('Europe/Berlin')",
    f"SELECT title, description from events WHERE {RANGE} ORDER BY time ASC",
    rf"SELECT value FROM events WHERE description = 'it\'s done' AND {RANGE}",
    f'SELECT mean("watts") FROM "week"."power" WHERE {RANGE}',
    # The forms that public dashboards use.
    "SELECT non_negative_derivative(mean(pulses),1s) FROM power"
    f" WHERE device_id =~ /d1$/ AND {RANGE} GROUP BY time(1h), * ORDER BY asc",
    f"SELECT percentile(watts, 95) FROM /^power$/ WHERE {RANGE} and watts > 0"
    " GROUP BY time(1h) fill(none)",
    f"SELECT count(watts) FROM power WHERE site = 'north' OR site = 'south' AND {RANGE}"
    ' GROUP BY ("site"::tag)',
    'SELECT mean("value") FROM "°C" WHERE ("entity_id"::tag = \'temp\') AND time >= now() - 5000w'
    " GROUP BY time(1h) fill(none)",
    'SELECT last("watts")*100/last("pulses") FROM power GROUP BY "site","device_id";'
    " SELECT last(state) FROM climate",
    f'SELECT value FROM events, "°C" WHERE {RANGE}',
    f"SELECT first(v), last(v) FROM ties WHERE {RANGE} GROUP BY time(1h)",
    f"SELECT count(watts) FROM power WHERE time < {START + 4 * HOUR}s GROUP BY time(1h)",
    "SELECT * FROM (SELECT max(watts) FROM power GROUP BY device_id) LIMIT 3",
    'SHOW TAG VALUES FROM climate WITH KEY = "site" ORDER BY time DESC',
    "SELECT round(last(*)) FROM climate",
    # Variables that are empty, undefined or formatted as a glob.
    "SELECT last(watts) * sqrt(3) AS \"\" FROM power tz('')",
    r"SELECT count(watts) FROM power WHERE site !~ /^${site}$|{a,b}/ AND site =~ /[n[]o{1,}/",
    r"SELECT count(watts) FROM power WHERE device_id =~ /\Qd.\E[][:digit:]]|^\p{L}\x{31}/",
]


@pytest.mark.parametrize("post", [False, True])
def test_grafana_requests_match_influxdb(node, oracle, post):
    assert_same_results(node, oracle, GRAFANA_REQUESTS, post=post)


def test_grafana_selects_a_retention_policy(node):
    policies = values(node, 'SHOW RETENTION POLICIES on "d"')
    assert [(policy[0], policy[4]) for policy in policies] == [("autogen", True), ("week", False)]
    for source in ['"week"."power"', "power"]:
        assert values(node, f"SELECT sum(watts) FROM {source}", rp="week") == [[0, 5]]
        text = f"SHOW TAG VALUES FROM {source} WITH KEY = device_id"
        assert ["device_id", "d9"] in values(node, text, rp="week")


def test_grafana_restricts_tags_by_time(node):
    recent = "time > now() - 12h"
    status, _, _ = node.request("/write", f"m,old=1,k=a v=1 {START}000000000\nm,k=b v=1", db="tags")
    assert status == 204
    assert values(node, f'SHOW TAG KEYS FROM "m" WHERE {recent}', db="tags") == [["k"]]
    for condition in [recent, f"\"k\"::tag != 'c' AND {recent}"]:
        text = f'SHOW TAG VALUES WITH KEY = "k" WHERE {condition}'
        assert values(node, text, db="tags") == [["k", "b"]]


def test_large_regular_expressions_match_influxdb(node, oracle):
    # Grafana lists every value of a variable that is set to "All".
    devices = "|".join(["d1", "d3"] + [f"{n * 7919**9:032x}" for n in range(2_000)])
    patterns = [f"^({devices})$", r"^\w{8}-\w{4}-\w{12}$|^d\d$", r"^[\w-.]{3,36}$"]
    texts = [f"SELECT count(*) FROM climate WHERE device_id =~ /{p}/" for p in patterns]
    assert_same_results(node, oracle, texts, post=True)


def test_a_year_has_365_days(node):
    text = f"SELECT count(watts) FROM power WHERE {RANGE} GROUP BY time({{}})"
    assert values(node, text.format("1y")) == values(node, text.format("365d"))


def test_empty_results_and_errors_match_influxdb(node, oracle):
    for text in [
        "SELECT watts FROM missing",
        f"SELECT mean(missing) FROM power WHERE {RANGE} GROUP BY time(1h) fill(0)",
        "SELECT count(watts) FROM power WHERE time < 5",
        "SELECT site FROM power",
        "SELECT watts FROM power WHERE site > 'a' OR site = 5",
        "SELECT watts FROM missing..power",
        "SELECT watts FROM missing.power",
        "SELECT mean(watts), level FROM power",
        "SELECT max(watts), min(watts), level FROM power",
        "SELECT watts FROM power GROUP BY time(1h)",
        "SELECT derivative(mean(watts)) FROM power",
    ]:
        assert query(node, text) == query(oracle, text), text


def write_to_both(node, oracle, database, lines, **parameters):
    for server in (node, oracle):
        assert "error" not in str(query(server, f"CREATE DATABASE {database}", post=True))
        status, _, body = server.request("/write", lines, db=database, precision="s", **parameters)
        assert status == 204, body


def assert_no_results(node, oracle, texts, **parameters):
    for text in texts:
        for server in (node, oracle):
            assert query(server, text, **parameters) == {"results": [{"statement_id": 0}]}, text


def test_integral_over_buckets_without_points_matches_influxdb(node, oracle):
    write_to_both(node, oracle, "area", "m v=2 0\nm v=2 30\nm v=4 35\nm v=4 70")
    text = "SELECT integral(v) FROM m WHERE time >= 0 AND time <= {}s GROUP BY time(10s)"
    assert_same_results(node, oracle, [text.format(end) for end in (30, 35, 70)], db="area")
    descending = f"{text.format(35)} ORDER BY time DESC"
    assert values(node, descending, db="area", epoch="s") == [[30, 55], [0, 20]]


def test_field_and_tag_with_one_name_match_influxdb(node, oracle):
    # The tag arrives first in `t` and last in `u`. The names of `w` only look generated.
    write_to_both(node, oracle, "twins", "t,core=a core=5,v=1 1\nu core=5,v=1 1")
    lines = "t,core=b core=7,v=2 2\nt,core=b v=3 3\nu,core=b v=2 2\nu,core=c core=9 3\n"
    write_to_both(node, oracle, "twins", lines + "w,core=b,v_tag=x core_field=1,v=2 1")
    forms = [
        "SELECT * FROM {}",
        "SELECT * FROM {} GROUP BY core",
        "SELECT *::field FROM {} GROUP BY *",
        "SELECT core, core::tag, core::field, core::integer FROM {}",
        "SELECT /co/ FROM {}",
        "SELECT max(core), core::tag FROM {}",
        "SELECT mean(*) FROM {}",
        "SELECT sum(core) FROM {} WHERE core > 5 AND core::tag != 'a' GROUP BY core",
        "SELECT top(v, core::tag, 2) FROM {}",
        "SELECT sum(core) FROM (SELECT core FROM {} GROUP BY core) GROUP BY core",
        "SHOW FIELD KEYS FROM {}",
        "SHOW TAG KEYS FROM {}",
        "SHOW TAG VALUES FROM {} WITH KEY = core WHERE core::tag = 'b'",
        "SHOW SERIES FROM {}",
    ]
    texts = [form.format(table) for form in forms for table in "tu"]
    texts += ["SELECT * FROM w", "SHOW FIELD KEYS", "SHOW MEASUREMENTS WHERE core = 'b'"]
    assert_same_results(node, oracle, texts, db="twins")
    assert_no_results(node, oracle, ["SELECT v FROM t WHERE core = 'a'"], db="twins")

    # SQL keeps the generated names, and InfluxQL accepts them too.
    assert node.sql("SELECT max(core_field) AS m FROM t", db="twins") == [{"m": 7}]
    assert values(node, "SELECT sum(core_field) FROM t", db="twins") == [[0, 12]]

    (ambiguous,) = query(node, "DELETE FROM u WHERE core = 'b'", post=True, db="twins")["results"]
    assert "fields are not supported" in ambiguous["error"]
    query(node, "DELETE FROM u WHERE core::tag = 'b'", post=True, db="twins")
    assert values(node, "SHOW SERIES FROM u", db="twins") == [["u"], ["u,core=c"]]


def test_conditions_on_missing_names_and_other_types_match_influxdb(node, oracle):
    lines = """w,h=a,wired=true v=1,s="x",ok=true,n=4i 1
w,h=b,wired=false v=-2,ok=false,n=-3i 2
w,h=c v=0,n=6i 3
x,h=c v=5 4
q q=3.7 5"""
    write_to_both(node, oracle, "odd", lines)
    conditions = ["x::field != 'a'", "x::field = ''", "x::field !~ /a/", "x::field =~ /.*/"]
    conditions += ["s != 'a'", "_name = 'x'", "n / 4 = 1", "v / 0 = 0", "n / v = 0", "n ^ 1 = 5"]
    texts = [f"SELECT v FROM w, x WHERE {condition}" for condition in conditions]
    texts.append("SELECT q::integer FROM q WHERE q::integer = 3")
    texts += [f"SELECT v FROM (SELECT * FROM w) WHERE {c}" for c in ["ok != true", "wired != 'x'"]]
    for condition in ["wired = true", "wired != 1 AND h != 'a'", "s = 'z'", "x::field != 'z'"]:
        for statement in ["TAG VALUES FROM w WITH KEY = h", "TAG KEYS FROM w", "SERIES FROM w"]:
            texts.append(f"SHOW {statement} WHERE {condition}")
    for condition in ["h != 'a'", "wired =~ /.*/", "h = 'c' AND wired = 'true'", "_name = 'x'"]:
        texts.append(f"SHOW MEASUREMENTS WHERE {condition}")
    assert_same_results(node, oracle, texts, db="odd")

    conditions = ["x::field != 1", "x::string != 'a'", "h::field != 'a'", "wired = true", "y = z"]
    texts = [f"SELECT v FROM w WHERE {condition}" for condition in conditions]
    texts += ['SHOW TAG VALUES WITH KEY = h WHERE wired = "true"']
    texts += ["SHOW SERIES WHERE wired = true AND time > 0", "SHOW SERIES WHERE x::field = 'z'"]
    texts += ["SHOW MEASUREMENTS WHERE h = ''", "SHOW SERIES CARDINALITY WHERE wired = true"]
    assert_no_results(node, oracle, texts, db="odd")
    (result,) = query(node, "SHOW MEASUREMENTS WHERE wired = true", db="odd")["results"]
    assert "invalid tag comparison" in result["error"]


def test_series_and_their_counts_match_influxdb(node, oracle):
    series = ["a,h=z,k=1", "a,h=z!", "a,k=z", "a", "a,h=z", "a!,h=z", r"x\ y,h\=1=a\,b\ c"]
    write_to_both(node, oracle, "shapes", "\n".join(f"{key} v=1,w=2 1" for key in series))
    texts = ["SHOW SERIES", "SHOW SERIES ON shapes FROM /a/ WHERE h =~ /z/ LIMIT 2 OFFSET 2"]
    texts += ["SHOW SERIES FROM a WHERE k != '' AND time > 0"]
    clauses = ["", "ON shapes", "FROM /a/", "WHERE h = 'z'", "GROUP BY h", "GROUP BY *", "LIMIT 1"]
    for clause in clauses:
        for exact in ["", "EXACT"]:
            for counted in ["SERIES", "MEASUREMENT", "TAG KEY", "FIELD KEY"]:
                texts.append(f"SHOW {counted} {exact} CARDINALITY {clause}")
    for clause in ["= h", "IN (h, k)", "!~ /^h$/", "= h WHERE k != 'z'", "= h GROUP BY k"]:
        texts.append(f"SHOW TAG VALUES CARDINALITY WITH KEY {clause}")
    assert_same_results(node, oracle, texts, db="shapes")
    texts = ["SHOW SERIES FROM missing", "SHOW SERIES EXACT CARDINALITY OFFSET 1"]
    assert_no_results(node, oracle, texts, db="shapes")


def test_series_and_their_counts_cover_all_retention_policies(node, oracle):
    write_to_both(node, oracle, "both", "m,h=a v=1 1\nm,h=c v=1 1")
    for server in (node, oracle):
        query(server, "CREATE RETENTION POLICY p ON both DURATION INF REPLICATION 1", post=True)
    write_to_both(node, oracle, "both", "m,h=a w=1 1\nm,h=b,k=1 v=1 1\nn,h=a v=1 1", rp="p")
    texts = ["SHOW SERIES", "SHOW SERIES LIMIT 2 OFFSET 1", "SHOW SERIES CARDINALITY"]
    texts += ["SHOW MEASUREMENT CARDINALITY", "SHOW MEASUREMENTS WHERE h != 'b'"]
    assert_same_results(node, oracle, texts, db="both")
    for counted, expected in [("SERIES", 3), ("TAG KEY", 2), ("FIELD KEY", 2)]:
        assert values(node, f"SHOW {counted} EXACT CARDINALITY FROM m", db="both") == [[expected]]


def test_results_that_are_not_finite_are_null(node):
    assert node.request("/write", "m v=0 1\nm v=-1 2\nm v=1 3", db="domain")[0] == 204
    rows = values(node, "SELECT ln(v), sqrt(v) FROM m", db="domain", epoch="ns")
    assert rows == [[1, None, 0], [2, None, None], [3, 0, 1]]
    text = "SELECT v FROM m WHERE sqrt(v) > 0 OR pow(v, -1) > 0 OR acos(v * 2) > 3"
    assert values(node, text, db="domain", epoch="ns") == [[3, 1]]
    text = "SELECT v FROM (SELECT v FROM m) WHERE log(v, 2) = 0"
    assert values(node, text, db="domain", epoch="ns") == [[3, 1]]


def test_condition_rounds_a_tie_away_from_zero(node):
    assert node.request("/write", "m v=2.5 1", db="ties")[0] == 204
    (result,) = query(node, "SELECT v FROM m WHERE round(v) = 3", db="ties")["results"]
    assert [row[1] for row in result["series"][0]["values"]] == [2.5]


def test_unsigned_counter_does_not_wrap_around(node):
    lines = "m n=100u 1\nm n=130u 2\nm n=5u 3"
    assert node.request("/write", lines, db="unsigned")[0] == 204
    text = "SELECT difference(n), non_negative_difference(n) FROM m"
    assert values(node, text, db="unsigned", epoch="ns") == [[2, 30, 30], [3, -125, None]]


@pytest.mark.parametrize(
    "text, status, message",
    [
        ("SELECT holt_winters(mean(watts), 1, 0) FROM power", 200, "holt_winters() is not"),
        ("SELECT holt_winters_with_fit(mean(watts), 1, 0) FROM power", 200, "_with_fit() is not"),
        ('from(bucket: "d") |> range(start: -1h)', 400, "Flux is not supported"),
        ("SHOW SUBSCRIPTIONS", 400, "SHOW SUBSCRIPTIONS is not supported"),
        ("CREATE USER u WITH PASSWORD 'p'", 400, "CREATE USER is not supported"),
        ("DROP SHARD 1", 400, "DROP SHARD is not supported"),
        ("SHOW DATABASES; explain SELECT v FROM m", 400, "EXPLAIN is not supported"),
        ("SELECT pow(watts) FROM power", 200, "use pow(expression, expression)"),
        ("SELECT watts & 1 FROM power", 200, "& needs an integer"),
        (f"SELECT level FROM power WHERE {'ln(' * 40}watts{')' * 40} > 0", 200, "max_condition"),
        ("SELECT watts FORM power", 400, "error parsing query: found FORM, expected FROM"),
        (f"SELECT {'(' * 5000}v FROM m", 400, "limit max_depth"),
        ("SELECT watts FROM power WHERE site = $site", 400, "missing parameter: site"),
        (f"SELECT sum(watts) FROM power WHERE {RANGE} GROUP BY time(1ms)", 200, "buckets"),
        ("SELECT sum(watts) FROM power GROUP BY time(1s)", 200, "max-select-buckets"),
    ],
    ids=lambda value: str(value)[:40],
)
def test_rejections_name_the_cause(node, text, status, message):
    response = query(node, text, post=True, status=status)
    assert message in (response["results"][0] if status == 200 else response)["error"]


def test_statement_after_an_invalid_one_still_runs(node):
    first, second = query(node, "SELECT nope(v) FROM ties; SELECT sum(v) FROM ties")["results"]
    assert "nope()" in first["error"] and second["series"][0]["values"] == [[0, 6]]


def test_show_statements_share_a_row_budget(node):
    lines = "\n".join(f"m,k={n} v=1 1" for n in range(10_001))
    assert node.request("/write", lines, db="many")[0] == 204
    results = query(node, "SHOW TAG VALUES WITH KEY = k;" * 10, db="many")["results"]
    assert len(results[8]["series"][0]["values"]) == 10_001
    assert "limit max_result_rows" in results[9]["error"]
    results = query(node, "SHOW SERIES;" * 10, db="many")["results"]
    assert len(results[8]["series"][0]["values"]) == 10_001
    assert "limit max_result_rows" in results[9]["error"]
    assert values(node, "SHOW SERIES LIMIT 1 OFFSET 2", db="many") == [["m,k=10"]]


def test_series_continues_across_batches(node):
    lines = "\n".join(f"m,k={n % 2} v={n}i {n}" for n in range(20_000))
    assert node.request("/write", lines, db="long")[0] == 204
    text = "SELECT difference(v) FROM m GROUP BY k; SELECT top(v, 2) FROM m"
    differences, top = query(node, text, db="long", epoch="ns")["results"]
    expected = [[[n, 2] for n in range(first, 20_000, 2)] for first in (2, 3)]
    assert [series["values"] for series in differences["series"]] == expected
    assert top["series"][0]["values"] == [[19_998, 19_998], [19_999, 19_999]]
    _, _, body = node.request("/api/v3/query_influxql", db="long", q="SELECT v FROM m")
    assert [row["v"] for row in json.loads(body)] == list(range(20_000))


@pytest.mark.parametrize(
    "clauses",
    [
        "",
        "LIMIT 9000 OFFSET 8000",
        "GROUP BY k LIMIT 3 OFFSET 9000",
        "GROUP BY k LIMIT 9000 SLIMIT 1 SOFFSET 1",
        "GROUP BY k ORDER BY time DESC LIMIT 8500 OFFSET 2 tz('Asia/Kolkata')",
    ],
)
def test_plain_columns_equal_computed_ones(node, clauses):
    lines = "\n".join(f"m,k={n % 2} v={n / 8},w={n}i {n * 10**10}" for n in range(30_000))
    assert node.request("/write", lines, db="plain", precision="ns")[0] == 204
    plain, computed = (
        query(node, f"SELECT {columns} FROM m {clauses}", db="plain", epoch="")
        for columns in ["w, v", "w, v * 1 AS v"]
    )
    assert plain["results"][0]["series"] and plain == computed


@pytest.mark.parametrize("epoch", ["", "ns", "u", "s", "m", "h"])
def test_times_match_influxdb(node, oracle, epoch):
    text = f"SELECT count(watts) FROM power WHERE {RANGE} GROUP BY time(2h, 1500ms)"
    assert_same_results(node, oracle, [text, f"{text} tz('Asia/Kolkata')"], epoch=epoch)


def test_bound_parameters_match_influxdb(node, oracle):
    text = "SELECT watts * $scale FROM power WHERE site = $site AND time > $from LIMIT 5"
    params = json.dumps({"scale": 1.5, "site": "south", "from": "2024-03-31T00:00:00Z"})
    assert_same_results(node, oracle, [text], params=params)
    params = json.dumps({"scale": 1, "site": "' OR '' = '", "from": 0})
    assert query(node, text, params=params) == {"results": [{"statement_id": 0}]}


@pytest.mark.parametrize("accept", ["application/json", "application/x-msgpack"])
def test_chunks_match_influxdb(node, oracle, accept):
    def documents(server):
        text = f"SELECT * FROM climate WHERE {RANGE} GROUP BY site; SELECT * FROM events"
        status, headers, body = server.request(
            "/query", headers={"Accept": accept}, db="d", q=text, chunked="true", chunk_size=7
        )
        assert (status, headers["Content-Type"]) == (200, accept)
        if accept == "application/json":
            return [json.loads(line) for line in body.splitlines()]
        unpacker = msgpack.Unpacker()
        unpacker.feed(body)
        return list(unpacker)

    expected = documents(oracle)
    assert len(expected) > 5 and documents(node) == expected


def test_python_client_reads_message_pack(node):
    client = influxdb.InfluxDBClient(port=node.port, host="127.0.0.1", database="d")
    result = client.query("SELECT title FROM events WHERE host = $h", bind_params={"h": "b"})
    (point,) = result.get_points()
    assert point["title"] == "restart" and point["time"].startswith("2024-03-30T04:00:00")
    with pytest.raises(influxdb.exceptions.InfluxDBClientError, match="error parsing query"):
        client.query("SELECT")
    # influxdb-java uses MessagePack only if the version is at least 1.4.
    assert client.ping().startswith("1.8.")


@pytest.mark.parametrize("output", ["column", "csv", "json"])
def test_influx_shell_prints_the_same_for_both_servers(node, oracle, output):
    def run(server):
        text = f"SELECT max(watts), count(level) FROM power WHERE {RANGE} GROUP BY time(2h), site"
        command = [tool("influx"), "-host", "127.0.0.1", "-port", server.url.rsplit(":")[-1]]
        command += ["-database", "d", "-format", output, "-precision", "rfc3339"]
        command += ["-execute", f"SHOW TAG KEYS FROM climate; {text}"]
        result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    expected = run(oracle)
    assert "2024-03-30T02:00:00Z" in expected and run(node) == expected


def test_influxdb_3_endpoint_returns_a_table(node):
    def request(text, **parameters):
        body = json.dumps({"db": "d", "q": text} | parameters)
        headers = {"Content-Type": "application/json"}
        status, _, body = node.request("/api/v3/query_influxql", body, headers)
        return status, body.decode()

    text = "SELECT sum(value) FROM events WHERE value > $min GROUP BY host"
    assert request(text, params={"min": 8}, format="csv") == (
        200,
        "iox::measurement,time,host,sum\nevents,1970-01-01T00:00:00Z,b,9\n",
    )
    status, body = request("SHOW TAG KEYS FROM ties")
    assert (status, json.loads(body)) == (200, [{"iox::measurement": "ties", "tagKey": "host"}])
    assert json.loads(request("SELECT v FROM missing")[1]) == []
    assert request("SELECT v FROM ties; SELECT v FROM ties")[0] == 400
    assert request("SELECT v FROM missing..ties")[0] == 404


def test_select_runs_as_one_sql_query(node):
    text = f"SELECT mean(v) FROM ties WHERE host =~ /^b$/ AND {RANGE} GROUP BY time(7h)"
    values(node, text)
    (listed,) = node.sql(
        "SELECT sql FROM system.queries WHERE sql LIKE 'SELECT date_bin%252000%ties%'", db="d"
    )
    assert 'avg("v")' in listed["sql"] and "\"host\" = 'b'" in listed["sql"]


def test_latest_points_match_influxdb_without_a_full_scan(node, oracle):
    # The field `rare` ends early, and most devices never have it.
    lines = "\n".join(
        f"long,device_id=d{device},site=s{device % 2} v={tick},n={device}i"
        + (f",rare={tick}" if device == 3 and tick < 5 else "")
        + f" {START + 60 * tick + device}"
        for tick in range(1000)
        for device in range(10)
    )
    for server in (node, oracle):
        assert "error" not in str(query(server, "CREATE DATABASE history", post=True))
        assert server.request("/write", lines, db="history", precision="s")[0] == 204
    node.sql("FLUSH", db="history")

    def rows_scanned():
        metrics = node.request("/metrics")[2].decode()
        return int(metrics.split("\nalluvium_query_rows_scanned_total ")[1].split()[0])

    for text, max_rows in [
        ("SELECT * FROM {m} GROUP BY * ORDER BY time DESC LIMIT 1", 10),
        ("SELECT v, n FROM {m} GROUP BY site ORDER BY time DESC LIMIT 1", 10),
        ("SELECT v FROM {m} WHERE device_id = 'd1' GROUP BY * ORDER BY time DESC LIMIT 1", 1),
        ("SELECT v FROM {m} GROUP BY device_id ORDER BY time DESC LIMIT 2 OFFSET 1", 100),
        ("SELECT rare FROM {m} GROUP BY * ORDER BY time DESC LIMIT 1", 5),
        ("SELECT * FROM {m} ORDER BY time DESC LIMIT 1", 10),
        ("SELECT v, rare FROM {m} ORDER BY time DESC LIMIT 1", 2000),
        ("SELECT last(*) FROM {m} GROUP BY *", 15),
        ("SELECT last(*) FROM {m}", 15),
        ("SELECT last(rare), v FROM {m}", 15),
        ("SELECT count(v) FROM {m} WHERE device_id =~ /^d1/", 1000),
    ]:
        before = rows_scanned()
        assert_same_results(node, oracle, [text.format(m="history..long")])
        assert rows_scanned() - before <= max_rows, text
    for server in (node, oracle):
        query(server, "DROP DATABASE history", post=True)
