//! Fixes or rejects `RANGE` frames, which are the default for any window with `ORDER BY`.
//!
//! DataFusion 55.2 raises an internal error if the sort key is a duration, a time of day or another
//! type without range arithmetic, even if the frame has no offset. Over timestamps it reads a
//! unitless offset as months (datafusion-optimizer, `coerce_window_frame`):
//!
//! ```sql
//! SELECT rank() OVER (ORDER BY to_timestamp(value) - to_timestamp(0)) FROM range(2)
//! -- correct: 1; 2
//! -- stock: error: Cannot run range queries on datatype: Duration(ns)
//! ```
//!
//! A frame without offsets is rewritten to the equivalent `GROUPS` frame; the other cases are
//! rejected.
//!
//! A further case:
//!
//! ```sql
//! -- A unitless offset over timestamps.
//! SELECT count(*) OVER (ORDER BY to_timestamp(value * 86400) RANGE 1 PRECEDING) FROM range(3)
//! -- correct: error: offset
//! -- stock: 1; 2; 3
//! ```

use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, plan_err};
use datafusion::logical_expr::type_coercion::is_datetime;
use datafusion::logical_expr::{
    Expr, ExprSchemable, LogicalPlan, WindowFrame, WindowFrameBound, WindowFrameUnits,
};
use datafusion::optimizer::AnalyzerRule;

use crate::expr_util::rewrite_all_exprs_with_schema;
use crate::walk::WalkPlan;

/// Analyzer rule that rewrites and validates `RANGE` frames. Runs before type coercion.
#[derive(Debug)]
pub struct RewriteRangeFrames;

impl AnalyzerRule for RewriteRangeFrames {
    fn name(&self) -> &str {
        "rewrite_range_frames"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        Ok(rewrite_all_exprs_with_schema(plan, rewrite_frame)?
            .transform_up_with_subqueries_dyn(alias_sibling_calls)?
            .data)
    }
}

/// Aliases all calls of a window node if one of them has an alias, as a rewritten call does to keep
/// its name. Otherwise common subexpression elimination spells their shared sort key in two ways,
/// and DataFusion sees two different orderings.
fn alias_sibling_calls(plan_node: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    let has_alias = |call: &Expr| matches!(call, Expr::Alias(_));
    if !matches!(&plan_node, LogicalPlan::Window(window) if window.window_expr.iter().any(has_alias))
    {
        return Ok(Transformed::no(plan_node));
    }
    plan_node.map_expressions_dyn(|call| {
        let name = call.schema_name().to_string();
        Ok(Transformed::yes(if has_alias(&call) {
            call
        } else {
            call.alias(name)
        }))
    })
}

fn rewrite_frame(mut expr: Expr, schema: &DFSchema) -> Result<Transformed<Expr>> {
    let Expr::WindowFunction(call) = &mut expr else {
        return Ok(Transformed::no(expr));
    };

    let frame = &call.params.window_frame;
    // Type coercion reports an expression without a valid type.
    let Some(data_type) = call
        .params
        .order_by
        .first()
        .and_then(|key| key.expr.get_type(schema).ok())
        .filter(|_| frame.units == WindowFrameUnits::Range)
    else {
        return Ok(Transformed::no(expr));
    };

    let offsets: Vec<&str> = [&frame.start_bound, &frame.end_bound]
        .into_iter()
        .filter_map(bound_offset)
        .collect();
    if is_datetime(&data_type) {
        return match offsets.iter().find(|distance| {
            distance
                .trim()
                .parse::<f64>()
                .is_ok_and(|distance| distance != 0.0)
        }) {
            Some(distance) => {
                plan_err!(
                    "RANGE offset {distance} over timestamps has no unit; use INTERVAL \
                     '{distance} seconds' or INTERVAL '{distance} days'"
                )
            }
            None => Ok(Transformed::no(expr)),
        };
    }

    if supports_range_frames(&data_type) {
        return Ok(Transformed::no(expr));
    }
    if let Some(distance) = offsets.first() {
        return plan_err!(
            "RANGE offset {distance} is not supported for a sort key of type {data_type}; order \
             by a number or timestamp, or use ROWS"
        );
    }

    call.params.window_frame = WindowFrame::new_bounds(
        WindowFrameUnits::Groups,
        frame.start_bound.clone(),
        frame.end_bound.clone(),
    );
    Ok(Transformed::yes(expr))
}

/// Returns the offset of a frame bound as it was written.
fn bound_offset(bound: &WindowFrameBound) -> Option<&str> {
    match bound {
        WindowFrameBound::Preceding(distance) | WindowFrameBound::Following(distance) => {
            distance.try_as_str().flatten()
        }
        WindowFrameBound::CurrentRow => None,
    }
}

/// Returns whether DataFusion supports `RANGE` frames over this non-datetime type.
fn supports_range_frames(data_type: &DataType) -> bool {
    match data_type {
        DataType::Dictionary(_, values) => supports_range_frames(values),
        DataType::List(_)
        | DataType::LargeList(_)
        | DataType::FixedSizeList(..)
        | DataType::Boolean
        | DataType::Null => true,
        _ => data_type.is_numeric() || data_type.is_string(),
    }
}
