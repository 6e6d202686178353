//! The row limit and the metrics of one shard's scan.

use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::physical_plan::metrics::{BaselineMetrics, Count};

use crate::runtime::context::QueryContext;

/// The counters of the rows that a scan has examined, for the query and for the operator.
#[derive(Clone)]
pub(super) struct ScannedRows {
    pub(super) query_ctx: Arc<QueryContext>,
    pub(super) metric: Count,
}

impl ScannedRows {
    pub(super) fn add(&self, rows: usize) {
        self.query_ctx.stats.add_rows_scanned(rows);
        self.metric.add(rows);
    }
}

/// Counts the output rows of a scan and enforces its limit.
pub(super) struct OutputLimiter {
    pub(super) remaining: usize,
    pub(super) baseline: BaselineMetrics,
    pub(super) scanned: ScannedRows,
}

impl OutputLimiter {
    pub(super) fn emit(&mut self, batch: RecordBatch) -> RecordBatch {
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
