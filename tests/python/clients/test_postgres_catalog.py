"""Tests the PostgreSQL catalog with the tools that read it.

pgcli, psql, ADBC, asyncpg and postgres_fdw are run. Npgsql, Metabase, ODBC and older versions of
pgjdbc are imitated by statements of our own that use the same constructs.
"""

import asyncio
import concurrent.futures
import datetime
import json
import shutil
import subprocess

import adbc_driver_postgresql.dbapi
import asyncpg
import psycopg
import pytest
from pgcli.pgexecute import PGExecute
from pgspecial.main import PGSpecial

from harness import TIMEOUT_S, wait_until
from harness.dev_cluster import DevCluster
from harness.protocol_node import ADMIN, COLUMNS, ENDLESS_SQL, START, select

TYPES = {
    "time": "timestamp with time zone",
    "h": "text",
    "v": "double precision",
    "n": "bigint",
    "u": "numeric",
    "ok": "boolean",
    "note": "text",
}
TABLES = ["Mixed Case", "m"]


@pytest.fixture
def hourly(postgres):
    """Creates the materialized view `hourly` for one test."""
    bucket = "time_bucket('1h', time)" if postgres.is_alluvium else "date_trunc('hour', time)"
    query = f"SELECT {bucket} AS hour, h, avg(v) AS mean FROM m GROUP BY 1, 2"
    with postgres.connect() as connection:
        connection.execute(f"CREATE MATERIALIZED VIEW hourly AS {query}")
        yield
        connection.execute(f"DROP MATERIALIZED VIEW hourly{' PURGE' * postgres.is_alluvium}")


@pytest.mark.slow
def test_every_relation_has_the_columns_of_postgresql(node, postgres15):
    relations = """SELECT oid::regclass::text FROM pg_class WHERE relkind IN ('r', 'v')
        AND relnamespace IN ('pg_catalog'::regnamespace, 'information_schema'::regnamespace)
        AND relname !~ '^_'"""
    exact_types = {"bool", "int2", "int4", "int8", "timestamptz"}
    with node.connect() as ours, postgres15.connect() as theirs:
        names = [name for (name,) in theirs.execute(relations)]
        assert len(names) > 190
        for name in names:
            actual = ours.execute(f"SELECT * FROM {name}").description
            expected = theirs.execute(f"SELECT * FROM {name} LIMIT 0").description
            assert [column.name for column in actual] == [column.name for column in expected], name
            for column, reference in zip(actual, expected, strict=True):
                if reference.type_display in exact_types:
                    assert column.type_code == reference.type_code, (name, column.name)


@pytest.mark.slow
def test_rows_equal_those_of_postgresql(node, postgres15):
    types = """SELECT oid, typname, format_type(oid, NULL), typlen, typbyval, typcategory, typelem,
        typarray, typinput, typoutput, typreceive, typsend FROM pg_type WHERE typname <> 'name'"""
    for sql in [types, "SELECT word, catcode FROM pg_get_keywords()"]:
        assert set() < set(select(node, sql)) <= set(select(postgres15, sql))
    for view in ["tables", "columns"]:
        sql = f"SELECT * FROM information_schema.{view} WHERE table_name = 'm' ORDER BY 4"
        assert select(node, sql) == select(postgres15, sql)


