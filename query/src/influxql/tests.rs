//! Tests for InfluxQL parsing and `SHOW` execution.

use std::sync::Arc;

use cluster::Access;
use model::schema::NewColumn;
use model::{Catalog, ColumnType, DatabaseId, DatabaseSchema, TableId, TableSchema};
use serde_json::{Value, json};

use super::matcher::{NameMatcher, Pattern, TagCondition, WhereClause};
use super::parser::{
    MAX_PATTERNS, MAX_STATEMENTS, ShowKind, ShowStatement, Statement, UNSUPPORTED_STATEMENT,
};
use super::show::{MAX_RESULT_ROWS, RowSource, ShowExecutor};

fn parse(q: &str) -> Statement {
    let mut statements = Statement::parse_all(q).unwrap_or_else(|e| panic!("{q}: {e}"));
    assert_eq!(statements.len(), 1, "{q}");
    statements.remove(0)
}

fn create(name: &str, retention_ns: Option<i64>) -> Statement {
    Statement::CreateDatabase {
        name: name.into(),
        retention_ns,
        policy: None,
    }
}

fn names(names: &[&str]) -> NameMatcher {
    NameMatcher::listed(names.iter().map(|name| (*name).to_owned()))
}

fn matching(pattern: &str) -> NameMatcher {
    NameMatcher::matching(Pattern::new(pattern).unwrap())
}

fn show_all(kind: ShowKind) -> ShowStatement {
    ShowStatement {
        kind,
        tables: NameMatcher::all(),
        conditions: WhereClause::default(),
        limit: usize::MAX,
        offset: 0,
    }
}

fn show_statement(kind: ShowKind, database: Option<&str>, tables: &[&str]) -> Statement {
    let tables = if tables.is_empty() {
        NameMatcher::all()
    } else {
        names(tables)
    };
    Statement::Show {
        database: database.map(str::to_owned),
        show: ShowStatement {
            tables,
            ..show_all(kind)
        },
    }
}

fn parse_show(q: &str) -> ShowStatement {
    let Statement::Show {
        show: statement, ..
    } = parse(q)
    else {
        panic!("{q} is not a SHOW statement")
    };
    statement
}

