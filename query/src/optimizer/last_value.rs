//! Optimizer rule that serves "last value per device" queries from the last-value cache instead of
//! scanning all history.
//!
//! The latest row of each series determines the result of `last_value(v ORDER BY time)`, `DISTINCT
//! ON (device_id) … ORDER BY device_id, time
//! DESC`, `max(time)` and `DISTINCT` over tags. [`LastValuePushdown`] finds such aggregates and
//! lets their scans return only those rows if the shard has them cached, as for `latest(TABLE)`.
//! Otherwise the scans return all rows; the plan is correct in both cases.
//!
//! `last(v, time)` skips NULLs, so a shard uses its cache only if each latest row has a `v`.
//!
//! Operators between the scan and the aggregate must pass the latest row of a series if they pass
//! any of its rows. Filters on tags and lower bounds on time do. Anything unrecognized causes a
//! full scan.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode};
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;
use datafusion::physical_expr::expressions::{BinaryExpr, Column};
use datafusion::physical_expr::utils::collect_columns;
use datafusion::physical_expr::{PhysicalExpr, split_conjunction};
use datafusion::physical_expr_common::physical_expr::is_volatile;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::projection::ProjectionExec;
use model::ColumnKind;
use storage::ScanColumn;

use crate::scan::exec::ShardScanExec;
use crate::scan::table_provider::ScanKind;

/// The optimizer rule; see the module documentation.
#[derive(Debug)]
pub(crate) struct LastValuePushdown;

impl PhysicalOptimizerRule for LastValuePushdown {
    fn optimize(
        &self,
        plan: Arc<dyn ExecutionPlan>,
        _config: &ConfigOptions,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let plan = plan.transform_up(|operator| {
            let kind = operator
                .downcast_ref::<AggregateExec>()
                .filter(|aggregate| needs_only_latest_rows(aggregate))
                .map(scan_kind);
            match kind {
                Some(kind) => operator.transform_up(|input| use_last_value_cache(input, kind)),
                None => Ok(Transformed::no(operator)),
            }
        })?;
        Ok(plan.data)
    }

