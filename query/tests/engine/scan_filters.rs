//! Conditions and top-k thresholds that a scan evaluates, and joins on its runs. They must agree with the unoptimized plans.

use std::fmt::Write;

use query::{Optimizations, RunOptions};
use test_support::{TestCluster, TestNode};

const DEVICES: i64 = 12;
/// Enough for batches that are slices of the cached pages, and for a sort to have a threshold.
const REPORTS: i64 = 1_500;
const SECOND: i64 = 1_000_000_000;

const QUERIES: [&str; 24] = [
    "SELECT count(*), sum(n) FROM car WHERE note LIKE '%overheat%'",
    "SELECT model, count(*) FROM car WHERE upper(model) LIKE '%LONG%' AND v > 50 GROUP BY 1 ORDER BY 1",
    "SELECT count(*), sum(v), count(note) FROM car WHERE n % 3 = 0 AND (v < 20 OR NOT parked)",
    "SELECT count(*) FROM car WHERE note IS NULL AND (model IS NULL OR v = 7)",
    "SELECT count(*) FROM car WHERE extract(minute FROM time) = 3 AND device_id <> 'c3'",
    "SELECT device_id, time, note, parked FROM car WHERE v = 99 AND n > 1400 ORDER BY 1, 2",
    // The guards must precede the terms that fail without them.
    "SELECT count(*) FROM car WHERE n <> 0 AND 3000 / n > 7",
    "SELECT count(*) FROM car WHERE note NOT LIKE 'E%' AND note::INT > 2",
    "SELECT device_id, time, v FROM car ORDER BY v DESC NULLS LAST, device_id, time LIMIT 9",
    "SELECT device_id, time, v FROM car ORDER BY v DESC, time DESC, device_id LIMIT 9",
    "SELECT v FROM car ORDER BY v DESC LIMIT 3",
    "SELECT device_id, time, n FROM car WHERE parked ORDER BY n DESC, device_id LIMIT 30 OFFSET 5",
    "SELECT device_id, time FROM car WHERE v > 90 ORDER BY time DESC, device_id LIMIT 4",
    "SELECT count(*) FROM (SELECT n FROM car WHERE v > 90 LIMIT 17)",
    "SELECT sum(step) FROM (SELECT n - lag(n) OVER (PARTITION BY device_id ORDER BY time) AS step
     FROM car WHERE v > 30 AND model LIKE 'm%')",
    "SELECT site, count(*), sum(v - top) FROM car JOIN sites USING (device_id) WHERE v > top
     GROUP BY 1 ORDER BY 1",
    "SELECT count(*), count(site), sum(top) FROM car LEFT JOIN sites s
     ON car.device_id = s.device_id AND v > top",
    "SELECT count(*), count(top) FROM car LEFT JOIN (SELECT * FROM sites WHERE top < 0) s USING (device_id)",
    "SELECT count(*) FROM car WHERE EXISTS (SELECT 1 FROM sites s WHERE s.device_id = car.device_id AND top < v)",
    "SELECT count(*) FROM car WHERE NOT EXISTS (SELECT 1 FROM sites s WHERE s.site = car.model)",
    // This key is repeated, and NULL on both sides.
    "SELECT count(*), sum(top) FROM car JOIN sites ON model = site",
    "SELECT count(*) FROM car JOIN (SELECT device_id, avg(v) AS usual FROM car GROUP BY 1) a USING (device_id)
     WHERE v > usual + 30",
    "SELECT count(*) FROM car JOIN (SELECT DISTINCT note FROM car) a USING (note)",
    "WITH RECURSIVE r(i) AS (SELECT 0 UNION ALL
         SELECT i + 1 FROM r, (SELECT n FROM car ORDER BY n DESC LIMIT 1) AS newest WHERE i < 2)
     SELECT count(*) FROM r",
];

