//! The memtables of all shards together stay within the node's memtable budget.

use super::*;

const SHARDS: u32 = 4;
const NODE_BUDGET_BYTES: u64 = 8 << 20;
const POINTS: i64 = 5_000;

/// Returns the value of the node's memtable size metric.
fn memtable_bytes(node: &Cluster) -> u64 {
    let mut registry = prometheus_client::registry::Registry::default();
    let mut text = String::new();
    node.metrics().register(&mut registry);
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    text.lines()
        .find_map(|line| line.strip_prefix("alluvium_memtable_bytes "))
        .unwrap()
        .parse()
        .unwrap()
}

#[tokio::test]
async fn node_memtable_budget_triggers_flushes_before_the_shard_limit() {
    let disk = FaultInjectionFileSystem::new(1);
    let options = ClusterOptions {
        shards: SHARDS,
        flush_bytes: 1 << 30,
        memtable_bytes: NODE_BUDGET_BYTES,
        ..options(&disk)
    };
    let node = Cluster::start(options).await.unwrap();
    let table = create_table(&node).await;

    let mut peak_bytes = 0;
    let writes = 240;
    for sequence in 0..writes {
        let points: Vec<(i64, f64)> = (0..POINTS).map(|i| (sequence * POINTS + i, 1.0)).collect();
        let shard = ShardId(sequence as u32 % SHARDS);
        let request = shard_write(&table, sequence as u64, &format!("d{shard}"), &points);
        while let Err(error) = node.router().write(shard, request.clone()).await {
            assert!(
                matches!(error, cluster::Error::Overloaded { .. }),
                "{error}"
            );
        }
        peak_bytes = peak_bytes.max(memtable_bytes(&node));
    }

    // The last write that a shard accepts may exceed its share of the budget.
    assert!(
        (NODE_BUDGET_BYTES / 8..NODE_BUDGET_BYTES + NODE_BUDGET_BYTES / 4).contains(&peak_bytes),
        "{peak_bytes} bytes"
    );
    assert!(
        (writes * POINTS) as u64 * 16 > 2 * NODE_BUDGET_BYTES,
        "the test writes too little data to reach the budget"
    );
    assert_eq!(
        read_rows(&node, &table).await.len(),
        (writes * POINTS) as usize
    );
}
