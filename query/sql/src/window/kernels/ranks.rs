//! The functions that number or count rows.

use std::sync::Arc;

use arrow_util::sort_keys::canonical_floats;
use datafusion::arrow::array::{ArrayRef, AsArray, Float64Array, Int64Array};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, TimestampNanosecondType};
use datafusion::common::Result;

use super::{Budget, Frames, Kernel};
use crate::window::changes::ChangeDetector;

fn integers(values: impl Iterator<Item = usize>) -> ArrayRef {
    let values: Vec<i64> = values.map(|value| value as i64).collect();
    Arc::new(Int64Array::from(values))
}

fn floats(values: impl Iterator<Item = f64>) -> ArrayRef {
    Arc::new(Float64Array::from(values.collect::<Vec<f64>>()))
}

/// The number of values in the frame, as an integer of this type.
pub(in crate::window) struct Count(pub(in crate::window) DataType);

impl Kernel for Count {
    fn reads_frame_values(&self) -> bool {
        false
    }

    fn evaluate(&mut self, frames: Frames<'_>, _budget: &mut Budget<'_>) -> Result<ArrayRef> {
        let counts = integers(frames.iter().map(|(start, end)| end - start));
        Ok(cast(&counts, &self.0)?)
    }
}

/// A function of positions. Its frames start with the partition.
pub(in crate::window) enum Rank {
    /// The number of the row at the end of the frame.
    Position,
    /// `percent_rank`, from the whole partition and the start of the peers.
    Percent,
    /// `cume_dist`, from the whole partition and the end of the peers.
    Cumulative,
    /// `ntile` with this many tiles, from the whole partition.
    Tile(usize),
}

impl Kernel for Rank {
    fn reads_frame_values(&self) -> bool {
        false
    }

    fn evaluate(&mut self, frames: Frames<'_>, _budget: &mut Budget<'_>) -> Result<ArrayRef> {
        let with_peers = frames.iter().zip(frames.peers);
        let with_peers = with_peers.map(|((start, end), peer)| (peer - start, end - start));
        Ok(match *self {
            Rank::Position => integers(frames.iter().map(|(start, end)| end - start + 1)),
            Rank::Percent => {
                floats(with_peers.map(|(before, rows)| before as f64 / (rows - 1).max(1) as f64))
            }
            Rank::Cumulative => floats(with_peers.map(|(up_to, rows)| up_to as f64 / rows as f64)),
            Rank::Tile(tiles) => {
                let rows = frames.iter().zip(frames.first_row..);
                integers(rows.map(|((start, end), row)| tile(row - start, end - start, tiles)))
            }
        })
    }
}

/// Returns the tile of the row at `index`. The first tiles have one row more than the others.
fn tile(index: usize, rows: usize, tiles: usize) -> usize {
    let small_size = rows / tiles;
    let large_tiles = rows % tiles;
    if index < large_tiles * (small_size + 1) {
        index / (small_size + 1) + 1
    } else {
        (index - large_tiles) / small_size + 1
    }
}

/// Numbers the runs of equal arguments in each partition, for `dense_rank` and `state_number`.
#[derive(Default)]
pub(in crate::window) struct RunNumber {
    changes: ChangeDetector,
    number: usize,
}

impl Kernel for RunNumber {
    fn reads_frame_values(&self) -> bool {
        false
    }

    fn reads_current_row(&self) -> bool {
        true
    }

    fn evaluate(&mut self, frames: Frames<'_>, _budget: &mut Budget<'_>) -> Result<ArrayRef> {
        let values = Vec::from_iter(frames.arguments.iter().map(canonical_floats));
        let changes = self.changes.detect(&values, frames.len())?.finish();
        let mut number = self.number;
        let numbers = integers(frames.starts.iter().enumerate().map(|(index, start)| {
            number = if *start == frames.first_row + index {
                1
            } else {
                number + usize::from(changes.value(index))
            };
            number
        }));
        self.number = number;
        Ok(numbers)
    }
}

/// Numbers the runs of rows that are at most `gap` nanoseconds apart. A row without a time stays in
/// the current run.
pub(in crate::window) struct SessionNumber {
    gap: u64,
    number: usize,
    previous: Option<i64>,
}

impl SessionNumber {
    pub(in crate::window) fn new(gap: u64) -> SessionNumber {
        SessionNumber {
            gap,
            number: 1,
            previous: None,
        }
    }
}

impl Kernel for SessionNumber {
    fn reads_frame_values(&self) -> bool {
        false
    }

    fn reads_current_row(&self) -> bool {
        true
    }

    fn evaluate(&mut self, frames: Frames<'_>, _budget: &mut Budget<'_>) -> Result<ArrayRef> {
        let times = frames.arguments[0].as_primitive::<TimestampNanosecondType>();
        let mut number = self.number;
        let mut previous = self.previous;
        let mut numbers = Vec::with_capacity(frames.len());
        for ((time, start), row) in times.iter().zip(frames.starts).zip(frames.first_row..) {
            if *start == row {
                number = 1;
            } else if let (Some(time), Some(previous)) = (time, previous) {
                number += usize::from(time.abs_diff(previous) > self.gap);
            }
            previous = time.or(previous.filter(|_| *start != row));
            numbers.push(number as i64);
        }
        self.number = number;
        self.previous = previous;
        Ok(Arc::new(Int64Array::from(numbers)))
    }
}
