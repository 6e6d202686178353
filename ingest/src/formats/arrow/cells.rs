//! Casts the columns of an Arrow batch to the five types that a table stores.

use arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, Float64Array, Int64Array, StringArray, StringViewArray,
    UInt64Array,
};
use arrow::buffer::NullBuffer;
use arrow::compute::{CastOptions, cast_with_options};
use arrow::datatypes::{DataType, Float64Type, Int64Type, TimeUnit, UInt64Type};
use arrow::error::ArrowError;
use model::ColumnType;

use crate::rows::Precision;

/// The values of one column.
pub(super) enum Cells {
    F64(Float64Array),
    I64(Int64Array),
    U64(UInt64Array),
    Bool(BooleanArray),
    Str(StringArray),
    /// Text of any other layout. It is not copied, because its rows may share their bytes.
    View(StringViewArray),
    Dictionary(TextDictionary),
}

/// A column of dictionary-encoded text. It is read in place, because a cast would take time for
/// every entry of the dictionary, however few rows there are.
pub(super) struct TextDictionary {
    keys: Vec<usize>,
    nulls: Option<NullBuffer>,
    values: ArrayRef,
}

impl TextDictionary {
    /// Returns `None` unless `array` is a dictionary of text that has entries.
    fn new(array: &ArrayRef) -> Option<TextDictionary> {
        let dictionary = array.as_any_dictionary_opt()?;
        let values = dictionary.values();
        (is_text(values.data_type()) && !values.is_empty()).then(|| TextDictionary {
            keys: dictionary.normalized_keys(),
            nulls: array.logical_nulls(),
            values: values.clone(),
        })
    }

    fn is_null(&self, row: usize) -> bool {
        self.nulls.as_ref().is_some_and(|nulls| nulls.is_null(row))
    }

    /// Returns the text of a row that is not null.
    pub(super) fn value(&self, row: usize) -> &str {
        let key = self.keys[row];
        match self.values.data_type() {
            DataType::Utf8 => self.values.as_string::<i32>().value(key),
            DataType::LargeUtf8 => self.values.as_string::<i64>().value(key),
            _ => self.values.as_string_view().value(key),
        }
    }

    /// Returns the total length of the text of all rows.
    pub(super) fn expanded_bytes(&self) -> u64 {
        let rows = (0..self.keys.len()).filter(|&row| !self.is_null(row));
        rows.map(|row| self.value(row).len() as u64).sum()
    }
}

/// Returns whether a column of this type can be stored.
pub(super) fn is_supported(data_type: &DataType) -> bool {
    let is_plain = |plain: &DataType| {
        plain.is_numeric()
            || is_text(plain)
            || matches!(
                plain,
                DataType::Boolean | DataType::Timestamp(..) | DataType::Date32 | DataType::Date64
            )
    };
    match data_type {
        DataType::Dictionary(_, values) => is_plain(values),
        other => *other == DataType::Null || is_plain(other),
    }
}

fn is_text(data_type: &DataType) -> bool {
    matches!(
        data_type,
        DataType::Utf8 | DataType::LargeUtf8 | DataType::Utf8View
    )
}

/// Casts `array`, and fails instead of producing nulls.
fn cast(array: &ArrayRef, target: &DataType) -> Result<ArrayRef, ArrowError> {
    cast_with_options(
        array,
        target,
        &CastOptions {
            safe: false,
            ..CastOptions::default()
        },
    )
}

/// Expands a dictionary, unless it holds text.
fn unpack(array: &ArrayRef) -> Result<ArrayRef, ArrowError> {
    match array.data_type() {
        DataType::Dictionary(_, values) if !is_text(values) => cast(array, values),
        _ => Ok(array.clone()),
    }
}

impl Cells {
    /// Converts a column to text. Timestamps become RFC 3339 in UTC.
    pub(super) fn text(array: &ArrayRef) -> Result<Cells, ArrowError> {
        if let Some(texts) = array.as_string_opt::<i32>() {
            return Ok(Cells::Str(texts.clone()));
        }
        if let Some(dictionary) = TextDictionary::new(array) {
            return Ok(Cells::Dictionary(dictionary));
        }

        let mut array = unpack(array)?;
        if let DataType::Timestamp(unit, _) = *array.data_type() {
            array = cast(&array, &DataType::Timestamp(unit, Some("+00:00".into())))?;
        }
        Ok(Cells::View(
            cast(&array, &DataType::Utf8View)?.as_string_view().clone(),
        ))
    }

