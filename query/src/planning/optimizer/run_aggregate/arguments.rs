//! Evaluation of the arguments of an aggregate.
//!
//! A constant is repeated once, not for each batch. A `CASE` of numbers, as in
//! `sum(CASE WHEN … THEN x ELSE 0 END)`, selects from whole columns if none of them can fail.
//! DataFusion would filter the batch for each branch and interleave the results.

use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, PrimitiveArray};
use datafusion::arrow::buffer::{BooleanBuffer, NullBuffer};
use datafusion::arrow::datatypes::{ArrowPrimitiveType, DataType, Float64Type, Int64Type, Schema};
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::{ColumnarValue, Operator};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::{
    BinaryExpr, CaseExpr, CastExpr, Column, IsNotNullExpr, IsNullExpr, Literal, NotExpr,
};

/// Maximum number of conditions of a `CASE` that are evaluated for all rows.
const MAX_CONDITIONS: usize = 4;

/// Evaluates an expression over the current batch.
pub(super) type Evaluate<'a> = dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<ColumnarValue> + 'a;

/// An argument, prepared for evaluation.
pub(super) enum Argument {
    /// A value, and its repetitions for the largest batch so far.
    Constant(ScalarValue, Option<ArrayRef>),
    /// A condition, and the values if it is true and if not. Both are `Int64` or `Float64`.
    Choice(Box<Argument>, Box<[Argument; 2]>),
    /// `Int64` values that are cast to `Float64`.
    AsFloat(Box<Argument>),
    Other(Arc<dyn PhysicalExpr>),
}

impl Argument {
    pub(super) fn new(expr: Arc<dyn PhysicalExpr>, schema: &Schema) -> Argument {
        if let Some(literal) = expr.downcast_ref::<Literal>() {
            Argument::Constant(literal.value().clone(), None)
        } else if let Some(integers) = integers_of_cast(&expr, schema) {
            Argument::new(integers.clone(), schema).into_float()
        } else {
            Argument::of_case(&expr, schema).unwrap_or(Argument::Other(expr))
        }
    }

    fn of_case(expr: &Arc<dyn PhysicalExpr>, schema: &Schema) -> Option<Argument> {
        let case = expr.downcast_ref::<CaseExpr>()?;
        let data_type = expr.data_type(schema).ok()?;
        let branches = case.when_then_expr();
        let is_suitable = matches!(data_type, DataType::Int64 | DataType::Float64)
            && case.expr().is_none()
            && branches.len() <= MAX_CONDITIONS
            && branches[1..]
                .iter()
                .all(|(condition, _)| is_infallible(condition, schema));
        if !is_suitable {
            return None;
        }

        let value = |expr: &Arc<dyn PhysicalExpr>| {
            (expr.data_type(schema).ok()? == data_type && is_infallible(expr, schema))
                .then(|| Argument::new(expr.clone(), schema))
        };
        let mut choice = match case.else_expr() {
            Some(otherwise) => value(otherwise)?,
            None => Argument::Constant(ScalarValue::try_from(&data_type).ok()?, None),
        };
        for (condition, then) in branches.iter().rev() {
            (condition.data_type(schema).ok()? == DataType::Boolean).then_some(())?;
            let condition = Box::new(Argument::new(condition.clone(), schema));
            choice = Argument::Choice(condition, Box::new([value(then)?, choice]));
        }
        Some(choice)
    }

    /// Casts integers to floats, as early as possible.
    fn into_float(self) -> Argument {
        match self {
            Argument::Constant(ScalarValue::Int64(value), _) => {
                Argument::Constant(ScalarValue::Float64(value.map(|value| value as f64)), None)
            }
            Argument::Choice(condition, values) => {
                Argument::Choice(condition, Box::new(values.map(Argument::into_float)))
            }
            other => Argument::AsFloat(Box::new(other)),
        }
    }

