//! Catch-up through snapshots, for a replica that is missing some files and for one that has no
//! data.

use std::io::ErrorKind;

use model::{ErrorKind as Kind, LogIndex, TableId, Term, Timestamp};
use storage::fs::FaultInjectionFileSystem;
use storage::shard::CatchUpResult;
use storage::{ApplyOutcome, Entry, Error, Shard, Snapshot};

use crate::replicas::support::*;

fn leader_and_follower() -> (Shard, Shard) {
    (
        open_on(&FaultInjectionFileSystem::new(1), 1).unwrap(),
        open_on(&FaultInjectionFileSystem::new(2), 2).unwrap(),
    )
}

#[test]
fn shard_with_nothing_flushed_has_a_snapshot() {
    let (shard, _) = leader_and_follower();
    apply(&shard, 0, &write(1, 1, &rows("d1", 0..3, 1)));
    let snapshot = Snapshot::decode(&shard.snapshot().unwrap().encode()).unwrap();
    assert_eq!(
        (snapshot.flushed(), snapshot.membership(), snapshot.files()),
        (None, [].as_slice(), [].as_slice())
    );
}

#[test]
fn snapshot_is_the_state_at_the_flushed_index_not_the_applied_index() {
    let (shard, _) = leader_and_follower();
    shard.apply_control_entry(LogIndex(0), Some(vec![1]));
    let edit = write_and_flush(&[&shard], 1, &write(1, 1, &rows("d1", 0..3, 1)));
    shard.apply_control_entry(LogIndex(3), Some(vec![2]));
    apply(&shard, 4, &Entry::Manifest(edit));
    apply(&shard, 5, &write(2, 1, &rows("d1", 0..3, 2)));
    let snapshot = shard.snapshot().unwrap();
    assert_eq!(snapshot.flushed(), Some((Term(1), LogIndex(2))));
    assert_eq!(snapshot.membership(), [1]);
    assert_eq!(snapshot.files(), shard.files());
}

#[test]
fn edit_with_missing_files_has_the_same_outcome_and_keeps_the_rows() {
    let (leader, follower) = leader_and_follower();
    let written = rows("d1", 0..12, 1);
    let edit = Entry::Manifest(write_and_flush(
        &[&leader, &follower],
        0,
        &write(1, 1, &written),
    ));
    assert_eq!(apply(&leader, 2, &edit), [ApplyOutcome::Applied]);
    assert_eq!(apply(&follower, 2, &edit), [ApplyOutcome::Applied]);
    assert_eq!(apply(&follower, 3, &edit), [ApplyOutcome::Ignored]);

    let stats = follower.stats();
    assert_eq!(
        (
            stats.edits_behind,
            stats.files,
            stats.flushed,
            stats.memtable_rows
        ),
        (1, 0, None, 12)
    );
    assert_eq!(read(&follower.view(), 1), written);
    assert_eq!(
        (follower.flushed(), follower.first_retained_index()),
        ((None, Vec::new()), None),
        "its log is retained"
    );

    for result in [
        follower.flush(&catalog()),
        follower.compact(&catalog(), None, FULL),
    ] {
        let error = result.unwrap_err();
        assert!(
            matches!(error, Error::Behind { edits: 1, .. }) && error.kind() == Kind::Unavailable,
            "{error}"
        );
    }

    let snapshot = follower.snapshot().unwrap();
    assert_eq!(
        snapshot.flushed(),
        None,
        "its snapshot covers only the files that it has"
    );
}

