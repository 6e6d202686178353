//! Converts the result of a scan back into the form in which rows are written.

use std::collections::HashMap;

use arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use arrow::datatypes::{DataType, Float64Type, Int64Type, TimestampNanosecondType, UInt64Type};
use model::batch::{Bitmap, Strings};
use model::{FieldColumn, PointBatch, TableSchema, Values};

use crate::merge::SeriesRuns;
use crate::series_keys::KeyColumns;

/// Returns `rows` as a batch of `table`, in the same order. Rows without values are kept.
///
/// # Panics
///
/// Panics unless `rows` has the columns of a [`layout`](crate::scan::layout) of `table`: the time,
/// all tags in key order, and any of its fields under their names.
pub fn to_point_batch(table: &TableSchema, rows: &RecordBatch) -> PointBatch {
    let mut batch = PointBatch::new(table.id, table.version);
    let times = rows.column(0).as_primitive::<TimestampNanosecondType>();
    batch.times = times.values().iter().copied().collect();

    let tags = KeyColumns::for_table(table);
    let runs = SeriesRuns::with_keys(rows, tags);
    let mut indexes: HashMap<&[u8], u32> = HashMap::new();
    for run in 0..runs.len() {
        let key = runs.key(run);
        let series = *indexes.entry(key).or_insert_with(|| batch.push_series(key));
        batch.row_series.resize(runs.end(run), series);
    }

    let fields = rows.schema_ref().fields().iter().zip(rows.columns());
    for (field, array) in fields.skip(1 + tags.count()) {
        if array.null_count() == array.len() {
            continue;
        }
        let column = table.column(field.name());
        let nulls = array.nulls().filter(|nulls| nulls.null_count() > 0);
        batch.columns.push(FieldColumn {
            id: column.expect("the rows have fields of the table").id,
            values: to_values(array),
            valid: nulls.map(|nulls| to_bitmap(nulls.iter())),
        });
    }
    batch
}

fn to_values(array: &ArrayRef) -> Values {
    match array.data_type() {
        DataType::Float64 => {
            let floats = array.as_primitive::<Float64Type>().iter();
            Values::F64(floats.map(Option::unwrap_or_default).collect())
        }
        DataType::Int64 => {
            let integers = array.as_primitive::<Int64Type>().iter();
            Values::I64(integers.map(Option::unwrap_or_default).collect())
        }
        DataType::UInt64 => {
            let integers = array.as_primitive::<UInt64Type>().iter();
            Values::U64(integers.map(Option::unwrap_or_default).collect())
        }
        DataType::Boolean => {
            let flags = array.as_boolean().iter();
            Values::Bool(to_bitmap(flags.map(Option::unwrap_or_default)))
        }
        _ => {
            let mut strings = Strings::default();
            for text in array.as_string_view() {
                strings.push(text.unwrap_or_default());
            }
            Values::Str(strings)
        }
    }
}

fn to_bitmap(bits: impl Iterator<Item = bool>) -> Bitmap {
    let mut bitmap = Bitmap::default();
    bits.for_each(|bit| bitmap.push(bit));
    bitmap
}
