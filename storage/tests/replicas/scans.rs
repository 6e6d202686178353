//! The order in which a read view returns rows, and which sources it merges to do so.

use std::path::Path;

use model::TableId;
use storage::fs::{FaultInjectionFileSystem, FileSystem};
use storage::scan::BatchIter as Batches;
use storage::{Entry, ScanRequest, Shard, TagFilter};

use crate::replicas::support::*;

#[test]
fn time_ordered_scan_does_not_merge_a_single_file_day_with_others() {
    let shard = open_on(&FaultInjectionFileSystem::new(1), 1).unwrap();
    // Half a day and three full days.
    let edit = write_and_flush(&[&shard], 0, &write(1, 1, &rows("d1", 0..84, 1)));
    apply(&shard, 2, &Entry::Manifest(edit));
    let mut index = 3;
    while let Some(edit) = shard.compact(&catalog(), None, FULL).unwrap() {
        apply(&shard, index, &Entry::Manifest(edit));
        index += 1;
    }
    // Other devices: one file for the last day and one `late/` file for all other days.
    let mut others = rows("d0", 0..84, 2);
    others.extend(rows("d2", 0..84, 2));
    let edit = write_and_flush(&[&shard], index, &write(2, 1, &others));
    apply(&shard, index + 2, &Entry::Manifest(edit));
    assert!(shard.files().iter().any(|file| file.day.is_none()));

    let catalog = catalog();
    let unfiltered = ScanRequest::full_table(catalog.table(TableId(1)).unwrap().1, 24);
    let device = TagFilter {
        column: unfiltered.table.tags()[0].id,
        values: vec![Some("d1".to_owned())],
    };
    let request = ScanRequest {
        tags: vec![device],
        ..unfiltered
    };
    let sizes = |batches: Batches| {
        batches
            .map(|batch| batch.unwrap().num_rows())
            .collect::<Vec<_>>()
    };
    assert_eq!(
        sizes(shard.view().scan_by_time(&request).unwrap()),
        [12, 24, 24, 24]
    );
    assert_eq!(
        sizes(shard.view().scan(&request).unwrap()),
        [24, 24, 24, 12]
    );
}

/// Returns a shard with one file for each of 100 days, plus rows from 1970 and around every
/// midnight that are both in a `late/` file and in the memtable.
fn shard_with_scattered_timestamps(disk: &FaultInjectionFileSystem) -> (Shard, Rows) {
    let shard = open_on(disk, 1).unwrap();
    let mut all = Rows::new();
    let midnight = |day: i64| 12 + 24 * day;
    let scattered = |value| -> Rows {
        let times = (0..100)
            .flat_map(|day| [-1, 0].map(|ns| START + midnight(day) * HOUR + ns))
            .chain([5]);
        times.map(|time| (("d1".to_owned(), time), value)).collect()
    };
    let days = (0..100).map(|day| rows("d1", midnight(day)..midnight(day + 1), day));
    for (i, rows) in (0..).zip(days.chain([scattered((Some(-1), None))])) {
        let edit = write_and_flush(&[&shard], i * 3, &write(i + 1, 1, &rows));
        apply(&shard, i * 3 + 2, &Entry::Manifest(edit));
        apply_writes(&mut all, &rows);
    }
    apply(&shard, 303, &write(999, 1, &scattered((None, Some(-2)))));
    apply_writes(&mut all, &scattered((None, Some(-2))));
    (shard, all)
}

fn full_scan() -> ScanRequest {
    ScanRequest::full_table(catalog().table(TableId(1)).unwrap().1, 24)
}

#[test]
fn rows_scattered_over_all_days_are_merged_with_each_day() {
    let (shard, all) = shard_with_scattered_timestamps(&FaultInjectionFileSystem::new(1));
    assert_eq!(
        rows_in(shard.view().scan_by_time(&full_scan()).unwrap()),
        all
    );
}

#[test]
fn scattered_timestamps_do_not_make_a_scan_open_all_days_at_once() {
    let disk = FaultInjectionFileSystem::new(1);
    let (shard, _) = shard_with_scattered_timestamps(&disk);
    // The last flush opened every file to look for overlapping rows. A restart closes them.
    shard.checkpoint().unwrap();
    drop(shard);
    let shard = open_on(&disk, 1).unwrap();

    let halfway = shard
        .files()
        .into_iter()
        .find(|file| file.day == Some(19_750))
        .unwrap();
    disk.remove(&Path::new(DIR).join(halfway.path)).unwrap();
    let mut rows = shard.view().scan_by_time(&full_scan()).unwrap();
    assert!(
        rows.next().unwrap().is_ok(),
        "the missing file is not opened yet"
    );
    assert!(rows.last().unwrap().is_err());
}

#[test]
fn late_file_is_not_read_for_days_that_it_does_not_contain() {
    let (shard, _) = shard_with_scattered_timestamps(&FaultInjectionFileSystem::new(1));
    assert_eq!(
        shard.view().max_decoders(&ScanRequest {
            times: 24 * HOUR..=START - 24 * HOUR,
            ..full_scan()
        }),
        0
    );
}