    /// Converts a field column.
    pub(super) fn field(array: &ArrayRef) -> Result<Cells, ArrowError> {
        let array = unpack(array)?;
        Ok(match array.data_type() {
            DataType::Boolean => Cells::Bool(array.as_boolean().clone()),
            signed if signed.is_signed_integer() => Cells::integers(&array)?,
            unsigned if unsigned.is_unsigned_integer() => Cells::U64(
                cast(&array, &DataType::UInt64)?
                    .as_primitive::<UInt64Type>()
                    .clone(),
            ),
            number if number.is_numeric() => Cells::F64(
                cast(&array, &DataType::Float64)?
                    .as_primitive::<Float64Type>()
                    .clone(),
            ),
            _ => Cells::text(&array)?,
        })
    }

    /// Converts the time column to integers or text, and returns the unit of its numbers.
    /// `precision` applies to a column that has none.
    pub(super) fn time(
        array: &ArrayRef,
        precision: Precision,
    ) -> Result<(Cells, Precision), ArrowError> {
        let mut array = unpack(array)?;
        if matches!(array.data_type(), DataType::Date32 | DataType::Date64) {
            array = cast(&array, &DataType::Timestamp(TimeUnit::Millisecond, None))?;
        }
        let precision = match array.data_type() {
            DataType::Timestamp(TimeUnit::Second, _) => Precision::Second,
            DataType::Timestamp(TimeUnit::Millisecond, _) => Precision::Millisecond,
            DataType::Timestamp(TimeUnit::Microsecond, _) => Precision::Microsecond,
            DataType::Timestamp(TimeUnit::Nanosecond, _) => Precision::Nanosecond,
            signed if signed.is_signed_integer() => precision,
            _ => return Ok((Cells::text(&array)?, precision)),
        };
        Ok((Cells::integers(&array)?, precision))
    }

    fn integers(array: &ArrayRef) -> Result<Cells, ArrowError> {
        Ok(Cells::I64(
            cast(array, &DataType::Int64)?
                .as_primitive::<Int64Type>()
                .clone(),
        ))
    }

    #[inline]
    pub(super) fn is_null(&self, row: usize) -> bool {
        match self {
            Cells::F64(array) => array.is_null(row),
            Cells::I64(array) => array.is_null(row),
            Cells::U64(array) => array.is_null(row),
            Cells::Bool(array) => array.is_null(row),
            Cells::Str(array) => array.is_null(row),
            Cells::View(array) => array.is_null(row),
            Cells::Dictionary(dictionary) => dictionary.is_null(row),
        }
    }

    /// Returns the text of a row, or `None` if it is null or the column is not text.
    #[inline(always)]
    pub(super) fn text_at(&self, row: usize) -> Option<&str> {
        match self {
            Cells::Str(array) => array.is_valid(row).then(|| array.value(row)),
            Cells::View(array) => array.is_valid(row).then(|| array.value(row)),
            Cells::Dictionary(texts) => (!texts.is_null(row)).then(|| texts.value(row)),
            _ => None,
        }
    }

    /// Returns the type of the values.
    pub(super) fn kind(&self) -> ColumnType {
        match self {
            Cells::F64(_) => ColumnType::F64,
            Cells::I64(_) => ColumnType::I64,
            Cells::U64(_) => ColumnType::U64,
            Cells::Bool(_) => ColumnType::Bool,
            Cells::Str(_) | Cells::View(_) | Cells::Dictionary(_) => ColumnType::Str,
        }
    }

    /// Formats a value for an error message.
    pub(super) fn describe(&self, row: usize) -> String {
        match self {
            Cells::F64(array) => format!("{:?}", array.value(row)),
            Cells::I64(array) => array.value(row).to_string(),
            Cells::U64(array) => array.value(row).to_string(),
            Cells::Bool(array) => array.value(row).to_string(),
            Cells::Str(array) => format!("{:.64}", array.value(row)),
            Cells::View(array) => format!("{:.64}", array.value(row)),
            Cells::Dictionary(dictionary) => format!("{:.64}", dictionary.value(row)),
        }
    }
}