def test_empty_relations_have_columns(postgres):
    with postgres.connect() as connection:
        cursor = connection.execute("SELECT * FROM pg_enum")
        names = [column.name for column in cursor.description]
        assert names == ["oid", "enumtypid", "enumsortorder", "enumlabel"]
        assert cursor.fetchall() == []

    joined = """SELECT relname, inhseqno, adnum FROM pg_class c
        LEFT JOIN (pg_inherits JOIN pg_attrdef ON adrelid = inhrelid) ON inhrelid = c.oid
        WHERE relname = 'm'"""
    assert select(postgres, joined) == [("m", None, None)]
    aggregates = "SELECT count(*) > 0, coalesce(max(enumlabel), 'none') FROM pg_enum"
    assert select(postgres, aggregates) == [(False, "none")]


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("format('%s=%L, 100%%', 1, 'it''s')", "1='it''s', 100%"),
        ("format('%I.%I.%I', 'a', 'B', 'order')", 'a."B"."order"'),
        ("format('%2$s %1$s %s|%3$s|%3$L', 'a', 'b', NULL)", "b a b||NULL"),
        ("format('%s:%s', h, n) FROM m WHERE v > 80", "b:3"),
        ("array_upper(ARRAY[4, 5, 6], 1)", 3),
        ("array_lower(ARRAY[4, 5, 6], 1)", 1),
        ("array_upper('{}'::text[], 1)", None),
        ("""'{a, "b,c",NULL}'::text[]""", ["a", "b,c", None]),
        ("CAST('{1,2}' AS bigint[])", [1, 2]),
        ("count(*) FROM m WHERE h = ANY('{b,c}')", 1),
        ("count(*) FROM m WHERE v = ANY('{1.50,88}')", 2),
        ("count(*) FROM m WHERE v > ALL('{9,10}')", 1),
        ("count(*) FROM m WHERE h <> ALL('{b}'::text[])", 2),
        ("count(*) FROM m WHERE h = ANY('{}')", 0),
        ("ARRAY['a', 'b'] @> '{b}'", True),
        ("'{a}'::text", "{a}"),
        ("'public.m'::regclass::text", "m"),
        ("to_regclass('other.m')", None),
        ("'pg_class'::regclass::oid", 1259),
        ("oid::regclass FROM pg_class WHERE relname = 'Mixed Case'", '"Mixed Case"'),
        ("relnamespace::regnamespace FROM pg_class WHERE oid = 'm'::regclass", "public"),
        ("count(*) FROM pg_attribute WHERE attrelid = ('M' || '')::regclass AND attnum > 0", 7),
        ("'int8[]'::regtype", "bigint[]"),
        ("typreceive FROM pg_type WHERE typinput = 'int8in'::regproc", "int8recv"),
        ("relname FROM pg_class WHERE oid IN (to_regclass('m'), 0)", "m"),
        ("relname FROM pg_class WHERE oid = (SELECT 'm'::regclass)", "m"),
        ("count(*) FROM pg_proc WHERE oid IN (SELECT typsend FROM pg_type WHERE oid = 16)", 1),
        ("o FROM pg_class c LEFT JOIN unnest(c.reloptions) o ON true WHERE relname = 'm'", None),
        ("string_agg(word, ',') FROM pg_get_keywords() WHERE word = ANY('{ilike}')", "ilike"),
    ],
)
def test_expression(postgres, sql, expected):
    assert select(postgres, f"SELECT {sql}") == [(expected,)]


def test_mistakes_are_errors(postgres):
    with postgres.connect() as connection:
        with pytest.raises(psycopg.errors.UndefinedTable):
            connection.execute("SELECT 'secret'::regclass")
        with pytest.raises(psycopg.Error, match="too few arguments"):
            connection.execute("SELECT format('%s %s', 1)")
        for sql in ["format('%', 1)", "format('%é', 1)", "format('%0$s', 1)", "'{a'::text[]"]:
            with pytest.raises(psycopg.Error):
                connection.execute(f"SELECT {sql}")


def test_format_cannot_multiply_a_statement(node):
    with pytest.raises(psycopg.Error, match="too many specifiers"):
        select(node, "SELECT " + ", ".join([f"format('{'%1$I' * 100}', 'a')"] * 100))
    with pytest.raises(psycopg.Error, match="a computed argument twice"):
        select(node, "SELECT format('%1$s%1$s', format('%s', 1))")


def test_fetch_first_limits_the_rows(postgres):
    with postgres.connect() as connection:
        for clause, values, expected in [
            ("FETCH FIRST 2 ROWS ONLY", None, [-1, 2]),
            ("fetch next row only", None, [-1]),
            ("OFFSET 1 ROW FETCH NEXT 1 ROW ONLY", None, [2]),
            ("FETCH FIRST %s ROWS ONLY", [2], [-1, 2]),
            ("OFFSET %s ROWS FETCH FIRST (%s) ROWS ONLY", [2, 5], [3]),
        ]:
            sql = f"SELECT n FROM m ORDER BY n {clause}"
            for query in [sql, f"SELECT * FROM ({sql}) t ORDER BY n"]:
                assert [n for (n,) in connection.execute(query, values)] == expected, query


def test_fetch_first_works_over_http_but_not_with_ties(node):
    sql = "SELECT n FROM m ORDER BY n FETCH FIRST 1 ROW"
    assert node.sql(f"{sql} ONLY", "home") == [{"n": -1}]
    with pytest.raises(psycopg.Error, match="WITH TIES is not supported"):
        select(node, f"{sql} WITH TIES")


