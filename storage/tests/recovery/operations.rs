//! The effects of appends, truncations and purges on the WAL, before and after a restart.

use super::*;

#[test]
fn new_wal_is_empty_and_synced_records_survive_a_restart() {
    let disk = FaultInjectionFileSystem::new(1);
    let (mut wal, opened) = open(&disk).unwrap();
    assert_eq!(
        (
            opened.first,
            opened.last,
            opened.hard_state,
            opened.torn_bytes
        ),
        (None, None, None, 0)
    );
    assert_eq!(wal.reader().durable_index(), None);
    let written = records(0..100, 300);
    for batch in written.chunks(7) {
        append_synced(&mut wal, batch);
    }
    wal.save_hard_state(b"a vote").unwrap();
    assert_eq!(wal.reader().durable_index(), Some(LogIndex(99)));
    assert!(segments(&disk).len() > 2, "the test spans several segments");
    drop(wal);
    let (wal, opened) = open(&disk.power_loss(1)).unwrap();
    assert_eq!(read_all(&wal, &opened), written);
    assert_eq!(opened.last, Some((Term(1), LogIndex(99))));
    assert_eq!(opened.hard_state.as_deref(), Some(&b"a vote"[..]));
    assert_eq!(wal.reader().durable_index(), Some(LogIndex(99)));
}

#[test]
fn read_returns_at_least_one_record_and_respects_its_limits() {
    let disk = FaultInjectionFileSystem::new(1);
    let (mut wal, _) = open(&disk).unwrap();
    let written = records(5..45, 400);
    append_synced(&mut wal, &written);
    let reader = wal.reader();
    assert_eq!(
        reader.read(LogIndex(10), LogIndex(12), usize::MAX).unwrap(),
        written[5..7]
    );
    assert_eq!(
        reader.read(LogIndex(10), LogIndex(45), 1).unwrap(),
        written[5..6]
    );
    let limited = reader.read(LogIndex(5), LogIndex(45), 2000).unwrap();
    assert!((2..=5).contains(&limited.len()), "{}", limited.len());
    assert_eq!(limited, written[..limited.len()]);
    assert_eq!(
        reader.read(LogIndex(0), LogIndex(45), usize::MAX).unwrap(),
        []
    );
    assert_eq!(
        reader.read(LogIndex(45), LogIndex(46), usize::MAX).unwrap(),
        []
    );
    assert_eq!(
        reader.read(LogIndex(44), LogIndex(99), usize::MAX).unwrap(),
        written[39..]
    );
}

#[test]
fn oversized_record_gets_a_segment_of_its_own_size() {
    let disk = FaultInjectionFileSystem::new(1);
    let (mut wal, _) = open(&disk).unwrap();
    let written = vec![
        record(1, 0, payload(0, 0, 10)),
        record(1, 1, payload(0, 1, 1_200_000)),
        record(2, 2, payload(0, 2, 10)),
    ];
    append_synced(&mut wal, &written);
    drop(wal);
    let (wal, opened) = open(&disk.power_loss(3)).unwrap();
    assert_eq!(read_all(&wal, &opened), written);
}

#[test]
fn stale_records_of_a_recycled_segment_are_never_recovered() {
    let disk = FaultInjectionFileSystem::new(4);
    let (mut wal, _) = open(&disk).unwrap();
    // Reuse the same few files for many generations. All records have the same size, so stale
    // records lie exactly where new ones are expected.
    let mut next = 0;
    for generation in 0..20 {
        for _ in 0..40 {
            append_synced(&mut wal, &[record(1, next, payload(generation, next, 200))]);
            next += 1;
        }
        wal.purge(LogIndex(next)).unwrap();
        for seed in 0..5 {
            let (wal, opened) = open(&disk.power_loss(seed)).unwrap();
            let recovered = read_all(&wal, &opened);
            assert_eq!(opened.last, Some((Term(1), LogIndex(next - 1))));
            for r in &recovered {
                let written_in = r.index.0 / 40;
                assert_eq!(
                    r.payload,
                    payload(written_in, r.index.0, 200),
                    "record {}",
                    r.index
                );
            }
        }
    }
    let recycled = disk.files().len();
    assert!(recycled <= 9, "segments are recycled: {:?}", disk.files());
}

