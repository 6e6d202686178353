//! The memtables of all shards of a node keep within its memory for them.

use super::*;

const SHARDS: u32 = 4;
const NODE_BYTES: u64 = 8 << 20;
const POINTS: i64 = 5_000;

/// What the node tells whoever watches it.
fn memtable_bytes(node: &Cluster) -> u64 {
    let (mut registry, mut text) = (prometheus_client::registry::Registry::default(), String::new());
    node.metrics().register(&mut registry);
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    text.lines().find_map(|line| line.strip_prefix("alluvium_memtable_bytes ")).unwrap().parse().unwrap()
}

#[tokio::test]
async fn shards_flush_long_before_their_own_bound_where_together_they_would_pass_that_of_the_node() {
    let disk = FaultyDisk::new(1);
    let options = ClusterOptions { shards: SHARDS, flush_bytes: 1 << 30, memtable_bytes: NODE_BYTES, ..options(&disk) };
    let node = Cluster::start(options).await.unwrap();
    let table = create_table(&node).await;
    let (mut most, writes) = (0, 240);
    for sequence in 0..writes {
        let points: Vec<(i64, f64)> = (0..POINTS).map(|i| (sequence * POINTS + i, 1.0)).collect();
        let shard = ShardId(sequence as u32 % SHARDS);
        let part = part(&table, sequence as u64, &format!("d{shard}"), &points);
        while let Err(error) = node.write(shard, part.clone()).await {
            assert!(matches!(error, cluster::Error::Overloaded { .. }), "{error}");
        }
        most = most.max(memtable_bytes(&node));
    }
    // The last write that a shard takes may pass its share.
    assert!((NODE_BYTES / 8..NODE_BYTES + NODE_BYTES / 4).contains(&most), "{most} bytes");
    assert!((writes * POINTS) as u64 * 16 > 2 * NODE_BYTES, "too few times and values to tell");
    assert_eq!(rows(&node, &table).await.len(), (writes * POINTS) as usize);
}
