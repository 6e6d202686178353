//! Joins of a table with its own latest times. Correlated subqueries and `(device_id, time) IN (…)`
//! become such joins too.
//!
//! ```sql
//! SELECT m.* FROM m JOIN (SELECT device_id, max(time) AS t FROM m GROUP BY device_id) l
//! ON m.device_id = l.device_id AND m.time = l.t
//! ```
//!
//! A row that matches a group is the latest of its series, provided that any later row would have
//! been in that group. The subquery's filters must therefore accept the row's series, and the scan
//! ends where the subquery's time range does.

use datafusion::common::{Column, ScalarValue};
use datafusion::logical_expr::{Aggregate, Expr, Join, LogicalPlan, SortExpr, lit};
use model::ColumnId;
use model::schema::TIME_COLUMN;
use sql::expr_util::unaliased;

use super::Demand;
use super::lineage::{Call, ExprKind, Lineage, trace};
use crate::planning::plan_paths::drops_unmatched_rows;

/// Returns the demands on those inputs of `join` of which only the latest rows can match.
pub(super) fn join_demands(join: &Join) -> Vec<Demand> {
    [0, 1]
        .into_iter()
        .filter(|side| drops_unmatched_rows(join, *side))
        .flat_map(|side| side_demands(join, side))
        .collect()
}

/// An equality of the join, between an expression over the table's rows and an output of an
/// aggregate.
struct Key<'a> {
    row_value: &'a Expr,
    aggregate: &'a Aggregate,
    output: usize,
}

fn side_demands(join: &Join, side: usize) -> Vec<Demand> {
    let inputs = [&join.left, &join.right];
    let keys: Vec<Key<'_>> = join
        .on
        .iter()
        .filter_map(|(left, right)| {
            let values = [left, right];
            let (aggregate, output) = aggregate_output(inputs[1 - side], values[1 - side])?;
            Some(Key {
                row_value: values[side],
                aggregate,
                output,
            })
        })
        .collect();

    let Some((time_key, argument)) = keys.iter().find_map(|key| Some((key, max_argument(key)?)))
    else {
        return Vec::new();
    };
    let groups = trace(&time_key.aggregate.input).pop().filter(|groups| {
        groups.is_direct && groups.keeps_latest && groups.classify(argument) == ExprKind::Time
    });
    let Some(groups) = groups else {
        return Vec::new();
    };

    let demand = |rows: Lineage| {
        let tags = joined_tags(&rows, &groups, time_key.aggregate, &keys)?;
        let is_eligible = rows.provider.table().id == groups.provider.table().id
            && rows.classify(time_key.row_value) == ExprKind::Time
            && rows.inner_conditions.is_empty()
            && groups
                .required
                .iter()
                .all(|any| rows.required.contains(any))
            && accepts_series(&groups, &rows, &tags);
        let end = ScalarValue::TimestampNanosecond(Some(*groups.times.end()), None);
        let time = Expr::Column(Column::new_unqualified(TIME_COLUMN));
        is_eligible.then(|| Demand {
            lineage: rows,
            input: side,
            count: 1,
            conditions: vec![groups.required.clone()],
            until: None,
            filters: vec![time.lt_eq(lit(end))],
        })
    };
    trace(inputs[side]).into_iter().filter_map(demand).collect()
}

/// If `value` is an output of an aggregate in `plan`, returns the aggregate and the output's index.
fn aggregate_output<'a>(plan: &'a LogicalPlan, value: &Expr) -> Option<(&'a Aggregate, usize)> {
    let column = unaliased(value).try_as_col()?;
    let index = plan.schema().maybe_index_of_column(column)?;
    match plan {
        LogicalPlan::Aggregate(aggregate) => output_of(aggregate, index),
        LogicalPlan::Projection(projection) => {
            aggregate_output(&projection.input, &projection.expr[index])
        }
        LogicalPlan::SubqueryAlias(_)
        | LogicalPlan::Filter(_)
        | LogicalPlan::Sort(_)
        | LogicalPlan::Limit(_) => {
            let input = plan.inputs()[0];
            aggregate_output(input, &Expr::from(input.schema().qualified_field(index)))
        }
        _ => None,
    }
}

/// Continues [`aggregate_output`] at output `index` of `aggregate`. `DISTINCT ON` and a correlated
/// `LIMIT 1` pass values through `first_value`.
fn output_of(aggregate: &Aggregate, index: usize) -> Option<(&Aggregate, usize)> {
    let keys = &aggregate.group_expr;
    if aggregate.schema.fields().len() != keys.len() + aggregate.aggr_expr.len() {
        return None;
    }
    let value = match index.checked_sub(keys.len()) {
        Some(call) => first_value(&aggregate.aggr_expr[call]).map(|(value, _)| value),
        None => Some(&keys[index]),
    };

    // Such an aggregate returns some rows of its input.
    let picks_rows = match &aggregate.aggr_expr[..] {
        [] => true,
        [call] => first_value(call).is_some_and(|(_, order)| order.is_empty()),
        _ => false,
    };
    if picks_rows {
        return aggregate_output(&aggregate.input, value?);
    }
    let key = keys.iter().position(|key| Some(key) == value);
    Some((aggregate, key.unwrap_or(index)))
}

/// Returns the argument and the order of `expr`, if it is a `first_value` of all rows.
fn first_value(expr: &Expr) -> Option<(&Expr, &[SortExpr])> {
    let call = Call::of_aggregate(expr)?;
    let is_first = call.name == "first_value" && call.filter.is_none();
    is_first.then_some((call.arguments.first()?, call.order_by))
}

/// Returns `x` if the aggregate's side of `key` is the largest `x` of a group, unless `x` is nullable.
fn max_argument<'a>(key: &Key<'a>) -> Option<&'a Expr> {
    let keys = &key.aggregate.group_expr;
    let expr = &key.aggregate.aggr_expr[key.output.checked_sub(keys.len())?];
    if let Some((value, order)) = first_value(expr) {
        let first = order.iter().find(|sort| !keys.contains(&sort.expr))?;
        return (first.expr == *value && !first.asc).then_some(value);
    }

    let call = Call::of_aggregate(expr)?;
    let is_max = call.name == "max" && call.filter.is_none();
    call.arguments.first().filter(|_| is_max)
}

/// Returns the keys of `aggregate`, if all are tags that the join compares with the same tag of the
/// rows.
fn joined_tags(
    rows: &Lineage,
    groups: &Lineage,
    aggregate: &Aggregate,
    keys: &[Key<'_>],
) -> Option<Vec<ColumnId>> {
    let joined_tag = |(index, group): (usize, &Expr)| {
        let ExprKind::Tag(tag) = groups.classify(group) else {
            return None;
        };
        let is_joined = keys.iter().any(|key| {
            std::ptr::eq(key.aggregate, aggregate)
                && key.output == index
                && rows.classify(key.row_value) == ExprKind::Tag(tag)
        });
        is_joined.then_some(tag)
    };
    let group_keys = aggregate.group_expr.iter().enumerate();
    group_keys.map(joined_tag).collect()
}

/// Returns whether the series of a matching row passes the filters below the aggregate. Either the
/// row has passed the same filter, or the filter uses only the `joined` tags, which its group shares.
fn accepts_series(groups: &Lineage, rows: &Lineage, joined: &[ColumnId]) -> bool {
    let is_joined = |column: &Column| {
        let tag = groups.provider.table().column(&column.name);
        tag.is_some_and(|tag| joined.contains(&tag.id))
    };
    groups.tag_filters.iter().all(|filter| {
        rows.tag_filters.contains(filter) || filter.column_refs().into_iter().all(is_joined)
    })
}
