//! Statements that must be rejected without crashing the process or touching the server's files.

use std::time::{Duration, Instant};

use query::{AccessMode, Error, RunOptions};
use test_support::TestNode;

async fn expect_error(node: &TestNode, sql: &str) -> Error {
    match node.try_query(sql, RunOptions::unrestricted()).await {
        Ok(result) => panic!(
            "{}: expected an error, got {result}",
            &sql[..sql.len().min(100)]
        ),
        Err(e) => e,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn statements_cannot_write_or_access_server_files() {
    let node = TestNode::start().await;
    node.write("phone,device_id=p1 v=1 1000").await;

    let canary = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(canary.path(), "a,b\n1,2\n").unwrap();
    let path = canary.path().to_str().unwrap();

    for sql in [
        format!("COPY phone TO '{path}'"),
        format!("COPY (SELECT 1) TO '{path}.csv' STORED AS CSV"),
        format!("EXPLAIN ANALYZE COPY phone TO '{path}'"),
        format!("EXPLAIN COPY phone TO '{path}'"),
        format!("CREATE EXTERNAL TABLE t STORED AS CSV LOCATION '{path}'"),
        format!("SELECT * FROM '{path}'"),
        format!("SELECT * FROM \"{path}\""),
        format!("SELECT * FROM 'file://{path}'"),
        format!("SELECT * FROM read_csv('{path}')"),
        format!("SELECT * FROM read_parquet('{path}')"),
        "SELECT * FROM '/etc/passwd'".to_owned(),
        format!("INSERT INTO phone COPY phone TO '{path}'"),
        format!("INSERT INTO phone SELECT * FROM '{path}'"),
        "INSERT INTO phone SELECT * INTO t FROM phone".to_owned(),
        "INSERT INTO phone SELECT * FROM phone; DROP TABLE phone".to_owned(),
        "EXPLAIN INSERT INTO phone SELECT * FROM phone".to_owned(),
        "EXPLAIN ANALYZE INSERT INTO phone SELECT * FROM phone".to_owned(),
        "EXPLAIN ANALYZE UPDATE phone SET v = 2".to_owned(),
        "WITH x AS (SELECT 1) UPDATE phone SET v = 2".to_owned(),
        "UPDATE phone SET v = 2 WHERE true; DROP TABLE phone".to_owned(),
        "EXPLAIN ANALYZE DELETE FROM phone".to_owned(),
        "CREATE TABLE t AS SELECT 1".to_owned(),
        "CREATE TABLE t (a INT)".to_owned(),
        format!("CREATE VIEW v AS SELECT * FROM '{path}'"),
        "CREATE VIEW v AS SELECT * INTO t FROM phone".to_owned(),
        "CREATE VIEW v AS SELECT 1; DROP TABLE phone".to_owned(),
        "CREATE SCHEMA s".to_owned(),
        "CREATE FUNCTION f(x INT) RETURNS INT RETURN x".to_owned(),
        "DROP VIEW phone".to_owned(),
        "DROP SCHEMA default".to_owned(),
        "SET datafusion.execution.batch_size = 1".to_owned(),
        "SET datafusion.runtime.memory_limit = '100G'".to_owned(),
        "RESET datafusion.execution.batch_size".to_owned(),
        "PREPARE p AS SELECT 1".to_owned(),
        format!("PREPARE p AS COPY phone TO '{path}'"),
        "EXECUTE p".to_owned(),
        "BEGIN".to_owned(),
        "SELECT 1; DROP TABLE phone".to_owned(),
        "SELECT 1; SELECT 2".to_owned(),
        "FLUSH; SELECT 1".to_owned(),
        "(INSERT INTO phone VALUES (now(), 'x', 1))".to_owned(),
        "WITH x AS (SELECT 1) INSERT INTO phone SELECT * FROM x".to_owned(),
        "TRUNCATE TABLE phone".to_owned(),
        "SELECT 1 INTO t".to_owned(),
        String::new(),
        "-- nothing".to_owned(),
        "nonsense".to_owned(),
    ] {
        let e = expect_error(&node, &sql).await;
        assert_eq!(e.kind(), model::ErrorKind::InvalidRequest, "{sql}: {e}");
    }

    assert_eq!(
        std::fs::read_to_string(canary.path()).unwrap(),
        "a,b\n1,2\n"
    );
    assert_eq!(node.query("SELECT v FROM phone").await, "v\n1.0\n");
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn deep_and_huge_statements_are_rejected_without_a_crash() {
    let node = TestNode::start_with(|o| o.max_sql_bytes = 2 << 20).await;

    let doubled = (1..40)
        .map(|i| format!("c{i} AS (SELECT a.x FROM c{0} a, c{0} b)", i - 1))
        .collect::<Vec<_>>()
        .join(", ");

    // The column type grows with each CTE.
    let nested = |value: &str| {
        let ctes: Vec<String> = (1..40)
            .map(|i| format!("c{i} AS (SELECT {value} AS x FROM c{})", i - 1))
            .collect();
        format!(
            "WITH c0 AS (SELECT 1 AS x), {} SELECT x IS NULL FROM c39",
            ctes.join(", ")
        )
    };

    for sql in [
        nested("struct(x, x)"),
        nested("(x, x)"),
        nested("{'a': x, 'b': x}"),
        nested("MAP {x: x}"),
        nested(&format!("{}x{}", "[".repeat(40), "]".repeat(40))),
        format!("SELECT 1{}", "+1".repeat(2_000)),
        format!("SELECT 1{}", "+1".repeat(100_000)),
        format!("SELECT 1 WHERE 1=1{}", " OR 1=2".repeat(5_000)),
        format!("SELECT 1{}", " UNION ALL SELECT 1".repeat(20_000)),
        format!("SELECT {}1{}", "(".repeat(10_000), ")".repeat(10_000)),
        format!("SELECT {}1{}", "(".repeat(90), ")".repeat(90)),
        format!("SELECT {}1", "-".repeat(90)),
        format!("SELECT {}true", "NOT ".repeat(500)),
        format!("SELECT {}true{}", "(NOT ".repeat(60), ")".repeat(60)),
        format!("SELECT {}1{}", "CAST(".repeat(60), " AS INT)".repeat(60)),
        format!("SELECT {}1 1{}", "CAST(".repeat(40), " AS INT)".repeat(40)),
        format!("SELECT {}1{}", "abs(".repeat(90), ")".repeat(90)),
        format!("{}SELECT 1{}", "SELECT * FROM (".repeat(90), ")".repeat(90)),
        format!("SELECT 1{}", "::int".repeat(5_000)),
        format!(
            "SELECT {}1{}",
            "CASE WHEN true THEN ".repeat(500),
            " END".repeat(500)
        ),
        format!("WITH c0 AS (SELECT 1 AS x), {doubled} SELECT count(*) FROM c39"),
        format!("SELECT v{} FROM phone", "['a']".repeat(300_000)),
        format!("SELECT (v){} FROM phone", ".a".repeat(300_000)),
        format!("SELECT 1{}", " IN (1)".repeat(100_000)),
        format!("SELECT true{}", " XOR true".repeat(100_000)),
        format!("SELECT {}'1'", "INTERVAL ".repeat(100_000)),
        format!("{}SELECT 1", "EXPLAIN ".repeat(100_000)),
        format!(
            "SELECT 1 FROM {}",
            (0..10_000)
                .map(|i| format!("phone a{i}"))
                .collect::<Vec<_>>()
                .join(", ")
        ),
        format!("SELECT '{}'", "x".repeat(3 << 20)),
        format!(
            "SELECT {}",
            (0..38).fold("1".to_owned(), |inner, _| format!(
                "({inner}{})",
                "+1".repeat(990)
            ))
        ),
        format!(
            "SELECT arrow_cast(NULL, '{}Int64{}') IS NULL",
            "List(".repeat(100_000),
            ")".repeat(100_000)
        ),
        format!(
            "SELECT arrow_cast(NULL, '{}Int64{}') IS NULL",
            "Struct(\")\": ".repeat(100_000),
            ")".repeat(100_000)
        ),
        "SELECT arrow_cast(NULL, 'FixedSizeList(2147483647 x Int64)') IS NULL".to_owned(),
        "SELECT arrow_try_cast(NULL, 'FixedSizeBinary(2147483647)') IS NULL".to_owned(),
        "SELECT arrow_cast([NULL], 'ListView(FixedSizeList(2000000000, FixedSizeList(100000, \
         Int64)))')"
            .to_owned(),
        "SELECT arrow_cast(NULL, 'Dictionary(Utf8, Utf8)')".to_owned(),
        "SELECT arrow_cast(NULL, 'Union(Sparse)')".to_owned(),
        "SELECT arrow_cast(x'', 'FixedSizeBinary(0)')".to_owned(),
        "SELECT NULL::bigint[2000000000][100000]".to_owned(),
        "SELECT 0::decimal(5, -2)".to_owned(),
        format!("SELECT NULL::int{}", "[]".repeat(900)),
        "SELECT array_sum([[1]])".to_owned(),
        format!("SELECT 1::{}", "struct<a,".repeat(90_000)),
        format!(
            "SELECT value > 1{} FROM generate_series(1, 2)",
            " BETWEEN false AND true".repeat(30)
        ),
        format!(
            "SELECT value IN ({}1) FROM generate_series(1, 2)",
            "abs(value),".repeat(50_000)
        ),
        chained_ctes(|this, before| format!("c{this} (SELECT a.x FROM c{before} a, c{before} b)")),
        chained_ctes(|this, before| {
            format!("'c{this}' AS (SELECT a.x FROM 'c{before}' a, 'c{before}' b)")
        }),
        chained_ctes(|this, before| {
            format!("c{this} AS (SELECT a.x FROM C{before} a, C{before} b)")
        }),
        "SELECT alluvium.length(1)".to_owned(),
        "SELECT \"ALLUVIUM.length\"(1)".to_owned(),
        "SELECT \"alluvium.length\"(1)".to_owned(),
        format!(
            "SELECT 1 GROUP BY CUBE({})",
            (0..20)
                .map(|i| i.to_string())
                .collect::<Vec<_>>()
                .join(", ")
        ),
    ] {
        let started = Instant::now();
        let e = expect_error(&node, &sql).await;
        assert_eq!(
            e.kind(),
            model::ErrorKind::InvalidRequest,
            "{}: {e}",
            &sql[..sql.len().min(60)]
        );
        assert!(
            started.elapsed() < Duration::from_secs(60),
            "{}: {:?}",
            &sql[..sql.len().min(60)],
            started.elapsed()
        );
    }

    // The same limit applies to a type passed as a parameter.
    let nested = query::Parameter::Text(format!(
        "{}Int64{}",
        "List(".repeat(100_000),
        ")".repeat(100_000)
    ));
    let options = RunOptions {
        parameters: [("t".to_owned(), nested)].into(),
        ..RunOptions::unrestricted()
    };
    assert_eq!(
        node.try_query("SELECT arrow_cast(NULL, $t) IS NULL", options)
            .await
            .unwrap_err()
            .kind(),
        model::ErrorKind::InvalidRequest
    );

    assert_eq!(
        node.query("SELECT arrow_cast('7', 'Int8') + arrow_try_cast('x', 'Int8') IS NULL AS n")
            .await,
        "n\ntrue\n"
    );

    // Long but flat statements are accepted.
    let ids = (0..10_000)
        .map(|i| format!("'p{i}'"))
        .collect::<Vec<_>>()
        .join(",");
    node.write("phone,device_id=p77 v=1 1000").await;
    assert_eq!(
        node.query(&format!(
            "SELECT count(*) AS n FROM phone WHERE device_id IN ({ids})"
        ))
        .await,
        "n\n1\n"
    );

    let or = (0..100)
        .map(|i| format!("device_id = 'p{i}'"))
        .collect::<Vec<_>>()
        .join(" OR ");
    assert_eq!(
        node.query(&format!("SELECT count(*) AS n FROM phone WHERE {or}"))
            .await,
        "n\n1\n"
    );

    let tables = (0..20)
        .map(|i| format!("phone a{i}"))
        .collect::<Vec<_>>()
        .join(", ");
    assert_eq!(
        node.query(&format!("SELECT count(*) AS n FROM {tables}"))
            .await,
        "n\n1\n"
    );

    assert_eq!(
        node.query(&format!("SELECT 1{} AS n", "+1".repeat(200)))
            .await,
        "n\n201\n"
    );
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn error_reports_line_and_column() {
    let node = TestNode::start().await;
    node.write("phone,device_id=p1 v=1 1000").await;
    for (sql, line, column) in [
        ("SELECT\n  FROM WHERE", 2, 8),
        ("SELECT *\nFROM phone\nWHERE missing = 1", 3, 7),
        ("SELECT 'abc", 1, 8),
        ("SELECT *\nFROM nothing", 2, 6),
        ("SELECT * FROM phone WHERE", 1, 26),
        ("SELECT *\nFROM phone WHERE v >\n", 2, 21),
    ] {
        let e = expect_error(&node, sql).await;
        let position = e.position().unwrap_or_else(|| panic!("{sql}: {e}"));
        assert_eq!(
            (position.line, position.column),
            (line, column),
            "{sql}: {e}"
        );
    }
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn read_only_mode_rejects_commands() {
    let node = TestNode::start().await;
    node.write("phone,device_id=p1 v=1 1000").await;

    for sql in [
        "FLUSH",
        "COMPACT",
        "DROP TABLE phone",
        "DROP DATABASE default",
        "CREATE DATABASE x",
        "CREATE TABLE t (time TIMESTAMP, v DOUBLE)",
        "CREATE TABLE t AS SELECT * FROM phone",
        "INSERT INTO phone VALUES (now(), 'x', 1)",
        "ALTER DATABASE default SET retention='1d'",
        "KILL QUERY 1",
    ] {
        let options = RunOptions {
            access_mode: AccessMode::ReadOnly,
            ..RunOptions::unrestricted()
        };
        assert!(
            matches!(
                node.try_query(sql, options).await,
                Err(Error::ReadOnly { .. })
            ),
            "{sql}"
        );
    }

    assert_eq!(node.query("SHOW DATABASES").await, "database\ndefault\n");
    assert_eq!(
        node.query("SELECT count(*) AS n FROM phone").await,
        "n\n1\n"
    );
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn time_series_function_names_are_not_reserved() {
    let node = TestNode::start().await;
    node.write("phone,device_id=p1 v=1 1000").await;
    assert_eq!(
        node.query("WITH rate AS (SELECT v AS first FROM phone) SELECT first AS last FROM rate")
            .await,
        "last\n1.0\n"
    );
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cast_error_that_quotes_a_disk_full_message_is_a_client_error() {
    let node = TestNode::start().await;
    let error = expect_error(
        &node,
        "SELECT CAST(said AS BIGINT) FROM (VALUES ('No space left on device (os error 28)')) \
         log(said)",
    )
    .await;
    assert!(matches!(error, Error::Sql { .. }), "{error}");
    node.cluster.shutdown().await;
}

/// Builds a `WITH` clause of forty CTEs. `query` receives the number of each CTE and of its
/// predecessor.
fn chained_ctes(query: fn(usize, usize) -> String) -> String {
    format!(
        "WITH c0 AS (SELECT 1 AS x), {} SELECT * FROM c40",
        (1..=40)
            .map(|n| query(n, n - 1))
            .collect::<Vec<_>>()
            .join(", ")
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn total_size_of_scalar_subquery_values_is_limited() {
    let node = TestNode::start().await;
    let uses: Vec<String> = (0..400)
        .map(|n| {
            format!("(SELECT repeat('x', value * 10000000) FROM generate_series(1, 1)) AS a{n}")
        })
        .collect();
    let rejection = expect_error(&node, &format!("SELECT {}", uses.join(", "))).await;
    assert!(
        rejection
            .to_string()
            .contains("scalar subquery results take more than"),
        "{rejection}"
    );
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn excessive_expression_expansion_is_rejected() {
    let node = TestNode::start().await;
    node.write("t,device_id=a v=1 1").await;

    let doubled = |times: usize, end: &str| {
        let queries: String = (0..times)
            .map(|i| format!(", c{} AS (SELECT x + x AS x FROM c{i})", i + 1))
            .collect();
        format!("WITH c0 AS (SELECT v AS x FROM t){queries} SELECT x FROM c{times} {end}")
    };
    let long = format!("device_id || '{}'", "a".repeat(200_000));
    let many = |item: &str| {
        (0..1_000)
            .map(|i| item.replace('#', &i.to_string()))
            .collect::<Vec<_>>()
            .join(", ")
    };

    for sql in [
        doubled(20, "WHERE x > 0"),
        doubled(20, "ORDER BY x"),
        format!("SELECT ({})", doubled(20, "WHERE x > 0")),
        format!("SELECT {long} FROM t GROUP BY {}", many("1")),
        format!(
            "SELECT 1 FROM (SELECT device_id FROM t UNION ALL SELECT {long} FROM t) WHERE 'a' IN \
             ({})",
            many("device_id")
        ),
        format!(
            "SELECT sum(v) OVER w AS x FROM t WINDOW w AS (PARTITION BY {long}) QUALIFY 1 IN ({})",
            many("x")
        ),
        format!(
            "SELECT DISTINCT ON (v) {} FROM t ORDER BY v, {long}",
            many("v + #")
        ),
        format!(
            "SELECT {}{long}{} FROM t",
            "coalesce(".repeat(10),
            ", 'b')".repeat(10)
        ),
    ] {
        let e = expect_error(&node, &sql).await;
        assert!(matches!(e, Error::TooLarge { .. }), "{}: {e}", &sql[..60]);
    }

    assert_eq!(
        node.query(&doubled(8, "WHERE x > 0 ORDER BY x")).await,
        "x\n256.0\n"
    );
    assert_eq!(node.query(&doubled(20, "")).await, "x\n1048576.0\n");
    node.cluster.shutdown().await;
}
