//! Passes non-view strings to aggregates that store individual values, such as
//! `array_agg(app ORDER BY time)`, `nth_value(app, 2)` and `max([app])`.
//!
//! In DataFusion 55.2 each stored string view gets its own 8 KiB buffer, which is not reported to
//! the memory pool (datafusion-common, `ScalarValue::to_array_of_size`). Emitting the groups then
//! takes quadratic time in a single call that cannot be cancelled:
//!
//! `SELECT max([arrow_cast(lpad(value::TEXT, 30), 'Utf8View')]) FROM range(30000) GROUP BY value`
//!
//! Stock DataFusion returns the right result after tens of seconds. Here the arguments are cast to
//! non-view types and the results are cast back.

use std::collections::HashSet;
use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Column, DFSchema, Result};
use datafusion::logical_expr::expr::AggregateFunction;
use datafusion::logical_expr::{Aggregate, Expr, ExprSchemable, LogicalPlan, Projection, cast};

use crate::expr_util::rewrite_node_exprs;
use crate::walk::WalkTree;
use crate::workarounds::ordering::duplicate_keys::dedup_sort_keys;

/// Casts the view-typed arguments of the affected aggregates. Runs on the optimized plan.
pub fn cast_view_arguments(plan: LogicalPlan) -> Result<LogicalPlan> {
    let plan = plan.transform_up_dyn(|plan_node| {
        let LogicalPlan::Aggregate(original) = &plan_node else {
            return Ok(Transformed::no(plan_node));
        };
        if original.group_expr.is_empty() {
            return Ok(Transformed::no(plan_node));
        }

        let input_schema = original.input.schema().clone();
        let output_schema = original.schema.clone();
        let plan_node =
            rewrite_node_exprs(plan_node, |expression| {
                expression.transform_up_dyn(|expr| match expr {
                    Expr::AggregateFunction(call) => Ok(cast_call_arguments(call, &input_schema)?
                        .update_data(Expr::AggregateFunction)),
                    other => Ok(Transformed::no(other)),
                })
            })?;

        match plan_node {
            Transformed {
                data: LogicalPlan::Aggregate(aggregate),
                transformed: true,
                ..
            } => cast_back(aggregate, &output_schema).map(Transformed::yes),
            unchanged => Ok(unchanged),
        }
    })?;
    Ok(plan.data)
}

fn cast_call_arguments(
    mut call: AggregateFunction,
    input_schema: &DFSchema,
) -> Result<Transformed<AggregateFunction>> {
    let is_ordered = !call.params.order_by.is_empty();
    let stores_any_type = match call.func.name() {
        "nth_value" => true,
        "array_agg" if is_ordered => true,
        "string_agg" if is_ordered || call.params.distinct => true,
        "min" | "max" | "first_value" | "last_value" => false,
        _ => return Ok(Transformed::no(call)),
    };
    let values: Vec<&mut Expr> = call
        .params
        .args
        .iter_mut()
        .chain(call.params.order_by.iter_mut().map(|key| &mut key.expr))
        .collect();
    let arg_types = values
        .iter()
        .map(|value| value.get_type(input_schema))
        .collect::<Result<Vec<_>>>()?;

    let stores_scalars = stores_any_type || arg_types.iter().any(DataType::is_nested);

    let Some(target_types) = arg_types
        .iter()
        .map(non_view_type)
        .collect::<Option<Vec<_>>>()
        .filter(|types| stores_scalars && *types != arg_types)
    else {
        return Ok(Transformed::no(call));
    };

    for (value, data_type) in values.into_iter().zip(target_types) {
        *value = match &*value {
            // The separator of `string_agg` must remain a literal.
            Expr::Literal(constant, metadata) => {
                Expr::Literal(constant.cast_to(&data_type)?, metadata.clone())
            }
            other => other.clone().cast_to(&data_type, input_schema)?,
        };
    }
    dedup_sort_keys(&mut call.params.order_by, input_schema);
    Ok(Transformed::yes(call))
}

/// Returns the equivalent type without views, or `None` for a struct with duplicate field names,
/// which a cast would confuse because it matches fields by name.
fn non_view_type(data_type: &DataType) -> Option<DataType> {
    let convert_field = |field: &FieldRef| {
        Some(Arc::new(
            field
                .as_ref()
                .clone()
                .with_data_type(non_view_type(field.data_type())?),
        ))
    };
    Some(match data_type {
        DataType::Utf8View => DataType::LargeUtf8,
        DataType::BinaryView => DataType::LargeBinary,
        DataType::List(field) => DataType::List(convert_field(field)?),
        DataType::LargeList(field) => DataType::LargeList(convert_field(field)?),
        DataType::FixedSizeList(field, length) => {
            DataType::FixedSizeList(convert_field(field)?, *length)
        }
        DataType::Map(entries, is_sorted) => DataType::Map(convert_field(entries)?, *is_sorted),
        DataType::Struct(fields)
            if fields
                .iter()
                .map(|field| field.name())
                .collect::<HashSet<_>>()
                .len()
                < fields.len() =>
        {
            return None;
        }
        DataType::Struct(fields) => {
            DataType::Struct(fields.iter().map(convert_field).collect::<Option<_>>()?)
        }
        other => other.clone(),
    })
}

/// Adds a projection that restores the output types that the parent nodes were planned with.
fn cast_back(aggregate: Aggregate, output_schema: &DFSchema) -> Result<LogicalPlan> {
    let aggregate = LogicalPlan::Aggregate(Aggregate::try_new(
        aggregate.input,
        aggregate.group_expr,
        aggregate.aggr_expr,
    )?);

    let columns =
        output_schema
            .iter()
            .zip(aggregate.schema().fields())
            .map(|((table, expected), actual)| {
                let column = Expr::Column(Column::new(table.cloned(), expected.name()));
                if expected.data_type() == actual.data_type() {
                    column
                } else {
                    cast(column, expected.data_type().clone())
                        .alias_qualified(table.cloned(), expected.name())
                }
            });

    Ok(LogicalPlan::Projection(Projection::try_new(
        columns.collect(),
        Arc::new(aggregate),
    )?))
}
