//! A disk that is full, and a sync that fails.

use super::*;

#[test]
fn a_full_disk_refuses_an_append_whole_and_takes_it_when_there_is_room() {
    let disk = FaultyDisk::new(8);
    let (mut wal, _) = open(&disk).unwrap();
    append_synced(&mut wal, &records(0..3, 300));
    let used: u64 = disk.files().iter().map(|(_, len)| len).sum();
    disk.set_capacity(used);
    let mut more = records(3..60, 300);
    assert!(matches!(append(&mut wal, &more), Err(Error::DiskFull { .. })));
    assert_eq!(wal.reader().read(LogIndex(0), LogIndex(99), usize::MAX).unwrap().len(), 3, "all or none");
    // A small one still fits, and goes on behind the third.
    append_synced(&mut wal, &records(3..4, 300));
    disk.set_capacity(u64::MAX);
    append_synced(&mut wal, &more.split_off(1));
    let (wal, opened) = open(&disk.power_loss(3)).unwrap();
    assert_eq!(all(&wal, &opened), records(0..60, 300));
}

#[test]
fn what_was_reserved_is_appended_on_a_full_disk_and_what_cannot_be_is_told_before() {
    let disk = FaultyDisk::new(31);
    let (mut wal, _) = open(&disk).unwrap();
    let records: Vec<Record> = (0..6).map(|i| record(1, i, payload(1, i, 3_000))).collect();
    let bytes: usize = records.iter().map(|r| storage::wal::record::size(r.payload.len())).sum();
    wal.room().reserve(bytes as u64).unwrap();
    disk.set_capacity(disk.files().iter().map(|(_, bytes)| bytes).sum());
    for record in &records {
        append(&mut wal, std::slice::from_ref(record)).unwrap();
    }
    assert!(matches!(wal.room().reserve(bytes as u64), Err(Error::DiskFull { .. })));
    disk.set_capacity(u64::MAX);
    wal.room().reserve(bytes as u64).unwrap();
}

#[test]
fn after_a_failed_sync_everything_fails_and_the_sync_is_never_tried_again() {
    let disk = FaultyDisk::new(8);
    let (mut wal, _) = open(&disk).unwrap();
    append_synced(&mut wal, &records(0..3, 300));
    let appended = append(&mut wal, &records(3..6, 300)).unwrap();
    disk.fail_once(1, ErrorKind::Other);
    assert!(matches!(*sync(&wal, appended).unwrap_err(), Error::SyncFailed { .. }));
    let ios = disk.ios();
    assert!(matches!(*sync(&wal, appended).unwrap_err(), Error::SyncFailed { .. }));
    assert!(matches!(append(&mut wal, &records(6..7, 300)), Err(Error::SyncFailed { .. })));
    assert!(matches!(wal.save_hard_state(b"vote"), Err(Error::SyncFailed { .. })));
    assert!(matches!(wal.truncate(LogIndex(1)), Err(Error::SyncFailed { .. })));
    assert!(matches!(wal.purge(LogIndex(1)), Err(Error::SyncFailed { .. })));
    assert_eq!(disk.ios(), ios, "nothing touched the disk");
    assert_eq!(wal.reader().durable(), Some(LogIndex(2)));
}