#[test]
fn common_client_statements_are_parsed() {
    assert_eq!(parse("CREATE DATABASE \"db1\""), create("db1", None));
    assert_eq!(parse("create database telegraf;"), create("telegraf", None));
    assert_eq!(
        parse(r#"CREATE DATABASE "a \"b\"""#),
        create("a \"b\"", None)
    );
    let (name, retention_ns, policy) = (
        "d".to_owned(),
        Some(90 * 86_400_000_000_000),
        Some("x".to_owned()),
    );
    let created = Statement::CreateDatabase {
        name,
        retention_ns,
        policy,
    };
    assert_eq!(
        parse("CREATE DATABASE d WITH DURATION 90d REPLICATION 1 NAME x"),
        created
    );
    assert_eq!(
        parse("CREATE DATABASE d WITH DURATION 1h30m"),
        create("d", Some(5_400_000_000_000))
    );
    assert_eq!(
        parse("CREATE DATABASE d WITH DURATION INF SHARD DURATION 1d"),
        create("d", None)
    );
    assert_eq!(parse("SHOW DATABASES"), Statement::ShowDatabases);
    assert_eq!(
        parse("SHOW measurements"),
        show_statement(ShowKind::Measurements, None, &[])
    );
    assert_eq!(
        parse("SHOW MEASUREMENTS ON x WITH MEASUREMENT = \"cpu\""),
        show_statement(ShowKind::Measurements, Some("x"), &["cpu"])
    );
    assert_eq!(
        parse("SHOW TAG KEYS FROM \"cpu\", mem"),
        show_statement(ShowKind::TagKeys, None, &["cpu", "mem"])
    );
    assert_eq!(
        parse("SHOW FIELD KEYS ON \"d\" FROM \"d\".\"autogen\".\"cpu\""),
        show_statement(ShowKind::FieldKeys, Some("d"), &["cpu"])
    );
    assert_eq!(
        parse("SHOW FIELD KEYS ON \"d\" FROM \"d\"..\"cpu\""),
        show_statement(ShowKind::FieldKeys, Some("d"), &["cpu"])
    );
    assert_eq!(
        parse("SHOW RETENTION POLICIES ON \"d\""),
        show_statement(ShowKind::RetentionPolicies, Some("d"), &[])
    );
    let values = |tags: &[&str]| ShowKind::TagValues(names(tags));
    assert_eq!(
        parse("SHOW TAG VALUES FROM cpu WITH KEY = \"host\""),
        show_statement(values(&["host"]), None, &["cpu"])
    );
    assert_eq!(
        parse("SHOW TAG VALUES WITH KEY IN (\"a\", b)"),
        show_statement(values(&["a", "b"]), None, &[])
    );
    assert_eq!(
        parse_show("SHOW MEASUREMENTS LIMIT 100 OFFSET 5"),
        ShowStatement {
            limit: 100,
            offset: 5,
            ..show_all(ShowKind::Measurements)
        }
    );
    assert_eq!(
        Statement::parse_all("SHOW DATABASES; CREATE DATABASE x")
            .unwrap()
            .len(),
        2
    );
}

/// These are the forms that Grafana sends.
#[test]
fn comparisons_accept_literals_and_patterns() {
    let like_m = ShowStatement {
        tables: matching("(?i)m"),
        limit: 100,
        ..show_all(ShowKind::Measurements)
    };
    assert_eq!(
        parse_show("SHOW MEASUREMENTS WITH MEASUREMENT =~ /(?i)m/ LIMIT 100"),
        like_m
    );
    assert_eq!(
        parse_show("SHOW TAG VALUES WITH KEY =~ /.*/"),
        show_all(ShowKind::TagValues(matching(".*")))
    );
    let others = NameMatcher {
        negated: true,
        ..names(&["host"])
    };
    assert_eq!(
        parse_show("SHOW TAG VALUES WITH KEY != host"),
        show_all(ShowKind::TagValues(others.clone()))
    );
    assert_eq!(
        parse_show("SHOW TAG VALUES WITH KEY <> host"),
        show_all(ShowKind::TagValues(others))
    );
    let tables = NameMatcher {
        listed: names(&["cpu"]).listed,
        ..matching(r"^a/b\.c\\$")
    };
    let query = r#"SHOW FIELD KEYS FROM "autogen"./^a\/b\.c\\$/, cpu"#;
    assert_eq!(
        parse_show(query),
        ShowStatement {
            tables,
            ..show_all(ShowKind::FieldKeys)
        }
    );

    let condition = |tag: &str, values: NameMatcher| TagCondition {
        tag: tag.to_owned(),
        values,
    };
    let conditions = |q: &str| parse_show(q).conditions.0;
    let q = r#"SHOW TAG VALUES FROM "m" WITH KEY = "a" WHERE "c" = 'd'"#;
    assert_eq!(conditions(q), [[condition("c", names(&["d"]))]]);
    let q = r#"SHOW TAG KEYS WHERE "c"::tag = 'd' AND e !~ /^f$/ OR g != 'h' LIMIT 5"#;
    let not_f = NameMatcher {
        negated: true,
        ..matching("^f$")
    };
    let not_h = NameMatcher {
        negated: true,
        ..names(&["h"])
    };
    assert_eq!(
        conditions(q),
        [
            vec![condition("c", names(&["d"])), condition("e", not_f)],
            vec![condition("g", not_h)]
        ]
    );
}

#[test]
fn invalid_or_too_many_patterns_are_rejected() {
    let error = Statement::parse_all("SHOW TAG VALUES WITH KEY =~ /a[/").unwrap_err();
    assert_eq!(
        error,
        "error parsing query: invalid regular expression: unclosed character class"
    );
    let many = |count| format!("SHOW TAG KEYS FROM {}", vec!["/a/"; count].join(","));
    assert!(Statement::parse_all(&many(MAX_PATTERNS)).is_ok());
    for too_many in [
        many(MAX_PATTERNS + 1),
        vec![many(1); MAX_PATTERNS + 1].join(";"),
    ] {
        let error = Statement::parse_all(&too_many).unwrap_err();
        assert!(
            error.contains("more than 20 regular expressions (limit max_regexes, fixed)"),
            "{error}"
        );
    }
}

#[test]
fn unsupported_statements_suggest_sql() {
    for q in [
        "SELECT * FROM cpu",
        "DROP DATABASE x",
        "SHOW",
        "SHOW SERIES",
        "SHOW TAG VALUES FROM cpu",
        "SHOW DATABASES please",
        "CREATE DATABASE",
        "CREATE DATABASE x WITH",
        "SHOW TAG VALUES WITH KEY =~ 'h.*'",
        "SHOW TAG VALUES WITH KEY = host WHERE time > now() - 1h",
        "SHOW TAG VALUES WITH KEY = host WHERE time = 'now'",
        "SHOW TAG VALUES WITH KEY = host WHERE (a = 'b')",
        "SHOW FIELD KEYS WHERE a = 'b'",
        "SELECT a / b[1 FROM cpu",
    ] {
        assert_eq!(
            Statement::parse_all(q),
            Err(format!("error parsing query: {UNSUPPORTED_STATEMENT}")),
            "{q}"
        );
    }
    assert_eq!(
        Statement::parse_all("CREATE DATABASE \"x"),
        Err("error parsing query: missing closing \"".to_owned())
    );
    assert_eq!(Statement::parse_all(" ; "), Ok(Vec::new()));
}

fn catalog() -> Catalog {
    let mut cpu = TableSchema::new(TableId(1), DatabaseId(1), "cpu".into());
    let columns = [
        ("host", None),
        ("usage", Some(ColumnType::F64)),
        ("region", None),
        ("n", Some(ColumnType::I64)),
    ];
    for (name, field) in columns {
        cpu.add(
            &NewColumn {
                name: name.into(),
                field,
            },
            "device_id",
            10,
        )
        .unwrap();
    }
    let empty = TableSchema::new(TableId(2), DatabaseId(1), "bare".into());
    let tables = [cpu, empty]
        .into_iter()
        .map(|t| (t.name.clone(), Arc::new(t)))
        .collect();
    let schema = DatabaseSchema {
        id: DatabaseId(1),
        name: "d".into(),
        routing_tag: "device_id".into(),
        retention_ns: Some(90_000_000_000_000),
        tables,
    };
    Catalog {
        version: 1,
        databases: [(schema.name.clone(), Arc::new(schema))].into(),
        next_table: 100,
        ..Catalog::default()
    }
}

/// Computes the result of a query from its database and text.
struct StubRows(fn(&str, &str) -> Vec<String>);

impl RowSource for StubRows {
    async fn first_column(
        &self,
        _: Access,
        database: &str,
        sql: &str,
    ) -> Result<Vec<String>, String> {
        Ok((self.0)(database, sql))
    }
}

static NO_ROWS: StubRows = StubRows(|_, sql| panic!("unexpected query: {sql}"));

async fn execute(q: &str) -> Value {
    let source = StubRows(|database, sql| {
        // Only `cpu` has rows with region `eu`, and those rows have no `host` tag.
        let is_found = !sql.contains("= 'eu'")
            || (sql.contains("\"cpu\"") && !sql.contains("\"host\" IS NOT NULL"));
        let tag = sql
            .strip_prefix("SELECT DISTINCT ")
            .and_then(|rest| rest.split(' ').next())
            .unwrap_or_default();
        if is_found {
            vec![format!("{database}.{tag}"), "z".to_owned()]
        } else {
            Vec::new()
        }
    });
    Value::Array(
        ShowExecutor::new(&source, Access::Everything)
            .show(&catalog(), "d", &parse_show(q))
            .await
            .unwrap(),
    )
}

#[tokio::test]
async fn results_match_influxdb_1_format() {
    let measurements =
        json!([{"name": "measurements", "columns": ["name"], "values": [["bare"], ["cpu"]]}]);
    assert_eq!(execute("SHOW MEASUREMENTS").await, measurements);
    let second = json!([{"name": "measurements", "columns": ["name"], "values": [["cpu"]]}]);
    assert_eq!(execute("SHOW MEASUREMENTS LIMIT 1 OFFSET 1").await, second);
    let keys = json!([{"name": "cpu", "columns": ["tagKey"], "values": [["host"], ["region"]]}]);
    assert_eq!(execute("SHOW TAG KEYS").await, keys);
    let fields = json!([{"name": "cpu", "columns": ["fieldKey", "fieldType"], "values": [["usage", "float"], ["n", "integer"]]}]);
    assert_eq!(execute("SHOW FIELD KEYS FROM cpu").await, fields);
    let values = json!([{"name": "cpu", "columns": ["key", "value"], "values": [["host", "d.\"host\""], ["host", "z"]]}]);
    assert_eq!(
        execute("SHOW TAG VALUES WITH KEY IN (host, usage, nothing)").await,
        values
    );
    assert_eq!(
        execute("SHOW TAG VALUES FROM /^c/ WITH KEY =~ /^h/").await,
        values
    );
    let in_europe = json!([{"name": "cpu", "columns": ["key", "value"], "values": [["region", "d.\"region\""], ["region", "z"]]}]);
    assert_eq!(
        execute("SHOW TAG VALUES WITH KEY =~ /.*/ WHERE region = 'eu'").await,
        in_europe
    );
    assert_eq!(
        execute("SHOW TAG KEYS WHERE region = 'eu'").await,
        json!([{"name": "cpu", "columns": ["tagKey"], "values": [["region"]]}])
    );
    assert_eq!(
        execute("SHOW MEASUREMENTS WHERE region = 'eu'").await,
        second
    );
    assert_eq!(
        execute("SHOW MEASUREMENTS WITH MEASUREMENT =~ /(?i)C/ LIMIT 100").await,
        second
    );
    let policies = json!([{
        "columns": ["name", "duration", "shardGroupDuration", "replicaN", "default"],
        "values": [["autogen", "25h0m0s", "168h0m0s", 1, true]],
    }]);
    assert_eq!(execute("SHOW RETENTION POLICIES").await, policies);
    assert_eq!(execute("SHOW TAG KEYS FROM nothing").await, json!([]));
    let databases = json!([{"name": "databases", "columns": ["name"], "values": [["d"]]}]);
    assert_eq!(
        ShowExecutor::new(&NO_ROWS, Access::Everything)
            .databases(&catalog())
            .map(Value::Array),
        Ok(databases)
    );
}

#[tokio::test]
async fn retention_policies_map_to_databases() {
    let mut catalog = catalog();
    let d = catalog.databases["d"].clone();
    for name in ["d/autogen", "d/weeks", "d2", "d2/weeks"] {
        let other = DatabaseSchema {
            name: name.into(),
            retention_ns: None,
            ..(*d).clone()
        };
        catalog.databases.insert(name.into(), Arc::new(other));
    }
    let (mut executor, statement) = (
        ShowExecutor::new(&NO_ROWS, Access::Everything),
        show_all(ShowKind::RetentionPolicies),
    );
    let policies = json!([
        ["autogen", "25h0m0s", "168h0m0s", 1, true],
        ["weeks", "0s", "168h0m0s", 1, false]
    ]);
    assert_eq!(
        executor.show(&catalog, "d", &statement).await.unwrap()[0]["values"],
        policies
    );
    // Simulate a database that was only ever written with an explicit policy.
    catalog.databases.remove("d");
    assert_eq!(
        executor.show(&catalog, "d", &statement).await.unwrap()[0]["values"],
        json!([["weeks", "0s", "168h0m0s", 1, false]])
    );
    assert_eq!(
        executor.show(&catalog, "d3", &statement).await,
        Err("database not found: d3".to_owned())
    );
}

/// Returns the `LIMIT` of a generated query.
fn limit_of(sql: &str) -> usize {
    sql.rsplit(' ')
        .next()
        .and_then(|limit| limit.parse().ok())
        .expect("the query ends with LIMIT")
}

#[tokio::test]
async fn tag_value_queries_respect_limit_and_row_budget() {
    // Returns as many values as the query requests.
    let endless = StubRows(|_, sql| (0..limit_of(sql)).map(|n| n.to_string()).collect());
    let values = async |tags: &[&str], limit, offset| {
        let statement = ShowStatement {
            limit,
            offset,
            ..show_all(ShowKind::TagValues(names(tags)))
        };
        let result = ShowExecutor::new(&endless, Access::Everything)
            .show(&catalog(), "d", &statement)
            .await?;
        Ok::<_, String>(result[0]["values"].clone())
    };
    assert_eq!(
        values(&["host"], 2, 1).await,
        Ok(json!([["host", "1"], ["host", "2"]]))
    );
    assert_eq!(
        values(&["host", "region"], 2, 1).await,
        Ok(json!([["host", "1"], ["host", "2"]]))
    );
    assert_eq!(
        values(&["host"], MAX_RESULT_ROWS, 0)
            .await
            .unwrap()
            .as_array()
            .unwrap()
            .len(),
        MAX_RESULT_ROWS
    );
    for (limit, offset) in [
        (usize::MAX, 0),
        (usize::MAX, usize::MAX),
        (1, MAX_RESULT_ROWS),
    ] {
        let error = values(&["host"], limit, offset).await.unwrap_err();
        assert!(
            error.contains("max_result_rows")
                && error.contains("SELECT DISTINCT \"host\" FROM \"cpu\""),
            "{error}"
        );
    }
}

#[tokio::test]
async fn row_budget_is_shared_by_all_statements() {
    let source = StubRows(|_, sql| vec!["x".to_owned(); limit_of(sql).min(MAX_RESULT_ROWS - 5)]);
    let (catalog, mut executor) = (catalog(), ShowExecutor::new(&source, Access::Everything));
    let mut show = async |kind| executor.show(&catalog, "d", &show_all(kind)).await;
    // A tag that is listed twice is queried only once.
    assert!(
        show(parse_show("SHOW TAG VALUES WITH KEY IN (host, host, \"host\")").kind)
            .await
            .is_ok()
    );
    assert!(show(ShowKind::FieldKeys).await.is_ok() && show(ShowKind::TagKeys).await.is_ok());
    let error = show(ShowKind::FieldKeys).await.unwrap_err();
    assert!(
        error.contains("more than 100000 rows (limit max_result_rows, fixed)"),
        "{error}"
    );
}

#[test]
fn request_is_limited_to_100_statements() {
    assert_eq!(
        Statement::parse_all(&"SHOW FIELD KEYS;".repeat(MAX_STATEMENTS))
            .map(|statements| statements.len()),
        Ok(MAX_STATEMENTS)
    );
    let error = Statement::parse_all(&"SHOW FIELD KEYS;".repeat(MAX_STATEMENTS + 1)).unwrap_err();
    assert!(
        error.contains("more than 100 statements (limit max_statements, fixed)"),
        "{error}"
    );
}

#[tokio::test]
async fn unknown_database_is_reported() {
    let (catalog, mut executor) = (catalog(), ShowExecutor::new(&NO_ROWS, Access::Everything));
    let result = executor
        .show(&catalog, "nope", &show_all(ShowKind::Measurements))
        .await;
    assert_eq!(result, Err("database not found: nope".to_owned()));
    assert_eq!(
        executor
            .show(&catalog, "default", &show_all(ShowKind::Measurements))
            .await,
        Ok(Vec::new())
    );
}
