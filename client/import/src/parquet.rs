//! Reads a Parquet file and sends its rows as Arrow IPC streams, so no value becomes text.
//!
//! Row groups are read independently. A corrupt one is rejected, and the others are still sent.

use std::fs::File;
use std::panic::{AssertUnwindSafe, catch_unwind};

use arrow::array::{Array, ArrayRef, AsArray, BooleanArray, RecordBatch};
use arrow::compute::nullif;
use arrow::datatypes::{DataType, Float32Type, Float64Type, Schema};
use arrow::ipc::writer::StreamWriter;
use arrow::row::{RowConverter, Rows, SortField};
use arrow::util::display::{ArrayFormatter, FormatOptions};
use model::schema::TIME_COLUMN;
use parquet::arrow::arrow_reader::{
    ArrowReaderMetadata, ArrowReaderOptions, ParquetRecordBatchReaderBuilder,
};

use crate::batcher::MAX_BATCH_BYTES;
use crate::error::{Error, Result};
use crate::item::{Batch, BodyFormat, Item, Positions, ReadContext, Target};
use crate::keys::KeyCheck;
use crate::layout::{Content, Row, Sample};

/// Number of values per request, unless `--batch` is given. That is about 4 MiB.
const BATCH_CELLS: usize = 1 << 19;
/// Number of rows from which the tags are inferred.
const SAMPLE_ROWS: usize = 5_000;
/// The key of the field metadata in which InfluxDB 3 records the role of a column.
const INFLUXDB_ROLE_KEY: &str = "iox::column::type";
/// The role of a tag.
const INFLUXDB_TAG: &str = "iox::column_type::tag";
/// The role of a string field.
const INFLUXDB_STRING_FIELD: &str = "iox::column_type::field::string";

/// Sends the rows of `file` to `table`. `progress` receives the fraction that has been read.
pub(crate) fn read(
    file: &File,
    table: &str,
    context: &ReadContext,
    progress: &dyn Fn(f64),
) -> Result<()> {
    let annotated = guard(|| Ok(ArrowReaderMetadata::load(file, ArrowReaderOptions::new())?))
        .map_err(|error| Error::invalid_input(format!("invalid Parquet file: {error}")))?;

    // The writer's Arrow schema may ask for string views or dictionaries. Their buffers are shared
    // between batches, and would be sent whole with each one.
    let options = ArrowReaderOptions::new().with_skip_arrow_metadata(true);
    let metadata = ArrowReaderMetadata::try_new(annotated.metadata().clone(), options)?;
    let columns = metadata.schema().fields().len().max(1);
    let batch_rows = context
        .options
        .batch_records
        .unwrap_or(BATCH_CELLS.div_ceil(columns));
    let total_rows = metadata.metadata().file_metadata().num_rows().max(1) as f64;

    let mut target = None;
    let mut position = 1_u64;
    let mut keys = context.infers_tags().then(KeyCheck::default);
    for (index, row_group) in metadata.metadata().row_groups().iter().enumerate() {
        let end = position.saturating_add(row_group.num_rows().max(0) as u64);
        let mut reader =
            ParquetRecordBatchReaderBuilder::new_with_metadata(file.try_clone()?, metadata.clone())
                .with_row_groups(vec![index])
                .with_batch_size(batch_rows)
                .build()?;

        while position < end {
            let next = guard(|| match reader.next() {
                Some(rows) => Ok(rows?),
                None => Err(Error::invalid_input("its rows end early")),
            });
            let rows = match next {
                Ok(rows) => replace_nan_with_null(&rows)?,
                Err(error) => {
                    context.emit(Item::Rejected {
                        position,
                        count: end - position,
                        reason: format!("corrupt row group, up to row {}: {error}", end - 1),
                        text: String::new(),
                    })?;
                    break;
                }
            };

            let target = match &mut target {
                Some(target) => target,
                none => none.insert(choose_target(&rows, annotated.schema(), table, context)?),
            };
            if let Some(keys) = &mut keys {
                check_keys(keys, &rows, position, target, context)?;
            }
            emit_rows(&rows, position, target, context)?;
            position += rows.num_rows() as u64;
            progress((position - 1) as f64 / total_rows);
        }
        position = end;
    }
    Ok(())
}

/// Runs a step of the Parquet reader, which panics on some corrupt files.
fn guard<T>(step: impl FnOnce() -> Result<T>) -> Result<T> {
    catch_unwind(AssertUnwindSafe(step))
        .unwrap_or_else(|_| Err(Error::invalid_input("the decoder failed")))
}