#[test]
fn inspection_after_an_interrupted_truncation_matches_recovery() {
    inspect_interrupted_truncations(|disk, _| disk.kill());
    inspect_interrupted_truncations(|disk, seed| disk.power_loss(seed));
}

fn inspect_interrupted_truncations(
    crash: fn(FaultInjectionFileSystem, u64) -> FaultInjectionFileSystem,
) {
    for failing_io in 1.. {
        let disk = FaultInjectionFileSystem::new(failing_io);
        let (mut wal, _) = open(&disk).unwrap();
        append_synced(&mut wal, &records(0..20, 900));
        disk.fail_from(failing_io, ErrorKind::Other);
        let truncated = wal.truncate(LogIndex(11));
        drop(wal);
        let disk = crash(disk, failing_io);
        let log = inspect(&disk, Path::new(DIR)).unwrap();
        let is_torn_slot = |error: &storage::Error| {
            error
                .to_string()
                .contains("starting the node repairs the slot")
        };
        assert!(
            log.corruption.as_ref().is_none_or(is_torn_slot),
            "failing at {failing_io}: {:?}",
            log.corruption
        );
        let inspected = log.records(&disk).unwrap();
        let (wal, opened) = open(&disk).unwrap();
        assert_eq!(
            inspected,
            read_all(&wal, &opened),
            "failing at {failing_io}"
        );
        if truncated.is_ok() {
            assert!(failing_io > 1, "no truncation was interrupted");
            return assert_eq!(inspected.len(), 11);
        }
    }
}

#[test]
fn truncation_is_durable_and_the_tail_can_be_rewritten() {
    for from in [0, 1, 17, 30, 31, 58, 59] {
        let disk = FaultInjectionFileSystem::new(from);
        let (mut wal, _) = open(&disk).unwrap();
        let mut written = records(0..60, 300);
        append_synced(&mut wal, &written);
        wal.truncate(LogIndex(from)).unwrap();
        written.truncate(from as usize);
        let (after, opened) = open(&disk.power_loss(from)).unwrap();
        assert_eq!(read_all(&after, &opened), written, "from {from}");
        let newer: Vec<Record> = (from..70)
            .map(|i| record(2, i, payload(2, i, 100)))
            .collect();
        append_synced(&mut wal, &newer);
        written.extend(newer);
        let (after, opened) = open(&disk.power_loss(from)).unwrap();
        assert_eq!(read_all(&after, &opened), written, "from {from}");
    }
}

#[test]
fn truncation_after_a_restart_works_on_a_segment_opened_read_only() {
    let disk = FaultInjectionFileSystem::new(8);
    let (mut wal, _) = open(&disk).unwrap();
    append_synced(&mut wal, &records(0..90, 300));
    drop(wal);
    let (mut wal, _) = open(&disk).unwrap();
    wal.truncate(LogIndex(5)).unwrap();
    let newer = record(3, 5, payload(3, 5, 10));
    append_synced(&mut wal, std::slice::from_ref(&newer));
    let (after, opened) = open(&disk.power_loss(1)).unwrap();
    assert_eq!(read_all(&after, &opened)[5], newer);
    assert_eq!(opened.last, Some((Term(3), LogIndex(5))));
}

#[test]
fn purge_beyond_the_end_empties_the_log_for_a_snapshot() {
    let disk = FaultInjectionFileSystem::new(8);
    let (mut wal, _) = open(&disk).unwrap();
    append_synced(&mut wal, &records(0..50, 300));
    wal.purge(LogIndex(1000)).unwrap();
    assert_eq!(wal.reader().bytes(), 0);
    let (_, opened) = open(&disk.power_loss(2)).unwrap();
    assert_eq!(opened.last, None);
    append_synced(&mut wal, &[record(4, 1000, payload(1, 1000, 10))]);
    let (wal, opened) = open(&disk.power_loss(3)).unwrap();
    assert_eq!(opened.first, Some((Term(4), LogIndex(1000))));
    assert_eq!(read_all(&wal, &opened).len(), 1);
}

