//! Tests for parsing and for the generated SQL. Results are compared with InfluxDB in
//! `tests/python/sql/test_influxql.py`.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use model::schema::NewColumn;
use model::{Catalog, ColumnType, DatabaseId, DatabaseSchema, TableId, TableSchema};
use query::Result;

use super::plan::{Plan, Planner, Scope, Source};
use super::select::sql::table_query;
use super::syntax::{self, FirstPolicy, PolicySettings, Statement, Value};

#[path = "../../../tests/fuzz/checks/influxql.rs"]
mod fuzz_checks;

fn parse(text: &str) -> Result<Vec<Statement>, String> {
    let parameters = BTreeMap::from([
        ("s".to_owned(), Value::string("it's")),
        ("n".to_owned(), Value::Integer(i64::MIN)),
    ]);
    let request = syntax::parse(text, &parameters)?;
    request
        .patterns
        .iter()
        .try_for_each(syntax::Pattern::compile)?;
    Ok(request.statements)
}

/// Returns a catalog with the table `d.m`, which has the tag `h` and the fields `v` and `n`.
fn catalog() -> Catalog {
    let mut table = TableSchema::new(TableId(1), DatabaseId(1), "m".into());
    let columns = [
        ("h", None),
        ("v", Some(ColumnType::F64)),
        ("n", Some(ColumnType::I64)),
    ];
    for (name, field) in columns {
        let name = name.into();
        table
            .add(&NewColumn { name, field }, "device_id", 10)
            .unwrap();
    }
    let schema = DatabaseSchema {
        id: DatabaseId(1),
        name: "d".into(),
        routing_tag: "device_id".into(),
        retention_ns: None,
        options: Default::default(),
        view_names: Default::default(),
        plain_views: Default::default(),
        hidden_tables: Default::default(),
        tables: [(table.name.clone(), Arc::new(table))].into(),
    };
    Catalog {
        databases: [(schema.name.clone(), Arc::new(schema))].into(),
        ..Catalog::default()
    }
}

/// Plans a `SELECT`. Also returns whether the plan depends on names that the catalog may lack.
fn plan(statement: &Statement) -> Result<(Plan, bool)> {
    let Statement::Select(select) = statement else {
        panic!("{statement:?} is not a SELECT")
    };
    let scope = Scope {
        database: "d".to_owned(),
        policy: String::new(),
    };
    let catalog = catalog();
    let mut planner = Planner::new(&catalog, &scope, 3_600_000_000_000);
    let plan = planner.plan(select)?;
    Ok((plan, planner.depends_on_new_names))
}

fn queries(plan: &Plan) -> Result<Vec<String>> {
    let mut all = Vec::new();
    match &plan.source {
        Source::Tables(tables, condition) => {
            for table in tables {
                let query = table_query(plan, &table.schema, condition.as_ref())?;
                all.extend(query.map(|query| query.sql));
            }
        }
        Source::Subqueries(plans, _) => {
            for plan in plans {
                all.extend(queries(plan)?);
            }
        }
    }
    Ok(all)
}

fn sql(text: &str) -> String {
    let (plan, _) = plan(&parse(text).unwrap()[0]).unwrap();
    queries(&plan).unwrap().join("; ")
}

#[test]
fn dashboard_panel_becomes_one_cacheable_aggregate() {
    assert_eq!(
        sql("SELECT mean(v) FROM m WHERE h =~ /^a$/ AND time >= now()-1m GROUP BY time(20s), h"),
        "SELECT \"h\" AS \"#0\", date_bin(INTERVAL '20000000000 nanoseconds', time) AS \"#1\", \
         avg(\"v\") AS \"#2\" FROM \"m\" WHERE time >= '1970-01-01T00:59:00Z' AND \
         time <= '1970-01-01T01:00:00Z' AND \"h\" = 'a' GROUP BY 1, 2 ORDER BY 1 NULLS FIRST, 2"
    );
}

