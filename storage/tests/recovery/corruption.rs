//! A torn tail is truncated. Any other missing or altered data is reported as corruption.

use super::*;

#[test]
fn wal_torn_at_any_byte_recovers_exactly_the_complete_records() {
    let disk = FaultInjectionFileSystem::new(1);
    let (mut wal, _) = open(&disk).unwrap();
    // Only the first record is synced, so no later record claims that the truncated bytes were
    // durable.
    append_synced(&mut wal, &records(0..1, 50));
    let written = records(0..12, 50);
    append(&mut wal, &written[1..]).unwrap();
    let live = disk.kill();

    // The first sync gave the segment its final name.
    let [path] = &segments(&live)[..] else {
        panic!("one segment")
    };
    let original = live.bytes(path);
    let end = original.iter().rposition(|&b| b != 0).unwrap() + 1;

    let mut seen = std::collections::BTreeSet::new();
    for cut in 4096 + 200..end {
        let disk = live.kill();
        let mut bytes = original.clone();
        bytes[cut..].fill(0);
        disk.set_bytes(path, bytes);
        let (mut wal, opened) = open(&disk).unwrap_or_else(|e| panic!("cut at {cut}: {e}"));
        let recovered = read_all(&wal, &opened);
        assert_eq!(recovered, written[..recovered.len()], "cut at {cut}");
        seen.insert(recovered.len());

        // The WAL accepts further appends.
        let next = recovered.len() as u64;
        append_synced(&mut wal, &[record(9, next, payload(9, next, 20))]);
        drop(wal);
        let (wal, opened) = open(&disk.power_loss(cut as u64)).unwrap();
        assert_eq!(
            read_all(&wal, &opened).len(),
            recovered.len() + 1,
            "cut at {cut}"
        );
    }

    assert_eq!(seen, (1..12).collect(), "every prefix length was tested");
}

/// Returns a disk with a cleanly closed WAL of these records, each synced separately.
fn cleanly_closed_wal(records: Vec<Record>) -> FaultInjectionFileSystem {
    let disk = FaultInjectionFileSystem::new(1);
    let (mut wal, _) = open(&disk).unwrap();
    for record in records {
        append_synced(&mut wal, &[record]);
    }
    wal.write_mark().unwrap();
    disk
}

#[test]
fn flipped_bit_in_durable_records_is_reported_with_its_offset_and_not_modified() {
    let disk = cleanly_closed_wal(records(0..60, 200));
    let paths = segments(&disk);
    assert!(paths.len() >= 2);
    for path in &paths {
        let original = disk.bytes(path);
        // Stop after the last record; the rest of a full segment is unused.
        let (wal, opened) = open(&disk.kill()).unwrap();
        drop((wal, opened));
        let end = original.iter().rposition(|&b| b != 0).unwrap() + 1;
        let is_last = path == paths.last().unwrap();
        // Skip the final sync marker: it protects the records, but corruption of the marker itself
        // is not detectable.
        let end = if is_last { end - 40 } else { end };

        for byte in (0..end).step_by(if is_last { 1 } else { 37 }) {
            let disk = disk.kill();
            disk.flip_bit(path, byte as u64, (byte % 8) as u8);
            let before = disk.bytes(path);
            match open(&disk) {
                Err(Error::Corrupt {
                    path: reported_path,
                    offset: at,
                    ..
                }) => {
                    assert_eq!(&reported_path, path, "byte {byte}");
                    assert!(
                        at <= byte as u64 || byte < 4096,
                        "byte {byte} is before the reported offset {at}"
                    );
                }
                other => panic!("byte {byte} of {}: {other:?}", path.display()),
            }
            assert_eq!(disk.bytes(path), before, "the corrupt file is not modified");
        }
    }
}

#[test]
fn corrupt_last_record_is_torn_without_a_marker_and_corruption_with_one() {
    for marked in [false, true] {
        let disk = FaultInjectionFileSystem::new(1);
        let (mut wal, _) = open(&disk).unwrap();
        let mut written = records(0..3, 100);
        let last = written.split_off(2);
        // The hard state records how far the first sync of a new segment reached.
        append_synced(&mut wal, &written);
        append_synced(&mut wal, &last);
        if marked {
            wal.write_mark().unwrap();
        }
        drop(wal);
        let path = segments(&disk).pop().unwrap();
        // Inside the payload of the third record.
        let record_bytes = storage::wal::record::size(payload(0, 0, 100).len()) as u64;
        disk.flip_bit(&path, 4096 + 2 * record_bytes + 60, 0);
        match (marked, open(&disk)) {
            (false, Ok((wal, opened))) => {
                assert_eq!(read_all(&wal, &opened).len(), 2);
                assert!(
                    opened.torn_bytes > 0,
                    "the replica learns that it may have lost records"
                );
            }
            (true, Err(Error::Corrupt { offset: at, .. })) => {
                assert_eq!(at, 4096 + 2 * record_bytes)
            }
            (_, other) => panic!("marked {marked}: {other:?}"),
        }
    }
}

