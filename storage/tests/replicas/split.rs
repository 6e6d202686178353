//! Shard splits. Every replica independently creates an identical child shard from its own files,
//! even under disk faults.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use model::point::routing_hash_of_tag;
use model::{Epoch, LogIndex, ReplicaId, ShardId, TableId, Term};
use storage::compaction::CompactionMode;
use storage::fs::{FaultInjectionFileSystem, FileSystem};
use storage::log_entry::RetryWindow;
use storage::{
    ApplyOutcome, Entry, Error, HashRange, ScanRequest, Shard, ShardOptions, Snapshot, Split,
};

use crate::replicas::support::*;

const CHILD: &str = "child";

/// Returns a split at the middle of the hash space, and non-empty rows for its lower and upper
/// halves.
fn halves() -> (Split, Rows, Rows) {
    let middle = 1 << 63;
    let split = Split {
        child: ShardId(9),
        start: 0,
        at: middle,
        last: u64::MAX,
        version: Epoch(1),
    };
    let mut lower = Rows::new();
    let mut upper = Rows::new();
    for device in (1..20).map(|n| format!("d{n}")) {
        let half = if routing_hash_of_tag(DATABASE, &device) < middle {
            &mut lower
        } else {
            &mut upper
        };
        half.extend(rows(&device, 0..5, 1));
    }
    assert!(!lower.is_empty() && !upper.is_empty());
    (split, lower, upper)
}

fn combined(lower: &Rows, upper: &Rows) -> Rows {
    lower
        .iter()
        .chain(upper)
        .map(|(key, values)| (key.clone(), *values))
        .collect()
}

/// Applies a write, the split and its flush on all replicas, and returns the next log index. The
/// files are sent to every replica except those in `without`.
fn split_on(shards: &[&Shard], split: Split, rows: &Rows, without: &[usize]) -> u64 {
    for shard in shards {
        apply(shard, 0, &write(1, 1, rows));
        assert_eq!(
            apply(shard, 1, &Entry::Split(split)),
            [ApplyOutcome::Applied]
        );
        assert_eq!(shard.pending_split(), None, "the rows are not flushed yet");
    }
    let edit = shards[0].flush(&catalog()).unwrap().unwrap();
    for (i, shard) in shards.iter().enumerate().skip(1) {
        if !without.contains(&i) {
            send_missing(shards[0], shard, edit.files()).unwrap();
        }
    }
    for shard in shards {
        assert_eq!(
            apply(shard, 2, &Entry::Manifest(edit.clone())),
            [ApplyOutcome::Applied]
        );
    }
    3
}

fn open_child(disk: &FaultInjectionFileSystem, replica: u128) -> Shard {
    let options = ShardOptions {
        fs: Arc::new(disk.clone()),
        dir: PathBuf::from(CHILD),
        shard: ShardId(9),
        replica: ReplicaId(replica),
        memory: storage::ShardMemory::with_last_cache(1 << 20),
        compaction_budget: Default::default(),
        tier: None,
    };
    Shard::open(options).unwrap()
}

fn create_child(shard: &Shard, replica: u128) -> storage::Result<()> {
    let split = shard.pending_split().expect("a split is pending");
    shard.create_child_shard(
        &split,
        Path::new(CHILD),
        ReplicaId(replica),
        b"members".to_vec(),
    )
}

/// Returns a request for all rows of a table.
fn request(table: u32) -> ScanRequest {
    ScanRequest::full_table(catalog().table(TableId(table)).unwrap().1, 50)
}

