//! Queries about the present must not scan more rows when a table has more history, and queries
//! about some devices must scan only their rows. Both hold on one node and on a cluster.

use std::ops::Range;

use query::{Format, Optimizations, PartialResults, RunOptions};
use test_support::{TestCluster, TestNode};

const MINUTE: i64 = 60_000_000_000;
const DAY: i64 = 1_440 * MINUTE;
const DEVICES: i64 = 20;
const INTERVAL: i64 = 10 * MINUTE;
const ROWS_PER_DEVICE_AND_DAY: i64 = DAY / INTERVAL;

/// Spellings of "the latest rows". Their results have no ties, whatever the data.
pub(crate) const PRESENT_QUERIES: [&str; 45] = [
    "SELECT * FROM (SELECT *, row_number() OVER (PARTITION BY device_id, os ORDER BY time DESC) \
     AS k FROM phone) WHERE k = 1 ORDER BY device_id, os",
    "WITH ranked AS (SELECT device_id, os, time, v, rank() OVER (PARTITION BY device_id ORDER BY \
     time DESC) AS k FROM phone) SELECT * FROM ranked r WHERE r.k < 2 ORDER BY 1, 2",
    "SELECT os, device_id, time, n FROM phone QUALIFY dense_rank() OVER (PARTITION BY os ORDER BY \
     time DESC) <= 1 ORDER BY 1, 2",
    "SELECT device_id, os, time, v FROM phone WHERE os = 'a' AND time < '1970-01-02T05:00:00Z' \
     QUALIFY 1 = row_number() OVER (PARTITION BY device_id ORDER BY time DESC) ORDER BY 1",
    "SELECT * FROM (SELECT device_id, os, time, v, row_number() OVER (PARTITION BY device_id \
     ORDER BY time DESC, os) AS k FROM phone WHERE device_id LIKE 'p1%') WHERE k BETWEEN 2 AND 3 \
     AND v > 10 ORDER BY 1, k",
    "SELECT device_id, os, time, v - lead(v) OVER w AS change FROM phone WINDOW w AS (PARTITION \
     BY device_id, os ORDER BY time DESC) QUALIFY row_number() OVER w IN (1, 2) ORDER BY 1, 2, 3",
    "SELECT device_id, os, time, v, s FROM phone WHERE s IS NOT NULL QUALIFY row_number() OVER \
     (PARTITION BY device_id, os ORDER BY time DESC) <= 2 ORDER BY 1, 2, 3",
    "SELECT device_id, os, time, n, s FROM phone WHERE n IS NOT NULL OR s IS NOT NULL QUALIFY \
     row_number() OVER (PARTITION BY device_id, os ORDER BY time DESC) = 1 ORDER BY 1, 2",
    "SELECT device_id, os, time, v FROM phone QUALIFY time = max(time) OVER (PARTITION BY \
     device_id) ORDER BY 1, 2",
    "SELECT DISTINCT device_id, first_value(v) OVER (PARTITION BY device_id ORDER BY time DESC, \
     os) AS v FROM phone ORDER BY 1",
    "SELECT p.* FROM phone p JOIN (SELECT device_id, max(time) AS t FROM phone GROUP BY \
     device_id) l ON p.device_id = l.device_id AND p.time = l.t ORDER BY p.device_id, p.os",
    "WITH l AS (SELECT device_id, max(time) AS time FROM phone WHERE time < \
     '1970-01-02T05:00:00Z' GROUP BY 1) SELECT device_id, os, time, v FROM l LEFT JOIN phone \
     USING (device_id, time) ORDER BY 1, 2",
    "SELECT p.device_id, p.time, p.v FROM phone p, (SELECT device_id, max(time) AS t FROM phone \
     WHERE os = 'a' GROUP BY 1) l WHERE p.device_id = l.device_id AND p.time = l.t AND p.os = 'a' \
     AND p.v > 10 ORDER BY 1",
    "SELECT p.device_id, p.os, p.time FROM phone p JOIN (SELECT device_id, max(time) AS t FROM \
     phone WHERE os = 'b' GROUP BY 1) l ON p.device_id = l.device_id AND p.time = l.t ORDER BY 1, 2",
    "SELECT * FROM phone WHERE (device_id, time) IN (SELECT device_id, max(time) FROM phone GROUP \
     BY device_id) ORDER BY device_id, os",
    "SELECT * FROM phone p WHERE time = (SELECT max(time) FROM phone q WHERE q.device_id = \
     p.device_id) ORDER BY device_id, os",
    "SELECT * FROM phone p WHERE time = (SELECT time FROM phone q WHERE q.device_id = \
     p.device_id ORDER BY time DESC LIMIT 1) ORDER BY device_id, os",
    "SELECT * FROM phone WHERE time = (SELECT max(time) FROM phone) ORDER BY device_id, os",
    "SELECT * FROM phone WHERE time IN (SELECT max(time) FROM phone) ORDER BY device_id, os",
    "SELECT d.device_id, r.time, r.v FROM (SELECT DISTINCT device_id FROM phone) d, LATERAL \
     (SELECT time, v FROM phone p WHERE p.device_id = d.device_id ORDER BY time DESC, os LIMIT 2) \
     r ORDER BY 1, 2, 3",
    "SELECT * FROM phone WHERE time = ANY (SELECT max(time) FROM phone) ORDER BY device_id, os",
    "SELECT device_id, last(round(v * 1.8 + 32, 1), time) AS v, last(-n / 2, time) AS n, \
     last(abs(v) / 4, time) AS a FROM phone GROUP BY 1 ORDER BY 1",
    "SELECT device_id, max(time) AS t, max(os) AS os FROM phone GROUP BY 1 ORDER BY 1",
    "SELECT device_id, last(v, time), last(n, time), last(s, time) FROM phone GROUP BY 1 ORDER BY 1",
    "SELECT device_id, last(s, time) FROM phone WHERE time <= '1970-01-02T05:00:00Z' GROUP BY 1 \
     ORDER BY 1",
    "SELECT first_value(v ORDER BY time DESC, device_id, os) FILTER (WHERE s IS NOT NULL) AS v, \
     max(time) FILTER (WHERE s IS NOT NULL) AS t FROM phone",
    "SELECT last(s, time), count(DISTINCT os), count(DISTINCT device_id) FROM phone",
    "SELECT DISTINCT ON (device_id) device_id, time, v FROM phone WHERE device_id IN (SELECT \
     device_id FROM latest(phone) WHERE v > 10) ORDER BY device_id, time DESC, os",
    "SELECT d.site, max(p.time) AS t, last(p.s, p.time) AS s FROM (VALUES ('p1', 'x'), ('p2', \
     'x'), ('p3', 'y'), ('none', 'z')) d(id, site) LEFT JOIN phone p ON p.device_id = d.id GROUP \
     BY 1 ORDER BY 1",
    "SELECT site, p.device_id, time FROM phone p JOIN (VALUES ('p1', 'x'), ('p1', 'y'), ('p2', \
     'y')) d(id, site) ON device_id = id QUALIFY rank() OVER (PARTITION BY site ORDER BY time \
     DESC) <= 3 ORDER BY 1, 2, 3",
    "SELECT device_id, max(time) AS t FROM (SELECT device_id, time FROM phone WHERE os = 'a' \
     UNION ALL SELECT os, time FROM phone) GROUP BY 1 ORDER BY 1",
    "SELECT device_id, last_seen, clock_ahead FROM system.devices ORDER BY 1",
    "SELECT * FROM device_state(phone) ORDER BY device_id",
    "SELECT * FROM device_state(phone, os) WHERE v > 10 ORDER BY device_id, os",
    "SELECT device_id, max(time) AS t, last(v, time) FILTER (WHERE time <= \
     '1970-01-02T05:00:00Z') AS v FROM phone GROUP BY 1 ORDER BY 1",
    "SELECT device_id, last(n, time) FILTER (WHERE time <= '1970-01-02T05:00:00Z') AS n, last(s, \
     time) FILTER (WHERE time <= '1970-01-02T05:00:00Z') AS s FROM phone GROUP BY 1 ORDER BY 1",
    "SELECT count(*) FROM system.devices WHERE last_seen > '1970-01-02T00:00:00Z'",
    "SELECT * FROM phone ORDER BY time DESC, device_id, os LIMIT 1",
    "SELECT * FROM phone ORDER BY time DESC, device_id, os LIMIT 100",
    "SELECT * FROM phone ORDER BY time DESC, device_id, os LIMIT 20 OFFSET 20",
    "SELECT * FROM phone WHERE device_id = 'p3' ORDER BY time DESC, os LIMIT 10",
    "SELECT * FROM phone WHERE device_id LIKE 'p1%' ORDER BY time DESC, device_id, os LIMIT 10",
    "SELECT time, n, s FROM phone WHERE n IS NOT NULL OR s IS NOT NULL ORDER BY time DESC, \
     device_id, os LIMIT 1",
    "SELECT time, device_id, os FROM phone WHERE device_id IN (SELECT device_id FROM \
     latest(phone) WHERE v > 10) ORDER BY time DESC, device_id, os LIMIT 5",
    "SELECT * FROM (SELECT time, device_id, os FROM phone ORDER BY time DESC, device_id, os LIMIT \
     30) ORDER BY time, device_id, os",
];

