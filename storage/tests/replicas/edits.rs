//! The effects of log entries on the manifest, and when they become durable.

use model::{LogIndex, TableId, Term};
use storage::fs::FaultInjectionFileSystem;
use storage::{ApplyOutcome, Entry, Error, ScanRequest, Shard, Snapshot};

use crate::replicas::support::*;

#[test]
fn edit_is_applied_without_io_and_the_log_is_retained_until_it_is_saved() {
    let disk = FaultInjectionFileSystem::new(1);
    let shard = open_on(&disk, 1).unwrap();
    let written = rows("d1", 0..12, 1);
    let edit = Entry::Manifest(write_and_flush(&[&shard], 0, &write(1, 1, &written)));
    let ios = disk.io_count();
    assert_eq!(apply(&shard, 2, &edit), [ApplyOutcome::Applied]);
    assert_eq!((disk.io_count(), shard.first_retained_index()), (ios, None));
    // After a crash the shard is in its previous state, and log replay restores the rest.
    let restarted = open_on(&disk.kill(), 1).unwrap();
    assert_eq!(restarted.flushed().0, None);
    apply(&restarted, 0, &write(1, 1, &written));
    apply(&restarted, 1, &Entry::Seal);
    assert_eq!(apply(&restarted, 2, &edit), [ApplyOutcome::Applied]);
    assert_eq!(
        (read(&restarted.view(), 1), restarted.stats().memtable_rows),
        (written, 0)
    );
    shard.checkpoint().unwrap();
    assert_eq!(shard.first_retained_index(), Some(LogIndex(2)));
}

/// A restarted replica purges its log based on the manifest that it loaded.
#[test]
fn manifest_loaded_at_open_survives_power_loss() {
    for failing_io in 1.. {
        let disk = FaultInjectionFileSystem::new(failing_io);
        let shard = open_on(&disk, 1).unwrap();
        let flush_and_save = |index: u64| {
            let edit = Entry::Manifest(write_and_flush(
                &[&shard],
                index,
                &write(index, 1, &rows("d1", 0..3, index as i64)),
            ));
            apply(&shard, index + 2, &edit);
            shard.checkpoint()
        };

        flush_and_save(0).unwrap();
        let edit = Entry::Manifest(write_and_flush(
            &[&shard],
            3,
            &write(3, 1, &rows("d1", 0..3, 3)),
        ));
        apply(&shard, 5, &edit);

        disk.fail_from(failing_io, std::io::ErrorKind::Other);
        let saved = shard.checkpoint();
        drop(shard);

        let disk = disk.kill();
        let loaded = open_on(&disk, 1).unwrap().flushed().0;
        assert_eq!(
            open_on(&disk.power_loss(failing_io), 1)
                .unwrap()
                .flushed()
                .0,
            loaded,
            "failing at {failing_io}"
        );

        if saved.is_ok() {
            assert!(failing_io > 1, "no save was interrupted");
            return assert_eq!(loaded, Some((Term(1), LogIndex(4))));
        }
    }
}

/// No manifest has been saved, so the entire log is replayed. Rows that are already in files are
/// released from memory during the replay.
#[test]
fn replaying_a_long_log_uses_no_more_memory_than_applying_it() {
    const FLUSHES: u64 = 20;
    let disk = FaultInjectionFileSystem::new(6);
    let leader = open_on(&FaultInjectionFileSystem::new(7), 1).unwrap();
    let follower = open_on(&disk, 2).unwrap();

    let mut log = Vec::new();
    let mut peak_bytes = 0;
    let mut total_bytes = 0;
    for n in 0..FLUSHES {
        let written = write(n, 1, &rows(&format!("d{n}"), 0..12, 1));
        let edit = write_and_flush(&[&leader, &follower], 3 * n, &written);
        peak_bytes = peak_bytes.max(follower.memtable_bytes());
        total_bytes += follower.memtable_bytes();
        send_missing(&leader, &follower, edit.files()).unwrap();
        let edit = Entry::Manifest(edit);
        for shard in [&leader, &follower] {
            assert_eq!(apply(shard, 3 * n + 2, &edit), [ApplyOutcome::Applied]);
        }
        log.extend([written, Entry::Seal, edit]);
    }
    assert!(
        total_bytes > 10 * peak_bytes,
        "the log is too short: {total_bytes} bytes in total, {peak_bytes} in memory at once"
    );

    let killed = open_on(&disk.kill(), 2).unwrap();
    assert_eq!(killed.flushed().0, None);
    for (index, entry) in (0..).zip(&log) {
        apply(&killed, index, entry);
        assert!(
            killed.memtable_bytes() <= peak_bytes,
            "entry {index}: {} bytes on replay, but at most {peak_bytes} originally",
            killed.memtable_bytes()
        );
    }
    assert_eq!(
        (
            killed.stats().memtable_rows,
            read(&killed.view(), 1).len() as u64
        ),
        (0, 12 * FLUSHES)
    );
}