/// Makes NaN, which often marks a missing value, NULL, so that the rest of its row is stored.
fn replace_nan_with_null(rows: &RecordBatch) -> Result<RecordBatch> {
    let mut columns = Vec::with_capacity(rows.num_columns());
    for (field, column) in rows.schema_ref().fields().iter().zip(rows.columns()) {
        let is_nan = match column.data_type() {
            DataType::Float32 => Some(BooleanArray::from_unary(
                column.as_primitive::<Float32Type>(),
                f32::is_nan,
            )),
            DataType::Float64 => Some(BooleanArray::from_unary(
                column.as_primitive::<Float64Type>(),
                f64::is_nan,
            )),
            _ => None,
        };
        let column = match is_nan {
            Some(is_nan) => nullif(column.as_ref(), &is_nan)?,
            None => column.clone(),
        };
        columns.push((field.name(), column, true));
    }
    Ok(RecordBatch::try_from_iter_with_nullable(columns)?)
}

/// Adds the rows that have a time to `keys`. The first of `rows` is at `position`.
fn check_keys(
    keys: &mut KeyCheck,
    rows: &RecordBatch,
    position: u64,
    target: &Target,
    context: &ReadContext,
) -> Result<()> {
    let Some(time) = rows.column_by_name(target.mapping.time_key.as_deref().unwrap_or_default())
    else {
        return Ok(());
    };

    let encode = |columns: &[ArrayRef]| -> Result<Rows> {
        let fields = columns
            .iter()
            .map(|c| SortField::new(c.data_type().clone()));
        Ok(RowConverter::new(fields.collect())?.convert_columns(columns)?)
    };
    let tags = target
        .mapping
        .tags
        .iter()
        .filter_map(|tag| rows.column_by_name(tag));
    let key_columns: Vec<ArrayRef> = tags.chain([time]).cloned().collect();
    let key_rows = encode(&key_columns)?;
    let whole_rows = encode(rows.columns())?;

    for index in (0..rows.num_rows()).filter(|index| time.is_valid(*index)) {
        let key = key_rows.row(index);
        let row = whole_rows.row(index);
        keys.add(position + index as u64, key, row, context)?;
    }
    Ok(())
}

/// Chooses the time column and the tags. `annotated` is the schema with the writer's metadata.
fn choose_target(
    batch: &RecordBatch,
    annotated: &Schema,
    table: &str,
    context: &ReadContext,
) -> Result<Target> {
    let mut names = Vec::new();
    let mut contents = Vec::new();
    let mut rows: Vec<Row> = vec![Vec::new(); batch.num_rows().min(SAMPLE_ROWS)];
    let options = FormatOptions::default();

    for (field, column) in annotated.fields().iter().zip(batch.columns()) {
        let role = field.metadata().get(INFLUXDB_ROLE_KEY).map(String::as_str);
        names.push(field.name().clone());
        contents.push(match column.data_type() {
            DataType::Utf8 if role == Some(INFLUXDB_TAG) => Content::Tag,
            DataType::Utf8 if role == Some(INFLUXDB_STRING_FIELD) => Content::Field,
            DataType::Utf8 => Content::Text,
            other if other.is_numeric() && !other.is_integer() => Content::Float,
            DataType::Timestamp(..) | DataType::Date32 => Content::Timestamp,
            _ => Content::Other,
        });

        let nulls = column.logical_nulls();
        let values = ArrayFormatter::try_new(column, &options)?;
        for (index, row) in rows.iter_mut().enumerate() {
            let is_valid = nulls.as_ref().is_none_or(|nulls| nulls.is_valid(index));
            row.push(is_valid.then(|| values.value(index).to_string()));
        }
    }

    let rows: Vec<&Row> = rows.iter().collect();
    let sample = Sample {
        names: &names,
        contents: &contents,
        rows: &rows,
    };
    let layout = sample.layout(context)?;

    Ok(Target {
        format: BodyFormat::Arrow,
        database: context.database.clone(),
        precision: context.precision_or_auto().to_owned(),
        table: table.to_owned(),
        mapping: ingest::mapping::Mapping {
            tags: layout.tags.iter().map(|tag| names[*tag].clone()).collect(),
            time_key: Some(
                layout
                    .time
                    .map_or(TIME_COLUMN, |time| names[time].as_str())
                    .to_owned(),
            ),
            ..Default::default()
        },
    })
}

/// Emits `rows`, the first of which is at `position`. Splits them if their values are large.
fn emit_rows(
    rows: &RecordBatch,
    position: u64,
    target: &Target,
    context: &ReadContext,
) -> Result<()> {
    let buffer = Vec::with_capacity(rows.get_array_memory_size().min(MAX_BATCH_BYTES));
    let mut writer = StreamWriter::try_new(buffer, &rows.schema())?;
    writer.write(rows)?;
    let body = writer.into_inner()?;
    let half = rows.num_rows() / 2;
    if body.len() > MAX_BATCH_BYTES && half > 0 {
        drop(body);
        emit_rows(&rows.slice(0, half), position, target, context)?;
        let rest = rows.slice(half, rows.num_rows() - half);
        return emit_rows(&rest, position + half as u64, target, context);
    }
    context.emit(Item::Batch(Batch {
        target: target.clone(),
        body: body.into(),
        records: rows.num_rows() as u64,
        positions: Positions::StartingAt(position),
    }))
}