/// Conditions that select the device `p2` and perhaps `p3`.
const DEVICE_CONDITIONS: [&str; 14] = [
    "device_id LIKE 'p2%'",
    "device_id LIKE '_2'",
    "device_id ILIKE 'P2%'",
    "starts_with(device_id, 'p2')",
    "left(device_id, 2) = 'p2'",
    "device_id >= 'p2' AND device_id < 'p4'",
    "device_id BETWEEN 'p2' AND 'p3'",
    "device_id ~ '^p[23]'",
    "regexp_like(device_id, '^p2.*') OR device_id = 'p3'",
    "device_id IN (SELECT device_id FROM latest(phone) WHERE device_id > 'p19' ORDER BY 1 LIMIT 2)",
    "device_id = ANY (SELECT device_id FROM latest(phone) WHERE device_id LIKE 'p3%')",
    "device_id IN (SELECT 'p2' UNION SELECT 'p3' UNION SELECT NULL)",
    "EXISTS (SELECT 1 FROM latest(phone) l WHERE l.device_id = phone.device_id AND l.device_id \
     LIKE 'p3%')",
    "device_id IN (SELECT device_id FROM system.devices WHERE device_id LIKE 'p2%')",
];

/// Returns queries for all rows of one or two devices.
pub(crate) fn device_queries() -> impl Iterator<Item = String> {
    DEVICE_CONDITIONS.into_iter().map(|condition| {
        format!("SELECT count(*), sum(n), min(time), max(s) FROM phone WHERE {condition}")
    })
}

