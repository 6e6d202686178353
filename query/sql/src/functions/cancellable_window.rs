//! Cancellation checks for window functions that return a value of their partition for each row.
//!
//! Each row gets its own copy, even of a string that rows could share, and a whole partition may be
//! evaluated without yielding.

use std::ops::Range;

use datafusion::arrow::array::ArrayRef;
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::PartitionEvaluator;
use datafusion::logical_expr::window_state::WindowAggState;

use crate::runtime::cancel::check_current;

/// Bytes of output between two cancellation checks.
const CHECK_INTERVAL_BYTES: usize = 1 << 20;

/// Wraps `inner` so that it periodically checks for cancellation.
pub(crate) fn cancellable_evaluator(
    inner: Box<dyn PartitionEvaluator>,
) -> Box<dyn PartitionEvaluator> {
    // Many small partitions add up too, so each one checks before its first value.
    Box::new(CancellableEvaluator {
        inner,
        bytes_since_check: CHECK_INTERVAL_BYTES,
    })
}

#[derive(Debug)]
struct CancellableEvaluator {
    inner: Box<dyn PartitionEvaluator>,
    bytes_since_check: usize,
}

impl PartitionEvaluator for CancellableEvaluator {
    fn evaluate(&mut self, values: &[ArrayRef], frame: &Range<usize>) -> Result<ScalarValue> {
        if self.bytes_since_check >= CHECK_INTERVAL_BYTES {
            check_current()?;
            self.bytes_since_check = 0;
        }
        self.inner
            .evaluate(values, frame)
            .inspect(|value| self.bytes_since_check += value.size())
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
