//! When a shard does not begin a merge, or does not finish it.

use std::sync::atomic::Ordering;

use storage::compaction::Eagerness;
use storage::disk::FaultyDisk;
use storage::{Entry, Error, Shard};

use crate::support::*;

fn with_files_worth_a_merge(disk: &FaultyDisk) -> Shard {
    let shard = open_on(disk, 1).unwrap();
    for i in 0..6 {
        let edit = flushed(&[&shard], i * 3, &write(i + 1, 1, &rows("d1", 0..12, 1)));
        apply(&shard, i * 3 + 2, &Entry::Manifest(edit));
    }
    shard.tidy().unwrap();
    shard
}

#[test]
fn a_merge_that_nobody_asked_for_leaves_half_of_the_room() {
    let disk = FaultyDisk::new(1);
    let shard = with_files_worth_a_merge(&disk);
    let used: u64 = disk.files().iter().map(|(_, bytes)| bytes).sum();
    let inputs = shard.stats().file_bytes;
    disk.set_capacity(used);
    assert!(matches!(shard.compact(&catalog(), None, EAGER), Err(Error::DiskFull { .. })));
    disk.set_capacity(used + 2 * inputs - 1);
    assert_eq!(shard.compact(&catalog(), None, Eagerness::WhenItPays).unwrap(), None);
    disk.set_capacity(used + 2 * inputs);
    assert!(shard.compact(&catalog(), None, Eagerness::WhenItPays).unwrap().is_some());
}

#[test]
fn a_merge_ends_when_its_shard_is_closing_and_leaves_nothing() {
    let disk = FaultyDisk::new(1);
    let shard = with_files_worth_a_merge(&disk);
    let before = disk.files();
    shard.closing().store(true, Ordering::Relaxed);
    assert!(matches!(shard.compact(&catalog(), None, EAGER), Err(Error::Closed { .. })));
    assert_eq!((disk.files(), shard.stats().damaged), (before, 0));
}

#[test]
fn tables_take_turns() {
    let shard = open_on(&FaultyDisk::new(1), 1).unwrap();
    for table in 1..=3 {
        let at = u64::from(table - 1) * 3;
        let two_days = flushed(&[&shard], at, &write(at + 1, table, &rows("d1", 0..24, 1)));
        apply(&shard, at + 2, &Entry::Manifest(two_days));
    }
    let mut merged = Vec::new();
    while let Some(edit) = shard.compact(&catalog(), None, EAGER).unwrap() {
        merged.push(edit.files()[0].table.0);
        apply(&shard, 8 + merged.len() as u64, &Entry::Manifest(edit));
    }
    assert_eq!(merged, [1, 2, 3, 1, 2, 3]);
}
