//! Compacts batches so that they do not retain the values of other rows.
//!
//! Each output batch of a sort, join or aggregate references the string buffers of the whole
//! result. Without compaction those buffers are serialized with every batch, a merge counts them
//! once per batch, and the next sort spills each batch to its own file.

use std::sync::Arc;

use arrow::buffer::Buffer;
use arrow_select::dictionary::garbage_collect_any_dictionary;
use datafusion::arrow::array::{ArrayRef, AsArray, RecordBatch, RecordBatchOptions};

/// Drops view data and dictionary values that no row of the batch references.
pub fn compact_batch(batch: RecordBatch) -> RecordBatch {
    let compact_column =
        |column: &ArrayRef| match (column.as_binary_view_opt(), column.as_any_dictionary_opt()) {
            (Some(bytes), _)
                if bytes.data_buffers().iter().map(Buffer::len).sum::<usize>()
                    > 2 * bytes.total_buffer_bytes_used() =>
            {
                Arc::new(bytes.gc())
            }
            (_, Some(dictionary)) => {
                garbage_collect_any_dictionary(dictionary).unwrap_or_else(|_| column.clone())
            }
            _ => column.clone(),
        };
    let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
    let columns = batch.columns().iter().map(compact_column).collect();
    arrow_util::batch_size::compact_batch(
        RecordBatch::try_new_with_options(batch.schema(), columns, &options)
            .expect("compaction preserves the schema and row count"),
    )
}

#[cfg(test)]
mod tests {
    use arrow::array::StringArray;
    use arrow::compute::cast;
    use arrow::datatypes::DataType;
    use arrow::ipc::writer::StreamWriter;

    use super::*;

    #[test]
    fn compacted_slice_serializes_without_unreferenced_values() {
        let strings = StringArray::from_iter_values((0..10_000).map(|i| format!("{i:050}")));
        for data_type in [
            DataType::Utf8View,
            DataType::BinaryView,
            DataType::Dictionary(DataType::Int32.into(), DataType::Utf8.into()),
        ] {
            let slice = RecordBatch::try_from_iter([("text", cast(&strings, &data_type).unwrap())])
                .unwrap()
                .slice(70, 10);
            let mut writer = StreamWriter::try_new(Vec::new(), &slice.schema()).unwrap();
            writer.write(&compact_batch(slice.clone())).unwrap();
            assert!(
                writer.get_ref().len() < 4_000,
                "{data_type}: {} bytes",
                writer.get_ref().len()
            );
            assert_eq!(compact_batch(slice.clone()), slice);
        }
    }
}
