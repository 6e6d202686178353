//! Fault injection: failed syncs, bit rot and full queues.

use std::io::ErrorKind;

use cluster::Error;
use futures::FutureExt;
use futures::future::join_all;

use super::*;

/// Fails the n-th I/O operation after startup, for every n. The WAL and the shard have their own
/// fault tests (`storage/tests`); this one covers the behavior of the node.
#[tokio::test]
async fn no_io_failure_loses_acknowledged_rows_or_invents_rows() {
    let mut injected = 0;
    for n in 1.. {
        let disk = FaultInjectionFileSystem::new(n);
        let (node, table) = start_with_table(&disk).await;
        let before = disk.io_count();
        disk.fail_once(n, ErrorKind::Other);

        let mut acknowledged = Rows::new();
        let mut attempted = Rows::new();
        for i in 0..3 {
            attempted.extend([row("d", i, i as f64)]);
            let written = node
                .router()
                .write(SHARD, shard_write(&table, i as u64, "d", &[(i, i as f64)]))
                .await;
            if written.is_ok() {
                acknowledged.extend([row("d", i, i as f64)]);
            }
            if i == 1 {
                // The flush may fail, in which case it is retried or the node stops.
                let _ = node.maintenance_service().flush(None).await;
            }
        }

        let fault_fired = disk.io_count() - before >= n;
        disk.clear_faults();
        let crashed_disk = disk.power_loss(n);
        drop(node);

        // A failed WAL sync leaves gaps that only another replica could fill, so startup may fail.
        // It must never succeed with data missing.
        if let Ok(node) = Cluster::start(options(&crashed_disk)).await
            && node.status_service().shard_status()[0].stopped.is_none()
        {
            let actual = read_rows(&node, &table).await;
            assert!(
                acknowledged
                    .iter()
                    .all(|(key, value)| actual.get(key) == Some(value)),
                "I/O {n}: acknowledged rows were lost"
            );
            assert!(
                actual
                    .iter()
                    .all(|(key, value)| attempted.get(key) == Some(value)),
                "I/O {n}: unexpected rows appeared"
            );
        } else {
            assert!(
                acknowledged.len() < attempted.len(),
                "I/O {n}: all writes succeeded but the node does not start"
            );
        }

        if !fault_fired {
            break;
        }
        injected += 1;
    }

    assert!(injected > 10, "only {injected} faults were injected");
}

#[tokio::test]
async fn flush_succeeds_on_retry_after_a_transient_io_error() {
    let mut retried = 0;
    for n in 1.. {
        let disk = FaultInjectionFileSystem::new(n);
        let (node, table) = start_with_table(&disk).await;
        node.router()
            .write(SHARD, shard_write(&table, 1, "d", &[(1, 1.0)]))
            .await
            .unwrap();

        let before = disk.io_count();
        disk.fail_once(n, ErrorKind::Other);
        let flushed = node.maintenance_service().flush(None).await;
        let fault_fired = disk.io_count() - before >= n;
        disk.clear_faults();

        if let Err(error) = flushed
            && error.to_string().contains("/shards/0/data")
        {
            node.maintenance_service()
                .flush(None)
                .await
                .unwrap_or_else(|retry_error| panic!("I/O {n}: {error}, then {retry_error}"));
            node.router()
                .write(SHARD, shard_write(&table, 2, "d", &[(2, 2.0)]))
                .await
                .unwrap();
            assert_eq!(
                read_rows(&node, &table).await,
                [row("d", 1, 1.0), row("d", 2, 2.0)].into(),
                "I/O {n}"
            );
            retried += 1;
        }

        if !fault_fired {
            break;
        }
    }

    assert!(retried > 5, "only {retried} file faults were injected");
}

#[tokio::test]
async fn failed_wal_sync_stops_the_node_and_is_never_retried() {
    let mut stopped = 0;
    // A write consists of an append, a sync and little else, so one of these I/O operations is the
    // sync.
    for n in 1..=4 {
        let disk = FaultInjectionFileSystem::new(n);
        let (node, table) = start_with_table(&disk).await;
        node.router()
            .write(SHARD, shard_write(&table, 1, "d", &[(1, 1.0)]))
            .await
            .unwrap();

        disk.fail_once(n, ErrorKind::Other);
        let Err(error) = node
            .router()
            .write(SHARD, shard_write(&table, 2, "d", &[(2, 2.0)]))
            .await
        else {
            continue;
        };
        let Some(reason) = node.wait_for_fatal_error().now_or_never() else {
            continue;
        };

        stopped += 1;
        assert!(
            matches!(error, Error::OutcomeUnknown { .. }),
            "the outcome must be unknown: {error}"
        );
        assert!(reason.contains("could not sync"), "{reason}");
        assert!(node.status_service().shard_status()[0].stopped.is_some());

        let rejected = node
            .router()
            .write(SHARD, shard_write(&table, 3, "d", &[(3, 3.0)]))
            .await
            .unwrap_err();
        assert_eq!(
            rejected.kind(),
            model::ErrorKind::Internal,
            "the shard stays stopped after the disk recovers"
        );
    }

    assert!(stopped > 0, "no sync failure was injected");
}