def test_asyncpg_sends_arrays(postgres):
    async def run():
        connection = await asyncpg.connect(postgres.pg_url())
        count = "SELECT count(*) FROM m WHERE "
        start = START.replace(tzinfo=datetime.UTC)
        assert await connection.fetchval(count + "n = ANY($1::bigint[])", [2, 3, 4]) == 2
        assert await connection.fetchval(count + "time = ANY($1::timestamptz[])", [start]) == 2
        local = start.replace(tzinfo=None)
        assert await connection.fetchval("SELECT unnest($1::timestamp[])", [local]) == local
        await connection.close()

    asyncio.run(run())


@pytest.mark.skipif(shutil.which("psql") is None, reason="needs psql (postgresql-client)")
def test_psql_describes_a_materialized_view(postgres, hourly):
    def psql(*commands):
        arguments = [f"--command={command}" for command in commands]
        result = subprocess.run(
            ["psql", "--no-psqlrc", "--no-align", *arguments, postgres.pg_url()],
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )
        assert (result.returncode, result.stderr) == (0, ""), commands
        return result.stdout

    assert "public|hourly|materialized view|" in psql(r"\dm")
    description = psql(r"\d+ hourly")
    assert "mean|double precision|" in description and "avg(" in description
    assert "public|m|table|" in psql(r"\df", r"\du", r"\dT", r"\db", r"\dp")
    sql = "SELECT matviewname, ispopulated FROM pg_matviews"
    assert select(postgres, sql) == [("hourly", True)]


def test_pgcli_starts_and_describes(postgres, hourly):
    session = PGExecute(dsn=postgres.pg_url())

    def public(rows):
        return [row[1:] for row in rows if row[0] == "public"]

    def command(text):
        (result,) = PGSpecial().execute(session.conn.cursor(), text)
        return list(result[1])

    # pgcli reads these for its completions.
    assert session.search_path() == ["pg_catalog", "public"]
    assert "public" in session.schemata() and "home" in session.databases()
    assert public(session.tables()) == [(name,) for name in TABLES]
    assert public(session.views()) == [("hourly",)]
    assert {row[1]: row[2] for row in public(session.table_columns()) if row[0] == "m"} == TYPES
    assert [row[1] for row in public(session.view_columns())] == ["hour", "h", "mean"]
    assert list(session.foreignkeys()) == list(session.datatypes()) == []
    assert not [function for function in session.functions() if function.schema_name == "public"]

    assert [row[1] for row in command(r"\dt")] == TABLES
    assert [row[1] for row in command(r"\d")] == ["Mixed Case", "hourly", "m"]
    assert {row[0]: row[1] for row in command(r"\d m")} == TYPES
    assert "home" in [row[0] for row in command(r"\l")]
    session.conn.close()


def test_adbc_reads_the_types_and_the_tables(postgres):
    with adbc_driver_postgresql.dbapi.connect(postgres.pg_url(), autocommit=True) as connection:
        schema = connection.adbc_get_table_schema("m")
        assert schema.names == COLUMNS
        types = [str(schema.field(name).type) for name in ["time", "h", "v", "n", "ok"]]
        assert types == ["timestamp[us, tz=UTC]", "string", "double", "int64", "bool"]

        objects = connection.adbc_get_objects(catalog_filter="home", db_schema_filter="public")
        (database,) = objects.read_all().to_pylist()
        tables = database["catalog_db_schemas"][0]["db_schema_tables"]
        assert sorted(table["table_name"] for table in tables) == TABLES


@pytest.mark.slow
def test_postgres_fdw_imports_the_schema(node, postgres15):
    with postgres15.connect("other") as connection:
        connection.execute(
            f"""CREATE EXTENSION postgres_fdw;
            CREATE SERVER remote FOREIGN DATA WRAPPER postgres_fdw
                OPTIONS (host '127.0.0.1', port '{node.pg_port}', dbname 'home');
            CREATE USER MAPPING FOR PUBLIC SERVER remote OPTIONS (password '{ADMIN}');
            IMPORT FOREIGN SCHEMA public FROM SERVER remote INTO public"""
        )
        sql = "SELECT column_name, data_type FROM information_schema.columns WHERE table_name = 'm'"
        assert dict(connection.execute(sql).fetchall()) == TYPES
        assert connection.execute("SELECT v FROM m WHERE h = 'b'").fetchall() == [(88.0,)]


