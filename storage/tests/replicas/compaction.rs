//! Conditions under which a shard does not start or does not finish a compaction.

use std::sync::atomic::Ordering;

use storage::compaction::CompactionMode;
use storage::fs::FaultInjectionFileSystem;
use storage::{Entry, Error, Shard};

use crate::replicas::support::*;

fn shard_ready_for_compaction(disk: &FaultInjectionFileSystem) -> Shard {
    let shard = open_on(disk, 1).unwrap();
    for i in 0..6 {
        let edit = write_and_flush(&[&shard], i * 3, &write(i + 1, 1, &rows("d1", 0..12, 1)));
        apply(&shard, i * 3 + 2, &Entry::Manifest(edit));
    }
    shard.checkpoint().unwrap();
    shard
}

#[test]
fn automatic_compaction_leaves_half_of_the_free_space() {
    let disk = FaultInjectionFileSystem::new(1);
    let shard = shard_ready_for_compaction(&disk);
    let used: u64 = disk.files().iter().map(|(_, bytes)| bytes).sum();
    let inputs = shard.stats().file_bytes;
    disk.set_capacity(used);
    assert!(matches!(
        shard.compact(&catalog(), None, FULL),
        Err(Error::DiskFull { .. })
    ));
    disk.set_capacity(used + 2 * inputs - 1);
    assert_eq!(
        shard
            .compact(&catalog(), None, CompactionMode::Incremental)
            .unwrap(),
        None
    );
    disk.set_capacity(used + 2 * inputs);
    assert!(
        shard
            .compact(&catalog(), None, CompactionMode::Incremental)
            .unwrap()
            .is_some()
    );
}

#[test]
fn compaction_aborts_without_leftovers_when_its_shard_closes() {
    let disk = FaultInjectionFileSystem::new(1);
    let shard = shard_ready_for_compaction(&disk);
    let before = disk.files();
    shard.closing().store(true, Ordering::Relaxed);
    assert!(matches!(
        shard.compact(&catalog(), None, FULL),
        Err(Error::Closed { .. })
    ));
    assert_eq!((disk.files(), shard.stats().corrupt_files), (before, 0));
}

#[test]
fn tables_are_compacted_round_robin() {
    let shard = open_on(&FaultInjectionFileSystem::new(1), 1).unwrap();
    for table in 1..=3 {
        let index = u64::from(table - 1) * 3;
        let two_days = write_and_flush(
            &[&shard],
            index,
            &write(index + 1, table, &rows("d1", 0..24, 1)),
        );
        apply(&shard, index + 2, &Entry::Manifest(two_days));
    }
    let mut compacted_tables = Vec::new();
    while let Some(edit) = shard.compact(&catalog(), None, FULL).unwrap() {
        compacted_tables.push(edit.files()[0].table.0);
        apply(
            &shard,
            8 + compacted_tables.len() as u64,
            &Entry::Manifest(edit),
        );
    }
    assert_eq!(compacted_tables, [1, 2, 3, 1, 2, 3]);
}
