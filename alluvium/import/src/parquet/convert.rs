//! Prepares the rows of a Parquet file for the server: resolves their times, makes NaN absent, and
//! checks them against each other.

use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, Int64Array, RecordBatch, RecordBatchOptions,
    StringArray, StringBuilder, TimestampNanosecondArray,
};
use arrow::buffer::{Buffer, NullBuffer};
use arrow::compute::{cast, filter_record_batch, nullif};
use arrow::datatypes::{DataType, Field, Float32Type, Float64Type, Int64Type, Schema};
use arrow::util::display::{ArrayFormatter, FormatOptions};
use model::schema::TIME_COLUMN;
use model::time::DAY;
use model::{ColumnType, Timestamp};

use super::values::{TypedBatch, unit_ns};
use crate::error::{Error, Result};
use crate::item::ReadContext;
use crate::layout::{Content, Layout, Row, Sample, sample_rows, stored_name};
use crate::rows::{ColumnId, RowCheck};
use crate::times::{push_time_part, without_midnight};

/// The key of the field metadata in which InfluxDB 3 records the role of a column.
const INFLUXDB_ROLE_KEY: &str = "iox::column::type";
/// The role of a tag.
const INFLUXDB_TAG: &str = "iox::column_type::tag";
/// The role of a string field.
const INFLUXDB_STRING_FIELD: &str = "iox::column_type::field::string";

/// The times of a batch.
pub(super) enum TimeValues {
    /// The rows get their arrival time.
    Arrival,
    Text(StringArray),
    /// Timestamps or dates, as multiples of `unit_ns`.
    Typed {
        values: Int64Array,
        unit_ns: i64,
        has_zone: bool,
    },
}

impl TimeValues {
    /// Reads the times from the columns that are joined to them.
    pub(super) fn new(columns: &[&ArrayRef]) -> Result<TimeValues> {
        let [first, rest @ ..] = columns else {
            return Ok(TimeValues::Arrival);
        };
        let unit_ns = match first.data_type() {
            _ if !rest.is_empty() => return Ok(TimeValues::Text(join_as_text(columns)?)),
            DataType::Date32 => DAY,
            DataType::Timestamp(unit, _) => unit_ns(*unit),
            _ => return Ok(TimeValues::Text(join_as_text(columns)?)),
        };
        Ok(TimeValues::Typed {
            values: cast(first, &DataType::Int64)?
                .as_primitive::<Int64Type>()
                .clone(),
            unit_ns,
            has_zone: matches!(first.data_type(), DataType::Timestamp(_, Some(_))),
        })
    }

    /// Narrows the format of the times by these.
    pub(super) fn observe(&self, check: &mut RowCheck<'_>) {
        if let TimeValues::Text(texts) = self {
            texts
                .iter()
                .flatten()
                .for_each(|text| check.times.observe(text));
        }
    }

    /// Sets and returns the time of a row, if it has one.
    #[inline]
    fn resolve(&self, row: usize, check: &mut RowCheck<'_>) -> Result<Option<Timestamp>> {
        match self {
            TimeValues::Text(texts) if texts.is_valid(row) => {
                check.text_time(texts.value(row)).map(Some)
            }
            TimeValues::Typed {
                values,
                unit_ns,
                has_zone,
            } if values.is_valid(row) => {
                let nanoseconds = values.value(row).checked_mul(*unit_ns).ok_or_else(|| {
                    Error::invalid_input("invalid time: it is not between the years 1678 and 2261")
                })?;
                if *has_zone {
                    return Ok(Some(check.time(Timestamp(nanoseconds))));
                }
                check.local_time(Timestamp(nanoseconds)).map(Some)
            }
            _ => Ok(None),
        }
    }
}

/// Rows that are ready to be sent. Their time is the column `time`.
pub(super) struct Converted {
    pub(super) rows: RecordBatch,
    /// The position of each row in the file.
    pub(super) positions: Vec<u64>,
}

