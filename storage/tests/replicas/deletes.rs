//! Deletes on replicas that are behind, rebuild lost files, install a snapshot or restart. The model
//! test covers a single replica.

use std::sync::Arc;

use model::{Epoch, TableId, Timestamp};
use storage::compaction::CompactionMode;
use storage::fs::FaultInjectionFileSystem;
use storage::manifest::ManifestEdit;
use storage::tombstone::MAX_PENDING_TOMBSTONES;
use storage::{
    CatchUpResult, Condition, Delete, DeletePredicate, Entry, ScanRequest, Shard, Snapshot,
};

use crate::replicas::support::{
    DATABASE, FULL, HOUR, Rows, START, apply, catalog, open_on, read, rebuild_missing_files, rows,
    rows_in, send_missing, write, write_and_flush,
};

fn new_replica(id: u64) -> Shard {
    open_on(&FaultInjectionFileSystem::new(id), id.into()).unwrap()
}

/// Returns a delete of the rows of table 1 from `hour` on.
fn delete_from(id: u64, hour: i64) -> Entry {
    Entry::Delete(Delete {
        id: id.into(),
        arrived_at: Timestamp(0),
        range_version: Epoch(1),
        erasure_generation: 0,
        scope: storage::DeleteScope::AllRows,
        predicates: vec![DeletePredicate {
            database: DATABASE,
            table: Some(TableId(1)),
            condition: Condition::Time(START + hour * HOUR..=i64::MAX),
            update: None,
        }],
    })
}

/// Applies an edit of the first replica on all of them, after sending them its files.
fn replicate(shards: &[&Shard], index: u64, edit: ManifestEdit) {
    for shard in shards {
        send_missing(shards[0], shard, edit.files()).unwrap();
        apply(shard, index, &Entry::Manifest(edit.clone()));
    }
}

/// Flushes hours 0 to 9 of a device, and then a delete of those from 5 on. Uses entries 0 to 4.
fn flush_rows_and_delete(shards: &[&Shard]) {
    let edit = write_and_flush(shards, 0, &write(1, 1, &rows("a", 0..10, 1)));
    replicate(shards, 2, edit);
    for shard in shards {
        apply(shard, 3, &delete_from(1, 5));
    }
    replicate(shards, 4, shards[0].flush(&catalog()).unwrap().unwrap());
}

fn cached_latest(shard: &Shard) -> Option<Rows> {
    let request = ScanRequest::full_table(catalog().table(TableId(1)).unwrap().1, 50);
    let batches = shard.view().latest(&request).unwrap()?;
    Some(rows_in(Box::new(batches.into_iter().map(Ok))))
}

#[test]
fn replica_that_is_behind_keeps_a_tombstone_that_the_manifest_has_discarded() {
    for rebuilds in [false, true] {
        let leader = new_replica(1);
        let follower = new_replica(2);
        flush_rows_and_delete(&[&leader, &follower]);
        let edit = leader.compact(&catalog(), None, FULL).unwrap().unwrap();
        for shard in [&leader, &follower] {
            apply(shard, 5, &Entry::Manifest(edit.clone()));
        }
        assert!(!leader.has_tombstone(1) && follower.has_tombstone(1));
        assert_eq!(read(&follower.view(), 1), rows("a", 0..5, 1));

        if rebuilds {
            // This delete is not flushed, so the rebuilt file must not depend on it.
            apply(&follower, 6, &delete_from(2, 3));
            rebuild_missing_files(&follower, 7);
            assert_eq!(read(&follower.view(), 1), rows("a", 0..3, 1));
        } else {
            send_missing(&leader, &follower, edit.files()).unwrap();
            let caught_up = follower.catch_up_from_snapshot(leader.snapshot().unwrap());
            assert_eq!(caught_up.unwrap(), CatchUpResult::Complete);
            assert_eq!(read(&follower.view(), 1), rows("a", 0..5, 1));
        }
        assert!(!follower.has_tombstone(1));
        assert_eq!(follower.stats().file_rows, 5);
    }
}

