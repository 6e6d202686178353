//! Replication of data files from the leader to its followers, including failures on either side.

use std::collections::BTreeSet;

use super::*;

const SHARD: ShardId = ShardId(0);

impl TestCluster {
    /// Returns the Parquet files of the first shard on the disk of host `i`.
    fn files_on_disk(&self, i: usize) -> BTreeSet<String> {
        let files = self.hosts[i].disk.files();
        let paths = files
            .iter()
            .filter_map(|(path, _)| path.strip_prefix("/data/shards/0/data").ok()?.to_str());
        paths
            .filter(|path| path.starts_with("parquet/") && !path.contains("/_latest/"))
            .map(str::to_owned)
            .collect()
    }

    /// Returns the files listed in the manifest of host `i`.
    fn live_files(&self, i: usize) -> BTreeSet<String> {
        self.node(i)
            .status_service()
            .files()
            .into_iter()
            .map(|(_, file)| file.path)
            .collect()
    }
}

/// Starts three nodes with one shard that has rows both in a file and in the memtable.
async fn start_with_file_and_memtable() -> (TestCluster, Arc<TableSchema>, Rows) {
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

/// The follower's disk has space for the WAL but not for data files.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn follower_that_cannot_fetch_files_applies_backpressure() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 1);
    cluster.flush_bytes = 16 << 10;
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();

    let leader = cluster.wait_for_leader(SHARD).await;
    let full = (leader + 1) % 3;
    let used: u64 = cluster.hosts[full]
        .disk
        .files()
        .iter()
        .map(|(_, bytes)| bytes)
        .sum();
    cluster.hosts[full].disk.set_capacity(used);

    let node = cluster.node(leader);
    for round in 0.. {
        assert!(round < 40, "the follower never applied backpressure");
        let points: Vec<(i64, f64)> = (0..2_000).map(|i| (2_000 * round + i, 0.5)).collect();
        node.router()
            .write(
                SHARD,
                shard_write(node, &table, round as u64, "phone-1", &points).1,
            )
            .await
            .unwrap();
        rows.extend(
            points
                .into_iter()
                .map(|(time, celsius)| (("phone-1".to_owned(), NOW.0 + time), celsius)),
        );

        node.maintenance_service().flush(None).await.unwrap();
        if scan_rows(
            &cluster.node(full).router().read_stale(SHARD).unwrap().0,
            &table,
        )
        .len()
            + 6_000
            < rows.len()
        {
            break;
        }
    }

    cluster.hosts[full].disk.set_capacity(u64::MAX);
    wait_for_rows(cluster.node(full), &table, &rows).await;
}

