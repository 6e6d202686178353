//! Idle shards, whose groups run on node heartbeats alone.

use model::Term;

use super::*;

/// Longer than a shard stays active after a write, plus a lease and an election timeout.
const IDLE_PERIOD: Duration = Duration::from_millis(4_500);

fn terms(cluster: &TestCluster) -> Vec<Term> {
    let status = cluster.node(0).status_service().shard_status();
    status.iter().map(|shard| shard.term).collect()
}

/// Returns a cluster whose shards have stored rows and then had no election while they were idle.
async fn start_idle_cluster(shards: u32) -> (TestCluster, Arc<TableSchema>, Rows) {
    let mut cluster = TestCluster::new(&["storage"; 3], shards);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;
    // A shard may first return to its preferred leader.
    wait_for("a period without elections", || async {
        let before = terms(&cluster);
        tokio::time::sleep(IDLE_PERIOD).await;
        (terms(&cluster) == before).then_some(())
    })
    .await;
    (cluster, table, rows)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn idle_shards_stay_fresh_and_survive_a_follower_restart() {
    let (mut cluster, table, mut rows) = start_idle_cluster(6).await;
    for i in 0..3 {
        wait_for_rows(cluster.node(i), &table, &rows).await;
        for shard in (0..6).map(ShardId) {
            wait_for("a recent heartbeat", || async {
                let (_, staleness) = cluster.node(i).router().read_stale(shard).ok()?;
                staleness.filter(|age| *age < Duration::from_millis(500))
            })
            .await;
        }
    }
    // Only heartbeats tell the restarted node which of its entries are committed.
    cluster.kill(2);
    cluster.start(&[2], None).await;
    wait_for_rows(cluster.node(2), &table, &rows).await;
    write_points(cluster.node(2), &table, 1, 0..40, &mut rows).await;
    assert_eq!(cluster.read_rows(&table).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn silent_leader_of_an_idle_shard_is_replaced_and_serves_no_reads() {
    let (mut cluster, table, mut rows) = start_idle_cluster(1).await;
    let leader = cluster.wait_for_leader(ShardId(0)).await;
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    cluster.partition(&[&[leader], &others]);
    let follower = cluster.node(others[0]);
    let old_leader = cluster.node(leader);
    wait_for("a new leader", || async {
        follower
            .router()
            .leader(ShardId(0))
            .filter(|node| *node != old_leader.node_id())
    })
    .await;
    write_points(follower, &table, 1, 0..40, &mut rows).await;
    assert!(old_leader.router().read(ShardId(0)).await.is_err());
    let (_, staleness) = old_leader.router().read_stale(ShardId(0)).unwrap();
    assert_ne!(staleness, Some(Duration::ZERO));

    cluster.heal();
    wait_for_rows(cluster.node(leader), &table, &rows).await;
}
