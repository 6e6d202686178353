//! Keeps batches from holding the values of other rows.
//!
//! Each batch that a sort, a join or an aggregate gives refers to the texts of all its rows. They would be written with each, counted for each by a merge, and make the next sort spill
//! each into a file of its own.

use std::sync::Arc;

use arrow::buffer::Buffer;
use arrow_select::dictionary::garbage_collect_any_dictionary;
use datafusion::arrow::array::{ArrayRef, AsArray, RecordBatch, RecordBatchOptions};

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
