//! `max(errors / requests)` and `min(km / hours)` of each group, where some divide by 0.
//!
//! DataFusion has NaN take the place of what came before it, and whatever comes next that of NaN, and begins with the largest number,
//! which is less than infinity (datafusion-functions-aggregate 55.2, `primitive_max_accumulator`). So the answer hung on the last row.
//! Here floats are compared as integers that have their order: NaN is above all, as it is in ORDER BY and without groups.

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray, BooleanArray, PrimitiveArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, FieldRef, Float64Type, Int64Type};
use datafusion::common::{Result, ScalarValue};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::utils::AggregateOrderSensitivity;
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, Documentation, EmitTo, GroupsAccumulator, ReversedUDAF, SetMonotonicity, Signature,
    StatisticsArgs,
};

use super::struct_extremes::{OfAll, OfGroups, Order};
use super::whole_sums::args_for;

/// Puts them in the place of DataFusion's.
pub(crate) fn register(session: &mut SessionState) {
    for name in ["max", "min"] {
        let inner = session.udaf(name).expect("DataFusion has this function");
        session.register_udaf(Arc::new(AggregateUDF::new_from_impl(Extreme(inner)))).expect("a session takes functions");
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct Extreme(Arc<AggregateUDF>);

impl Extreme {
    /// That of its values, where these are structs.
    fn order(&self, args: &AccumulatorArgs<'_>) -> Option<Order> {
        Order::of(args.return_field.data_type(), self.is_descending() == Some(true))
    }
}

impl AggregateUDFImpl for Extreme {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn signature(&self) -> &Signature {
        self.0.signature()
    }

    fn return_type(&self, given: &[DataType]) -> Result<DataType> {
        self.0.inner().return_type(given)
    }

    fn coerce_types(&self, given: &[DataType]) -> Result<Vec<DataType>> {
        self.0.inner().coerce_types(given)
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        self.order(&args).map_or_else(|| self.0.inner().accumulator(args), |order| Ok(Box::new(OfAll::new(order, false))))
    }

    fn create_sliding_accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        self.order(&args).map_or_else(|| self.0.inner().create_sliding_accumulator(args), |order| Ok(Box::new(OfAll::new(order, true))))
    }

    fn groups_accumulator_supported(&self, args: AccumulatorArgs<'_>) -> bool {
        self.0.inner().groups_accumulator_supported(args)
    }

    fn create_groups_accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn GroupsAccumulator>> {
        if let Some(order) = self.order(&args) {
            return Ok(Box::new(OfGroups::new(order)));
        }
        let kind = args.return_field.data_type().clone();
        if !kind.is_floating() {
            return self.0.inner().create_groups_accumulator(args);
        }
        let inner = self.0.inner().create_groups_accumulator(args_for(&args, &DataType::Int64))?;
        Ok(Box::new(Ordered { inner, kind }))
    }

    fn state_fields(&self, args: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        self.0.inner().state_fields(args)
    }

    fn reverse_expr(&self) -> ReversedUDAF {
        ReversedUDAF::Identical
    }

    fn order_sensitivity(&self) -> AggregateOrderSensitivity {
        self.0.inner().order_sensitivity()
    }

    fn is_descending(&self) -> Option<bool> {
        self.0.inner().is_descending()
    }

    fn value_from_stats(&self, statistics: &StatisticsArgs<'_>) -> Option<ScalarValue> {
        self.0.inner().value_from_stats(statistics)
    }

    fn set_monotonicity(&self, kind: &DataType) -> SetMonotonicity {
        self.0.inner().set_monotonicity(kind)
    }

    fn documentation(&self) -> Option<&Documentation> {
        self.0.inner().documentation()
    }
}

/// The greatest or the least of integers, for floats of this type.
struct Ordered {
    inner: Box<dyn GroupsAccumulator>,
    kind: DataType,
}

impl GroupsAccumulator for Ordered {
    fn update_batch(&mut self, values: &[ArrayRef], group_of: &[usize], filter: Option<&BooleanArray>, groups: usize) -> Result<()> {
        self.inner.update_batch(&[integers(&values[0])?], group_of, filter, groups)
    }

    fn merge_batch(&mut self, states: &[ArrayRef], group_of: &[usize], groups: usize) -> Result<()> {
        self.inner.merge_batch(&[integers(&states[0])?], group_of, groups)
    }

    fn evaluate(&mut self, groups: EmitTo) -> Result<ArrayRef> {
        floats(&self.inner.evaluate(groups)?, &self.kind)
    }

    fn state(&mut self, groups: EmitTo) -> Result<Vec<ArrayRef>> {
        self.inner.state(groups)?.iter().map(|column| floats(column, &self.kind)).collect()
    }

    fn convert_to_state(&self, values: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        self.inner.convert_to_state(&[integers(&values[0])?], filter)?.iter().map(|column| floats(column, &self.kind)).collect()
    }

    fn size(&self) -> usize {
        self.inner.size()
    }
}

fn integers(floats: &ArrayRef) -> Result<ArrayRef> {
    let floats = cast(floats, &DataType::Float64)?;
    let integers: PrimitiveArray<Int64Type> = floats.as_primitive::<Float64Type>().unary(|float| turned(float.to_bits() as i64));
    Ok(Arc::new(integers))
}

fn floats(integers: &ArrayRef, kind: &DataType) -> Result<ArrayRef> {
    let floats: PrimitiveArray<Float64Type> = integers.as_primitive::<Int64Type>().unary(|integer| f64::from_bits(turned(integer) as u64));
    Ok(cast(&floats, kind)?)
}

/// The bits of a float as an integer that has its place in their order, and back: those of negative ones rise where these fall.
fn turned(bits: i64) -> i64 {
    bits ^ ((bits >> 63) as u64 >> 1) as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_have_the_order_of_floats() {
        let rising = [f64::NEG_INFINITY, f64::MIN, -1.5, -0.0, 0.0, f64::MIN_POSITIVE, 2.0, f64::MAX, f64::INFINITY, f64::NAN];
        let integers = rising.map(|float| turned(float.to_bits() as i64));
        assert!(integers.is_sorted());
        assert_eq!(integers.map(|integer| turned(integer) as u64), rising.map(f64::to_bits));
    }
}
