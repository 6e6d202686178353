//! A torn tail is cut; anything else that is missing or altered is damage.

use super::*;

#[test]
fn a_log_cut_at_every_byte_keeps_the_whole_records_before_the_cut_and_invents_nothing() {
    let disk = FaultyDisk::new(1);
    let (mut wal, _) = open(&disk).unwrap();
    // Nothing but the first record was synced: no later record claims that what is cut was durable.
    append_synced(&mut wal, &records(0..1, 50));
    let written = records(0..12, 50);
    append(&mut wal, &written[1..]).unwrap();
    let live = disk.kill();
    // The first sync gave the segment its name.
    let [path] = &segments(&live)[..] else { panic!("one segment") };
    let whole = live.bytes(path);
    let end = whole.iter().rposition(|&b| b != 0).unwrap() + 1;
    let mut seen = std::collections::BTreeSet::new();
    for cut in 4096 + 200..end {
        let disk = live.kill();
        let mut bytes = whole.clone();
        bytes[cut..].fill(0);
        disk.set_bytes(path, bytes);
        let (mut wal, opened) = open(&disk).unwrap_or_else(|e| panic!("cut at {cut}: {e}"));
        let found = all(&wal, &opened);
        assert_eq!(found, written[..found.len()], "cut at {cut}");
        seen.insert(found.len());
        // And the log goes on from there.
        let next = found.len() as u64;
        append_synced(&mut wal, &[record(9, next, payload(9, next, 20))]);
        drop(wal);
        let (wal, opened) = open(&disk.power_loss(cut as u64)).unwrap();
        assert_eq!(all(&wal, &opened).len(), found.len() + 1, "cut at {cut}");
    }
    assert_eq!(seen, (1..12).collect(), "every prefix was met");
}

/// A disk with a log of these records, synced one by one.
fn ended_cleanly(records: Vec<Record>) -> FaultyDisk {
    let disk = FaultyDisk::new(1);
    let (mut wal, _) = open(&disk).unwrap();
    for record in records {
        append_synced(&mut wal, &[record]);
    }
    wal.mark().unwrap();
    disk
}

#[test]
fn a_turned_bit_anywhere_in_durable_records_is_damage_that_names_the_place_and_changes_nothing() {
    let disk = ended_cleanly(records(0..60, 200));
    let paths = segments(&disk);
    assert!(paths.len() >= 2);
    for path in &paths {
        let whole = disk.bytes(path);
        // Up to the last record: what follows in a full segment is unused.
        let (wal, opened) = open(&disk.kill()).unwrap();
        drop((wal, opened));
        let end = whole.iter().rposition(|&b| b != 0).unwrap() + 1;
        let newest = path == paths.last().unwrap();
        // The mark at the very end may rot: it protects the records, nothing protects it.
        let end = if newest { end - 40 } else { end };
        for byte in (0..end).step_by(if newest { 1 } else { 37 }) {
            let disk = disk.kill();
            disk.flip_bit(path, byte as u64, (byte % 8) as u8);
            let before = disk.bytes(path);
            match open(&disk) {
                Err(Error::Corrupt { path: named, at, .. }) => {
                    assert_eq!(&named, path, "byte {byte}");
                    assert!(at <= byte as u64 || byte < 4096, "byte {byte} is not behind {at}");
                }
                other => panic!("byte {byte} of {}: {other:?}", path.display()),
            }
            assert_eq!(disk.bytes(path), before, "damage is left as it is");
        }
    }
}

#[test]
fn a_rotten_last_record_looks_torn_without_a_mark_and_is_damage_with_one() {
    for marked in [false, true] {
        let disk = FaultyDisk::new(1);
        let (mut wal, _) = open(&disk).unwrap();
        let mut written = records(0..3, 100);
        let last = written.split_off(2);
        // The hard state knows how far a new segment's first sync reached.
        append_synced(&mut wal, &written);
        append_synced(&mut wal, &last);
        if marked {
            wal.mark().unwrap();
        }
        drop(wal);
        let path = segments(&disk).pop().unwrap();
        // Inside the payload of the third record.
        let record_bytes = storage::wal::record::size(payload(0, 0, 100).len()) as u64;
        disk.flip_bit(&path, 4096 + 2 * record_bytes + 60, 0);
        match (marked, open(&disk)) {
            (false, Ok((wal, opened))) => {
                assert_eq!(all(&wal, &opened).len(), 2);
                assert!(opened.cut_bytes > 0, "the replica knows that it may have forgotten something");
            }
            (true, Err(Error::Corrupt { at, .. })) => assert_eq!(at, 4096 + 2 * record_bytes),
            (_, other) => panic!("marked {marked}: {other:?}"),
        }
    }
}

