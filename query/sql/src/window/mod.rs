//! Evaluation of all window functions over sorted rows, in batches.
//!
//! Rows are numbered consecutively across partitions, and a frame is a range of these positions.
//! Both ends of the frame only move forward, so a function keeps only the values that a later frame
//! can reach. The same code serves many small partitions in one batch, and one that spans thousands.
//!
//! | Module | Contents |
//! |---|---|
//! | `function` | One call: its arguments, frames and results |
//! | `plan` | The choice of a kernel and of the bounds for a call |
//! | `call` | The form of a call in a plan |
//! | `kernels` | The computations over frames |
//! | `bounds`, `range_keys` | The positions at which frames start and end |
//! | `selection` | The rows that `FILTER`, `DISTINCT` and the treatment of NULL leave |
//! | `changes` | The rows that differ from the row before them |
//! | `buffers` | Values that are addressed by position |

mod bounds;
mod buffers;
mod call;
mod changes;
mod function;
mod kernels;
mod plan;
mod range_keys;
mod selection;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::array::{RecordBatch, RecordBatchOptions};
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::common::Result;
use datafusion::execution::memory_pool::MemoryReservation;
use datafusion::physical_expr::window::WindowExpr;

use self::bounds::{Bounds, Partitions};
use self::function::Function;
use crate::arrays::row_size::retained_bytes;
use crate::runtime::cancel::check_current;

pub use self::call::{decode_call, encode_call, prepare_calls};

/// Number of waiting batches that are not reserved, like those that any operator has in progress.
const UNRESERVED_BATCHES: usize = 2;

/// Evaluates window functions that have the same partitions, over rows in their order.
pub struct WindowEvaluator {
    functions: Vec<Function>,
    bounds: Bounds,
    partitions: Partitions,
    /// The rows that have not been returned yet.
    waiting: VecDeque<WaitingRows>,
    waiting_bytes: usize,
    /// The positions of the first waiting rows, whose frames have been computed.
    block: Range<usize>,
    output: SchemaRef,
    batch_rows: usize,
}

struct WaitingRows {
    rows: RecordBatch,
    bytes: usize,
}

impl WindowEvaluator {
    /// Creates an evaluator for calls that [`prepare_calls`] has rewritten. `output` has the columns
    /// of `input`, and then one for each function.
    ///
    /// # Errors
    ///
    /// Fails if a function does not support its arguments or its frame.
    pub fn try_new(
        functions: &[Arc<dyn WindowExpr>],
        input: SchemaRef,
        output: SchemaRef,
        batch_rows: usize,
    ) -> Result<Self> {
        let mut bounds = Bounds::default();
        let functions = functions
            .iter()
            .map(|call| Function::try_new(plan::plan_call(call, &input)?, &mut bounds, &input))
            .collect::<Result<_>>()?;
        Ok(WindowEvaluator {
            functions,
            bounds,
            partitions: Partitions::default(),
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            block: 0..0,
            output,
            batch_rows: batch_rows.max(1),
        })
    }

    /// Adds rows that are sorted by partition and by `ORDER BY`.
    ///
    /// `partition_starts` has the ascending indexes of the rows that begin a partition. The first
    /// row of all, and the first after [`finish`](Self::finish), begin one even if it is not listed.
    pub fn push(&mut self, rows: RecordBatch, partition_starts: &[usize]) -> Result<()> {
        if rows.num_rows() == 0 {
            return Ok(());
        }
        let starts = self.partitions.push(rows.num_rows(), partition_starts);
        self.bounds.push(&rows, &starts)?;
        for function in &mut self.functions {
            function.push(&rows, &starts)?;
        }

        let bytes = if self.waiting.len() < UNRESERVED_BATCHES {
            0
        } else {
            retained_bytes(&rows)
        };
        self.waiting_bytes += bytes;
        self.waiting.push_back(WaitingRows { rows, bytes });
        Ok(())
    }

    /// Ends the last partition. Further partitions may follow.
    pub fn finish(&mut self) {
        self.partitions.finish();
    }

    /// Returns the next rows with their results, or `None` if it needs input or has returned all.
    /// Call it after each [`push`](Self::push) until it returns `None`.
    ///
    /// The rows are a slice of one pushed batch, which is only split if it exceeds `batch_rows` or
    /// its results are large or slow. `reservation` is resized to the memory that is held.
    pub fn next_batch(&mut self, reservation: &MemoryReservation) -> Result<Option<RecordBatch>> {
        check_current()?;
        reservation.try_resize(self.size())?;
        if self.block.is_empty() && !self.start_block() {
            return Ok(None);
        }

        let mut rows = self.block.len();
        for function in &mut self.functions {
            rows = rows.min(function.evaluate(self.block.start, &self.bounds, reservation)?);
        }
        self.block.start += rows;

        let mut columns = self.take_waiting(rows).columns().to_vec();
        for function in &mut self.functions {
            columns.push(function.take_results(rows));
        }
        let options = RecordBatchOptions::new().with_row_count(Some(rows));
        let batch = RecordBatch::try_new_with_options(self.output.clone(), columns, &options)?;
        Ok(Some(batch))
    }

    /// Computes the frames of the first waiting batch. Returns `false` if they depend on rows that
    /// have not arrived.
    fn start_block(&mut self) -> bool {
        let Some(waiting) = self.waiting.front() else {
            return false;
        };
        let first = self.block.end;
        let block = first..first + waiting.rows.num_rows().min(self.batch_rows);
        let is_ready = self.partitions.has_ended(block.end - 1)
            || (self.bounds.are_known(&block, &self.partitions)
                && self.functions.iter().all(|call| call.is_ready(&block)));
        if !is_ready {
            return false;
        }

        self.bounds.compute(&self.partitions.split(&block));
        for function in &mut self.functions {
            function.start_block(&block, &self.bounds);
        }
        self.block = block;
        true
    }

    fn take_waiting(&mut self, rows: usize) -> RecordBatch {
        let waiting = self.waiting.pop_front().expect("the block is waiting");
        let remaining = waiting.rows.num_rows() - rows;
        if remaining == 0 {
            self.waiting_bytes -= waiting.bytes;
            return waiting.rows;
        }
        self.waiting.push_front(WaitingRows {
            rows: waiting.rows.slice(rows, remaining),
            bytes: waiting.bytes,
        });
        waiting.rows.slice(0, rows)
    }

    fn size(&self) -> usize {
        let functions: usize = self.functions.iter().map(Function::size).sum();
        self.waiting_bytes + self.bounds.size() + functions
    }
}
