"""Attribute tables: how they are filled, joined, and left alone by everything about time."""

import datetime
import json

import duckdb
import pandas
import psycopg
import pyarrow
import pyarrow.parquet
import pytest
import sqlalchemy

from harness.protocol_node import ADMIN, adbc, failure, kinds, select

OWNERS = "SELECT * FROM owners ORDER BY h"


@pytest.fixture(autouse=True)
def owners(node):
    node.sql("DROP TABLE IF EXISTS owners PURGE", "home")
    node.sql("CREATE ATTRIBUTE TABLE owners (h TAG, owner TEXT, floor BIGINT)", "home")
    node.sql("INSERT INTO owners VALUES ('a', 'Ann', 1), ('b', 'Bob', 2)", "home")


def write_file(node, path, *flags, **options):
    target = ["--url", node.url, "--token", ADMIN, "--db", "home", "--table", "owners"]
    return node.run("write", *target, *flags, path, **options)


def test_table_has_no_time_in_any_catalog(node):
    assert kinds(node, "owners") == {"h": "tag", "owner": "field", "floor": "field"}
    listing = "SELECT column_name FROM information_schema.columns WHERE table_name = 'owners'"
    assert {name for (name,) in select(node, listing)} == {"h", "owner", "floor"}
    attributes = "SELECT attname FROM pg_attribute WHERE attrelid = 'owners'::regclass"
    assert {name for (name,) in select(node, attributes)} == {"h", "owner", "floor"}
    with adbc(node) as connection:
        assert connection.adbc_get_table_schema("owners").names == ["h", "owner", "floor"]

    assert failure(node, "SELECT time FROM owners")[0] == 400
    assert select(node, "SELECT * FROM latest(owners) ORDER BY h") == select(node, OWNERS)


@pytest.mark.parametrize("maintenance", ["SELECT 1", "FLUSH", "COMPACT"])
def test_insert_and_copy_replace_whole_rows(node, maintenance):
    node.sql(maintenance, "home")
    node.sql("INSERT INTO owners VALUES ('a', NULL, 7)", "home")
    with node.connect() as connection, connection.cursor().copy("COPY owners FROM STDIN") as copy:
        copy.write_row(("b", None, None))
        copy.write_row(("c", "", 3))

    for statement in ["SELECT 1", "FLUSH", "COMPACT"]:
        node.sql(statement, "home")
        assert select(node, OWNERS) == [("a", None, 7), ("b", None, None), ("c", "", 3)]
        assert select(node, "SELECT count(*), count(owner), max(floor) FROM owners") == [(3, 1, 7)]
        assert select(node, "SELECT h FROM owners WHERE floor < 3") == []


@pytest.mark.parametrize("suffix", ["csv", "ndjson", "parquet"])
def test_file_replaces_whole_rows(node, tmp_path, suffix):
    rows = [
        {"h": "a", "owner": None, "floor": None},
        {"h": "007", "owner": "2026-01-31", "floor": 3},
    ]
    path = tmp_path / f"owners.{suffix}"
    if suffix == "parquet":
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), path)
    elif suffix == "csv":
        path.write_text("h,owner,floor\na,,\n007,2026-01-31,3\n")
    else:
        path.write_text("\n".join(map(json.dumps, rows)))

    before = select(node, OWNERS)
    dry_run = write_file(node, path, "--dry-run")
    assert dry_run.returncode == 0 and "timestamp" not in dry_run.stdout, dry_run.stderr
    assert select(node, OWNERS) == before

    result = write_file(node, path)
    assert result.returncode == 0, result.stderr
    assert select(node, OWNERS) == [("007", "2026-01-31", 3), ("a", None, None), ("b", "Bob", 2)]


@pytest.mark.parametrize(
    "text, remedy",
    [
        ("id,owner,floor\na,Eve,1\n", "no column 'h'"),
        ("h,ownr,floor\na,Eve,1\n", "'ownr' and lacks 'owner'"),
        ("h,owner,floor\na,Eve,\na,,5\n", "--overwrite"),
        ("h,owner,floor,fw\na,,,1.10\nb,,,1.20\n", 'ADD COLUMN "fw" TEXT'),
        ("h,owner,floor,code\na,,,12E3\n", "'12E3'"),
        pytest.param(
            "h,owner,floor,fw\n"
            + "".join(f"d{n},{'x' * 400},,1.9\n" for n in range(20_000))
            + "z,,,1.10\n",
            "'1.10'",
            id="late version",
        ),
        ("h,owner,floor\n,Eve,1\n", "missing tag 'h'"),
    ],
)
def test_file_that_would_lose_values_is_refused(node, tmp_path, text, remedy):
    before = select(node, OWNERS)
    (tmp_path / "owners.csv").write_text(text)

    result = write_file(node, tmp_path / "owners.csv")
    assert result.returncode != 0 and remedy in result.stderr, result.stderr
    assert select(node, OWNERS) == before


