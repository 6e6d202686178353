//! Handles NULL sort keys in `RANGE BETWEEN … AND n PRECEDING` frames.
//!
//! All rows with a NULL key are peers and belong to each other's frame. DataFusion 55.2 assumes
//! that such a frame never needs later rows, and evaluates it one batch at a time (datafusion-expr,
//! `WindowFrame::new_bounds`):
//!
//! ```sql
//! SELECT min(n) FROM (SELECT count(*) OVER (ORDER BY nullif(value, value) RANGE BETWEEN 3
//! PRECEDING AND 1 PRECEDING) AS n FROM range(20000))
//! -- correct: 20000
//! -- stock: 8192
//! ```
//!
//! If the key is nullable, [`BufferNullableRangeWindows`] evaluates the window over whole
//! partitions.

use std::sync::Arc;

use datafusion::arrow::datatypes::Schema;
use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::logical_expr::{WindowFrameBound, WindowFrameUnits};
use datafusion::physical_expr::window::WindowExpr;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::windows::{BoundedWindowAggExec, WindowAggExec};
use datafusion::physical_plan::{ExecutionPlan, InputOrderMode};

use crate::walk::WalkTree;

/// Physical optimizer rule that replaces the affected `BoundedWindowAggExec` with `WindowAggExec`.
/// Runs last, because DataFusion chooses the operator again whenever it moves sorts.
#[derive(Debug)]
pub struct BufferNullableRangeWindows;

impl PhysicalOptimizerRule for BufferNullableRangeWindows {
    fn name(&self) -> &str {
        "BufferNullableRangeWindows"
    }

    fn schema_check(&self) -> bool {
        true
    }

    fn optimize(
        &self,
        plan: Arc<dyn ExecutionPlan>,
        _config: &ConfigOptions,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let plan = plan.transform_up_dyn(|operator| {
            let Some(window) = operator.downcast_ref::<BoundedWindowAggExec>() else {
                return Ok(Transformed::no(operator));
            };

            let functions = window.window_expr();
            let input = window.input();
            // `WindowAggExec` requires the rows of each partition to be contiguous.
            let is_sorted = window.input_order_mode == InputOrderMode::Sorted;
            if !is_sorted
                || !functions
                    .iter()
                    .any(|function| needs_whole_partition(function, &input.schema()))
            {
                return Ok(Transformed::no(operator));
            }

            let buffered = WindowAggExec::try_new(
                functions.to_vec(),
                input.clone(),
                !window.partition_keys().is_empty(),
            )?;
            Ok(Transformed::yes(
                Arc::new(buffered) as Arc<dyn ExecutionPlan>
            ))
        })?;
        Ok(plan.data)
    }
}

fn needs_whole_partition(function: &Arc<dyn WindowExpr>, input: &Schema) -> bool {
    let frame = function.get_window_frame();
    let ends_before = matches!(&frame.end_bound, WindowFrameBound::Preceding(n) if !n.is_null());
    let may_be_null = || {
        function
            .order_by()
            .iter()
            .any(|key| key.expr.nullable(input).unwrap_or(true))
    };
    frame.units == WindowFrameUnits::Range && ends_before && may_be_null()
}