# The types as Npgsql 4 finds them, and as its later versions do.
FLAT_TYPES = """
    SELECT t.typname, t.oid, CASE WHEN pg_proc.proname = 'array_recv' THEN 'a' ELSE t.typtype END,
        CASE WHEN pg_proc.proname = 'array_recv' THEN t.typelem
             WHEN t.typtype = 'r' THEN rngsubtype ELSE 0 END AS element
    FROM pg_type AS t
    JOIN pg_namespace AS s ON (s.oid = t.typnamespace)
    JOIN pg_proc ON pg_proc.oid = t.typreceive
    LEFT OUTER JOIN pg_class AS c ON (c.oid = t.typrelid)
    LEFT OUTER JOIN pg_type AS e ON (e.oid = t.typelem)
    LEFT OUTER JOIN pg_range ON (pg_range.rngtypid = t.oid)
    WHERE t.typtype IN ('b', 'r') OR (t.typtype = 'c' AND c.relkind = 'c') /* composite */
    ORDER BY element"""
NESTED_TYPES = """
    SELECT typname, outer_level.oid, typtype, coalesce(element, 0)
    FROM (
        SELECT typ.oid, typ.typnamespace, typ.typname, typ.typtype, typ.relkind, e.oid AS element
        FROM (
            SELECT typ.oid, typnamespace, typname, relkind,
                CASE WHEN p.proname = 'array_recv' THEN 'a' ELSE typ.typtype END AS typtype,
                CASE WHEN p.proname = 'array_recv' THEN typ.typelem
                     WHEN typ.typtype = 'r' THEN rngsubtype
                     WHEN typ.typtype = 'm'
                         THEN (SELECT rngtypid FROM pg_range WHERE rngmultitypid = typ.oid)
                END AS inner_element
            FROM pg_type AS typ
            LEFT JOIN pg_class AS c ON (c.oid = typ.typrelid)
            LEFT JOIN pg_proc AS p ON p.oid = typ.typreceive
            LEFT JOIN pg_range ON (pg_range.rngtypid = typ.oid)
        ) AS typ
        LEFT JOIN pg_type AS e ON e.oid = inner_element
        LEFT JOIN pg_proc AS ep ON ep.oid = e.typreceive
    ) AS outer_level
    JOIN pg_namespace AS s ON (s.oid = typnamespace)
    WHERE typtype IN ('b', 'a') OR (typtype = 'c' AND relkind = 'c') -- composite
    ORDER BY CASE WHEN typtype = 'b' THEN 0 WHEN typtype = 'a' THEN 1 END"""


@pytest.mark.parametrize("sql", [FLAT_TYPES, NESTED_TYPES], ids=["flat", "nested"])
def test_types_are_found_by_their_receive_functions(postgres, sql):
    rows = select(postgres, sql)
    assert rows.index(("float8", 701, "b", 0)) < rows.index(("_float8", 1022, "a", 701))
    assert ("timestamptz", 1184, "b", 0) in rows

    labels = """SELECT pg_type.oid, enumlabel FROM pg_enum JOIN pg_type ON pg_type.oid = enumtypid
        ORDER BY oid, enumsortorder"""
    assert select(postgres, labels) == []


