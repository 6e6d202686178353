//! What appends, truncations and purges leave in a log, also after a restart.

use super::*;

#[test]
fn a_new_log_is_empty_and_what_is_synced_is_read_back_after_a_restart() {
    let disk = FaultyDisk::new(1);
    let (mut wal, opened) = open(&disk).unwrap();
    assert_eq!((opened.first, opened.last, opened.hard_state, opened.cut_bytes), (None, None, None, 0));
    assert_eq!(wal.reader().durable(), None);
    let written = records(0..100, 300);
    for batch in written.chunks(7) {
        append_synced(&mut wal, batch);
    }
    wal.save_hard_state(b"a vote").unwrap();
    assert_eq!(wal.reader().durable(), Some(LogIndex(99)));
    assert!(segments(&disk).len() > 2, "the test rolls over");
    drop(wal);
    let (wal, opened) = open(&disk.power_loss(1)).unwrap();
    assert_eq!(all(&wal, &opened), written);
    assert_eq!(opened.last, Some((Term(1), LogIndex(99))));
    assert_eq!(opened.hard_state.as_deref(), Some(&b"a vote"[..]));
    assert_eq!(wal.reader().durable(), Some(LogIndex(99)));
}

#[test]
fn a_read_gives_at_least_one_record_then_what_fits_and_nothing_beyond_the_end() {
    let disk = FaultyDisk::new(1);
    let (mut wal, _) = open(&disk).unwrap();
    let written = records(5..45, 400);
    append_synced(&mut wal, &written);
    let reader = wal.reader();
    assert_eq!(reader.read(LogIndex(10), LogIndex(12), usize::MAX).unwrap(), written[5..7]);
    assert_eq!(reader.read(LogIndex(10), LogIndex(45), 1).unwrap(), written[5..6]);
    let some = reader.read(LogIndex(5), LogIndex(45), 2000).unwrap();
    assert!((2..=5).contains(&some.len()), "{}", some.len());
    assert_eq!(some, written[..some.len()]);
    assert_eq!(reader.read(LogIndex(0), LogIndex(45), usize::MAX).unwrap(), []);
    assert_eq!(reader.read(LogIndex(45), LogIndex(46), usize::MAX).unwrap(), []);
    assert_eq!(reader.read(LogIndex(44), LogIndex(99), usize::MAX).unwrap(), written[39..]);
}

#[test]
fn a_record_larger_than_a_segment_gets_a_segment_of_its_own_size() {
    let disk = FaultyDisk::new(1);
    let (mut wal, _) = open(&disk).unwrap();
    let written = vec![record(1, 0, payload(0, 0, 10)), record(1, 1, payload(0, 1, 1_200_000)), record(2, 2, payload(0, 2, 10))];
    append_synced(&mut wal, &written);
    drop(wal);
    let (wal, opened) = open(&disk.power_loss(3)).unwrap();
    assert_eq!(all(&wal, &opened), written);
}

/// Cuts the newest segment short by every possible number of bytes (they read as zeros) and opens it.

#[test]
fn records_of_a_recycled_segment_never_come_back() {
    let disk = FaultyDisk::new(4);
    let (mut wal, _) = open(&disk).unwrap();
    // Many lives in the same few files, all records of the same sizes, so that old ones lie where new ones are expected.
    let mut next = 0;
    for life in 0..20 {
        for _ in 0..40 {
            append_synced(&mut wal, &[record(1, next, payload(life, next, 200))]);
            next += 1;
        }
        wal.purge(LogIndex(next)).unwrap();
        for seed in 0..5 {
            let (wal, opened) = open(&disk.power_loss(seed)).unwrap();
            let found = all(&wal, &opened);
            assert_eq!(opened.last, Some((Term(1), LogIndex(next - 1))));
            for r in &found {
                let written_in = r.index.0 / 40;
                assert_eq!(r.payload, payload(written_in, r.index.0, 200), "record {}", r.index);
            }
        }
    }
    let recycled = disk.files().len();
    assert!(recycled <= 9, "files are used again: {:?}", disk.files());
}

#[test]
fn a_log_whose_truncation_was_interrupted_is_read_as_the_next_start_leaves_it() {
    survey_interrupted_truncations(|disk, _| disk.kill());
    survey_interrupted_truncations(|disk, seed| disk.power_loss(seed));
}

fn survey_interrupted_truncations(crash: fn(FaultyDisk, u64) -> FaultyDisk) {
    for failing in 1.. {
        let disk = FaultyDisk::new(failing);
        let (mut wal, _) = open(&disk).unwrap();
        append_synced(&mut wal, &records(0..20, 900));
        disk.fail_from(failing, ErrorKind::Other);
        let truncated = wal.truncate(LogIndex(11));
        drop(wal);
        let disk = crash(disk, failing);
        let log = survey(&disk, Path::new(DIR)).unwrap();
        let is_a_torn_slot = |damage: &storage::Error| damage.to_string().contains("a start mends it");
        assert!(log.damage.as_ref().is_none_or(is_a_torn_slot), "failing at {failing}: {:?}", log.damage);
        let seen = log.records(&disk).unwrap();
        let (wal, opened) = open(&disk).unwrap();
        assert_eq!(seen, all(&wal, &opened), "failing at {failing}");
        if truncated.is_ok() {
            assert!(failing > 1, "no truncation was interrupted");
            return assert_eq!(seen.len(), 11);
        }
    }
}

