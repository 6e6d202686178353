//! Detection of the rows that differ from the row before them.

use datafusion::arrow::array::{ArrayRef, BooleanBufferBuilder, make_comparator};
use datafusion::arrow::buffer::BooleanBuffer;
use datafusion::arrow::compute::SortOptions;
use datafusion::arrow::compute::kernels::cmp::distinct;
use datafusion::arrow::datatypes::DataType;
use datafusion::common::Result;

/// Compares consecutive rows, also across batches. NULL equals NULL.
#[derive(Debug, Default)]
pub(super) struct ChangeDetector {
    last_row: Vec<ArrayRef>,
}

impl ChangeDetector {
    /// Returns whether each of the next `rows` rows differs in any column. There must be a row.
    pub(super) fn detect(
        &mut self,
        columns: &[ArrayRef],
        rows: usize,
    ) -> Result<BooleanBufferBuilder> {
        let mut is_first_changed = false;
        for (last, column) in self.last_row.iter().zip(columns) {
            is_first_changed |= differ(last, &column.slice(0, 1))?.value(0);
        }

        let mut others = BooleanBuffer::new_unset(rows - 1);
        for column in columns {
            others = &others | &differ(&column.slice(0, rows - 1), &column.slice(1, rows - 1))?;
        }
        self.last_row = Vec::from_iter(columns.iter().map(|column| column.slice(rows - 1, 1)));

        let mut changes = BooleanBufferBuilder::new(rows);
        changes.append(is_first_changed);
        changes.append_buffer(&others);
        Ok(changes)
    }
}

fn differ(left: &ArrayRef, right: &ArrayRef) -> Result<BooleanBuffer> {
    let values = match left.data_type() {
        DataType::Dictionary(_, values) => values,
        other => other,
    };
    let is_encoded = matches!(
        values,
        DataType::Dictionary(..) | DataType::RunEndEncoded(..)
    );
    if !values.is_nested() && !is_encoded {
        return Ok(distinct(left, right)?.values().clone());
    }
    let compare = make_comparator(left, right, SortOptions::default())?;
    let differs = |row| compare(row, row).is_ne();
    Ok(BooleanBuffer::collect_bool(left.len(), differs))
}