@pytest.mark.slow
def test_pipe_that_is_too_long_to_infer_a_type_adds_no_column(node):
    rows = "".join(f"d{n},{'x' * 30_000},,1.9\n" for n in range(5_000))

    result = write_file(node, "-", input=f"h,owner,floor,fw\n{rows}z,,,1.10\n")
    assert result.returncode != 0 and "from a file" in result.stderr, result.stderr
    assert "fw" not in kinds(node, "owners")


@pytest.mark.parametrize(
    "sql, remedy",
    [
        ("INSERT INTO owners VALUES ('a', 'Eve', NULL), ('a', NULL, 5)", "would replace"),
        ("INSERT INTO owners VALUES (NULL, 'Eve', 1)", "missing tag 'h'"),
        ("INSERT INTO owners (owner) VALUES ('Eve')", "missing tag"),
        ("INSERT INTO owners (time, h) VALUES (now(), 'a')", "'time' not found"),
        ("ALTER TABLE owners SET retention = '1d'", "never expire"),
        ("CREATE ATTRIBUTE TABLE x (name TEXT, floor BIGINT)", "missing tag"),
        ("CREATE ATTRIBUTE TABLE x (h TAG, time TIMESTAMP)", "give it another name"),
        ("CREATE ATTRIBUTE TABLE m (h TAG)", "already exists"),
        ("CREATE TABLE x (h TAG, owner TEXT)", "CREATE ATTRIBUTE TABLE"),
    ],
)
def test_invalid_statement_names_the_remedy(node, sql, remedy):
    before = select(node, OWNERS)
    assert remedy in failure(node, sql)[1]
    assert select(node, OWNERS) == before


def test_file_cannot_add_a_tag(node, tmp_path):
    path = tmp_path / "owners.csv"
    path.write_text("h,owner\na,Eve\n")
    assert "remove it from --tags" in write_file(node, path, "--tags", "owner").stderr


@pytest.mark.parametrize("maintenance", ["SELECT 1", "FLUSH"])
def test_statement_that_would_clear_an_omitted_column_is_refused(node, maintenance):
    node.sql(maintenance, "home")
    before = select(node, OWNERS)
    for rows in ["VALUES ('new', 7), ('a', 7)", "SELECT DISTINCT h, 7 FROM m"]:
        status, error = failure(node, f"INSERT INTO owners (h, floor) {rows}")
        assert status == 400 and "(owner)" in error and "UPDATE" in error and "NULL" in error
    assert "(floor)" in failure(node, "INSERT INTO owners VALUES ('b', 'Eve')")[1]

    writer = node.create_token(f"writer-{maintenance[0]}", "write", "home")
    with node.connect(token=writer) as connection:
        with pytest.raises(psycopg.Error, match="omits"):
            connection.execute("INSERT INTO owners (h) VALUES (%s)", ["a"])
        copy_in = connection.cursor().copy("COPY owners (h, floor) FROM STDIN")
        with pytest.raises(psycopg.Error, match="omits"), copy_in as copy:
            copy.write_row(("b", 7))
    fails = pytest.raises(Exception, match="omits")
    with adbc(node) as connection, connection.cursor() as cursor, fails:
        cursor.adbc_ingest("owners", pyarrow.table({"h": ["a"], "floor": [7]}), "append")
    assert select(node, OWNERS) == before

    node.sql("INSERT INTO owners VALUES ('a', NULL, 1)", "home")
    partial = "INSERT INTO owners (h, floor) VALUES ('a', 7), ('new', 8)"
    assert node.sql(partial, "home") == [{"count": 2}]
    assert select(node, OWNERS) == [("a", None, 7), ("b", "Bob", 2), ("new", None, 8)]


