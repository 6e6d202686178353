//! Runs the SQL scripts in `tests/sql`.
//!
//! Each query runs in several storage states: twice with the default options, so that it also uses its
//! cached plan, without optimizations, and without the single task of a small query. Its result must
//! not depend on any of that. [`test_support::script`] describes the format.

use query::{Optimizations, RunOptions};
use test_support::script::{self, Action, Failure};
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

/// Runs one script on `node`, each query once in each of the `modes`, and describes each failure.
async fn run_script(
    name: &str,
    node: TestNode,
    state: StorageState,
    modes: &[Optimizations],
) -> Vec<String> {
    let small_rows = node.engine.options().small_query_rows;
    let mut failures = Vec::new();
    for directive in script::read(name) {
        let modes = match directive.action {
            Action::Write => {
                write_in_state(&node, &directive.text, state).await;
                continue;
            }
            Action::InfluxQl(_) => continue,
            Action::Statement => &modes[..1],
            Action::Query(_) | Action::Error(_) => modes,
        };

        for &optimizations in modes {
            let options = RunOptions {
                optimizations,
                ..RunOptions::unrestricted()
            };
            let outcome = node.try_query(&directive.text, options).await;
            let mismatch = directive.mismatch(outcome.map_err(|e| Failure {
                is_client_error: e.kind() == model::ErrorKind::InvalidRequest,
                message: e.to_string(),
            }));
            failures.extend(mismatch.map(|text| {
                format!("{name} ({state:?}, {optimizations:?}, small below {small_rows}), {text}")
            }));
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
    use Optimizations::{Off, On};

    let mut failures = Vec::new();
    for &state in states {
        failures.extend(run_script(name, TestNode::start().await, state, &[On, On, Off]).await);
        let large = TestNode::start_without_small_queries().await;
        failures.extend(run_script(name, large, state, &[On]).await);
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
async fn undo_restores_deleted_and_updated_rows() {
    check_script("undo.slt", &ALL_STATES).await;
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

#[tokio::test(flavor = "multi_thread")]
async fn insert_stores_values_and_the_results_of_queries() {
    check_script("insert.slt", &MEMORY_AND_COMPACTED).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn update_and_delete_change_only_the_matching_rows() {
    check_script("update.slt", &ALL_STATES).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn views_follow_their_tables() {
    check_script("views.slt", &ALL_STATES).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn views_store_expressions_and_states() {
    check_script("view_expressions.slt", &ALL_STATES).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn erased_device_is_in_no_result() {
    check_script("erase.slt", &ALL_STATES).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_device_joins_small_tables() {
    check_script("small_joins.slt", &MEMORY_AND_COMPACTED).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn spellings_of_postgresql_are_accepted() {
    check_script("spellings.slt", &[StorageState::Memory]).await;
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
