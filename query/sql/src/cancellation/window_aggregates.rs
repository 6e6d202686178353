//! Cancellable aggregates over window frames.
//!
//! A window operator computes as many rows as it can without yielding, each from its own frame, so
//! `median(x) OVER (ORDER BY time)` takes quadratic time. Its aggregates therefore check for
//! cancellation before each value, and periodically hand the thread's other tasks to another
//! thread.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use datafusion::arrow::array::ArrayRef;
use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, ExprSchema, Result, ScalarValue};
use datafusion::logical_expr::expr::WindowFunctionParams;
use datafusion::logical_expr::function::AccumulatorArgs;
use datafusion::logical_expr::utils::AggregateOrderSensitivity;
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, Expr, LogicalPlan, ReversedUDAF, SetMonotonicity,
    Signature, WindowFunctionDefinition,
};

use super::hand_off_other_tasks;
use crate::error::Error;
use crate::runtime::cancel::QueryCancellation;
use crate::walk::{WalkPlan, WalkTree};
use crate::workarounds::window::sliding;

/// Wraps every window aggregate of an optimized plan in a `CancellableAggregate`. Window
/// functions are never sent to another node.
pub fn with_cancellable_window_aggregates(
    plan: LogicalPlan,
    cancellation: &Arc<QueryCancellation>,
) -> Result<LogicalPlan> {
    let wrap = |mut subexpr: Expr, input_schema: &DFSchema| {
        if let Expr::WindowFunction(window) = &mut subexpr
            && let WindowFunctionDefinition::AggregateUDF(function) = &mut window.fun
        {
            let is_non_string = |column| {
                input_schema
                    .field_from_column(column)
                    .is_ok_and(|field| !field.data_type().is_string())
            };
            let filters_by_strings = window
                .params
                .filter
                .as_ref()
                .is_some_and(|filter| !filter.column_refs().into_iter().all(is_non_string));
            *function =
                CancellableAggregate::new_udf(function.clone(), cancellation, filters_by_strings);
            return Ok(Transformed::yes(subexpr));
        }
        Ok(Transformed::no(subexpr))
    };

    let plan = plan.transform_up_dyn(|node| {
        let LogicalPlan::Window(window) = &node else {
            return Ok(Transformed::no(node));
        };
        let input_schema = window.input.schema().clone();
        node.map_expressions_dyn(|expression| {
            expression.transform_up_dyn(|subexpr| wrap(subexpr, &input_schema))
        })
    })?;
    Ok(plan.data)
}

/// Returns whether a window aggregate may have a `FILTER` that reads string columns. DataFusion's
/// operator does not expose that.
pub fn may_filter_by_strings(function: &AggregateUDF) -> bool {
    function
        .inner()
        .downcast_ref::<CancellableAggregate>()
        .is_none_or(|aggregate| aggregate.filters_by_strings)
}

/// Wraps an aggregate function with cancellation checks. To the planner it looks like the function
/// itself.
#[derive(Debug)]
struct CancellableAggregate {
    function: Arc<AggregateUDF>,
    cancellation: Arc<QueryCancellation>,
    filters_by_strings: bool,
}

impl CancellableAggregate {
    fn new_udf(
        function: Arc<AggregateUDF>,
        cancellation: &Arc<QueryCancellation>,
        filters_by_strings: bool,
    ) -> Arc<AggregateUDF> {
        Arc::new(AggregateUDF::new_from_impl(CancellableAggregate {
            function,
            cancellation: cancellation.clone(),
            filters_by_strings,
        }))
    }

    fn wrap_accumulator(&self, inner: Box<dyn Accumulator>) -> Box<dyn Accumulator> {
        Box::new(CancellableAccumulator {
            inner,
            cancellation: self.cancellation.clone(),
        })
    }
}

impl AggregateUDFImpl for CancellableAggregate {
    fn name(&self) -> &str {
        self.function.name()
    }

    fn window_function_schema_name(&self, params: &WindowFunctionParams) -> Result<String> {
        self.function.inner().window_function_schema_name(params)
    }

    fn window_function_display_name(&self, params: &WindowFunctionParams) -> Result<String> {
        self.function.inner().window_function_display_name(params)
    }

    fn signature(&self) -> &Signature {
        self.function.signature()
    }

    fn coerce_types(&self, arg_types: &[DataType]) -> Result<Vec<DataType>> {
        self.function.inner().coerce_types(arg_types)
    }

    fn return_type(&self, arg_types: &[DataType]) -> Result<DataType> {
        self.function.inner().return_type(arg_types)
    }

    fn return_field(&self, arg_fields: &[FieldRef]) -> Result<FieldRef> {
        self.function.inner().return_field(arg_fields)
    }

    fn is_nullable(&self) -> bool {
        self.function.inner().is_nullable()
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        Ok(self.wrap_accumulator(self.function.inner().accumulator(args)?))
    }

    fn create_sliding_accumulator(
        &self,
        args: AccumulatorArgs<'_>,
    ) -> Result<Box<dyn Accumulator>> {
        Ok(
            self.wrap_accumulator(match sliding::sliding_accumulator(self.name(), &args) {
                Some(custom) => custom,
                None => self.function.inner().create_sliding_accumulator(args)?,
            }),
        )
    }

    fn order_sensitivity(&self) -> AggregateOrderSensitivity {
        self.function.inner().order_sensitivity()
    }

    /// Disables reversal. To save a sort, DataFusion would compute the window backwards, which
    /// reverses the list of `array_agg`.
    fn reverse_expr(&self) -> ReversedUDAF {
        ReversedUDAF::NotSupported
    }

    fn default_value(&self, data_type: &DataType) -> Result<ScalarValue> {
        self.function.inner().default_value(data_type)
    }

    /// Disables monotonicity. DataFusion would assume that the output is sorted, regardless of
    /// partitions, frames and NULLs, and drop an `ORDER BY` (datafusion-physical-plan 55.2,
    /// `window_equivalence_properties`).
    fn set_monotonicity(&self, _kind: &DataType) -> SetMonotonicity {
        SetMonotonicity::NotMonotonic
    }
}

impl PartialEq for CancellableAggregate {
    fn eq(&self, other: &CancellableAggregate) -> bool {
        self.function == other.function && self.filters_by_strings == other.filters_by_strings
    }
}

impl Eq for CancellableAggregate {}

impl Hash for CancellableAggregate {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.function.hash(state);
    }
}

#[derive(Debug)]
struct CancellableAccumulator {
    inner: Box<dyn Accumulator>,
    cancellation: Arc<QueryCancellation>,
}

impl Accumulator for CancellableAccumulator {
    fn evaluate(&mut self) -> Result<ScalarValue> {
        self.cancellation.check().map_err(Error::into_datafusion)?;
        hand_off_other_tasks();
        self.inner.evaluate()
    }

    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.inner.update_batch(values)
    }

    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.inner.retract_batch(values)
    }

    fn supports_retract_batch(&self) -> bool {
        self.inner.supports_retract_batch()
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        self.inner.state()
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        self.inner.merge_batch(states)
    }

    fn size(&self) -> usize {
        self.inner.size()
    }
}