#[test]
fn snapshot_carries_the_tombstone_and_the_id_of_a_delete() {
    let leader = new_replica(1);
    let follower = new_replica(2);
    flush_rows_and_delete(&[&leader]);
    let snapshot = Snapshot::decode(&leader.snapshot().unwrap().encode()).unwrap();
    send_missing(&leader, &follower, snapshot.files()).unwrap();
    follower.install_snapshot(snapshot).unwrap();
    assert_eq!(read(&follower.view(), 1), rows("a", 0..5, 1));

    apply(&follower, 5, &write(2, 1, &rows("a", 5..7, 1)));
    apply(&follower, 6, &delete_from(1, 5));
    assert_eq!(read(&follower.view(), 1), rows("a", 0..7, 1));
}

#[test]
fn last_value_cache_is_reloaded_only_if_one_of_its_rows_is_deleted() {
    let shard = new_replica(1);
    flush_rows_and_delete(&[&shard]);
    assert_eq!(cached_latest(&shard), None);
    shard.load_last_cache(&catalog(), &Arc::default());
    assert_eq!(cached_latest(&shard), Some(rows("a", 4..5, 1)));
    apply(&shard, 5, &delete_from(2, 8));
    assert_eq!(cached_latest(&shard), Some(rows("a", 4..5, 1)));
}

#[test]
fn background_compaction_drops_a_deleted_file_at_once_and_defers_a_rewrite() {
    let shard = new_replica(1);
    let compact = || {
        shard
            .compact(&catalog(), None, CompactionMode::Incremental)
            .unwrap()
    };
    flush_rows_and_delete(&[&shard]);
    assert_eq!(compact(), None);

    apply(&shard, 5, &delete_from(2, 0));
    replicate(&[&shard], 6, shard.flush(&catalog()).unwrap().unwrap());
    replicate(&[&shard], 7, compact().unwrap());
    assert_eq!((shard.stats().files, shard.stats().tombstones), (0, 0));
}

#[test]
fn background_compaction_applies_tombstones_at_half_of_their_limit() {
    let shard = new_replica(1);
    flush_rows_and_delete(&[&shard]);
    let count = MAX_PENDING_TOMBSTONES as u64 / 2;
    for id in 2..=count {
        apply(&shard, 3 + id, &delete_from(id, 5));
    }
    let edit = shard.compact(&catalog(), None, CompactionMode::Incremental);
    replicate(&[&shard], 4 + count, edit.unwrap().unwrap());
    assert!(!shard.has_tombstone(1));
    assert_eq!(shard.stats().file_rows, 5);
}

/// Returns an erasure of `device` from all tables.
fn erasure_of(id: u64, device: &str) -> Entry {
    let mut entry = delete_from(id, 0);
    if let Entry::Delete(delete) = &mut entry {
        delete.predicates[0].table = None;
        delete.predicates[0].condition = Condition::DeviceHashes {
            position: 0,
            key: 7,
            hashes: [storage::tombstone::device_hash(7, device)].into(),
        };
    }
    entry
}

#[test]
fn erasure_keeps_the_last_value_cache_and_rewrites_nothing_until_it_is_due() {
    let shard = new_replica(1);
    let flush = |index| replicate(&[&shard], index, shard.flush(&catalog()).unwrap().unwrap());
    let idle = CompactionMode::IncludeIdleDays {
        since: model::LogIndex(100),
    };
    apply(&shard, 0, &write(1, 1, &rows("a", 0..5, 1)));
    let edit = write_and_flush(&[&shard], 1, &write(2, 1, &rows("b", 0..5, 1)));
    replicate(&[&shard], 3, edit);
    let edit = shard.compact(&catalog(), None, FULL).unwrap().unwrap();
    replicate(&[&shard], 4, edit);

    apply(&shard, 5, &write(3, 1, &rows("a", 5..6, 1)));
    apply(&shard, 6, &erasure_of(1, "a"));
    flush(7);
    assert_eq!(cached_latest(&shard), Some(rows("b", 4..5, 1)));
    assert_eq!(read(&shard.view(), 1), rows("b", 0..5, 1));
    assert_eq!(shard.compact(&catalog(), None, idle).unwrap(), None);

    shard.advance_rewrite(Some(model::LogIndex(6)));
    let edit = shard.compact(&catalog(), None, idle).unwrap().unwrap();
    replicate(&[&shard], 8, edit);
    assert_eq!((shard.stats().file_rows, shard.stats().tombstones), (5, 0));
}

