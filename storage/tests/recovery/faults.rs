//! WAL behavior on a full disk and after a failed sync.

use super::*;

#[test]
fn append_fails_atomically_on_a_full_disk_and_succeeds_once_space_is_freed() {
    let disk = FaultInjectionFileSystem::new(8);
    let (mut wal, _) = open(&disk).unwrap();
    append_synced(&mut wal, &records(0..3, 300));
    let used: u64 = disk.files().iter().map(|(_, len)| len).sum();
    disk.set_capacity(used);
    let mut more = records(3..60, 300);
    assert!(matches!(
        append(&mut wal, &more),
        Err(Error::DiskFull { .. })
    ));
    assert_eq!(
        wal.reader()
            .read(LogIndex(0), LogIndex(99), usize::MAX)
            .unwrap()
            .len(),
        3,
        "the append is atomic"
    );
    // A small record still fits, and follows the third.
    append_synced(&mut wal, &records(3..4, 300));
    disk.set_capacity(u64::MAX);
    append_synced(&mut wal, &more.split_off(1));
    let (wal, opened) = open(&disk.power_loss(3)).unwrap();
    assert_eq!(read_all(&wal, &opened), records(0..60, 300));
}

#[test]
fn reserved_appends_succeed_on_a_full_disk_and_further_reservations_fail() {
    let disk = FaultInjectionFileSystem::new(31);
    let (mut wal, _) = open(&disk).unwrap();
    let records: Vec<Record> = (0..6).map(|i| record(1, i, payload(1, i, 3_000))).collect();
    let bytes: usize = records
        .iter()
        .map(|r| storage::wal::record::size(r.payload.len()))
        .sum();
    wal.space().reserve(bytes as u64).unwrap();
    disk.set_capacity(disk.files().iter().map(|(_, bytes)| bytes).sum());
    for record in &records {
        append(&mut wal, std::slice::from_ref(record)).unwrap();
    }
    assert!(matches!(
        wal.space().reserve(bytes as u64),
        Err(Error::DiskFull { .. })
    ));
    disk.set_capacity(u64::MAX);
    wal.space().reserve(bytes as u64).unwrap();
}

#[test]
fn failed_sync_poisons_the_wal_and_is_never_retried() {
    let disk = FaultInjectionFileSystem::new(8);
    let (mut wal, _) = open(&disk).unwrap();
    append_synced(&mut wal, &records(0..3, 300));
    let appended = append(&mut wal, &records(3..6, 300)).unwrap();

    disk.fail_once(1, ErrorKind::Other);
    assert!(matches!(
        *sync(&wal, appended).unwrap_err(),
        Error::SyncFailed { .. }
    ));

    let ios = disk.io_count();
    assert!(matches!(
        *sync(&wal, appended).unwrap_err(),
        Error::SyncFailed { .. }
    ));
    assert!(matches!(
        append(&mut wal, &records(6..7, 300)),
        Err(Error::SyncFailed { .. })
    ));
    assert!(matches!(
        wal.save_hard_state(b"vote"),
        Err(Error::SyncFailed { .. })
    ));
    assert!(matches!(
        wal.truncate(LogIndex(1)),
        Err(Error::SyncFailed { .. })
    ));
    assert!(matches!(
        wal.purge(LogIndex(1)),
        Err(Error::SyncFailed { .. })
    ));

    assert_eq!(disk.io_count(), ios, "no further I/O is attempted");
    assert_eq!(wal.reader().durable_index(), Some(LogIndex(2)));
}