#[test]
fn each_row_is_in_one_half_and_all_replicas_create_the_same_child() {
    let disks = [
        FaultInjectionFileSystem::new(1),
        FaultInjectionFileSystem::new(2),
        FaultInjectionFileSystem::new(3),
    ];
    let shards: Vec<Shard> = disks
        .iter()
        .zip(1..)
        .map(|(disk, replica)| open_on(disk, replica).unwrap())
        .collect();
    let (split, lower, upper) = halves();
    let next = split_on(
        &shards.iter().collect::<Vec<_>>(),
        split,
        &combined(&lower, &upper),
        &[2],
    );

    let lagging = &shards[2];
    assert_eq!(
        lagging.pending_split(),
        None,
        "a replica with missing files cannot create the child"
    );

    for shard in &shards {
        assert_eq!(read(&shard.view(), 1), lower);
        assert_eq!(shard.range(), split.lower());
        let entry = write(2, 1, &lower);
        assert_eq!(
            apply(shard, next, &entry),
            [ApplyOutcome::WrongRange { current: Epoch(2) }]
        );
    }

    let mut snapshots = Vec::new();
    for (disk, (shard, replica)) in disks.iter().zip(shards.iter().zip(11..)).take(2) {
        create_child(shard, replica).unwrap();
        create_child(shard, replica).unwrap();
        let child = open_child(disk, replica);
        assert_eq!(
            child.flushed(),
            (Some((Term(0), LogIndex(1))), b"members".to_vec())
        );
        assert_eq!(
            (child.range(), read(&child.view(), 1)),
            (split.upper(), upper.clone())
        );
        snapshots.push(child.snapshot().unwrap().encode());
    }
    assert_eq!(snapshots[0], snapshots[1]);

    // Both halves deduplicate a retry of a write from before the split, and return its original
    // outcome.
    let Entry::Write(mut parts) = write(1, 1, &upper) else {
        unreachable!()
    };
    parts[0].range_version = Epoch(2);
    let stored = ApplyOutcome::Stored {
        rows: (lower.len() + upper.len()) as u32,
    };
    let child = open_child(&disks[0], 11);
    assert_eq!(
        child.apply(Term(1), LogIndex(2), &Entry::Write(parts.clone())),
        std::slice::from_ref(&stored)
    );
    assert_eq!(apply(&shards[0], next + 1, &Entry::Write(parts)), [stored]);
}

#[test]
fn compaction_waits_for_the_split_and_then_drops_the_other_halfs_rows() {
    let disk = FaultInjectionFileSystem::new(4);
    let shard = open_on(&disk, 1).unwrap();
    let (split, lower, upper) = halves();
    let mut next = split_on(&[&shard], split, &combined(&lower, &upper), &[]);

    assert!(matches!(
        shard.compact(&catalog(), None, FULL),
        Err(Error::Splitting { .. })
    ));
    assert_eq!(
        shard
            .compact(&catalog(), None, CompactionMode::Incremental)
            .unwrap(),
        None
    );
    assert_eq!(
        apply(
            &shard,
            next,
            &Entry::Split(Split {
                at: 1 << 62,
                last: (1 << 63) - 1,
                version: Epoch(2),
                ..split
            })
        ),
        [ApplyOutcome::Ignored]
    );

    create_child(&shard, 11).unwrap();
    assert_eq!(
        apply(&shard, next + 1, &Entry::SplitDone { child: ShardId(8) }),
        [ApplyOutcome::Ignored]
    );
    assert_eq!(
        apply(&shard, next + 2, &Entry::SplitDone { child: ShardId(9) }),
        [ApplyOutcome::Applied]
    );

    next += 3;
    while let Some(edit) = shard
        .compact(&catalog(), None, CompactionMode::Incremental)
        .unwrap()
    {
        assert_eq!(
            apply(&shard, next, &Entry::Manifest(edit)),
            [ApplyOutcome::Applied]
        );
        next += 1;
    }
    shard.checkpoint().unwrap();

    assert_eq!(
        shard.stats().file_rows,
        lower.len() as u64,
        "the other half's rows are reclaimed"
    );
    assert_eq!(read(&shard.view(), 1), lower);
    assert_eq!(
        read(&open_child(&disk, 11).view(), 1),
        upper,
        "files are hard-linked, so the other half keeps its copies"
    );
}