/// The node crashed after a manifest edit was logged but before the manifest was saved. At the next
/// startup each I/O operation fails once in turn, including the read of the edit's file.
#[tokio::test]
async fn transient_read_error_at_startup_is_repaired_without_a_restart() {
    let flush_and_crash = |free_bytes: Option<u64>| async move {
        let disk = FaultInjectionFileSystem::new(5);
        let (node, table) = start_with_table(&disk).await;
        node.router()
            .write(SHARD, shard_write(&table, 1, "d", &[(1, 1.0)]))
            .await
            .unwrap();

        if let Some(free_bytes) = free_bytes {
            disk.set_capacity(
                disk.files().iter().map(|(_, bytes)| bytes).sum::<u64>() + free_bytes,
            );
        }
        let result = node.maintenance_service().flush(None).await;
        assert_eq!(result.is_err(), free_bytes.is_some(), "{result:?}");
        (disk.kill(), node.status_service().files()[0].1.bytes)
    };

    let (_, bytes) = flush_and_crash(None).await;
    // Leave space for the data file but not for the manifest.
    let (crashed, _) = flush_and_crash(Some(bytes)).await;
    crashed.set_capacity(u64::MAX);

    let mut started = 0;
    for n in 1.. {
        let disk = crashed.kill();
        disk.fail_once(n, ErrorKind::Other);
        let node = Cluster::start(options(&disk)).await;
        let fault_fired = disk.io_count() >= n;
        disk.clear_faults();

        if let Ok(node) = node
            && node.status_service().shard_status()[0].stopped.is_none()
        {
            started += 1;
            node.maintenance_service()
                .flush(None)
                .await
                .unwrap_or_else(|error| panic!("I/O {n}: {error}"));
            assert_eq!(
                read_rows(&node, &table(&node)).await,
                [row("d", 1, 1.0)].into(),
                "I/O {n}"
            );
        }

        if !fault_fired {
            break;
        }
    }

    assert!(started > 1, "no startup survived a read error");
}

#[tokio::test]
async fn corrupt_shard_is_isolated_and_reports_the_reason() {
    let disk = FaultInjectionFileSystem::new(3);
    let mut two_shards = options(&disk);
    two_shards.shards = 2;
    let node = Cluster::start(two_shards.clone()).await.unwrap();
    let table = create_table(&node).await;
    for shard in node.metadata().shards() {
        node.router()
            .write(shard, shard_write(&table, 1, "d", &[(1, 1.0)]))
            .await
            .unwrap();
    }
    node.shutdown().await;
    drop(node);

    let replica = PathBuf::from("/data/shards/1/replica");
    disk.flip_bit(&replica, 30, 3);
    let node = Cluster::start(two_shards).await.unwrap();
    let status = node.status_service().shard_status();
    assert_eq!(status[0].stopped, None);
    assert!(
        status[1]
            .stopped
            .as_ref()
            .unwrap()
            .contains("corruption in"),
        "{:?}",
        status[1].stopped
    );

    node.router()
        .write(ShardId(0), shard_write(&table, 2, "d", &[(2, 2.0)]))
        .await
        .unwrap();
    assert!(matches!(
        node.router()
            .write(ShardId(1), shard_write(&table, 2, "d", &[(2, 2.0)]))
            .await,
        Err(Error::Stopped { .. })
    ));

    assert!(
        matches!(
            node.router().read(ShardId(1)).await,
            Err(Error::Stopped { .. })
        ),
        "reads must fail instead of omitting rows"
    );
    assert!(
        matches!(
            node.maintenance_service().flush(None).await,
            Err(Error::Stopped { .. })
        ),
        "the error must be the stop reason, not a missing leader"
    );
}

#[tokio::test]
async fn writes_over_the_queue_limit_are_rejected_and_not_stored() {
    let disk = FaultInjectionFileSystem::new(4);
    let (node, table) = start_with_table(&disk).await;
    node.shutdown().await;
    drop(node);
    let mut small_queue = options(&disk);
    small_queue.max_queued_bytes = 2_000;
    let node = Cluster::start(small_queue).await.unwrap();
    let writes = (0..3_000).map(|i| {
        node.router()
            .write(SHARD, shard_write(&table, i, "d", &[(i as i64, i as f64)]))
    });
    let mut expected = Rows::new();
    let mut rejected = 0;
    for (i, written) in join_all(writes).await.into_iter().enumerate() {
        match written {
            Ok(_) => expected.extend([row("d", i as i64, i as f64)]),
            Err(error) => {
                assert!(matches!(error, Error::Overloaded { .. }), "{error}");
                rejected += 1;
            }
        }
    }
    assert!(
        rejected > 0,
        "3,000 concurrent writes must exceed a 2,000-byte limit"
    );
    assert_eq!(read_rows(&node, &table).await, expected);
}
