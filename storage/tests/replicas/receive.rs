//! A file being transferred to a replica is not visible until it is complete.

use std::io::ErrorKind;

use model::{ErrorKind as Kind, TableId};
use storage::file_meta::FileMeta;
use storage::fs::FaultInjectionFileSystem;
use storage::{Entry, Error, Shard};

use crate::replicas::support::*;

/// Returns a replica with a flush that is not yet applied, an empty disk for a second replica, and
/// the flushed file.
fn shard_with_pending_flush() -> (Shard, FaultInjectionFileSystem, FileMeta) {
    let disk = FaultInjectionFileSystem::new(1);
    let other = FaultInjectionFileSystem::new(2);
    let shard = open_on(&disk, 1).unwrap();
    let edit = write_and_flush(&[&shard], 0, &write(1, 1, &rows("d1", 0..12, 4)));
    let file = edit.files()[0].clone();
    (shard, other, file)
}

fn file_contents(from: &Shard, file: &FileMeta) -> Vec<u8> {
    from.open_for_sending(&file.path)
        .unwrap()
        .read(0, usize::MAX)
        .unwrap()
        .to_vec()
}

#[test]
fn file_is_missing_until_it_is_complete() {
    let (from, disk, file) = shard_with_pending_flush();
    let to = open_on(&disk, 2).unwrap();
    let bytes = file_contents(&from, &file);
    let mut receiver = to.receive_file(&file).unwrap();
    receiver.write(&bytes[..100]).unwrap();
    assert_eq!(
        to.missing_files(std::slice::from_ref(&file)),
        std::slice::from_ref(&file)
    );
    assert!(matches!(
        to.open_for_sending(&file.path),
        Err(Error::NoSuchFile { .. })
    ));
    assert_eq!(files_under(&disk, "parquet").len(), 0);
    receiver.write(&bytes[100..]).unwrap();
    receiver.finish().unwrap();
    assert_eq!(to.missing_files(std::slice::from_ref(&file)), []);
    assert_eq!(file_contents(&to, &file), bytes);
    assert_eq!(files_under(&disk, "incoming").len(), 0);
}

#[test]
fn mismatched_bytes_are_rejected_and_leave_no_file() {
    let (from, disk, file) = shard_with_pending_flush();
    let to = open_on(&disk, 2).unwrap();
    let bytes = file_contents(&from, &file);
    let flipped: Vec<u8> = bytes
        .iter()
        .enumerate()
        .map(|(i, b)| b ^ u8::from(i == 50))
        .collect();

    for wrong in [
        &bytes[..bytes.len() - 1],
        &[bytes.as_slice(), b"x"].concat(),
        &flipped,
    ] {
        let mut receiver = to.receive_file(&file).unwrap();
        let received = receiver.write(wrong).and_then(|()| receiver.finish());
        let error = received.unwrap_err();
        assert!(
            matches!(error, Error::ValidationFailed { .. }) && error.kind() == Kind::Unavailable,
            "{error}"
        );
        assert_eq!(disk.files(), [], "no file remains");
    }

    drop(to.receive_file(&file).unwrap());
    assert_eq!(disk.files(), [], "no file remains");

    let outside = FileMeta {
        path: "parquet/../../x.parquet".to_owned(),
        ..file
    };
    assert!(matches!(
        to.receive_file(&outside),
        Err(Error::ValidationFailed { .. })
    ));
}

#[test]
fn late_transfer_does_not_recreate_a_deleted_directory() {
    let (from, disk, file) = shard_with_pending_flush();
    let to = open_on(&disk, 2).unwrap();
    let mut started = to.receive_file(&file).unwrap();

    to.stop_receiving();
    assert!(to.is_in_use(), "the deletion waits for this transfer");
    started.write(&file_contents(&from, &file)).unwrap();
    started.finish().unwrap();
    assert!(!to.is_in_use());

    let late = to.receive_file(&file);
    assert!(late.is_err_and(|error| error.kind() == Kind::Unavailable));
    assert_eq!(files_under(&disk, "incoming").len(), 0);
    assert!(!to.is_in_use());
}

#[test]
fn partially_received_file_is_removed_at_open() {
    let (from, disk, file) = shard_with_pending_flush();
    let to = open_on(&disk, 2).unwrap();
    let mut receiver = to.receive_file(&file).unwrap();
    receiver.write(&file_contents(&from, &file)[..500]).unwrap();
    let after = disk.kill();
    assert_eq!(files_under(&after, "incoming").len(), 1);
    let to = open_on(&after, 2).unwrap();
    assert_eq!(after.files(), []);
    assert_eq!(to.missing_files(std::slice::from_ref(&file)), [file]);
}

#[test]
fn receive_is_atomic_and_retryable_under_failure_or_power_loss_at_any_io() {
    let (from, _, file) = shard_with_pending_flush();
    for (kind, sticky) in [
        (ErrorKind::Other, false),
        (ErrorKind::Other, true),
        (ErrorKind::StorageFull, false),
    ] {
        for n in 1.. {
            let disk = FaultInjectionFileSystem::new(n);
            let to = open_on(&disk, 2).unwrap();
            if sticky {
                disk.fail_from(n, kind)
            } else {
                disk.fail_once(n, kind)
            }
            let received = send(&from, &to, &file);
            disk.clear_faults();

            for after in [disk.power_loss(n), disk.kill()] {
                let reopened = open_on(&after, 2).unwrap();
                let missing = reopened.missing_files(std::slice::from_ref(&file));
                assert!(
                    received.is_err() || missing.is_empty(),
                    "I/O {n}: an acknowledged file was lost"
                );
                assert_eq!(files_under(&after, "incoming").len(), 0, "I/O {n}");
                if missing.is_empty() {
                    assert_eq!(
                        file_contents(&reopened, &file),
                        file_contents(&from, &file),
                        "I/O {n}"
                    );
                }
            }

            if received.is_ok() && n > 10 {
                break;
            }
            if kind == ErrorKind::StorageFull && received.is_err() {
                assert!(
                    matches!(received, Err(Error::DiskFull { .. })),
                    "I/O {n}: {received:?}"
                );
            }

            send(&from, &to, &file).unwrap();
            assert_eq!(to.missing_files(std::slice::from_ref(&file)), [], "I/O {n}");
        }
    }
}