/// Converts `batch`, whose first row is at `position`. Emits the rejections of its rows.
pub(super) fn convert(
    typed: &TypedBatch,
    times: &TimeValues,
    position: u64,
    layout: &Layout,
    check: &mut RowCheck<'_>,
    context: &ReadContext,
) -> Result<Converted> {
    if context.options.start_time.is_some() && matches!(times, TimeValues::Typed { .. }) {
        return Err(Error::refused(
            "the time column has timestamps: remove --start-time, or name a numeric column with \
             --time-column",
        ));
    }

    let batch = &typed.rows;
    let mut tags = Vec::new();
    let mut fields = Vec::new();
    let names = batch.schema_ref().fields().iter().map(|field| field.name());
    let names: Vec<_> = names.map(|name| context.rename_for_device(name)).collect();
    for (index, name) in names.iter().enumerate() {
        let name = stored_name(name);
        if layout.tags.contains(&index) {
            tags.push(Column::new(name, batch.column(index).clone())?);
        } else if !layout.time.contains(&index) {
            let mut array = replace_non_finite(batch.column(index))?;
            if context.existing.is_timestamp(name) {
                array = to_instants(array, check)?;
            }
            let absent = array.null_count() - batch.column(index).null_count();
            check.summary.absent_values += absent as u64;
            if array.logical_null_count() < array.len() {
                check
                    .summary
                    .add_field(name, column_type(array.data_type()));
            }
            fields.push(Column::new(name, array)?);
        }
    }

    let mut resolved = Vec::with_capacity(batch.num_rows());
    let mut is_kept = Vec::with_capacity(batch.num_rows());
    let mut positions = Vec::with_capacity(batch.num_rows());
    for (row, position) in (0..batch.num_rows()).zip(position..) {
        check.start_row(position);
        let outcome = match typed.rejections.get(&row) {
            Some(reason) => Err(Error::invalid_input(reason)),
            None => check_row(row, &tags, times, &fields, check, context),
        };
        resolved.push(match outcome {
            Ok(Outcome::Stored(time)) => time.map(|time| time.0),
            _ => None,
        });
        is_kept.push(matches!(outcome, Ok(Outcome::Stored(_))));
        match outcome {
            Ok(Outcome::Stored(_)) => positions.push(position),
            Ok(Outcome::Empty) => check.summary.empty_rows += 1,
            Err(refusal @ Error::Refused(_)) => return Err(refusal),
            Err(reason) => context.reject(position, &reason.to_string(), b"")?,
        }
    }

    let time: ArrayRef = Arc::new(TimestampNanosecondArray::from(resolved));
    let columns = tags.into_iter().chain(fields).map(|c| (c.name, c.array));
    let (schema, arrays): (Vec<Field>, Vec<ArrayRef>) = columns
        .chain([(TIME_COLUMN, time)])
        .map(|(name, array)| (Field::new(name, array.data_type().clone(), true), array))
        .unzip();
    let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
    let rows = RecordBatch::try_new_with_options(Schema::new(schema).into(), arrays, &options)?;
    let rows = filter_record_batch(&rows, &BooleanArray::from(is_kept))?;
    Ok(Converted { rows, positions })
}

/// Chooses the time and the tags. `annotated` is the schema with the writer's metadata.
pub(super) fn choose_layout(
    batch: &RecordBatch,
    annotated: &Schema,
    check: &mut RowCheck<'_>,
    context: &ReadContext,
) -> Result<Layout> {
    let batch = batch.slice(0, batch.num_rows().min(sample_rows(context)));
    let mut names = Vec::new();
    let mut contents = Vec::new();
    let mut rows: Vec<Row> = vec![Vec::new(); batch.num_rows()];
    for (index, field) in annotated.fields().iter().enumerate() {
        let column = batch.column(index);
        let name = batch.schema_ref().field(index).name();
        let role = field.metadata().get(INFLUXDB_ROLE_KEY).map(String::as_str);
        names.push(name.clone());
        contents.push(match column.data_type() {
            _ if context.stated_type(name).is_some() => Content::Measurement,
            DataType::Utf8 if role == Some(INFLUXDB_TAG) => Content::Tag,
            DataType::Utf8 if role == Some(INFLUXDB_STRING_FIELD) => Content::Field,
            DataType::Utf8 => Content::Text,
            other if other.is_numeric() && !other.is_integer() => Content::Measurement,
            _ => Content::Other,
        });

        for (row, text) in rows.iter_mut().zip(&join_as_text(&[column])?) {
            row.push(text.map(str::to_owned));
        }
    }

    let sample = Sample {
        names: &names,
        contents: &contents,
        rows: &rows,
    };
    sample.layout(check, context)
}

/// The fate of a valid row.
enum Outcome {
    /// It is stored at this time, or at its arrival time.
    Stored(Option<Timestamp>),
    Empty,
}