def test_omitted_column_is_looked_up_by_all_tags(node, tmp_path):
    node.sql("DROP TABLE owners PURGE", "home")
    node.sql("CREATE ATTRIBUTE TABLE owners (site TAG, room TAG, owner TEXT, n BIGINT)", "home")
    rows = "('a', '1', 'Ann'), ('b', '2', 'Bob'), (NULL, '3', 'Eve'), ('c', NULL, 'Kim')"
    node.sql(f"INSERT INTO owners VALUES {rows}", "home")
    insert = "INSERT INTO owners (room, site, n) VALUES "
    node.sql(insert + "(2, 'a', 0), (1, 'b', 0), (3, 'c', 0), (1, NULL, 0)", "home")
    for row in ["(1, 'a', 0)", "(3, '', 0)", "(NULL, 'c', 0)"]:
        assert "omits" in failure(node, insert + row)[1]
    assert "omits" in failure(node, "INSERT INTO owners (site, n) VALUES ('c', 0)")[1]

    path = tmp_path / "owners.csv"
    for rows, is_stored in [("2,a,1\n1,b,1\n1,,1", True), ("1,a,1", False), ("3,,1", False)]:
        path.write_text(f"room,site,n\n{rows}\n")
        assert (write_file(node, path).returncode == 0) == is_stored
    assert select(node, "SELECT count(owner), sum(n) FROM owners") == [(4, 3)]


@pytest.mark.parametrize("suffix", ["csv", "ndjson", "parquet", "lp"])
def test_file_that_would_clear_an_omitted_column_is_refused(node, tmp_path, suffix):
    def import_rows(*devices):
        path = tmp_path / f"owners.{suffix}"
        rows = [{"h": device, "floor": 7} for device in devices]
        if suffix == "parquet":
            pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), path)
        elif suffix == "csv":
            pandas.DataFrame(rows).to_csv(path, index=False)
        elif suffix == "lp":
            path.write_text("".join(f"owners,h={device} floor=7i\n" for device in devices))
        else:
            path.write_text("\n".join(map(json.dumps, rows)))
        return write_file(node, path)

    node.sql("INSERT INTO owners VALUES ('1', NULL, 1), ('2500', 'Eve', 1)", "home")
    before = select(node, OWNERS)
    result = import_rows(*range(3000))
    assert result.returncode != 0 and "'2500'" in result.stderr and "(owner)" in result.stderr
    assert select(node, OWNERS) == before

    result = import_rows(1, 2)
    assert result.returncode == 0 and "NULL" not in result.stderr, result.stderr
    assert select(node, OWNERS) == [("1", None, 7), ("2", None, 7), *before[1:]]


def test_null_in_one_record_does_not_allow_another_to_omit_the_key(node, tmp_path):
    path = tmp_path / "owners.ndjson"
    path.write_text('{"h": "a", "owner": null, "floor": 1}\n{"h": "b", "floor": 1}\n')
    assert "the row 'b'" in write_file(node, path).stderr


def test_inventory_keeps_versions_prices_and_booleans(node, tmp_path):
    node.sql("ALTER TABLE owners ADD COLUMN active BOOLEAN", "home")
    path = tmp_path / "owners.csv"
    path.write_text(
        "h,owner,floor,active,fw,price\na,,,Yes,1.10,9.90\nb,,,f,1.9,12.25\nc,,,1,2,3\n"
    )
    for name, kind in [("fw", "TEXT"), ("price", "DOUBLE")]:
        remedy = f'ALTER TABLE "owners" ADD COLUMN "{name}"'
        assert remedy in write_file(node, path).stderr
        node.sql(f"{remedy} {kind}", "home")

    result = write_file(node, path)
    assert result.returncode == 0, result.stderr
    assert select(node, "SELECT active, fw, price FROM owners ORDER BY h") == [
        (True, "1.10", 9.9),
        (False, "1.9", 12.25),
        (True, "2", 3.0),
    ]


def test_new_column_that_keeps_its_text_needs_no_declaration(node, tmp_path):
    path = tmp_path / "owners.csv"
    path.write_text("h,owner,floor,kw,zip\na,,,2.0,007\nb,,,-1.25,12\n")
    assert write_file(node, path).returncode == 0
    assert select(node, "SELECT kw, zip FROM owners ORDER BY h") == [(2.0, "007"), (-1.25, "12")]


def test_tools_replace_it_and_append_to_it(node):
    url = node.pg_url().replace("postgresql://", "postgresql+psycopg://")
    engine = sqlalchemy.create_engine(url, isolation_level="AUTOCOMMIT")
    frame = pandas.DataFrame({"h": ["c"], "owner": ["Cy"]})
    frame.to_sql("owners", engine, if_exists="replace", index=False)
    engine.dispose()
    assert select(node, OWNERS) == [("c", "Cy")]

    with adbc(node) as connection, connection.cursor() as cursor:
        cursor.adbc_ingest("owners", pyarrow.table({"h": ["d"], "owner": ["Di"]}), mode="replace")
    node.sql("CREATE TABLE IF NOT EXISTS owners (h TEXT, owner TEXT)", "home")
    assert select(node, OWNERS) == [("d", "Di")]
    assert kinds(node, "owners") == {"h": "tag", "owner": "field"}

    for dropped in node.sql("SELECT id FROM system.dropped"):
        node.sql(f"PURGE DROPPED {dropped['id']}")