#[test]
fn tombstones_that_arrive_during_a_rewrite_wait_for_the_next_one() {
    let shard = new_replica(1);
    let count = MAX_PENDING_TOMBSTONES as u64 / 2;
    for id in 0..count + 10 {
        apply(&shard, id, &erasure_of(id, "a"));
        let expected = (id + 1 >= count).then_some(model::LogIndex(count - 1));
        assert_eq!(shard.advance_rewrite(None), expected);
    }
}

#[test]
fn write_that_missed_an_erasure_is_refused_also_after_a_restart() {
    let mut erasure = erasure_of(1, "a");
    if let Entry::Delete(delete) = &mut erasure {
        delete.erasure_generation = 2;
    }
    let checked_against = |generation, sequence, device| {
        let mut entry = write(sequence, 1, &rows(device, 0..5, 1));
        if let Entry::Write(writes) = &mut entry {
            writes[0].erasure_generation = generation;
        }
        entry
    };
    let stored = [storage::ApplyOutcome::Stored { rows: 5 }];
    let refused = [storage::ApplyOutcome::TableDropped];

    let disk = FaultInjectionFileSystem::new(1);
    let shard = open_on(&disk, 1).unwrap();
    assert_eq!(apply(&shard, 0, &checked_against(1, 1, "a")), stored);
    apply(&shard, 1, &erasure);
    replicate(&[&shard], 2, shard.flush(&catalog()).unwrap().unwrap());
    shard.checkpoint().unwrap();

    for shard in [shard, open_on(&disk.kill(), 1).unwrap()] {
        // A repeat keeps its first outcome, and stores nothing.
        assert_eq!(apply(&shard, 3, &checked_against(1, 1, "a")), stored);
        assert_eq!(apply(&shard, 4, &checked_against(1, 2, "a")), refused);
        assert_eq!(apply(&shard, 5, &checked_against(2, 3, "b")), stored);
        assert_eq!(read(&shard.view(), 1), rows("b", 0..5, 1));
    }
}

#[test]
fn erasure_that_is_repeated_after_days_keeps_later_rows() {
    let condition = Condition::DeviceHashes {
        position: 0,
        key: 7,
        hashes: [storage::tombstone::device_hash(7, "a")].into(),
    };
    let with_time = |entry: Entry, hour: i64| match entry {
        Entry::Delete(mut delete) => {
            delete.arrived_at = Timestamp(hour * HOUR);
            delete
        }
        _ => unreachable!(),
    };
    let mut erasure = with_time(delete_from(1, 0), 0);
    erasure.predicates[0].condition = condition;

    let shard = new_replica(1);
    apply(&shard, 0, &write(1, 1, &rows("a", 0..5, 1)));
    apply(&shard, 1, &Entry::Delete(erasure.clone()));
    apply(&shard, 2, &write(2, 1, &rows("a", 5..8, 1)));
    // Other requests advance the idempotency table by two days.
    for hour in 3..51 {
        let other = with_time(delete_from(hour, 100), hour as i64);
        apply(&shard, hour, &Entry::Delete(other));
    }

    apply(&shard, 51, &Entry::Delete(erasure));
    assert_eq!(read(&shard.view(), 1), rows("a", 5..8, 1));
}
