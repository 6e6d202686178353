//! Optimizer rule that evaluates `ORDER BY time DESC LIMIT n` and `max(time)` without scanning all
//! history.
//!
//! DataFusion's TopK passes a dynamic filter to the scans below it, which describes the timestamps
//! that can still enter its result. [`TimeOrderedLimit`] finds scans whose consumer does not depend
//! on their order and makes them read one time range after the other, starting from the relevant
//! end (`ScanDirection`). Before each range, [`DynamicTimeFilter`] checks whether any of it can
//! still match. Only the time may prune below the merge (docs/rules.md#1). An unrecognized filter
//! prunes nothing.

use std::ops::RangeInclusive;
use std::sync::Arc;

use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode};
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::{BinaryExpr, Column, IsNullExpr, Literal};
use datafusion::physical_expr::utils::collect_columns;
use datafusion::physical_expr_common::physical_expr::snapshot_physical_expr;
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
        let plan = plan.transform_up(|operator| {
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

/// The dynamic filters of a scan, interpreted as bounds on the time column.
#[derive(Clone, Debug, Default)]
pub(crate) struct DynamicTimeFilter {
    /// Dynamic filters over the scan's columns.
    filters: Vec<Arc<dyn PhysicalExpr>>,
}

impl DynamicTimeFilter {
    pub(crate) fn new(filters: Vec<Arc<dyn PhysicalExpr>>) -> DynamicTimeFilter {
        DynamicTimeFilter { filters }
    }

    pub(crate) fn filters(&self) -> &[Arc<dyn PhysicalExpr>] {
        &self.filters
    }

    /// Returns whether any filter references `column`, and so may prune time ranges later.
    pub(crate) fn references_column(&self, column: usize) -> bool {
        self.filters
            .iter()
            .any(|f| collect_columns(f).iter().any(|c| c.index() == column))
    }

    /// Returns the timestamps that can currently pass the filters. `column` is the index of the
    /// time column.
    pub(crate) fn current_range(&self, column: usize) -> Result<RangeInclusive<i64>> {
        let mut bounds = ALL;
        for filter in &self.filters {
            bounds = intersect(
                bounds,
                filter_bounds(&snapshot_physical_expr(filter.clone())?, column),
            );
        }
        Ok(bounds.0..=bounds.1)
    }
}

/// First and last timestamp, both inclusive. The range is empty if first > last.
type TimeBounds = (i64, i64);
const ALL: TimeBounds = (i64::MIN, i64::MAX);
const NONE: TimeBounds = (i64::MAX, i64::MIN);

fn intersect(a: TimeBounds, b: TimeBounds) -> TimeBounds {
    (a.0.max(b.0), a.1.min(b.1))
}

fn hull(a: TimeBounds, b: TimeBounds) -> TimeBounds {
    match (a.0 > a.1, b.0 > b.1) {
        (true, _) => b,
        (_, true) => a,
        _ => (a.0.min(b.0), a.1.max(b.1)),
    }
}

/// Returns bounds on the timestamps for which `filter` can be true.
fn filter_bounds(filter: &Arc<dyn PhysicalExpr>, column: usize) -> TimeBounds {
    let is_time = |e: &Arc<dyn PhysicalExpr>| {
        e.downcast_ref::<Column>()
            .is_some_and(|c| c.index() == column)
    };
    if let Some(binary) = filter.downcast_ref::<BinaryExpr>() {
        let (left, right) = (binary.left(), binary.right());
        return match binary.op() {
            Operator::And => intersect(filter_bounds(left, column), filter_bounds(right, column)),
            Operator::Or => hull(filter_bounds(left, column), filter_bounds(right, column)),
            op if is_time(left) => {
                timestamp_literal(right).map_or(ALL, |at| comparison_bounds(*op, at))
            }
            op if is_time(right) => timestamp_literal(left)
                .zip(op.swap())
                .map_or(ALL, |(at, op)| comparison_bounds(op, at)),
            _ => ALL,
        };
    }
    if let Some(literal) = filter.downcast_ref::<Literal>()
        && *literal.value() == ScalarValue::Boolean(Some(false))
    {
        return NONE;
    }
    // The time column is never null.
    if filter
        .downcast_ref::<IsNullExpr>()
        .is_some_and(|e| is_time(e.arg()))
    {
        return NONE;
    }
    ALL
}

fn comparison_bounds(op: Operator, at: i64) -> TimeBounds {
    match op {
        Operator::Eq => (at, at),
        Operator::Gt => at.checked_add(1).map_or(NONE, |first| (first, i64::MAX)),
        Operator::GtEq => (at, i64::MAX),
        Operator::Lt => at.checked_sub(1).map_or(NONE, |last| (i64::MIN, last)),
        Operator::LtEq => (i64::MIN, at),
        _ => ALL,
    }
}

fn timestamp_literal(literal: &Arc<dyn PhysicalExpr>) -> Option<i64> {
    match literal.downcast_ref::<Literal>()?.value() {
        ScalarValue::TimestampNanosecond(at, _) => *at,
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use datafusion::physical_expr::expressions::{binary, col, is_null, lit};
    use storage::scan::arrow_schema;

    use super::*;

    #[test]
    fn only_recognized_filters_bound_the_time() {
        let table =
            model::TableSchema::new(model::TableId(1), model::DatabaseId(1), "phone".into());
        let schema = arrow_schema(&table);
        let time = || col("time", &schema).unwrap();
        let at = |t: i64| lit(ScalarValue::TimestampNanosecond(Some(t), None));
        let compare = |op, t| binary(time(), op, at(t), &schema).unwrap();
        let cases: Vec<(Arc<dyn PhysicalExpr>, TimeBounds)> = vec![
            (lit(true), ALL),
            (lit(false), NONE),
            (compare(Operator::Gt, 5), (6, i64::MAX)),
            (compare(Operator::LtEq, 5), (i64::MIN, 5)),
            (
                binary(at(5), Operator::Lt, time(), &schema).unwrap(),
                (6, i64::MAX),
            ),
            (compare(Operator::Gt, i64::MAX), NONE),
            (compare(Operator::NotEq, 5), ALL),
            (
                binary(
                    compare(Operator::Gt, 5),
                    Operator::Or,
                    is_null(time()).unwrap(),
                    &schema,
                )
                .unwrap(),
                (6, i64::MAX),
            ),
            (
                binary(
                    compare(Operator::Gt, 5),
                    Operator::Or,
                    compare(Operator::Eq, 5),
                    &schema,
                )
                .unwrap(),
                (5, i64::MAX),
            ),
            (
                binary(
                    compare(Operator::Gt, 5),
                    Operator::And,
                    compare(Operator::Lt, 9),
                    &schema,
                )
                .unwrap(),
                (6, 8),
            ),
            (
                binary(compare(Operator::Gt, 5), Operator::Or, lit(true), &schema).unwrap(),
                ALL,
            ),
        ];
        for (filter, expected) in cases {
            assert_eq!(filter_bounds(&filter, 0), expected, "{filter}");
            assert_eq!(
                filter_bounds(&filter, 1),
                if expected == NONE && filter.is::<Literal>() {
                    NONE
                } else {
                    ALL
                },
                "another column: {filter}"
            );
        }
    }
}