def test_telemetry_and_append_tokens_are_rejected(node, tmp_path):
    # The import makes the parser cache the series.
    (tmp_path / "owners.csv").write_text("h,owner,floor\na,Ann,1\n")
    assert write_file(node, tmp_path / "owners.csv").returncode == 0
    before = select(node, OWNERS)
    token = {"Authorization": "Bearer " + node.create_token("sensor", "append", "home")}

    for path, body, headers, parameters in [
        ("/write", "owners,h=a floor=5i", {}, {}),
        ("/write", "owners,h=a floor=5i,new=1 1", {}, {}),
        ("/api/v1/write/json", '{"h": "a", "floor": 5}', {}, {"table": "owners"}),
        ("/write", "owners,h=a floor=5i", token, {}),
        ("/write", "owners,h=a floor=5i", token, {"attributes": "true"}),
        ("/write", "owners,h=a floor=5i 1", {}, {"attributes": "true"}),
        ("/write", "owners,h=a,site=x floor=5i", {}, {"attributes": "true"}),
        ("/write", "m,h=a v=5", {}, {"attributes": "true"}),
    ]:
        status, _, error = node.request(path, body, headers, db="home", **parameters)
        assert status == 400 and b"attribute table" in error, (body, error)
    assert select(node, OWNERS) == before
    assert node.request("/api/v1/devices/a/owners", db="home")[0] == 404


def test_time_does_not_reach_it_but_erase_does(server):
    server.sql("CREATE DATABASE d WITH (retention = '1h', future_limit = '1min')")
    server.sql("CREATE ATTRIBUTE TABLE owners (device_id TEXT, owner TEXT)", "d")
    server.sql("INSERT INTO owners VALUES ('w1', 'Ann Secret'), ('w2', 'Bob'), ('w3', 'Cy')", "d")
    server.request("/write", "watch,device_id=w2 v=1", db="d")
    server.sql("FLUSH")
    assert [row["device_id"] for row in server.sql("SELECT * FROM system.devices", "d")] == ["w2"]

    def influxql(statement):
        return json.loads(server.request("/query", b"", q=statement, db="d")[2])["results"][0]

    assert influxql("SHOW MEASUREMENTS")["series"][0]["values"] == [["watch"]]
    assert "use SQL" in influxql("SELECT * FROM owners")["error"]
    assert "error" not in influxql("DELETE WHERE time > 0")
    everything = json.dumps({"start": "1970-01-01T00:00:00Z", "stop": "2262-01-01T00:00:00Z"})
    assert server.request("/api/v2/delete", everything, bucket="d")[0] == 204
    server.sql("ALTER DATABASE d SET retention = '1min' PURGE")
    server.sql("COMPACT")
    assert len(server.sql("SELECT * FROM owners", "d")) == 3

    server.sql("UPDATE owners SET owner = 'Ann Private' WHERE device_id = 'w1'", "d")
    server.sql("ERASE DEVICE 'w1' WAIT", "d")
    assert "error" not in influxql("DROP SERIES WHERE device_id = 'w3'")
    owners = server.sql("SELECT owner FROM owners ORDER BY 1", "d")
    assert owners == [{"owner": "Bob"}, {"owner": "Cy"}]
    files = [path for path in server.data_dir.rglob("*") if path.is_file()]
    assert not [path for path in files if b"Ann Private" in path.read_bytes()]


def test_rows_can_be_updated_and_deleted_by_any_column(node):
    node.sql("INSERT INTO owners SELECT DISTINCT 'c', 'Bob', 3 FROM m", "home")
    node.sql("ALTER TABLE owners ADD COLUMN active BOOLEAN", "home")
    assert node.sql("UPDATE owners SET active = true WHERE owner = 'Bob'", "home") == [{"count": 2}]
    assert node.sql("DELETE FROM owners WHERE floor = 2", "home") == [{"count": 1}]
    node.sql("DROP TABLE owners", "home")
    node.sql("UNDROP TABLE owners", "home")

    assert select(node, OWNERS) == [("a", "Ann", 1, None), ("c", "Bob", 3, True)]