#[test]
fn catching_up_drops_only_the_memtable_rows_that_the_files_cover() {
    let (leader, follower) = leader_and_follower();
    let both = [&leader, &follower];
    let edit = Entry::Manifest(write_and_flush(
        &both,
        0,
        &write(1, 1, &rows("d1", 0..12, 1)),
    ));
    let later = [
        (3, write(2, 1, &rows("d1", 4..6, 2))),
        (4, Entry::Seal),
        (5, write(3, 1, &rows("d2", 0..5, 3))),
    ];
    for shard in both {
        apply(shard, 2, &edit);
        later
            .iter()
            .for_each(|(index, entry)| drop(apply(shard, *index, entry)));
    }

    let expected = read(&leader.view(), 1);
    assert_eq!(read(&follower.view(), 1), expected);
    let before = follower.view();
    let snapshot = leader.snapshot().unwrap();
    assert_eq!(
        follower.catch_up_from_snapshot(snapshot.clone()).unwrap(),
        CatchUpResult::MissingFiles(leader.files())
    );

    send_missing(&leader, &follower, snapshot.files()).unwrap();
    assert_eq!(
        follower.catch_up_from_snapshot(snapshot.clone()).unwrap(),
        CatchUpResult::Complete
    );
    assert_eq!(follower.stats(), leader.stats());
    assert_eq!(
        follower.snapshot().unwrap().encode(),
        leader.snapshot().unwrap().encode()
    );
    assert_eq!(follower.first_retained_index(), Some(LogIndex(2)));
    assert_eq!(
        (read(&follower.view(), 1), read(&before, 1)),
        (expected.clone(), expected)
    );

    assert_eq!(
        follower.catch_up_from_snapshot(snapshot).unwrap(),
        CatchUpResult::Complete,
        "applying the snapshot again changes nothing"
    );
    assert!(follower.flush(&catalog()).unwrap().is_some());
}

#[test]
fn replica_missing_a_compaction_output_serves_the_inputs_until_it_catches_up() {
    let (leader, follower) = leader_and_follower();
    let both = [&leader, &follower];
    let mut next_index = 0;
    for n in 0..3 {
        let edit = write_and_flush(
            &both,
            next_index,
            &write(n, 1, &rows("d1", 0..12, n as i64)),
        );
        send_missing(&leader, &follower, edit.files()).unwrap();
        both.iter().for_each(|shard| {
            assert_eq!(
                apply(shard, next_index + 2, &Entry::Manifest(edit.clone())),
                [ApplyOutcome::Applied]
            )
        });
        next_index += 3;
    }

    while let Some(edit) = leader.compact(&catalog(), None, FULL).unwrap() {
        both.iter().for_each(|shard| {
            assert_eq!(
                apply(shard, next_index, &Entry::Manifest(edit.clone())),
                [ApplyOutcome::Applied]
            )
        });
        next_index += 1;
    }
    assert!(follower.stats().edits_behind > 0 && follower.stats().files > leader.stats().files);
    assert_eq!(read(&follower.view(), 1), read(&leader.view(), 1));

    let open_view = follower.view();
    send_missing(&leader, &follower, leader.snapshot().unwrap().files()).unwrap();
    assert_eq!(
        follower
            .catch_up_from_snapshot(leader.snapshot().unwrap())
            .unwrap(),
        CatchUpResult::Complete
    );
    assert_eq!(follower.files(), leader.files());

    follower.checkpoint().unwrap();
    assert_eq!(
        read(&open_view, 1),
        read(&leader.view(), 1),
        "a read view pins its files"
    );

    drop(open_view);
    follower.checkpoint().unwrap();
    follower.checkpoint().unwrap();
    assert!(follower.open_for_sending(&leader.files()[0].path).is_ok());
}