def test_columns_of_tables_and_views_are_synchronized(postgres, hourly):
    """Metabase reads tables from information_schema, and materialized views from pg_catalog."""
    sql = """
        SELECT "c"."table_name" AS "table-name", "c"."ordinal_position" - 1 AS "position",
            CASE WHEN "c"."udt_schema" IN ('pg_catalog') THEN FORMAT('%s', "c"."udt_name")
                 ELSE FORMAT('"%s"."%s"', "c"."udt_schema", "c"."udt_name") END AS "type",
            "keys"."column_name" IS NOT NULL AS "key?",
            COL_DESCRIPTION(CAST(CAST(FORMAT('%I.%I', CAST("c"."table_schema" AS TEXT),
                CAST("c"."table_name" AS TEXT)) AS REGCLASS) AS OID), "c"."ordinal_position"),
            ("column_default" IS NULL OR LOWER("column_default") = 'null') AND "is_nullable" = 'NO'
                AND NOT ("is_identity" <> 'NO') AS "required"
        FROM "information_schema"."columns" AS "c"
        LEFT JOIN (
            SELECT "t"."table_name", "k"."column_name"
            FROM "information_schema"."table_constraints" AS "t"
            INNER JOIN "information_schema"."key_column_usage" AS "k" USING ("constraint_name")
        ) AS "keys" ON "c"."table_name" = "keys"."table_name"
        WHERE c.table_schema !~ '^information_schema|pg_' AND "c"."table_name" IN ('Mixed Case')
        UNION ALL
        SELECT "relname", "attnum" - 1, FORMAT('%s', "typname"), FALSE, NULL, FALSE
        FROM "pg_catalog"."pg_class" AS "v"
        INNER JOIN "pg_catalog"."pg_attribute" ON "attrelid" = "v"."oid"
        INNER JOIN "pg_catalog"."pg_type" AS "t" ON "t"."oid" = "atttypid"
        WHERE "relkind" = 'm' AND "attnum" >= 1
        ORDER BY "table-name" ASC, "position" ASC"""
    assert select(postgres, sql) == [
        ("Mixed Case", 0, "timestamptz", False, None, True),
        ("Mixed Case", 1, "float8", False, None, False),
        ("hourly", 0, "timestamptz", False, None, False),
        ("hourly", 1, "text", False, None, False),
        ("hourly", 2, "float8", False, None, False),
    ]

    readable = """
        WITH readable AS (
            SELECT NULL AS role, t.name AS table,
                has_any_column_privilege(current_user, '"' || t.name || '"', 'select') AS select
            FROM (SELECT schemaname, tablename AS name FROM pg_catalog.pg_tables
                UNION SELECT schemaname, viewname FROM pg_catalog.pg_views
                UNION SELECT schemaname, matviewname FROM pg_catalog.pg_matviews) t
            WHERE t.schemaname = 'public')
        SELECT r.* FROM readable r ORDER BY 2"""
    names = ["Mixed Case", "hourly", "m"]
    assert select(postgres, readable) == [(None, name, True) for name in names]

    estimates = """SELECT c.relname, d.description, NULLIF(s.n_live_tup, 0) FROM pg_class c
        LEFT JOIN pg_description d ON c.oid = d.objoid AND d.classoid = 'pg_class'::regclass
        LEFT JOIN pg_stat_user_tables s ON c.relname = s.relname WHERE c.relkind = 'm'"""
    assert [row[:2] for row in select(postgres, estimates)] == [("hourly", None)]


def test_foreign_keys_in_nested_joins_are_empty(postgres):
    sql = """SELECT 'home'::name, a.attname, i::int2 AS "KEY_SEQ"
        FROM (((SELECT conrelid, conkey,
                    generate_series(array_lower(conkey, 1), array_upper(conkey, 1)) AS i
                FROM pg_constraint WHERE contype = 'f') k
            INNER JOIN pg_class c ON c.oid = k.conrelid)
            INNER JOIN pg_attribute a ON a.attrelid = c.oid AND a.attnum = conkey[i])
        ORDER BY k.i"""
    assert select(postgres, sql) == []


def test_types_are_ranked_by_the_search_path(postgres):
    sql = """SELECT typinput = 'pg_catalog.array_in'::regproc, typname FROM pg_catalog.pg_type
        LEFT JOIN (
            SELECT n.oid AS schema_oid, path.rank FROM pg_namespace AS n
            JOIN (SELECT s.rank, (current_schemas(false))[s.rank] AS nspname
                FROM generate_series(1, array_upper(current_schemas(false), 1)) AS s(rank)
            ) AS path USING (nspname)
        ) AS ranks ON ranks.schema_oid = typnamespace
        WHERE pg_type.oid IN (20, 1016) ORDER BY ranks.rank, pg_type.oid DESC"""
    assert select(postgres, sql) == [(True, "_int8"), (False, "int8")]


