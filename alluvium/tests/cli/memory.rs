//! Tests for query memory limits that only the binary's global allocator can enforce.

use super::*;

/// Returns a subquery that produces `rows` rows, each with a distinct 2 kB string.
fn long_string_rows(rows: usize) -> String {
    format!(
        "(SELECT value, arrow_cast(repeat(lpad(CAST(value AS TEXT), 10), 200), 'Utf8View') AS s \
         FROM generate_series(1, {rows}))"
    )
}

fn start(dir: &tempfile::TempDir) -> RunningNode {
    let flags = ["--memory-bytes", "8GiB", "--query-memory-bytes", "64MiB"];
    RunningNode::start(dir.path(), &flags)
}

/// Returns the peak RSS of the node in bytes.
fn peak_rss_bytes(node: &RunningNode) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))
        .unwrap()
        .trim()
        .trim_end_matches(" kB")
        .parse::<u64>()
        .unwrap()
        << 10
}

/// Each window would hold 4 GB.
#[test]
#[ignore = "slow"]
fn window_beyond_the_memory_limit_fails_and_node_survives() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(&dir);
    for function in [
        "lead(value, 10000000) OVER ()",
        "count(DISTINCT s) OVER (ROWS UNBOUNDED PRECEDING)",
    ] {
        let sql = format!(
            "SELECT max(x), sum(octet_length(s)) FROM (SELECT s, {function} AS x FROM {})",
            long_string_rows(2_000_000)
        );
        let result = node.run_client(&["sql", &sql]);
        assert!(
            result.code == 1 && result.stderr.contains("query memory limit exceeded"),
            "{function}: {result:#?}"
        );
        assert!(
            peak_rss_bytes(&node) < 2 << 30,
            "{function}: {} bytes",
            peak_rss_bytes(&node)
        );
    }
    assert_eq!(
        node.run_client(&["sql", "SELECT 1 AS one"])
            .expect_success(),
        "one\n1\n"
    );
}

/// Each individual call stays within the per-call limit.
#[test]
#[ignore = "slow"]
fn function_calls_exceeding_the_limit_in_total_fail() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(&dir);
    let calls = |text: &str, times: usize, n: usize| {
        (0..n)
            .map(|i| format!("repeat({text}, {})", times - i))
            .collect::<Vec<_>>()
            .join(", ")
    };
    let result = node.run_client(&[
        "sql",
        &format!(
            "SELECT {} FROM generate_series(1, 8192)",
            calls("lpad(CAST(value AS TEXT), 20)", 400, 60)
        ),
    ]);
    assert!(
        result.code == 1 && result.stderr.contains("the limit is 576 MiB"),
        "{result:#?}"
    );
    assert!(
        peak_rss_bytes(&node) < 2 << 30,
        "{} bytes",
        peak_rss_bytes(&node)
    );
}

/// Rows that were passed downstream no longer count against the query, regardless of which thread
/// freed them.
#[test]
#[ignore = "slow"]
fn window_can_stream_more_than_the_memory_limit() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(&dir);
    let sql = format!(
        "SELECT max(x) AS n, sum(octet_length(s)) AS bytes FROM (SELECT s, row_number() OVER () \
         AS x FROM {})",
        long_string_rows(500_000)
    );
    assert_eq!(
        node.run_client(&["sql", &sql]).expect_success(),
        "n,bytes\n500000,1000000000\n"
    );
}

/// Each query would allocate gigabytes for a single batch or during planning.
#[test]
#[ignore = "slow"]
fn oversized_batch_or_plan_is_rejected_before_exhausting_memory() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(&dir);

    let list =
        |n: usize, item: fn(usize) -> String| (0..n).map(item).collect::<Vec<_>>().join(", ");
    let fixed = list(60, |i| {
        format!(
            "arrow_cast(CASE WHEN value < 0 THEN value::text::bytea END, 'FixedSizeBinary({})')",
            16_384 - i
        )
    });
    let shared = "(SELECT arrow_cast(string_agg('0123456789', ''), 'Utf8View') AS s FROM \
         generate_series(1, 90000))";
    let constants = list(5_000, |i| format!("repeat('x',{})", 131_000 - i));

    for (sql, expected_error) in [
        (
            format!("SELECT {fixed} FROM generate_series(1, 8192)"),
            "the limit is 576 MiB",
        ),
        (
            format!(
                "SELECT arrow_cast(s, 'LargeUtf8') FROM {shared} a JOIN generate_series(1, 8192) \
                 b ON length(s) > value"
            ),
            "one batch",
        ),
        (
            format!(
                "SELECT count(*) FROM generate_series(1, 10) WHERE value::text IN ({constants})"
            ),
            "the limit is 576 MiB",
        ),
    ] {
        let result = node.run_client(&["sql", &sql]);
        assert!(
            result.code == 1 && result.stderr.contains(expected_error),
            "{sql:.200}: {result:#?}"
        );
        assert!(
            peak_rss_bytes(&node) < 2 << 30,
            "{sql:.200}: {} bytes",
            peak_rss_bytes(&node)
        );
    }
}

/// Each row expands into 4,096 grouping sets, so a full batch would take 32 GB before the memory
/// pool is updated.
#[test]
#[ignore = "slow"]
fn cube_receives_small_input_batches() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(&dir);
    let keys = (0..11)
        .map(|i| format!("value + {i}"))
        .collect::<Vec<_>>()
        .join(", ");
    let sql = format!(
        "SELECT count(*) FROM (SELECT s FROM {} GROUP BY CUBE(s, {keys}))",
        long_string_rows(8_192)
    );
    let result = node.run_client(&["sql", "--timeout", "5s", &sql]);
    assert!(
        result.code == 1 && result.stderr.contains("timed out"),
        "{result:#?}"
    );
    assert!(
        peak_rss_bytes(&node) < 2 << 30,
        "{} bytes",
        peak_rss_bytes(&node)
    );
}
