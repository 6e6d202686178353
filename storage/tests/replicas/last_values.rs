//! Last-value files on followers, after restarts, and when they are stale, lost or corrupt. The model
//! test covers their contents on a single replica.

use std::path::Path;
use std::sync::Arc;

use model::schema::NewColumn;
use model::{ColumnType, DatabaseSchema, Epoch, TableId, TableSchema, Timestamp};
use storage::compaction::CompactionMode;
use storage::file_meta::FileMeta;
use storage::fs::FaultInjectionFileSystem;
use storage::manifest::ManifestEdit;
use storage::{
    ApplyOutcome, Condition, Delete, DeletePredicate, Entry, ScanRequest, Shard, Snapshot,
};

use crate::replicas::support::{
    DATABASE, DIR, HOUR, Rows, START, apply, catalog, files_under, open_on, read,
    rebuild_missing_files, rows, rows_in, send_missing, write,
};

/// Enough devices for one row of each to justify a last-value file.
const DEVICES: usize = 1_100;

/// A leader, and a follower that never has a last-value cache unless it is loaded.
struct Group {
    leader: Shard,
    follower: Shard,
    leader_disk: FaultInjectionFileSystem,
    follower_disk: FaultInjectionFileSystem,
    next_index: u64,
}

impl Group {
    /// Returns a group that has flushed `days` days. One device falls silent on each.
    fn with_days(days: usize) -> Group {
        let [leader_disk, follower_disk] = [1, 2].map(FaultInjectionFileSystem::new);
        let mut group = Group {
            leader: open_on(&leader_disk, 1).unwrap(),
            follower: open_on(&follower_disk, 2).unwrap(),
            leader_disk,
            follower_disk,
            next_index: 0,
        };
        group.leader.enable_last_values();
        for day in 0..days {
            let hour = 24 * day as i64;
            let written: Rows = (day..DEVICES)
                .flat_map(|id| rows(&format!("d{id}"), hour..hour + 1, hour))
                .collect();
            group.write_and_flush(&written);
        }
        group
    }

    fn apply(&mut self, entry: &Entry) -> Vec<ApplyOutcome> {
        let index = self.next_index;
        self.next_index += 1;
        let outcomes = apply(&self.leader, index, entry);
        assert_eq!(apply(&self.follower, index, entry), outcomes);
        outcomes
    }

    fn replicate(&mut self, edit: ManifestEdit) {
        send_missing(&self.leader, &self.follower, edit.files()).unwrap();
        assert_eq!(self.apply(&Entry::Manifest(edit)), [ApplyOutcome::Applied]);
    }

    fn flush(&mut self) {
        let edit = self.leader.flush(&catalog()).unwrap().unwrap();
        self.replicate(edit);
    }

    fn write_and_flush(&mut self, written: &Rows) {
        self.apply(&write(self.next_index + 1, 1, written));
        self.apply(&Entry::Seal);
        self.flush();
    }

    /// Deletes the rows of all devices from `hour` on.
    fn delete_from(&mut self, hour: i64) {
        self.apply(&Entry::Delete(Delete {
            id: self.next_index.into(),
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
        }));
    }

    fn compact(&mut self) {
        while let Some(edit) = next_compaction(&self.leader) {
            self.replicate(edit);
        }
    }
}

fn next_compaction(shard: &Shard) -> Option<ManifestEdit> {
    let mode = CompactionMode::Incremental;
    shard.compact(&catalog(), None, mode).unwrap()
}

/// Returns the latest rows, unless they would need a scan.
fn latest(shard: &Shard) -> storage::Result<Option<Rows>> {
    let request = ScanRequest::full_table(catalog().table(TableId(1)).unwrap().1, 50);
    let batches = shard.view().latest(&request)?;
    Ok(batches.map(|batches| rows_in(Box::new(batches.into_iter().map(Ok)))))
}

/// Computes the latest rows from a scan of all rows.
fn scanned_latest(shard: &Shard) -> Rows {
    let rows: Vec<_> = read(&shard.view(), 1).into_iter().collect();
    let series = rows.chunk_by(|(a, _), (b, _)| a.0 == b.0);
    series.map(|rows| rows[rows.len() - 1].clone()).collect()
}

/// Damages the last page of `file`.
fn corrupt(disk: &FaultInjectionFileSystem, file: &FileMeta) {
    let path = Path::new(DIR).join(&file.path);
    disk.flip_bit(&path, file.bytes - file.tail_bytes - 1, 3);
}

#[test]
fn restarted_follower_finds_the_latest_rows_without_reading_their_history() {
    let mut group = Group::with_days(3);
    assert_eq!(latest(&group.follower).unwrap(), None);
    group.compact();
    let history = group.follower.files();
    // A later file has a new version of a stored row, and another has an older row.
    group.write_and_flush(&[(("d1".to_owned(), START + 24 * HOUR), (Some(7), None))].into());
    group.write_and_flush(&rows("d5", 1..2, 8));
    let expected = scanned_latest(&group.leader);
    assert_eq!(expected.len(), DEVICES);
    let key = ("d1".to_owned(), START + 24 * HOUR);
    assert_eq!(expected[&key], (Some(7), Some(24)));

    group.follower.checkpoint().unwrap();
    let disk = group.follower_disk.kill();
    history.iter().for_each(|file| corrupt(&disk, file));
    let restarted = open_on(&disk, 2).unwrap();
    assert_eq!(latest(&restarted).unwrap().as_ref(), Some(&expected));
    restarted.load_last_cache(&catalog(), &Arc::default());
    assert_eq!(latest(&restarted).unwrap(), Some(expected));
    assert_eq!(restarted.corrupt_files(), []);
}