/// Zeros from the second or third record of the newest segment on.
fn lose_the_end(disk: &FaultyDisk) {
    let path = segments(disk).pop().unwrap();
    let mut bytes = disk.bytes(&path);
    bytes[4096 + 300..].fill(0);
    disk.set_bytes(&path, bytes);
}

#[test]
fn the_hard_state_remembers_that_a_record_was_durable() {
    let disk = FaultyDisk::new(1);
    let (mut wal, _) = open(&disk).unwrap();
    append_synced(&mut wal, &records(0..3, 100));
    wal.save_hard_state(b"vote").unwrap();
    drop(wal);
    lose_the_end(&disk);
    assert!(matches!(open(&disk), Err(Error::Corrupt { .. })));
}

#[test]
fn the_hard_state_remembers_that_what_a_truncation_keeps_was_durable() {
    let disk = FaultyDisk::new(1);
    let (mut wal, _) = open(&disk).unwrap();
    append_synced(&mut wal, &records(0..1, 100));
    append_synced(&mut wal, &records(1..20, 100));
    wal.truncate(LogIndex(15)).unwrap();
    drop(wal);
    lose_the_end(&disk);
    assert!(matches!(open(&disk), Err(Error::Corrupt { .. })));
}

#[test]
fn a_missing_segment_or_hard_state_is_damage_and_not_a_new_log() {
    let disk = FaultyDisk::new(1);
    let (mut wal, _) = open(&disk).unwrap();
    for r in records(0..100, 300) {
        append_synced(&mut wal, &[r]);
    }
    wal.save_hard_state(b"vote").unwrap();
    drop(wal);
    let paths = segments(&disk);
    assert!(paths.len() >= 3);
    for missing in [&paths[1], paths.last().unwrap(), &PathBuf::from(DIR).join("hard_state")] {
        let disk = disk.kill();
        disk.remove(missing).unwrap();
        assert!(matches!(open(&disk), Err(Error::Corrupt { .. })), "without {}", missing.display());
    }
    let disk = disk.kill();
    for path in &paths {
        disk.remove(path).unwrap();
    }
    assert!(matches!(open(&disk), Err(Error::Corrupt { .. })), "without any segment");
}

/// By somebody who copied it while the disk was full, perhaps.
#[test]
fn a_segment_that_is_shorter_than_it_was_made_is_damage() {
    let disk = FaultyDisk::new(1);
    let (mut wal, _) = open(&disk).unwrap();
    append_synced(&mut wal, &records(0..3, 100));
    drop(wal);
    let path = segments(&disk).pop().unwrap();
    let mut bytes = disk.bytes(&path);
    bytes.truncate(4096 + 200);
    disk.set_bytes(&path, bytes);
    assert!(matches!(open(&disk), Err(Error::Corrupt { path: named, at: 4296, .. }) if named == path));
}

#[test]
fn after_a_clean_end_a_lost_last_segment_is_damage() {
    let disk = ended_cleanly(records(0..100, 300));
    disk.remove(segments(&disk).last().unwrap()).unwrap();
    assert!(matches!(open(&disk), Err(Error::Corrupt { .. })));
}

/// Nobody had time to say that the log ended there.
#[test]
fn a_lost_last_segment_is_damage_also_after_a_kill() {
    let disk = FaultyDisk::new(1);
    let (mut wal, _) = open(&disk).unwrap();
    for r in records(0..100, 300) {
        append_synced(&mut wal, &[r]);
        let disk = disk.kill();
        disk.remove(segments(&disk).last().unwrap()).unwrap();
        assert!(matches!(open(&disk), Err(Error::Corrupt { .. })));
    }
}

#[test]
fn a_segment_of_a_newer_program_is_refused_naming_both_formats() {
    let disk = FaultyDisk::new(1);
    let (mut wal, _) = open(&disk).unwrap();
    append_synced(&mut wal, &records(0..3, 100));
    drop(wal);
    let path = segments(&disk).pop().unwrap();
    let mut bytes = disk.bytes(&path);
    bytes[8..12].copy_from_slice(&7u32.to_le_bytes());
    let crc = crc32c::crc32c(&bytes[..4092]);
    bytes[4092..4096].copy_from_slice(&crc.to_le_bytes());
    disk.set_bytes(&path, bytes.clone());
    match open(&disk) {
        Err(Error::NewerFormat { found, known, .. }) => assert_eq!((found, known), (7, storage::wal::FORMAT)),
        other => panic!("{other:?}"),
    }
    assert_eq!(disk.bytes(&path), bytes, "and left as it is");
}
