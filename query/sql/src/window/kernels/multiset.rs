//! Aggregates over any frames, from a collection that values enter and leave.

use std::ops::Range;

use datafusion::arrow::array::ArrayRef;
use datafusion::common::Result;

use super::{Budget, CHECK_INTERVAL_VALUES, Frames, Kernel, MAX_RESULT_BYTES};
use crate::arrays::row_format::EncodedRow;
use crate::window::buffers::ValueBuffer;

/// A value or a result that may own memory.
pub(super) trait HeapSize: Clone + Send + 'static {
    fn heap_bytes(&self) -> usize {
        0
    }
}

impl HeapSize for i32 {}

impl HeapSize for i64 {}

impl HeapSize for i128 {}

impl HeapSize for u64 {}

impl HeapSize for f64 {}

impl HeapSize for EncodedRow {
    fn heap_bytes(&self) -> usize {
        // The capacity of a clone may differ, and the two must count alike.
        if self.spilled() { self.len() } else { 0 }
    }
}

impl<T: HeapSize> HeapSize for Option<T> {
    fn heap_bytes(&self) -> usize {
        self.as_ref().map_or(0, T::heap_bytes)
    }
}

/// The values of one frame.
pub(super) trait Multiset: Send + 'static {
    type Value: HeapSize;

    fn clear(&mut self);

    fn insert(&mut self, value: &Self::Value);

    /// Removes the oldest value, which is `value`.
    fn remove(&mut self, value: &Self::Value);

    /// Returns the allocated bytes.
    fn size(&self) -> usize;
}

/// An aggregate that is computed from a [`Multiset`].
pub(super) trait Statistic: Send + 'static {
    type Set: Multiset + Default;
    type Summary: HeapSize;

    /// Whether [`finish`](Self::finish) reads [`Frames::arguments`].
    const READS_CURRENT_ROW: bool = false;

    fn decode(&self, values: &[ArrayRef]) -> Result<Vec<<Self::Set as Multiset>::Value>>;

    fn summarize(&self, set: &mut Self::Set) -> Self::Summary;

    /// Returns the results for the summaries of the first of `frames`.
    fn finish(&self, summaries: Vec<Self::Summary>, frames: Frames<'_>) -> Result<ArrayRef>;
}

/// The kernel of a [`Statistic`].
pub(super) struct MultisetKernel<S: Statistic> {
    statistic: S,
    values: ValueBuffer<<S::Set as Multiset>::Value>,
    /// The memory that the values from `needed_from` on own.
    heap_bytes: usize,
    needed_from: usize,
    set: S::Set,
    /// The values that are in `set`, and their summary.
    frame: Range<usize>,
    summary: S::Summary,
}

impl<S: Statistic> MultisetKernel<S> {
    pub(super) fn boxed(statistic: S) -> Box<dyn Kernel> {
        let mut set = S::Set::default();
        Box::new(MultisetKernel {
            summary: statistic.summarize(&mut set),
            statistic,
            values: ValueBuffer::default(),
            heap_bytes: 0,
            needed_from: 0,
            set,
            frame: 0..0,
        })
    }

    fn move_to(&mut self, frame: Range<usize>, budget: &mut Budget<'_>) -> Result<()> {
        if frame.start >= self.frame.end {
            self.set.clear();
            self.frame = frame.start..frame.start;
        }

        let leaving = self.frame.start..frame.start;
        for (value, position) in self.values.slice(leaving.clone()).iter().zip(leaving) {
            self.set.remove(value);
            if position.is_multiple_of(CHECK_INTERVAL_VALUES) {
                budget.require(0)?;
            }
        }
        let entering = self.frame.end..frame.end;
        for (value, position) in self.values.slice(entering.clone()).iter().zip(entering) {
            self.set.insert(value);
            if position.is_multiple_of(CHECK_INTERVAL_VALUES) {
                // The set may double before the next check.
                budget.require(2 * self.set.size())?;
            }
        }

        self.frame = frame;
        self.summary = self.statistic.summarize(&mut self.set);
        Ok(())
    }
}

impl<S: Statistic> Kernel for MultisetKernel<S> {
    fn reads_current_row(&self) -> bool {
        S::READS_CURRENT_ROW
    }

    fn push(&mut self, values: Vec<ArrayRef>) -> Result<()> {
        let values = self.statistic.decode(&values)?;
        self.heap_bytes += values.iter().map(HeapSize::heap_bytes).sum::<usize>();
        self.values.extend(values);
        Ok(())
    }

    fn evaluate(&mut self, frames: Frames<'_>, budget: &mut Budget<'_>) -> Result<ArrayRef> {
        let mut summaries = Vec::with_capacity(frames.len());
        let mut bytes = 0;
        for (start, end) in frames.iter() {
            if self.frame != (start..end) {
                self.move_to(start..end, budget)?;
            }
            summaries.push(self.summary.clone());
            bytes += self.summary.heap_bytes();
            if bytes > MAX_RESULT_BYTES {
                break;
            }
        }

        let needed_from = frames.needed_after(summaries.len());
        let unneeded = self.values.slice(self.needed_from..needed_from);
        self.heap_bytes -= unneeded.iter().map(HeapSize::heap_bytes).sum::<usize>();
        self.needed_from = needed_from;
        self.values.discard_before(needed_from);
        self.statistic.finish(summaries, frames)
    }

    fn size(&self) -> usize {
        self.values.size() + self.heap_bytes + self.set.size()
    }
}
