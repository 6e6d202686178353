//! Shard splits.

use cluster::{OperationKind, OperationState};
use model::Epoch;

use super::*;

impl TestCluster {
    /// Waits until the split is done and every running node has a replica of both halves.
    async fn wait_for_split(&self, shard: ShardId, child: ShardId) {
        wait_for("the split to finish", || async {
            let running: Vec<_> = self
                .hosts
                .iter()
                .filter_map(|host| host.running.as_ref().map(|r| &r.node))
                .collect();
            let holders = running
                .iter()
                .filter(|node| {
                    node.router().read_stale(child).is_ok()
                        && node.router().read_stale(shard).is_ok()
                })
                .count();
            let done = running[0].metadata().operations().iter().any(|m| {
                m.kind == OperationKind::Split
                    && m.child == Some(child)
                    && m.state == OperationState::Done
            });
            (done && holders == running.len()).then_some(())
        })
        .await;
    }
}

/// Starts three nodes with one shard that has rows both in files and in the memtable.
async fn three_nodes_with_one_shard() -> (TestCluster, Arc<TableSchema>, Rows) {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;
    cluster
        .node(0)
        .maintenance_service()
        .flush(None)
        .await
        .unwrap();
    write_points(cluster.node(0), &table, 1, 0..40, &mut rows).await;
    (cluster, table, rows)
}

