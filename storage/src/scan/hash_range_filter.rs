//! Filters out series that belong to another shard. Files and memtables that predate a split
//! contain both halves.

use arrow::array::BooleanArray;
use arrow::buffer::BooleanBuffer;
use arrow::compute::filter_record_batch;
use arrow::record_batch::RecordBatch;
use model::{DatabaseId, TableSchema, routing_hash};

use super::BatchIter;
use crate::Result;
use crate::hash_range::HashRange;
use crate::merge::SeriesRuns;
use crate::series_keys::KeyColumns;

/// Keeps the rows whose routing hash is in `range`. The input must be laid out by
/// [`crate::scan::layout`].
pub(crate) fn filter_by_hash_range(
    range: HashRange,
    table: &TableSchema,
    rows: BatchIter,
) -> BatchIter {
    Box::new(HashRangeFilter {
        range,
        database: table.database,
        tags: KeyColumns::for_table(table),
        rows,
    })
}

struct HashRangeFilter {
    range: HashRange,
    database: DatabaseId,
    tags: KeyColumns,
    rows: BatchIter,
}

impl HashRangeFilter {
    /// Filters one batch. Returns `None` if no rows remain.
    fn filter_batch(&self, batch: RecordBatch) -> Option<RecordBatch> {
        let runs = SeriesRuns::with_keys(&batch, self.tags);
        let keep: Vec<bool> = (0..runs.len())
            .map(|run| {
                self.range
                    .contains(routing_hash(self.database, runs.key(run)))
            })
            .collect();

        if keep.iter().all(|keep| *keep) {
            return (batch.num_rows() > 0).then_some(batch);
        }
        if keep.iter().all(|keep| !keep) {
            return None;
        }

        let mut run = 0;
        let bits = BooleanBuffer::collect_bool(batch.num_rows(), |row| {
            while row >= runs.end(run) {
                run += 1;
            }
            keep[run]
        });
        Some(
            filter_record_batch(&batch, &BooleanArray::new(bits, None))
                .expect("the filter is as long as the batch"),
        )
    }
}

impl Iterator for HashRangeFilter {
    type Item = Result<RecordBatch>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            match self.rows.next()? {
                Ok(batch) => {
                    if let Some(batch) = self.filter_batch(batch) {
                        return Some(Ok(batch));
                    }
                }
                Err(error) => return Some(Err(error)),
            }
        }
    }
}
