//! Measures the shared strings in the input of sorts and repartitions, so that a spill that has no
//! memory for them [is refused](MemoryAccount::check_spill).
//!
//! A spill copies the string of each row, also if thousands of rows share one, and reserves no memory
//! for that (datafusion-physical-plan 55.2, `gc_view_arrays`). It creates its file first.

use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::common::Result;
use datafusion::execution::SendableRecordBatchStream;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use parking_lot::Mutex;
use sql::arrays::row_size::is_shared_type;
use sql::runtime::accounting::{MemoryAccount, total_used_bytes};

use super::inspect_exec::{BatchInspector, PartitionExecution, inspect_inputs};
use super::{MAX_CHUNK_BYTES, shared_bytes};

/// Measures the input if the operator may spill rows that share strings.
pub(crate) fn limit_operator(operator: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    let can_spill = operator.is::<RepartitionExec>()
        || (operator.is::<SortExec>() && operator.fetch().is_none());
    let schema = operator.schema();
    let mut fields = schema.fields().iter();
    if can_spill && fields.any(|field| is_shared_type(field.data_type())) {
        inspect_inputs(operator, MeasureSharedStrings::default())
    } else {
        Ok(operator)
    }
}

/// Records the size of a full batch. The operator combines the rows of all its input partitions.
#[derive(Debug, Default)]
struct MeasureSharedStrings(Arc<Mutex<RecentRows>>);

/// The latest input rows, up to about one full batch.
#[derive(Debug, Default)]
struct RecentRows {
    rows: usize,
    shared_bytes: usize,
}

impl RecentRows {
    /// Adds `batch`, and returns the size of a copy of the shared strings of these rows.
    fn add(&mut self, batch: &RecordBatch, batch_rows: usize) -> usize {
        if self.rows >= batch_rows {
            *self = RecentRows::default();
        }
        self.rows += batch.num_rows();
        self.shared_bytes += shared_bytes(batch);
        self.shared_bytes
    }
}

impl BatchInspector for MeasureSharedStrings {
    fn execute(&self, execution: PartitionExecution<'_>) -> Result<SendableRecordBatchStream> {
        let recent = self.0.clone();
        let batch_rows = execution.batch_rows();
        execution.execute_with(move |batch| {
            let bytes = recent.lock().add(&batch, batch_rows);
            // Strings that no rows share have been allocated, so the account already limits them.
            if bytes > MAX_CHUNK_BYTES && bytes > 2 * total_used_bytes() {
                MemoryAccount::current().record_spill_copy(bytes);
            }
            Ok(vec![batch])
        })
    }
}