#[test]
fn write_rejected_between_two_drops_is_rejected_on_replay() {
    let disk = FaultInjectionFileSystem::new(2);
    let shard = open_on(&disk, 1).unwrap();
    let drop = Entry::DropTables(vec![TableId(1)]);
    // One write to both tables from a writer that is unaware of the drop. It is stored atomically
    // or not at all.
    let (Entry::Write(mut stale), Entry::Write(other)) = (
        write(1, 1, &rows("d1", 0..5, 1)),
        write(2, 2, &rows("d1", 0..5, 1)),
    ) else {
        unreachable!()
    };
    stale[0].batches.extend(other[0].batches.clone());
    let log = [drop.clone(), Entry::Write(stale), drop];
    let replay = |shard| {
        (0..)
            .zip(&log)
            .map(|(index, entry)| apply(shard, index, entry))
            .collect::<Vec<_>>()
    };
    let outcomes = replay(&shard);
    assert_eq!(outcomes[1], [ApplyOutcome::TableDropped]);
    shard.checkpoint().unwrap();
    assert_eq!(replay(&open_on(&disk.kill(), 1).unwrap()), outcomes);
}

/// One dropped table is in a file, one in a sealed memtable and one in the active memtable. A
/// fourth table is not dropped.
#[test]
fn dropped_tables_stay_dropped_after_replay_restart_or_snapshot() {
    let disk = FaultInjectionFileSystem::new(4);
    let shard = open_on(&disk, 1).unwrap();
    let written = rows("d1", 0..5, 1);
    let write = |table: u32| write(u64::from(table), table, &written);
    let edit = write_and_flush(&[&shard], 0, &write(1));
    let dropped = Entry::DropTables([1, 2, 3].map(TableId).to_vec());

    let log = [
        write(1),
        Entry::Seal,
        Entry::Manifest(edit),
        write(2),
        Entry::Seal,
        write(3),
        write(4),
        dropped,
    ];

    let catch_up = |shard: &Shard| {
        let next = shard.stats().applied.map_or(0, |index| index.0 + 1);
        for (index, entry) in (next..).zip(&log[next as usize..]) {
            apply(shard, index, entry);
        }
        let row_counts = [1, 2, 3, 4].map(|table| read(&shard.view(), table).len());
        assert_eq!(
            (row_counts, shard.files().len(), shard.stats().memtable_rows),
            ([0, 0, 0, 5], 0, 5)
        );
        shard.snapshot().unwrap().encode()
    };

    let state = catch_up(&shard);
    let killed_before_save = open_on(&disk.kill(), 1).unwrap();
    shard.checkpoint().unwrap();
    let killed_after_save = open_on(&disk.kill(), 1).unwrap();
    let installed = open_on(&FaultInjectionFileSystem::new(5), 2).unwrap();
    installed
        .install_snapshot(Snapshot::decode(&state).unwrap())
        .unwrap();

    for replica in [killed_before_save, killed_after_save, installed] {
        assert_eq!(catch_up(&replica), state);
    }
}

#[test]
fn reading_a_dropped_table_returns_a_stale_schema_error() {
    let disk = FaultInjectionFileSystem::new(3);
    let shard = open_on(&disk, 1).unwrap();
    let written = rows("d1", 0..5, 1);
    apply(&shard, 0, &write(1, 1, &written));
    let before = shard.view();
    apply(&shard, 1, &Entry::DropTables(vec![TableId(1)]));
    shard.checkpoint().unwrap();
    let request = ScanRequest::full_table(catalog().table(TableId(1)).unwrap().1, 50);
    for view in [shard.view(), open_on(&disk.kill(), 1).unwrap().view()] {
        for error in [view.scan(&request).err(), view.latest(&request).err()] {
            assert!(
                matches!(error, Some(Error::StaleSchema { newest: None, .. })),
                "{error:?}"
            );
        }
    }
    assert_eq!(read(&before, 1), written, "a running query is unaffected");
}
