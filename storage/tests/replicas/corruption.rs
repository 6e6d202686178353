//! A file is corrupted on one replica while another replica has an intact copy.

use std::path::{Path, PathBuf};
use std::time::Duration;

use model::ErrorKind as Kind;
use storage::compaction::CompactionMode;
use storage::file_meta::FileMeta;
use storage::fs::{FaultInjectionFileSystem, FileSystem};
use storage::{Entry, Error, Scrubber, Shard};

use crate::replicas::support::*;

/// Returns two replicas that share a file, the first one's disk, and the file with its rows.
fn two_replicas_with_a_file() -> (Shard, Shard, FaultInjectionFileSystem, FileMeta, Rows) {
    let disk = FaultInjectionFileSystem::new(1);
    let shard = open_on(&disk, 1).unwrap();
    let other = open_on(&FaultInjectionFileSystem::new(2), 2).unwrap();
    let written = rows("d1", 0..12, 4);
    let edit = write_and_flush(&[&shard, &other], 0, &write(1, 1, &written));
    let file = edit.files()[0].clone();
    send(&shard, &other, &file).unwrap();
    for replica in [&shard, &other] {
        apply(replica, 2, &Entry::Manifest(edit.clone()));
        replica.checkpoint().unwrap();
        assert_eq!(read(&replica.view(), 1), written);
    }
    (shard, other, disk, file, written)
}

fn flip_bit_in(disk: &FaultInjectionFileSystem, file: &FileMeta) -> PathBuf {
    let path = Path::new(DIR).join(&file.path);
    disk.flip_bit(&path, 20, 3);
    path
}

fn scan_error(shard: &Shard) -> Error {
    let request =
        storage::ScanRequest::full_table(catalog().table(model::TableId(1)).unwrap().1, 50);
    shard
        .view()
        .scan(&request)
        .and_then(Iterator::collect::<storage::Result<Vec<_>>>)
        .expect_err("the file is corrupt")
}

#[test]
fn corrupt_file_is_detected_on_read_and_replaced_by_an_intact_copy() {
    let (shard, other, disk, file, written) = two_replicas_with_a_file();
    let path = flip_bit_in(&disk, &file);
    assert_eq!(shard.stats().corrupt_files, 0);
    let error = scan_error(&shard);
    assert!(
        matches!(error, Error::Corrupt { .. }) && error.kind() == Kind::Internal,
        "{error}"
    );
    assert_eq!(shard.stats().corrupt_files, 1);
    shard.set_repairs_expected(true);
    let error = scan_error(&shard);
    assert!(
        matches!(error, Error::Repairing { .. }) && error.kind() == Kind::Unavailable,
        "{error}"
    );
    assert!(error.to_string().contains(&file.path), "{error}");
    assert_eq!(shard.corrupt_files(), std::slice::from_ref(&file));

    send(&other, &shard, &file).unwrap();
    assert_eq!(
        (shard.stats().corrupt_files, shard.corrupt_files()),
        (0, Vec::new())
    );
    assert_eq!(read(&shard.view(), 1), written);
    assert_eq!(
        disk.bytes(&path),
        other
            .open_for_sending(&file.path)
            .unwrap()
            .read(0, usize::MAX)
            .unwrap()
    );
    let reopened = open_on(&disk.power_loss(1), 1).unwrap();
    assert_eq!(read(&reopened.view(), 1), written);
}

#[test]
fn sending_a_corrupt_file_fails_and_marks_it_corrupt() {
    let (shard, _, disk, file, _) = two_replicas_with_a_file();
    flip_bit_in(&disk, &file);
    let third = open_on(&FaultInjectionFileSystem::new(3), 3).unwrap();
    for _ in 0..2 {
        let error = send(&shard, &third, &file).unwrap_err();
        assert!(matches!(error, Error::Corrupt { .. }), "{error}");
        assert_eq!(shard.corrupt_files(), std::slice::from_ref(&file));
    }
    assert_eq!(third.missing_files(std::slice::from_ref(&file)), [file]);
}

#[test]
fn missing_file_counts_as_corrupt_and_is_restored() {
    let (shard, other, disk, file, written) = two_replicas_with_a_file();
    let shard = {
        drop(shard);
        // Reopen, so that the file is not held open.
        open_on(&disk, 1).unwrap()
    };
    disk.remove(&Path::new(DIR).join(&file.path)).unwrap();
    assert!(matches!(scan_error(&shard), Error::Corrupt { .. }));
    assert_eq!(shard.corrupt_files(), std::slice::from_ref(&file));
    send(&other, &shard, &file).unwrap();
    assert_eq!(read(&shard.view(), 1), written);
}

#[test]
fn scrub_detects_corruption_within_two_weeks() {
    let (shard, _, disk, file, _) = two_replicas_with_a_file();
    let hour = Duration::from_secs(3600);
    let mut scrub = Scrubber::default();
    assert_eq!(
        scrub.step(&shard, hour),
        file.bytes,
        "a small file is scrubbed in one step"
    );
    flip_bit_in(&disk, &file);
    let steps = (0..14 * 24).take_while(|_| {
        scrub.step(&shard, hour);
        shard.stats().corrupt_files == 0
    });
    assert!(steps.count() < 14 * 24);
    assert_eq!(shard.corrupt_files(), [file]);
    assert_eq!(
        scrub.step(&shard, hour),
        0,
        "a file already marked corrupt is skipped"
    );
}

#[test]
fn transient_corruption_is_cleared() {
    let (shard, _, disk, file, written) = two_replicas_with_a_file();
    flip_bit_in(&disk, &file);
    scan_error(&shard);
    flip_bit_in(&disk, &file);
    assert_eq!(
        (shard.corrupt_files(), shard.stats().corrupt_files),
        (Vec::new(), 0)
    );
    assert_eq!(read(&shard.view(), 1), written);
}

#[test]
fn compaction_skips_a_known_corrupt_file_and_only_a_full_compaction_fails() {
    let (shard, _, disk, file, _) = two_replicas_with_a_file();
    flip_bit_in(&disk, &file);
    let mut all = Rows::new();
    for i in 1..8 {
        let written = rows("d2", 0..12, i);
        let edit = write_and_flush(&[&shard], i as u64 * 3, &write(i as u64 + 1, 1, &written));
        apply(&shard, i as u64 * 3 + 2, &Entry::Manifest(edit));
        apply_writes(&mut all, &written);
    }
    let error = shard
        .compact(&catalog(), None, CompactionMode::Incremental)
        .unwrap_err();
    assert!(matches!(error, Error::Corrupt { .. }), "{error}");
    let edit = shard
        .compact(&catalog(), None, CompactionMode::Incremental)
        .unwrap()
        .expect("the other files are compacted");
    apply(&shard, 30, &Entry::Manifest(edit));
    assert!(
        shard.files().contains(&file) && shard.files().len() < 8,
        "{:?}",
        shard.files()
    );
    assert!(matches!(
        shard.compact(&catalog(), None, FULL),
        Err(Error::Corrupt { .. })
    ));
}