#[test]
fn lagging_replica_deletes_received_files_that_were_since_compacted() {
    let disk = FaultInjectionFileSystem::new(2);
    let leader = open_on(&FaultInjectionFileSystem::new(1), 1).unwrap();
    let follower = open_on(&disk, 2).unwrap();
    let mut log: Vec<Entry> = Vec::new();
    let mut files_per_round = Vec::new();

    for round in 0..4 {
        let next_index = log.len() as u64;
        let written = write(round, 1, &rows("d1", 0..12, round as i64));
        let edit = write_and_flush(&[&leader, &follower], next_index, &written);
        send_missing(&leader, &follower, edit.files()).unwrap();
        log.extend([written, Entry::Seal]);

        // No compaction output ever reaches the follower.
        let mut next = Some(edit);
        while let Some(edit) = next {
            let entry = Entry::Manifest(edit);
            [&leader, &follower].iter().for_each(|shard| {
                assert_eq!(
                    apply(shard, log.len() as u64, &entry),
                    [ApplyOutcome::Applied]
                )
            });
            log.push(entry);
            next = leader.compact(&catalog(), None, FULL).unwrap();
        }

        follower.checkpoint().unwrap();
        files_per_round.push(files_under(&disk, "parquet"));
    }

    assert!(follower.stats().edits_behind > 0);
    assert_eq!(
        (files_per_round[0].len(), &files_per_round[3]),
        (1, &files_per_round[0]),
        "only the input of the first compaction remains"
    );
    assert_eq!(read(&follower.view(), 1), read(&leader.view(), 1));

    drop(follower);
    let follower = open_on(&disk, 2).unwrap();
    let from = follower.flushed().0.map_or(0, |(_, index)| index.0 + 1);
    (0..)
        .zip(&log)
        .skip(from as usize)
        .for_each(|(index, entry)| drop(apply(&follower, index, entry)));
    assert_eq!(read(&follower.view(), 1), read(&leader.view(), 1));
}

#[test]
fn replica_rebuilds_files_that_no_replica_has() {
    // Whether the survivor has the flushed files and is missing only the compaction outputs.
    for has_flushes in [false, true] {
        let (leader, survivor) = leader_and_follower();
        let both = [&leader, &survivor];
        let mut next_index = 0;
        let mut expected = Rows::new();

        for n in 0..4 {
            // Three days, with some rows overwritten.
            let written = rows("d1", 10 * n..10 * n + 45, n);
            apply_writes(&mut expected, &written);
            let edit = write_and_flush(&both, next_index, &write(n as u64, 1, &written));
            if has_flushes || n == 0 {
                send_missing(&leader, &survivor, edit.files()).unwrap();
            }
            both.iter().for_each(|shard| {
                assert_eq!(
                    apply(shard, next_index + 2, &Entry::Manifest(edit.clone())),
                    [ApplyOutcome::Applied]
                )
            });
            next_index += 3;
        }

        if has_flushes {
            while let Some(edit) = leader.compact(&catalog(), None, FULL).unwrap() {
                both.iter().for_each(|shard| {
                    assert_eq!(
                        apply(shard, next_index, &Entry::Manifest(edit.clone())),
                        [ApplyOutcome::Applied]
                    )
                });
                next_index += 1;
            }
        }
        assert!(survivor.stats().edits_behind > 0);

        // Unflushed rows are unaffected.
        apply(&survivor, next_index, &write(9, 1, &rows("d2", 0..3, 9)));
        apply(&survivor, next_index + 1, &Entry::Seal);
        apply(
            &survivor,
            next_index + 2,
            &write(10, 2, &rows("d2", 0..3, 9)),
        );
        expected.extend(rows("d2", 0..3, 9));

        next_index = rebuild_missing_files(&survivor, next_index + 3);
        assert_eq!(
            (read(&survivor.view(), 1), read(&survivor.view(), 2)),
            (expected.clone(), rows("d2", 0..3, 9))
        );
        let stats = survivor.stats();
        assert_eq!((stats.edits_behind, stats.memtable_rows), (0, 6));

        let edit = survivor
            .flush(&catalog())
            .unwrap()
            .expect("a memtable is sealed");
        apply(&survivor, next_index, &Entry::Manifest(edit));
        assert_eq!(read(&survivor.view(), 1), expected);

        // A new replica can be initialized from the survivor.
        let new = open_on(&FaultInjectionFileSystem::new(3), 3).unwrap();
        let snapshot = survivor.snapshot().unwrap();
        send_missing(&survivor, &new, snapshot.files()).unwrap();
        new.install_snapshot(snapshot).unwrap();
        assert_eq!(read(&new.view(), 1), expected);
    }
}