#[test]
fn shared_file_counts_only_each_halfs_own_rows() {
    let disk = FaultInjectionFileSystem::new(19);
    let shard = open_on(&disk, 1).unwrap();
    let (split, lower, upper) = halves();
    let next = split_on(&[&shard], split, &combined(&lower, &upper), &[]);
    create_child(&shard, 11).unwrap();
    let child = open_child(&disk, 11);
    let file = &shard.files()[0];
    assert_eq!(
        child.files(),
        std::slice::from_ref(file),
        "both halves have the file"
    );

    let within = |shard: &Shard, range| {
        let files = shard
            .files_in_range(range, &catalog(), &Arc::default())
            .unwrap();
        files.iter().fold((0, 0), |(rows, bytes), file| {
            (rows + file.rows as usize, bytes + file.bytes)
        })
    };
    let halves = [within(&shard, split.lower()), within(&child, split.upper())];
    assert_eq!(halves.map(|(rows, _)| rows), [lower.len(), upper.len()]);
    assert!(
        halves
            .iter()
            .all(|(_, bytes)| (1..file.bytes).contains(bytes)),
        "{halves:?}"
    );

    let before = HashRange {
        start: split.start,
        last: split.last,
        version: split.version,
    };
    assert_eq!(
        within(&shard, before),
        (lower.len() + upper.len(), file.bytes),
        "the pre-split range counts the entire file"
    );

    let ios = disk.io_count();
    assert_eq!(
        [within(&shard, split.lower()), within(&child, split.upper())],
        halves
    );
    assert_eq!(disk.io_count(), ios, "the count is cached");

    assert_eq!(
        apply(&shard, next, &Entry::SplitDone { child: ShardId(9) }),
        [ApplyOutcome::Applied]
    );
    let edit = shard.compact(&catalog(), None, FULL).unwrap().unwrap();
    assert_eq!(
        apply(&shard, next + 1, &Entry::Manifest(edit)),
        [ApplyOutcome::Applied]
    );
    assert_eq!(
        within(&shard, split.lower()).0,
        lower.len(),
        "the compacted file has only the shard's own rows"
    );
}

#[test]
fn compaction_in_flight_during_a_split_is_ignored() {
    let shard = open_on(&FaultInjectionFileSystem::new(10), 1).unwrap();
    let (split, lower, upper) = halves();
    for (at, rows) in [(0, &lower), (3, &upper)] {
        let edit = write_and_flush(&[&shard], at, &write(at, 1, rows));
        assert_eq!(
            apply(&shard, at + 2, &Entry::Manifest(edit)),
            [ApplyOutcome::Applied]
        );
    }
    let compacted = Entry::Manifest(shard.compact(&catalog(), None, FULL).unwrap().unwrap());
    assert_eq!(
        apply(&shard, 6, &Entry::Split(split)),
        [ApplyOutcome::Applied]
    );
    assert!(matches!(
        shard.compact(&catalog(), None, FULL),
        Err(Error::Splitting { .. })
    ));
    assert_eq!(apply(&shard, 7, &compacted), [ApplyOutcome::Ignored]);
    let edit = shard.flush(&catalog()).unwrap().unwrap();
    assert_eq!(
        apply(&shard, 8, &Entry::Manifest(edit)),
        [ApplyOutcome::Applied]
    );
    assert_eq!(shard.pending_split().unwrap().index(), LogIndex(6));
}

#[test]
fn premature_split_is_also_ignored_on_replay() {
    let disk = FaultInjectionFileSystem::new(11);
    let shard = open_on(&disk, 1).unwrap();
    let (split, lower, upper) = halves();
    let next = split_on(&[&shard], split, &combined(&lower, &upper), &[]);
    let early = Entry::Split(Split {
        child: ShardId(10),
        start: 0,
        at: 1 << 62,
        last: (1 << 63) - 1,
        version: Epoch(2),
    });
    let split_done = Entry::SplitDone { child: ShardId(9) };

    create_child(&shard, 11).unwrap();
    assert_eq!(apply(&shard, next, &early), [ApplyOutcome::Ignored]);
    assert_eq!(
        apply(&shard, next + 1, &split_done),
        [ApplyOutcome::Applied]
    );
    shard.checkpoint().unwrap();

    let restarted = open_on(&disk.kill(), 1).unwrap();
    assert_eq!(restarted.flushed().0, Some((Term(1), LogIndex(1))));
    assert_eq!(apply(&restarted, next, &early), [ApplyOutcome::Ignored]);
    apply(&restarted, next + 1, &split_done);

    for shard in [&shard, &restarted] {
        assert_eq!(
            (shard.range(), shard.is_splitting()),
            (split.lower(), false)
        );
        assert_eq!(
            apply(shard, next + 2, &early),
            [ApplyOutcome::Applied],
            "the split is accepted now"
        );
    }
}

#[test]
fn retry_of_a_pre_split_write_returns_its_original_outcome() {
    let shard = open_on(&FaultInjectionFileSystem::new(12), 1).unwrap();
    let (split, lower, upper) = halves();
    let next = split_on(&[&shard], split, &combined(&lower, &upper), &[]);
    let stored = ApplyOutcome::Stored {
        rows: (lower.len() + upper.len()) as u32,
    };
    assert_eq!(
        apply(&shard, next, &write(1, 1, &combined(&lower, &upper))),
        [stored]
    );
    assert_eq!(shard.stats().memtable_rows, 0, "nothing is stored again");
}

