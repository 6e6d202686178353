//! Window functions that give a value of their partition to row after row.
//!
//! Each row gets a copy of its own, also of a text that rows could share, and all rows of a partition may be answered in one go.

use std::ops::Range;

use datafusion::arrow::array::ArrayRef;
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::PartitionEvaluator;
use datafusion::logical_expr::window_state::WindowAggState;

use super::check_current;

/// Bytes that are given between two questions.
const UNASKED_BYTES: usize = 1 << 20;

/// The same values; now and then it asks whether the query may go on.
pub(crate) fn stoppable_values(inner: Box<dyn PartitionEvaluator>) -> Box<dyn PartitionEvaluator> {
    // Many small partitions add up too: each asks at first.
    Box::new(Asking { inner, unasked: UNASKED_BYTES })
}

#[derive(Debug)]
struct Asking {
    inner: Box<dyn PartitionEvaluator>,
    unasked: usize,
}

impl PartitionEvaluator for Asking {
    fn evaluate(&mut self, values: &[ArrayRef], frame: &Range<usize>) -> Result<ScalarValue> {
        if self.unasked >= UNASKED_BYTES {
            check_current()?;
            self.unasked = 0;
        }
        self.inner.evaluate(values, frame).inspect(|value| self.unasked += value.size())
    }

    fn evaluate_all(&mut self, values: &[ArrayRef], rows: usize) -> Result<ArrayRef> {
        self.inner.evaluate_all(values, rows)
    }

    fn memoize(&mut self, state: &mut WindowAggState) -> Result<()> {
        self.inner.memoize(state)
    }

    fn get_range(&self, row: usize, rows: usize) -> Result<Range<usize>> {
        self.inner.get_range(row, rows)
    }

    fn is_causal(&self) -> bool {
        self.inner.is_causal()
    }

    fn supports_bounded_execution(&self) -> bool {
        self.inner.supports_bounded_execution()
    }

    fn uses_window_frame(&self) -> bool {
        self.inner.uses_window_frame()
    }
}
