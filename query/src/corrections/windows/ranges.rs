//! `RANGE` frames, which any window has that is ordered and names no other.
//!
//! DataFusion takes it for a mistake of its own where the order is by a span of time, a time of day or whatever else it cannot count with, also if
//! nothing is to be counted; and a number without a unit for months where the order is by a time (datafusion-optimizer 55.2,
//! `coerce_window_frame`). A frame that reaches to the ends or to the row's peers is the same in `GROUPS`; the others are refused.

use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, plan_err};
use datafusion::logical_expr::type_coercion::is_datetime;
use datafusion::logical_expr::{Expr, ExprSchemable, LogicalPlan, WindowFrame, WindowFrameBound, WindowFrameUnits};
use datafusion::optimizer::AnalyzerRule;

use crate::expressions::all_changed_by_type;

/// The rule. It comes before the types are agreed on.
#[derive(Debug)]
pub(crate) struct Ranges;

impl AnalyzerRule for Ranges {
    fn name(&self) -> &str {
        "ranges"
    }

    fn analyze(&self, plan: LogicalPlan, _config: &ConfigOptions) -> Result<LogicalPlan> {
        Ok(all_changed_by_type(plan, with_frame_that_suits)?.transform_up_with_subqueries(named_alike)?.data)
    }
}

/// A call with another frame keeps its name by an alias. Those beside it get one too: else DataFusion writes what they are ordered by in two ways
/// when it computes that once, and takes it for two orders.
fn named_alike(step: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    let has_alias = |call: &Expr| matches!(call, Expr::Alias(_));
    if !matches!(&step, LogicalPlan::Window(window) if window.window_expr.iter().any(has_alias)) {
        return Ok(Transformed::no(step));
    }
    step.map_expressions(|call| {
        let name = call.schema_name().to_string();
        Ok(Transformed::yes(if has_alias(&call) { call } else { call.alias(name) }))
    })
}

fn with_frame_that_suits(mut part: Expr, given: &DFSchema) -> Result<Transformed<Expr>> {
    let Expr::WindowFunction(call) = &mut part else { return Ok(Transformed::no(part)) };
    let frame = &call.params.window_frame;
    // What has no type is refused by the next rule.
    let kind = call.params.order_by.first().and_then(|by| by.expr.get_type(given).ok());
    let Some(kind) = kind.filter(|_| frame.units == WindowFrameUnits::Range) else { return Ok(Transformed::no(part)) };
    let offsets: Vec<&str> = [&frame.start_bound, &frame.end_bound].into_iter().filter_map(offset).collect();
    if is_datetime(&kind) {
        return match offsets.iter().find(|far| far.trim().parse::<f64>().is_ok_and(|far| far != 0.0)) {
            Some(far) => {
                plan_err!("RANGE {far} over times has no unit: say which, as in INTERVAL '{far} seconds' or INTERVAL '{far} days'")
            }
            None => Ok(Transformed::no(part)),
        };
    }
    if is_counted_with(&kind) {
        return Ok(Transformed::no(part));
    }
    if let Some(far) = offsets.first() {
        return plan_err!("RANGE cannot reach {far} far where the order is by {kind}: order by a number or a time, or count ROWS");
    }
    call.params.window_frame = WindowFrame::new_bounds(WindowFrameUnits::Groups, frame.start_bound.clone(), frame.end_bound.clone());
    Ok(Transformed::yes(part))
}

/// How far a bound is from its row, as it was written.
fn offset(bound: &WindowFrameBound) -> Option<&str> {
    match bound {
        WindowFrameBound::Preceding(far) | WindowFrameBound::Following(far) => far.try_as_str().flatten(),
        WindowFrameBound::CurrentRow => None,
    }
}

/// Whether DataFusion takes an order by this type.
fn is_counted_with(kind: &DataType) -> bool {
    match kind {
        DataType::Dictionary(_, values) => is_counted_with(values),
        DataType::List(_) | DataType::LargeList(_) | DataType::FixedSizeList(..) | DataType::Boolean | DataType::Null => true,
        _ => kind.is_numeric() || kind.is_string(),
    }
}