#[test]
fn half_does_not_acknowledge_the_other_halfs_rows_of_an_idempotent_write() {
    let shard = open_on(&FaultInjectionFileSystem::new(14), 1).unwrap();
    let (split, lower, upper) = halves();
    let next = split_on(&[&shard], split, &combined(&lower, &upper), &[]);
    let keyed = |rows: &Rows, range_version| {
        let Entry::Write(mut parts) = write(2, 1, rows) else {
            unreachable!()
        };
        (parts[0].retry_window, parts[0].range_version) = (RetryWindow::Day, range_version);
        Entry::Write(parts)
    };
    let old = Epoch(1);
    let new = shard.range().version;
    let stored = ApplyOutcome::Stored {
        rows: lower.len() as u32,
    };
    assert_eq!(
        apply(&shard, next, &keyed(&lower, new)),
        std::slice::from_ref(&stored)
    );
    assert_eq!(
        apply(&shard, next + 1, &keyed(&combined(&lower, &upper), old)),
        [ApplyOutcome::WrongRange { current: new }]
    );
    assert_eq!(apply(&shard, next + 2, &keyed(&lower, new)), [stored]);
}

#[test]
fn last_value_cache_has_only_own_rows_after_a_split_during_a_flush() {
    let shard = open_on(&FaultInjectionFileSystem::new(13), 1).unwrap();
    let (split, lower, upper) = halves();
    let edit = write_and_flush(&[&shard], 0, &write(1, 1, &combined(&lower, &upper)));
    assert_eq!(
        apply(&shard, 2, &Entry::Split(split)),
        [ApplyOutcome::Applied]
    );
    assert_eq!(
        apply(&shard, 3, &Entry::Manifest(edit)),
        [ApplyOutcome::Applied]
    );
    let edit = shard.flush(&catalog()).unwrap().unwrap();
    assert_eq!(
        apply(&shard, 4, &Entry::Manifest(edit)),
        [ApplyOutcome::Applied]
    );
    assert_eq!(
        apply(&shard, 5, &Entry::SplitDone { child: ShardId(9) }),
        [ApplyOutcome::Applied]
    );
    let devices: std::collections::BTreeSet<&String> =
        lower.keys().map(|(device, _)| device).collect();
    for _ in 0..2 {
        if let Some(latest) = shard.view().latest(&request(1)).unwrap() {
            assert_eq!(
                latest.iter().map(|batch| batch.num_rows()).sum::<usize>(),
                devices.len()
            );
        }
        shard.load_last_cache(&catalog(), &Arc::default());
    }
}

#[test]
fn table_dropped_during_the_split_flush_is_dropped_in_the_child() {
    let disk = FaultInjectionFileSystem::new(15);
    let shard = open_on(&disk, 1).unwrap();
    let (split, lower, upper) = halves();
    apply(&shard, 0, &write(1, 1, &combined(&lower, &upper)));
    apply(&shard, 1, &Entry::Split(split));
    for sequence in 2..5 {
        assert_eq!(
            apply(&shard, sequence, &write(sequence, 1, &upper)),
            [ApplyOutcome::WrongRange { current: Epoch(2) }]
        );
    }
    apply(&shard, 5, &Entry::DropTables(vec![TableId(1)]));
    let edit = shard.flush(&catalog()).unwrap().unwrap();
    assert_eq!(
        apply(&shard, 6, &Entry::Manifest(edit)),
        [ApplyOutcome::Applied]
    );
    create_child(&shard, 11).unwrap();
    let child = open_child(&disk, 11);
    let Entry::Write(mut parts) = write(2, 1, &upper) else {
        unreachable!()
    };
    parts[0].range_version = child.range().version;
    assert_eq!(
        apply(&child, 2, &Entry::Write(parts)),
        [ApplyOutcome::TableDropped]
    );
}

