//! Scans that are large enough for tiled files, several streams per shard and memtables in arrival
//! order. They must agree with unoptimized scans, from the files and from the page cache.

use std::ops::Range;

use query::{Optimizations, RunOptions};
use test_support::{NodeConfig, TestNode};

const SECOND: i64 = 1_000_000_000;
const QUERIES: [&str; 4] = [
    "SELECT model, time_bucket('1h', time) AS t, count(*), sum(n % 1000), min(n) FROM phone GROUP \
     BY 1, 2 ORDER BY 1, 2",
    "SELECT device_id, count(*), max(n) FROM phone WHERE time BETWEEN '1970-01-01T02:40:00Z' AND \
     '1970-01-01T02:50:00Z' AND n < 100000000000000 GROUP BY 1 ORDER BY 1",
    "SELECT count(*), sum(n % 1000) FROM phone WHERE model = 'a-model-with-a-long-name-1'",
    "SELECT device_id, model, time, n FROM phone WHERE device_id IN ('p3', 'p40') ORDER BY \
     device_id NULLS FIRST, model NULLS FIRST, time",
];

/// Writes a row for each of 70 devices at each of `ticks`, which are ten seconds apart. The values
/// are scattered and depend on `seed`.
async fn write_ticks(node: &TestNode, ticks: Range<i64>, seed: i64) {
    for ticks in ticks.collect::<Vec<_>>().chunks(100) {
        let mut lines = Vec::new();
        for tick in ticks {
            for device in 0..70 {
                let row = tick * 70 + device + seed;
                let n = (row * row).wrapping_mul(0x2545_f491_4f6c_dd1d) >> 12;
                let model = device % 3;
                let time = tick * 10 * SECOND;
                lines.push(format!(
                    "phone,device_id=p{device},model=a-model-with-a-long-name-{model} n={n}i {time}"
                ));
            }
        }
        node.write(&lines.join("\n")).await;
    }
}

async fn check_queries(node: &TestNode, state: &str) {
    for sql in QUERIES {
        let unoptimized = RunOptions {
            optimizations: Optimizations::Off,
            ..RunOptions::unrestricted()
        };
        let expected = node.try_query(sql, unoptimized).await.unwrap();
        assert!(expected.lines().count() > 1, "{state}: {sql}");
        assert_eq!(node.query(sql).await, expected, "{state}: {sql}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn large_scans_of_one_shard_agree_with_unoptimized_ones() {
    let config = NodeConfig {
        name: "n1".to_owned(),
        shards: 1,
        peers: None,
        seed: 7,
    };
    let node = TestNode::setup(config, |options| {
        options.threads = 3;
        // A small query would read each shard in one stream.
        options.small_query_rows = 0;
    })
    .await;
    write_ticks(&node, 0..1_000, 0).await;
    node.query("FLUSH").await;
    node.query("COMPACT").await;
    write_ticks(&node, 1_000..2_000, 0).await;
    check_queries(&node, "a file and a memtable").await;
    assert!(node.engine.metrics().page_cache.hits.get() > 0);

    node.query("DELETE FROM phone WHERE device_id = 'p40' AND time > '1970-01-01T01:00:00Z'")
        .await;
    write_ticks(&node, -2..2, 5).await;
    check_queries(&node, "a delete, late rows and overwrites").await;
    node.cluster.shutdown().await;
}
