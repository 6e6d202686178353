//! Overflow-checked `sum` of integers and 38-digit decimals.
//!
//! DataFusion 55.2 silently wraps on overflow:
//!
//! ```sql
//! SELECT sum(x) FROM (VALUES (9223372036854775807), (1)) t(x)
//! -- correct: error: overflow
//! -- stock: -9223372036854775808
//! ```
//!
//! Here DataFusion's 64-bit accumulator is used for as long as the input cannot overflow in any
//! order; after that, its 128-bit decimal accumulator takes over. Only results and partial states,
//! which keep DataFusion's format, must fit in 64 bits. Sums of 38-digit decimals widen in the same
//! way from 128 to 256 bits.
//!
//! A further case:
//!
//! ```sql
//! -- Decimals.
//! SELECT sum(repeat('9', 38)::DECIMAL(38, 0)) < 0 FROM range(2)
//! -- correct: error: overflow
//! -- stock: true
//! ```
//!
//! `sum(DISTINCT x)` is refused for durations and over a sliding frame, where it cannot be widened:
//!
//! ```sql
//! SELECT sum(DISTINCT x) OVER (ORDER BY x ROWS 1 PRECEDING)
//! FROM (VALUES (1), (9223372036854775807)) t(x)
//! -- correct: error: overflow
//! -- stock: 1; -9223372036854775808
//! ```

use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, BooleanArray, ListArray, PrimitiveArray};
use datafusion::arrow::compute::{max, min};
use datafusion::arrow::datatypes::{
    ArrowPrimitiveType, DECIMAL128_MAX_PRECISION, DECIMAL256_MAX_PRECISION, DataType,
    Decimal128Type, Decimal256Type, Field, FieldRef, Int64Type, UInt64Type, i256,
};
use datafusion::common::{DataFusionError, Result, ScalarValue, plan_err};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::expr::AggregateFunction;
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::utils::AggregateOrderSensitivity;
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, Documentation, EmitTo, Expr, GroupsAccumulator,
    Operator, ReversedUDAF, SetMonotonicity, Signature, StatisticsArgs,
};

use super::duration_sum::DurationSumAccumulator;
use crate::runs::{reduce, with_reduction};

const WIDE_TYPE: DataType = DataType::Decimal128(DECIMAL128_MAX_PRECISION, 0);
/// Largest unscaled `Decimal128` value.
const MAX_DECIMAL128: u128 = 10u128.pow(DECIMAL128_MAX_PRECISION as u32) - 1;

/// Replaces DataFusion's `sum`, and its `avg`, which overflows in the same way on durations.
pub(crate) fn register(session: &mut SessionState) {
    for name in ["sum", "avg"] {
        let inner = session
            .udaf(name)
            .expect("built-in function should be registered");
        session
            .register_udaf(Arc::new(AggregateUDF::new_from_impl(CheckedSumUdaf {
                inner,
            })))
            .expect("registering a function cannot fail");
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct CheckedSumUdaf {
    inner: Arc<AggregateUDF>,
}

/// Returns a copy of `args` with a different return type.
pub(super) fn with_return_type<'a>(
    args: &AccumulatorArgs<'a>,
    data_type: &DataType,
) -> AccumulatorArgs<'a> {
    AccumulatorArgs {
        return_field: Arc::new(
            args.return_field
                .as_ref()
                .clone()
                .with_data_type(data_type.clone()),
        ),
        schema: args.schema,
        ignore_nulls: args.ignore_nulls,
        order_bys: args.order_bys,
        is_reversed: args.is_reversed,
        name: args.name,
        is_distinct: args.is_distinct,
        exprs: args.exprs,
        expr_fields: args.expr_fields,
    }
}

impl CheckedSumUdaf {
    /// Creates the accumulator for the result type. The inner `Err` holds DataFusion's plain
    /// accumulator for types that need no widening.
    fn create_accumulator<A: ?Sized>(
        &self,
        args: &AccumulatorArgs<'_>,
        make: impl Fn(AccumulatorArgs<'_>) -> Result<Box<A>>,
    ) -> Result<std::result::Result<WideningSum<A>, Box<A>>> {
        let data_type = args.return_field.data_type();
        let narrow = make(with_return_type(args, data_type))?;
        let wide = match data_type {
            DataType::Int64 | DataType::UInt64 => WIDE_TYPE,
            // DataFusion's `avg` already has enough headroom.
            DataType::Decimal128(DECIMAL128_MAX_PRECISION, scale) if self.name() == "sum" => {
                DataType::Decimal256(DECIMAL256_MAX_PRECISION, *scale)
            }
            _ => return Ok(Err(narrow)),
        };
        Ok(Ok(WideningSum {
            narrow,
            wide: make(with_return_type(args, &wide))?,
            data_type: data_type.clone(),
            max_magnitude: 0,
            is_wide: false,
        }))
    }
}

impl AggregateUDFImpl for CheckedSumUdaf {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn signature(&self) -> &Signature {
        self.inner.signature()
    }

