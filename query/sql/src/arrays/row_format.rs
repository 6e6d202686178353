//! Values of any type in Arrow's row format, whose bytes compare like the values.

use datafusion::arrow::array::{ArrayRef, new_null_array};
use datafusion::arrow::compute::{SortOptions, cast};
use datafusion::arrow::datatypes::DataType;
use datafusion::arrow::row::{RowConverter, Rows, SortField};
use datafusion::common::Result;
use smallvec::SmallVec;

/// A row in Arrow's row format. A number fits inline, which saves an allocation for each device of a
/// fleet.
pub(crate) type EncodedRow = SmallVec<u8, 16>;

/// Returns the size of the allocation of `row` in bytes.
pub(crate) fn allocated_bytes(row: &EncodedRow) -> usize {
    if row.spilled() { row.capacity() } else { 0 }
}

/// Converts columns to rows and back.
#[derive(Debug)]
pub(crate) struct RowFormat {
    data_types: Vec<DataType>,
    converter: RowConverter,
}

impl RowFormat {
    /// Takes the type and the order of each column.
    pub(crate) fn new(columns: &[(DataType, SortOptions)]) -> Result<RowFormat> {
        let fields = columns
            .iter()
            .map(|(data_type, order)| SortField::new_with_options(data_type.clone(), *order));
        Ok(RowFormat {
            data_types: columns.iter().map(|column| column.0.clone()).collect(),
            converter: RowConverter::new(fields.collect())?,
        })
    }

    pub(crate) fn encode(&self, columns: &[ArrayRef]) -> Result<Rows> {
        Ok(self.converter.convert_columns(columns)?)
    }

    /// Returns the columns of `rows`. A missing row is NULL in each.
    pub(crate) fn decode<'a>(
        &self,
        rows: impl Iterator<Item = Option<&'a [u8]>>,
    ) -> Result<Vec<ArrayRef>> {
        let types = self.data_types.iter();
        let nulls: Vec<ArrayRef> = types.clone().map(|kind| new_null_array(kind, 1)).collect();
        let nulls = self.encode(&nulls)?;
        let parser = self.converter.parser();
        let rows = rows.map(|row| match row {
            Some(bytes) => parser.parse(bytes),
            None => nulls.row(0),
        });
        let columns = self.converter.convert_rows(rows)?;
        // The row format does not preserve dictionary encoding.
        let typed = columns.iter().zip(types);
        typed
            .map(|(column, kind)| Ok(cast(column, kind)?))
            .collect()
    }
}
