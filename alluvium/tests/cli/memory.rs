//! What a query may hold, where only the program's allocator can tell.

use super::*;

/// So many rows, each with a text of 2 kB of its own.
fn long_texts(rows: usize) -> String {
    format!("(SELECT value, arrow_cast(repeat(lpad(CAST(value AS TEXT), 10), 200), 'Utf8View') AS s FROM generate_series(1, {rows}))")
}

fn start(dir: &tempfile::TempDir) -> RunningNode {
    RunningNode::start(dir.path(), &["--query-memory-bytes", "64MiB"])
}

/// Bytes that the node has held at most.
fn most_held(node: &RunningNode) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap().trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
}

/// Each would hold 4 GB, of which the pool is told nothing.
#[test]
fn a_query_that_holds_much_untold_fails_and_the_node_goes_on() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(&dir);
    for function in ["lead(value, 10000000) OVER ()", "count(DISTINCT s) OVER (ROWS UNBOUNDED PRECEDING)"] {
        let sql = format!("SELECT max(x), sum(octet_length(s)) FROM (SELECT s, {function} AS x FROM {})", long_texts(2_000_000));
        let ran = node.ask(&["sql", &sql]);
        assert!(ran.code == 1 && ran.err.contains("of 576 MiB at most"), "{function}: {ran:#?}");
        assert!(most_held(&node) < 2 << 30, "{function}: {} bytes", most_held(&node));
    }
    assert_eq!(node.ask(&["sql", "SELECT 1 AS one"]).done(), "one\n1\n");
}

/// Each call is within its own limit.
#[test]
fn calls_that_add_up_on_one_batch_fail() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(&dir);
    let calls =
        |text: &str, times: usize, n: usize| (0..n).map(|i| format!("repeat({text}, {})", times - i)).collect::<Vec<_>>().join(", ");
    let ran = node.ask(&["sql", &format!("SELECT {} FROM generate_series(1, 8192)", calls("lpad(CAST(value AS TEXT), 20)", 400, 60))]);
    assert!(ran.code == 1 && ran.err.contains("of 576 MiB at most"), "{ran:#?}");
    assert!(most_held(&node) < 2 << 30, "{} bytes", most_held(&node));
}

/// Rows that have gone on are not held, whoever has freed them.
#[test]
fn more_may_pass_through_a_window_than_a_query_may_hold() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(&dir);
    let sql = format!(
        "SELECT max(x) AS n, sum(octet_length(s)) AS bytes FROM (SELECT s, row_number() OVER () AS x FROM {})",
        long_texts(500_000)
    );
    assert_eq!(node.ask(&["sql", &sql]).done(), "n,bytes\n500000,1000000000\n");
}

/// Each would take gigabytes for one batch, or before the first.
#[test]
fn what_one_batch_or_a_plan_would_take_at_once_is_refused_in_time() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(&dir);
    let list = |n: usize, item: fn(usize) -> String| (0..n).map(item).collect::<Vec<_>>().join(", ");
    let fixed = list(60, |i| format!("arrow_cast(CASE WHEN value < 0 THEN value::text::bytea END, 'FixedSizeBinary({})')", 16_384 - i));
    let shared = "(SELECT arrow_cast(string_agg('0123456789', ''), 'Utf8View') AS s FROM generate_series(1, 90000))";
    let constants = list(5_000, |i| format!("repeat('x',{})", 131_000 - i));
    let first_long = "(SELECT value, repeat(substr(value::text, 1, 1), CASE WHEN value = 1 THEN 900000 ELSE 1 END)::text AS s FROM generate_series(1, 8192))";
    for (sql, why) in [
        (format!("SELECT {fixed} FROM generate_series(1, 8192)"), "of 576 MiB at most"),
        (format!("SELECT arrow_cast(s, 'LargeUtf8') FROM {shared} a JOIN generate_series(1, 8192) b ON length(s) > value"), "one batch"),
        (format!("SELECT count(*) FROM generate_series(1, 10) WHERE value::text IN ({constants})"), "of 576 MiB at most"),
        (format!("SELECT max(x) FROM (SELECT first_value(s) OVER (ORDER BY value) AS x FROM {first_long})"), "of 576 MiB at most"),
    ] {
        let ran = node.ask(&["sql", &sql]);
        assert!(ran.code == 1 && ran.err.contains(why), "{sql:.200}: {ran:#?}");
        assert!(most_held(&node) < 2 << 30, "{sql:.200}: {} bytes", most_held(&node));
    }
}

/// Each row goes into 4,096 sets of groups: a whole batch would be 32 GB there before the pool hears of it.
#[test]
fn a_cube_gets_few_rows_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(&dir);
    let keys = (0..11).map(|i| format!("value + {i}")).collect::<Vec<_>>().join(", ");
    let sql = format!("SELECT count(*) FROM (SELECT s FROM {} GROUP BY CUBE(s, {keys}))", long_texts(8_192));
    let ran = node.ask(&["sql", "--timeout", "5s", &sql]);
    assert!(ran.code == 1 && ran.err.contains("deadline"), "{ran:#?}");
    assert!(most_held(&node) < 2 << 30, "{} bytes", most_held(&node));
}
