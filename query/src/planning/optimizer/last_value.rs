//! Optimizer rule that serves "last value per device" queries from the last-value cache instead of
//! scanning all history.
//!
//! The latest row of each series determines the result of `last_value(v ORDER BY time)`, `DISTINCT
//! ON (device_id) … ORDER BY device_id, time DESC`, `max(time)`, `DISTINCT` over tags and `ORDER BY
//! time DESC LIMIT 1`. [`LastValuePushdown`] finds such operators and lets their scans omit older
//! rows ([`storage::ReadView::scan_latest`]). The plan is correct whether or not a scan does.
//!
//! `last(v, time)` and `v IS NOT NULL` skip NULLs, so their scan looks for the latest row that has
//! all fields.
//!
//! Operators between the scan and the consumer must pass that row if they pass any older row of its
//! series. Filters on tags and lower bounds on time do. An upper bound is left to the scan, which
//! looks for the latest row within its time range. Anything unrecognized causes a full scan.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;
use datafusion::physical_expr::expressions::{BinaryExpr, Column, IsNotNullExpr};
use datafusion::physical_expr::utils::collect_columns;
use datafusion::physical_expr::{PhysicalExpr, PhysicalSortExpr, split_conjunction};
use datafusion::physical_expr_common::physical_expr::is_volatile;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use model::ColumnKind;
use sql::walk::WalkTree;
use storage::ScanColumn;

