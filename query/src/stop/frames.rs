//! Aggregates over window frames that can be stopped.
//!
//! A window step computes all rows that it can in one go, each from its frame: `median(x) OVER (ORDER BY time)` takes the square of their number. So
//! its aggregates ask before each value whether the query may go on, and let the other tasks of their thread go on meanwhile.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use datafusion::arrow::array::ArrayRef;
use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::tree_node::{Transformed, TreeNode};
use datafusion::common::{DFSchema, ExprSchema, Result, ScalarValue};
use datafusion::logical_expr::expr::WindowFunctionParams;
use datafusion::logical_expr::function::AccumulatorArgs;
use datafusion::logical_expr::utils::AggregateOrderSensitivity;
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, Expr, LogicalPlan, ReversedUDAF, SetMonotonicity, Signature, WindowFunctionDefinition,
};

use super::{Stop, hand_on};
use crate::corrections::windows::moving;
use crate::error::Error;

/// The plan, once it is optimised, with such aggregates in all its windows. These are never sent to another node.
pub(crate) fn stoppable_frames(plan: LogicalPlan, stop: &Arc<Stop>) -> Result<LogicalPlan> {
    let checked = |mut part: Expr, given: &DFSchema| {
        if let Expr::WindowFunction(window) = &mut part
            && let WindowFunctionDefinition::AggregateUDF(function) = &mut window.fun
        {
            let is_no_text = |column| given.field_from_column(column).is_ok_and(|field| !field.data_type().is_string());
            let filters_by_texts = window.params.filter.as_ref().is_some_and(|filter| !filter.column_refs().into_iter().all(is_no_text));
            *function = CheckedAggregate::of(function.clone(), stop, filters_by_texts);
            return Ok(Transformed::yes(part));
        }
        Ok(Transformed::no(part))
    };
    let plan = plan.transform_up(|step| {
        let LogicalPlan::Window(window) = &step else { return Ok(Transformed::no(step)) };
        let given = window.input.schema().clone();
        step.map_expressions(|expression| expression.transform_up(|part| checked(part, &given)))
    })?;
    Ok(plan.data)
}

/// Whether a window's aggregate may have a FILTER that reads texts. DataFusion's step does not tell.
pub(crate) fn may_filter_by_texts(function: &AggregateUDF) -> bool {
    function.inner().downcast_ref::<CheckedAggregate>().is_none_or(|checked| checked.filters_by_texts)
}

/// To whoever plans a window it is the function itself.
#[derive(Debug)]
struct CheckedAggregate {
    function: Arc<AggregateUDF>,
    stop: Arc<Stop>,
    filters_by_texts: bool,
}

impl CheckedAggregate {
    fn of(function: Arc<AggregateUDF>, stop: &Arc<Stop>, filters_by_texts: bool) -> Arc<AggregateUDF> {
        Arc::new(AggregateUDF::new_from_impl(CheckedAggregate { function, stop: stop.clone(), filters_by_texts }))
    }

    fn checked(&self, inner: Box<dyn Accumulator>) -> Box<dyn Accumulator> {
        Box::new(CheckedAccumulator { inner, stop: self.stop.clone() })
    }
}

impl AggregateUDFImpl for CheckedAggregate {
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

    fn coerce_types(&self, given: &[DataType]) -> Result<Vec<DataType>> {
        self.function.inner().coerce_types(given)
    }

    fn return_type(&self, given: &[DataType]) -> Result<DataType> {
        self.function.inner().return_type(given)
    }

    fn return_field(&self, given: &[FieldRef]) -> Result<FieldRef> {
        self.function.inner().return_field(given)
    }

    fn is_nullable(&self) -> bool {
        self.function.inner().is_nullable()
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        Ok(self.checked(self.function.inner().accumulator(args)?))
    }

    fn create_sliding_accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        Ok(self.checked(match moving::accumulator(self.name(), &args) {
            Some(ours) => ours,
            None => self.function.inner().create_sliding_accumulator(args)?,
        }))
    }

    fn order_sensitivity(&self) -> AggregateOrderSensitivity {
        self.function.inner().order_sensitivity()
    }

    /// To save a sort DataFusion would compute the window from its other end, and with it turn the list of `array_agg` round.
    fn reverse_expr(&self) -> ReversedUDAF {
        ReversedUDAF::NotSupported
    }

    fn default_value(&self, kind: &DataType) -> Result<ScalarValue> {
        self.function.inner().default_value(kind)
    }

    /// Of one that only grows DataFusion would take the values to be sorted, whatever partitions, frames and NULL there are, and leave out an
    /// ORDER BY (datafusion-physical-plan 55.2, `window_equivalence_properties`).
    fn set_monotonicity(&self, _kind: &DataType) -> SetMonotonicity {
        SetMonotonicity::NotMonotonic
    }
}

impl PartialEq for CheckedAggregate {
    fn eq(&self, other: &CheckedAggregate) -> bool {
        self.function == other.function && self.filters_by_texts == other.filters_by_texts
    }
}

impl Eq for CheckedAggregate {}

impl Hash for CheckedAggregate {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.function.hash(state);
    }
}

#[derive(Debug)]
struct CheckedAccumulator {
    inner: Box<dyn Accumulator>,
    stop: Arc<Stop>,
}

impl Accumulator for CheckedAccumulator {
    fn evaluate(&mut self) -> Result<ScalarValue> {
        self.stop.check().map_err(Error::inside)?;
        hand_on();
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
