//! `sum` of integers, which fails where its result does not fit into 64 bits.
//!
//! DataFusion's goes on from the other end: one more than the largest number is the smallest, and nobody hears of it. Here it is
//! used as long as what has come cannot have left 64 bits, in whatever order; from then on its sum of decimals is, in 128 bits. Only
//! results must fit into 64 again, and parts of a sum that travel from node to node, which have DataFusion's form.
//! A sum of decimals that may have 38 digits goes the same way, from 128 bits to 256.

use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, BooleanArray, ListArray, PrimitiveArray};
use datafusion::arrow::compute::{max, min};
use datafusion::arrow::datatypes::{
    ArrowPrimitiveType, DECIMAL128_MAX_PRECISION, DECIMAL256_MAX_PRECISION, DataType, Decimal128Type, Decimal256Type, Field, FieldRef,
    Int64Type, UInt64Type, i256,
};
use datafusion::common::{DataFusionError, Result, ScalarValue};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::expr::AggregateFunction;
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::utils::AggregateOrderSensitivity;
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, Documentation, EmitTo, Expr, GroupsAccumulator, Operator, ReversedUDAF, SetMonotonicity,
    Signature, StatisticsArgs,
};

use super::distinct_sums::DistinctSum;
use super::span_sums::SpanSum;

const WIDE: DataType = DataType::Decimal128(DECIMAL128_MAX_PRECISION, 0);
/// The digits of the largest decimal of 128 bits.
const NINES: u128 = 10u128.pow(DECIMAL128_MAX_PRECISION as u32) - 1;