#[test]
fn drops_and_retention_take_effect_on_a_lagging_replica() {
    let (leader, follower) = leader_and_follower();
    let both = [&leader, &follower];
    let first = write_and_flush(&both, 0, &write(1, 1, &rows("d1", 0..12, 1)));
    send_missing(&leader, &follower, first.files()).unwrap();
    both.iter()
        .for_each(|shard| drop(apply(shard, 2, &Entry::Manifest(first.clone()))));

    let second = write_and_flush(&both, 3, &write(2, 1, &rows("d2", 0..50, 1)));
    let cutoff = Timestamp(START + 40 * HOUR);
    let rest = [
        Entry::Manifest(second),
        Entry::Retention(model::Expiries::for_database(
            DATABASE,
            model::Expiry::at(cutoff),
        )),
        write(3, 1, &rows("d3", 30..45, 1)),
    ];
    for shard in both {
        rest.iter()
            .zip(5..)
            .for_each(|(entry, index)| drop(apply(shard, index, entry)));
    }

    assert_eq!(follower.stats().edits_behind, 1);
    assert_eq!(read(&follower.view(), 1), read(&leader.view(), 1));
    assert_eq!(read(&follower.view(), 1).len(), 10 + 5);

    both.iter()
        .for_each(|shard| drop(apply(shard, 8, &Entry::DropTables(vec![TableId(1)]))));
    assert_eq!(read(&follower.view(), 1).len(), 0);
    assert_eq!(
        follower
            .catch_up_from_snapshot(leader.snapshot().unwrap())
            .unwrap(),
        CatchUpResult::Complete,
        "no live file is missing"
    );
    assert_eq!(
        follower.snapshot().unwrap().encode(),
        leader.snapshot().unwrap().encode()
    );
}

#[test]
fn snapshot_that_is_too_new_or_too_old_is_rejected() {
    let (leader, follower) = leader_and_follower();
    let old = leader.snapshot().unwrap();
    let edit = write_and_flush(&[&leader], 0, &write(1, 1, &rows("d1", 0..12, 1)));
    apply(&leader, 2, &Entry::Manifest(edit));
    let new = leader.snapshot().unwrap();
    assert!(
        matches!(
            follower.catch_up_from_snapshot(new.clone()),
            Err(Error::ValidationFailed { .. })
        ),
        "the follower has applied nothing"
    );
    let error = follower.install_snapshot(new.clone()).unwrap_err();
    assert!(
        matches!(error, Error::MissingFiles { files, .. } if files == new.files().len()),
        "{error}"
    );
    assert!(matches!(
        leader.install_snapshot(old.clone()),
        Err(Error::ValidationFailed { .. })
    ));
    assert!(matches!(
        leader.catch_up_from_snapshot(old),
        Err(Error::ValidationFailed { .. })
    ));
}

/// Returns a leader whose snapshot covers entries up to 4, and its manifest entries 2 and 5.
fn leader_with_two_flushes() -> (Shard, [Entry; 2]) {
    let leader = open_on(&FaultInjectionFileSystem::new(1), 1).unwrap();
    let edit = write_and_flush(&[&leader], 0, &write(1, 1, &rows("d1", 0..12, 1)));
    let first = Entry::Manifest(edit);
    apply(&leader, 2, &first);
    let second = Entry::Manifest(write_and_flush(
        &[&leader],
        3,
        &write(2, 2, &rows("d2", 0..12, 2)),
    ));
    apply(&leader, 5, &second);
    (leader, [first, second])
}