#[test]
fn cache_is_not_loaded_with_a_schema_older_than_a_later_file() {
    let mut group = Group::with_days(2);
    group.compact();
    let mut newer = catalog();
    let mut table = TableSchema::clone(newer.table(TableId(1)).unwrap().1);
    let column = NewColumn {
        name: "c".into(),
        field: Some(ColumnType::I64),
    };
    table.add(&column, "device_id", 100).unwrap();
    let table = Arc::new(table);
    let mut database = DatabaseSchema::clone(newer.database("fleet").unwrap());
    database.tables.insert("phone".into(), table.clone());
    newer.databases.insert("fleet".into(), Arc::new(database));
    let Entry::Write(mut writes) = write(100, 1, &rows("d1", 49..50, 7)) else {
        unreachable!("expected a write entry")
    };
    let batch = &mut writes[0].batches[0];
    batch.schema_version = table.version;
    batch.columns[0].id = table.column("c").unwrap().id;
    group.apply(&Entry::Write(writes));
    group.apply(&Entry::Seal);
    let edit = group.leader.flush(&newer).unwrap().unwrap();
    group.replicate(edit);

    group.follower.load_last_cache(&catalog(), &Arc::default());
    let request = ScanRequest::full_table(&table, 50);
    let batches = group.follower.view().latest(&request).unwrap().unwrap();
    let nulls: usize = batches.iter().map(|b| b.column(4).null_count()).sum();
    assert_eq!(nulls, DEVICES - 1);
}

#[test]
fn snapshot_carries_the_last_value_file() {
    let mut group = Group::with_days(2);
    group.compact();
    let replica = open_on(&FaultInjectionFileSystem::new(3), 3).unwrap();
    let snapshot = Snapshot::decode(&group.leader.snapshot().unwrap().encode()).unwrap();
    send_missing(&group.leader, &replica, snapshot.files()).unwrap();
    replica.install_snapshot(snapshot).unwrap();
    assert_eq!(latest(&replica).unwrap(), Some(scanned_latest(&replica)));
    assert_eq!((replica.files().len(), replica.stats().files), (2, 2));
}

#[test]
fn previous_rows_take_the_place_of_deleted_ones() {
    let mut group = Group::with_days(3);
    group.compact();
    group.delete_from(48);
    let expected = Some(scanned_latest(&group.leader));
    assert_eq!(expected.as_ref().map(Rows::len), Some(DEVICES));
    assert_eq!(latest(&group.follower).unwrap(), expected);

    group.flush();
    // The day's file is dropped first. The tombstone then stays for the last-value file alone.
    let edit = next_compaction(&group.leader).unwrap();
    group.replicate(edit);
    assert_eq!(group.follower.stats().tombstones, 1);
    assert_eq!(latest(&group.follower).unwrap(), expected);
    group.compact();
    assert_eq!(group.follower.stats().tombstones, 0);
    assert_eq!(latest(&group.follower).unwrap(), expected);
}

#[test]
fn file_from_before_a_discarded_tombstone_is_rejected_and_deleted() {
    let mut group = Group::with_days(2);
    let stale = next_compaction(&group.leader).unwrap();
    assert!(stale.files()[0].is_last_values());
    send_missing(&group.leader, &group.follower, stale.files()).unwrap();
    group.delete_from(24);
    group.flush();
    let drop_day = next_compaction(&group.leader).unwrap();
    group.replicate(drop_day);
    assert_eq!(group.leader.stats().tombstones, 0);

    group.follower.checkpoint().unwrap();
    assert_eq!(files_under(&group.follower_disk, "parquet").len(), 1);
    let outcomes = group.apply(&Entry::Manifest(stale));
    assert_eq!(outcomes, [ApplyOutcome::Ignored]);
    assert_eq!(group.follower.stats().edits_behind, 0);
}

#[test]
fn lost_file_is_removed_from_the_manifest_and_written_again() {
    let mut group = Group::with_days(2);
    let edit = next_compaction(&group.leader).unwrap();
    group.apply(&Entry::Manifest(edit));
    let survivor = &group.follower;
    assert_eq!(survivor.stats().edits_behind, 1);
    let index = rebuild_missing_files(survivor, group.next_index);
    survivor.enable_last_values();
    let edit = next_compaction(survivor).unwrap();
    apply(survivor, index, &Entry::Manifest(edit));
    assert_eq!(latest(survivor).unwrap(), Some(scanned_latest(survivor)));
}

#[test]
fn corrupt_file_is_bypassed_and_written_again() {
    let mut group = Group::with_days(2);
    group.compact();
    group.leader.checkpoint().unwrap();
    let stored = group.leader.last_value_files();
    let disk = group.leader_disk.kill();
    corrupt(&disk, &stored[0]);
    let shard = open_on(&disk, 1).unwrap();
    shard.enable_last_values();
    assert!(latest(&shard).is_err());
    assert_eq!(latest(&shard).unwrap(), None);
    assert_eq!(shard.corrupt_files(), stored);

    let mut index = group.next_index;
    while let Some(edit) = next_compaction(&shard) {
        apply(&shard, index, &Entry::Manifest(edit));
        index += 1;
    }
    assert_eq!(latest(&shard).unwrap(), Some(scanned_latest(&shard)));
    assert_eq!(shard.corrupt_files(), []);
}
