//! `RANGE BETWEEN … AND n PRECEDING` has all rows with a key that is NULL in the frame of each of them.
//!
//! DataFusion takes such a frame to need no later row (datafusion-expr 55.2, `WindowFrame::new_bounds`), and counts those of one batch
//! without the next. Where there may be NULL, [`NullKeys`] gives the function all rows of a partition at once.

use std::sync::Arc;

use datafusion::arrow::datatypes::Schema;
use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode};
use datafusion::logical_expr::{WindowFrameBound, WindowFrameUnits};
use datafusion::physical_expr::window::WindowExpr;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::windows::{BoundedWindowAggExec, WindowAggExec};
use datafusion::physical_plan::{ExecutionPlan, InputOrderMode};

/// The optimizer rule. It comes last: DataFusion chooses the step anew whenever it moves sorts.
#[derive(Debug)]
pub(crate) struct NullKeys;

impl PhysicalOptimizerRule for NullKeys {
    fn name(&self) -> &str {
        "NullKeys"
    }

    fn schema_check(&self) -> bool {
        true
    }

    fn optimize(&self, plan: Arc<dyn ExecutionPlan>, _config: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
        let plan = plan.transform_up(|step| {
            let Some(window) = step.downcast_ref::<BoundedWindowAggExec>() else { return Ok(Transformed::no(step)) };
            let (functions, input) = (window.window_expr(), window.input());
            // Only where the rows of a partition come together can they be held.
            let is_sorted = window.input_order_mode == InputOrderMode::Sorted;
            if !is_sorted || !functions.iter().any(|function| needs_all(function, &input.schema())) {
                return Ok(Transformed::no(step));
            }
            let whole = WindowAggExec::try_new(functions.to_vec(), input.clone(), !window.partition_keys().is_empty())?;
            Ok(Transformed::yes(Arc::new(whole) as Arc<dyn ExecutionPlan>))
        })?;
        Ok(plan.data)
    }
}

fn needs_all(function: &Arc<dyn WindowExpr>, input: &Schema) -> bool {
    let frame = function.get_window_frame();
    let ends_before = matches!(&frame.end_bound, WindowFrameBound::Preceding(n) if !n.is_null());
    let may_be_null = || function.order_by().iter().any(|by| by.expr.nullable(input).unwrap_or(true));
    frame.units == WindowFrameUnits::Range && ends_before && may_be_null()
}