#[test]
fn empty_replica_installs_a_snapshot_and_replays_later_entries() {
    let (leader, [_, edit]) = leader_with_two_flushes();
    apply(&leader, 6, &write(3, 1, &rows("d1", 3..5, 9)));
    let disk = FaultInjectionFileSystem::new(9);
    let new = open_on(&disk, 2).unwrap();
    let snapshot = Snapshot::decode(&leader.snapshot().unwrap().encode()).unwrap();
    send_missing(&leader, &new, snapshot.files()).unwrap();
    new.install_snapshot(snapshot).unwrap();
    let reopened = open_on(&disk.power_loss(3), 2).unwrap();
    for shard in [&new, &reopened] {
        assert_eq!(shard.flushed().0, Some((Term(1), LogIndex(4))));
        assert_eq!(shard.stats().applied, Some(LogIndex(4)));
        assert_eq!(
            apply(shard, 5, &edit),
            [ApplyOutcome::Ignored],
            "the snapshot includes this edit"
        );
        apply(shard, 6, &write(3, 1, &rows("d1", 3..5, 9)));
        for table in [1, 2] {
            assert_eq!(read(&shard.view(), table), read(&leader.view(), table));
        }
        // A retry is deduplicated, because the snapshot includes the idempotency table.
        assert_eq!(
            apply(shard, 7, &write(1, 1, &rows("d1", 0..12, 1))),
            [ApplyOutcome::Stored { rows: 12 }]
        );
        assert_eq!(read(&shard.view(), 1), read(&leader.view(), 1));
    }
}

#[test]
fn snapshot_install_is_atomic_under_failure_or_power_loss_at_any_io() {
    let (leader, [first, _]) = leader_with_two_flushes();
    let snapshot = leader.snapshot().unwrap();
    for sticky in [false, true] {
        let mut completed = false;
        for n in 1.. {
            let disk = FaultInjectionFileSystem::new(n);
            let shard = open_on(&disk, 2).unwrap();
            // Old state: entries 0 and 1 are in the leader's first file, and entry 3 is in the
            // memtable.
            send_missing(&leader, &shard, &leader.files()).unwrap();
            apply(&shard, 0, &write(1, 1, &rows("d1", 0..12, 1)));
            apply(&shard, 1, &Entry::Seal);
            apply(&shard, 2, &first);
            shard.checkpoint().unwrap();
            apply(&shard, 3, &write(2, 2, &rows("d2", 0..12, 2)));

            if sticky {
                disk.fail_from(n, ErrorKind::Other)
            } else {
                disk.fail_once(n, ErrorKind::Other)
            }
            let installed = shard.install_snapshot(snapshot.clone());
            disk.clear_faults();

            for after in [disk.power_loss(n), disk.kill()] {
                let reopened = open_on(&after, 2).unwrap();
                let flushed_index = reopened.flushed().0.unwrap().1.0;
                assert!(
                    flushed_index == 1 || flushed_index == 4,
                    "I/O {n}: {flushed_index}"
                );
                assert!(installed.is_err() || flushed_index == 4, "I/O {n}");
                assert_eq!(read(&reopened.view(), 1), rows("d1", 0..12, 1), "I/O {n}");
                assert_eq!(
                    read(&reopened.view(), 2).len(),
                    if flushed_index == 4 { 12 } else { 0 },
                    "I/O {n}"
                );
            }

            assert_eq!(read(&shard.view(), 2).len(), 12, "I/O {n}");
            if installed.is_ok() {
                completed = true;
                break;
            }

            // The shard continues with its old state, cleanup is harmless, and a retry installs the
            // snapshot.
            shard.checkpoint().unwrap();
            assert_eq!(
                read(&open_on(&disk.power_loss(n), 2).unwrap().view(), 1).len(),
                12,
                "I/O {n}"
            );
            shard.install_snapshot(snapshot.clone()).unwrap();
            shard.checkpoint().unwrap();
            assert_eq!(shard.files(), leader.files(), "I/O {n}");
            assert_eq!(read(&shard.view(), 1), rows("d1", 0..12, 1), "I/O {n}");
        }
        assert!(completed);
    }
}