/// Each generation ends with an unsynced record. It stays in the page cache and is recovered,
/// unless it started a segment that was never published.
#[test]
fn wal_resumes_mid_block_on_the_local_file_system() {
    let dir = tempfile::tempdir().unwrap();
    let mut expected: Vec<Record> = Vec::new();
    let mut unsynced: Option<Record> = None;
    for generation in 1..60 {
        let options = WalOptions {
            fs: Arc::new(LocalFileSystem),
            dir: dir.path().to_owned(),
            ..options(&FaultInjectionFileSystem::new(0))
        };
        let (mut wal, opened) = Wal::open(options).unwrap();
        let recovered = read_all(&wal, &opened);
        expected.extend(unsynced.take_if(|record| recovered.last() == Some(&*record)));
        assert!(
            expected.ends_with(&recovered) && recovered.len() >= expected.len().min(9),
            "generation {generation}"
        );

        let next = |expected: &[Record]| {
            record(
                generation,
                expected.len() as u64,
                payload(generation, 0, expected.len() * 397 % 3_000),
            )
        };
        for step in generation..generation + 6 {
            expected.push(next(&expected));
            append_synced(&mut wal, &expected[expected.len() - 1..]);
            if step % 5 == 0 {
                expected.truncate(expected.len() - 2);
                wal.truncate(LogIndex(expected.len() as u64)).unwrap();
            }
        }

        wal.purge(LogIndex(expected.len().saturating_sub(9) as u64))
            .unwrap();
        unsynced = Some(next(&expected));
        append(&mut wal, unsynced.as_slice()).unwrap();
    }
}

#[test]
fn append_may_block_only_with_a_large_unsynced_backlog() {
    let options = WalOptions {
        first_segment_bytes: 40 << 20,
        max_segment_bytes: 40 << 20,
        ..options(&FaultInjectionFileSystem::new(0))
    };
    let (mut wal, _) = Wal::open(options).unwrap();
    let payload = vec![1; 1 << 20];
    let new = |index| {
        [NewRecord {
            kind: 1,
            term: Term(1),
            index: LogIndex(index),
            payload: &payload,
        }]
    };
    for index in 0..16 {
        assert_eq!(wal.append_may_block(&new(index)), index == 15);
        wal.append(&new(index)).unwrap();
    }
    wal.sync().unwrap();
    assert!(!wal.append_may_block(&new(16)));
}

/// Returns whether any file contains a record of generation 0.
fn has_old_records(disk: &FaultInjectionFileSystem) -> bool {
    let mut contents = disk.files().into_iter().map(|(path, _)| disk.bytes(&path));
    let old = b"life 0 record";
    contents.any(|bytes| bytes.windows(old.len()).any(|window| window == old))
}

#[test]
fn wipe_removes_old_records_from_active_and_pooled_segments() {
    for is_truncated in [false, true] {
        let disk = FaultInjectionFileSystem::new(1);
        let (mut wal, _) = open(&disk).unwrap();
        for batch in records(0..100, 300).chunks(10) {
            append_synced(&mut wal, batch);
            wal.purge(batch[0].index).unwrap();
        }
        let space = wal.space();
        space.start_wipe().unwrap();
        assert!(!space.continue_wipe().unwrap());
        let mut next = 100;
        if is_truncated {
            // The discarded segment becomes the active one again.
            next = 98;
            wal.truncate(LogIndex(next)).unwrap();
            assert!(!space.continue_wipe().unwrap());
        }
        let new: Vec<Record> = (next..next + 60)
            .map(|index| record(2, index, payload(1, index, 300)))
            .collect();
        append_synced(&mut wal, &new);
        assert!(space.is_wiping() && has_old_records(&disk));

        wal.purge(LogIndex(next)).unwrap();
        assert!(space.continue_wipe().unwrap() && !space.is_wiping());
        drop(wal);
        let disk = disk.power_loss(1);
        assert!(!has_old_records(&disk));
        let (wal, opened) = open(&disk).unwrap();
        assert_eq!(read_all(&wal, &opened), new);
    }
}
