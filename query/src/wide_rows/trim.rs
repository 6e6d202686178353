//! Keeps batches from holding the values of other rows.
//!
//! Each batch that a sort, a join or an aggregate gives refers to the texts of all its rows. They would be written with each, counted for each by a merge, and make the next sort spill
//! each into a file of its own. A sort with a limit keeps a whole batch for one of its rows.

use std::sync::Arc;

use arrow::buffer::Buffer;
use arrow_select::dictionary::garbage_collect_any_dictionary;
use datafusion::arrow::array::{ArrayRef, AsArray, BooleanArray, RecordBatch, RecordBatchOptions};
use datafusion::arrow::compute::filter_record_batch;
use datafusion::common::Result;
use datafusion::physical_expr::PhysicalExpr;

/// A batch without values that none of its rows has.
pub(crate) fn trimmed(batch: RecordBatch) -> RecordBatch {
    let trimmed = |column: &ArrayRef| match (column.as_binary_view_opt(), column.as_any_dictionary_opt()) {
        (Some(bytes), _) if bytes.data_buffers().iter().map(Buffer::len).sum::<usize>() > 2 * bytes.total_buffer_bytes_used() => {
            Arc::new(bytes.gc())
        }
        (_, Some(dictionary)) => garbage_collect_any_dictionary(dictionary).unwrap_or_else(|_| column.clone()),
        _ => column.clone(),
    };
    let rows = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
    let columns = batch.columns().iter().map(trimmed).collect();
    storage::trimmed(RecordBatch::try_new_with_options(batch.schema(), columns, &rows).expect("the same rows"))
}

/// The rows that a sort with a limit may still keep, by its own filter; and the last, by which it sees that no better ones will come.
pub(super) fn candidates(batch: &RecordBatch, better: &Arc<dyn PhysicalExpr>) -> Result<RecordBatch> {
    let has_texts = |column: &ArrayRef| column.as_string_view_opt().is_some_and(|texts| !texts.data_buffers().is_empty());
    if !batch.columns().iter().any(has_texts) {
        return Ok(batch.clone());
    }
    let better = better.evaluate(batch)?.into_array(batch.num_rows())?;
    let wanted = better.as_boolean().iter().enumerate().map(|(row, is_better)| is_better == Some(true) || row + 1 == batch.num_rows());
    Ok(trimmed(filter_record_batch(batch, &wanted.collect::<BooleanArray>())?))
}

#[cfg(test)]
mod tests {
    use arrow::array::StringArray;
    use arrow::compute::cast;
    use arrow::datatypes::DataType;
    use arrow::ipc::writer::StreamWriter;

    use super::*;

    #[test]
    fn a_few_rows_of_many_travel_without_the_values_of_the_others() {
        let texts = StringArray::from_iter_values((0..10_000).map(|i| format!("{i:050}")));
        for kind in [DataType::Utf8View, DataType::BinaryView, DataType::Dictionary(DataType::Int32.into(), DataType::Utf8.into())] {
            let few = RecordBatch::try_from_iter([("text", cast(&texts, &kind).unwrap())]).unwrap().slice(70, 10);
            let mut writer = StreamWriter::try_new(Vec::new(), &few.schema()).unwrap();
            writer.write(&trimmed(few.clone())).unwrap();
            assert!(writer.get_ref().len() < 4_000, "{kind}: {} bytes", writer.get_ref().len());
            assert_eq!(trimmed(few.clone()), few);
        }
    }
}