#[test]
fn a_truncated_tail_stays_away_and_another_takes_its_place() {
    for from in [0, 1, 17, 30, 31, 58, 59] {
        let disk = FaultyDisk::new(from);
        let (mut wal, _) = open(&disk).unwrap();
        let mut written = records(0..60, 300);
        append_synced(&mut wal, &written);
        wal.truncate(LogIndex(from)).unwrap();
        written.truncate(from as usize);
        let (after, opened) = open(&disk.power_loss(from)).unwrap();
        assert_eq!(all(&after, &opened), written, "from {from}");
        let newer: Vec<Record> = (from..70).map(|i| record(2, i, payload(2, i, 100))).collect();
        append_synced(&mut wal, &newer);
        written.extend(newer);
        let (after, opened) = open(&disk.power_loss(from)).unwrap();
        assert_eq!(all(&after, &opened), written, "from {from}");
    }
}

#[test]
fn a_truncation_after_a_restart_cuts_a_segment_that_was_opened_to_be_read() {
    let disk = FaultyDisk::new(8);
    let (mut wal, _) = open(&disk).unwrap();
    append_synced(&mut wal, &records(0..90, 300));
    drop(wal);
    let (mut wal, _) = open(&disk).unwrap();
    wal.truncate(LogIndex(5)).unwrap();
    let newer = record(3, 5, payload(3, 5, 10));
    append_synced(&mut wal, std::slice::from_ref(&newer));
    let (after, opened) = open(&disk.power_loss(1)).unwrap();
    assert_eq!(all(&after, &opened)[5], newer);
    assert_eq!(opened.last, Some((Term(3), LogIndex(5))));
}

#[test]
fn a_purge_beyond_the_end_empties_the_log_for_a_snapshot() {
    let disk = FaultyDisk::new(8);
    let (mut wal, _) = open(&disk).unwrap();
    append_synced(&mut wal, &records(0..50, 300));
    wal.purge(LogIndex(1000)).unwrap();
    assert_eq!(wal.reader().bytes(), 0);
    let (_, opened) = open(&disk.power_loss(2)).unwrap();
    assert_eq!(opened.last, None);
    append_synced(&mut wal, &[record(4, 1000, payload(1, 1000, 10))]);
    let (wal, opened) = open(&disk.power_loss(3)).unwrap();
    assert_eq!(opened.first, Some((Term(4), LogIndex(1000))));
    assert_eq!(all(&wal, &opened).len(), 1);
}

/// The real disk writes whole blocks, and what is not synced ends with the process.
#[test]
fn on_the_real_disk_a_log_goes_on_in_the_middle_of_a_block() {
    let dir = tempfile::tempdir().unwrap();
    let mut kept: Vec<Record> = Vec::new();
    for life in 1..60 {
        let options = WalOptions { disk: Arc::new(RealDisk), dir: dir.path().to_owned(), ..options(&FaultyDisk::new(0)) };
        let (mut wal, opened) = Wal::open(options).unwrap();
        let found = all(&wal, &opened);
        assert!(kept.ends_with(&found) && found.len() >= kept.len().min(9), "life {life}");
        let next = |kept: &[Record]| record(life, kept.len() as u64, payload(life, 0, kept.len() * 397 % 3_000));
        for step in life..life + 6 {
            kept.push(next(&kept));
            append_synced(&mut wal, &kept[kept.len() - 1..]);
            if step % 5 == 0 {
                kept.truncate(kept.len() - 2);
                wal.truncate(LogIndex(kept.len() as u64)).unwrap();
            }
        }
        wal.purge(LogIndex(kept.len().saturating_sub(9) as u64)).unwrap();
        append(&mut wal, &[next(&kept)]).unwrap();
    }
}

#[test]
fn an_append_may_wait_only_while_the_disk_is_far_behind() {
    let options = WalOptions { first_segment_bytes: 40 << 20, max_segment_bytes: 40 << 20, ..options(&FaultyDisk::new(0)) };
    let (mut wal, _) = Wal::open(options).unwrap();
    let payload = vec![1; 1 << 20];
    let new = |index| [NewRecord { kind: 1, term: Term(1), index: LogIndex(index), payload: &payload }];
    for index in 0..16 {
        assert_eq!(wal.may_wait_with(&new(index)), index == 15);
        wal.append(&new(index)).unwrap();
    }
    wal.sync().unwrap();
    assert!(!wal.may_wait_with(&new(16)));
}
