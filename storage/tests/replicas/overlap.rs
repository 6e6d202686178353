//! The record of which files share rows with older ones, and scans of sources that share some.

use arrow::array::AsArray;
use arrow::datatypes::Int64Type;
use model::TableId;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use storage::fs::FaultInjectionFileSystem;
use storage::overlap::Overlap;
use storage::{Entry, ReadView, ScanColumn, ScanRequest, Shard, Statistic};

use crate::replicas::support::*;

/// Writes and flushes `rows` as the `step`th file, and returns its overlap.
fn flush(shard: &Shard, step: u64, rows: &Rows) -> Overlap {
    let edit = write_and_flush(&[shard], step * 3, &write(step + 1, 1, rows));
    let overlap = edit.files()[0].overlap;
    apply(shard, step * 3 + 2, &Entry::Manifest(edit));
    overlap
}

#[test]
fn only_overwrites_count_as_overlap_with_or_without_the_last_value_cache() {
    for restarts in [false, true] {
        let disk = FaultInjectionFileSystem::new(1);
        let mut shard = open_on(&disk, 1).unwrap();
        let mut all = rows("d1", 4..8, 1);
        assert_eq!(flush(&shard, 0, &all), Overlap::Disjoint);
        let steps = [
            (rows("d1", 8..10, 2), Overlap::Disjoint),
            (rows("d2", 4..10, 3), Overlap::Disjoint),
            // Late, but new.
            (rows("d1", 2..4, 4), Overlap::Disjoint),
            (
                rows("d1", 0..4, 5),
                Overlap::Within(START + 2 * HOUR, START + 3 * HOUR),
            ),
        ];
        for (step, (rows, expected)) in (1..).zip(steps) {
            if restarts {
                shard.checkpoint().unwrap();
                drop(shard);
                shard = open_on(&disk, 1).unwrap();
            }
            assert_eq!(flush(&shard, step, &rows), expected, "step {step}");
            apply_writes(&mut all, &rows);
            assert_eq!(read_unordered(&shard.view(), 1), all, "step {step}");
        }
    }
}

#[test]
fn rows_written_after_a_scan_are_examined_by_the_next() {
    let disk = FaultInjectionFileSystem::new(1);
    let shard = open_on(&disk, 1).unwrap();
    let mut all = rows("d1", 4..8, 1);
    flush(&shard, 0, &all);
    let mut views = Vec::new();
    // New rows, late rows, an overwrite in the memtable, and an overwrite of the file.
    for (index, hours) in (3u64..).zip([8..10, 2..4, 9..11, 5..6]) {
        let rows = rows("d1", hours, index as i64);
        apply(&shard, index, &write(index, 1, &rows));
        apply_writes(&mut all, &rows);
        views.push((shard.view(), all.clone()));
        for (view, expected) in &views {
            assert_eq!(read_unordered(view, 1), *expected, "index {index}");
        }
    }
}

/// Returns the number of rows of the first table, and of the parts from which it was added up.
fn count(view: &ReadView) -> (usize, usize) {
    let request = ScanRequest::full_table(catalog().table(TableId(1)).unwrap().1, 50);
    let statistics = [Statistic::Count(ScanColumn::Time)].into();
    let mut parts: Vec<i64> = Vec::new();
    for batch in view.summarize(&request, &statistics).unwrap() {
        parts.extend(
            batch
                .unwrap()
                .column(0)
                .as_primitive::<Int64Type>()
                .values(),
        );
    }
    (parts.iter().sum::<i64>() as usize, parts.len())
}

#[test]
fn scattered_late_and_repeated_rows_leave_every_source_unmerged() {
    const DEVICES: i64 = 2_500;
    let seed = 7;
    let mut rng = StdRng::seed_from_u64(seed);
    let disk = FaultInjectionFileSystem::new(1);
    let shard = open_on(&disk, 1).unwrap();
    let mut all = Rows::new();
    let mut views = Vec::new();
    let mut index = 0;

    // The sources have several chunks, and the last step repeats more devices than one pass takes.
    for step in 0..14_i64 {
        let mut rows = Rows::new();
        for device in 0..DEVICES {
            let mut minutes = vec![step];
            if step == 13 || rng.random_range(0..20) == 0 {
                minutes.push(rng.random_range(-3..=step));
            }
            for minute in minutes {
                let values = [
                    (Some(step), Some(-step)),
                    (Some(step), None),
                    (None, Some(step)),
                ];
                let key = (format!("d{device}"), START + minute * HOUR / 60);
                rows.insert(key, values[rng.random_range(0..3)]);
            }
        }
        apply_writes(&mut all, &rows);

        let entry = write(step as u64 + 1, 1, &rows);
        if step == 4 || step == 9 {
            let edit = write_and_flush(&[&shard], index, &entry);
            apply(&shard, index + 2, &Entry::Manifest(edit));
            index += 3;
        } else {
            apply(&shard, index, &entry);
            index += 1;
        }
        views.push((shard.view(), all.clone()));

        // An older view must not be affected by what a newer one has found.
        for (view, expected) in views.iter().rev().take(2) {
            let (rows, parts) = count(view);
            assert_eq!(rows, expected.len(), "seed {seed}, step {step}");
            assert!(parts <= 3, "{parts} parts in step {step}");
            assert!(
                read_unordered(view, 1) == *expected,
                "seed {seed}, step {step}"
            );
        }
    }
}
