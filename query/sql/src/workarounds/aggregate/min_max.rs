//! Grouped `min` and `max` of floats with NaN or infinity, as in `max(errors / requests)`.
//!
//! In DataFusion 55.2 NaN replaces the current extreme and the next value replaces NaN, so the
//! result depends on row order. The initial value is also the largest finite number rather than
//! infinity (datafusion-functions-aggregate, `primitive_max_accumulator`):
//!
//! ```sql
//! -- https://github.com/apache/datafusion/issues/24432
//! SELECT max(x) FROM (VALUES (1, 5.0), (1, 'NaN'::DOUBLE), (1, 1.0)) t(g, x) GROUP BY g
//! -- correct: NaN
//! -- stock: 1.0
//! ```
//!
//! Here floats are mapped to integers with the same total order, so NaN is the greatest value, as
//! in `ORDER BY` and in ungrouped aggregates.
//!
//! A further case:
//!
//! ```sql
//! -- The initial value is finite.
//! SELECT min(x) FROM (VALUES (1, 'inf'::DOUBLE)) t(g, x) GROUP BY g
//! -- correct: inf
//! -- stock: 1.7976931348623157e308
//! ```
//!
//! Structs are refused, because DataFusion skips a field that is NULL in either of two structs:
//!
//! ```sql
//! SELECT max(struct(a, b)) FROM (VALUES (1, 9), (NULL, 0)) t(a, b)
//! -- correct: {c0: NULL, c1: 0}
//! -- stock: {c0: 1, c1: 9}
//! ```

use std::sync::Arc;

use arrow_util::sort_keys::total_order_bits;
use datafusion::arrow::array::{ArrayRef, AsArray, BooleanArray, PrimitiveArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, FieldRef, Float64Type, Int64Type};
use datafusion::common::{Result, ScalarValue, plan_err};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::utils::AggregateOrderSensitivity;
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, Documentation, EmitTo, GroupsAccumulator,
    ReversedUDAF, SetMonotonicity, Signature, StatisticsArgs,
};

use super::checked_sum::with_return_type;
use crate::runs::{reduce, with_reduction};

/// Replaces DataFusion's `min` and `max`.
pub(crate) fn register(session: &mut SessionState) {
    for name in ["max", "min"] {
        let inner = session
            .udaf(name)
            .expect("built-in function should be registered");
        session
            .register_udaf(Arc::new(AggregateUDF::new_from_impl(MinMaxUdaf(inner))))
            .expect("registering a function cannot fail");
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct MinMaxUdaf(Arc<AggregateUDF>);

impl AggregateUDFImpl for MinMaxUdaf {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn signature(&self) -> &Signature {
        self.0.signature()
    }

    fn return_type(&self, arg_types: &[DataType]) -> Result<DataType> {
        if let [DataType::Struct(_)] = arg_types {
            return plan_err!(
                "{} of a struct is not supported: for a value from the row with the extreme, use \
                 first_value(x ORDER BY y) or first_value(x ORDER BY y DESC NULLS LAST)",
                self.name()
            );
        }
        self.0.inner().return_type(arg_types)
    }

    fn coerce_types(&self, arg_types: &[DataType]) -> Result<Vec<DataType>> {
        self.0.inner().coerce_types(arg_types)
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        self.0.inner().accumulator(args)
    }

    fn create_sliding_accumulator(
        &self,
        args: AccumulatorArgs<'_>,
    ) -> Result<Box<dyn Accumulator>> {
        self.0.inner().create_sliding_accumulator(args)
    }

    fn groups_accumulator_supported(&self, args: AccumulatorArgs<'_>) -> bool {
        self.0.inner().groups_accumulator_supported(args)
    }

    fn create_groups_accumulator(
        &self,
        args: AccumulatorArgs<'_>,
    ) -> Result<Box<dyn GroupsAccumulator>> {
        let data_type = args.return_field.data_type().clone();
        let function = self.0.inner();
        let accumulator: Box<dyn GroupsAccumulator> = if data_type.is_floating() {
            let integers = with_return_type(&args, &DataType::Int64);
            let inner = function.create_groups_accumulator(integers)?;
            Box::new(FloatMinMaxAccumulator { inner, data_type })
        } else {
            function.create_groups_accumulator(args)?
        };
        Ok(match self.is_descending() {
            Some(true) => with_reduction(accumulator, reduce::extreme::<true>),
            _ => with_reduction(accumulator, reduce::extreme::<false>),
        })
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

    fn set_monotonicity(&self, data_type: &DataType) -> SetMonotonicity {
        self.0.inner().set_monotonicity(data_type)
    }

    fn documentation(&self) -> Option<&Documentation> {
        self.0.inner().documentation()
    }
}

/// Computes `min` or `max` of floats with an integer accumulator.
struct FloatMinMaxAccumulator {
    inner: Box<dyn GroupsAccumulator>,
    data_type: DataType,
}

impl GroupsAccumulator for FloatMinMaxAccumulator {
    fn update_batch(
        &mut self,
        values: &[ArrayRef],
        group_indices: &[usize],
        filter: Option<&BooleanArray>,
        num_groups: usize,
    ) -> Result<()> {
        self.inner.update_batch(
            &[to_ordered_integers(&values[0])?],
            group_indices,
            filter,
            num_groups,
        )
    }

    fn merge_batch(
        &mut self,
        states: &[ArrayRef],
        group_indices: &[usize],
        num_groups: usize,
    ) -> Result<()> {
        self.inner.merge_batch(
            &[to_ordered_integers(&states[0])?],
            group_indices,
            num_groups,
        )
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        from_ordered_integers(&self.inner.evaluate(emit_to)?, &self.data_type)
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        self.inner
            .state(emit_to)?
            .iter()
            .map(|column| from_ordered_integers(column, &self.data_type))
            .collect()
    }

    fn convert_to_state(
        &self,
        values: &[ArrayRef],
        filter: Option<&BooleanArray>,
    ) -> Result<Vec<ArrayRef>> {
        self.inner
            .convert_to_state(&[to_ordered_integers(&values[0])?], filter)?
            .iter()
            .map(|column| from_ordered_integers(column, &self.data_type))
            .collect()
    }

    fn size(&self) -> usize {
        self.inner.size()
    }
}

fn to_ordered_integers(floats: &ArrayRef) -> Result<ArrayRef> {
    let floats = cast(floats, &DataType::Float64)?;
    let integers: PrimitiveArray<Int64Type> = floats
        .as_primitive::<Float64Type>()
        .unary(|float| total_order_bits(float.to_bits() as i64));
    Ok(Arc::new(integers))
}

fn from_ordered_integers(integers: &ArrayRef, data_type: &DataType) -> Result<ArrayRef> {
    let floats: PrimitiveArray<Float64Type> = integers
        .as_primitive::<Int64Type>()
        .unary(|integer| f64::from_bits(total_order_bits(integer) as u64));
    Ok(cast(&floats, data_type)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integer_mapping_preserves_float_order() {
        let ascending = [
            f64::NEG_INFINITY,
            f64::MIN,
            -1.5,
            -0.0,
            0.0,
            f64::MIN_POSITIVE,
            2.0,
            f64::MAX,
            f64::INFINITY,
            f64::NAN,
        ];
        let integers = ascending.map(|float| total_order_bits(float.to_bits() as i64));
        assert!(integers.is_sorted());
        assert_eq!(
            integers.map(|integer| total_order_bits(integer) as u64),
            ascending.map(f64::to_bits)
        );
    }
}
