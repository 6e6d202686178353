//! Groups, windows and latest rows by device: their plans, and their results on enough rows for the
//! algorithms to take effect.

use query::{Optimizations, RunOptions};
use test_support::{NodeConfig, TestNode};

const SECOND: i64 = 1_000_000_000;
const DEVICES: i64 = 6;

/// Starts a node whose plans have one partition per shard, however few rows they read.
async fn start_node() -> TestNode {
    start_node_with(2).await
}

/// Starts a node with two shards, all of whose queries use all `threads`.
async fn start_node_with(threads: usize) -> TestNode {
    let config = NodeConfig {
        name: "n1".to_owned(),
        shards: 2,
        peers: None,
        seed: 7,
    };
    TestNode::setup(config, |options| {
        options.threads = threads;
        options.small_query_rows = 0;
    })
    .await
}

/// Returns one line per device and step of ten seconds. Each device changes its `os` at step 1,000.
/// Sums of the values are exact in any order.
fn lines(steps: std::ops::Range<i64>) -> String {
    let line = |step: i64, device: i64| {
        let os = if step < 1_000 { "b" } else { "a" };
        let optional = match (step + device) % 7 {
            0 => String::new(),
            n => format!(",w={n}i"),
        };
        format!(
            "phone,device_id=a-long-device-name-{device},os={os} v={}{optional} {}\n",
            (step * 7 + device) % 40,
            step * 10 * SECOND + device
        )
    };
    steps
        .flat_map(|step| (0..DEVICES).map(move |device| line(step, device)))
        .collect()
}

const QUERIES: [&str; 21] = [
    "SELECT upper(os), time::DATE, sum(CASE WHEN v > 9 THEN w END) FROM phone WHERE time > \
     '1970-01-01T00:10:00Z' GROUP BY 1, 2 ORDER BY 1, 2",
    "SELECT date_trunc('minute', time), os, sum(v) FROM phone GROUP BY 1, 2 ORDER BY 1, 2",
    "SELECT os || w, max(device_id) FROM phone GROUP BY 1 ORDER BY 1",
    "SELECT os, approx_percentile_cont(v, 0.5) BETWEEN 18 AND 21, approx_percentile_cont(0.2) \
     WITHIN GROUP (ORDER BY v DESC) BETWEEN 30 AND 33 FROM phone WHERE os < 'c' GROUP BY 1 ORDER BY 1",
    "SELECT device_id, count(*), count(w), avg(v), max(w), min(v) FROM phone GROUP BY 1 ORDER BY 1",
    "SELECT os, date_bin(INTERVAL '7 minutes', time, TIMESTAMP '1970-01-01T00:01:00Z') AS t, \
     sum(w), count(*) FILTER (WHERE v > 9) FROM phone GROUP BY 1, 2 ORDER BY 1, 2",
    "SELECT os, quantile_cont(v, 0.951) AS p, median(w), round(stddev(v), 6) FROM phone GROUP BY 1 \
     ORDER BY 1",
    "SELECT device_id, last_value(v ORDER BY time), first_value(w ORDER BY time), first(w, time), \
     last(w, time) FROM phone GROUP BY 1 ORDER BY 1",
    "SELECT device_id, count(*) AS n FROM (SELECT device_id, date_bin(INTERVAL '20 seconds', time) \
     FROM phone WHERE device_id IS NOT NULL GROUP BY 1, 2 HAVING avg(v) > 20) GROUP BY 1 ORDER BY 1",
    "SELECT count(*), sum(v * n) FROM (SELECT v, row_number() OVER (PARTITION BY device_id ORDER BY \
     time DESC) AS n FROM phone)",
    "SELECT device_id, time FROM phone WHERE v = 3 ORDER BY device_id, time",
    "SELECT device_id, last(w, time), max(time) FROM phone WHERE time < '1970-01-01T03:00:05Z' \
     GROUP BY 1 ORDER BY 1",
    "SELECT time, v FROM phone ORDER BY time DESC LIMIT 1",
    "SELECT device_id, time, w, rank() OVER (PARTITION BY device_id ORDER BY w DESC NULLS LAST, v) \
     AS n FROM phone QUALIFY n <= 3 ORDER BY 1, 2",
    "SELECT device_id, time, s FROM (SELECT *, sum(v) OVER (PARTITION BY os, device_id ORDER BY \
     time ROWS 2 PRECEDING) AS s FROM phone) WHERE v = 3 ORDER BY 1 NULLS FIRST, 2 DESC",
    "SELECT device_id, trip, count(*) AS n FROM (SELECT device_id, count(*) FILTER (WHERE v < \
     before - 30) OVER (PARTITION BY device_id ORDER BY time) AS trip FROM (SELECT *, lag(v) OVER \
     (PARTITION BY device_id ORDER BY time) AS before FROM phone)) GROUP BY 1, 2 ORDER BY 1, 2",
    "SELECT device_id, sum(v - m) AS d FROM (SELECT device_id, v, max(v) OVER (PARTITION BY \
     device_id) AS m FROM phone) GROUP BY 1 ORDER BY 1",
    "SELECT count(*), sum(a.next * b.v) FROM (SELECT device_id, time, lead(v) OVER (PARTITION BY \
     device_id ORDER BY time) AS next FROM phone) a JOIN phone b USING (device_id, time)",
    "SELECT os, device_id, time, rank() OVER (PARTITION BY os ORDER BY v DESC, w, time) AS n FROM \
     phone QUALIFY n < 5 ORDER BY 1, n",
    "SELECT device_id, time, d FROM (SELECT device_id, time, v, lag(label) OVER (PARTITION BY \
     device_id ORDER BY time) AS d FROM phone LEFT JOIN (VALUES (1, 'x'), (2, 'y')) t(k, label) ON \
     w = k) WHERE v = 3 ORDER BY 1, 2",
    "SELECT time, avg(v) OVER (ORDER BY time ROWS 3 PRECEDING) AS m FROM phone WHERE device_id = \
     'a-long-device-name-2' ORDER BY time LIMIT 30 OFFSET 985",
];

