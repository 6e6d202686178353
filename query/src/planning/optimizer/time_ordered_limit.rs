//! Optimizer rule that evaluates `ORDER BY time DESC LIMIT n` and `max(time)` without scanning all
//! history.
//!
//! DataFusion's TopK passes a dynamic filter to the scans below it, which describes the timestamps
//! that can still enter its result. [`TimeOrderedLimit`] finds scans whose consumer does not depend
//! on their order and makes them read one time range after the other, starting from the relevant
//! end (`ScanDirection`). Before each range, `scan::time_filter` checks whether any of it can still
//! match. Only the time may prune below the merge (docs/design/guarantees.md#1).

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion::physical_plan::coop::CooperativeExec;
use datafusion::physical_plan::filter::{FilterExec, FilterExecBuilder};
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::{
    ChildrenPropertiesMode, ExecutionPlan, Partitioning, ReplaceChildrenOptions,
};
use sql::walk::WalkTree;
use storage::scan::ScanDirection;

use crate::scan::exec::ShardScanExec;

/// The optimizer rule. It must run before DataFusion pushes dynamic filters down to the scans,
/// because rewriting the plan would break those links.
#[derive(Debug)]
pub(crate) struct TimeOrderedLimit;

impl PhysicalOptimizerRule for TimeOrderedLimit {
    fn optimize(
        &self,
        plan: Arc<dyn ExecutionPlan>,
        _config: &ConfigOptions,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let plan = plan.transform_up_dyn(|operator| {
            let Some((column, direction)) = scan_direction(&operator) else {
                return Ok(Transformed::no(operator));
            };
            let input = operator.children()[0].clone();
            match with_time_ordered_scan(&input, column, direction)? {
                Some(input) => with_input(operator, input).map(Transformed::yes),
                None => Ok(Transformed::no(operator)),
            }
        })?;
        Ok(plan.data)
    }

    fn name(&self) -> &str {
        "TimeOrderedLimit"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

fn with_input(
    operator: Arc<dyn ExecutionPlan>,
    input: Arc<dyn ExecutionPlan>,
) -> Result<Arc<dyn ExecutionPlan>> {
    operator.replace_children(
        vec![input],
        ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute),
    )
}

/// If `operator` needs only the smallest or largest values of an input column, returns that column
/// and the scan direction.
fn scan_direction(operator: &Arc<dyn ExecutionPlan>) -> Option<(usize, ScanDirection)> {
    if let Some(sort) = operator.downcast_ref::<SortExec>() {
        sort.fetch()?;
        let first = sort.expr().first();
        let column = first.expr.downcast_ref::<Column>()?;
        return Some((
            column.index(),
            if first.options.descending {
                ScanDirection::Newest
            } else {
                ScanDirection::Oldest
            },
        ));
    }

    let aggregate = operator.downcast_ref::<AggregateExec>()?;
    let [function] = aggregate.aggr_expr() else {
        return None;
    };
    if !aggregate.group_expr().is_empty() {
        return None;
    }
    let [argument] = &function.expressions()[..] else {
        return None;
    };

    let column = argument.downcast_ref::<Column>()?.index();
    match function.fun().name() {
        "max" => Some((column, ScanDirection::Newest)),
        "min" => Some((column, ScanDirection::Oldest)),
        _ => None,
    }
}

/// Rewrites `operator` to use a time-ordered scan, if `column` is a scan's time column and no
/// operator in between depends on the scan order.
fn with_time_ordered_scan(
    operator: &Arc<dyn ExecutionPlan>,
    column: usize,
    direction: ScanDirection,
) -> Result<Option<Arc<dyn ExecutionPlan>>> {
    // The rows that pass a limit may depend on their order.
    if operator.fetch().is_some() {
        return Ok(None);
    }
    if let Some(scan) = operator.downcast_ref::<ShardScanExec>() {
        return Ok(scan
            .with_time_order(column, direction)
            .map(|scan| Arc::new(scan) as Arc<dyn ExecutionPlan>));
    }

    let column = if let Some(projection) = operator.downcast_ref::<ProjectionExec>() {
        match projection.expr()[column].expr.downcast_ref::<Column>() {
            Some(column) => column.index(),
            None => return Ok(None),
        }
    } else if let Some(filter) = operator.downcast_ref::<FilterExec>() {
        filter.projection().as_ref().map_or(column, |p| p[column])
    } else if operator
        .downcast_ref::<RepartitionExec>()
        .is_some_and(|r| matches!(r.partitioning(), Partitioning::RoundRobinBatch(_)))
    {
        // Remove the repartition, which would read ahead of a consumer that may already have enough
        // rows.
        return with_time_ordered_scan(operator.children()[0], column, direction);
    } else if operator.is::<CooperativeExec>() || operator.is::<CoalescePartitionsExec>() {
        column
    } else {
        return Ok(None);
    };

    let Some(input) = with_time_ordered_scan(operator.children()[0], column, direction)? else {
        return Ok(None);
    };
    Ok(Some(match operator.downcast_ref::<FilterExec>() {
        // Emit matching rows immediately instead of coalescing them into a full batch.
        Some(filter) => Arc::new(
            FilterExecBuilder::from(filter)
                .with_input(input)
                .with_batch_size(1)
                .build()?,
        ),
        None => with_input(operator.clone(), input)?,
    }))
}