#[test]
fn shard_that_missed_the_split_takes_its_range_from_the_shard_map() {
    let disk = FaultInjectionFileSystem::new(9);
    let shard = open_on(&disk, 1).unwrap();
    let (split, lower, upper) = halves();
    apply(&shard, 0, &write(1, 1, &combined(&lower, &upper)));
    assert_eq!(
        apply(&shard, 1, &Entry::Range(split.upper())),
        [ApplyOutcome::Applied]
    );
    assert_eq!(
        apply(&shard, 2, &Entry::Range(split.lower())),
        [ApplyOutcome::Ignored],
        "the range version is not newer"
    );
    assert_eq!(
        (shard.range(), shard.is_splitting(), read(&shard.view(), 1)),
        (split.upper(), false, upper.clone())
    );
    let edit = shard.flush(&catalog()).unwrap().unwrap();
    assert_eq!(
        apply(&shard, 3, &Entry::Manifest(edit)),
        [ApplyOutcome::Applied]
    );
    shard.checkpoint().unwrap();
    let restarted = open_on(&disk.power_loss(1), 1).unwrap();
    assert_eq!(
        (restarted.range(), read(&restarted.view(), 1)),
        (split.upper(), upper)
    );
}

#[test]
fn snapshot_carries_the_pending_split() {
    let disk = FaultInjectionFileSystem::new(5);
    let other = FaultInjectionFileSystem::new(6);
    let shard = open_on(&disk, 1).unwrap();
    let new = open_on(&other, 2).unwrap();
    let (split, lower, upper) = halves();
    split_on(&[&shard], split, &combined(&lower, &upper), &[]);
    let snapshot = Snapshot::decode(&shard.snapshot().unwrap().encode()).unwrap();
    send_missing(&shard, &new, snapshot.files()).unwrap();
    new.install_snapshot(snapshot).unwrap();
    assert_eq!((new.range(), read(&new.view(), 1)), (split.lower(), lower));
    create_child(&new, 12).unwrap();
    assert_eq!(read(&open_child(&other, 12).view(), 1), upper);
}

#[test]
fn shard_with_a_missing_file_splits_and_the_child_reports_it_missing() {
    let disk = FaultInjectionFileSystem::new(16);
    let shard = open_on(&disk, 1).unwrap();
    let (split, lower, upper) = halves();
    for (table, at) in [(1, 0), (2, 3)] {
        let edit = write_and_flush(&[&shard], at, &write(at, table, &combined(&lower, &upper)));
        assert_eq!(
            apply(&shard, at + 2, &Entry::Manifest(edit)),
            [ApplyOutcome::Applied]
        );
    }
    assert_eq!(
        apply(&shard, 6, &Entry::Split(split)),
        [ApplyOutcome::Applied]
    );
    let edit = shard.flush(&catalog()).unwrap().unwrap();
    assert_eq!(
        apply(&shard, 7, &Entry::Manifest(edit)),
        [ApplyOutcome::Applied]
    );
    let lost = shard
        .files()
        .into_iter()
        .find(|file| file.table == TableId(1))
        .unwrap();
    disk.remove(&Path::new(DIR).join(&lost.path)).unwrap();

    let split_off = shard.pending_split().unwrap();
    create_child(&shard, 11).unwrap();
    let child = open_child(&disk.power_loss(1), 11);
    assert_eq!(
        (child.range(), read(&child.view(), 2)),
        (split.upper(), upper)
    );
    let error = child
        .view()
        .scan(&request(1))
        .and_then(Iterator::collect::<storage::Result<Vec<_>>>)
        .unwrap_err();
    assert!(
        matches!(error, Error::Corrupt { .. }) && error.to_string().contains(&lost.path),
        "{error}"
    );
    assert_eq!(child.corrupt_files(), [lost]);

    // Once the split is done, the parent may delete files that other replicas of the child still
    // have. Creating a child without them must fail.
    assert_eq!(
        apply(&shard, 8, &Entry::SplitDone { child: split.child }),
        [ApplyOutcome::Applied]
    );
    let late = shard.create_child_shard(
        &split_off,
        Path::new("late"),
        ReplicaId(12),
        b"members".to_vec(),
    );
    assert!(matches!(late, Err(Error::Io { .. })), "{late:?}");
}