fn points(reports: impl Iterator<Item = i64>, salt: i64) -> String {
    let mut lines = String::new();
    for n in reports {
        for device in 0..DEVICES {
            let model = [",model=m1", ",model=a\\ long\\ model\\ name", ""][device as usize % 3];
            let mixed = (n * 31 + device * 17 + salt) % 101;
            let parked = if n / 40 % 2 == 0 { "t" } else { "f" };
            write!(
                lines,
                "car,device_id=c{device}{model} n={n}i,parked={parked}"
            )
            .unwrap();
            if mixed < 100 {
                write!(lines, ",v={mixed}").unwrap();
            }
            match mixed % 20 {
                0 => write!(lines, ",note=\"E{} overheat in module\"", n % 4).unwrap(),
                1 => write!(lines, ",note=\"{}\"", n % 5).unwrap(),
                _ => {}
            }
            writeln!(lines, " {}", n * SECOND).unwrap();
        }
    }
    lines
}

async fn create_sites(node: &TestNode) {
    node.query("CREATE ATTRIBUTE TABLE sites (device_id TAG, site TEXT, top DOUBLE)")
        .await;
    node.query("INSERT INTO sites VALUES ('c0', 'm1', 90), ('c3', 'm1', 10), ('c4', NULL, 50), ('c7', 'x', NULL), ('c99', 'y', 1)").await;
}

async fn assert_plans_agree(node: &TestNode, step: &str) {
    for sql in QUERIES {
        let unoptimized = RunOptions {
            optimizations: Optimizations::Off,
            ..RunOptions::unrestricted()
        };
        let expected = node.try_query(sql, unoptimized).await.unwrap();
        // The second run finds the plan and the pages in their caches.
        for run in 0..2 {
            assert_eq!(node.query(sql).await, expected, "{step}, run {run}: {sql}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn filtered_scans_agree_after_late_and_repeated_rows_deletes_and_updates() {
    let node = TestNode::start().await;
    node.write(&points((0..REPORTS).filter(|n| n % 50 != 7), 0))
        .await;
    node.query("FLUSH").await;
    create_sites(&node).await;
    assert_plans_agree(&node, "one flush").await;

    node.write(&points((7..REPORTS).step_by(25), 5)).await;
    assert_plans_agree(&node, "late and repeated rows").await;

    node.query("FLUSH").await;
    node.query("DELETE FROM car WHERE device_id = 'c4' AND n > 700")
        .await;
    node.query("UPDATE car SET v = 99 WHERE device_id = 'c5' AND n > 1450")
        .await;
    assert_plans_agree(&node, "a delete and an update").await;
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn filtered_scans_agree_on_a_node_without_shards() {
    let cluster = TestCluster::start(&["storage", "storage", "query"], 2, 1).await;
    let node = cluster.node(2);
    node.write(&points(1_380..REPORTS, 0)).await;
    node.query("FLUSH").await;
    create_sites(node).await;
    assert_plans_agree(node, "remote shards").await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scan_returns_only_the_rows_that_pass_and_reports_the_error_of_a_condition() {
    let node = TestNode::start().await;
    node.write(&points(0..100, 0)).await;
    node.query("FLUSH").await;

    let plan = node
        .query("EXPLAIN ANALYZE SELECT time FROM car WHERE note LIKE '%heat%'")
        .await;
    assert!(
        plan.contains("where note") && !plan.contains("FilterExec"),
        "{plan}"
    );
    let plan = node
        .query("EXPLAIN ANALYZE SELECT * FROM car ORDER BY v, time LIMIT 3")
        .await;
    assert!(plan.contains("top rows only"), "{plan}");

    let sql = "SELECT time FROM car WHERE 7 / n = 1";
    let error = node
        .try_query(sql, RunOptions::unrestricted())
        .await
        .unwrap_err();
    assert!(error.to_string().contains("zero"), "{error}");
    assert_eq!(error.kind(), model::ErrorKind::InvalidRequest);
    node.cluster.shutdown().await;
}
