//! Runs the SQL scripts in `tests/sql`.
//!
//! Each query runs in several storage states, with and without optimizations. Its result must not
//! depend on flushes, compaction or the plan.
//!
//! ```text
//! write         points, one per line (see `node`)
//! query         a query, `----`, and its result as CSV; `(nothing)` stands for a
//!               single NULL column, which CSV writes as an empty line
//! error WORDS   a query that must fail with a client error that contains WORDS
//! ```

use query::{Optimizations, RunOptions};
use test_support::{TestNode, with_stale_values};

/// Location of the points when the queries run.
#[derive(Clone, Copy, Debug)]
enum StorageState {
    Memory,
    Files,
    /// Stale values in files, overwritten by the real ones in the memtable.
    MemoryOverFiles,
    /// Stale and real values flushed to several files, then compacted.
    Compacted,
}

#[derive(Debug, PartialEq)]
enum Directive {
    Write(String),
    Query { sql: String, rows: String },
    Error { message: String, sql: String },
}

fn parse_script(script: &str) -> Vec<(usize, Directive)> {
    let mut directives = Vec::new();
    let mut lines = script.lines().enumerate().peekable();
    while let Some((index, header)) = lines.next() {
        if header.is_empty() || header.starts_with('#') {
            continue;
        }

        let mut body = Vec::new();
        while let Some((_, line)) = lines.next_if(|(_, l)| !l.is_empty()) {
            body.push(line);
        }
        let body = body.join("\n");

        let directive = match header.split_once(' ').unwrap_or((header, "")) {
            ("write", "") => Directive::Write(body),
            ("query", "") => {
                let (sql, rows) = body
                    .split_once("\n----")
                    .unwrap_or_else(|| panic!("line {}: missing ----", index + 1));
                let rows = rows.trim_start_matches('\n').replace("(nothing)", "");
                Directive::Query {
                    sql: sql.to_owned(),
                    rows,
                }
            }
            ("error", message) => Directive::Error {
                message: message.to_owned(),
                sql: body,
            },
            _ => panic!("line {}: {header}", index + 1),
        };
        directives.push((index + 1, directive));
    }

    directives
}

async fn write_in_state(node: &TestNode, lines: &str, state: StorageState) {
    match state {
        StorageState::Memory => node.write(lines).await,
        StorageState::Files => {
            node.write(lines).await;
            node.query("FLUSH").await;
        }
        StorageState::MemoryOverFiles => {
            node.write(&with_stale_values(lines)).await;
            node.query("FLUSH").await;
            node.write(lines).await;
        }
        StorageState::Compacted => {
            node.write(&with_stale_values(lines)).await;
            node.query("FLUSH").await;
            let all: Vec<&str> = lines.lines().collect();
            let (first, second) = all.split_at(all.len() / 2);
            node.write(&first.join("\n")).await;
            node.query("FLUSH").await;
            node.write(&second.join("\n")).await;
            node.query("COMPACT").await;
        }
    }
}

/// Runs one script in one storage state and returns a description of each failure.
async fn run_script(name: &str, script: &str, state: StorageState) -> Vec<String> {
    let node = TestNode::start().await;
    let mut failures = Vec::new();

    for (line, directive) in parse_script(script) {
        if let Directive::Write(lines) = &directive {
            write_in_state(&node, lines, state).await;
            continue;
        }

        for optimizations in [Optimizations::On, Optimizations::Off] {
            let location = format!("{name}:{line} ({state:?}, shortcuts {optimizations:?})");
            let options = RunOptions {
                optimizations,
                ..RunOptions::unrestricted()
            };
            match &directive {
                Directive::Write(_) => unreachable!("writes are handled above"),
                Directive::Query { sql, rows } => match node.try_query(sql, options).await {
                    Ok(result) if result.trim_end() == rows.trim_end() => {}
                    Ok(result) => failures.push(format!(
                        "{location}\n{sql}\nexpected:\n{rows}\ngot:\n{result}"
                    )),
                    Err(e) => failures.push(format!("{location}\n{sql}\n{e}")),
                },
                Directive::Error { message, sql } => match node.try_query(sql, options).await {
                    Ok(result) => failures.push(format!(
                        "{location}\n{sql}\nexpected the error {message}, got:\n{result}"
                    )),
                    Err(e)
                        if e.kind() == model::ErrorKind::InvalidRequest
                            && e.to_string().contains(message.as_str()) => {}
                    Err(e) => failures.push(format!(
                        "{location}\n{sql}\nexpected the error {message}, got: {e}"
                    )),
                },
            }
        }
    }

    node.cluster.shutdown().await;
    failures
}

