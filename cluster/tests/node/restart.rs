//! Acknowledged writes survive every kind of restart.

use cluster::ApplyOutcome;
use futures::future::join_all;
use model::time::DAY;

use super::*;

#[tokio::test]
async fn acknowledged_writes_survive_a_kill() {
    let disk = FaultInjectionFileSystem::new(1);
    let (node, table) = start_with_table(&disk).await;
    let requests =
        (0..200).map(|i| shard_write(&table, i, &format!("d{}", i % 7), &[(i as i64, i as f64)]));
    for applied in join_all(requests.map(|request| node.router().write(SHARD, request))).await {
        assert_eq!(
            applied.unwrap().outcome(),
            &ApplyOutcome::Stored { rows: 1 }
        );
    }
    let expected: Rows = (0..200)
        .map(|i| row(&format!("d{}", i % 7), i, i as f64))
        .collect();
    assert_eq!(read_rows(&node, &table).await, expected);
    let killed = disk.kill();
    drop(node);
    assert_eq!(read_rows(&*start(&killed).await, &table).await, expected);
}

#[tokio::test]
async fn node_does_not_start_below_the_cluster_version() {
    let disk = FaultInjectionFileSystem::new(1);
    let max_cluster_version = cluster::ClusterVersion::NEXT_FOR_TESTS;
    let newer = ClusterOptions {
        max_cluster_version,
        ..options(&disk)
    };
    let node = Cluster::start(newer).await.unwrap();
    create_table(&node).await;
    assert_eq!(node.metadata().version(), max_cluster_version);

    let killed = disk.kill();
    drop(node);
    let Err(error) = Cluster::start(options(&killed)).await else {
        panic!("the older node has started");
    };
    assert!(error.to_string().contains("upgrade alluvium"), "{error}");
}

#[tokio::test]
async fn acknowledged_writes_survive_a_power_loss() {
    for seed in 0..8 {
        let disk = FaultInjectionFileSystem::new(seed);
        let (node, table) = start_with_table(&disk).await;
        let mut expected = Rows::new();
        for i in 0..30 {
            node.router()
                .write(SHARD, shard_write(&table, i, "d", &[(i as i64, i as f64)]))
                .await
                .unwrap();
            expected.extend([row("d", i as i64, i as f64)]);
            if i == 10 {
                node.maintenance_service().flush(None).await.unwrap();
            }
        }
        let crashed_disk = disk.power_loss(seed);
        drop(node);
        assert_eq!(
            read_rows(&*start(&crashed_disk).await, &table).await,
            expected,
            "seed {seed}"
        );
    }
}

#[tokio::test]
async fn files_and_wal_together_yield_each_row_once() {
    let disk = FaultInjectionFileSystem::new(2);
    let (node, table) = start_with_table(&disk).await;
    node.router()
        .write(SHARD, shard_write(&table, 1, "d", &[(1, 1.0), (2, 2.0)]))
        .await
        .unwrap();
    node.maintenance_service().flush(None).await.unwrap();
    assert!(!node.status_service().files().is_empty());
    node.router()
        .write(SHARD, shard_write(&table, 2, "d", &[(2, 20.0), (3, 3.0)]))
        .await
        .unwrap();
    let expected: Rows = [row("d", 1, 1.0), row("d", 2, 20.0), row("d", 3, 3.0)].into();
    assert_eq!(read_rows(&node, &table).await, expected);
    node.shutdown().await;
    let node = start(&disk).await;
    assert_eq!(read_rows(&node, &table).await, expected);
    node.maintenance_service().compact(None).await.unwrap();
    assert_eq!(node.status_service().files().len(), 1);
    assert_eq!(read_rows(&node, &table).await, expected);
}

#[tokio::test]
async fn flush_purges_the_wal() {
    let disk = FaultInjectionFileSystem::new(3);
    let (node, table) = start_with_table(&disk).await;
    let points: Vec<(i64, f64)> = (0..20_000).map(|i| (i, (i as f64).sin())).collect();
    for sequence in 0..20 {
        node.router()
            .write(
                SHARD,
                shard_write(&table, sequence, &format!("d{sequence}"), &points),
            )
            .await
            .unwrap();
    }
    let before = node.status_service().shard_status()[0].wal_bytes;
    node.maintenance_service().flush(None).await.unwrap();
    // The WAL is purged asynchronously after the flush. Write another entry before checking its
    // size.
    node.router()
        .write(SHARD, shard_write(&table, 99, "d", &[(0, 0.0)]))
        .await
        .unwrap();
    let after = node.status_service().shard_status()[0].wal_bytes;
    assert!(after < before, "WAL still has {after} of {before} bytes");
    let node = {
        node.shutdown().await;
        start(&disk).await
    };
    assert_eq!(read_rows(&node, &table).await.len(), 20 * 20_000 + 1);
}

