//! Bounds on the value of a field, by which a source that is not merged skips rows.

use arrow::array::{Array, ArrayRef, AsArray};
use arrow::buffer::BooleanBuffer;
use arrow::datatypes::{DataType, Float64Type, Int64Type, UInt64Type};
use arrow_util::simd::select_values;
use model::ColumnId;

use super::{RowPredicate, ScanColumn};
use crate::Result;

/// Restricts a numeric or boolean field to a range.
///
/// Values are compared as floats, with 0 for false and 1 for true. Rounding an integer preserves
/// its order, so one range also serves files from before the field was widened.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct FieldFilter {
    /// The field.
    pub column: ColumnId,
    /// The smallest value that passes. NULL never passes.
    pub min: f64,
    /// The largest value that passes.
    pub max: f64,
}

impl FieldFilter {
    /// Returns whether `value` passes.
    #[inline]
    pub fn matches(&self, value: f64) -> bool {
        self.may_match_range(value, value)
    }

    /// Returns whether a value from `min` to `max` may pass.
    #[inline]
    pub(crate) fn may_match_range(&self, min: f64, max: f64) -> bool {
        // Branch-free, so that loops are vectorized.
        (self.min <= max) & (min <= self.max)
    }

    /// Returns the rows of `column` that pass. Any string passes.
    pub(crate) fn select(&self, column: &dyn Array) -> BooleanBuffer {
        let rows = column.len();
        let passes = match column.data_type() {
            _ if (self.min, self.max) == (f64::NEG_INFINITY, f64::INFINITY) => {
                BooleanBuffer::new_set(rows)
            }
            DataType::Float64 => {
                let values: &[f64] = column.as_primitive::<Float64Type>().values();
                select_values(values, |value| self.matches(value))
            }
            DataType::Int64 => {
                let values: &[i64] = column.as_primitive::<Int64Type>().values();
                select_values(values, |value| self.matches(value as f64))
            }
            DataType::UInt64 => {
                let values: &[u64] = column.as_primitive::<UInt64Type>().values();
                select_values(values, |value| self.matches(value as f64))
            }
            DataType::Boolean => {
                let values = column.as_boolean().values();
                match (self.matches(0.0), self.matches(1.0)) {
                    (false, false) => BooleanBuffer::new_unset(rows),
                    (false, true) => values.clone(),
                    (true, false) => !values,
                    (true, true) => BooleanBuffer::new_set(rows),
                }
            }
            _ => BooleanBuffer::new_set(rows),
        };

        match column.logical_nulls() {
            Some(nulls) => &passes & nulls.inner(),
            None => passes,
        }
    }
}

impl RowPredicate for FieldFilter {
    fn columns(&self) -> Vec<ScanColumn> {
        vec![ScanColumn::Column(self.column)]
    }

    fn evaluate(&self, columns: Vec<ArrayRef>, _rows: usize) -> Result<BooleanBuffer> {
        Ok(self.select(&columns[0]))
    }
}
