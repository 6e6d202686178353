//! Behavior on a full disk: which requests are rejected, which continue, and how the node reclaims
//! space.

use std::time::Duration;

use cluster::Error;
use model::time::DAY;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(30);

fn used_bytes(disk: &FaultInjectionFileSystem) -> u64 {
    disk.files().iter().map(|(_, bytes)| bytes).sum()
}

async fn write_when_space_is_available(node: &Arc<Cluster>, request: ShardWrite) {
    let retry_loop = async {
        while let Err(error) = node.router().write(SHARD, request.clone()).await {
            assert_eq!(error.kind(), model::ErrorKind::Unavailable, "{error}");
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, retry_loop)
        .await
        .expect("writes resume automatically");
}

/// Writes until the WAL has at least `bytes` bytes. The same rows take far less space in data
/// files.
async fn fill_wal(node: &Arc<Cluster>, table: &TableSchema, bytes: u64) {
    let points: Vec<(i64, f64)> = (0..20_000).map(|i| (i, 1.0 / 3.0)).collect();
    for sequence in 0.. {
        node.router()
            .write(SHARD, shard_write(table, sequence, "d", &points))
            .await
            .unwrap();
        if node.status_service().shard_status()[0].wal_bytes >= bytes {
            return;
        }
    }
}

async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let poll_loop = async {
        while !condition() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, poll_loop)
        .await
        .expect(description);
}

#[tokio::test]
async fn full_disk_rejects_writes_serves_reads_and_recovers() {
    let disk = FaultInjectionFileSystem::new(2);
    let (node, table) = start_with_table(&disk).await;
    disk.set_capacity(used_bytes(&disk) + (36 << 20));

    let points: Vec<(i64, f64)> = (0..10_000).map(|i| (i, (i as f64).sin())).collect();
    let mut written = 0;
    let rejection = loop {
        match node
            .router()
            .write(
                SHARD,
                shard_write(&table, written, &format!("d{written}"), &points),
            )
            .await
        {
            Ok(_) => written += 1,
            Err(error) => break error,
        }
        assert!(written < 1_000, "the disk never filled up");
    };

    assert_eq!(
        rejection.kind(),
        model::ErrorKind::Unavailable,
        "{rejection}"
    );
    assert!(
        matches!(rejection, Error::DiskFull(_) | Error::Overloaded { .. }),
        "{rejection}"
    );
    assert_eq!(
        read_rows(&node, &table).await.len() as u64,
        written * 10_000
    );

    disk.set_capacity(u64::MAX);
    write_when_space_is_available(&node, shard_write(&table, written, "late", &points)).await;
    assert_eq!(
        read_rows(&node, &table).await.len() as u64,
        (written + 1) * 10_000
    );
}

#[tokio::test]
async fn wal_is_purged_without_new_writes_after_a_failed_manifest_save() {
    let start_with_filled_wal = || async {
        let disk = FaultInjectionFileSystem::new(6);
        let (node, table) = start_with_table(&disk).await;
        fill_wal(&node, &table, 6 << 20).await;
        (disk, node)
    };
    let (_, node) = start_with_filled_wal().await;
    node.maintenance_service().flush(None).await.unwrap();
    let file_bytes = node.status_service().files()[0].1.bytes;
    let (disk, node) = start_with_filled_wal().await;
    disk.set_capacity(used_bytes(&disk) + file_bytes);
    node.maintenance_service().flush(None).await.unwrap_err();
    disk.set_capacity(u64::MAX);
    node.maintenance_service().flush(None).await.unwrap();
    wait_until("the WAL is purged", || {
        node.status_service().shard_status()[0].wal_bytes < 6 << 20
    })
    .await;
}

