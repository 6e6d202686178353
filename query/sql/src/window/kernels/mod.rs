//! The computations of window functions over arrays of frames.
//!
//! | Module | Functions |
//! |---|---|
//! | `ranks` | Ranks, `count`, `session_number` and `state_number` |
//! | `values` | `lag`, `lead`, `first_value`, `last_value` and `nth_value` |
//! | `aggregates`, `two_stacks` | Aggregates with a small state that can be merged |
//! | `statistics`, `multiset`, `sorted_values` | Aggregates that need all values of the frame |
//! | `selectors` | `first`, `last`, `arg_min` and `arg_max` over growing frames |
//! | `sketches` | `approx_percentile` and `approx_distinct` over growing frames |
//! | `partition_groups`, `accumulator` | All other aggregates |

pub(super) mod accumulator;
pub(super) mod aggregates;
mod multiset;
pub(super) mod partition_groups;
pub(super) mod ranks;
pub(super) mod selectors;
pub(super) mod sketches;
mod sorted_values;
pub(super) mod statistics;
mod two_stacks;
pub(super) mod values;

use datafusion::arrow::array::ArrayRef;
use datafusion::common::Result;
use datafusion::execution::memory_pool::MemoryReservation;

use crate::runtime::cancel::check_current;

/// Size of the results at which a kernel stops, unless it has none.
const MAX_RESULT_BYTES: usize = 8 << 20;
/// Number of values that a kernel processes between two checks for cancellation.
const CHECK_INTERVAL_VALUES: usize = 32 << 10;

/// The computation of one call.
pub(super) trait Kernel: Send {
    /// Returns whether the kernel needs [`push`](Self::push).
    fn reads_frame_values(&self) -> bool {
        true
    }

    /// Returns whether the kernel needs [`Frames::arguments`].
    fn reads_current_row(&self) -> bool {
        false
    }

    /// Adds the arguments of the next selected rows.
    fn push(&mut self, _values: Vec<ArrayRef>) -> Result<()> {
        Ok(())
    }

    /// Returns the results for the first of `frames`: for all, unless they are large or slow, and at
    /// least for one. The next call continues with the frame after these.
    fn evaluate(&mut self, frames: Frames<'_>, budget: &mut Budget<'_>) -> Result<ArrayRef>;

    /// Returns the bytes that the kernel holds.
    fn size(&self) -> usize {
        0
    }
}

/// The frames of one or more consecutive rows, as positions among the selected values.
///
/// Starts and ends never decrease, also from one call to the next. A frame shares no value with
/// those of another partition, so that most kernels need not know the partitions.
#[derive(Clone, Copy, Debug)]
pub(super) struct Frames<'a> {
    /// The position of the first row among all rows.
    pub(super) first_row: usize,
    pub(super) starts: &'a [usize],
    pub(super) ends: &'a [usize],
    /// Whether every frame starts with its partition.
    pub(super) is_growing: bool,
    /// The third bound of each row, if the call has one.
    pub(super) peers: &'a [usize],
    /// The arguments of the rows themselves.
    pub(super) arguments: &'a [ArrayRef],
}

impl Frames<'_> {
    fn len(&self) -> usize {
        self.starts.len()
    }

    /// Returns the start and the end of each frame.
    fn iter(&self) -> impl ExactSizeIterator<Item = (usize, usize)> {
        self.starts.iter().copied().zip(self.ends.iter().copied())
    }

    /// Returns the first value that can enter or leave a frame after the first `evaluated` ones.
    fn needed_after(&self, evaluated: usize) -> usize {
        if self.is_growing {
            self.ends[evaluated - 1]
        } else {
            self.starts[evaluated - 1]
        }
    }
}

/// The memory that one evaluation allocates in addition to the size of its kernel.
pub(super) struct Budget<'a> {
    reservation: &'a MemoryReservation,
    granted: usize,
}

impl<'a> Budget<'a> {
    pub(super) fn new(reservation: &'a MemoryReservation) -> Budget<'a> {
        Budget {
            reservation,
            granted: 0,
        }
    }

    /// Reserves `bytes` in total. Fails if they are not available, or if the query is cancelled.
    fn require(&mut self, bytes: usize) -> Result<()> {
        check_current()?;
        if bytes > self.granted {
            self.reservation.try_grow(bytes - self.granted)?;
            self.granted = bytes;
        }
        Ok(())
    }
}
