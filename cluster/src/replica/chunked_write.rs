//! Splitting of a shard write that is too large for one log entry into chunks.

use std::collections::VecDeque;
use std::sync::Arc;

use model::PointBatch;
use storage::log_entry::{MAX_ENTRY_BYTES, ShardWrite, WriteChunk};

/// Maximum encoded overhead of an entry and one shard write, beyond the batches.
pub(crate) const WRITE_OVERHEAD_BYTES: usize = 128;
/// Maximum size of a shard write that fits in a single entry.
pub(crate) const MAX_WRITE_BYTES: usize = MAX_ENTRY_BYTES - 2 * WRITE_OVERHEAD_BYTES;

/// Returns an upper bound on the encoded size of a shard write.
pub(crate) fn encoded_size(write: &ShardWrite) -> usize {
    WRITE_OVERHEAD_BYTES
        + write
            .batches
            .iter()
            .map(|b| b.encoded_len_bound() + 8)
            .sum::<usize>()
}

/// Splits a shard write into chunks that each fit in one entry, preserving row order.
pub(crate) fn split_into_chunks(write: ShardWrite) -> Vec<WriteChunk> {
    let mut lists: Vec<Vec<PointBatch>> = Vec::new();
    let mut remaining = 0;
    let mut batches: VecDeque<PointBatch> = write.batches.into();
    while let Some(batch) = batches.pop_front() {
        let bytes = batch.encoded_len_bound() + 8;
        if bytes + WRITE_OVERHEAD_BYTES > MAX_WRITE_BYTES && batch.rows() > 1 {
            let middle = batch.rows() / 2;
            batches.push_front(batch.slice(middle, batch.rows()));
            batches.push_front(batch.slice(0, middle));
            continue;
        }

        if lists.is_empty() || remaining < bytes {
            lists.push(Vec::new());
            remaining = MAX_WRITE_BYTES - WRITE_OVERHEAD_BYTES;
        }
        remaining = remaining.saturating_sub(bytes);
        lists
            .last_mut()
            .expect("a list was just pushed")
            .push(batch);
    }

    let count = lists.len() as u32;
    let chunk = |(number, batches)| WriteChunk {
        index: number,
        count,
        write: Arc::new(ShardWrite { batches, ..write }),
    };
    (0..).zip(lists).map(chunk).collect()
}

#[cfg(test)]
mod tests {
    use model::{Epoch, FieldColumn, SeriesKey, TableId, Timestamp, Values};
    use storage::log_entry::RetryWindow;

    use super::*;

    fn batch(table: u32, rows: usize) -> PointBatch {
        let mut batch = PointBatch::new(TableId(table), 1);
        let series = batch.push_series(SeriesKey::new([Some("phone-1")]).as_bytes());
        batch.row_series = vec![series; rows].into();
        batch.times = (0..rows as i64).collect();
        let values = Values::F64((0..rows).map(|i| i as f64).collect());
        batch.columns = vec![FieldColumn {
            id: model::ColumnId(1),
            values,
            valid: None,
        }];
        batch
    }

    fn shard_write(batches: Vec<PointBatch>) -> ShardWrite {
        ShardWrite {
            producer_id: 7,
            sequence: 3,
            arrived_at: Timestamp(0),
            range_version: Epoch(1),
            erasure_generation: 0,
            retry_window: RetryWindow::Recent,
            batches,
        }
    }

    #[test]
    fn large_write_is_split_into_chunks_that_fit_and_preserve_row_order() {
        let original = shard_write(vec![batch(1, 100_000), batch(2, 10), batch(3, 70_000)]);
        let chunks = split_into_chunks(original.clone());
        assert!(chunks.len() > 2);
        let mut times: Vec<(TableId, i64)> = Vec::new();
        for (number, chunk) in chunks.iter().enumerate() {
            assert!(encoded_size(&chunk.write) <= MAX_WRITE_BYTES);
            assert_eq!(
                (chunk.index as usize, chunk.count as usize),
                (number, chunks.len())
            );
            assert_eq!(
                ShardWrite {
                    batches: Vec::new(),
                    ..*chunk.write
                },
                shard_write(Vec::new())
            );
            times.extend(
                chunk
                    .write
                    .batches
                    .iter()
                    .flat_map(|b| b.times.iter().map(|&t| (b.table, t))),
            );
        }
        let all: Vec<(TableId, i64)> = original
            .batches
            .iter()
            .flat_map(|b| b.times.iter().map(|&t| (b.table, t)))
            .collect();
        assert_eq!(times, all);
    }
}
