//! The columns of the rows that a statement saves and rewrites, in their stored types.
//!
//! ```text
//! | time | tags in key order | fields before the statement | new value of each assigned field |
//! ```
//!
//! The names are those of the [hidden table](model::saved_rows). The rows of an attribute table have
//! their hidden time.

use std::sync::Arc;

use datafusion::arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, RecordBatch, TimestampNanosecondArray,
};
use datafusion::arrow::compute::kernels::cmp::distinct;
use datafusion::arrow::datatypes::{
    DataType, Field, FieldRef, Schema, SchemaRef, TimestampNanosecondType,
};
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::{Expr, ident, lit};
use model::saved_rows::new_value_name;
use model::schema::{ATTRIBUTE_TIME, TIME_COLUMN};
use model::{Column, ColumnId, ColumnKind, SeriesKey, TableSchema};
use sql::session_zone::INSTANT;
use storage::scan::arrow_type;

use crate::commands::run::insert::convert::cast;

/// The columns of batches of one table.
pub(super) struct Layout<'a> {
    pub table: &'a TableSchema,
    pub tags: Vec<&'a Column>,
    /// Ordered by id.
    pub fields: Vec<&'a Column>,
    pub assigned: Vec<&'a Column>,
    pub schema: SchemaRef,
}

impl<'a> Layout<'a> {
    /// Creates the layout of whole rows of `table`, with new values for `assigned`.
    pub(super) fn new(table: &'a TableSchema, assigned: Vec<&'a Column>) -> Layout<'a> {
        Layout::with_fields(table, table.fields().collect(), assigned)
    }

    /// Like [`new`](Self::new), with only some `fields`.
    pub(super) fn with_fields(
        table: &'a TableSchema,
        mut fields: Vec<&'a Column>,
        assigned: Vec<&'a Column>,
    ) -> Layout<'a> {
        fields.sort_by_key(|field| field.id);
        let tags = table.tags();

        let mut columns = vec![Field::new(TIME_COLUMN, INSTANT, true)];
        for column in tags.iter().chain(&fields) {
            columns.push(Field::new(&*column.name, stored_type(column), true));
        }
        for field in &assigned {
            let name = new_value_name(field.id);
            columns.push(Field::new(name, stored_type(field), true));
        }
        Layout {
            table,
            tags,
            fields,
            assigned,
            schema: Arc::new(Schema::new(columns)),
        }
    }

    /// Returns the number of leading columns that identify a row.
    pub(super) fn key_count(&self) -> usize {
        1 + self.tags.len()
    }

    /// Returns the columns that a query selects from the table. The new values follow them.
    pub(super) fn select_list(&self) -> Vec<Expr> {
        let stored = &self.schema.fields()[..self.key_count() + self.fields.len()];
        let visible = &stored[usize::from(self.table.is_attribute_table)..];
        visible.iter().map(|field| ident(field.name())).collect()
    }

    /// Returns the columns that a query selects from the `saved` rows of the table, with the new
    /// values. A column that was added since is NULL.
    pub(super) fn select_list_of_saved(&self, saved: &TableSchema) -> Result<Vec<Expr>> {
        let mut list = Vec::from_iter((!self.table.is_attribute_table).then(|| ident(TIME_COLUMN)));
        for column in self.tags.iter().chain(&self.fields) {
            let value = match saved.saved_column(column.id) {
                Some(earlier) => ident(&*earlier.name),
                None => lit(ScalarValue::try_from(&stored_type(column))?),
            };
            // A later column may have the earlier name of another.
            list.push(value.alias(format!("old\t{}", column.id.0)));
        }
        let new_values = self.assigned.iter();
        list.extend(new_values.map(|field| ident(new_value_name(field.id))));
        Ok(list)
    }

    /// Returns the result of such a query in this layout.
    pub(super) fn to_batch(&self, selected: &[ArrayRef], rows: usize) -> Result<RecordBatch> {
        let mut columns: Vec<ArrayRef> = Vec::new();
        if self.table.is_attribute_table {
            let times = TimestampNanosecondArray::from_value(ATTRIBUTE_TIME.0, rows);
            columns.push(Arc::new(times));
        }
        let types = &self.schema.fields()[columns.len()..];
        for (values, field) in selected.iter().zip(types) {
            columns.push(cast(values, field.data_type())?);
        }
        Ok(RecordBatch::try_new(self.schema.clone(), columns)?)
    }

    /// Returns the values that `field` had before the statement.
    pub(super) fn old_values<'b>(&self, batch: &'b RecordBatch, field: ColumnId) -> &'b ArrayRef {
        batch.column(self.position_of(field))
    }

    /// Returns the values that the statement gives to `field`, if it assigns any.
    pub(super) fn new_values<'b>(
        &self,
        batch: &'b RecordBatch,
        field: ColumnId,
    ) -> Option<&'b ArrayRef> {
        let index = self.assigned.iter().position(|other| other.id == field)?;
        Some(batch.column(self.key_count() + self.fields.len() + index))
    }

    /// Returns whether the statement sets `field`.
    pub(super) fn is_assigned(&self, field: ColumnId) -> bool {
        self.assigned.iter().any(|other| other.id == field)
    }

    /// Returns for each row whether the statement changes its customer. Returns `None` unless `since`
    /// is the since column of an assigned field.
    pub(super) fn resold_rows(
        &self,
        batch: &RecordBatch,
        since: ColumnId,
    ) -> Result<Option<BooleanArray>> {
        let mut pairs = self.table.since_columns().iter();
        if let Some(pair) = pairs.find(|pair| pair.since == since)
            && let Some(new) = self.new_values(batch, pair.customer)
        {
            return Ok(Some(distinct(self.old_values(batch, pair.customer), new)?));
        }
        Ok(None)
    }

    /// Returns the keys of `batch` with `values` for some fields, as rows of the table.
    pub(super) fn with_values(
        &self,
        batch: &RecordBatch,
        values: Vec<(ColumnId, ArrayRef)>,
    ) -> Result<RecordBatch> {
        let mut fields: Vec<FieldRef> = self.schema.fields()[..self.key_count()].to_vec();
        let mut columns = batch.columns()[..self.key_count()].to_vec();
        for (field, array) in values {
            fields.push(self.schema.fields()[self.position_of(field)].clone());
            columns.push(array);
        }
        let schema = Arc::new(Schema::new(fields));
        Ok(RecordBatch::try_new(schema, columns)?)
    }

    /// Returns the series of the row at index `row`.
    pub(super) fn series_key(&self, batch: &RecordBatch, row: usize) -> SeriesKey {
        // Position 0 is empty in a table without the routing tag.
        let absent = self.table.column_by_id(ColumnId(0)).is_none();
        let tags = batch.columns()[1..self.key_count()].iter().map(|values| {
            let values = values.as_string_view();
            values.is_valid(row).then(|| values.value(row))
        });
        SeriesKey::new(absent.then_some(None).into_iter().chain(tags))
    }

    fn position_of(&self, field: ColumnId) -> usize {
        let index = self.fields.binary_search_by_key(&field, |other| other.id);
        self.key_count() + index.expect("the layout has the field")
    }
}

/// Returns the times of `batch`, in nanoseconds.
pub(super) fn times(batch: &RecordBatch) -> &[i64] {
    let times = batch.column(0).as_primitive::<TimestampNanosecondType>();
    times.values()
}

/// Returns the literal for a time in nanoseconds.
pub(super) fn time_literal(time: i64) -> Expr {
    lit(ScalarValue::TimestampNanosecond(Some(time), None))
}

/// Returns the type in which the storage returns and takes the values of `column`.
pub(super) fn stored_type(column: &Column) -> DataType {
    match column.kind {
        ColumnKind::Tag { .. } => DataType::Utf8View,
        ColumnKind::Field(stored) => arrow_type(stored),
    }
}