JOINS = [
    "owner, date_trunc('hour', time), avg(v), count(*) FROM t JOIN o USING (device_id)",
    "owner, min(v), max(n), sum(n), count(v), avg(n) FROM t LEFT JOIN o USING (device_id)",
    "upper(owner), os, sum(v) FROM o JOIN t ON o.device_id = t.device_id WHERE v > 3",
    "owner, count(*) FROM o RIGHT JOIN t ON o.device_id = t.device_id AND os = 'x'",
    "owner, count(*) FROM t LEFT JOIN o USING (device_id) WHERE owner IS NULL OR os = 'x'",
    "city, count(v), avg(v) FROM t JOIN o USING (device_id) JOIN s USING (owner)",
    "label, t.device_id, sum(n) FROM t JOIN labels l ON l.device_id = t.device_id",
]
# These cannot be aggregated before the join.
OTHER_JOINS = [
    "owner, count(*) FROM o LEFT JOIN t USING (device_id)",
    "owner, count(*) FROM t JOIN o ON t.device_id = o.device_id AND v > floor",
    "owner, n % 2, avg(v), sum(floor) FROM t JOIN o USING (device_id)",
    "owner, count(DISTINCT os), median(v) FROM t JOIN o USING (device_id)",
    "owner, date_trunc('minute', time), avg(v) FROM t JOIN o USING (device_id)",
]


@pytest.mark.parametrize("devices", [20, 1_500])
def test_joins_agree_with_duckdb(node, devices):
    start = datetime.datetime(2026, 1, 1)
    tables = {
        "t": [
            {
                "time": start + datetime.timedelta(minutes=25 * step),
                "device_id": f"d{n}",
                "os": "xy"[n % 2],
                "v": None if n % 5 == 0 else (n * step) % 13 / 2,
                "n": n + step,
            }
            for n in range(devices)
            for step in range(6)
        ],
        "o": [
            {"device_id": f"d{n}", "owner": f"o{n % 5}" if n % 7 else None, "floor": n % 4}
            for n in range(3, devices + 9)
        ],
        "s": [{"owner": f"o{n}", "city": "AB"[n % 2]} for n in range(4)],
        "labels": [{"device_id": f"d{n // 2}", "label": f"l{n % 3}"} for n in range(12)],
    }
    db = f"joins{devices}"
    oracle = duckdb.connect()
    node.sql(f"CREATE DATABASE {db}")
    with node.connect(db) as connection:
        for statement in [
            "TABLE t (time TIMESTAMP, device_id TAG, os TAG, v DOUBLE, n BIGINT)",
            "ATTRIBUTE TABLE o (device_id TAG, owner TEXT, floor BIGINT)",
            "ATTRIBUTE TABLE s (owner TEXT PRIMARY KEY, city TEXT)",
            "ATTRIBUTE TABLE labels (device_id TAG, label TAG)",
        ]:
            connection.execute(f"CREATE {statement}")
        for name, rows in tables.items():
            oracle.register(name, pyarrow.Table.from_pylist(rows))
            with connection.cursor().copy(f"COPY {name} FROM STDIN") as copy:
                for row in rows:
                    copy.write_row(list(row.values()))

    for query in JOINS + OTHER_JOINS:
        sql = f"SELECT {query} GROUP BY ALL"
        status, _, body = node.request("/sql", sql, db=db, format="arrow")
        assert status == 200, body
        actual = pyarrow.ipc.open_stream(body).read_all()
        columns = (column.to_pylist() for column in actual.columns)
        actual = sorted(zip(*columns, strict=True), key=repr)
        expected = sorted(oracle.execute(sql).fetchall(), key=repr)
        assert len(actual) == len(expected), sql
        for ours, theirs in zip(actual, expected, strict=True):
            assert ours == tuple(pytest.approx(v) if type(v) is float else v for v in theirs), sql

        plan = str(node.sql(f"EXPLAIN {sql}", db))
        assert ("alluvium.partial" in plan) == (query in JOINS), plan

    sql = "SELECT owner, avg(v) FROM t JOIN o USING (device_id) GROUP BY 1"
    node.sql(sql, db)
    scans = f"SELECT rows_scanned FROM system.queries WHERE sql = '{sql}' AND database = '{db}'"
    [scanned] = node.sql(scans, db)
    assert scanned["rows_scanned"] <= len(tables["t"]) + 2 * len(tables["o"])
