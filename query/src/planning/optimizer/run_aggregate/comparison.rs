//! Compares a column of numbers or times with a constant in one pass.
//!
//! DataFusion first copies floats to normalize their zeros, and its kernels use no vector
//! instructions beyond the baseline. The results are the same: the zeros are equal, and NaN has the
//! place of the total order.

use arrow_util::simd::select_values;
use datafusion::arrow::array::Array;
use datafusion::arrow::buffer::BooleanBuffer;
use datafusion::arrow::datatypes::{DataType, Schema};
use datafusion::common::ScalarValue;
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::expressions::{BinaryExpr, Column, Literal};

use super::expressions::Expression;

/// A test of values of the constant's type.
#[derive(Clone, Copy)]
pub(crate) struct Comparison {
    /// The values that pass are the `length + 1` keys from `first`, or else all others.
    first: i64,
    length: u64,
    is_negated: bool,
    has_floats: bool,
}

impl Comparison {
    /// Returns the test `value operator constant`, if the type and the operator are supported.
    pub(crate) fn new(operator: Operator, constant: &ScalarValue) -> Option<Comparison> {
        let key = match *constant {
            ScalarValue::Float64(value) => float_key(value?.to_bits().cast_signed()),
            ScalarValue::Int64(value) | ScalarValue::TimestampNanosecond(value, _) => value?,
            _ => return None,
        };
        let (first, last) = match operator {
            Operator::Eq | Operator::NotEq => (key, key),
            Operator::LtEq | Operator::Gt => (i64::MIN, key),
            Operator::GtEq | Operator::Lt => (key, i64::MAX),
            _ => return None,
        };
        Some(Comparison {
            first,
            length: last.abs_diff(first),
            is_negated: matches!(operator, Operator::NotEq | Operator::Gt | Operator::Lt),
            has_floats: matches!(constant, ScalarValue::Float64(_)),
        })
    }

    /// Returns the test that `expr` applies to a column of `schema`.
    pub(super) fn of(expr: &Expression, schema: &Schema) -> Option<Comparison> {
        let binary = expr.downcast_ref::<BinaryExpr>()?;
        let column = binary.left().downcast_ref::<Column>()?;
        let constant = binary.right().downcast_ref::<Literal>()?.value();
        let has_same_type = *schema.field(column.index()).data_type() == constant.data_type();
        Comparison::new(*binary.op(), constant).filter(|_| has_same_type)
    }

    /// Returns whether each value passes. The bits of NULLs have any value.
    pub(crate) fn evaluate(self, values: &dyn Array) -> BooleanBuffer {
        assert_eq!(self.has_floats, *values.data_type() == DataType::Float64);
        let data = values.to_data();
        let bits = &data.buffer::<i64>(0)[..values.len()];
        let is_within = |key: i64| key.wrapping_sub(self.first).cast_unsigned() <= self.length;
        let within = if self.has_floats {
            select_values(bits, |bits| is_within(float_key(bits)))
        } else {
            select_values(bits, is_within)
        };
        if self.is_negated { !&within } else { within }
    }
}

/// Converts the bits of a float into an integer with the same order, in which the zeros are equal.
#[inline(always)]
fn float_key(bits: i64) -> i64 {
    if bits < 0 {
        i64::MIN.wrapping_sub(bits)
    } else {
        bits
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use datafusion::arrow::array::{ArrayRef, AsArray, Float64Array, Int64Array, RecordBatch};
    use datafusion::physical_expr::expressions::lit;

    use super::*;

    #[test]
    fn results_are_those_of_datafusion() {
        use Operator::{Eq, Gt, GtEq, Lt, LtEq, NotEq};
        let magnitudes = [0.0, f64::from_bits(1), 1.5, f64::INFINITY, f64::NAN];
        let floats = magnitudes.iter().flat_map(|value| [*value, -*value]);
        let columns: [ArrayRef; 2] = [
            Arc::new(Float64Array::from_iter_values(floats)),
            Arc::new(Int64Array::from(vec![i64::MIN, -1, 0, 1, i64::MAX])),
        ];
        for values in columns {
            let batch = RecordBatch::try_from_iter([("v", values.clone())]).unwrap();
            for row in 0..values.len() {
                for operator in [Eq, NotEq, Lt, LtEq, Gt, GtEq] {
                    let constant = lit(ScalarValue::try_from_array(&values, row).unwrap());
                    let column = Arc::new(Column::new("v", 0));
                    let expr: Expression = Arc::new(BinaryExpr::new(column, operator, constant));
                    let expected = expr
                        .evaluate(&batch)
                        .unwrap()
                        .into_array(values.len())
                        .unwrap();
                    let comparison = Comparison::of(&expr, batch.schema_ref()).unwrap();
                    assert_eq!(
                        comparison.evaluate(&values),
                        *expected.as_boolean().values(),
                        "{expr}"
                    );
                }
            }
        }
    }
}