const ALL_STATES: [StorageState; 4] = [
    StorageState::Memory,
    StorageState::Files,
    StorageState::MemoryOverFiles,
    StorageState::Compacted,
];
/// For scripts that test planning rather than storage.
const MEMORY_AND_COMPACTED: [StorageState; 2] = [StorageState::Memory, StorageState::Compacted];

async fn check_script(name: &str, states: &[StorageState]) {
    let script =
        std::fs::read_to_string(format!("{}/tests/sql/{name}", env!("CARGO_MANIFEST_DIR")))
            .unwrap();
    let mut failures = Vec::new();
    for state in states {
        failures.extend(run_script(name, &script, *state).await);
    }
    assert!(
        failures.is_empty(),
        "{} results differ:\n\n{}",
        failures.len(),
        failures.join("\n\n")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_round_trip() {
    check_script("rows.slt", &ALL_STATES).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn filters_select_exactly_the_matching_rows() {
    check_script("filters.slt", &ALL_STATES).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn groups_and_buckets_aggregate_correctly() {
    check_script("groups.slt", &ALL_STATES).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn latest_returns_the_last_row_of_each_series() {
    check_script("latest.slt", &ALL_STATES).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn identifiers_are_case_sensitive() {
    check_script("names.slt", &MEMORY_AND_COMPACTED).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nulls_follow_sql_semantics() {
    check_script("nulls.slt", &MEMORY_AND_COMPACTED).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn joins_windows_and_subqueries_share_one_read_view() {
    check_script("relations.slt", &MEMORY_AND_COMPACTED).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn workarounds_restore_sql_semantics() {
    check_script("workarounds.slt", &MEMORY_AND_COMPACTED).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn window_frames_and_aggregates_are_exact() {
    check_script("windows.slt", &MEMORY_AND_COMPACTED).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn temporal_arithmetic_is_exact() {
    check_script("times.slt", &MEMORY_AND_COMPACTED).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn local_times_use_their_own_zone() {
    check_script("zones.slt", &MEMORY_AND_COMPACTED).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn aggregates_honor_order_by_where_it_matters() {
    check_script("aggregates.slt", &MEMORY_AND_COMPACTED).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn time_series_functions_order_by_time_and_skip_nulls() {
    check_script("time_series.slt", &ALL_STATES).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn peaks_distributions_and_json_skip_nulls_and_reject_bad_arguments() {
    check_script("functions.slt", &ALL_STATES).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn steps_are_divided_at_bucket_boundaries() {
    check_script("bucket_steps.slt", &MEMORY_AND_COMPACTED).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn state_holds_until_it_changes() {
    check_script("states.slt", &ALL_STATES).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gap_filling_returns_every_bucket_of_the_range() {
    check_script("gap_fill.slt", &MEMORY_AND_COMPACTED).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn asof_join_finds_the_nearest_row() {
    check_script("asof_join.slt", &MEMORY_AND_COMPACTED).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sql_errors_include_a_hint() {
    check_script("errors.slt", &[StorageState::Memory]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn system_tables_reflect_current_state() {
    check_script("system.slt", &MEMORY_AND_COMPACTED).await;
}

#[test]
fn parses_script_directives() {
    let directives = parse_script(
        "# remark\nwrite\nt a=b v=1 1\n\nquery\nSELECT 1\n----\na\n1\n\nerror not found\nSELECT x",
    );
    assert_eq!(
        directives.into_iter().map(|(_, s)| s).collect::<Vec<_>>(),
        [
            Directive::Write("t a=b v=1 1".to_owned()),
            Directive::Query {
                sql: "SELECT 1".to_owned(),
                rows: "a\n1".to_owned()
            },
            Directive::Error {
                message: "not found".to_owned(),
                sql: "SELECT x".to_owned()
            },
        ]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn reserved_database_names_are_rejected_in_any_case() {
    let node = TestNode::start().await;
    for name in ["system", "System", "INFORMATION_SCHEMA"] {
        let e = node
            .try_query(
                &format!("CREATE DATABASE {name}"),
                RunOptions::unrestricted(),
            )
            .await
            .unwrap_err();
        assert!(e.to_string().contains("reserved"), "{name}: {e}");
    }
    node.cluster.shutdown().await;
}