    fn name(&self) -> &str {
        "LastValuePushdown"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

/// Returns the kind of scan for an aggregate that needs only the latest rows.
fn scan_kind(aggregate: &AggregateExec) -> ScanKind {
    let mut calls = aggregate.aggr_expr().iter();
    match calls.any(|call| call.fun().name() == "last") {
        true => ScanKind::LatestIfComplete,
        false => ScanKind::LatestIfCached,
    }
}

fn use_last_value_cache(
    operator: Arc<dyn ExecutionPlan>,
    kind: ScanKind,
) -> Result<Transformed<Arc<dyn ExecutionPlan>>> {
    let Some(scan) = operator.downcast_ref::<ShardScanExec>() else {
        return Ok(Transformed::no(operator));
    };
    Ok(Transformed::yes(Arc::new(scan.with_latest_kind(kind))))
}

/// Describes how an expression varies within a series.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExprKind {
    /// Constant within a series: it depends only on tags and literals.
    SeriesConstant,
    /// The time column.
    Time,
    /// A field column.
    Field,
    Other,
}

/// Returns whether the aggregate's result depends only on the latest row of each series.
fn needs_only_latest_rows(aggregate: &AggregateExec) -> bool {
    let Some(input) = classify_columns(aggregate.input()) else {
        return false;
    };
    let mut groups = aggregate.group_expr().expr().iter();
    let mut calls = aggregate.aggr_expr().iter().zip(aggregate.filter_expr());
    groups.all(|(group, _)| classify_expr(group, &input) == ExprKind::SeriesConstant)
        && calls.all(|(call, filter)| {
            filter
                .as_ref()
                .is_none_or(|condition| preserves_latest_row(condition, &input))
                && uses_only_latest_row(call, &input)
        })
}

/// Classifies the output columns of `operator`. Returns `None` if it may pass an older row of a
/// series without the latest one.
fn classify_columns(operator: &Arc<dyn ExecutionPlan>) -> Option<Vec<ExprKind>> {
    // The rows that pass a limit depend on all other rows.
    if operator.fetch().is_some() {
        return None;
    }
    if let Some(scan) = operator.downcast_ref::<ShardScanExec>() {
        let request = &scan.config().request;
        let classify = |column: &ScanColumn| match column {
            ScanColumn::Time => ExprKind::Time,
            ScanColumn::Column(id) => {
                match request.table.column_by_id(*id).map(|column| column.kind) {
                    Some(ColumnKind::Tag { .. }) => ExprKind::SeriesConstant,
                    _ => ExprKind::Field,
                }
            }
        };
        return (scan.config().kind == ScanKind::All)
            .then(|| request.projection.iter().map(classify).collect());
    }
    if let Some(projection) = operator.downcast_ref::<ProjectionExec>() {
        let input = classify_columns(projection.input())?;
        return Some(
            projection
                .expr()
                .iter()
                .map(|column| classify_expr(&column.expr, &input))
                .collect(),
        );
    }
    let filter = operator.downcast_ref::<FilterExec>()?;
    let input = classify_columns(filter.input())?;
    if !preserves_latest_row(filter.predicate(), &input) {
        return None;
    }
    Some(match filter.projection() {
        Some(indices) => indices.iter().map(|&column| input[column]).collect(),
        None => input,
    })
}

fn classify_expr(value: &Arc<dyn PhysicalExpr>, columns: &[ExprKind]) -> ExprKind {
    if let Some(column) = value.downcast_ref::<Column>() {
        return columns[column.index()];
    }
    let is_series_constant = !is_volatile(value)
        && collect_columns(value)
            .iter()
            .all(|column| columns[column.index()] == ExprKind::SeriesConstant);
    if is_series_constant {
        ExprKind::SeriesConstant
    } else {
        ExprKind::Other
    }
}

/// Returns whether the latest row of a series satisfies `condition` whenever any of its rows does.
fn preserves_latest_row(condition: &Arc<dyn PhysicalExpr>, columns: &[ExprKind]) -> bool {
    let is_lower_time_bound = |term: &BinaryExpr| {
        let sides = (
            classify_expr(term.left(), columns),
            classify_expr(term.right(), columns),
        );
        match term.op() {
            Operator::Gt | Operator::GtEq => sides == (ExprKind::Time, ExprKind::SeriesConstant),
            Operator::Lt | Operator::LtEq => sides == (ExprKind::SeriesConstant, ExprKind::Time),
            _ => false,
        }
    };
    let passes = |term: &Arc<dyn PhysicalExpr>| {
        classify_expr(term, columns) == ExprKind::SeriesConstant
            || term
                .downcast_ref::<BinaryExpr>()
                .is_some_and(is_lower_time_bound)
    };
    split_conjunction(condition).into_iter().all(passes)
}

/// Returns whether an aggregate function ignores all but the latest row of each series.
fn uses_only_latest_row(call: &AggregateFunctionExpr, columns: &[ExprKind]) -> bool {
    let descending = match call.fun().name() {
        "max" => {
            return call
                .expressions()
                .iter()
                .all(|value| classify_expr(value, columns) == ExprKind::Time);
        }
        // A computed value could be NULL in a row that has all its fields.
        "last" => {
            return matches!(&call.expressions()[..], [value, time]
                if classify_expr(value, columns) != ExprKind::Other
                    && classify_expr(time, columns) == ExprKind::Time);
        }
        "first_value" => true,
        "last_value" => false,
        _ => return false,
    };
    // Sort keys before the time choose between series. Keys after it only break ties between equal
    // timestamps.
    let by_time = call
        .order_bys()
        .iter()
        .find(|key| classify_expr(&key.expr, columns) != ExprKind::SeriesConstant);
    let selects_latest = by_time.is_some_and(|key| {
        classify_expr(&key.expr, columns) == ExprKind::Time && key.options.descending == descending
    });
    selects_latest && !call.ignore_nulls()
}
