//! Reads the cells of an Arrow array.

use arrow::array::{Array, AsArray, StringArray, StringViewArray};
use arrow::buffer::{BooleanBuffer, NullBuffer, ScalarBuffer};
use arrow::datatypes::{
    ArrowPrimitiveType, DataType, Float64Type, Int64Type, TimeUnit, TimestampMicrosecondType,
    TimestampNanosecondType, UInt64Type,
};
use model::time::{CALENDAR_SECONDS, MICROSECOND, SECOND};

/// One value of a result.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Cell<'a> {
    /// No value.
    Null,
    /// A boolean.
    Boolean(bool),
    /// A signed integer.
    Integer(i64),
    /// An unsigned integer.
    Unsigned(u64),
    /// A float, which need not be finite.
    Float(f64),
    /// A string.
    Text(&'a str),
    /// A timestamp.
    Time {
        /// Seconds since the Unix epoch, within [`CALENDAR_SECONDS`].
        seconds: i64,
        /// The fraction of the second.
        nanoseconds: u32,
    },
}

impl Cell<'_> {
    /// Returns the time `count` units after the Unix epoch, or NULL if it has no date. The unit is
    /// in nanoseconds, and divides a second.
    #[inline]
    pub fn time(count: i64, unit: i64) -> Cell<'static> {
        let seconds = count.div_euclid(SECOND / unit);
        if !CALENDAR_SECONDS.contains(&seconds) {
            return Cell::Null;
        }
        Cell::Time {
            seconds,
            nanoseconds: (count.rem_euclid(SECOND / unit) * unit) as u32,
        }
    }
}

#[derive(Clone, Debug)]
enum Values {
    Null,
    Boolean(BooleanBuffer),
    Integer(ScalarBuffer<i64>),
    Unsigned(ScalarBuffer<u64>),
    Float(ScalarBuffer<f64>),
    Strings(StringArray),
    StringViews(StringViewArray),
    Microseconds(ScalarBuffer<i64>),
    Nanoseconds(ScalarBuffer<i64>),
}

/// An array whose type is resolved. It shares the array's buffers.
#[derive(Clone, Debug)]
pub struct CellReader {
    values: Values,
    nulls: Option<NullBuffer>,
}

impl CellReader {
    /// Returns a reader, or `None` if no [`Cell`] has the type of `array`. The zone of a timestamp
    /// is ignored.
    pub fn new(array: &dyn Array) -> Option<CellReader> {
        fn buffer<T: ArrowPrimitiveType>(array: &dyn Array) -> ScalarBuffer<T::Native> {
            array.as_primitive::<T>().values().clone()
        }

        let values = match array.data_type() {
            DataType::Null => Values::Null,
            DataType::Boolean => Values::Boolean(array.as_boolean().values().clone()),
            DataType::Int64 => Values::Integer(buffer::<Int64Type>(array)),
            DataType::UInt64 => Values::Unsigned(buffer::<UInt64Type>(array)),
            DataType::Float64 => Values::Float(buffer::<Float64Type>(array)),
            DataType::Utf8 => Values::Strings(array.as_string::<i32>().clone()),
            DataType::Utf8View => Values::StringViews(array.as_string_view().clone()),
            DataType::Timestamp(TimeUnit::Microsecond, _) => {
                Values::Microseconds(buffer::<TimestampMicrosecondType>(array))
            }
            DataType::Timestamp(TimeUnit::Nanosecond, _) => {
                Values::Nanoseconds(buffer::<TimestampNanosecondType>(array))
            }
            _ => return None,
        };
        let nulls = array
            .nulls()
            .filter(|nulls| nulls.null_count() > 0)
            .cloned();
        Some(CellReader { values, nulls })
    }

    /// Returns the cell in `row`, which must exist.
    // Inlining lets the compiler merge this `match` with the caller's.
    #[inline(always)]
    pub fn get(&self, row: usize) -> Cell<'_> {
        if self.nulls.as_ref().is_some_and(|nulls| nulls.is_null(row)) {
            return Cell::Null;
        }
        match &self.values {
            Values::Null => Cell::Null,
            Values::Boolean(values) => Cell::Boolean(values.value(row)),
            Values::Integer(values) => Cell::Integer(values[row]),
            Values::Unsigned(values) => Cell::Unsigned(values[row]),
            Values::Float(values) => Cell::Float(values[row]),
            Values::Strings(values) => Cell::Text(values.value(row)),
            Values::StringViews(values) => Cell::Text(values.value(row)),
            Values::Microseconds(values) => Cell::time(values[row], MICROSECOND),
            Values::Nanoseconds(values) => Cell::time(values[row], 1),
        }
    }
}
