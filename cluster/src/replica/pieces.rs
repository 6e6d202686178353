//! A part of a request that does not fit one entry of the log, as several that do.

use std::collections::VecDeque;
use std::sync::Arc;

use model::PointBatch;
use storage::entry::{MAX_ENTRY_BYTES, Piece, WritePart};

/// What an entry and a part of it add to their batches, at most.
pub(crate) const PART_OVERHEAD_BYTES: usize = 128;
/// Bytes of batches in one part: it fits an entry alone.
pub(crate) const MAX_PART_BYTES: usize = MAX_ENTRY_BYTES - 2 * PART_OVERHEAD_BYTES;

/// Bytes that a part takes in an entry, at most.
pub(crate) fn bytes_of(part: &WritePart) -> usize {
    PART_OVERHEAD_BYTES + part.batches.iter().map(|b| b.encoded_len_bound() + 8).sum::<usize>()
}

/// Cuts a part into pieces that fit an entry each, with its rows in their order.
pub(crate) fn cut(part: WritePart) -> Vec<Piece> {
    let mut lists: Vec<Vec<PointBatch>> = Vec::new();
    let mut room = 0;
    let mut batches: VecDeque<PointBatch> = part.batches.into();
    while let Some(batch) = batches.pop_front() {
        let bytes = batch.encoded_len_bound() + 8;
        if bytes + PART_OVERHEAD_BYTES > MAX_PART_BYTES && batch.rows() > 1 {
            let middle = batch.rows() / 2;
            batches.push_front(batch.slice(middle, batch.rows()));
            batches.push_front(batch.slice(0, middle));
            continue;
        }
        if lists.is_empty() || room < bytes {
            lists.push(Vec::new());
            room = MAX_PART_BYTES - PART_OVERHEAD_BYTES;
        }
        room = room.saturating_sub(bytes);
        lists.last_mut().expect("just made").push(batch);
    }
    let count = lists.len() as u32;
    let piece = |(number, batches)| Piece { number, count, part: Arc::new(WritePart { batches, ..part }) };
    (0..).zip(lists).map(piece).collect()
}

#[cfg(test)]
mod tests {
    use model::{Epoch, FieldColumn, SeriesKey, TableId, Timestamp, Values};
    use storage::entry::RetryWindow;

    use super::*;

    fn batch(table: u32, rows: usize) -> PointBatch {
        let mut batch = PointBatch::new(TableId(table), 1);
        let series = batch.push_series(SeriesKey::new([Some("phone-1")]).as_bytes());
        batch.row_series = vec![series; rows].into();
        batch.times = (0..rows as i64).collect();
        let values = Values::F64((0..rows).map(|i| i as f64).collect());
        batch.columns = vec![FieldColumn { id: model::ColumnId(1), values, valid: None }];
        batch
    }

    fn part(batches: Vec<PointBatch>) -> WritePart {
        WritePart { origin: 7, sequence: 3, arrived: Timestamp(0), range_version: Epoch(1), retry_window: RetryWindow::Recent, batches }
    }

    #[test]
    fn a_large_part_is_cut_into_pieces_that_fit_and_keep_every_row_in_order() {
        let whole = part(vec![batch(1, 100_000), batch(2, 10), batch(3, 70_000)]);
        let pieces = cut(whole.clone());
        assert!(pieces.len() > 2);
        let mut times: Vec<(TableId, i64)> = Vec::new();
        for (number, piece) in pieces.iter().enumerate() {
            assert!(bytes_of(&piece.part) <= MAX_PART_BYTES);
            assert_eq!((piece.number as usize, piece.count as usize), (number, pieces.len()));
            assert_eq!(WritePart { batches: Vec::new(), ..*piece.part }, part(Vec::new()));
            times.extend(piece.part.batches.iter().flat_map(|b| b.times.iter().map(|&t| (b.table, t))));
        }
        let all: Vec<(TableId, i64)> = whole.batches.iter().flat_map(|b| b.times.iter().map(|&t| (b.table, t))).collect();
        assert_eq!(times, all);
    }
}