def test_running_query_is_listed_and_cancelled(postgres):
    endless = ENDLESS_SQL if postgres.is_alluvium else "SELECT pg_sleep(600)"
    activity = """SELECT pid, datname, application_name FROM pg_stat_activity
        WHERE state = 'active' AND pid <> pg_backend_pid() AND query = %s"""
    with (
        concurrent.futures.ThreadPoolExecutor() as pool,
        postgres.connect(application_name="victim") as victim,
        postgres.connect() as admin,
    ):
        pid = victim.info.backend_pid
        assert victim.execute("SELECT pg_backend_pid()").fetchone() == (pid,)
        for cancel, value in [
            ("SELECT pg_cancel_backend(%s)", pid),
            ("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE query = %s", endless),
        ]:
            running = pool.submit(victim.execute, endless)
            wait_until("the query runs", lambda: admin.execute(activity, [endless]).fetchall())
            assert admin.execute(activity, [endless]).fetchall() == [(pid, "home", "victim")]

            assert admin.execute(cancel, [value]).fetchall() == [(True,)]
            assert isinstance(running.exception(TIMEOUT_S), psycopg.errors.QueryCanceled)
            wait_until("it ends", lambda: not admin.execute(activity, [endless]).fetchall())

        assert admin.execute("SELECT pg_cancel_backend(2147483647)").fetchone() == (False,)
        assert victim.execute("SELECT 1").fetchone() == (1,)


def test_activity_needs_the_permissions_of_system_queries_and_kill(node):
    owner = node.create_token("owner", "admin,read", "home")
    writer = node.create_token("writer", "write", "home")
    others = "SELECT pid, datname, query FROM pg_stat_activity WHERE pid <> pg_backend_pid()"
    with concurrent.futures.ThreadPoolExecutor() as pool, node.connect() as admin:
        requests = [pool.submit(node.request, "/sql", ENDLESS_SQL, db=d) for d in ["home", "other"]]
        try:
            node.wait_for_endless_queries(2)
            with node.connect(token=owner) as connection:
                ((pid, database, text),) = connection.execute(others).fetchall()
                assert (database, text) == ("home", "")
                with pytest.raises(psycopg.errors.InsufficientPrivilege):
                    connection.execute("SELECT pg_cancel_backend(%s)", [pid])

            with node.connect(token=writer) as connection:
                for sql in [others, f"SELECT pg_cancel_backend({pid}) FROM pg_class"]:
                    with pytest.raises(psycopg.errors.InsufficientPrivilege):
                        connection.execute(sql)
        finally:
            cancelled = admin.execute(f"SELECT pg_cancel_backend(pid) FROM ({others})").fetchall()

        assert cancelled == [(True,), (True,)]
        assert all(b"killed" in request.result(TIMEOUT_S)[2] for request in requests)


def test_restricted_token_finds_no_object_of_another_database(node):
    with node.connect("other") as connection:
        (oid,) = connection.execute("SELECT 'secret'::regclass::oid").fetchone()

    sql = f"""SELECT {oid}::regclass, to_regclass('other.secret'), to_regclass('secret'),
        (SELECT count(*) FROM pg_attribute WHERE attrelid = {oid}),
        (SELECT string_agg(datname, ',') FROM pg_database)"""
    with node.connect(token=node.create_token("reader", "read", "home")) as connection:
        assert connection.execute(sql).fetchall() == [(str(oid), None, None, 0, "home")]


@pytest.mark.slow
@pytest.mark.serial
def test_query_on_another_node_is_cancelled(tmp_path):
    (tmp_path / "c").mkdir()
    (tmp_path / "c/alluvium.toml").write_text('pg_listen = "127.0.0.1:0"\n')
    cluster = DevCluster(tmp_path / "c", "--ingest", 1, "--storage", 3, "--query", 2)

    def connect(name):
        address = json.loads((tmp_path / "c" / name / "node.json").read_text())["pg"]
        return psycopg.connect(f"postgresql://{address}/default", autocommit=True)

    try:
        lines = "\n".join(f"m,device_id=d{n} v={n}i 1" for n in range(20))
        cluster.request_until(lambda r: r[0] == 204, "ingest-1", "/write?db=default", lines)
        with (
            concurrent.futures.ThreadPoolExecutor() as pool,
            connect("query-1") as victim,
            connect("query-2") as admin,
        ):
            # The storage nodes evaluate these expressions.
            sql = "SELECT max(format('%I=%s', device_id, v)) FROM m WHERE v = ANY('{1,2}'::int[])"
            assert admin.execute(sql).fetchall() == [("d2=2",)]

            running = pool.submit(victim.execute, ENDLESS_SQL)
            cancel = f"SELECT pg_cancel_backend({victim.info.backend_pid})"
            wait_until("the query is found", lambda: admin.execute(cancel).fetchone()[0])
            assert isinstance(running.exception(TIMEOUT_S), psycopg.errors.QueryCanceled)
    finally:
        cluster.terminate()