#[tokio::test]
async fn retry_returns_the_original_outcome_across_restarts() {
    let mut disk = FaultInjectionFileSystem::new(4);
    let (mut node, table) = start_with_table(&disk).await;
    let first = shard_write(&table, 1, "d", &[(5, 1.0)]);
    node.router().write(SHARD, first.clone()).await.unwrap();
    node.router()
        .write(SHARD, shard_write(&table, 2, "d", &[(5, 2.0)]))
        .await
        .unwrap();
    for should_flush in [false, true, false] {
        let retry = node.router().write(SHARD, first.clone()).await.unwrap();
        assert_eq!(retry.outcome(), &ApplyOutcome::Stored { rows: 1 });
        assert_eq!(
            read_rows(&node, &table).await,
            Rows::from([row("d", 5, 2.0)]),
            "a retry must not overwrite newer data"
        );
        if should_flush {
            node.maintenance_service().flush(None).await.unwrap();
        }
        let killed = disk.kill();
        drop(node);
        disk = killed;
        node = start(&disk).await;
    }
    assert_eq!(
        read_rows(&node, &table).await,
        Rows::from([row("d", 5, 2.0)])
    );
}

#[tokio::test]
async fn write_larger_than_an_entry_is_stored_and_deduplicated() {
    let disk = FaultInjectionFileSystem::new(5);
    let (node, table) = start_with_table(&disk).await;
    let points: Vec<(i64, f64)> = (0..150_000).map(|i| (i, i as f64)).collect();
    let large = shard_write(&table, 1, "d", &points);
    let stored = ApplyOutcome::Stored { rows: 150_000 };
    assert_eq!(
        node.router()
            .write(SHARD, large.clone())
            .await
            .unwrap()
            .outcome(),
        &stored
    );
    let newer: Vec<(i64, f64)> = points.iter().map(|&(t, v)| (t, v + 1.0)).collect();
    node.router()
        .write(SHARD, shard_write(&table, 2, "d", &newer))
        .await
        .unwrap();
    assert_eq!(
        node.router().write(SHARD, large).await.unwrap().outcome(),
        &stored
    );
    let rows = read_rows(&node, &table).await;
    assert_eq!(rows.len(), 150_000);
    assert!(
        rows.iter()
            .all(|((_, time), value)| *value == *time as f64 + 1.0)
    );
}

#[tokio::test]
async fn startup_with_a_clock_far_ahead_neither_expires_nor_rejects_rows() {
    let disk = FaultInjectionFileSystem::new(9);
    let (node, table) = start_with_table(&disk).await;
    node.router()
        .write(SHARD, shard_write(&table, 1, "d", &[(0, 1.0)]))
        .await
        .unwrap();
    node.maintenance_service().flush(None).await.unwrap();

    let week = 7 * DAY;
    node.catalog_service()
        .set_retention(DATABASE, Some(week), cluster::Removal::Immediate)
        .await
        .unwrap();
    node.catalog_service()
        .create_database("other", None, None)
        .await
        .unwrap();
    node.shutdown().await;

    let ahead = ClusterOptions {
        clock: Arc::new(|| Timestamp(NOW.0 + 400 * DAY)),
        ..options(&disk)
    };
    let node = Cluster::start(ahead).await.unwrap();
    // A newly set retention must be protected from a wrong clock just like an existing one.
    node.catalog_service()
        .set_retention("other", Some(week), cluster::Removal::Immediate)
        .await
        .unwrap();
    node.shutdown().await;

    let node = start(&disk).await;
    assert_eq!(
        read_rows(&node, &table).await,
        Rows::from([row("d", 0, 1.0)])
    );
    for database in node.catalog().databases.values() {
        let cutoff = node.metadata().retention_cutoff(database).unwrap();
        assert!(
            cutoff.0 < NOW.0 - week + DAY,
            "{} rejects rows older than {cutoff:?}",
            database.name
        );
    }
}

