//! Runs the reproducing queries of `workarounds` on stock DataFusion, and fails when one of them no
//! longer shows its problem.
//!
//! The cases are the `sql` blocks in the module headers. `src/workarounds/mod.rs` describes their
//! format.

use std::fs;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};

use datafusion::arrow::util::display::{ArrayFormatter, FormatOptions};
use datafusion::error::Result;
use datafusion::prelude::{SessionConfig, SessionContext};
use futures::FutureExt;

/// The modules whose problem no single query can show, each with the reason. Check these by hand
/// after an upgrade.
const WITHOUT_CASE: &[(&str, &str)] = &[
    (
        "aggregate/count_distinct.rs",
        "the result is correct, and the memory pool does not see the excess memory",
    ),
    (
        "aggregate/percentile_values.rs",
        "it is the state of `exact_percentiles`, and expires with that module",
    ),
    (
        "aggregate/string_accumulators.rs",
        "the result is correct, but takes quadratic time and unreported memory",
    ),
    (
        "subquery/distinct_keys.rs",
        "the result is correct, but takes quadratic time",
    ),
    (
        "temporal/local_times.rs",
        "it guards against a side effect of `zones`, and expires with that module",
    ),
];

// The runtime has one thread, so that partitions are always polled in the same order.
#[tokio::test]
async fn every_workaround_is_still_needed() {
    let mut failures = Vec::new();
    for module in modules() {
        for case in &module.cases {
            let actual = run(&case.sql).await;
            if matches(&case.stock, &actual) {
                continue;
            }

            let verdict = if matches(&case.correct, &actual) {
                "stock DataFusion is now correct; remove the workaround for this case"
            } else {
                "the result is neither the correct one nor the known wrong one"
            };
            failures.push(format!(
                "{}: {verdict}\n{}\n-- correct: {}\n-- stock: {}\n-- actual: {actual}",
                module.path, case.sql, case.correct, case.stock
            ));
        }
    }

    assert!(failures.is_empty(), "\n{}\n", failures.join("\n\n"));
}

#[test]
fn every_module_has_a_case_or_a_reason() {
    let modules = modules();
    for (path, _) in WITHOUT_CASE {
        assert!(
            modules
                .iter()
                .any(|module| module.path == *path && module.cases.is_empty()),
            "{path} does not exist or has a case; remove it from WITHOUT_CASE"
        );
    }

    let missing: Vec<_> = modules
        .iter()
        .filter(|module| module.cases.is_empty())
        .map(|module| module.path.as_str())
        .filter(|path| !Path::new(path).ends_with("mod.rs"))
        .filter(|path| WITHOUT_CASE.iter().all(|(listed, _)| listed != path))
        .collect();
    assert!(
        missing.is_empty(),
        "no case in {missing:?}; add one to the header, or a reason to WITHOUT_CASE"
    );
}

/// A source file of `workarounds`.
struct Module {
    /// Path relative to `src/workarounds`.
    path: String,
    cases: Vec<Case>,
}

/// A query with its correct result and the wrong result of stock DataFusion.
struct Case {
    sql: String,
    correct: String,
    stock: String,
}

/// Reads all modules, in the order of their paths.
fn modules() -> Vec<Module> {
    // The binary may have been built in another checkout. Cargo runs it in the directory of the crate.
    let root = Path::new("src/workarounds").to_owned();
    let mut files = source_files(&root);
    files.sort();

    let read = |file: &PathBuf| {
        let path = file.strip_prefix(&root).unwrap().display().to_string();
        let cases = parse_header(&path, &fs::read_to_string(file).unwrap());
        Module { path, cases }
    };
    files.iter().map(read).collect()
}

fn source_files(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(source_files(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files
}

/// Returns the cases in the `sql` blocks of a module header. Blank lines separate the cases of one
/// block.
fn parse_header(path: &str, source: &str) -> Vec<Case> {
    let header: Vec<_> = source
        .lines()
        .filter_map(|line| line.strip_prefix("//!"))
        .map(str::trim)
        .collect();

    header
        .split(|line| *line == "```sql")
        .skip(1)
        .filter_map(|rest| rest.split(|line| *line == "```").next())
        .flat_map(|block| block.split(|line| line.is_empty()))
        .map(|lines| {
            parse_case(lines).unwrap_or_else(|| {
                panic!("{path}: expected SQL, `-- correct:` and a different `-- stock:`: {lines:?}")
            })
        })
        .collect()
}

fn parse_case(lines: &[&str]) -> Option<Case> {
    let [sql @ .., correct, stock] = lines else {
        return None;
    };
    let case = Case {
        sql: sql.join("\n"),
        correct: correct.strip_prefix("-- correct: ")?.to_owned(),
        stock: stock.strip_prefix("-- stock: ")?.to_owned(),
    };
    (!matches(&case.stock, &case.correct)).then_some(case)
}

/// Returns whether a result is the expected one. Rows must be equal; an error or a panic must
/// contain the expected text.
fn matches(expected: &str, actual: &str) -> bool {
    match expected.split_once(": ") {
        Some((kind @ ("error" | "panic"), text)) => {
            actual.starts_with(kind) && actual.contains(text)
        }
        _ => expected == actual,
    }
}

/// Runs a case, and returns its rows, error or panic in the notation of the headers.
async fn run(sql: &str) -> String {
    match AssertUnwindSafe(query(sql)).catch_unwind().await {
        Ok(Ok(rows)) if rows.is_empty() => "no rows".to_owned(),
        Ok(Ok(rows)) => rows.join("; "),
        Ok(Err(error)) => format!("error: {error}"),
        Err(panic) => {
            let formatted = panic.downcast_ref::<String>().map(String::as_str);
            let message = formatted.or(panic.downcast_ref::<&str>().copied());
            format!("panic: {}", message.unwrap_or_default())
        }
    }
}

/// Runs statements in a new session, and returns the rows of the last one.
async fn query(sql: &str) -> Result<Vec<String>> {
    let session = SessionContext::new_with_config(SessionConfig::new().with_target_partitions(4));
    let mut batches = Vec::new();
    for statement in sql.split(";\n") {
        batches = session.sql(statement).await?.collect().await?;
    }

    let options = FormatOptions::new().with_null("NULL");
    let mut rows = Vec::new();
    for batch in &batches {
        let columns = batch
            .columns()
            .iter()
            .map(|column| ArrayFormatter::try_new(column, &options))
            .collect::<Result<Vec<_>, _>>()?;
        for row in 0..batch.num_rows() {
            let values: Vec<_> = columns
                .iter()
                .map(|column| column.value(row).to_string())
                .collect();
            rows.push(values.join(", "));
        }
    }
    Ok(rows)
}
