//! Time bounds derived from DataFusion's dynamic filters, by which a time-ordered scan skips
//! ranges. An unrecognized filter prunes nothing.

use std::ops::RangeInclusive;
use std::sync::Arc;

use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::{BinaryExpr, Column, IsNullExpr, Literal};
use datafusion::physical_expr::utils::collect_columns;
use datafusion::physical_expr_common::physical_expr::snapshot_physical_expr;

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
        let left = binary.left();
        let right = binary.right();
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
