//! The functions that return the value of another row. Rows share the data of string views.

use datafusion::arrow::array::{Array, ArrayRef};
use datafusion::arrow::compute::{cast, interleave};
use datafusion::common::Result;

use super::{Budget, Frames, Kernel, MAX_RESULT_BYTES};
use crate::arrays::row_size::{CopySize, is_copied_type};
use crate::window::buffers::Chunks;

/// The value at a fixed distance from the start or the end of the frame.
pub(in crate::window) struct NthValue {
    /// The number of the value, from 1.
    n: usize,
    is_from_end: bool,
    /// The one result for frames that are too short.
    default: ArrayRef,
    default_bytes: usize,
    values: Chunks,
}

impl NthValue {
    /// A negative `n` counts from the end, and 0 matches no value.
    pub(in crate::window) fn new(n: i64, default: ArrayRef) -> NthValue {
        let default_bytes = if is_copied_type(default.data_type()) {
            CopySize::of_array(&default).max_row
        } else {
            0
        };
        NthValue {
            n: match n {
                0 => usize::MAX,
                _ => n.unsigned_abs() as usize,
            },
            is_from_end: n < 0,
            default,
            default_bytes,
            values: Chunks::default(),
        }
    }

    /// Drops the values that no frame after `start..end` returns.
    fn discard(&mut self, start: usize, end: usize, is_growing: bool) {
        if self.is_from_end {
            let first = start.max(end.saturating_sub(self.n));
            self.values.discard_before(first, None);
        } else if is_growing {
            let result = start.saturating_add(self.n - 1);
            self.values.discard_before(end, Some(result));
        } else {
            self.values.discard_before(start, None);
        }
    }
}

impl Kernel for NthValue {
    fn push(&mut self, values: Vec<ArrayRef>) -> Result<()> {
        // `lag(NULL, 1, 0)` has the type of its default.
        let values = if values[0].data_type() == self.default.data_type() {
            values
        } else {
            vec![cast(&values[0], self.default.data_type())?]
        };
        self.values.push(values);
        Ok(())
    }

    fn evaluate(&mut self, frames: Frames<'_>, budget: &mut Budget<'_>) -> Result<ArrayRef> {
        let mut sources: Vec<&dyn Array> = vec![self.default.as_ref()];
        let mut indices = Vec::with_capacity(frames.len());
        let mut source_positions = 0..0;
        let mut value_bytes = 0;
        let mut bytes = 0;
        for (start, end) in frames.iter() {
            if end - start < self.n {
                indices.push((0, 0));
                bytes += self.default_bytes;
            } else {
                let position = if self.is_from_end {
                    end - self.n
                } else {
                    start + self.n - 1
                };
                if position >= source_positions.end {
                    let chunk = self.values.find(position);
                    sources.push(chunk.columns[0].as_ref());
                    source_positions = chunk.positions.clone();
                    value_bytes = chunk.max_copy_bytes;
                }
                indices.push((sources.len() - 1, position - source_positions.start));
                bytes += value_bytes;
            }
            if bytes > MAX_RESULT_BYTES {
                break;
            }
        }

        budget.require(bytes)?;
        let results = interleave(&sources, &indices)?;
        let last = results.len() - 1;
        self.discard(frames.starts[last], frames.ends[last], frames.is_growing);
        Ok(results)
    }

    fn size(&self) -> usize {
        self.values.size()
    }
}
