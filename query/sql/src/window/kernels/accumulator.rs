//! Any aggregate over frames, through its accumulator.
//!
//! It is evaluated once for each distinct frame. Values that leave the frame are retracted. If the
//! accumulator cannot do that, each frame is computed from all its values.

use std::ops::Range;
use std::time::{Duration, Instant};

use datafusion::arrow::array::{ArrayRef, UInt32Array};
use datafusion::arrow::compute::take;
use datafusion::common::{DataFusionError, Result, ScalarValue};
use datafusion::logical_expr::Accumulator;
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;

use super::{Budget, CHECK_INTERVAL_VALUES, Frames, Kernel, MAX_RESULT_BYTES};
use crate::arrays::row_size::{CopySize, is_copied_type};
use crate::window::buffers::Chunks;

/// Time after which an evaluation returns the results that it has, so that the operator can yield.
const TIME_SLICE: Duration = Duration::from_millis(2);

/// The kernel of an aggregate that has no other.
pub(in crate::window) struct AccumulatorKernel {
    aggregate: AggregateFunctionExpr,
    can_retract: bool,
    /// Whether rows with the same result each get a copy of a large value.
    copies_results: bool,
    values: Chunks,
    accumulator: Box<dyn Accumulator>,
    /// The size of `accumulator` after the last evaluation. It may be slow to compute.
    accumulator_bytes: usize,
    /// The values that are in `accumulator`, and their result.
    frame: Range<usize>,
    result: Option<ScalarValue>,
}

impl AccumulatorKernel {
    /// Fails if the aggregate refuses a sliding frame, or would compute the rest of the partition
    /// again for each row.
    pub(in crate::window) fn try_new(
        aggregate: AggregateFunctionExpr,
        is_growing: bool,
        ends_with_partition: bool,
    ) -> Result<AccumulatorKernel> {
        let sliding = match (!is_growing).then(|| aggregate.create_sliding_accumulator()) {
            Some(Err(DataFusionError::NotImplemented(_))) if !ends_with_partition => None,
            sliding => sliding.transpose()?,
        };
        Ok(AccumulatorKernel {
            can_retract: sliding.is_some(),
            copies_results: is_copied_type(aggregate.field().data_type()),
            values: Chunks::default(),
            accumulator: sliding.map_or_else(|| aggregate.create_accumulator(), Ok)?,
            accumulator_bytes: 0,
            frame: 0..0,
            result: None,
            aggregate,
        })
    }

    fn move_to(&mut self, frame: Range<usize>, budget: &mut Budget<'_>) -> Result<()> {
        let has_left = frame.start > self.frame.start;
        if has_left && (frame.start >= self.frame.end || !self.can_retract) {
            self.accumulator = if self.can_retract {
                self.aggregate.create_sliding_accumulator()?
            } else {
                self.aggregate.create_accumulator()?
            };
            self.frame = frame.start..frame.start;
        }

        let entering = self.frame.end..frame.end;
        let is_large = entering.len() > CHECK_INTERVAL_VALUES;
        let mut bytes = 0;
        for values in self.values.slices(entering) {
            if is_large {
                // The accumulator may keep a copy.
                bytes += CopySize::of_columns(values.iter()).total;
                budget.require(bytes)?;
            }
            self.accumulator.update_batch(&values)?;
        }
        for values in self.values.slices(self.frame.start..frame.start) {
            self.accumulator.retract_batch(&values)?;
        }
        self.frame = frame;
        Ok(())
    }
}

impl Kernel for AccumulatorKernel {
    fn push(&mut self, values: Vec<ArrayRef>) -> Result<()> {
        self.values.push(values);
        Ok(())
    }

    fn evaluate(&mut self, frames: Frames<'_>, budget: &mut Budget<'_>) -> Result<ArrayRef> {
        let started = Instant::now();
        let mut results: Vec<ScalarValue> = Vec::new();
        let mut indices: Vec<u32> = Vec::with_capacity(frames.len());
        let mut copy_bytes = 0;
        let mut bytes = 0;
        for (start, end) in frames.iter() {
            if self.frame != (start..end) || results.is_empty() {
                if !results.is_empty() && started.elapsed() > TIME_SLICE {
                    break;
                }
                let result = match self.result.take() {
                    Some(result) if self.frame == (start..end) => result,
                    _ => {
                        self.move_to(start..end, budget)?;
                        self.accumulator.evaluate()?
                    }
                };
                bytes += result.size();
                copy_bytes = if self.copies_results {
                    result.size()
                } else {
                    0
                };
                results.push(result);
            } else {
                bytes += copy_bytes;
            }
            indices.push(results.len() as u32 - 1);
            if bytes > MAX_RESULT_BYTES {
                break;
            }
        }

        self.result = results.last().cloned();
        self.accumulator_bytes = self.accumulator.size();
        self.values
            .discard_before(frames.needed_after(indices.len()), None);

        // The results exist as scalars and as an array.
        budget.require(2 * bytes)?;
        let results = ScalarValue::iter_to_array(results)?;
        if results.len() == indices.len() {
            return Ok(results);
        }
        Ok(take(&results, &UInt32Array::from(indices), None)?)
    }

    fn size(&self) -> usize {
        let result_bytes = self.result.as_ref().map_or(0, ScalarValue::size);
        self.values.size() + self.accumulator_bytes + result_bytes
    }
}
