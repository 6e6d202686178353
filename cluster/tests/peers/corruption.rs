//! Corruption on one node's disk while other nodes have intact copies.

use model::ErrorKind;
use storage::file_meta::FileMeta;

use super::*;

const SHARD: ShardId = ShardId(0);

/// Starts three replicas of one shard that all have the same file. Also returns the table, the file
/// and its rows.
async fn three_replicas_with_one_file() -> (TestCluster, Arc<TableSchema>, FileMeta, Rows) {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    cluster
        .node(leader)
        .maintenance_service()
        .flush(None)
        .await
        .unwrap();
    let (_, file) = cluster
        .node(leader)
        .status_service()
        .files()
        .pop()
        .expect("flush wrote a file");
    wait_for("all replicas to have the file", || async {
        (0..3)
            .all(|i| cluster.node(i).status_service().files().len() == 1)
            .then_some(())
    })
    .await;
    (cluster, table, file, rows)
}

fn file_path(file: &FileMeta) -> PathBuf {
    PathBuf::from(format!("/data/shards/{SHARD}/data/{}", file.path))
}

/// Reads the rows of the node's local replica.
fn read_local(node: &Cluster, table: &Arc<TableSchema>) -> storage::Result<Rows> {
    try_scan_rows(
        &node
            .router()
            .read_stale(SHARD)
            .expect("node has a replica")
            .0,
        table,
    )
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn corrupt_file_is_repaired_on_leader_and_follower() {
    let (cluster, table, file, rows) = three_replicas_with_one_file().await;
    let leader = cluster.wait_for_leader(SHARD).await;
    for i in [leader, (leader + 1) % 3] {
        let disk = &cluster.hosts[i].disk;
        let path = file_path(&file);
        let intact = disk.bytes(&path);
        disk.flip_bit(&path, file.bytes / 3, 5);
        let error =
            read_local(cluster.node(i), &table).expect_err("corrupt data must not be served");
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        assert!(error.to_string().contains(&file.path), "{error}");
        let repaired = wait_for("the file to be repaired", || async {
            read_local(cluster.node(i), &table).ok()
        })
        .await;
        assert_eq!(repaired, rows);
        assert_eq!(disk.bytes(&path), intact);
    }
    assert_eq!(cluster.read_rows(&table).await, rows);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn file_truncated_while_open_is_repaired() {
    let (cluster, table, file, rows) = three_replicas_with_one_file().await;
    let leader = cluster.wait_for_leader(SHARD).await;
    let node = cluster.node(leader);
    let disk = &cluster.hosts[leader].disk;
    let path = file_path(&file);
    assert_eq!(read_local(node, &table).unwrap(), rows);
    disk.set_bytes(&path, disk.bytes(&path)[..10].to_vec());
    let error = read_local(node, &table).expect_err("corrupt data must not be served");
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert_eq!(
        wait_for("the file to be repaired", || async {
            read_local(node, &table).ok()
        })
        .await,
        rows
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn leader_that_cannot_repair_a_corrupt_file_steps_down() {
    let (cluster, table, file, rows) = three_replicas_with_one_file().await;
    let leader = cluster.wait_for_leader(SHARD).await;
    let disk = &cluster.hosts[leader].disk;
    disk.flip_bit(&file_path(&file), file.bytes / 3, 5);
    disk.fail_file_creation(
        "/data/shards/0/data".as_ref(),
        std::io::ErrorKind::PermissionDenied,
    );
    read_local(cluster.node(leader), &table).expect_err("corrupt data must not be served");
    wait_for("a new leader", || async {
        (cluster.wait_for_leader(SHARD).await != leader).then_some(())
    })
    .await;
    assert_eq!(cluster.read_rows(&table).await, rows);
}

/// A disk that corrupted one file may have corrupted others, and readers discover them one at a
/// time.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn many_corrupt_files_are_repaired_in_quick_succession() {
    let mut cluster = TestCluster::new(&["storage", "storage", "storage"], 1);
    cluster.start(&[0, 1, 2], Some(3)).await;
    let mut tables = Vec::new();
    for i in 0..20 {
        let table = cluster.create_table_named(&format!("{TABLE}{i}")).await;
        write_points(cluster.node(0), &table, i, 0..1, &mut Rows::new()).await;
        tables.push(table);
    }
    let leader = cluster.wait_for_leader(SHARD).await;
    let node = cluster.node(leader);
    let disk = &cluster.hosts[leader].disk;
    node.maintenance_service().flush(None).await.unwrap();
    let files = node.status_service().files();
    assert_eq!(files.len(), tables.len());
    files
        .iter()
        .for_each(|(_, file)| disk.flip_bit(&file_path(file), 20, 3));
    assert!(
        read_local(node, &tables[0]).is_err(),
        "corrupt data must not be served"
    );
    wait_for("all files to be repaired", || async {
        tables
            .iter()
            .try_for_each(|table| read_local(node, table).map(drop))
            .ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn file_corrupt_on_all_replicas_fails_its_reads_but_not_writes() {
    let (cluster, table, file, mut rows) = three_replicas_with_one_file().await;
    let leader = cluster.wait_for_leader(SHARD).await;
    for host in &cluster.hosts {
        host.disk.flip_bit(&file_path(&file), 20, 3);
    }

    let node = cluster.node(leader);
    let error = node
        .maintenance_service()
        .compact(None)
        .await
        .expect_err("compaction reads the corrupt file");
    assert!(error.to_string().contains(&file.path), "{error}");

    let permanent_error = || async {
        read_local(node, &table)
            .err()
            .filter(|error| error.kind() == ErrorKind::Internal)
    };
    wait_for("the repair from peers to fail", permanent_error).await;

    write_points(node, &table, 1, 0..40, &mut rows).await;
    node.maintenance_service().flush(None).await.unwrap();
    assert_eq!(node.status_service().shard_status()[0].stopped, None);
    assert_eq!(cluster.wait_for_leader(SHARD).await, leader);

    // Scans that do not need the corrupt file are unaffected.
    let view = node.router().read(SHARD).await.unwrap();
    let request = ScanRequest {
        times: NOW.0 + 1..=i64::MAX,
        ..full_scan(&table)
    };
    let row_count: usize = view
        .scan(&request)
        .unwrap()
        .map(|batch| batch.unwrap().num_rows())
        .sum();
    assert_eq!(row_count, 40);
}

/// The shard remains available but has no redundancy left.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn follower_with_a_corrupt_wal_is_reported_until_it_is_rebuilt() {
    let (mut cluster, table, _, mut rows) = three_replicas_with_one_file().await;
    write_points(cluster.node(0), &table, 1, 0..40, &mut rows).await;
    let follower = (cluster.wait_for_leader(SHARD).await + 1) % 3;
    wait_for_rows(cluster.node(follower), &table, &rows).await;
    cluster.kill(follower);
    let disk = &cluster.hosts[follower].disk;
    let (path, offset) = find_in_wal(disk, SHARD, b"phone-7").expect("the row is in the WAL");
    disk.flip_bit(&path, offset, 3);
    cluster.prevent_rebuild(follower, SHARD);
    cluster.start(&[follower], None).await;
    for host in &cluster.hosts {
        let node = &host.running.as_ref().expect("node is running").node;
        let status = wait_for("a leader", || async {
            node.status_service()
                .cluster_shard_stats()
                .await
                .pop()
                .filter(|status| status.leader.is_some())
        })
        .await;
        let reason = status.stopped.expect("one replica has stopped");
        assert!(
            reason.starts_with(&format!("{}: ", cluster.hosts[follower].name))
                && reason.contains("corruption in"),
            "{reason}"
        );
    }
    assert_eq!(cluster.read_rows(&table).await, rows);

    cluster.kill(follower);
    cluster.start(&[follower], None).await;
    wait_for_rows(cluster.node(follower), &table, &rows).await;
    let files = cluster.hosts[follower].disk.files();
    assert!(
        files
            .iter()
            .any(|(path, _)| path.starts_with("/data/shards/0/set-aside/wal"))
    );
}

/// The shard is moved off that node and then back.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn replica_that_fails_to_open_can_be_replaced() {
    let mut cluster = TestCluster::new(&["storage"; 4], 1);
    cluster.start(&[0, 1, 2, 3], Some(4)).await;
    let table = cluster.create_table().await;
    let mut rows = Rows::new();
    write_points(cluster.node(0), &table, 0, 0..40, &mut rows).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    let node = cluster.node(leader).clone();
    let ids = [0, 1, 2, 3].map(|i| cluster.node(i).node_id());
    let original = node.metadata().replicas(SHARD);
    let corrupt = (0..4)
        .find(|i| *i != leader && original.contains(&ids[*i]))
        .expect("three nodes have a replica");
    let other = (0..4)
        .find(|i| !original.contains(&ids[*i]))
        .expect("one node has no replica");
    cluster.kill(corrupt);
    cluster.hosts[corrupt]
        .disk
        .flip_bit(&PathBuf::from("/data/shards/0/replica"), 30, 3);
    cluster.prevent_rebuild(corrupt, SHARD);
    cluster.start(&[corrupt], None).await;
    assert!(
        cluster.node(corrupt).status_service().shard_status()[0]
            .stopped
            .is_some()
    );

    let moved: Vec<_> = original
        .iter()
        .map(|id| if *id == ids[corrupt] { ids[other] } else { *id })
        .collect();
    node.placement_service()
        .set_placement(SHARD, original.clone(), moved.clone())
        .await
        .unwrap();
    let has_shard_files = || {
        cluster.hosts[corrupt]
            .disk
            .files()
            .into_iter()
            .any(|(path, _)| path.starts_with("/data/shards/0"))
    };
    wait_for("the replica's files to be removed", || async {
        (!has_shard_files()).then_some(())
    })
    .await;
    node.placement_service()
        .set_placement(SHARD, moved, original)
        .await
        .unwrap();
    wait_for_rows(cluster.node(corrupt), &table, &rows).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn leader_with_a_corrupt_wal_stops_and_is_replaced() {
    let (mut cluster, table, _, mut rows) = three_replicas_with_one_file().await;
    let stopped = cluster.corrupt_leader_wal(SHARD, &table).await;

    // The new quorum includes the restarted follower, which may take longer to catch up than a
    // write waits. A linearizable read succeeds only once the new leader has committed an entry.
    let others = [1, 2].map(|offset| cluster.node((stopped + offset) % 3));
    wait_for("the other replicas to commit an entry", || async {
        for node in others {
            if node.router().read(SHARD).await.is_ok() {
                return Some(());
            }
        }
        None
    })
    .await;

    write_points(cluster.node(stopped), &table, 1, 0..40, &mut rows).await;
    assert_eq!(cluster.read_rows(&table).await, rows);
    assert!(cluster.node(stopped).router().read_stale(SHARD).is_err());
}
