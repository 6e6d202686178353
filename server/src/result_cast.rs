//! Casts query results to the types that a protocol's clients can read.

use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, ByteView, RecordBatch, RecordBatchOptions, StringArray,
    StringViewArray,
};
use arrow::buffer::OffsetBuffer;
use arrow::compute::{CastOptions, can_cast_types, cast_with_options};
use arrow::datatypes::{DataType, Field, Schema, SchemaRef, TimestampNanosecondType};
use arrow::error::ArrowError;
use arrow::util::display::{ArrayFormatter, FormatOptions};

/// Returns `schema` with each type replaced by `map_type`. All fields are nullable and have no
/// metadata, because a description and a result may differ in both.
pub(crate) fn map_schema(schema: &Schema, map_type: fn(&DataType) -> DataType) -> SchemaRef {
    let fields: Vec<Field> = schema
        .fields()
        .iter()
        .map(|field| Field::new(field.name(), map_type(field.data_type()), true))
        .collect();
    Arc::new(Schema::new(fields))
}

/// Casts the columns of `batch` to the types of `schema`. Fails if a value does not fit.
pub(crate) fn cast_batch(
    batch: &RecordBatch,
    schema: &SchemaRef,
) -> Result<RecordBatch, ArrowError> {
    let columns = batch
        .columns()
        .iter()
        .zip(schema.fields())
        .map(|(column, field)| cast_column(column, field.data_type()));
    let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
    RecordBatch::try_new_with_options(schema.clone(), columns.collect::<Result<_, _>>()?, &options)
}

/// Casts string views to plain strings. Unlike Arrow's cast, it copies a short string with one move
/// of a fixed size instead of a call to `memcpy`. Most tags are short.
fn copy_views(strings: &StringViewArray) -> Result<StringArray, ArrowError> {
    /// A view is the length, followed by the string if that has at most 12 bytes.
    const MAX_INLINE_BYTES: usize = 12;

    // The view of a NULL is a valid string too.
    let total_bytes: usize = strings.lengths().map(|length| length as usize).sum();
    if i32::try_from(total_bytes).is_err() {
        return Err(ArrowError::OffsetOverflowError(total_bytes));
    }

    let mut values = vec![0; total_bytes + size_of::<u128>()];
    let mut offsets = vec![0; strings.len() + 1];
    let mut end = 0;
    for (&view, offset) in strings.views().iter().zip(&mut offsets[1..]) {
        let length = view as u32 as usize;
        if length <= MAX_INLINE_BYTES {
            values[end..end + size_of::<u128>()].copy_from_slice(&(view >> 32).to_le_bytes());
        } else {
            let view = ByteView::from(view);
            let buffer = &strings.data_buffers()[view.buffer_index as usize];
            values[end..end + length].copy_from_slice(&buffer[view.offset as usize..][..length]);
        }
        end += length;
        *offset = end as i32;
    }

    values.truncate(total_bytes);
    let offsets = OffsetBuffer::new(offsets.into());
    StringArray::try_new(offsets, values.into(), strings.nulls().cloned())
}

/// Casts `column` to `target`. Every type can be cast to `Utf8`.
pub(crate) fn cast_column(column: &ArrayRef, target: &DataType) -> Result<ArrayRef, ArrowError> {
    if let (Some(views), DataType::Utf8) = (column.as_string_view_opt(), target) {
        return Ok(Arc::new(copy_views(views)?));
    }
    // Arrow's cast would convert each value that has no zone to a date and back.
    if let Some(times) = column.as_primitive_opt::<TimestampNanosecondType>()
        && times.timezone().is_none()
        && matches!(target, DataType::Timestamp(_, Some(zone)) if &**zone == "+00:00")
    {
        let times: ArrayRef = Arc::new(times.clone().with_timezone_utc());
        return cast_column(&times, target);
    }
    if *target != DataType::Utf8 || can_cast_types(column.data_type(), target) {
        let strict = CastOptions {
            safe: false,
            ..CastOptions::default()
        };
        return cast_with_options(column, target, &strict);
    }
    let options = FormatOptions::default();
    let formatter = ArrayFormatter::try_new(column.as_ref(), &options)?;
    let texts = (0..column.len()).map(|row| {
        column
            .is_valid(row)
            .then(|| formatter.value(row).try_to_string())
            .transpose()
    });
    Ok(Arc::new(
        texts.collect::<Result<StringArray, ArrowError>>()?,
    ))
}