#[test]
fn file_found_at_open_counts_as_present_only_if_intact() {
    let (from, disk, file) = shard_with_pending_flush();
    let to = open_on(&disk, 2).unwrap();
    send(&from, &to, &file).unwrap();
    assert_eq!(
        open_on(&disk.kill(), 2)
            .unwrap()
            .missing_files(std::slice::from_ref(&file)),
        []
    );
    let corrupt_disk = disk.kill();
    corrupt_disk.flip_bit(&std::path::Path::new(DIR).join(&file.path), 60, 3);
    let to = open_on(&corrupt_disk, 2).unwrap();
    assert_eq!(
        to.missing_files(std::slice::from_ref(&file)),
        std::slice::from_ref(&file)
    );
    send(&from, &to, &file).unwrap();
    assert_eq!(file_contents(&to, &file), file_contents(&from, &file));
}

#[test]
fn only_known_files_can_be_opened_and_open_files_are_not_deleted() {
    let (shard, _, file) = shard_with_pending_flush();
    assert!(matches!(
        shard.open_for_sending("MANIFEST"),
        Err(Error::NoSuchFile { .. })
    ));
    assert!(matches!(
        shard.open_for_sending("../shard/MANIFEST"),
        Err(Error::NoSuchFile { .. })
    ));

    let bytes = file_contents(&shard, &file);
    let sent = shard.open_for_sending(&file.path).unwrap();
    assert_eq!(sent.read(10, 5).unwrap(), bytes[10..15]);
    assert_eq!(sent.read(file.bytes + 7, 5).unwrap().len(), 0);
    drop(sent);

    // A file is readable before and after its flush is applied, and after compaction has replaced
    // it.
    let edit = shard.flush(&catalog()).unwrap().unwrap();
    apply(&shard, 2, &storage::Entry::Manifest(edit));
    let live = shard.files()[0].clone();
    let sent = shard.open_for_sending(&live.path).unwrap();

    let edit = write_and_flush(&[&shard], 3, &write(2, 1, &rows("d1", 0..12, 5)));
    apply(&shard, 5, &storage::Entry::Manifest(edit));
    let mut index = 6;
    while let Some(edit) = shard.compact(&catalog(), None, FULL).unwrap() {
        apply(&shard, index, &storage::Entry::Manifest(edit));
        index += 1;
    }
    assert!(!shard.files().contains(&live));

    shard.checkpoint().unwrap();
    assert_eq!(sent.read(0, usize::MAX).unwrap().len() as u64, live.bytes);
    assert!(
        shard.open_for_sending(&live.path).is_ok(),
        "the file stays on disk while it is being read"
    );

    drop(sent);
    shard.checkpoint().unwrap();
    assert!(matches!(
        shard.open_for_sending(&live.path),
        Err(Error::NoSuchFile { .. })
    ));
}

#[test]
fn obsolete_file_received_again_stays_while_a_view_reads_it() {
    let shard = open_on(&FaultInjectionFileSystem::new(1), 1).unwrap();
    let disk = FaultInjectionFileSystem::new(2);
    let replica = open_on(&disk, 2).unwrap();
    let written = rows("d1", 0..12, 4);
    let edit = write_and_flush(&[&shard, &replica], 0, &write(1, 1, &written));
    let file = edit.files()[0].clone();
    send(&shard, &replica, &file).unwrap();
    apply(&replica, 2, &Entry::Manifest(edit));
    let view = replica.view();
    apply(&replica, 3, &Entry::DropTables(vec![TableId(1)]));
    // The transfer was requested before the drop.
    send(&shard, &replica, &file).unwrap();
    replica.checkpoint().unwrap();
    assert_eq!(read(&view, 1), written);
    drop(view);
    replica.checkpoint().unwrap();
    assert_eq!(files_under(&disk, "parquet"), [] as [&str; 0]);
}

#[test]
fn corrupt_live_file_is_repaired_by_receiving_it_again() {
    let (from, disk, file) = shard_with_pending_flush();
    let to = open_on(&disk, 2).unwrap();
    let entry = write(1, 1, &rows("d1", 0..12, 4));
    apply(&to, 0, &entry);
    apply(&to, 1, &storage::Entry::Seal);
    send(&from, &to, &file).unwrap();
    let edit = storage::manifest::ManifestEdit::Flush {
        start: None,
        end: model::LogIndex(1),
        term: model::Term(1),
        files: vec![file.clone()],
        replica: model::ReplicaId(1),
    };
    assert_eq!(
        apply(&to, 2, &storage::Entry::Manifest(edit)),
        [storage::ApplyOutcome::Applied]
    );
    to.checkpoint().unwrap();
    assert_eq!(read(&to.view(), 1).len(), 12);
    disk.flip_bit(&std::path::Path::new(DIR).join(&file.path), 60, 3);
    let restarted = open_on(&disk.kill(), 2).unwrap();
    send(&from, &restarted, &file).unwrap();
    assert_eq!(read(&restarted.view(), 1).len(), 12);
}