#[inline]
fn check_row(
    row: usize,
    tags: &[Column<'_>],
    times: &TimeValues,
    fields: &[Column<'_>],
    check: &mut RowCheck<'_>,
    context: &ReadContext,
) -> Result<Outcome> {
    for tag in tags {
        check.tag(tag.id, tag.bytes(row).unwrap_or_default());
    }
    let time = times.resolve(row, check)?;

    let mut has_value = false;
    for field in fields {
        if let Some(bytes) = field.bytes(row) {
            check.field(field.id, bytes);
            has_value = true;
        }
    }
    if !has_value && !context.existing.is_attribute_table {
        return Ok(Outcome::Empty);
    }
    if time.is_none() && !context.options.allows_arrival_time {
        return Err(Error::row_without_time());
    }

    let describe = |c: &Column<'_>| (c.name.to_owned(), column_type(c.array.data_type()));
    let time = check.finish_row(|| fields.iter().map(describe).collect())?;
    Ok(Outcome::Stored(time))
}

/// A tag or a field, whose values are compared as bytes.
struct Column<'a> {
    name: &'a str,
    id: ColumnId,
    array: ArrayRef,
    nulls: Option<NullBuffer>,
    values: Values,
}

enum Values {
    Fixed { buffer: Buffer, width: usize },
    Text(StringArray),
}

impl<'a> Column<'a> {
    fn new(name: &'a str, array: ArrayRef) -> Result<Column<'a>> {
        let values = match (array.data_type().primitive_width(), array.as_string_opt()) {
            (Some(width), _) => Values::Fixed {
                buffer: array.to_data().buffers()[0].clone(),
                width,
            },
            (None, Some(texts)) => Values::Text(texts.clone()),
            (None, None) if *array.data_type() == DataType::Boolean => Values::Fixed {
                buffer: Buffer::from_vec(Vec::from_iter(
                    array.as_boolean().values().iter().map(u8::from),
                )),
                width: 1,
            },
            (None, None) => Values::Text(join_as_text(&[&array])?),
        };
        Ok(Column {
            name,
            id: ColumnId::of(name),
            nulls: array.logical_nulls(),
            array,
            values,
        })
    }

    #[inline(always)]
    fn bytes(&self, row: usize) -> Option<&[u8]> {
        if self.nulls.as_ref().is_some_and(|nulls| nulls.is_null(row)) {
            return None;
        }
        Some(match &self.values {
            Values::Fixed { buffer, width } => &buffer[row * width..][..*width],
            Values::Text(texts) => texts.value(row).as_bytes(),
        })
    }
}

/// Applies the zone and the precision of the file to the values of a `TIMESTAMP` field. The server
/// rejects those that are not times.
fn to_instants(column: ArrayRef, check: &RowCheck<'_>) -> Result<ArrayRef> {
    if matches!(column.data_type(), DataType::Timestamp(_, Some(_))) {
        return Ok(column);
    }
    let convert = |text: &str| {
        check
            .times
            .field_text(text)
            .unwrap_or_else(|_| text.to_owned())
    };
    let texts = join_as_text(&[&column])?;
    let instants: StringArray = texts.iter().map(|text| text.map(convert)).collect();
    Ok(Arc::new(instants))
}

/// Joins the values of each row by a space. The result is NULL if any of them is. Midnight without a
/// zone is written as a date, because data frames have no other type for one.
fn join_as_text(columns: &[&ArrayRef]) -> Result<StringArray> {
    let options = FormatOptions::default();
    let mut formatters = Vec::new();
    let mut nulls = None;
    for column in columns {
        formatters.push(ArrayFormatter::try_new(column, &options)?);
        nulls = NullBuffer::union(nulls.as_ref(), column.logical_nulls().as_ref());
    }

    let mut texts = StringBuilder::new();
    let mut text = String::new();
    let mut part = String::new();
    for row in 0..columns.first().map_or(0, |column| column.len()) {
        if nulls.as_ref().is_some_and(|nulls| nulls.is_null(row)) {
            texts.append_null();
            continue;
        }

        text.clear();
        for formatter in &formatters {
            part.clear();
            formatter.value(row).write(&mut part)?;
            push_time_part(&mut text, &part);
        }
        texts.append_value(without_midnight(&text));
    }
    Ok(texts.finish())
}

/// Makes NaN and infinity, which mark missing values, NULL, so that the rest of their row is stored.
fn replace_non_finite(column: &ArrayRef) -> Result<ArrayRef> {
    let is_absent = match column.data_type() {
        DataType::Float32 => {
            BooleanArray::from_unary(column.as_primitive::<Float32Type>(), |v| !v.is_finite())
        }
        DataType::Float64 => {
            BooleanArray::from_unary(column.as_primitive::<Float64Type>(), |v| !v.is_finite())
        }
        _ => return Ok(column.clone()),
    };
    if is_absent.true_count() == 0 {
        return Ok(column.clone());
    }
    Ok(nullif(column.as_ref(), &is_absent)?)
}

fn column_type(data_type: &DataType) -> ColumnType {
    match data_type {
        DataType::Boolean => ColumnType::Bool,
        signed if signed.is_signed_integer() => ColumnType::I64,
        unsigned if unsigned.is_unsigned_integer() => ColumnType::U64,
        number if number.is_numeric() => ColumnType::F64,
        _ => ColumnType::Str,
    }
}