    /// Returns the value of each of the `rows` of the current batch.
    pub(super) fn evaluate(
        &mut self,
        rows: usize,
        evaluate: &mut Evaluate<'_>,
    ) -> Result<ArrayRef> {
        Ok(match self {
            Argument::Constant(_, Some(repeated)) if repeated.len() >= rows => {
                repeated.slice(0, rows)
            }
            Argument::Constant(value, repeated) => {
                repeated.insert(value.to_array_of_size(rows)?).clone()
            }
            Argument::Choice(condition, values) => {
                let condition = condition.evaluate(rows, evaluate)?;
                let condition = condition.as_boolean();
                let is_true = match condition.nulls() {
                    Some(nulls) => condition.values() & nulls.inner(),
                    None => condition.values().clone(),
                };
                let then = values[0].evaluate(rows, evaluate)?;
                let otherwise = values[1].evaluate(rows, evaluate)?;
                match then.data_type() {
                    DataType::Int64 => select::<Int64Type>(&is_true, &then, &otherwise),
                    _ => select::<Float64Type>(&is_true, &then, &otherwise),
                }
            }
            Argument::AsFloat(integers) => {
                let integers = integers.evaluate(rows, evaluate)?;
                let integers = integers.as_primitive::<Int64Type>();
                Arc::new(integers.unary::<_, Float64Type>(|value| value as f64))
            }
            Argument::Other(expr) => evaluate(expr)?.into_array(rows)?,
        })
    }
}

/// Returns the operand of `expr`, if that casts `Int64` to `Float64`.
fn integers_of_cast<'a>(
    expr: &'a Arc<dyn PhysicalExpr>,
    schema: &Schema,
) -> Option<&'a Arc<dyn PhysicalExpr>> {
    let cast = expr.downcast_ref::<CastExpr>()?;
    let from = cast.expr().data_type(schema).ok()?;
    (from == DataType::Int64 && *cast.cast_type() == DataType::Float64).then_some(cast.expr())
}

/// Returns whether `expr` is cheap, and has a value for any row.
fn is_infallible(expr: &Arc<dyn PhysicalExpr>, schema: &Schema) -> bool {
    use Operator::{And, Eq, Gt, GtEq, Lt, LtEq, NotEq, Or};
    let is_safe = match expr.downcast_ref::<BinaryExpr>() {
        Some(binary) => matches!(binary.op(), And | Or | Eq | NotEq | Lt | LtEq | Gt | GtEq),
        None => {
            expr.is::<Column>()
                || expr.is::<Literal>()
                || expr.is::<NotExpr>()
                || expr.is::<IsNullExpr>()
                || expr.is::<IsNotNullExpr>()
                || integers_of_cast(expr, schema).is_some()
        }
    };
    let children = expr.children();
    is_safe && children.iter().all(|child| is_infallible(child, schema))
}

/// Returns `then` where `is_true` is set, and `otherwise` elsewhere.
fn select<T: ArrowPrimitiveType>(
    is_true: &BooleanBuffer,
    then: &ArrayRef,
    otherwise: &ArrayRef,
) -> ArrayRef {
    let then = then.as_primitive::<T>();
    let otherwise = otherwise.as_primitive::<T>();
    let nulls = (then.null_count() + otherwise.null_count() > 0).then(|| {
        let valid = |values: &PrimitiveArray<T>, rows: BooleanBuffer| match values.nulls() {
            Some(nulls) => &rows & nulls.inner(),
            None => rows,
        };
        NullBuffer::new(&valid(then, is_true.clone()) | &valid(otherwise, !is_true))
    });
    if otherwise.null_count() == otherwise.len() {
        return Arc::new(PrimitiveArray::<T>::new(then.values().clone(), nulls));
    }

    let mut values = Vec::with_capacity(then.len());
    let chunks = then.values().chunks(64).zip(otherwise.values().chunks(64));
    for (word, (then, otherwise)) in is_true.bit_chunks().iter_padded().zip(chunks) {
        // Start from the more frequent side, and replace the other rows.
        let (common, rare, mut replaced) = if word.count_ones() > 32 {
            (then, otherwise, !word)
        } else {
            (otherwise, then, word)
        };
        let start = values.len();
        values.extend_from_slice(common);
        replaced &= u64::MAX >> (64 - common.len());
        while replaced != 0 {
            let row = replaced.trailing_zeros() as usize;
            values[start + row] = rare[row];
            replaced &= replaced - 1;
        }
    }
    Arc::new(PrimitiveArray::<T>::new(values.into(), nulls))
}
