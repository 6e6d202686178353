//! Evaluates the `FILTER` clause of a state on source rows, with the comparisons of SQL.

use std::cmp::Ordering;

use arrow::array::{Array, ArrayRef, AsArray};
use arrow::buffer::BooleanBuffer;
use arrow::datatypes::{DataType, Float64Type, Int64Type, UInt64Type};
use model::ColumnId;
use model::view::{Comparison, Constant, RowFilter};

/// Returns the rows for which `filter` holds. `column` returns the values of a tag or field.
pub(super) fn matching_rows<'a>(
    filter: &RowFilter,
    column: &impl Fn(ColumnId) -> &'a ArrayRef,
) -> BooleanBuffer {
    let combine = |terms: &[RowFilter], connect: fn(&BooleanBuffer, &BooleanBuffer) -> _| {
        let matches = terms.iter().map(|term| matching_rows(term, column));
        matches
            .reduce(|a, b| connect(&a, &b))
            .expect("a connective has terms")
    };
    match filter {
        RowFilter::Compare(id, comparison, constant) => {
            &compare(column(*id), *comparison, constant) & &valid_rows(column(*id))
        }
        RowFilter::IsNull(id) => !&valid_rows(column(*id)),
        RowFilter::IsNotNull(id) => valid_rows(column(*id)),
        RowFilter::And(terms) => combine(terms, |a, b| a & b),
        RowFilter::Or(terms) => combine(terms, |a, b| a | b),
    }
}

pub(super) fn valid_rows(values: &ArrayRef) -> BooleanBuffer {
    let valid = values.nulls().map(|nulls| nulls.inner().clone());
    valid.unwrap_or_else(|| BooleanBuffer::new_set(values.len()))
}

/// Compares each value with `constant`. The result for a NULL is arbitrary.
fn compare(values: &ArrayRef, comparison: Comparison, constant: &Constant) -> BooleanBuffer {
    fn each<T: Copy>(
        values: &[T],
        comparison: Comparison,
        order: impl Fn(T) -> Ordering,
    ) -> BooleanBuffer {
        BooleanBuffer::collect_bool(values.len(), |row| comparison.holds(order(values[row])))
    }
    // NaN is greater than any constant.
    let as_float = |value: f64| {
        let constant = match *constant {
            Constant::Integer(integer) => integer as f64,
            Constant::Float(bits) => f64::from_bits(bits),
            Constant::Boolean(_) | Constant::Text(_) => f64::NAN,
        };
        value.partial_cmp(&constant).unwrap_or(Ordering::Greater)
    };
    let signed = || values.as_primitive::<Int64Type>().values();
    let unsigned = || values.as_primitive::<UInt64Type>().values();

    match (values.data_type(), constant) {
        (DataType::Int64, Constant::Integer(integer)) => {
            each(signed(), comparison, |value| value.cmp(integer))
        }
        (DataType::UInt64, Constant::Integer(integer)) => each(unsigned(), comparison, |value| {
            i128::from(value).cmp(&i128::from(*integer))
        }),
        (DataType::Int64, _) => each(signed(), comparison, |value| as_float(value as f64)),
        (DataType::UInt64, _) => each(unsigned(), comparison, |value| as_float(value as f64)),
        (DataType::Float64, _) => each(
            values.as_primitive::<Float64Type>().values(),
            comparison,
            as_float,
        ),
        (DataType::Boolean, Constant::Boolean(flag)) => {
            let flags = values.as_boolean();
            BooleanBuffer::collect_bool(flags.len(), |row| {
                comparison.holds(flags.value(row).cmp(flag))
            })
        }
        (DataType::Utf8View, Constant::Text(text)) => {
            let texts = values.as_string_view();
            BooleanBuffer::collect_bool(texts.len(), |row| {
                texts.is_valid(row) && comparison.holds(texts.value(row).cmp(text))
            })
        }
        // A definition compares only values of the same kind.
        _ => BooleanBuffer::new_unset(values.len()),
    }
}
