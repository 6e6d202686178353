//! Converts the new values of an `UPDATE` to the types of their fields, and checks its limits.

use std::collections::BTreeMap;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use datafusion::arrow::datatypes::{DataType, Float64Type, Int64Type, UInt64Type};
use datafusion::common::DataFusionError;
use futures::StreamExt;
use model::schema::{Alteration, MAX_EXACT_INTEGER, sql_name};
use model::{Column, ColumnId, FieldValue};

use super::layout::Layout;
use super::staged::Rows;
use crate::Result;
use crate::commands::columns::ColumnDef;
use crate::commands::run::insert::convert::convert_batch;
use crate::error::Error;
use crate::options::QueryOptions;

/// The checks of the rows of one statement.
pub(super) struct NewValues<'a> {
    layout: &'a Layout<'a>,
    options: &'a QueryOptions,
    rows: u64,
    /// Number of rows in which a field becomes NULL or stops being NULL.
    rows_with_nulls: usize,
    large_values: BTreeMap<ColumnId, Alteration>,
}

impl<'a> NewValues<'a> {
    pub(super) fn new(layout: &'a Layout<'a>, options: &'a QueryOptions) -> NewValues<'a> {
        NewValues {
            layout,
            options,
            rows: 0,
            rows_with_nulls: 0,
            large_values: BTreeMap::new(),
        }
    }

    /// Returns `rows`, which have the select list of the layout and the new values, in that layout.
    pub(super) fn convert(&mut self, rows: Rows<'static>) -> Rows<'_> {
        let convert = move |batch: Result<RecordBatch>| self.convert_batch(&batch?);
        rows.map(convert).boxed()
    }

    /// Returns what the schema must record before the converted rows are written.
    pub(super) fn into_alterations(self) -> Vec<(ColumnId, Alteration)> {
        self.large_values.into_iter().collect()
    }

    fn convert_batch(&mut self, selected: &RecordBatch) -> Result<RecordBatch> {
        let layout = self.layout;
        self.rows += selected.num_rows() as u64;
        check_row_limit(self.rows, self.options)?;

        let mut columns = selected.columns().to_vec();
        let first_value = columns.len() - layout.assigned.len();
        for (values, field) in columns[first_value..].iter_mut().zip(&layout.assigned) {
            *values = to_stored(values, field)?;
            if let Some(alteration) = find_large_integer(values).filter(|_| field.can_widen()) {
                self.large_values.entry(field.id).or_insert(alteration);
            }
        }

        let batch = layout.to_batch(&columns, selected.num_rows())?;
        self.count_nulls(&batch)?;
        Ok(batch)
    }

    /// Fails if too many rows need a tombstone, for the statement or for its undo.
    fn count_nulls(&mut self, batch: &RecordBatch) -> Result<()> {
        let layout = self.layout;
        let pairs = layout.assigned.iter().filter_map(|field| {
            let old = layout.old_values(batch, field.id);
            let new = layout.new_values(batch, field.id)?;
            (old.null_count() + new.null_count() > 0).then_some((old, new))
        });
        let pairs = Vec::from_iter(pairs);
        let has_change = |&row: &usize| {
            let mut pairs = pairs.iter();
            pairs.any(|(old, new)| old.is_null(row) != new.is_null(row))
        };
        self.rows_with_nulls += (0..batch.num_rows()).filter(has_change).count();

        let limit = self.options.max_delete_rows;
        if self.rows_with_nulls <= limit {
            return Ok(());
        }
        Err(Error::sql(format!(
            "UPDATE sets or replaces NULL in more than {limit} rows (setting \
             query_max_delete_rows), so nothing was updated: narrow the condition, for example by \
             time"
        )))
    }
}

/// Fails if an `UPDATE` may not change so many `rows`.
pub(super) fn check_row_limit(rows: u64, options: &QueryOptions) -> Result<()> {
    let limit = options.undo_max_rows;
    if rows <= limit as u64 {
        return Ok(());
    }
    Err(Error::sql(format!(
        "UPDATE matches more than {limit} rows (setting undo_max_rows), so nothing was updated: \
         narrow the condition, for example by time"
    )))
}

/// Returns `values` in the type of `field`. Unlike a write, it fails instead of changing the schema.
pub(super) fn to_stored(values: &ArrayRef, field: &Column) -> Result<ArrayRef> {
    let target = ColumnDef::from(field);
    let batch = RecordBatch::try_from_iter([("value", values.clone())]);
    let batch = batch.map_err(DataFusionError::from)?;
    let converted = convert_batch(&batch, std::slice::from_ref(&target))?;
    let converted = converted.column(0);

    let expected = target.role.data_type();
    let is_finite = |floats: &ArrayRef| {
        let mut floats = floats.as_primitive::<Float64Type>().iter().flatten();
        floats.all(f64::is_finite)
    };
    let remedy = if *converted.data_type() != expected && !field.is_temporal() {
        let mut remedy = "the type cannot hold it exactly; cast it".to_owned();
        if expected.is_integer() {
            let name = sql_name(&field.name);
            remedy += &format!(", or run ALTER TABLE … ALTER COLUMN {name} TYPE DOUBLE");
        }
        remedy
    } else if expected == DataType::Float64 && !is_finite(converted) {
        "only finite numbers are stored; use NULL".to_owned()
    } else {
        return Ok(converted.clone());
    };
    Err(Error::sql(format!(
        "invalid value for column '{}' of type {}: {remedy}",
        field.name,
        target.role.name()
    )))
}

/// Returns the first value of a result of [`to_stored`], where `None` is NULL.
pub(super) fn to_field_value(values: &ArrayRef) -> Option<FieldValue> {
    values.is_valid(0).then(|| match values.data_type() {
        DataType::Float64 => FieldValue::F64(values.as_primitive::<Float64Type>().value(0)),
        DataType::Int64 => FieldValue::I64(values.as_primitive::<Int64Type>().value(0)),
        DataType::UInt64 => FieldValue::U64(values.as_primitive::<UInt64Type>().value(0)),
        DataType::Boolean => FieldValue::Bool(values.as_boolean().value(0)),
        _ => FieldValue::Str(values.as_string::<i32>().value(0).to_owned()),
    })
}

/// Returns the record of `integer`, if widening its column would round it.
pub(super) fn large_integer(integer: i128) -> Option<Alteration> {
    let is_large = integer.unsigned_abs() > u128::from(MAX_EXACT_INTEGER);
    is_large.then_some(Alteration::RecordLargeValue(integer))
}

fn find_large_integer(values: &ArrayRef) -> Option<Alteration> {
    if let Some(signed) = values.as_primitive_opt::<Int64Type>() {
        return signed.iter().find_map(|n| large_integer(n?.into()));
    }
    let unsigned = values.as_primitive_opt::<UInt64Type>()?;
    unsigned.iter().find_map(|n| large_integer(n?.into()))
}