/// Zeroes the last segment from its second or third record onward.
fn zero_tail(disk: &FaultInjectionFileSystem) {
    let path = segments(disk).pop().unwrap();
    let mut bytes = disk.bytes(&path);
    bytes[4096 + 300..].fill(0);
    disk.set_bytes(&path, bytes);
}

#[test]
fn hard_state_records_the_durable_index() {
    let disk = FaultInjectionFileSystem::new(1);
    let (mut wal, _) = open(&disk).unwrap();
    append_synced(&mut wal, &records(0..3, 100));
    wal.save_hard_state(b"vote").unwrap();
    drop(wal);
    zero_tail(&disk);
    assert!(matches!(open(&disk), Err(Error::Corrupt { .. })));
}

#[test]
fn hard_state_records_the_durable_index_after_a_truncation() {
    let disk = FaultInjectionFileSystem::new(1);
    let (mut wal, _) = open(&disk).unwrap();
    append_synced(&mut wal, &records(0..1, 100));
    append_synced(&mut wal, &records(1..20, 100));
    wal.truncate(LogIndex(15)).unwrap();
    drop(wal);
    zero_tail(&disk);
    assert!(matches!(open(&disk), Err(Error::Corrupt { .. })));
}

#[test]
fn missing_segment_or_hard_state_is_corruption_not_a_new_wal() {
    let disk = FaultInjectionFileSystem::new(1);
    let (mut wal, _) = open(&disk).unwrap();
    for r in records(0..100, 300) {
        append_synced(&mut wal, &[r]);
    }
    wal.save_hard_state(b"vote").unwrap();
    drop(wal);
    let paths = segments(&disk);
    assert!(paths.len() >= 3);
    for missing in [
        &paths[1],
        paths.last().unwrap(),
        &PathBuf::from(DIR).join("hard_state"),
    ] {
        let disk = disk.kill();
        disk.remove(missing).unwrap();
        assert!(
            matches!(open(&disk), Err(Error::Corrupt { .. })),
            "without {}",
            missing.display()
        );
    }
    let disk = disk.kill();
    for path in &paths {
        disk.remove(path).unwrap();
    }
    assert!(
        matches!(open(&disk), Err(Error::Corrupt { .. })),
        "without any segment"
    );
}

/// This can happen if the segment was copied to a full disk.
#[test]
fn segment_shorter_than_its_allocated_size_is_corruption() {
    let disk = FaultInjectionFileSystem::new(1);
    let (mut wal, _) = open(&disk).unwrap();
    append_synced(&mut wal, &records(0..3, 100));
    drop(wal);
    let path = segments(&disk).pop().unwrap();
    let mut bytes = disk.bytes(&path);
    bytes.truncate(4096 + 200);
    disk.set_bytes(&path, bytes);
    assert!(
        matches!(open(&disk), Err(Error::Corrupt { path: reported_path, offset: 4296, .. }) if reported_path == path)
    );
}

#[test]
fn missing_last_segment_after_a_clean_shutdown_is_corruption() {
    let disk = cleanly_closed_wal(records(0..100, 300));
    disk.remove(segments(&disk).last().unwrap()).unwrap();
    assert!(matches!(open(&disk), Err(Error::Corrupt { .. })));
}

/// The process had no chance to record where the WAL ended.
#[test]
fn missing_last_segment_after_a_kill_is_corruption() {
    let disk = FaultInjectionFileSystem::new(1);
    let (mut wal, _) = open(&disk).unwrap();
    for r in records(0..100, 300) {
        append_synced(&mut wal, &[r]);
        let disk = disk.kill();
        disk.remove(segments(&disk).last().unwrap()).unwrap();
        assert!(matches!(open(&disk), Err(Error::Corrupt { .. })));
    }
}

#[test]
fn segment_with_a_newer_format_is_rejected_with_both_versions() {
    let disk = FaultInjectionFileSystem::new(1);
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
        Err(Error::NewerFormat {
            found,
            supported: known,
            ..
        }) => assert_eq!((found, known), (7, storage::wal::FORMAT)),
        other => panic!("{other:?}"),
    }
    assert_eq!(disk.bytes(&path), bytes, "the segment is not modified");
}
