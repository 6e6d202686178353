//! Queries that return many fields, most of which bypass the optimizer.

use query::{Optimizations, RunOptions};
use test_support::TestNode;

const FIELDS: usize = 100;

const QUERIES: [&str; 19] = [
    "SELECT * FROM car ORDER BY time",
    "SELECT * FROM car WHERE f40 > 41 AND device_id = 'd1' ORDER BY time DESC LIMIT 2",
    "SELECT * FROM car WHERE false",
    "SELECT * FROM car AS c ORDER BY c.f9 DESC, time LIMIT 3 OFFSET 1",
    "SELECT * FROM car ORDER BY current_date, time",
    "WITH c AS (SELECT * FROM car ORDER BY time LIMIT 1) SELECT * FROM c",
    "WITH c AS (SELECT * FROM car JOIN (SELECT 'o1' AS os) o USING (os)) \
     SELECT * FROM c ORDER BY time",
    "SELECT * EXCLUDE (f7, f50) FROM car ORDER BY time",
    "SELECT f9, f8, * EXCLUDE (f8, f9) FROM car ORDER BY time",
    "SELECT * REPLACE (f4 AS f12, f20 + 1 AS f20) FROM car ORDER BY time",
    "SELECT * FROM (SELECT *, f1 * 2 AS twice FROM car) WHERE twice > 4 ORDER BY time",
    "SELECT * FROM car QUALIFY row_number() OVER (PARTITION BY device_id ORDER BY time DESC) = 1 \
     ORDER BY time",
    "SELECT DISTINCT * FROM car ORDER BY time",
    "SELECT * FROM car WHERE f0 IN (SELECT f4 FROM car) ORDER BY time",
    "SELECT * FROM latest(car) ORDER BY time",
    "SELECT * FROM device_state(car) ORDER BY device_id",
    "SELECT * FROM device_state(car) AS state WHERE device_id = 'd2'",
    "SELECT * FROM device_state(car, os) WHERE f41 > 43 ORDER BY 2, 3 LIMIT 3",
    "SELECT * EXCLUDE (f3) FROM device_state(car) ORDER BY f4 DESC, device_id",
];

/// Writes fields of all types, of which each row lacks a different fifth.
async fn populated_node() -> TestNode {
    let line = |row: usize| {
        let field = |n: usize| match n % 4 {
            0 => format!("f{n}={}.5", n + row),
            1 => format!("f{n}={}i", n + row),
            2 => format!("f{n}=\"s{}\"", n + row),
            _ => format!("f{n}={}", (n + row).is_multiple_of(3)),
        };
        let present = (0..FIELDS).filter(|n| row == 0 || !(n + row).is_multiple_of(5));
        let fields = Vec::from_iter(present.map(field)).join(",");
        let device = row % 3;
        let os = row % 2;
        let time = (row + 1) * 1_000;
        format!("car,device_id=d{device},os=o{os} {fields} {time}\n")
    };
    let node = TestNode::start().await;
    node.write(&String::from_iter((0..12).map(line))).await;
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn wide_results_equal_those_without_optimizations() {
    let node = populated_node().await;
    for sql in QUERIES {
        let unoptimized = RunOptions {
            optimizations: Optimizations::Off,
            ..RunOptions::unrestricted()
        };
        let expected = node.try_query(sql, unoptimized).await.unwrap();
        // The second execution may have a cached plan.
        for _ in 0..2 {
            assert_eq!(node.query(sql).await, expected, "{sql}");
        }
    }
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn optimizer_sees_only_a_few_fields_of_a_wide_result() {
    let node = populated_node().await;
    for source in ["car", "latest(car)", "device_state(car)"] {
        let sql = format!("EXPLAIN VERBOSE SELECT * FROM {source} WHERE f41 > 43");
        let plans = node.query(&sql).await;
        let (_, steps) = plans.split_once("\nlogical_plan after").unwrap();
        let (steps, results) = steps.split_once("\nlogical_plan,").unwrap();
        assert!(steps.contains("f41") && !steps.contains("f77"), "{steps}");
        assert!(results.contains("f77"), "{results}");
    }
    node.cluster.shutdown().await;
}
