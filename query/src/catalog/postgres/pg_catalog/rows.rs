//! The values of a catalog relation. A column without any is NULL, or, if PostgreSQL forbids that,
//! zero, false or empty.

use std::collections::BTreeMap;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, BooleanArray, Int64Array, RecordBatch, StringArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::DataType;
use datafusion::common::{Result, ScalarValue, internal_err};

use super::definitions::{Column, Relation};

/// The values of some columns of a relation. They are cast to the types of its definition.
#[derive(Default)]
pub(super) struct Rows {
    count: usize,
    columns: BTreeMap<&'static str, Values>,
}

enum Values {
    PerRow(ArrayRef),
    Constant(ScalarValue),
}

impl Rows {
    /// Sets a column to one value per row. The values of all columns must be equally many.
    pub(super) fn array(mut self, name: &'static str, values: ArrayRef) -> Rows {
        self.count = values.len();
        self.columns.insert(name, Values::PerRow(values));
        self
    }

    pub(super) fn strings<T: AsRef<str>>(
        self,
        name: &'static str,
        values: impl IntoIterator<Item = T>,
    ) -> Rows {
        let values: StringArray = values.into_iter().map(Some).collect();
        self.array(name, Arc::new(values))
    }

    pub(super) fn integers<T: Into<Option<i64>>>(
        self,
        name: &'static str,
        values: impl IntoIterator<Item = T>,
    ) -> Rows {
        let values: Int64Array = values.into_iter().map(Into::into).collect();
        self.array(name, Arc::new(values))
    }

    pub(super) fn booleans(
        self,
        name: &'static str,
        values: impl IntoIterator<Item = bool>,
    ) -> Rows {
        let values: BooleanArray = values.into_iter().map(Some).collect();
        self.array(name, Arc::new(values))
    }

    /// Sets the columns in the space-separated list `names` to `value` in every row.
    pub(super) fn constant(mut self, names: &'static str, value: impl Into<ScalarValue>) -> Rows {
        let value = value.into();
        for name in names.split(' ') {
            self.columns.insert(name, Values::Constant(value.clone()));
        }
        self
    }

    /// Returns the rows with all columns of `relation`.
    pub(super) fn into_batch(mut self, relation: &Relation) -> Result<RecordBatch> {
        let mut columns = Vec::new();
        for column in &relation.columns {
            let values = match self.columns.remove(column.name) {
                Some(Values::PerRow(values)) => values,
                Some(Values::Constant(value)) => value.to_array_of_size(self.count)?,
                None => default_value(column)?.to_array_of_size(self.count)?,
            };
            columns.push((column.name, cast(&values, &column.data_type)?, true));
        }

        if let Some(name) = self.columns.keys().next() {
            return internal_err!("{} has no column {name}", relation.name);
        }
        Ok(RecordBatch::try_from_iter_with_nullable(columns)?)
    }
}

fn default_value(column: &Column) -> Result<ScalarValue> {
    match &column.data_type {
        data_type if column.is_nullable => ScalarValue::try_new_null(data_type),
        // PostgreSQL shows the function with the identifier 0 as a dash.
        _ if column.is_regproc => Ok("-".into()),
        DataType::Utf8 => Ok("".into()),
        data_type => ScalarValue::new_zero(data_type),
    }
}
