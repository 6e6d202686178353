//! A disk that is full: what is refused, what goes on, and which room the node makes by itself.

use std::time::Duration;

use cluster::Error;

use super::*;

const PATIENCE: Duration = Duration::from_secs(30);

fn used(disk: &FaultyDisk) -> u64 {
    disk.files().iter().map(|(_, bytes)| bytes).sum()
}

async fn write_once_there_is_room(node: &Arc<Cluster>, part: WritePart) {
    let again = async {
        while let Err(error) = node.write(SHARD, part.clone()).await {
            assert_eq!(error.kind(), model::ErrorKind::TryAgain, "{error}");
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(PATIENCE, again).await.expect("writes go on by themselves");
}

/// Writes until the log has so many bytes; they take far fewer in files.
async fn write_log_of(node: &Arc<Cluster>, table: &TableSchema, bytes: u64) {
    let points: Vec<(i64, f64)> = (0..20_000).map(|i| (i, 1.0)).collect();
    for sequence in 0.. {
        node.write(SHARD, part(table, sequence, "d", &points)).await.unwrap();
        if node.shard_status()[0].wal_bytes >= bytes {
            return;
        }
    }
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    let looking = async {
        while !holds() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(PATIENCE, looking).await.expect(what);
}

#[tokio::test]
async fn a_full_disk_refuses_writes_serves_reads_and_goes_on_by_itself() {
    let disk = FaultyDisk::new(2);
    let (node, table) = start_with_table(&disk).await;
    disk.set_capacity(used(&disk) + (36 << 20));
    let points: Vec<(i64, f64)> = (0..10_000).map(|i| (i, i as f64)).collect();
    let mut written = 0;
    let refused = loop {
        match node.write(SHARD, part(&table, written, &format!("d{written}"), &points)).await {
            Ok(_) => written += 1,
            Err(error) => break error,
        }
        assert!(written < 1_000, "the disk is never full");
    };
    assert_eq!(refused.kind(), model::ErrorKind::TryAgain, "{refused}");
    assert!(matches!(refused, Error::DiskFull(_) | Error::Overloaded { .. }), "{refused}");
    assert_eq!(rows(&node, &table).await.len() as u64, written * 10_000);
    disk.set_capacity(u64::MAX);
    write_once_there_is_room(&node, part(&table, written, "late", &points)).await;
    assert_eq!(rows(&node, &table).await.len() as u64, (written + 1) * 10_000);
}

#[tokio::test]
async fn the_log_of_a_flush_that_found_no_room_for_its_manifest_goes_without_another_write() {
    let with_a_log = || async {
        let disk = FaultyDisk::new(6);
        let (node, table) = start_with_table(&disk).await;
        write_log_of(&node, &table, 6 << 20).await;
        (disk, node)
    };
    let (_, node) = with_a_log().await;
    node.flush(None).await.unwrap();
    let file_bytes = node.files()[0].1.bytes;
    let (disk, node) = with_a_log().await;
    disk.set_capacity(used(&disk) + file_bytes);
    node.flush(None).await.unwrap_err();
    disk.set_capacity(u64::MAX);
    node.flush(None).await.unwrap();
    until("the log is let go of", || node.shard_status()[0].wal_bytes < 6 << 20).await;
}

#[tokio::test]
async fn segments_that_wait_to_be_used_again_give_their_room_to_writes() {
    let disk = FaultyDisk::new(7);
    let (node, table) = start_with_table(&disk).await;
    node.shutdown().await;
    drop(node);
    let node = Cluster::start(ClusterOptions { flush_bytes: 64 << 20, ..options(&disk) }).await.unwrap();
    write_log_of(&node, &table, 14 << 20).await;
    node.flush(None).await.unwrap();
    let is_spare = |path: &PathBuf| path.starts_with("/data/shards") && path.to_string_lossy().contains("spare-");
    until("the log has spares", || disk.files().iter().filter(|(path, _)| is_spare(path)).count() >= 2).await;
    // A little less than the reserve.
    disk.set_capacity(used(&disk) + (30 << 20));
    let given_up = || disk.files().iter().filter(|(path, _)| is_spare(path)).count() == 1;
    until("all spares but one are given up", given_up).await;
    write_once_there_is_room(&node, part(&table, u64::MAX, "late", &[(1, 1.0)])).await;
}

#[tokio::test]
async fn what_a_killed_merge_has_left_gives_its_room_back_without_a_write() {
    let disk = FaultyDisk::new(8);
    let (node, table) = start_with_table(&disk).await;
    node.write(SHARD, part(&table, 1, "d", &[(1, 1.0)])).await.unwrap();
    node.flush(None).await.unwrap();
    let left = PathBuf::from("/data/shards/0/data").join(&node.files()[0].1.path).with_file_name("half.parquet");
    let disk = disk.kill();
    drop(node);
    disk.create(&left).unwrap().write_all(&vec![0; 40 << 20]).unwrap();
    disk.set_capacity(used(&disk) + (16 << 20));
    let node = start(&disk).await;
    write_once_there_is_room(&node, part(&table, 2, "d", &[(2, 2.0)])).await;
    assert_eq!(rows(&node, &table).await, [row("d", 1, 1.0), row("d", 2, 2.0)].into());
}

#[tokio::test]
async fn a_shard_that_found_no_room_at_the_first_start_begins_when_there_is_some() {
    let disk = FaultyDisk::new(9);
    disk.set_capacity(3 << 20);
    let (node, table) = start_with_table(&disk).await;
    disk.set_capacity(u64::MAX);
    write_once_there_is_room(&node, part(&table, 1, "d", &[(1, 1.0)])).await;
    assert_eq!(rows(&node, &table).await, [row("d", 1, 1.0)].into());
}

#[tokio::test]
async fn a_node_whose_metadata_can_take_nothing_more_starts_and_is_read() {
    let disk = FaultyDisk::new(10);
    let (node, table) = start_with_table(&disk).await;
    node.write(SHARD, part(&table, 1, "d", &[(1, 1.0)])).await.unwrap();
    node.set_retention(DATABASE, Some(Timestamp::DAY)).await.unwrap();
    disk.set_capacity(used(&disk));
    let columns = |n: u32| (0..100).map(|i| NewColumn { name: format!("{n:0200}_{i}").into(), field: Some(ColumnType::F64) }).collect();
    let mut n = 0;
    while node.add_columns(DATABASE, vec![(format!("t{n}").into(), columns(n))]).await.is_ok() {
        n += 1;
    }
    while node.create_database(&format!("d{n}"), None, None).await.is_ok() {
        n += 1;
    }
    node.shutdown().await;
    drop(node);
    let later = ClusterOptions { clock: Arc::new(|| Timestamp(NOW.0 + Timestamp::DAY / 48)), ..options(&disk) };
    let node = Cluster::start(later).await.unwrap();
    assert_eq!(rows(&node, &table).await, [row("d", 1, 1.0)].into());
}
