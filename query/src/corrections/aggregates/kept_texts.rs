//! `array_agg(app ORDER BY time)`, `nth_value(app, 2)` and `max([app])` of each of many groups.
//!
//! These keep their values one by one, and a text that is a view then has a buffer of 8 KiB, of which the memory pool is not told (datafusion-common 55.2,
//! `ScalarValue::to_array_of_size`). Putting the groups together takes the square of their number, in one call that cannot be stopped. Here they get
//! plain texts, and what they give is cast back.

use std::collections::HashSet;
use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::tree_node::{Transformed, TreeNode};
use datafusion::common::{Column, DFSchema, Result};
use datafusion::logical_expr::expr::AggregateFunction;
use datafusion::logical_expr::{Aggregate, Expr, ExprSchemable, LogicalPlan, Projection, cast};

use crate::corrections::orders::ordered_once::without_repeats;
use crate::expressions::changed;

/// The plan, once it is optimised, with such aggregates.
pub(crate) fn as_plain_texts(plan: LogicalPlan) -> Result<LogicalPlan> {
    let plan = plan.transform_up(|step| {
        let LogicalPlan::Aggregate(before) = &step else { return Ok(Transformed::no(step)) };
        if before.group_expr.is_empty() {
            return Ok(Transformed::no(step));
        }
        let (given, promised) = (before.input.schema().clone(), before.schema.clone());
        let step = changed(step, |expression| {
            expression.transform_up(|part| match part {
                Expr::AggregateFunction(call) => Ok(without_views(call, &given)?.update_data(Expr::AggregateFunction)),
                other => Ok(Transformed::no(other)),
            })
        })?;
        match step {
            Transformed { data: LogicalPlan::Aggregate(groups), transformed: true, .. } => {
                cast_back(groups, &promised).map(Transformed::yes)
            }
            same => Ok(same),
        }
    })?;
    Ok(plan.data)
}

fn without_views(mut call: AggregateFunction, given: &DFSchema) -> Result<Transformed<AggregateFunction>> {
    let (is_ordered, is_distinct) = (!call.params.order_by.is_empty(), call.params.distinct);
    let values: Vec<&mut Expr> = call.params.args.iter_mut().chain(call.params.order_by.iter_mut().map(|by| &mut by.expr)).collect();
    let kinds = values.iter().map(|value| value.get_type(given)).collect::<Result<Vec<_>>>()?;
    let keeps_one_by_one = match call.func.name() {
        "nth_value" => true,
        "array_agg" => is_ordered,
        "string_agg" => is_ordered || is_distinct,
        "min" | "max" | "first_value" | "last_value" => kinds.iter().any(DataType::is_nested),
        _ => false,
    };
    let plain_kinds = kinds.iter().map(plain).collect::<Option<Vec<_>>>();
    let Some(plain_kinds) = plain_kinds.filter(|plain| keeps_one_by_one && *plain != kinds) else { return Ok(Transformed::no(call)) };
    for (value, kind) in values.into_iter().zip(plain_kinds) {
        *value = match &*value {
            // `string_agg` knows its separator only as that.
            Expr::Literal(constant, notes) => Expr::Literal(constant.cast_to(&kind)?, notes.clone()),
            other => other.clone().cast_to(&kind, given)?,
        };
    }
    without_repeats(&mut call.params.order_by, given);
    Ok(Transformed::yes(call))
}

/// The type without views; `None` where a cast, which goes by names, would take one field for another.
fn plain(kind: &DataType) -> Option<DataType> {
    let within = |field: &FieldRef| Some(Arc::new(field.as_ref().clone().with_data_type(plain(field.data_type())?)));
    Some(match kind {
        DataType::Utf8View => DataType::LargeUtf8,
        DataType::BinaryView => DataType::LargeBinary,
        DataType::List(field) => DataType::List(within(field)?),
        DataType::LargeList(field) => DataType::LargeList(within(field)?),
        DataType::FixedSizeList(field, length) => DataType::FixedSizeList(within(field)?, *length),
        DataType::Map(entries, is_sorted) => DataType::Map(within(entries)?, *is_sorted),
        DataType::Struct(fields) if fields.iter().map(|field| field.name()).collect::<HashSet<_>>().len() < fields.len() => return None,
        DataType::Struct(fields) => DataType::Struct(fields.iter().map(within).collect::<Option<_>>()?),
        other => other.clone(),
    })
}

/// The groups, with the types that the steps above were planned for.
fn cast_back(groups: Aggregate, promised: &DFSchema) -> Result<LogicalPlan> {
    let groups = LogicalPlan::Aggregate(Aggregate::try_new(groups.input, groups.group_expr, groups.aggr_expr)?);
    let columns = promised.iter().zip(groups.schema().fields()).map(|((table, wanted), got)| {
        let column = Expr::Column(Column::new(table.cloned(), wanted.name()));
        match wanted.data_type() == got.data_type() {
            true => column,
            false => cast(column, wanted.data_type().clone()).alias_qualified(table.cloned(), wanted.name()),
        }
    });
    Ok(LogicalPlan::Projection(Projection::try_new(columns.collect(), Arc::new(groups))?))
}
