//! Casts query results to the types that a protocol's clients can read.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, RecordBatch, RecordBatchOptions, StringArray};
use arrow::compute::{CastOptions, can_cast_types, cast_with_options};
use arrow::datatypes::{DataType, Field, Schema, SchemaRef};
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
    let columns = batch.columns().iter().zip(schema.fields());
    let columns = columns.map(|(column, field)| cast_column(column, field.data_type()));
    let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
    RecordBatch::try_new_with_options(schema.clone(), columns.collect::<Result<_, _>>()?, &options)
}

/// Casts `column` to `target`. Every type can be cast to `Utf8`.
pub(crate) fn cast_column(column: &ArrayRef, target: &DataType) -> Result<ArrayRef, ArrowError> {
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
