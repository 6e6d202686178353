//! Chooses the type of operands that mix instants and wall-clock times.
//!
//! PostgreSQL converts the wall-clock times to instants. DataFusion would do the reverse, which
//! merges the two instants of a repeated hour and hides `time` from pruning.

use std::cell::Cell;

use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::expr::{Between, InList};
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{BinaryExpr, Expr, ExprSchemable, LogicalPlan, Operator, cast};
use datafusion::optimizer::AnalyzerRule;

use super::{INSTANT, is_date, is_instant, is_wall_clock, wall_clock_type};
use crate::expr_util::rewrite_node_exprs;
use crate::functions::buckets::Alignment;
use crate::walk::{WalkPlan, WalkTree};

/// Analyzer rule that adds the casts. It runs before all other rules for timestamps.
#[derive(Debug)]
pub struct UnifyTimestampOperands;

impl AnalyzerRule for UnifyTimestampOperands {
    fn name(&self) -> &str {
        "unify_timestamp_operands"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        let has_changed = Cell::new(false);
        let plan = plan.transform_up_with_subqueries_dyn(|node| {
            let schema = merge_schema(&node.inputs());
            let node = rewrite_node_exprs(node, |expr| {
                expr.transform_up_dyn(|expr| Ok(unify(expr, &schema)))
            })?;

            // A cast can change the type of a column in all nodes above.
            has_changed.set(has_changed.get() || node.transformed);
            if has_changed.get() {
                node.data.recompute_schema().map(Transformed::yes)
            } else {
                Ok(node)
            }
        })?;
        Ok(plan.data)
    }
}

pub(super) fn unify(mut expr: Expr, schema: &DFSchema) -> Transformed<Expr> {
    let is_changed = match &mut expr {
        Expr::ScalarFunction(call)
            if ["time_bucket", "time_bucket_gapfill", "date_bin"].contains(&call.name()) =>
        {
            unify_bucket_arguments(&mut call.args, schema)
        }
        other => unify_operands(operands(other), schema),
    };
    Transformed::new_transformed(expr, is_changed)
}

/// Returns the operands of `expr` that need a common type.
fn operands(expr: &mut Expr) -> Vec<&mut Expr> {
    use Operator::{Eq, Gt, GtEq, IsDistinctFrom, IsNotDistinctFrom, Lt, LtEq, Minus, NotEq};
    match expr {
        Expr::BinaryExpr(BinaryExpr {
            left,
            op: Eq | NotEq | Lt | LtEq | Gt | GtEq | IsDistinctFrom | IsNotDistinctFrom | Minus,
            right,
        }) => vec![left, right],
        Expr::Between(Between {
            expr, low, high, ..
        }) => vec![expr, low, high],
        Expr::InList(InList { expr, list, .. }) => list.iter_mut().chain([&mut **expr]).collect(),
        Expr::Case(case) => {
            let results = case.when_then_expr.iter_mut().map(|(_, then)| then);
            let results = results.chain(&mut case.else_expr);
            results.map(|result| &mut **result).collect()
        }
        Expr::ScalarFunction(call) => match call.name() {
            "coalesce" | "nvl" | "nullif" | "greatest" | "least" | "make_array" => {
                call.args.iter_mut().collect()
            }
            _ => Vec::new(),
        },
        _ => Vec::new(),
    }
}

fn unify_operands(operands: Vec<&mut Expr>, schema: &DFSchema) -> bool {
    let mut has_instant = false;
    let mut wall_clocks = Vec::new();
    for operand in operands {
        match operand.get_type(schema) {
            Ok(data_type) if is_wall_clock(&data_type) => wall_clocks.push(operand),
            Ok(data_type) => has_instant |= is_instant(&data_type),
            Err(_) => {}
        }
    }

    let is_mixed = has_instant && !wall_clocks.is_empty();
    for operand in wall_clocks.into_iter().filter(|_| is_mixed) {
        cast_in_place(operand, INSTANT);
    }
    is_mixed
}

/// Makes the origin of a bucket function the same kind of timestamp as its time.
fn unify_bucket_arguments(arguments: &mut [Expr], schema: &DFSchema) -> bool {
    let [_, time, rest @ ..] = arguments else {
        return false;
    };
    let time_type = time.get_type(schema).unwrap_or(DataType::Null);
    if is_date(&time_type) {
        cast_in_place(time, wall_clock_type());
    }

    let is_origin = |argument: &&mut Expr| match argument.as_literal() {
        Some(value) if let Some(Some(text)) = value.try_as_str() => Alignment::is_origin(text),
        _ => (argument.get_type(schema)).is_ok_and(|data_type| data_type.is_temporal()),
    };
    let Some(origin) = rest.first_mut().filter(is_origin) else {
        return is_date(&time_type);
    };

    if is_date(&time_type) || is_wall_clock(&time_type) {
        // The functions take an instant as their origin. As a number, it is not converted.
        cast_in_place(origin, wall_clock_type());
        cast_in_place(origin, DataType::Int64);
    }
    cast_in_place(origin, INSTANT);
    true
}

fn cast_in_place(expr: &mut Expr, data_type: DataType) {
    *expr = cast(std::mem::take(expr), data_type);
}
