//! Prevents repartitioning and filtering from coalescing the batches of a scan with string fields.
//!
//! Storage limits these batches by size in bytes. DataFusion would coalesce them up to a row count,
//! which is half a gigabyte for 64 KiB strings (datafusion-physical-plan 55.2,
//! `LimitedBatchCoalescer`).

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_plan::coop::CooperativeExec;
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::{ExecutionPlan, Partitioning};
use model::{ColumnKind, ColumnType};
use sql::arrays::compact::compact_batch;

use super::inspect_exec::{BatchInspector, PartitionExecution, inspect_output, map_batches};
use crate::scan::exec::ShardScanExec;

/// Row count up to which a filter coalesces its output. Larger batches pass through unchanged.
const FILTER_BATCH_ROWS: usize = 64;

/// Applies the limits if the operator is a filter or a round-robin repartition over such a scan.
pub(crate) fn limit_operator(operator: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    Ok(match operator.downcast_ref::<FilterExec>() {
        Some(filter) if emits_scanned_strings(filter.input()) => inspect_output(
            Arc::new(filter.with_batch_size(FILTER_BATCH_ROWS.min(filter.batch_size()))?),
            CompactFilterOutput,
        ),
        _ if is_round_robin(&operator) && emits_scanned_strings(&operator) => {
            inspect_output(operator, DisableCoalescing)
        }
        _ => operator,
    })
}

fn is_round_robin(operator: &Arc<dyn ExecutionPlan>) -> bool {
    operator
        .downcast_ref::<RepartitionExec>()
        .is_some_and(|repartition| {
            matches!(repartition.partitioning(), Partitioning::RoundRobinBatch(_))
                && !repartition.preserve_order()
        })
}

/// Returns whether an operator emits the unchanged batches of a scan that reads a string field.
fn emits_scanned_strings(operator: &Arc<dyn ExecutionPlan>) -> bool {
    let Some(scan) = operator.downcast_ref::<ShardScanExec>() else {
        return (is_round_robin(operator) || operator.is::<CooperativeExec>())
            && emits_scanned_strings(operator.children()[0]);
    };
    let table = &scan.config().request.table;
    operator
        .schema()
        .fields()
        .iter()
        .filter_map(|field| table.column(field.name()))
        .any(|column| column.kind == ColumnKind::Field(ColumnType::Str))
}

/// Compacts the output of a filter, which would otherwise retain the strings of the rows it
/// removed.
#[derive(Debug)]
struct CompactFilterOutput;

impl BatchInspector for CompactFilterOutput {
    fn execute(&self, execution: PartitionExecution<'_>) -> Result<SendableRecordBatchStream> {
        Ok(map_batches(execution.execute()?, |batch| {
            Ok(compact_batch(batch))
        }))
    }
}

/// Runs the operator with a batch size of one, so that it forwards batches without coalescing. The
/// scan below needs neither the batch size nor the function registry.
#[derive(Debug)]
struct DisableCoalescing;

impl BatchInspector for DisableCoalescing {
    fn execute(&self, mut execution: PartitionExecution<'_>) -> Result<SendableRecordBatchStream> {
        let config = execution
            .context
            .session_config()
            .clone()
            .with_batch_size(1);
        let (scalar, higher, aggregate, window) = Default::default();
        execution.context = Arc::new(TaskContext::new(
            None,
            String::new(),
            config,
            scalar,
            higher,
            aggregate,
            window,
            execution.context.runtime_env(),
        ));
        execution.execute()
    }
}