/// Puts it in the place of DataFusion's, and `avg`, which has the same trouble with spans of time.
pub(crate) fn register(session: &mut SessionState) {
    for name in ["sum", "avg"] {
        let inner = session.udaf(name).expect("DataFusion has sums");
        session.register_udaf(Arc::new(AggregateUDF::new_from_impl(Sum { inner }))).expect("a session takes functions");
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct Sum {
    inner: Arc<AggregateUDF>,
}

/// The same for another result.
pub(super) fn args_for<'a>(args: &AccumulatorArgs<'a>, kind: &DataType) -> AccumulatorArgs<'a> {
    AccumulatorArgs {
        return_field: Arc::new(args.return_field.as_ref().clone().with_data_type(kind.clone())),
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

impl Sum {
    /// Makes the sum that suits the type of its result.
    fn made<A: ?Sized>(
        &self,
        args: &AccumulatorArgs<'_>,
        make: impl Fn(AccumulatorArgs<'_>) -> Result<Box<A>>,
    ) -> Result<std::result::Result<Widening<A>, Box<A>>> {
        let kind = args.return_field.data_type();
        let narrow = make(args_for(args, kind))?;
        let wide = match kind {
            DataType::Int64 | DataType::UInt64 => WIDE,
            // DataFusion's mean has room already.
            DataType::Decimal128(DECIMAL128_MAX_PRECISION, scale) if self.name() == "sum" => {
                DataType::Decimal256(DECIMAL256_MAX_PRECISION, *scale)
            }
            _ => return Ok(Err(narrow)),
        };
        Ok(Ok(Widening { narrow, wide: make(args_for(args, &wide))?, kind: kind.clone(), most: 0, is_wide: false }))
    }
}

impl AggregateUDFImpl for Sum {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn signature(&self) -> &Signature {
        self.inner.signature()
    }

    fn return_type(&self, given: &[DataType]) -> Result<DataType> {
        self.inner.return_type(given)
    }

    fn aliases(&self) -> &[String] {
        self.inner.aliases()
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        if SpanSum::suits(args.return_field.data_type(), args.is_distinct) {
            return Ok(Box::new(SpanSum::new(args.return_field.data_type(), self.name() == "avg")));
        }
        if self.name() == "sum" && matches!(args.return_field.data_type(), DataType::Duration(_)) {
            return Ok(Box::new(DistinctSum::new(args.return_field.data_type())));
        }
        self.made(&args, |args| self.inner.accumulator(args)).map(|made| made.map_or_else(|inner| inner, |sum| Box::new(sum) as _))
    }

    fn create_sliding_accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        if SpanSum::suits(args.return_field.data_type(), args.is_distinct) {
            return Ok(Box::new(SpanSum::new(args.return_field.data_type(), self.name() == "avg")));
        }
        if args.is_distinct {
            return match args.return_field.data_type() {
                kind @ (DataType::Int64 | DataType::Duration(_)) if self.name() == "sum" => Ok(Box::new(DistinctSum::new(kind))),
                _ => self.inner.create_sliding_accumulator(args),
            };
        }
        self.made(&args, |args| self.inner.create_sliding_accumulator(args))
            .map(|made| made.map_or_else(|inner| inner, |sum| Box::new(sum) as _))
    }

    fn groups_accumulator_supported(&self, args: AccumulatorArgs<'_>) -> bool {
        !SpanSum::suits(args.return_field.data_type(), args.is_distinct) && self.inner.groups_accumulator_supported(args)
    }

    fn create_groups_accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn GroupsAccumulator>> {
        self.made(&args, |args| self.inner.create_groups_accumulator(args))
            .map(|made| made.map_or_else(|inner| inner, |sum| Box::new(sum) as _))
    }

    fn state_fields(&self, args: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        if SpanSum::suits(args.return_field.data_type(), args.is_distinct) {
            return Ok(SpanSum::state_fields(args.name));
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
        self.inner.simplify_expr_op_literal(call, arg, op, literal, is_left)
    }

    fn value_from_stats(&self, statistics: &StatisticsArgs<'_>) -> Option<ScalarValue> {
        self.inner.value_from_stats(statistics)
    }

    fn set_monotonicity(&self, kind: &DataType) -> SetMonotonicity {
        self.inner.inner().set_monotonicity(kind)
    }

    fn documentation(&self) -> Option<&Documentation> {
        self.inner.documentation()
    }
}

/// A sum in the bits of its result, then in twice as many.
#[derive(Debug)]
struct Widening<A: ?Sized> {
    narrow: Box<A>,
    wide: Box<A>,
    /// Of the result.
    kind: DataType,
    /// No sum of what has come is farther from 0.
    most: u128,
    is_wide: bool,
}

impl<A: ?Sized> Widening<A> {
    /// Whether the bits of the result are too few from these values on, and were not before.
    fn outgrows(&mut self, values: &ArrayRef) -> bool {
        if self.is_wide {
            return false;
        }
        self.most = self.most.saturating_add(farthest(values).saturating_mul(values.len() as u128));
        let limit = match self.kind {
            DataType::UInt64 => u64::MAX.into(),
            DataType::Int64 => i64::MAX as u128,
            _ => NINES,
        };
        self.is_wide = self.most > limit;
        self.is_wide
    }
}

/// How far from 0 a value is at most. What lies where there is NULL is none: `max` leaves the smallest number there.
fn farthest(values: &ArrayRef) -> u128 {
    match values.data_type() {
        DataType::UInt64 => max(values.as_primitive::<UInt64Type>()).unwrap_or(0).into(),
        DataType::List(_) => {
            let within = values.as_list::<i32>().values();
            farthest(within).saturating_mul(within.len() as u128)
        }
        DataType::Decimal128(..) => {
            let values = values.as_primitive::<Decimal128Type>();
            [min(values), max(values)].into_iter().flatten().map(i128::unsigned_abs).max().unwrap_or(0)
        }
        _ => {
            let values = values.as_primitive::<Int64Type>();
            [min(values), max(values)].into_iter().flatten().map(i64::unsigned_abs).max().unwrap_or(0).into()
        }
    }
}

/// The first column, or the values in its lists, as decimals of twice the bits. Others are counts.
fn widened(columns: &[ArrayRef]) -> Vec<ArrayRef> {
    fn wide<T: ArrowPrimitiveType<Native: Into<i128>>>(values: &ArrayRef) -> ArrayRef {
        let wide: PrimitiveArray<Decimal128Type> = values.as_primitive::<T>().unary(Into::into);
        Arc::new(wide.with_data_type(WIDE))
    }
    let mut columns = columns.to_vec();
    columns[0] = match columns[0].data_type() {
        DataType::UInt64 => wide::<UInt64Type>(&columns[0]),
        DataType::Decimal128(_, scale) => {
            let wide = columns[0].as_primitive::<Decimal128Type>().unary::<_, Decimal256Type>(i256::from_i128);
            Arc::new(wide.with_data_type(DataType::Decimal256(DECIMAL256_MAX_PRECISION, *scale)))
        }
        DataType::List(_) => with_values(&columns[0], widened(&[columns[0].as_list::<i32>().values().clone()]).swap_remove(0)),
        _ => wide::<Int64Type>(&columns[0]),
    };
    columns
}

/// The opposite, as far as they fit.
fn narrowed(columns: &[ArrayRef], kind: &DataType) -> Result<Vec<ArrayRef>> {
    fn narrow<T: ArrowPrimitiveType<Native: TryFrom<i128>>>(values: &ArrayRef) -> Result<ArrayRef> {
        let fitting = |value: i128| {
            let how = "sum another type, as in sum(x::DOUBLE) or sum(x::DECIMAL(38, 0))";
            T::Native::try_from(value).map_err(|_| DataFusionError::Execution(format!("the sum {value} does not fit into 64 bits: {how}")))
        };
        Ok(Arc::new(values.as_primitive::<Decimal128Type>().try_unary::<_, T, _>(fitting)?))
    }
    let mut columns = columns.to_vec();
    columns[0] = match (columns[0].data_type(), kind) {
        (DataType::List(_), _) => {
            let values = narrowed(&[columns[0].as_list::<i32>().values().clone()], kind)?.swap_remove(0);
            with_values(&columns[0], values)
        }
        (_, DataType::Decimal128(..)) => {
            let fitting = |value: i256| {
                let how = "a sum of decimals has more than 38 digits: keep fewer places, or sum another type, as in sum(x::DOUBLE)";
                value.to_i128().filter(|value| value.unsigned_abs() <= NINES).ok_or_else(|| DataFusionError::Execution(how.to_owned()))
            };
            Arc::new(columns[0].as_primitive::<Decimal256Type>().try_unary::<_, Decimal128Type, _>(fitting)?.with_data_type(kind.clone()))
        }
        (_, DataType::UInt64) => narrow::<UInt64Type>(&columns[0])?,
        _ => narrow::<Int64Type>(&columns[0])?,
    };
    Ok(columns)
}

fn with_values(lists: &ArrayRef, values: ArrayRef) -> ArrayRef {
    let lists = lists.as_list::<i32>();
    let field = Arc::new(Field::new_list_field(values.data_type().clone(), true));
    Arc::new(ListArray::new(field, lists.offsets().clone(), values, lists.nulls().cloned()))
}

fn arrays(values: &[ScalarValue]) -> Result<Vec<ArrayRef>> {
    values.iter().map(ScalarValue::to_array).collect()
}

impl Widening<dyn Accumulator> {
    fn make_room(&mut self, values: &ArrayRef) -> Result<()> {
        if self.outgrows(values) {
            let state = self.narrow.state()?;
            self.wide.merge_batch(&widened(&arrays(&state)?))?;
        }
        Ok(())
    }
}

impl Accumulator for Widening<dyn Accumulator> {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.make_room(&values[0])?;
        if self.is_wide { self.wide.update_batch(&widened(values)) } else { self.narrow.update_batch(values) }
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        self.make_room(&states[0])?;
        if self.is_wide { self.wide.merge_batch(&widened(states)) } else { self.narrow.merge_batch(states) }
    }

    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        if self.is_wide { self.wide.retract_batch(&widened(values)) } else { self.narrow.retract_batch(values) }
    }

    fn supports_retract_batch(&self) -> bool {
        self.narrow.supports_retract_batch()
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        if !self.is_wide {
            return self.narrow.evaluate();
        }
        let sum = self.wide.evaluate()?.to_array()?;
        ScalarValue::try_from_array(&narrowed(&[sum], &self.kind)?[0], 0)
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        if !self.is_wide {
            return self.narrow.state();
        }
        let state = self.wide.state()?;
        narrowed(&arrays(&state)?, &self.kind)?.iter().map(|column| ScalarValue::try_from_array(column, 0)).collect()
    }

    fn size(&self) -> usize {
        size_of_val(self) + self.narrow.size() + self.wide.size()
    }
}

impl Widening<dyn GroupsAccumulator> {
    fn make_room(&mut self, values: &ArrayRef) -> Result<()> {
        if self.outgrows(values) {
            let state = self.narrow.state(EmitTo::All)?;
            let each: Vec<usize> = (0..state[0].len()).collect();
            // No more groups than these: of any other it would take note that it has a value.
            self.wide.merge_batch(&widened(&state), &each, each.len())?;
        }
        Ok(())
    }
}

impl GroupsAccumulator for Widening<dyn GroupsAccumulator> {
    fn update_batch(&mut self, values: &[ArrayRef], group_of: &[usize], filter: Option<&BooleanArray>, groups: usize) -> Result<()> {
        self.make_room(&values[0])?;
        match self.is_wide {
            true => self.wide.update_batch(&widened(values), group_of, filter, groups),
            false => self.narrow.update_batch(values, group_of, filter, groups),
        }
    }

    fn merge_batch(&mut self, states: &[ArrayRef], group_of: &[usize], groups: usize) -> Result<()> {
        self.make_room(&states[0])?;
        match self.is_wide {
            true => self.wide.merge_batch(&widened(states), group_of, groups),
            false => self.narrow.merge_batch(states, group_of, groups),
        }
    }

    fn evaluate(&mut self, groups: EmitTo) -> Result<ArrayRef> {
        match self.is_wide {
            true => Ok(narrowed(&[self.wide.evaluate(groups)?], &self.kind)?.swap_remove(0)),
            false => self.narrow.evaluate(groups),
        }
    }

    fn state(&mut self, groups: EmitTo) -> Result<Vec<ArrayRef>> {
        match self.is_wide {
            true => narrowed(&self.wide.state(groups)?, &self.kind),
            false => self.narrow.state(groups),
        }
    }

    fn convert_to_state(&self, values: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        self.narrow.convert_to_state(values, filter)
    }

    fn size(&self) -> usize {
        self.narrow.size() + self.wide.size()
    }
}