#[tokio::test]
async fn pooled_segments_are_deleted_when_space_is_low() {
    let disk = FaultInjectionFileSystem::new(7);
    let (node, table) = start_with_table(&disk).await;
    node.shutdown().await;
    drop(node);
    let node = Cluster::start(ClusterOptions {
        flush_bytes: 64 << 20,
        ..options(&disk)
    })
    .await
    .unwrap();

    fill_wal(&node, &table, 14 << 20).await;
    node.maintenance_service().flush(None).await.unwrap();
    let is_pooled_segment = |path: &PathBuf| {
        path.starts_with("/data/shards") && path.to_string_lossy().contains("spare-")
    };
    wait_until("the WAL has pooled segments", || {
        disk.files()
            .iter()
            .filter(|(path, _)| is_pooled_segment(path))
            .count()
            >= 2
    })
    .await;

    // Slightly less than the reserve.
    disk.set_capacity(used_bytes(&disk) + (30 << 20));
    let pool_is_trimmed = || {
        disk.files()
            .iter()
            .filter(|(path, _)| is_pooled_segment(path))
            .count()
            == 1
    };
    wait_until("all pooled segments but one are deleted", pool_is_trimmed).await;
    write_when_space_is_available(&node, shard_write(&table, u64::MAX, "late", &[(1, 1.0)])).await;
}

#[tokio::test]
async fn output_of_a_killed_compaction_is_reclaimed_without_new_writes() {
    let disk = FaultInjectionFileSystem::new(8);
    let (node, table) = start_with_table(&disk).await;
    node.router()
        .write(SHARD, shard_write(&table, 1, "d", &[(1, 1.0)]))
        .await
        .unwrap();
    node.maintenance_service().flush(None).await.unwrap();
    let orphan = PathBuf::from("/data/shards/0/data")
        .join(&node.status_service().files()[0].1.path)
        .with_file_name("half.parquet");
    let disk = disk.kill();
    drop(node);
    disk.create(&orphan)
        .unwrap()
        .write_all(&vec![0; 40 << 20])
        .unwrap();
    disk.set_capacity(used_bytes(&disk) + (16 << 20));
    let node = start(&disk).await;
    write_when_space_is_available(&node, shard_write(&table, 2, "d", &[(2, 2.0)])).await;
    assert_eq!(
        read_rows(&node, &table).await,
        [row("d", 1, 1.0), row("d", 2, 2.0)].into()
    );
}

#[tokio::test]
async fn shard_that_could_not_be_created_opens_once_space_is_available() {
    let disk = FaultInjectionFileSystem::new(9);
    // Enough for the first segment of the metadata log, but not for that of the shard.
    disk.set_capacity((1 << 20) + (128 << 10));
    let (node, table) = start_with_table(&disk).await;
    disk.set_capacity(u64::MAX);
    write_when_space_is_available(&node, shard_write(&table, 1, "d", &[(1, 1.0)])).await;
    assert_eq!(read_rows(&node, &table).await, [row("d", 1, 1.0)].into());
}

#[tokio::test]
async fn node_with_a_full_metadata_log_starts_and_serves_reads() {
    let disk = FaultInjectionFileSystem::new(10);
    let (node, table) = start_with_table(&disk).await;
    node.router()
        .write(SHARD, shard_write(&table, 1, "d", &[(1, 1.0)]))
        .await
        .unwrap();
    node.catalog_service()
        .set_retention(DATABASE, Some(DAY), cluster::Removal::Immediate)
        .await
        .unwrap();

    disk.set_capacity(used_bytes(&disk));
    let columns = |n: u32| {
        (0..100)
            .map(|i| NewColumn {
                name: format!("{n:0200}_{i}").into(),
                field: Some(ColumnType::F64),
            })
            .collect()
    };
    let mut n = 0;
    while node
        .catalog_service()
        .add_columns(DATABASE, vec![(format!("t{n}").into(), columns(n))])
        .await
        .is_ok()
    {
        n += 1;
    }

    while node
        .catalog_service()
        .create_database(&format!("d{n}"), None, None)
        .await
        .is_ok()
    {
        n += 1;
    }

    node.shutdown().await;
    drop(node);
    let later = ClusterOptions {
        clock: Arc::new(|| Timestamp(NOW.0 + DAY / 48)),
        ..options(&disk)
    };
    let node = Cluster::start(later).await.unwrap();
    assert_eq!(read_rows(&node, &table).await, [row("d", 1, 1.0)].into());
}