    fn return_type(&self, arg_types: &[DataType]) -> Result<DataType> {
        match arg_types {
            // See `null_sum`.
            [DataType::Null] => Ok(DataType::Float64),
            _ => self.inner.return_type(arg_types),
        }
    }

    fn aliases(&self) -> &[String] {
        self.inner.aliases()
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        if DurationSumAccumulator::supports(args.return_field.data_type(), args.is_distinct) {
            return Ok(Box::new(DurationSumAccumulator::new(
                args.return_field.data_type(),
                self.name() == "avg",
            )));
        }
        if self.name() == "sum" && matches!(args.return_field.data_type(), DataType::Duration(_)) {
            return plan_err!(
                "sum(DISTINCT …) of durations is not supported: sum over a subquery with SELECT \
                 DISTINCT"
            );
        }
        self.create_accumulator(&args, |args| self.inner.accumulator(args))
            .map(|accumulator| accumulator.map_or_else(|inner| inner, |sum| Box::new(sum) as _))
    }

    fn create_sliding_accumulator(
        &self,
        args: AccumulatorArgs<'_>,
    ) -> Result<Box<dyn Accumulator>> {
        if args.is_distinct && self.name() == "sum" {
            return plan_err!(
                "sum(DISTINCT …) over a sliding frame is not supported: start the frame at \
                 UNBOUNDED PRECEDING, or omit DISTINCT"
            );
        }
        if args.is_distinct {
            return self.inner.create_sliding_accumulator(args);
        }
        self.create_accumulator(&args, |args| self.inner.create_sliding_accumulator(args))
            .map(|accumulator| accumulator.map_or_else(|inner| inner, |sum| Box::new(sum) as _))
    }

    fn groups_accumulator_supported(&self, args: AccumulatorArgs<'_>) -> bool {
        !DurationSumAccumulator::supports(args.return_field.data_type(), args.is_distinct)
            && self.inner.groups_accumulator_supported(args)
    }

    fn create_groups_accumulator(
        &self,
        args: AccumulatorArgs<'_>,
    ) -> Result<Box<dyn GroupsAccumulator>> {
        let accumulator = self
            .create_accumulator(&args, |args| self.inner.create_groups_accumulator(args))?
            .map_or_else(|inner| inner, |sum| Box::new(sum) as _);
        Ok(match self.name() {
            "avg" => with_reduction(accumulator, reduce::avg),
            _ => with_reduction(accumulator, reduce::sum),
        })
    }

    fn state_fields(&self, args: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        if DurationSumAccumulator::supports(args.return_field.data_type(), args.is_distinct) {
            return Ok(DurationSumAccumulator::state_fields(args.name));
        }
        self.inner.state_fields(args)
    }

    fn reverse_expr(&self) -> ReversedUDAF {
        ReversedUDAF::Identical
    }

    fn order_sensitivity(&self) -> AggregateOrderSensitivity {
        self.inner.order_sensitivity()
    }

    fn simplify_expr_op_literal(
        &self,
        call: &AggregateFunction,
        arg: &Expr,
        op: Operator,
        literal: &Expr,
        is_left: bool,
    ) -> Result<Option<Expr>> {
        self.inner
            .simplify_expr_op_literal(call, arg, op, literal, is_left)
    }

    fn value_from_stats(&self, statistics: &StatisticsArgs<'_>) -> Option<ScalarValue> {
        self.inner.value_from_stats(statistics)
    }

    fn set_monotonicity(&self, data_type: &DataType) -> SetMonotonicity {
        self.inner.inner().set_monotonicity(data_type)
    }

