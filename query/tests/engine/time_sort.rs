//! `ORDER BY time` over several partitions, which one algorithm sorts at once.

use std::fmt::Write;

use query::{Optimizations, RunOptions};
use test_support::TestNode;

const DEVICES: usize = 30;
/// Enough for several output batches.
const REPORTS: usize = 700;

/// Starts a node whose devices report in pairs, at the same times.
async fn start_fleet() -> TestNode {
    let node = TestNode::start_with(|o| (o.threads, o.small_query_rows) = (4, 0)).await;
    let mut lines = String::new();
    for n in 0..REPORTS {
        for device in 0..DEVICES {
            let model = [",model=m1", ",model=a\\ long\\ model\\ name", ""][device % 3];
            let mixed = (n * 31 + device * 17) % 101;
            write!(lines, "car,device_id=c{device}{model} n={n}i").unwrap();
            if mixed < 90 {
                write!(lines, ",v={mixed}.5,parked={}", mixed < 40).unwrap();
            }
            if mixed > 95 {
                write!(lines, ",note=\"overheat in module {n}\"").unwrap();
            }
            writeln!(lines, " {}", (n * DEVICES + device / 2) * 1_000_000_000).unwrap();
        }
    }
    node.write(&lines).await;
    node
}

/// Returns the first column, and the rows in an order that does not depend on that of ties.
fn keys_and_rows(csv: &str) -> (Vec<&str>, Vec<&str>) {
    let keys = csv.lines().map(|row| row.split(',').next().unwrap());
    let mut rows: Vec<&str> = csv.lines().collect();
    rows.sort_unstable();
    (keys.collect(), rows)
}

#[tokio::test(flavor = "multi_thread")]
async fn sort_by_time_agrees_with_the_regular_operators() {
    let node = start_fleet().await;
    let columns = "note, parked, v, n, model, device_id, NULL AS nothing";
    let all = DEVICES * REPORTS;
    let sometimes = "CASE WHEN v > 20 THEN time END";
    for (key, rest, count) in [
        ("time", "ORDER BY 1", all),
        ("time", "WHERE n >= 100 ORDER BY 1 DESC", DEVICES * 600),
        (sometimes, "ORDER BY 1 NULLS FIRST", all),
        (sometimes, "ORDER BY 1 DESC NULLS LAST", all),
        // The regular operators take over from here on.
        ("time", "WHERE n < 10 ORDER BY 1", DEVICES * 10),
        ("time", "WHERE n < 0 ORDER BY 1", 0),
    ] {
        let sql = format!("SELECT {key} AS t, {columns} FROM car {rest}");
        let plan = node.query(&format!("EXPLAIN ANALYZE {sql}")).await;
        assert!(plan.contains("sorts all partitions at once"), "{plan}");

        let unoptimized = RunOptions {
            optimizations: Optimizations::Off,
            ..RunOptions::unrestricted()
        };
        let expected = node.try_query(&sql, unoptimized).await.unwrap();
        let actual = node.query(&sql).await;
        assert_eq!(actual.lines().skip(1).count(), count, "{sql}");
        assert!(keys_and_rows(&actual) == keys_and_rows(&expected), "{sql}");
    }
    node.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn sort_by_time_spills_if_its_rows_do_not_fit() {
    let node = TestNode::start_with(|o| (o.threads, o.memory_bytes) = (2, 48 << 20)).await;
    let shuffled = "SELECT to_timestamp_seconds(x * 7919 % 1200007) AS t, x \
                    FROM generate_series(1, 1200000) a(x)";
    let last = node
        .query(&format!("{shuffled} ORDER BY t OFFSET 1199999"))
        .await;
    let expected = (1..=1_200_000_u64).max_by_key(|x| x * 7919 % 1_200_007);
    assert!(
        last.ends_with(&format!(",{}\n", expected.unwrap())),
        "{last}"
    );
    node.cluster.shutdown().await;
}