/// Writes `days` of rows for each device. Only two devices have the field `s`.
async fn write_days(node: &TestNode, days: Range<i64>) {
    for day in days {
        let mut lines = Vec::new();
        for tick in 0..ROWS_PER_DEVICE_AND_DAY {
            for device in 0..DEVICES {
                let os = ["a", "b"][device as usize % 2];
                let text = if device % 10 == 1 { ",s=\"x\"" } else { "" };
                let time = day * DAY + tick * INTERVAL + device;
                lines.push(format!(
                    "phone,device_id=p{device},os={os} v={},n={tick}i{text} {time}",
                    device + tick % 7
                ));
            }
        }
        node.write(&lines.join("\n")).await;
    }
}

/// Returns the result of `sql` and the number of rows that it scanned.
async fn run_with(node: &TestNode, sql: &str, options: RunOptions) -> (String, i64) {
    let mut result = node
        .engine
        .run("default", sql, options)
        .await
        .unwrap_or_else(|e| panic!("{sql}: {e}"));
    let mut batches = Vec::new();
    while let Some(batch) = result.next().await {
        batches.push(batch.unwrap_or_else(|e| panic!("{sql}: {e}")));
    }
    let csv = Format::Csv.write(result.schema(), &batches).unwrap();
    let scanned = result.summary().rows_scanned as i64;
    (String::from_utf8(csv).unwrap(), scanned)
}

/// Checks the result of `sql` against the unoptimized plan, and returns the rows that it scanned.
async fn checked_scan(node: &TestNode, sql: &str) -> i64 {
    let unoptimized = RunOptions {
        optimizations: Optimizations::Off,
        ..RunOptions::unrestricted()
    };
    let (result, scanned) = run_with(node, sql, RunOptions::unrestricted()).await;
    assert_eq!(
        result,
        node.try_query(sql, unoptimized).await.unwrap(),
        "{sql}"
    );
    assert!(result.lines().count() > 1, "{sql}");
    scanned
}