/// The only replica that had the files is permanently lost: the files from before the split and, in
/// one case, those of the split's flush too.
#[test]
fn splitting_replica_rebuilds_lost_files_for_both_halves() {
    for is_split_flushed in [false, true] {
        let disk = FaultInjectionFileSystem::new(17);
        let dead = open_on(&FaultInjectionFileSystem::new(18), 2).unwrap();
        let survivor = open_on(&disk, 1).unwrap();
        let both = [&dead, &survivor];
        let (split, lower, upper) = halves();

        let edit = Entry::Manifest(write_and_flush(
            &both,
            0,
            &write(1, 1, &combined(&lower, &upper)),
        ));
        for shard in both {
            assert_eq!(apply(shard, 2, &edit), [ApplyOutcome::Applied]);
            apply(shard, 3, &write(2, 2, &combined(&lower, &upper)));
            assert_eq!(
                apply(shard, 4, &Entry::Split(split)),
                [ApplyOutcome::Applied]
            );
        }

        let mut at = 5;
        if is_split_flushed {
            let edit = Entry::Manifest(dead.flush(&catalog()).unwrap().unwrap());
            assert_eq!(apply(&survivor, at, &edit), [ApplyOutcome::Applied]);
            at += 1;
        }
        assert_eq!(
            (survivor.is_splitting(), survivor.pending_split()),
            (true, None)
        );

        at = rebuild_missing_files(&survivor, at);
        if !is_split_flushed {
            let edit = survivor.flush(&catalog()).unwrap().unwrap();
            assert_eq!(
                apply(&survivor, at, &Entry::Manifest(edit)),
                [ApplyOutcome::Applied]
            );
        }

        create_child(&survivor, 11).unwrap();
        let child = open_child(&disk, 11);
        for table in [1, 2] {
            assert_eq!(
                (read(&survivor.view(), table), read(&child.view(), table)),
                (lower.clone(), upper.clone())
            );
        }
    }
}

#[test]
fn child_creation_is_atomic_under_failure_or_power_loss_at_any_io() {
    let (split, lower, upper) = halves();
    let mut created = 0;
    for n in 1.. {
        let disk = FaultInjectionFileSystem::new(7);
        let shard = open_on(&disk, 1).unwrap();
        split_on(&[&shard], split, &combined(&lower, &upper), &[]);
        let before = disk.io_count();
        disk.fail_once(n, ErrorKind::Other);
        let result = create_child(&shard, 11);
        let tried = disk.io_count() - before;
        disk.clear_faults();
        for seed in 0..4 {
            let after = disk.power_loss(seed);
            let child = open_child(&after, 11);
            match child.flushed().0 {
                None => assert!(result.is_err() && child.range() == HashRange::default()),
                Some(_) => {
                    created += 1;
                    assert_eq!(read(&child.view(), 1), upper);
                }
            }
        }
        create_child(&shard, 11).unwrap();
        assert_eq!(read(&open_child(&disk, 11).view(), 1), upper);
        if result.is_ok() && tried < n {
            assert!(created > 0 && n > 5, "{n} I/Os");
            return;
        }
    }
}

#[test]
fn split_resumes_after_a_restart_at_any_point() {
    let (split, lower, upper) = halves();
    let entries = |edit| {
        [
            write(1, 1, &combined(&lower, &upper)),
            Entry::Split(split),
            Entry::Manifest(edit),
        ]
    };

    let disk = FaultInjectionFileSystem::new(8);
    let shard = open_on(&disk, 1).unwrap();
    apply(&shard, 0, &write(1, 1, &combined(&lower, &upper)));
    apply(&shard, 1, &Entry::Split(split));
    let edit = shard.flush(&catalog()).unwrap().unwrap();

    // Until the edit is saved, log replay restores the split. Afterwards the manifest does.
    let restarted = open_on(&disk.kill(), 1).unwrap();
    for (index, entry) in entries(edit.clone()).iter().enumerate().take(2) {
        apply(&restarted, index as u64, entry);
    }
    assert_eq!(
        (restarted.range(), read(&restarted.view(), 1)),
        (split.lower(), lower.clone())
    );

    apply(&shard, 2, &Entry::Manifest(edit));
    shard.checkpoint().unwrap();
    for disk in [disk.kill(), disk.power_loss(3)] {
        let restarted = open_on(&disk, 1).unwrap();
        assert_eq!(restarted.flushed().0, Some((Term(1), LogIndex(1))));
        assert_eq!(
            (restarted.range(), read(&restarted.view(), 1)),
            (split.lower(), lower.clone())
        );
        create_child(&restarted, 11).unwrap();
        assert_eq!(read(&open_child(&disk, 11).view(), 1), upper);
    }
}
