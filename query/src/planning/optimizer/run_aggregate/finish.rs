//! Aggregation by runs of partitions that have all rows of their groups.
//!
//! Such groups need no final aggregate, which saves a copy of their states and a second hash table.
//! Only if groups have to be emitted before they are complete, the remaining states go to a final
//! aggregate, which can spill.

use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::common::Result;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode};
use datafusion::physical_plan::metrics::ExecutionPlanMetricsSet;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};

use super::groups::RunAggregateStream;
use crate::planning::optimizer::substitute::{Plan, resume_with};

/// Returns the results of the groups in one partition of the input of `partial`, with the schema of
/// `operator`.
pub(crate) fn finish_groups(
    operator: &Plan,
    partial: Arc<AggregateExec>,
    partition: usize,
    context: Arc<TaskContext>,
    metrics: &ExecutionPlanMetricsSet,
) -> Result<SendableRecordBatchStream> {
    let groups = RunAggregateStream::new(partial.clone(), partition, context.clone(), metrics)?;
    let groups = groups.with_results(operator.schema());
    let results = stream::try_unfold(Some(groups), move |groups| {
        next_results(groups, partial.clone(), context.clone())
    });
    Ok(Box::pin(RecordBatchStreamAdapter::new(
        operator.schema(),
        results.try_flatten(),
    )))
}

type Results = BoxStream<'static, Result<RecordBatch>>;

/// Returns the next results, and `groups` unless these results are the last.
async fn next_results(
    groups: Option<RunAggregateStream>,
    partial: Arc<AggregateExec>,
    context: Arc<TaskContext>,
) -> Result<Option<(Results, Option<RunAggregateStream>)>> {
    let Some(groups) = groups else {
        return Ok(None);
    };
    let Some((batch, groups)) = groups.next_batch().await? else {
        return Ok(None);
    };
    if groups.returns_results() {
        return Ok(Some((stream::iter([Ok(batch)]).boxed(), Some(groups))));
    }

    let merge: Plan = Arc::new(AggregateExec::try_new(
        AggregateMode::FinalPartitioned,
        partial.group_expr().as_final(),
        partial.aggr_expr().to_vec(),
        partial.filter_expr().to_vec(),
        partial.clone(),
        partial.input_schema(),
    )?);
    let states = stream::try_unfold(groups, RunAggregateStream::next_batch);
    let results = resume_with(&merge, vec![batch], states, context)?;
    Ok(Some((results.boxed(), None)))
}