    fn documentation(&self) -> Option<&Documentation> {
        self.inner.documentation()
    }
}

/// A sum that starts at the width of its result and switches to twice that width before it can
/// overflow.
#[derive(Debug)]
struct WideningSum<A: ?Sized> {
    narrow: Box<A>,
    wide: Box<A>,
    /// Result type.
    data_type: DataType,
    /// Upper bound on the magnitude of any partial sum of the input so far.
    max_magnitude: u128,
    is_wide: bool,
}

impl<A: ?Sized> WideningSum<A> {
    /// Accounts for `values` and returns whether they are the first to require the wide
    /// accumulator.
    fn needs_widening(&mut self, values: &ArrayRef) -> bool {
        if self.is_wide {
            return false;
        }
        self.max_magnitude = self
            .max_magnitude
            .saturating_add(magnitude_bound(values).saturating_mul(values.len() as u128));
        let limit = match self.data_type {
            DataType::UInt64 => u64::MAX.into(),
            DataType::Int64 => i64::MAX as u128,
            _ => MAX_DECIMAL128,
        };
        self.is_wide = self.max_magnitude > limit;
        self.is_wide
    }
}

/// Returns an upper bound on the magnitude of the values. NULL slots are ignored, because `max`
/// leaves the minimum integer in them.
fn magnitude_bound(values: &ArrayRef) -> u128 {
    match values.data_type() {
        DataType::UInt64 => max(values.as_primitive::<UInt64Type>()).unwrap_or(0).into(),
        DataType::List(_) => {
            let elements = values.as_list::<i32>().values();
            magnitude_bound(elements).saturating_mul(elements.len() as u128)
        }
        DataType::Decimal128(..) => {
            let values = values.as_primitive::<Decimal128Type>();
            [min(values), max(values)]
                .into_iter()
                .flatten()
                .map(i128::unsigned_abs)
                .max()
                .unwrap_or(0)
        }
        _ => {
            let values = values.as_primitive::<Int64Type>();
            [min(values), max(values)]
                .into_iter()
                .flatten()
                .map(i64::unsigned_abs)
                .max()
                .unwrap_or(0)
                .into()
        }
    }
}

/// Converts the first column, or the values in its lists, to decimals of twice the width. The other
/// columns are counts.
fn widen_columns(columns: &[ArrayRef]) -> Vec<ArrayRef> {
    fn wide<T: ArrowPrimitiveType<Native: Into<i128>>>(values: &ArrayRef) -> ArrayRef {
        let wide: PrimitiveArray<Decimal128Type> = values.as_primitive::<T>().unary(Into::into);
        Arc::new(wide.with_data_type(WIDE_TYPE))
    }
    let mut columns = columns.to_vec();
    columns[0] = match columns[0].data_type() {
        DataType::UInt64 => wide::<UInt64Type>(&columns[0]),
        DataType::Decimal128(_, scale) => {
            let wide = columns[0]
                .as_primitive::<Decimal128Type>()
                .unary::<_, Decimal256Type>(i256::from_i128);
            Arc::new(wide.with_data_type(DataType::Decimal256(DECIMAL256_MAX_PRECISION, *scale)))
        }
        DataType::List(_) => replace_list_values(
            &columns[0],
            widen_columns(&[columns[0].as_list::<i32>().values().clone()]).swap_remove(0),
        ),
        _ => wide::<Int64Type>(&columns[0]),
    };
    columns
}

/// Reverses [`widen_columns`]. Returns an error if a value does not fit.
fn narrow_columns(columns: &[ArrayRef], data_type: &DataType) -> Result<Vec<ArrayRef>> {
    fn narrow<T: ArrowPrimitiveType<Native: TryFrom<i128>>>(values: &ArrayRef) -> Result<ArrayRef> {
        let try_narrow = |value: i128| {
            let hint = "cast to another type, as in sum(x::DOUBLE) or sum(x::DECIMAL(38, 0))";
            T::Native::try_from(value).map_err(|_| {
                DataFusionError::Execution(format!(
                    "integer overflow: the sum {value} does not fit in 64 bits; {hint}"
                ))
            })
        };
        Ok(Arc::new(
            values
                .as_primitive::<Decimal128Type>()
                .try_unary::<_, T, _>(try_narrow)?,
        ))
    }

    let mut columns = columns.to_vec();
    columns[0] = match (columns[0].data_type(), data_type) {
        (DataType::List(_), _) => {
            let values =
                narrow_columns(&[columns[0].as_list::<i32>().values().clone()], data_type)?
                    .swap_remove(0);
            replace_list_values(&columns[0], values)
        }
        (_, DataType::Decimal128(..)) => {
            let try_narrow = |value: i256| {
                let message = "decimal overflow: the sum has more than 38 digits; reduce the scale or cast \
                     to another type, as in sum(x::DOUBLE)";
                value
                    .to_i128()
                    .filter(|value| value.unsigned_abs() <= MAX_DECIMAL128)
                    .ok_or_else(|| DataFusionError::Execution(message.to_owned()))
            };
            Arc::new(
                columns[0]
                    .as_primitive::<Decimal256Type>()
                    .try_unary::<_, Decimal128Type, _>(try_narrow)?
                    .with_data_type(data_type.clone()),
            )
        }
        (_, DataType::UInt64) => narrow::<UInt64Type>(&columns[0])?,
        _ => narrow::<Int64Type>(&columns[0])?,
    };

    Ok(columns)
}

fn replace_list_values(lists: &ArrayRef, values: ArrayRef) -> ArrayRef {
    let lists = lists.as_list::<i32>();
    let field = Arc::new(Field::new_list_field(values.data_type().clone(), true));
    Arc::new(ListArray::new(
        field,
        lists.offsets().clone(),
        values,
        lists.nulls().cloned(),
    ))
}

fn scalars_to_arrays(values: &[ScalarValue]) -> Result<Vec<ArrayRef>> {
    values.iter().map(ScalarValue::to_array).collect()
}

impl WideningSum<dyn Accumulator> {
    fn widen_if_needed(&mut self, values: &ArrayRef) -> Result<()> {
        if self.needs_widening(values) {
            let state = self.narrow.state()?;
            self.wide
                .merge_batch(&widen_columns(&scalars_to_arrays(&state)?))?;
        }
        Ok(())
    }
}

impl Accumulator for WideningSum<dyn Accumulator> {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.widen_if_needed(&values[0])?;
        if self.is_wide {
            self.wide.update_batch(&widen_columns(values))
        } else {
            self.narrow.update_batch(values)
        }
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        self.widen_if_needed(&states[0])?;
        if self.is_wide {
            self.wide.merge_batch(&widen_columns(states))
        } else {
            self.narrow.merge_batch(states)
        }
    }

    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        if self.is_wide {
            self.wide.retract_batch(&widen_columns(values))
        } else {
            self.narrow.retract_batch(values)
        }
    }

    fn supports_retract_batch(&self) -> bool {
        self.narrow.supports_retract_batch()
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        if !self.is_wide {
            return self.narrow.evaluate();
        }
        let sum = self.wide.evaluate()?.to_array()?;
        ScalarValue::try_from_array(&narrow_columns(&[sum], &self.data_type)?[0], 0)
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        if !self.is_wide {
            return self.narrow.state();
        }
        let state = self.wide.state()?;
        narrow_columns(&scalars_to_arrays(&state)?, &self.data_type)?
            .iter()
            .map(|column| ScalarValue::try_from_array(column, 0))
            .collect()
    }

    fn size(&self) -> usize {
        size_of_val(self) + self.narrow.size() + self.wide.size()
    }
}