#[test]
fn limit_of_a_raw_query_is_pushed_down() {
    assert_eq!(
        sql("SELECT v FROM m ORDER BY time DESC LIMIT 2 OFFSET 1"),
        "SELECT time AS \"#0\", \"v\" AS \"#1\" FROM \"m\" WHERE (\"v\" IS NOT NULL) \
         ORDER BY 1 DESC LIMIT 3"
    );
    assert_eq!(
        sql("SELECT * FROM m GROUP BY * ORDER BY time DESC LIMIT 1"),
        "SELECT \"h\" AS \"#0\", time AS \"#1\", \"n\" AS \"#2\", \"v\" AS \"#3\" FROM \"m\" \
         QUALIFY row_number() OVER (PARTITION BY \"h\" ORDER BY time DESC) <= 1 \
         ORDER BY 1 DESC NULLS LAST, 2 DESC"
    );
}

#[test]
fn conditions_treat_missing_tags_as_empty() {
    for (condition, expected) in [
        ("h = $s", r#" WHERE "h" = 'it''s'"#),
        ("h != 'a'", r#" WHERE (NOT ("h" = 'a') OR "h" IS NULL)"#),
        (r"h =~ /^(a|b\.c)$/", r#" WHERE "h" IN ('a', 'b.c')"#),
        ("h =~ /a*/", r#" WHERE ("h" ~ 'a*' OR "h" IS NULL)"#),
        (
            "(h = 'a' OR n > 1) AND x = ''",
            r#" WHERE ("h" = 'a' OR "n" > 1)"#,
        ),
        ("x = 'a' OR v > 1.5", r#" WHERE ("v" > 1.5e0)"#),
        ("x != 'a' OR h = 'a'", ""),
    ] {
        let expected = format!(r##"SELECT sum("v") AS "#0" FROM "m"{expected}"##);
        assert_eq!(
            sql(&format!("SELECT sum(v) FROM m WHERE {condition}")),
            expected
        );
    }
    for condition in ["x = 'a' AND h = 'a'", "h = 1", "v = 'a'", "v::tag = 'a'"] {
        assert_eq!(sql(&format!("SELECT sum(v) FROM m WHERE {condition}")), "");
    }
}

#[test]
fn only_wildcards_and_unknown_names_need_a_current_catalog() {
    for (text, expected) in [
        (
            "SELECT mean(v) FROM m WHERE h =~ /a/ AND time > 0 GROUP BY time(1m), h",
            false,
        ),
        ("SELECT sum(x) FROM (SELECT v AS x FROM m)", false),
        ("SELECT v FROM other", true),
        ("SELECT v FROM /m/", true),
        ("SELECT mean(*) FROM m", true),
        ("SELECT v FROM m GROUP BY *", true),
        ("SELECT x FROM m", true),
        ("SELECT v FROM m WHERE x = 'a'", true),
        ("SELECT v FROM (SELECT v FROM m) GROUP BY x", true),
    ] {
        assert_eq!(
            plan(&parse(text).unwrap()[0]).unwrap().1,
            expected,
            "{text}"
        );
    }
}

#[test]
fn create_database_accepts_the_options_of_influxdb() {
    let named = FirstPolicy {
        name: Some("x".to_owned()),
        settings: PolicySettings {
            duration_ns: Some(5_400_000_000_000),
            replication: Some(1),
            shard_duration_ns: None,
        },
    };
    let unlimited = FirstPolicy {
        name: None,
        settings: PolicySettings {
            duration_ns: Some(0),
            replication: None,
            shard_duration_ns: Some(86_400_000_000_000),
        },
    };

    for (options, policy) in [
        ("", None),
        ("WITH DURATION 1h30m REPLICATION 1 NAME x;", Some(named)),
        ("with duration inf shard duration 1d", Some(unlimited)),
    ] {
        let expected = Statement::CreateDatabase {
            name: "a \"b\"".to_owned(),
            policy,
        };
        let text = format!(r#"create database "a \"b\"" {options}"#);
        assert_eq!(parse(&text), Ok(vec![expected]));
    }
}

#[test]
fn errors_name_the_statement_or_the_position() {
    for (text, expected) in [
        ("drop user ann", "DROP USER is not supported"),
        ("DELETE", "found EOF, expected FROM, WHERE"),
        ("SHOW SHARD GROUPS", "SHOW SHARD GROUPS is not supported"),
        ("CREATE USER key", "CREATE USER is not supported"),
        (
            "SHOW TAGS",
            "found TAGS, expected the rest of a SHOW statement",
        ),
        (
            "SHOW TAG VALUES CARDINALITY",
            "found EOF, expected WITH KEY",
        ),
        (
            "SHOW TAG VALUES FROM m",
            "found EOF, expected WITH KEY at line 1, char 23",
        ),
        (
            "SELECT\n  FROM m",
            "found FROM, expected identifier at line 2, char 3",
        ),
        (
            "SELECT v FROM m WHERE h =~ 'a'",
            "found 'a', expected regex",
        ),
        (
            "SELECT v FROM m WHERE h =~ /a[/",
            "invalid regular expression",
        ),
        (
            "SELECT v FROM m GROUP BY time(1mo)",
            "invalid number or duration 1mo",
        ),
        ("CREATE DATABASE \"x", "missing closing \""),
    ] {
        let error = parse(text).unwrap_err();
        assert!(error.starts_with(expected), "{text}: {error}");
    }
}

#[test]
fn predicate_values_are_text_as_written() {
    for (text, expected) in [
        (" ", ""),
        ("id=007", "id=007"),
        ("id = 1.50 and (a!=1e3 AND (b<>-0))", "id=1.50 a!=1e3 b!=-0"),
        ("id=a--b AND on=TRUE AND t=60s", "id=a--b on=TRUE t=60s"),
        (r#""a b"="x\"y" AND c='z'"#, r#"a b=x"y c=z"#),
    ] {
        let terms = syntax::parse_predicate(text)
            .unwrap()
            .into_iter()
            .map(|term| format!("{}{}{}", term.key, term.operator.text(), term.value));
        assert_eq!(terms.collect::<Vec<_>>().join(" "), expected);
    }
    for text in [
        "a",
        "a=",
        "()",
        "(a=1",
        "a=1)",
        "a=1 b=2",
        "a=1 AND",
        "a=1 OR b=2",
        "a=1 -- AND b=2",
        "a=~/x/",
        "'a'=1",
        r#"a="\1""#,
    ] {
        assert!(syntax::parse_predicate(text).is_err(), "{text}");
    }
}

#[test]
fn each_limit_admits_its_maximum_and_no_more() {
    let check = |name: &str, limit: usize, text: fn(usize) -> String| {
        assert!(parse(&text(limit)).is_ok(), "{name}");
        let error = parse(&text(limit + 1)).unwrap_err();
        assert!(error.contains(&format!("(limit {name}, fixed)")), "{error}");
    };
    check("max_depth", 50, |n| {
        format!("SELECT {}v{} FROM m", "abs(".repeat(n), ")".repeat(n))
    });
    check("max_depth", 50, |n| {
        format!(
            "{}SELECT v FROM m{}",
            "SELECT v FROM (".repeat(n),
            ")".repeat(n)
        )
    });
    check("max_operators", 1_000, |n| {
        format!("SELECT v{} FROM m", "+v".repeat(n))
    });
    check("max_statements", 100, |n| "SHOW FIELD KEYS;".repeat(n));
    check("max_regexes", 20, |n| "SHOW TAG KEYS FROM /a/;".repeat(n));
    check("max_tokens", 50_000, |n| ";".repeat(n));
}

/// Replays `tests/fuzz/corpus`. Every prefix of an input is parsed, and each whole input is planned.
#[test]
fn fuzz_corpus_passes() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fuzz/corpus/influxql");
    let mut planned = 0;
    for file in directory.read_dir().unwrap() {
        let path = file.unwrap().path();
        // Print the path so that the test output identifies a failing input.
        println!("{}", path.display());
        let data = std::fs::read(path).unwrap();
        (0..=data.len()).for_each(|len| fuzz_checks::check(&data[..len]));
        for statement in parse(&String::from_utf8_lossy(&data)).unwrap_or_default() {
            if matches!(statement, Statement::Select(_)) {
                let result = plan(&statement).and_then(|(plan, _)| queries(&plan));
                planned += usize::from(result.is_ok());
            }
        }
    }
    assert!(planned >= 3, "only {planned} inputs could be planned");
}
