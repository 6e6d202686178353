//! A write that is too large for one log entry is split into chunks and applied atomically.

use model::{Epoch, ShardId, TableId};
use storage::fs::FaultInjectionFileSystem;
use storage::{ApplyOutcome, Entry, HashRange, Shard, Split};

use crate::replicas::support::*;

/// Returns the rows of two tables as three chunks, and the combined result.
fn chunk_rows() -> (Vec<(u32, Rows)>, Tables) {
    let points = vec![
        (1, rows("d1", 0..5, 1)),
        (2, rows("d2", 0..3, 2)),
        (1, rows("d1", 4..9, 3)),
    ];
    let mut tables = Tables::new();
    points
        .iter()
        .for_each(|(table, rows)| apply_writes(tables.entry(*table).or_default(), rows));
    (points, tables)
}

fn visible_rows(shard: &Shard) -> Tables {
    let view = shard.view();
    TABLES
        .map(|table| (table, read(&view, table)))
        .filter(|(_, rows)| !rows.is_empty())
        .collect()
}

const STORED: ApplyOutcome = ApplyOutcome::Stored { rows: 13 };

#[test]
fn write_is_invisible_until_its_last_chunk() {
    let (points, all) = chunk_rows();
    let chunks = chunked_write(1, &points);
    for end in 0..chunks.len() {
        let disk = FaultInjectionFileSystem::new(1);
        let shard = open_on(&disk, 1).unwrap();
        // Simulate a kill at this point, followed by replay of the log up to it.
        for shard in [shard, open_on(&disk.kill(), 1).unwrap()] {
            for (index, chunk) in (0..).zip(&chunks[..end]) {
                assert_eq!(apply(&shard, index, chunk), [ApplyOutcome::Applied]);
                assert_eq!(
                    visible_rows(&shard),
                    Tables::new(),
                    "after {index} of {end}"
                );
            }
            let outcomes: Vec<ApplyOutcome> = (end as u64..)
                .zip(&chunks[end..])
                .flat_map(|(index, chunk)| apply(&shard, index, chunk))
                .collect();
            assert_eq!(outcomes.last(), Some(&STORED));
            assert_eq!(visible_rows(&shard), all);
        }
    }
}

#[test]
fn conflicting_entry_aborts_a_chunked_write_which_can_be_retried() {
    let (points, all) = chunk_rows();
    let chunks = chunked_write(1, &points);
    let range = HashRange {
        start: 0,
        last: u64::MAX,
        version: Epoch(2),
    };
    let split = Split {
        child: ShardId(9),
        start: 0,
        at: 1 << 63,
        last: u64::MAX,
        version: Epoch(1),
    };

    for (between, is_rerouted) in [
        (Entry::Seal, false),
        (Entry::DropTables(vec![TableId(7)]), false),
        (Entry::Range(range), true),
        (Entry::Split(split), true),
    ] {
        for position in 1..chunks.len() {
            let shard = open_on(&FaultInjectionFileSystem::new(1), 1).unwrap();
            let mut log = chunks.clone();
            log.insert(position, between.clone());
            let outcomes: Vec<ApplyOutcome> = (0..)
                .zip(&log)
                .flat_map(|(index, entry)| apply(&shard, index, entry))
                .collect();

            let rejected = if is_rerouted {
                ApplyOutcome::WrongRange { current: Epoch(2) }
            } else {
                ApplyOutcome::Ignored
            };
            assert!(
                outcomes[..=position]
                    .iter()
                    .all(|outcome| *outcome == ApplyOutcome::Applied),
                "{outcomes:?}"
            );
            assert!(
                outcomes[position + 1..]
                    .iter()
                    .all(|outcome| *outcome == rejected),
                "{outcomes:?}"
            );
            assert_eq!(visible_rows(&shard), Tables::new());

            if !is_rerouted {
                let outcomes: Vec<ApplyOutcome> = (4..)
                    .zip(&chunks)
                    .flat_map(|(index, chunk)| apply(&shard, index, chunk))
                    .collect();
                assert_eq!(
                    outcomes,
                    [ApplyOutcome::Applied, ApplyOutcome::Applied, STORED]
                );
                assert_eq!(visible_rows(&shard), all);
            }
        }
    }
}

#[test]
fn chunked_write_is_ordered_by_its_last_chunk() {
    let (points, all) = chunk_rows();
    let chunks = chunked_write(1, &points);
    let shard = open_on(&FaultInjectionFileSystem::new(1), 1).unwrap();
    apply(&shard, 0, &chunks[0]);
    apply(&shard, 1, &write(2, 1, &rows("d1", 0..5, 9)));
    apply(&shard, 2, &chunks[1]);
    assert_eq!(apply(&shard, 3, &chunks[2]), [STORED]);
    assert_eq!(visible_rows(&shard), all);
}

#[test]
fn retried_chunked_write_is_deduplicated_from_its_first_chunk() {
    let (points, mut all) = chunk_rows();
    let chunks = chunked_write(1, &points);
    let shard = open_on(&FaultInjectionFileSystem::new(1), 1).unwrap();
    (0..)
        .zip(&chunks)
        .for_each(|(index, chunk)| drop(apply(&shard, index, chunk)));
    let newer = rows("d1", 0..5, 9);
    apply(&shard, 3, &write(2, 1, &newer));
    apply_writes(all.get_mut(&1).unwrap(), &newer);
    for (index, chunk) in (4..).zip(&chunks) {
        assert_eq!(apply(&shard, index, chunk), [STORED]);
    }
    assert_eq!(visible_rows(&shard), all);
}
