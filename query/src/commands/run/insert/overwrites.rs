//! Rejects rows of one statement that would overwrite each other, usually because a tag is missing.

use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{
    DataType, Float64Type, Int64Type, TimestampNanosecondType, UInt64Type,
};
use datafusion::common::DataFusionError;
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryPool, MemoryReservation};
use model::Timestamp;
use model::duplicates::{Conflict, DuplicateCheck, suggest_tag};
use model::schema::ATTRIBUTE_TIME;
use model::text::quote_identifier;

use crate::Result;
use crate::commands::columns::{ColumnDef, Role};
use crate::options::insert_window::InsertWindow;

/// Maximum number of tags or fields that an error lists.
const MAX_LISTED_COLUMNS: usize = 5;

/// Compares the rows of a statement with those before them.
pub(super) struct OverwriteCheck {
    window: Arc<InsertWindow>,
    memory: MemoryReservation,
}

/// A row that would overwrite a value of an earlier row.
pub(super) struct Overwrite {
    /// The index of the row in its batch.
    pub row: usize,
    /// The cause and the remedy.
    pub reason: String,
}

impl OverwriteCheck {
    /// Creates a check that continues `window`, or starts its own.
    pub(super) fn new(
        window: Option<Arc<InsertWindow>>,
        pool: &Arc<dyn MemoryPool>,
    ) -> OverwriteCheck {
        OverwriteCheck {
            window: window.unwrap_or_else(|| Arc::new(InsertWindow::for_statement())),
            memory: MemoryConsumer::new("INSERT").register(pool),
        }
    }

    /// Adds the rows of `batch`, which has been converted to `columns`, up to the first overwrite.
    pub(super) fn add(
        &self,
        batch: &RecordBatch,
        columns: &[ColumnDef],
    ) -> Result<Option<Overwrite>> {
        let arrays: Vec<ArrayRef> = batch
            .columns()
            .iter()
            .map(widen_numbers)
            .collect::<Result<_>>()?;

        let mut check = self.window.lock();
        for row in 0..batch.num_rows() {
            let time = add_values(&mut check, &arrays, columns, row);
            if time.is_none() {
                add_nulls(&mut check, &arrays, columns, row);
            }
            if let Err(conflict) = check.finish_row(time.unwrap_or(ATTRIBUTE_TIME)) {
                let identity = describe_identity(&arrays, columns, row, time);
                let reason = match time {
                    Some(_) => describe_conflict(&identity, &conflict, columns),
                    None => format!(
                        "two rows have the same tags ({identity}) but different values, so one would \
                         replace the other: remove one, or add the tag that distinguishes them"
                    ),
                };
                return Ok(Some(Overwrite { row, reason }));
            }
        }

        self.memory.try_resize(check.allocated_bytes())?;
        Ok(None)
    }
}

/// Casts numbers to 64 bits. Those that do not fit their column have kept the type of the query.
fn widen_numbers(values: &ArrayRef) -> Result<ArrayRef> {
    let target = match values.data_type() {
        source if source.is_signed_integer() => &DataType::Int64,
        source if source.is_unsigned_integer() => &DataType::UInt64,
        source if source.is_numeric() => &DataType::Float64,
        source => source,
    };
    Ok(cast(values, target).map_err(DataFusionError::from)?)
}

/// Passes the tags and fields of `row` to `check`, and returns its time if the table has one.
fn add_values(
    check: &mut DuplicateCheck,
    arrays: &[ArrayRef],
    columns: &[ColumnDef],
    row: usize,
) -> Option<Timestamp> {
    let mut time = None;
    for (index, (values, column)) in (0..).zip(arrays.iter().zip(columns)) {
        if values.is_null(row) {
            continue;
        }

        let text = || values.as_string::<i32>().value(row).as_bytes();
        match (column.role, values.data_type()) {
            (Role::Time, _) => {
                time = Some(Timestamp(
                    values.as_primitive::<TimestampNanosecondType>().value(row),
                ))
            }
            (Role::Tag, _) => check.tag(index, text()),
            (_, DataType::Utf8) => check.field(index, text()),
            _ => check.field(index, &canonical_number(values, row).to_le_bytes()),
        }
    }
    time
}

/// Passes the NULL fields of `row` to `check`. In an attribute table they replace values.
fn add_nulls(check: &mut DuplicateCheck, arrays: &[ArrayRef], columns: &[ColumnDef], row: usize) {
    /// Neither text nor a number has these bytes.
    const NULL: &[u8] = &[0xff];

    for (index, (values, column)) in (0..).zip(arrays.iter().zip(columns)) {
        if column.is_field() && values.is_null(row) {
            check.field(index, NULL);
        }
    }
}

/// Returns an integer that is equal for equal values of a column, whose type may differ between
/// batches.
fn canonical_number(values: &ArrayRef, row: usize) -> i128 {
    match values.data_type() {
        DataType::Boolean => values.as_boolean().value(row).into(),
        DataType::Int64 => values.as_primitive::<Int64Type>().value(row).into(),
        DataType::UInt64 => values.as_primitive::<UInt64Type>().value(row).into(),
        _ => {
            let number = values.as_primitive::<Float64Type>().value(row);
            if number.fract() == 0.0 && number.abs() < u64::MAX as f64 {
                number as i128
            } else {
                // No integer has this value.
                i128::MIN + i128::from(number.to_bits())
            }
        }
    }
}

/// Returns the time and the tags of `row` as text.
fn describe_identity(
    arrays: &[ArrayRef],
    columns: &[ColumnDef],
    row: usize,
    time: Option<Timestamp>,
) -> String {
    let tags = arrays
        .iter()
        .zip(columns)
        .filter(|(values, column)| column.role == Role::Tag && values.is_valid(row));
    let mut parts = Vec::from_iter(time.map(|time| time.to_rfc3339()));
    for (values, column) in tags.take(MAX_LISTED_COLUMNS) {
        let value = values.as_string::<i32>().value(row);
        parts.push(format!("{}={value:.64}", column.name));
    }
    parts.join(", ")
}

fn describe_conflict(identity: &str, conflict: &Conflict, columns: &[ColumnDef]) -> String {
    let mut fields = Vec::new();
    for &index in &conflict.columns {
        let column = &columns[index as usize];
        if let Some(column_type) = column.role.field_type() {
            fields.push((column.name.as_str(), column_type));
        }
    }

    let remedy = match suggest_tag(fields.iter().copied()) {
        Some(name) => format!(
            "if '{name}' identifies the series, create the table with it as a tag, as in \
             PRIMARY KEY ({}, time)",
            quote_identifier(name)
        ),
        None => "add the tag that distinguishes them, or combine them with GROUP BY".to_owned(),
    };
    let names = fields
        .iter()
        .take(MAX_LISTED_COLUMNS)
        .map(|(name, _)| *name);
    format!(
        "two rows have the same time and tags ({identity}) but different values of {}, so one \
         would overwrite the other: {remedy}",
        names.collect::<Vec<_>>().join(", ")
    )
}
