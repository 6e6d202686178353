//! In which order a view gives its rows, and what it merges for that.

use std::path::Path;

use model::TableId;
use storage::disk::{Disk, FaultyDisk};
use storage::scan::Rows as Batches;
use storage::{Entry, ScanRequest, Shard, TagFilter};

use crate::support::*;

#[test]
fn a_day_in_one_file_is_not_merged_with_others_when_read_by_time() {
    let shard = open_on(&FaultyDisk::new(1), 1).unwrap();
    // Half a day and three whole ones.
    let edit = flushed(&[&shard], 0, &write(1, 1, &rows("d1", 0..84, 1)));
    apply(&shard, 2, &Entry::Manifest(edit));
    let mut at = 3;
    while let Some(edit) = shard.compact(&catalog(), None, EAGER).unwrap() {
        apply(&shard, at, &Entry::Manifest(edit));
        at += 1;
    }
    // Other devices, in one file for the last day and a `late/` one for all others.
    let mut others = rows("d0", 0..84, 2);
    others.extend(rows("d2", 0..84, 2));
    let edit = flushed(&[&shard], at, &write(2, 1, &others));
    apply(&shard, at + 2, &Entry::Manifest(edit));
    assert!(shard.files().iter().any(|file| file.day.is_none()));

    let catalog = catalog();
    let whole = ScanRequest::whole(catalog.table(TableId(1)).unwrap().1, 24);
    let device = TagFilter { column: whole.table.tags()[0].id, values: vec![Some("d1".to_owned())] };
    let request = ScanRequest { tags: vec![device], ..whole };
    let sizes = |batches: Batches| batches.map(|batch| batch.unwrap().num_rows()).collect::<Vec<_>>();
    assert_eq!(sizes(shard.view().scan_by_time(&request).unwrap()), [12, 24, 24, 24]);
    assert_eq!(sizes(shard.view().scan(&request).unwrap()), [24, 24, 24, 12]);
}

/// A file for each of 100 days; then rows of 1970 and of every midnight, in a `late/` file and once more in memory.
fn after_wrong_clocks(disk: &FaultyDisk) -> (Shard, Rows) {
    let (shard, mut all) = (open_on(disk, 1).unwrap(), Rows::new());
    let midnight = |day: i64| 12 + 24 * day;
    let scattered = |value| -> Rows {
        let times = (0..100).flat_map(|day| [-1, 0].map(|ns| START + midnight(day) * HOUR + ns)).chain([5]);
        times.map(|time| (("d1".to_owned(), time), value)).collect()
    };
    let days = (0..100).map(|day| rows("d1", midnight(day)..midnight(day + 1), day));
    for (i, rows) in (0..).zip(days.chain([scattered((Some(-1), None))])) {
        let edit = flushed(&[&shard], i * 3, &write(i + 1, 1, &rows));
        apply(&shard, i * 3 + 2, &Entry::Manifest(edit));
        write_over(&mut all, &rows);
    }
    apply(&shard, 303, &write(999, 1, &scattered((None, Some(-2)))));
    write_over(&mut all, &scattered((None, Some(-2))));
    (shard, all)
}

fn everything() -> ScanRequest {
    ScanRequest::whole(catalog().table(TableId(1)).unwrap().1, 24)
}

#[test]
fn rows_that_are_scattered_over_all_days_are_merged_with_each() {
    let (shard, all) = after_wrong_clocks(&FaultyDisk::new(1));
    assert_eq!(rows_in(shard.view().scan_by_time(&everything()).unwrap()), all);
}

#[test]
fn a_wrong_clock_does_not_make_a_scan_open_all_days_at_once() {
    let disk = FaultyDisk::new(1);
    let (shard, _) = after_wrong_clocks(&disk);
    let halfway = shard.files().into_iter().find(|file| file.day == Some(19_750)).unwrap();
    disk.remove(&Path::new(DIR).join(halfway.path)).unwrap();
    let mut rows = shard.view().scan_by_time(&everything()).unwrap();
    assert!(rows.next().unwrap().is_ok(), "that file is not needed yet");
    assert!(rows.last().unwrap().is_err());
}

#[test]
fn a_late_file_is_not_asked_for_days_that_it_lacks() {
    let (shard, _) = after_wrong_clocks(&FaultyDisk::new(1));
    assert_eq!(shard.view().decoders(&ScanRequest { times: 24 * HOUR..=START - 24 * HOUR, ..everything() }), 0);
}