/// The follower has stopped accepting entries to limit its memory use, and the next entry records
/// that its missing files were compacted.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn follower_resumes_after_its_missing_files_are_compacted() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 1);
    cluster.flush_bytes = 16 << 10;
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();

    let leader = cluster.wait_for_leader(SHARD).await;
    let lagging = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    let node = cluster.node(leader).clone();

    cluster
        .blocked_downloads
        .send_modify(|blocked| _ = blocked.insert(cluster.node(lagging).node_id().to_string()));
    for round in 0..2 {
        let points: Vec<(i64, f64)> = (0..10_000).map(|i| (10_000 * round + i, 0.5)).collect();
        node.router()
            .write(
                SHARD,
                shard_write(&node, &table, round as u64, "phone-1", &points).1,
            )
            .await
            .unwrap();
        rows.extend(
            points
                .into_iter()
                .map(|(time, celsius)| (("phone-1".to_owned(), NOW.0 + time), celsius)),
        );
        node.maintenance_service().flush(None).await.unwrap();
    }

    let applied = |node: &Cluster| node.status_service().shard_status()[0].applied;
    wait_for("the follower to apply all entries", || async {
        (applied(cluster.node(lagging)) == applied(&node)).then_some(())
    })
    .await;

    cluster.file_requests_to_fail.store(usize::MAX, Relaxed);
    cluster.heal();
    // Allow more than two attempts at both peers, so that the first attempt has certainly finished.
    wait_for("the follower's fetches to fail", || async {
        (cluster.file_requests_to_fail.load(Relaxed) < usize::MAX - 5).then_some(())
    })
    .await;

    cluster.file_requests_to_fail.store(0, Relaxed);
    wait_for("a compaction", || async {
        node.maintenance_service().compact(None).await.ok()
    })
    .await;

    // A file is not deleted while it is being sent.
    cluster.file_requests_to_fail.store(usize::MAX, Relaxed);
    cluster.heal();
    let has_only_compacted_file = |i: usize| {
        cluster.live_files(i).len() == 1 && cluster.files_on_disk(i) == cluster.live_files(i)
    };
    wait_for("the compaction inputs to be deleted", || async {
        (has_only_compacted_file(leader) && has_only_compacted_file(other)).then_some(())
    })
    .await;

    cluster.kill(other);
    cluster.blocked_downloads.send_modify(HashSet::clear);
    cluster.file_requests_to_fail.store(0, Relaxed);

    let request = shard_write(&node, &table, 2, "phone-2", &[(0, 0.5)]).1;
    let writes = || async {
        tokio::time::timeout(
            Duration::from_secs(5),
            node.router().write(SHARD, request.clone()),
        )
        .await
        .ok()?
        .ok()
    };
    wait_for("the two remaining replicas to accept a write", writes).await;
    rows.insert(("phone-2".to_owned(), NOW.0), 0.5);
    wait_for_rows(cluster.node(lagging), &table, &rows).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn leader_with_missing_files_steps_down() {
    let (cluster, ..) = start_with_file_and_memtable().await;
    let id = |i: usize| cluster.node(i).node_id();
    // Among members with equal logs, leadership is transferred to the one with the highest id.
    let lagging = (0..3).max_by_key(|&i| id(i)).unwrap();
    let [first, other] = [1, 2].map(|i| (lagging + i) % 3);

    let place = async |order: [usize; 3]| {
        wait_for("the placement change", || async {
            cluster
                .node(0)
                .placement_service()
                .set_placement(
                    SHARD,
                    cluster.node(0).metadata().replicas(SHARD),
                    order.map(id).to_vec(),
                )
                .await
                .ok()
        })
        .await
    };

    place([first, other, lagging]).await;
    wait_for("the preferred leader to be elected", || async {
        (cluster.wait_for_leader(SHARD).await == first).then_some(())
    })
    .await;

    cluster
        .blocked_downloads
        .send_modify(|blocked| _ = blocked.insert(id(lagging).to_string()));
    cluster
        .node(first)
        .maintenance_service()
        .flush(None)
        .await
        .unwrap();

    place([lagging, other, first]).await;
    let applied = |i: usize| cluster.node(i).status_service().shard_status()[0].applied;
    wait_for("the follower to apply all entries", || async {
        (applied(lagging) == applied(first)).then_some(())
    })
    .await;

    wait_for("a new leader", || async {
        cluster.node(first).transfer_leadership().await;
        (cluster.wait_for_leader(SHARD).await == other).then_some(())
    })
    .await;
}

/// Simulates a stalled disk: the follower acknowledges no entries, but its connections stay open.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn unresponsive_follower_does_not_block_wal_purging() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 1);
    (cluster.flush_bytes, cluster.retained_log_bytes) = (1 << 20, 0);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    let leader = cluster.wait_for_leader(SHARD).await;
    let unresponsive = (leader + 1) % 3;
    let node = cluster.node(leader).clone();
    cluster.set_connectivity(|_, to| to != unresponsive);
    let points: Vec<(i64, f64)> = (0..20_000)
        .map(|time| (time, (time as f64).sin()))
        .collect();
    for sequence in 0..40 {
        let request = shard_write(&node, &table, sequence, "phone-1", &points).1;
        wait_for("memtable capacity", || async {
            node.router().write(SHARD, request.clone()).await.ok()
        })
        .await;
    }
    rows.extend(
        points
            .into_iter()
            .map(|(time, celsius)| (("phone-1".to_owned(), NOW.0 + time), celsius)),
    );
    wait_for("the WAL to be purged", || async {
        (node.status_service().shard_status()[0].wal_bytes < 8 << 20).then_some(())
    })
    .await;
    cluster.heal();
    wait_for_rows(cluster.node(unresponsive), &table, &rows).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn flush_completes_across_a_leader_change() {
    let (cluster, table, mut rows) = start_with_file_and_memtable().await;
    let nodes: Vec<_> = (0..3).map(|i| cluster.node(i).clone()).collect();
    for round in 2..8 {
        let leader = cluster.wait_for_leader(SHARD).await;
        write_points(&nodes[leader], &table, round, 0..10, &mut rows).await;

        let flushes = (0..3).map(|i| {
            let nodes = &nodes;
            let table = table.id;
            let written = rows.len() as u64;
            async move {
                nodes[i]
                    .maintenance_service()
                    .flush(Some(table))
                    .await
                    .unwrap();
                let rows_in_files = |node: &Arc<Cluster>| {
                    node.status_service()
                        .files()
                        .iter()
                        .map(|(_, file)| file.rows)
                        .sum::<u64>()
                };
                let max_rows = nodes.iter().map(rows_in_files).max();
                assert_eq!(
                    max_rows,
                    Some(written),
                    "round {round}: requested on {i}, leader {leader}"
                );
            }
        });

        tokio::join!(
            nodes[leader].transfer_leadership(),
            futures::future::join_all(flushes)
        );
    }
}