use crate::options::Optimizations;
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
        let plan = plan.transform_up_dyn(|operator| match scan_kind(&operator) {
            Some(kind) => operator.transform_up_dyn(|input| use_last_value_cache(input, kind)),
            None => Ok(Transformed::no(operator)),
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

/// Returns the kind of scan for an operator that needs only the latest rows.
fn scan_kind(operator: &Arc<dyn ExecutionPlan>) -> Option<ScanKind> {
    let mut analysis = Analysis { skips_nulls: false };
    let is_eligible = match operator.downcast_ref::<AggregateExec>() {
        Some(aggregate) => analysis.needs_only_latest_rows(aggregate),
        None => {
            let sort = operator
                .downcast_ref::<SortExec>()
                .filter(|sort| sort.fetch() == Some(1))?;
            let input = analysis.classify_columns(sort.input())?;
            is_ordered_by_time(sort.expr(), &input, true)
                && Optimizations::On.enables("bounded_latest")
        }
    };
    is_eligible.then_some(if analysis.skips_nulls {
        ScanKind::LatestIfComplete
    } else {
        ScanKind::LatestIfCached
    })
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

/// The findings about one consumer and the operators below it.
struct Analysis {
    /// Whether a row without some field may be ignored, so that an older row takes its place.
    skips_nulls: bool,
}

impl Analysis {
    /// Returns whether the aggregate's result depends only on the latest row of each series.
    fn needs_only_latest_rows(&mut self, aggregate: &AggregateExec) -> bool {
        let Some(input) = self.classify_columns(aggregate.input()) else {
            return false;
        };
        let mut groups = aggregate.group_expr().expr().iter();
        let mut calls = aggregate.aggr_expr().iter().zip(aggregate.filter_expr());
        groups.all(|(group, _)| classify_expr(group, &input) == ExprKind::SeriesConstant)
            && calls.all(|(call, filter)| {
                filter
                    .as_ref()
                    .is_none_or(|condition| self.preserves_latest_row(condition, &input))
                    && self.uses_only_latest_row(call, &input)
            })
    }

    /// Classifies the output columns of `operator`. Returns `None` if it may pass an older row of a
    /// series without the latest one.
    fn classify_columns(&mut self, operator: &Arc<dyn ExecutionPlan>) -> Option<Vec<ExprKind>> {
        // The rows that pass a limit depend on all other rows.
        if operator.fetch().is_some() {
            return None;
        }
        if let Some(scan) = operator.downcast_ref::<ShardScanExec>() {
            return classify_scan_columns(scan);
        }

        if let Some(projection) = operator.downcast_ref::<ProjectionExec>() {
            let input = self.classify_columns(projection.input())?;
            let outputs = projection.expr().iter();
            return Some(
                outputs
                    .map(|column| classify_expr(&column.expr, &input))
                    .collect(),
            );
        }

        let filter = operator.downcast_ref::<FilterExec>()?;
        let input = self.classify_columns(filter.input())?;
        if !self.preserves_latest_row(filter.predicate(), &input) {
            return None;
        }
        Some(match filter.projection() {
            Some(indices) => indices.iter().map(|&column| input[column]).collect(),
            None => input,
        })
    }

    /// Returns whether the latest row of a series satisfies `condition` whenever an older row does.
    fn preserves_latest_row(
        &mut self,
        condition: &Arc<dyn PhysicalExpr>,
        columns: &[ExprKind],
    ) -> bool {
        let is_lower_time_bound = |term: &BinaryExpr| {
            let sides = (
                classify_expr(term.left(), columns),
                classify_expr(term.right(), columns),
            );
            match term.op() {
                Operator::Gt | Operator::GtEq => {
                    sides == (ExprKind::Time, ExprKind::SeriesConstant)
                }
                Operator::Lt | Operator::LtEq => {
                    sides == (ExprKind::SeriesConstant, ExprKind::Time)
                }
                _ => false,
            }
        };

        split_conjunction(condition).into_iter().all(|term| {
            let requires_field = term
                .downcast_ref::<IsNotNullExpr>()
                .is_some_and(|test| classify_expr(test.arg(), columns) == ExprKind::Field);
            self.skips_nulls |= requires_field;
            requires_field
                || classify_expr(term, columns) == ExprKind::SeriesConstant
                || term
                    .downcast_ref::<BinaryExpr>()
                    .is_some_and(is_lower_time_bound)
        })
    }

    /// Returns whether an aggregate function ignores all but the latest row of each series.
    fn uses_only_latest_row(&mut self, call: &AggregateFunctionExpr, columns: &[ExprKind]) -> bool {
        let expressions = call.expressions();
        let arguments = expressions
            .iter()
            .map(|value| classify_expr(value, columns));
        let arguments: Vec<ExprKind> = arguments.collect();
        let (selects_latest, skips_nulls) = match (call.fun().name(), &arguments[..]) {
            ("max", [ExprKind::Time]) => return true,
            ("last", [_, ExprKind::Time]) => (true, true),
            (name @ ("first_value" | "last_value"), [_]) => (
                is_ordered_by_time(call.order_bys(), columns, name == "first_value"),
                call.ignore_nulls(),
            ),
            _ => return false,
        };
        self.skips_nulls |= skips_nulls;
        // A computed value could be NULL in a row that has all its fields.
        selects_latest && !(skips_nulls && arguments[0] == ExprKind::Other)
    }
}

/// Classifies the columns of a scan, or returns `None` if it cannot look for the latest rows.
fn classify_scan_columns(scan: &ShardScanExec) -> Option<Vec<ExprKind>> {
    let request = &scan.config().request;
    let can_apply_times =
        *request.times.end() == i64::MAX || Optimizations::On.enables("bounded_latest");
    let classify = |column: &ScanColumn| match column {
        ScanColumn::Time => ExprKind::Time,
        ScanColumn::Column(id) => match request.table.column_by_id(*id).map(|column| column.kind) {
            Some(ColumnKind::Tag { .. }) => ExprKind::SeriesConstant,
            _ => ExprKind::Field,
        },
    };
    (scan.config().kind == ScanKind::All && can_apply_times)
        .then(|| request.projection.iter().map(classify).collect())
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

/// Returns whether `keys` order the rows of a series by time. Keys before the time choose between
/// series, and keys after it only break ties between equal timestamps.
fn is_ordered_by_time(keys: &[PhysicalSortExpr], columns: &[ExprKind], descending: bool) -> bool {
    keys.iter()
        .find(|key| classify_expr(&key.expr, columns) != ExprKind::SeriesConstant)
        .is_some_and(|key| {
            classify_expr(&key.expr, columns) == ExprKind::Time
                && key.options.descending == descending
        })
}