async fn check_rows_scanned(node: &TestNode) {
    // One device ends before all others begin, so no recent time range has every latest row.
    write_days(node, 0..1).await;
    node.write(&format!(
        "phone,device_id=gone,os=a v=50,n=1i {}",
        -20 * DAY
    ))
    .await;
    node.query("FLUSH").await;
    write_days(node, 1..2).await;

    let mut before = Vec::new();
    for sql in PRESENT_QUERIES {
        before.push(checked_scan(node, sql).await);
    }
    let mut failures = Vec::new();
    for sql in device_queries() {
        let scanned = checked_scan(node, &sql).await;
        if scanned > 2 * 2 * ROWS_PER_DEVICE_AND_DAY + 2 * DEVICES {
            failures.push(format!("{scanned} rows: {sql}"));
        }
    }

    write_days(node, -10..0).await;
    node.query("FLUSH").await;
    let day_rows = DEVICES * ROWS_PER_DEVICE_AND_DAY;
    for (sql, before) in PRESENT_QUERIES.into_iter().zip(before) {
        // Whether a shard reads its first time range depends on which shard is faster.
        let allowed = if sql.contains(" LIMIT ") {
            day_rows
        } else {
            before
        };
        let (_, after) = run_with(node, sql, RunOptions::unrestricted()).await;
        if before > day_rows || after > allowed {
            failures.push(format!("{before} rows, then {after}: {sql}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn rows_scanned_do_not_grow_with_history() {
    let node = TestNode::start().await;
    check_rows_scanned(&node).await;
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn rows_scanned_do_not_grow_with_history_on_a_cluster() {
    let test_cluster = TestCluster::start(&["storage", "storage", "query"], 3, 1).await;
    check_rows_scanned(test_cluster.node(2)).await;
    test_cluster.shutdown().await;
}

/// A query that may skip shards is not forwarded, and a remote scan has no dynamic filter.
#[tokio::test(flavor = "multi_thread")]
async fn remote_scans_omit_older_rows_and_other_devices() {
    let test_cluster = TestCluster::start(&["storage", "query"], 1, 1).await;
    let node = test_cluster.node(1);
    write_days(node, 0..3).await;
    node.query("FLUSH").await;

    for (sql, max_rows) in [
        (
            "SELECT time FROM phone ORDER BY time DESC LIMIT 3",
            10 * DEVICES,
        ),
        (
            "SELECT device_id, max(time) FROM phone GROUP BY 1 ORDER BY 1",
            DEVICES,
        ),
        (
            "SELECT count(*) FROM phone WHERE upper(device_id) LIKE 'P2%'",
            3 * ROWS_PER_DEVICE_AND_DAY,
        ),
    ] {
        let options = RunOptions {
            partial: PartialResults::Allow,
            ..RunOptions::unrestricted()
        };
        let (result, scanned) = run_with(node, sql, options).await;
        assert_eq!(result, node.query(sql).await, "{sql}");
        assert!(scanned <= max_rows, "{sql}: {scanned} rows");
    }
    test_cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn row_in_the_far_future_does_not_widen_the_scan_for_the_newest_rows() {
    const NEWEST: &str = "SELECT * FROM phone ORDER BY time DESC, device_id LIMIT 100";
    let node = TestNode::start().await;
    write_days(&node, 0..10).await;
    node.query("FLUSH").await;
    let before = checked_scan(&node, NEWEST).await;

    write_days(&node, 10..11).await;
    let future = (0..DEVICES).map(|i| format!("phone,device_id=p{i} v=1 {}", (20_000 + i) * DAY));
    node.write(&future.collect::<Vec<_>>().join("\n")).await;
    let in_memory = checked_scan(&node, NEWEST).await;
    node.query("FLUSH").await;
    let flushed = checked_scan(&node, NEWEST).await;
    node.query("COMPACT").await;
    let compacted = checked_scan(&node, NEWEST).await;

    // The faster shard may read one more time range before the other one ends the query. The last
    // chunk of a memtable has both the future rows and the last day. So has the `late/` file that it is
    // flushed to, which has no row counts by day. A shard then reads that day in one range.
    let day_rows = DEVICES * ROWS_PER_DEVICE_AND_DAY;
    assert!(before < day_rows, "{before}");
    assert!(in_memory < 2 * day_rows, "{in_memory}");
    assert!(flushed <= day_rows + DEVICES, "{flushed}");
    assert!(compacted < day_rows, "{compacted}");
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn row_in_the_far_future_does_not_widen_the_search_for_other_devices() {
    let node = TestNode::start().await;
    write_days(&node, 0..3).await;
    let future = (0..8).map(|i| format!("phone,device_id=p{},os=a v=1 {}", 2 * i, 20_000 * DAY));
    node.write(&future.collect::<Vec<_>>().join("\n")).await;
    node.query("FLUSH").await;

    let sql = "SELECT device_id, time FROM phone QUALIFY row_number() OVER (PARTITION BY device_id \
               ORDER BY time DESC) <= 2 ORDER BY 1, 2";
    let scanned = checked_scan(&node, sql).await;
    assert!(scanned < DEVICES * ROWS_PER_DEVICE_AND_DAY / 4, "{scanned}");
    node.cluster.shutdown().await;
}
