//! The record of which files share rows with older ones.

use storage::fs::FaultInjectionFileSystem;
use storage::overlap::Overlap;
use storage::{Entry, Shard};

use crate::support::*;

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