async fn assert_all_match_unoptimized(node: &TestNode, state: &str) {
    for sql in QUERIES {
        let unoptimized = RunOptions {
            optimizations: Optimizations::Off,
            ..RunOptions::unrestricted()
        };
        assert_eq!(
            node.query(sql).await,
            node.try_query(sql, unoptimized).await.unwrap(),
            "{state}: {sql}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn results_by_device_match_the_unoptimized_plans() {
    let node = start_node().await;
    node.write(&lines(0..3_000)).await;
    node.query("FLUSH").await;
    node.write(&lines(3_000..3_600)).await;
    assert_all_match_unoptimized(&node, "files and memtables").await;

    // Rows without a device are in both shards, and the plans of some queries are cached by now.
    let unrouted: String = (0..20)
        .map(|n| format!("phone,os=c{n} v=3,w=1i {}\n", n * SECOND + DEVICES))
        .collect();
    node.write(&unrouted).await;
    node.write(&lines(990..1_010).replace(" v=", " v=1")).await;
    node.query(
        "DELETE FROM phone WHERE time >= '1970-01-01T02:50:00Z' AND time < '1970-01-01T03:10:00Z'",
    )
    .await;
    assert_all_match_unoptimized(&node, "overwritten, deleted and unrouted rows").await;
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repartition_has_as_many_outputs_as_its_states_are_worth() {
    let node = start_node_with(9).await;
    node.write(&lines(0..3_000)).await;
    node.query("FLUSH").await;

    for (keys, groups, outputs) in [
        ("device_id, os", 12, 1..=1),
        ("device_id, date_trunc('minute', time)", 3_000, 3..=8),
        ("time", 18_000, 9..=9),
    ] {
        let states = format!("SELECT count(*) AS n FROM phone GROUP BY {keys}");
        let sql = format!("SELECT count(*) AS found, sum(n) AS total FROM ({states})");
        let expected = format!("found,total\n{groups},18000\n");
        assert_eq!(node.query(&sql).await, expected, "{sql}");

        let plan = node.query(&format!("EXPLAIN ANALYZE VERBOSE {sql}")).await;
        // The second copy of the plan has the metrics of each partition.
        let line = plan.lines().rfind(|l| l.contains("sized by its input"));
        let line = line.unwrap_or_else(|| panic!("{plan}"));
        let used = line.matches("output_rows{").count();
        assert!(outputs.contains(&used), "{used} outputs: {plan}");
    }

    // The inputs of a join would get different sizes.
    let sql = "SELECT count(*) AS n FROM (SELECT time, max(v) AS v FROM phone GROUP BY 1) a JOIN \
               (SELECT time, max(v) AS v FROM phone WHERE v = 3 GROUP BY 1) b USING (time) \
               WHERE a.v = b.v";
    assert_eq!(node.query(sql).await, "n\n450\n");
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn runs_from_files_are_expanded_when_most_rows_are_groups() {
    let node = start_node().await;
    node.write(&lines(0..50_000)).await;
    node.query("FLUSH").await;
    let sql = "SELECT count(*) AS n, count(DISTINCT os) AS systems, sum(v) AS v FROM (SELECT os, \
               time, max(v) AS v FROM phone GROUP BY 1, 2)";
    assert_eq!(node.query(sql).await, "n,systems,v\n300000,2,5850000.0\n");
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_keys_with_the_device_skip_the_repartition() {
    let node = start_node().await;
    node.write(&lines(0..10)).await;
    let by_device = "SELECT device_id, max(v) AS m FROM phone GROUP BY 1";
    let join = format!("SELECT * FROM ({by_device}) a JOIN ({by_device}) b USING (device_id)");
    for (sql, skipped) in [
        (by_device, 1),
        ("SELECT os, max(v) FROM phone GROUP BY 1", 0),
        // Only the build side is gathered into one partition.
        (join.as_str(), 1),
    ] {
        let plan = node.query(&format!("EXPLAIN {sql}")).await;
        assert_eq!(plan.matches(", skipped").count(), skipped, "{plan}");
    }
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn windows_by_device_need_no_repartition_and_sort_only_within_a_device() {
    let node = start_node().await;
    node.write(&lines(0..10)).await;
    let by_time = "OVER (PARTITION BY device_id ORDER BY time)";
    let changes = format!("SELECT device_id, time, v - lag(v) {by_time} AS d FROM phone");
    let top =
        "SELECT * FROM phone QUALIFY row_number() OVER (PARTITION BY device_id ORDER BY v) < 3";
    for (sql, sort) in [
        (format!("{changes} ORDER BY device_id, time"), None),
        (format!("SELECT sum(d) {by_time} FROM ({changes})"), None),
        (
            format!("SELECT device_id, max(d) FROM ({changes}) GROUP BY 1"),
            None,
        ),
        (
            "SELECT lag(v) OVER (PARTITION BY os, device_id ORDER BY time DESC) FROM phone".into(),
            Some(", by device"),
        ),
        (top.into(), Some(", by device, only the top rows")),
    ] {
        let plan = node.query(&format!("EXPLAIN {sql}")).await;
        assert!(!plan.contains("RepartitionExec"), "{plan}");
        match (plan.lines().find(|line| line.contains("SortExec")), sort) {
            (Some(line), Some(label)) => assert!(line.ends_with(label), "{plan}"),
            (line, label) => assert_eq!(line, label, "{plan}"),
        }
    }
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn latest_rows_before_an_upper_bound_are_found_without_a_full_scan() {
    let node = start_node().await;
    node.write(&lines(0..500)).await;
    node.query("FLUSH").await;
    // All rows are before the first bound. The second one has six rows per device in its last
    // minute.
    for (end, max_rows) in [("02:00:00", DEVICES), ("01:00:00", 6 * DEVICES)] {
        let sql = format!(
            "SELECT device_id, last(v, time) FROM phone WHERE time < '1970-01-01T{end}Z' GROUP BY 1"
        );
        let options = RunOptions::unrestricted();
        let mut result = node.engine.run("default", &sql, options).await.unwrap();
        let mut groups = 0;
        while let Some(batch) = result.next().await {
            groups += batch.unwrap().num_rows() as i64;
        }
        let scanned = result.summary().rows_scanned as i64;
        assert_eq!(groups, DEVICES, "{sql}");
        assert!(scanned <= max_rows, "{sql}: {scanned} rows");
    }
    node.cluster.shutdown().await;
}
