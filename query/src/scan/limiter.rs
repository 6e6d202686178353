//! The row limit and the metrics of one shard's scan.

use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::physical_plan::metrics::{BaselineMetrics, Count};

use crate::runtime::context::QueryContext;

/// Counts the output rows of a scan and enforces its limit.
pub(super) struct OutputLimiter {
    pub(super) query_ctx: Arc<QueryContext>,
    pub(super) remaining: usize,
    pub(super) baseline: BaselineMetrics,
    pub(super) scanned: Count,
}

impl OutputLimiter {
    pub(super) fn emit(&mut self, batch: RecordBatch) -> RecordBatch {
        self.query_ctx.stats.add_rows_scanned(batch.num_rows());
        self.scanned.add(batch.num_rows());
        let batch = if batch.num_rows() > self.remaining {
            batch.slice(0, self.remaining)
        } else {
            batch
        };
        self.remaining -= batch.num_rows();
        self.baseline.record_output(batch.num_rows());
        batch
    }
}
