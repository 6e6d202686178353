//! Queries over sources that mostly share no row, where the merge is skipped, field filters reach
//! the files and metadata answers aggregates. They must agree with the unoptimized plans.

use query::{Optimizations, RunOptions};
use test_support::TestCluster;
use test_support::TestNode;

const HOUR: i64 = 3_600_000_000_000;

const QUERIES: [&str; 10] = [
    "SELECT count(*) FROM phone",
    "SELECT count(*), min(time), max(time) FROM phone",
    "SELECT count(v), count(os), min(v), max(v), min(n), max(u) FROM phone",
    "SELECT count(*), max(n) FROM phone WHERE time >= '1970-01-01T02:00:00Z' AND time < \
     '1970-01-01T07:00:00Z'",
    "SELECT device_id, time, v, n FROM phone WHERE v > 40 ORDER BY device_id, time",
    "SELECT DISTINCT device_id FROM phone WHERE v <= 0 AND time > '1970-01-01T01:00:00Z' ORDER BY 1",
    "SELECT count(*), sum(n) FROM phone WHERE n < 2.5 AND NOT charging",
    "SELECT count(*), sum(n) FROM phone WHERE u > 9223372036854775808 AND charging",
    "SELECT time, v FROM phone WHERE device_id = 'p3' AND os = 'b' ORDER BY time",
    "SELECT os, sum(v) FROM phone WHERE os IN ('a', 'c') OR os IS NULL GROUP BY os ORDER BY os",
];

/// Returns one point of each of twelve devices for each of `hours`.
fn points(hours: &[i64]) -> String {
    let mut lines = String::new();
    for hour in hours {
        for device in 0..12 {
            let os = ["a", "b"][device as usize % 2];
            let n = hour * 3 + device - 5;
            let u = i64::MAX as u64 - 10 + (hour * device) as u64;
            lines += &format!(
                "phone,device_id=p{device},os={os} v={n},n={n}i,u={u}u,charging={} {}\n",
                if n % 3 == 0 { "t" } else { "f" },
                hour * HOUR
            );
        }
    }
    lines
}

async fn assert_plans_agree(node: &TestNode, step: &str) {
    for sql in QUERIES {
        let unoptimized = RunOptions {
            optimizations: Optimizations::Off,
            ..RunOptions::unrestricted()
        };
        let expected = node.try_query(sql, unoptimized).await.unwrap();
        assert_eq!(node.query(sql).await, expected, "after {step}: {sql}");
    }
}

async fn rows_scanned(node: &TestNode, sql: &str) -> u64 {
    let options = RunOptions::unrestricted();
    let mut result = node.engine.run("default", sql, options).await.unwrap();
    while let Some(batch) = result.next().await {
        batch.unwrap();
    }
    result.summary().rows_scanned
}

#[tokio::test(flavor = "multi_thread")]
async fn unmerged_reads_agree_after_late_rows_overwrites_deletes_and_a_split() {
    let test_cluster = TestCluster::start(&["storage", "storage", "query"], 3, 1).await;
    let node = test_cluster.node(2);
    // Batches arrive out of order, within a memtable and across flushes.
    for hours in [[0, 3, 1], [2, 6, 4]] {
        node.write(&points(&hours)).await;
        node.query("FLUSH").await;
    }
    node.write(&points(&[7, 5])).await;
    assert_plans_agree(node, "late rows").await;
    assert_eq!(
        node.query("SELECT count(*) AS n FROM phone").await,
        "n\n96\n"
    );
    // One row of metadata for each source of the three shards.
    assert!(rows_scanned(node, QUERIES[0]).await <= 9);
    // The files have no such value, so at most the memtables are read.
    assert!(rows_scanned(node, "SELECT n FROM phone WHERE v > 25").await <= 24);

    // The old values must match no filter, and the new ones must keep the other fields.
    node.write(&format!(
        "phone,device_id=p11,os=b v=-0.0 {}\nphone,device_id=p0,os=a v=50 0",
        6 * HOUR
    ))
    .await;
    assert_plans_agree(node, "overwrites").await;
    // Metadata still answers, and the files are still pruned.
    assert!(rows_scanned(node, QUERIES[0]).await <= 9);
    assert!(rows_scanned(node, "SELECT n FROM phone WHERE v > 25").await <= 26);
    for command in [
        "FLUSH",
        "DELETE FROM phone WHERE device_id = 'p10'",
        "COMPACT",
    ] {
        node.query(command).await;
        assert_plans_agree(node, command).await;
    }

    node.write(&points(&[7, 8])).await;
    let parent = node.cluster.metadata().shards()[0];
    test_cluster.split_shard(parent).await;
    assert_plans_agree(node, "a split").await;
    test_cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_field_filters_stay_above_the_scan() {
    let node = TestNode::start().await;
    node.write(&points(&[0, 1])).await;
    let sql = "EXPLAIN SELECT time, v FROM phone WHERE device_id = 'p3' AND os = 'b' AND time > \
               '1970-01-01T00:30:00Z' ORDER BY time";
    let plan = node.query(sql).await;
    assert!(
        !plan.contains("FilterExec") && !plan.contains("SortExec"),
        "{plan}"
    );
    let plan = node.query("EXPLAIN SELECT v FROM phone WHERE n > 4").await;
    assert!(
        plan.contains("FilterExec") && plan.contains("n in 5.0..=inf"),
        "{plan}"
    );
    node.cluster.shutdown().await;
}