#[tokio::test]
async fn shutdown_completes_accepted_writes_and_rejects_new_ones() {
    let disk = FaultInjectionFileSystem::new(6);
    let (node, table) = start_with_table(&disk).await;
    let writes = (0..50).map(|i| {
        node.router()
            .write(SHARD, shard_write(&table, i, "d", &[(i as i64, 0.0)]))
    });
    let (written, ()) = tokio::join!(join_all(writes), node.shutdown());
    assert!(
        written.iter().all(Result::is_ok),
        "writes accepted before shutdown must complete"
    );
    let late = node
        .router()
        .write(SHARD, shard_write(&table, 99, "d", &[(0, 0.0)]))
        .await
        .unwrap_err();
    assert_eq!(late.kind(), model::ErrorKind::Unavailable);
    drop(node);
    assert_eq!(read_rows(&*start(&disk).await, &table).await.len(), 50);
}

/// Simulates an unmounted disk or a deleted directory: acknowledged data is missing and must not be
/// treated as empty.
#[tokio::test]
async fn missing_directory_is_reported_and_not_recreated() {
    for (removed_path, remove_replica_list, expected_message) in [
        ("shards/0", false, "shard directory is missing"),
        ("shards/0", true, "shard directory is missing"),
        ("shards/0/wal", false, "shard log is missing"),
        ("shards/0/wal", true, "shard log is missing"),
    ] {
        let disk = FaultInjectionFileSystem::new(7);
        let (node, table) = start_with_table(&disk).await;
        node.router()
            .write(SHARD, shard_write(&table, 1, "d", &[(1, 1.0)]))
            .await
            .unwrap();
        node.maintenance_service().flush(None).await.unwrap();
        node.router()
            .write(SHARD, shard_write(&table, 2, "d", &[(2, 2.0)]))
            .await
            .unwrap();
        node.shutdown().await;
        drop(node);

        disk.remove_dir_all(&options(&disk).data_dir.join(removed_path))
            .unwrap();
        if remove_replica_list {
            disk.remove(&options(&disk).data_dir.join("replicas"))
                .unwrap();
        }

        let node = start(&disk).await;
        let Err(error) = node.router().read(SHARD).await else {
            panic!("the shard must not serve reads")
        };
        assert_eq!(error.kind(), model::ErrorKind::Internal);
        assert!(error.to_string().contains(expected_message), "{error}");
        assert!(
            node.router()
                .write(SHARD, shard_write(&table, 3, "d", &[(3, 3.0)]))
                .await
                .is_err()
        );
    }

    let disk = FaultInjectionFileSystem::new(8);
    let (node, _) = start_with_table(&disk).await;
    node.shutdown().await;
    drop(node);
    disk.remove_dir_all(&options(&disk).data_dir.join("meta"))
        .unwrap();

    let Err(error) = Cluster::start(options(&disk)).await else {
        panic!("a node without its metadata must not start")
    };
    assert!(
        error
            .to_string()
            .contains("the metadata (databases, schemas, shard placement) is missing"),
        "{error}"
    );
}

#[tokio::test]
async fn directory_of_another_shard_is_rejected() {
    let disk = FaultInjectionFileSystem::new(9);
    let start = async || {
        Cluster::start(ClusterOptions {
            shards: 2,
            ..options(&disk)
        })
        .await
        .unwrap()
    };

    let swap = || {
        for (from, to) in [("0", "aside"), ("1", "0"), ("aside", "1")] {
            let [from, to] = [from, to].map(|name| PathBuf::from("/data/shards").join(name));
            for (path, _) in disk.files() {
                if let Ok(relative) = path.strip_prefix(&from) {
                    disk.rename(&path, &to.join(relative)).unwrap();
                }
            }
        }
    };

    start().await.shutdown().await;
    swap();
    let node = start().await;
    let Err(error) = node.router().read(SHARD).await else {
        panic!("the shard must not serve the rows of another shard")
    };
    assert!(
        error.to_string().contains("directory belongs to shard 1"),
        "{error}"
    );

    node.shutdown().await;
    drop(node);
    swap();
    start()
        .await
        .router()
        .read(SHARD)
        .await
        .expect("the directory was restored");
}
