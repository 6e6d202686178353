//! Aggregation of the rows of a scan, with one group lookup per run of consecutive rows with equal
//! keys.
//!
//! Files return the rows of a series together and in time order, so tags and time buckets are
//! constant over runs of dozens to hundreds of rows. DataFusion hashes the strings of every row and
//! accumulates the values one by one. [`RunAggregation`] gives such an aggregate another algorithm,
//! which emits the same groups, with the same states or results.
//!
//! - Any function is eligible. Most reduce a run at once ([`sql::runs`]). Floats are summed in a
//!   different order, which can change the last digit, just as when they come from several shards.
//! - Memory is reserved in the pool. If the reservation fails, groups are emitted early and the
//!   final aggregate merges them.
//! - If most rows are groups of their own, the regular operator takes over.
//!
//! The operator is serialized as the regular aggregate, and the receiving node applies the rule
//! again.
//!
//! | Module | Contents |
//! |---|---|
//! | `groups` | aggregation of one partition |
//! | `input`, `encoded_runs` | the scan with its filters and projections, and its columns of runs |
//! | `expressions`, `calendar` | evaluation once per tag value, calendar interval or `CASE` branch |
//! | `comparison` | the comparison of numbers with a constant |
//! | `classes`, `row_numbers` | the rows of a batch that have equal values |
//! | `keys`, `pairs` | the lookup of groups |
//! | `distinct` | removal of repeated arguments of `DISTINCT` calls |
//! | `accumulate`, `arguments` | the accumulators, and the evaluation of their arguments |
//! | `finish` | results in place of states, if a partition has all rows of its groups |
//! | `ungrouped` | aggregation without `GROUP BY` |
//! | `sorted` | aggregation without any lookup, if each group is one run |

mod accumulate;
mod arguments;
mod calendar;
mod classes;
mod comparison;
mod distinct;
mod encoded_runs;
mod expressions;
mod finish;
mod groups;
mod input;
mod keys;
mod pairs;
mod row_numbers;
mod sorted;
mod ungrouped;

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateInputMode, AggregateMode};
use datafusion::physical_plan::metrics::ExecutionPlanMetricsSet;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use futures::stream;
use sql::walk::WalkTree;

pub(super) use self::comparison::Comparison;
pub(super) use self::encoded_runs::{RunBatch, decode, split_into_runs};
pub(super) use self::expressions::{Expression, InputColumns, RunExpr};
pub(super) use self::finish::finish_groups;
use self::groups::RunAggregateStream;
pub(super) use self::sorted::{SortedGroups, has_sorted_groups};
use super::substitute::{Algorithm, Plan, substitute};
use crate::scan::exec::ShardScanExec;
use crate::scan::table_provider::ScanKind;

/// The optimizer rule. Like `TimeOrderedLimit`, it must run before DataFusion pushes dynamic
/// filters down to the scans.
#[derive(Debug)]
pub(crate) struct RunAggregation;

impl PhysicalOptimizerRule for RunAggregation {
    fn optimize(&self, plan: Plan, _config: &ConfigOptions) -> Result<Plan> {
        with_run_aggregates(plan)
    }

    fn name(&self) -> &str {
        "RunAggregation"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

/// Makes each eligible aggregate in `plan` work by runs.
pub(crate) fn with_run_aggregates(plan: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    let plan = plan.transform_up_dyn(|operator| {
        let replacement = match operator.downcast_ref::<AggregateExec>() {
            Some(aggregate) if has_sorted_groups(aggregate) => Some(substitute(
                Arc::new(aggregate.clone()),
                Arc::new(SortedGroups),
            )),
            Some(aggregate) if takes_runs(aggregate) => Some(by_runs(aggregate)),
            _ => None,
        };
        Ok(replacement.map_or_else(|| Transformed::no(operator), Transformed::yes))
    })?;
    Ok(plan.data)
}

fn by_runs(aggregate: &AggregateExec) -> Plan {
    substitute(Arc::new(aggregate.clone()), Arc::new(RunAlgorithm))
}

/// Returns whether `aggregate` is eligible for aggregation by runs.
pub(super) fn takes_runs(aggregate: &AggregateExec) -> bool {
    let is_suitable = if aggregate.group_expr().is_true_no_grouping() {
        // If all are `min` or `max`, the regular operator lets the scan skip rows.
        let mut calls = aggregate.aggr_expr().iter();
        calls.any(|call| call.get_minmax_desc().is_none())
    } else {
        has_supported_keys(aggregate)
    };
    is_suitable
        && aggregate.mode().input_mode() == AggregateInputMode::Raw
        && may_have_runs(aggregate.input())
}

fn has_supported_keys(aggregate: &AggregateExec) -> bool {
    let groups = aggregate.group_expr();
    let schema = aggregate.input().schema();
    groups.is_single()
        && !groups.is_empty()
        && groups
            .expr()
            .iter()
            .all(|(key, _)| key.data_type(&schema).is_ok_and(|kind| !kind.is_nested()))
        && aggregate.limit_options().is_none()
}

/// Returns whether the rows of `operator` stem from a scan of all rows. Filters, windows, unions,
/// the probe side of joins and other aggregates keep most of their runs.
fn may_have_runs(operator: &Plan) -> bool {
    match operator.downcast_ref::<ShardScanExec>() {
        Some(scan) => scan.config().kind == ScanKind::All,
        None => operator.children().into_iter().any(may_have_runs),
    }
}

/// Computes an aggregate of rows with one group lookup per run.
#[derive(Debug)]
struct RunAlgorithm;

impl Algorithm for RunAlgorithm {
    fn label(&self) -> &'static str {
        "by runs"
    }

    fn execute(
        &self,
        operator: &Plan,
        partition: usize,
        context: Arc<TaskContext>,
        metrics: &ExecutionPlanMetricsSet,
    ) -> Result<SendableRecordBatchStream> {
        let aggregate = operator
            .downcast_ref::<AggregateExec>()
            .expect("the algorithm is given to aggregates only");
        if aggregate.group_expr().is_empty() {
            return ungrouped::aggregate_all(operator, aggregate, partition, context, metrics);
        }
        if *aggregate.mode() != AggregateMode::Partial {
            let partial = Arc::new(AggregateExec::try_new(
                AggregateMode::Partial,
                aggregate.group_expr().clone(),
                aggregate.aggr_expr().to_vec(),
                aggregate.filter_expr().to_vec(),
                aggregate.input().clone(),
                aggregate.input_schema(),
            )?);
            return finish_groups(operator, partial, partition, context, metrics);
        }

        let groups =
            RunAggregateStream::new(Arc::new(aggregate.clone()), partition, context, metrics)?;
        Ok(Box::pin(RecordBatchStreamAdapter::new(
            operator.schema(),
            stream::try_unfold(groups, RunAggregateStream::next_batch),
        )))
    }
}

#[cfg(test)]
mod tests;
