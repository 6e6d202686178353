//! The batches of a scan with texts are dealt out to threads, and filtered, as they are.
//!
//! Storage bounds them in bytes. DataFusion would put them together again until they have so many rows: half a gigabyte, of texts of 64 KiB
//! (datafusion-physical-plan 55.2, `LimitedBatchCoalescer`).

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_plan::coop::CooperativeExec;
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::{ExecutionPlan, Partitioning};
use model::{ColumnKind, ColumnType};

use super::trimmed;
use super::watched::{Run, Watch, mapped, watched};
use crate::shard_scan::ShardScanExec;

/// What a filter leaves is put together up to so many rows; larger batches pass whole.
const FEW_ROWS: usize = 64;

/// The step, bounded if it does one of these.
pub(super) fn bounded(step: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    Ok(match step.downcast_ref::<FilterExec>() {
        Some(filter) if gives_scanned_texts(filter.input()) => {
            watched(Arc::new(filter.with_batch_size(FEW_ROWS.min(filter.batch_size()))?), Left)
        }
        _ if deals(&step) && gives_scanned_texts(&step) => watched(step, AsTheyAre),
        _ => step,
    })
}

fn deals(step: &Arc<dyn ExecutionPlan>) -> bool {
    step.downcast_ref::<RepartitionExec>()
        .is_some_and(|deals| matches!(deals.partitioning(), Partitioning::RoundRobinBatch(_)) && !deals.preserve_order())
}

/// Whether its batches are those of a scan that reads a field of texts.
fn gives_scanned_texts(step: &Arc<dyn ExecutionPlan>) -> bool {
    let Some(scan) = step.downcast_ref::<ShardScanExec>() else {
        return (deals(step) || step.is::<CooperativeExec>()) && gives_scanned_texts(step.children()[0]);
    };
    let table = &scan.parts().request.table;
    step.schema()
        .fields()
        .iter()
        .filter_map(|field| table.column(field.name()))
        .any(|column| column.kind == ColumnKind::Field(ColumnType::Str))
}

/// The rows that a filter has left: whoever keeps them would keep the texts of all others too.
#[derive(Debug)]
struct Left;

impl Watch for Left {
    fn rows(&self, run: Run<'_>) -> Result<SendableRecordBatchStream> {
        Ok(mapped(run.begin()?, |batch| Ok(trimmed(batch))))
    }
}

/// Tells the step that one row is a full batch, and it passes larger ones on whole. A scan asks neither for that nor for functions.
#[derive(Debug)]
struct AsTheyAre;

impl Watch for AsTheyAre {
    fn rows(&self, mut run: Run<'_>) -> Result<SendableRecordBatchStream> {
        let config = run.context.session_config().clone().with_batch_size(1);
        let (scalar, higher, aggregate, window) = Default::default();
        run.context = Arc::new(TaskContext::new(None, String::new(), config, scalar, higher, aggregate, window, run.context.runtime_env()));
        run.begin()
    }
}