/// The phase of a split at which its leader is killed.
#[derive(Clone, Copy, Debug, PartialEq)]
enum KillPoint {
    /// The split was requested.
    Requested,
    /// The leader has applied the split entry.
    Applied,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn two_splits_under_writes_survive_a_power_loss() {
    let (mut cluster, table, mut rows) = three_nodes_with_one_shard().await;

    let mut round = 2;
    for (shard, expected) in [(0, 1), (1, 2)] {
        let child = cluster
            .node(1)
            .placement_service()
            .split_shard(ShardId(shard), None)
            .await
            .unwrap();
        assert_eq!(child, ShardId(expected));

        while cluster.node(2).shard_map().range_of_shard(child).is_none() {
            write_points(cluster.node(2), &table, round, 0..40, &mut rows).await;
            round += 1;
            assert!(round < 5_000, "the split never finished");
        }
        write_points(cluster.node(0), &table, round, 0..40, &mut rows).await;
        round += 1;
        cluster.wait_for_split(ShardId(shard), child).await;
    }

    let map = cluster.node(0).shard_map();
    assert_eq!(
        map.ranges
            .iter()
            .map(|r| (r.shard.0, r.version.0))
            .collect::<Vec<_>>(),
        [(0, 2), (1, 3), (2, 3)]
    );
    assert_eq!(cluster.read_rows(&table).await, rows);

    wait_for("a compaction of all shards", || async {
        cluster
            .node(0)
            .maintenance_service()
            .compact(None)
            .await
            .ok()
    })
    .await;
    assert_eq!(cluster.read_rows(&table).await, rows);

    let files: u64 = cluster
        .node(0)
        .status_service()
        .cluster_file_stats()
        .await
        .unwrap()
        .1
        .iter()
        .map(|(_, file)| file.rows)
        .sum();
    assert_eq!(
        files,
        rows.len() as u64,
        "after a compaction, each row must be stored only in its own shard"
    );

    for i in 0..3 {
        cluster.kill(i);
        cluster.hosts[i].disk = cluster.hosts[i].disk.power_loss(i as u64);
    }
    cluster.start(&[0, 1, 2], None).await;
    assert_eq!(cluster.read_rows(&table).await, rows);
    write_points(cluster.node(1), &table, round, 0..40, &mut rows).await;
    assert_eq!(cluster.read_rows(&table).await, rows);
}

/// Each flush takes longer than the timeout of a split step, and new rows arrive in the meantime.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn split_completes_despite_slow_flushes() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 1);
    cluster.download_delay = Duration::from_secs(6);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..4, &mut rows).await;
    let child = cluster
        .node(0)
        .placement_service()
        .split_shard(ShardId(0), None)
        .await
        .unwrap();
    let mut round = 0;
    let start = tokio::time::Instant::now();
    while cluster.node(0).shard_map().range_of_shard(child).is_none() {
        assert!(start.elapsed() < TIMEOUT, "the split never happened");
        round += 1;
        write_points(cluster.node(0), &table, round, 0..4, &mut rows).await;
    }
    assert_eq!(cluster.read_rows(&table).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn compaction_during_a_split_keeps_each_row_once() {
    let (cluster, table, mut rows) = three_nodes_with_one_shard().await;
    for (shard, host) in [(0, 0), (1, 1), (0, 2)] {
        // Write the same rows to several files.
        for _ in 0..3 {
            write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;
            cluster
                .node(0)
                .maintenance_service()
                .flush(None)
                .await
                .unwrap();
        }

        let child = cluster
            .node(1)
            .placement_service()
            .split_shard(ShardId(shard), None)
            .await
            .unwrap();

        // Compact repeatedly, from before the first step of the split until after its last.
        wait_for("a compaction that started after the split", || async {
            let is_split = cluster
                .node(host)
                .shard_map()
                .range_of_shard(child)
                .is_some();
            cluster
                .node(host)
                .maintenance_service()
                .compact(None)
                .await
                .unwrap();

            let files = cluster
                .node(host)
                .status_service()
                .cluster_file_stats()
                .await
                .unwrap()
                .1;
            assert_eq!(
                files.iter().map(|(_, file)| file.rows).sum::<u64>(),
                rows.len() as u64
            );
            is_split.then_some(())
        })
        .await;

        cluster.wait_for_split(ShardId(shard), child).await;
    }
    assert_eq!(cluster.read_rows(&table).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn split_survives_leader_failure_and_the_restarted_node_gets_both_halves() {
    for (seed, kill_point) in [KillPoint::Requested, KillPoint::Applied]
        .into_iter()
        .enumerate()
    {
        let (mut cluster, table, mut rows) = three_nodes_with_one_shard().await;
        let shard = ShardId(0);
        let leader = cluster.wait_for_leader(shard).await;
        let other = (leader + 1) % 3;

        let child = cluster
            .node(other)
            .placement_service()
            .split_shard(shard, None)
            .await
            .unwrap();

        if kill_point == KillPoint::Applied {
            let range_is_split = || async {
                (cluster
                    .node(leader)
                    .router()
                    .read_stale(shard)
                    .ok()?
                    .0
                    .range_version()
                    == Epoch(2))
                .then_some(())
            };
            wait_for("the leader to have split its range", range_is_split).await;
        }

        cluster.kill(leader);
        cluster.hosts[leader].disk = cluster.hosts[leader].disk.power_loss(seed as u64);
        write_points(cluster.node(other), &table, 2, 0..40, &mut rows).await;
        cluster.wait_for_split(shard, child).await;

        wait_for("a compaction of both halves", || async {
            cluster
                .node(other)
                .maintenance_service()
                .compact(None)
                .await
                .ok()
        })
        .await;

        write_points(cluster.node(other), &table, 3, 0..40, &mut rows).await;
        assert_eq!(
            cluster.read_rows(&table).await,
            rows,
            "leader killed at {kill_point:?}"
        );

        cluster.start(&[leader], None).await;
        cluster.wait_for_split(shard, child).await;
        wait_for_rows(cluster.node(leader), &table, &rows).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn file_row_count_is_constant_during_a_split() {
    let (cluster, _, rows) = three_nodes_with_one_shard().await;
    let node = cluster.node(1);
    node.maintenance_service().flush(None).await.unwrap();
    let child = node
        .placement_service()
        .split_shard(ShardId(0), None)
        .await
        .unwrap();
    let files = wait_for("both halves to report their files", || async {
        let (shards, files) = node.status_service().cluster_file_stats().await.ok()?;
        if shards.iter().any(|status| status.applied.is_none()) {
            return None;
        }
        assert_eq!(
            files.iter().map(|(_, file)| file.rows).sum::<u64>(),
            rows.len() as u64,
            "{files:?}"
        );
        (shards.len() == 2).then_some(files)
    })
    .await;
    for half in [ShardId(0), child] {
        assert!(
            files
                .iter()
                .any(|(shard, file)| *shard == half && file.rows > 0),
            "{files:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn invalid_splits_are_rejected_and_a_single_node_can_split() {
    let mut cluster = TestCluster::new(&["ingest,storage,query"], 1);
    cluster.start(&[0], Some(1)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;
    let node = cluster.node(0).clone();
    for (shard, at) in [(7, None), (0, Some(0))] {
        let error = node
            .placement_service()
            .split_shard(ShardId(shard), at)
            .await
            .unwrap_err();
        assert_eq!(error.kind(), model::ErrorKind::InvalidRequest, "{error}");
    }
    let child = node
        .placement_service()
        .split_shard(ShardId(0), Some(1 << 62))
        .await
        .unwrap();
    cluster.wait_for_split(ShardId(0), child).await;
    assert_eq!(
        node.shard_map().range_of_shard(child).unwrap().start,
        1 << 62
    );
    write_points(&node, &table, 1, 0..40, &mut rows).await;
    assert_eq!(cluster.read_rows(&table).await, rows);
}

/// Metadata updates from the storage node are delayed.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn flush_covers_a_shard_missing_from_a_stale_shard_map() {
    let mut cluster = TestCluster::new(&["storage", "query"], 1);
    cluster.start(&[0], Some(1)).await;
    cluster.start(&[1], None).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();

    let storage = cluster.node(0).clone();
    let query_node = cluster.node(1).clone();
    let delayed_links = cluster.delayed_links.clone();
    delayed_links.send_replace(HashSet::from([(query_node.node_id().to_string(), 0)]));

    let child = storage
        .placement_service()
        .split_shard(ShardId(0), None)
        .await
        .unwrap();
    wait_for("the child shard to appear in the shard map", || async {
        storage.shard_map().range_of_shard(child).cloned()
    })
    .await;

    write_points(&storage, &table, 0, 0..40, &mut rows).await;
    assert!(query_node.shard_map().range_of_shard(child).is_none());

    let (flushed, ()) = tokio::join!(query_node.maintenance_service().flush(None), async {
        drop(delayed_links.send_replace(HashSet::new()))
    });
    flushed.unwrap();
    assert_eq!(
        storage
            .status_service()
            .files()
            .iter()
            .map(|(_, file)| file.rows)
            .sum::<u64>(),
        rows.len() as u64
    );
}

/// One of the two replicas is being removed, and the other could not bootstrap the child on its
/// own.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn split_succeeds_during_a_replica_move() {
    let mut cluster = TestCluster::new(&["storage"; 3], 1);
    cluster.replicas = Some(2);
    cluster.start(&[0, 1, 2], Some(3)).await;

    let shard = ShardId(0);
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;
    cluster
        .node(0)
        .maintenance_service()
        .flush(None)
        .await
        .unwrap();

    let leader = cluster.wait_for_leader(shard).await;
    let original = cluster.node(0).metadata().replicas(shard);
    let has_replica = |i: &usize| original.contains(&cluster.node(*i).node_id());

    let source = (0..3)
        .find(|i| *i != leader && has_replica(i))
        .expect("two nodes have a replica");
    let destination = (0..3)
        .find(|i| !has_replica(i))
        .expect("one node has no replica");
    let [leader_id, source_id, destination_id] =
        [leader, source, destination].map(|i| cluster.node(i).node_id());

    let blocked = cluster.blocked_downloads.clone();
    blocked.send_replace(HashSet::from([destination_id.to_string()]));
    cluster
        .node(leader)
        .placement_service()
        .set_placement(shard, original.clone(), vec![leader_id, destination_id])
        .await
        .unwrap();

    wait_for("a file transfer to start", || async {
        let files = cluster.hosts[destination].disk.files();
        files
            .iter()
            .any(|(path, _)| path.starts_with("/data/shards/0/data/incoming"))
            .then_some(())
    })
    .await;

    // If the range is split before the departing replica is removed, withhold the files that it
    // needs to bootstrap the child until it has been removed.
    let leader_node = cluster.node(leader).clone();
    let source_node = cluster.node(source).clone();
    let task_blocked = blocked.clone();

    let blocker = tokio::spawn(async move {
        while leader_node
            .router()
            .read_stale(shard)
            .expect("the leader keeps its replica")
            .0
            .range_version()
            == Epoch(1)
        {
            tokio::task::yield_now().await;
        }

        if source_node.router().read_stale(shard).is_ok() {
            task_blocked.send_replace(HashSet::from([source_id.to_string()]));
            wait_for("the source replica to be removed", || async {
                source_node
                    .router()
                    .read_stale(shard)
                    .is_err()
                    .then_some(())
            })
            .await;
        }
        task_blocked.send_replace(HashSet::new());
    });

    let child = cluster
        .node(destination)
        .placement_service()
        .split_shard(shard, None)
        .await
        .unwrap();

    for round in 1..20 {
        write_points(cluster.node(destination), &table, round, 0..40, &mut rows).await;
    }
    blocked.send_replace(HashSet::new());

    wait_for("the child shard to appear in the shard map", || async {
        cluster
            .node(destination)
            .shard_map()
            .range_of_shard(child)
            .cloned()
    })
    .await;

    write_points(cluster.node(destination), &table, 20, 0..40, &mut rows).await;
    blocker.await.unwrap();
    assert_eq!(cluster.read_rows(&table).await, rows);
}

/// Builds a request of over 2 MiB with one idempotency key, partitioned by the current shard map as
/// the router would.
fn large_request(node: &Cluster, table: &TableSchema) -> BTreeMap<ShardId, ShardWrite> {
    let points: Vec<(i64, f64)> = (0..3_000).map(|time| (time, -1.0)).collect();
    let mut requests = BTreeMap::new();
    for device in 0..40 {
        let (range, device_write) =
            shard_write(node, table, u64::MAX, &format!("phone-{device}"), &points);
        requests
            .entry(range.shard)
            .or_insert(ShardWrite {
                batches: Vec::new(),
                ..device_write
            })
            .batches
            .extend(device_write.batches);
    }
    requests
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn large_idempotent_request_is_deduplicated_after_a_split() {
    let mut cluster = TestCluster::new(&["ingest,storage,query"], 1);
    cluster.start(&[0], Some(1)).await;
    let node = cluster.node(0).clone();
    let table = cluster.create_table().await;
    let send = || async {
        for (shard, request) in large_request(&node, &table) {
            assert!(matches!(
                node.router().write(shard, request).await.unwrap().outcome(),
                ApplyOutcome::Stored { .. }
            ));
        }
    };
    send().await;
    let mut newer = Rows::new();
    write_points(&node, &table, 0, 0..40, &mut newer).await;
    // The first quarter fits in one log entry, but the rest does not.
    let child = node
        .placement_service()
        .split_shard(ShardId(0), Some(1 << 62))
        .await
        .unwrap();
    cluster.wait_for_split(ShardId(0), child).await;
    assert_eq!(large_request(&node, &table).len(), 2);
    send().await;
    let mut rows = cluster.read_rows(&table).await;
    assert_eq!(rows.len(), 40 * 3_000);
    rows.retain(|(_, time), _| *time == NOW.0);
    assert_eq!(rows, newer, "the retry must not overwrite newer rows");
}

/// One node either cannot open its replica of the shard or detects corruption in it while serving.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn split_succeeds_when_one_parent_replica_is_corrupt() {
    for while_serving in [false, true] {
        let (mut cluster, table, mut rows) = three_nodes_with_one_shard().await;
        let shard = ShardId(0);
        let corrupt = if while_serving {
            cluster.corrupt_leader_wal(shard, &table).await
        } else {
            (cluster.wait_for_leader(shard).await + 1) % 3
        };

        if !while_serving {
            cluster.kill(corrupt);
            cluster.hosts[corrupt]
                .disk
                .flip_bit(&PathBuf::from("/data/shards/0/replica"), 30, 3);
            cluster.prevent_rebuild(corrupt, shard);
            cluster.start(&[corrupt], None).await;
        }

        let child = cluster
            .node(corrupt)
            .placement_service()
            .split_shard(shard, None)
            .await
            .unwrap();
        wait_for("the child shard to appear in the shard map", || async {
            cluster
                .node(corrupt)
                .shard_map()
                .range_of_shard(child)
                .cloned()
        })
        .await;

        write_points(cluster.node(corrupt), &table, 2, 0..40, &mut rows).await;
        assert_eq!(cluster.read_rows(&table).await, rows);

        let status = cluster.node(corrupt).status_service().shard_status();
        assert!(
            status[0]
                .stopped
                .as_ref()
                .is_some_and(|reason| reason.contains("corruption in")),
            "{status:?}"
        );

        wait_for(
            "the child shard on the node with the corrupt replica",
            || async {
                let local_rows = scan_rows(
                    &cluster.node(corrupt).router().read_stale(child).ok()?.0,
                    &table,
                );
                let leader = scan_rows(
                    &cluster
                        .node(cluster.wait_for_leader(child).await)
                        .router()
                        .read(child)
                        .await
                        .ok()?,
                    &table,
                );
                (local_rows == leader).then_some(())
            },
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn reads_during_a_split_see_each_row_exactly_once() {
    let (cluster, table, rows) = three_nodes_with_one_shard().await;

    let child = cluster
        .node(0)
        .placement_service()
        .split_shard(ShardId(0), None)
        .await
        .unwrap();

    let nodes: Vec<_> = (0..3).map(|i| cluster.node(i).clone()).collect();
    let mut reads = 0;
    let mut reads_after_split = 0;
    while reads_after_split < 3 {
        // Read like a query: use one shard map for all shards, and retry if a range has changed.
        let map = nodes[reads % 3].shard_map();
        let mut shard_rows = Vec::new();
        for range in &map.ranges {
            let views =
                futures::future::join_all(nodes.iter().map(|node| node.router().read(range.shard)))
                    .await;
            let view = views
                .into_iter()
                .flatten()
                .find(|view| view.range_version() == range.version);
            shard_rows.extend(view.map(|view| scan_rows(&view, &table)));
        }

        reads += 1;
        assert!(reads < 10_000, "the split never finished");
        if shard_rows.len() == map.ranges.len() {
            assert_eq!(shard_rows.iter().map(Rows::len).sum::<usize>(), rows.len());
            assert_eq!(shard_rows.into_iter().flatten().collect::<Rows>(), rows);
            reads_after_split += usize::from(map.range_of_shard(child).is_some());
        }
    }
}