/// After a restart the leader replays its log, which starts with many rows of another table.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn table_flush_includes_entries_not_yet_applied() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let other = cluster.create_table_named("watch").await;
    let node = cluster.node(0).clone();

    let points: Vec<(i64, f64)> = (0..30_000).map(|time| (time, 0.5)).collect();
    for (sequence, table) in [&other, &other, &other, &table].into_iter().enumerate() {
        node.router()
            .write(
                SHARD,
                shard_write(&node, table, sequence as u64, "phone-1", &points).1,
            )
            .await
            .unwrap();
    }

    drop(node);
    for i in 0..3 {
        cluster.kill(i);
    }
    cluster.start(&[0, 1, 2], None).await;

    let leader = cluster.node(cluster.wait_for_leader(SHARD).await);
    leader
        .maintenance_service()
        .flush(Some(table.id))
        .await
        .unwrap();

    let files = leader.status_service().files();
    let rows: u64 = files
        .iter()
        .filter(|(_, file)| file.table == table.id)
        .map(|(_, file)| file.rows)
        .sum();
    assert_eq!(rows, points.len() as u64);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn files_that_no_quorum_fetched_are_reused_on_retry() {
    let (cluster, table, rows) = start_with_file_and_memtable().await;
    for (is_compaction, files) in [(false, 2), (true, 1)] {
        let run_job = |node: Arc<Cluster>| async move {
            if is_compaction {
                node.maintenance_service().compact(None).await
            } else {
                node.maintenance_service().flush(None).await
            }
        };

        cluster.file_requests_to_fail.store(usize::MAX, Relaxed);
        let (leader, created) = loop {
            let leader = cluster.wait_for_leader(SHARD).await;
            let before = cluster.files_on_disk(leader);
            for _ in 0..3 {
                let error = run_job(cluster.node(leader).clone())
                    .await
                    .expect_err("no follower can fetch files");
                assert!(error.to_string().contains("no quorum"), "{error}");
            }

            // A new leader would write its own files.
            if cluster.wait_for_leader(SHARD).await == leader {
                break (
                    leader,
                    cluster
                        .files_on_disk(leader)
                        .difference(&before)
                        .cloned()
                        .collect::<BTreeSet<_>>(),
                );
            }
        };
        assert_eq!(created.len(), 1, "{created:?}");

        cluster.file_requests_to_fail.store(0, Relaxed);
        run_job(cluster.node(leader).clone()).await.unwrap();
        assert_eq!(cluster.live_files(leader).len(), files);
        assert!(cluster.live_files(leader).is_superset(&created));
    }
    assert_eq!(cluster.read_rows(&table).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn unreplicated_files_are_deleted_after_a_leader_change() {
    let (cluster, table, rows) = start_with_file_and_memtable().await;
    for is_compaction in [false, true] {
        let leader = cluster.wait_for_leader(SHARD).await;
        let run_job = |node: Arc<Cluster>| async move {
            if is_compaction {
                node.maintenance_service().compact(None).await
            } else {
                node.maintenance_service().flush(None).await
            }
        };
        cluster.file_requests_to_fail.store(usize::MAX, Relaxed);
        run_job(cluster.node(leader).clone())
            .await
            .expect_err("no follower can fetch files");
        assert!((0..3).any(|i| cluster.files_on_disk(i) != cluster.live_files(i)));
        cluster.node(leader).transfer_leadership().await;
        cluster.file_requests_to_fail.store(0, Relaxed);
        run_job(cluster.node(leader).clone()).await.unwrap();
        wait_for("orphaned files to be deleted", || async {
            (0..3)
                .all(|i| {
                    cluster.files_on_disk(i) == cluster.live_files(i)
                        && cluster.live_files(i) == cluster.live_files(leader)
                })
                .then_some(())
        })
        .await;
    }
    assert_eq!(cluster.read_rows(&table).await, rows);
}

/// The WAL is purged in units of segments, and the newest segment always remains.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn no_repeated_seal_when_the_wal_cannot_shrink() {
    let mut cluster = TestCluster::new(&["storage"], 1);
    (cluster.flush_bytes, cluster.retained_log_bytes) = (16 << 10, 0);
    cluster.start(&[0], Some(1)).await;
    let table = cluster.create_table().await;
    let node = cluster.node(0);
    let points: Vec<(i64, f64)> = (0..10_000)
        .map(|time| (time, (time as f64).sin()))
        .collect();
    node.router()
        .write(SHARD, shard_write(node, &table, 0, "phone-1", &points).1)
        .await
        .unwrap();
    node.maintenance_service().flush(None).await.unwrap();
    let applied_index = || node.status_service().shard_status()[0].applied.unwrap().0;
    let before = applied_index();
    for _ in 0..50 {
        node.maintenance_service().flush(None).await.unwrap();
    }
    assert!(
        applied_index() < before + 10,
        "{} entries were appended without any write",
        applied_index() - before
    );
}