impl WideningSum<dyn GroupsAccumulator> {
    fn widen_if_needed(&mut self, values: &ArrayRef) -> Result<()> {
        if self.needs_widening(values) {
            let state = self.narrow.state(EmitTo::All)?;
            let all_groups: Vec<usize> = (0..state[0].len()).collect();
            // Pass only the existing groups: any additional group would be marked as non-NULL.
            self.wide
                .merge_batch(&widen_columns(&state), &all_groups, all_groups.len())?;
        }
        Ok(())
    }
}

impl GroupsAccumulator for WideningSum<dyn GroupsAccumulator> {
    fn update_batch(
        &mut self,
        values: &[ArrayRef],
        group_indices: &[usize],
        filter: Option<&BooleanArray>,
        num_groups: usize,
    ) -> Result<()> {
        self.widen_if_needed(&values[0])?;
        if self.is_wide {
            self.wide
                .update_batch(&widen_columns(values), group_indices, filter, num_groups)
        } else {
            self.narrow
                .update_batch(values, group_indices, filter, num_groups)
        }
    }

    fn merge_batch(
        &mut self,
        states: &[ArrayRef],
        group_indices: &[usize],
        num_groups: usize,
    ) -> Result<()> {
        self.widen_if_needed(&states[0])?;
        if self.is_wide {
            self.wide
                .merge_batch(&widen_columns(states), group_indices, num_groups)
        } else {
            self.narrow.merge_batch(states, group_indices, num_groups)
        }
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        if self.is_wide {
            Ok(narrow_columns(&[self.wide.evaluate(emit_to)?], &self.data_type)?.swap_remove(0))
        } else {
            self.narrow.evaluate(emit_to)
        }
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        if self.is_wide {
            narrow_columns(&self.wide.state(emit_to)?, &self.data_type)
        } else {
            self.narrow.state(emit_to)
        }
    }

    fn convert_to_state(
        &self,
        values: &[ArrayRef],
        filter: Option<&BooleanArray>,
    ) -> Result<Vec<ArrayRef>> {
        self.narrow.convert_to_state(values, filter)
    }

    fn size(&self) -> usize {
        self.narrow.size() + self.wide.size()
    }
}
