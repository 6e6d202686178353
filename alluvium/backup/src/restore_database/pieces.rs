//! Divides the rows of a restore into pieces, and reads them as request bodies.
//!
//! A piece has whole days of one table from all shards, or the frozen states of one view. The cluster
//! so receives one day after the other, and an interrupted run repeats only one piece.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use cluster::backup::{RestorePlan, RestorePosition};
use model::view::bucket_start;
use model::{PointBatch, TableId, TableSchema, Timestamp};
use storage::file_meta::FileMeta;
use storage::manifest::Manifest;
use storage::materialized::Evaluator;
use storage::scan::BatchIter;
use storage::{ReadView, ScanRequest, to_point_batch};

/// Number of rows in files after which a piece takes no further day.
const PIECE_ROWS: u64 = 1 << 20;
/// Rows per batch of a scan.
const BATCH_ROWS: usize = 8_192;
/// Size in bytes after which a body takes no further batch. A larger batch is divided.
const BODY_BYTES: usize = 1 << 20;

/// Rows that are copied before progress is recorded.
#[derive(Clone, Debug)]
pub(super) struct Piece {
    /// The table, or the state table of a view.
    table: Arc<TableSchema>,
    times: RangeInclusive<i64>,
    /// Its approximate share of the files in bytes.
    pub(super) bytes: u64,
}

/// Returns the pieces of `plan` that follow `copied_through`, in order.
pub(super) fn plan_pieces(
    plan: &RestorePlan,
    manifests: &[Manifest],
    copied_through: Option<RestorePosition>,
) -> Vec<Piece> {
    let mut files: BTreeMap<TableId, Vec<&FileMeta>> = BTreeMap::new();
    for file in manifests
        .iter()
        .flat_map(|manifest| manifest.files.values())
    {
        files.entry(file.table).or_default().push(file);
    }
    let files_of = |id: TableId| files.get(&id).map_or(&[][..], Vec::as_slice);

    let mut pieces = Vec::new();
    for table in plan.policies.iter().flat_map(|p| p.tables.values()) {
        let cutoff = plan.cutoffs.get(&table.id).map_or(i64::MIN, |time| time.0);
        // The bucket around the cutoff is not frozen, so a view needs its hidden rows too.
        let mut first_row = cutoff;
        for view in &table.views {
            let first_live = bucket_start(cutoff, view.definition.width_ns);
            first_row = first_row.min(first_live);
            pieces.extend(first_live.checked_sub(1).map(|last| Piece {
                table: view.state_table(table),
                times: i64::MIN..=last,
                bytes: files_of(view.id).iter().map(|file| file.bytes).sum(),
            }));
        }

        for (times, bytes) in divide_by_days(files_of(table.id), first_row) {
            let table = table.clone();
            pieces.push(Piece {
                table,
                times,
                bytes,
            });
        }
    }

    pieces.retain(|piece| Some(piece.end()) > copied_through);
    pieces.sort_by_key(Piece::end);
    pieces
}

/// Divides the times of `files` from `start` on. Returns each range with its size in bytes.
fn divide_by_days(files: &[&FileMeta], start: i64) -> Vec<(RangeInclusive<i64>, u64)> {
    let mut days: BTreeMap<i32, (u64, u64)> = BTreeMap::new();
    for file in files {
        let own = file.days();
        for &day in own.iter().filter(|&&day| day >= Timestamp(start).day()) {
            let (rows, bytes) = days.entry(day).or_default();
            *rows += file.rows.div_ceil(own.len() as u64);
            *bytes += file.bytes / own.len() as u64;
        }
    }

    let last_day = days.last_key_value().map(|(day, _)| *day);
    let mut ranges = Vec::new();
    let mut first = start;
    let mut total_rows = 0;
    let mut total_bytes = 0;
    for (day, (rows, bytes)) in days {
        total_rows += rows;
        total_bytes += bytes;
        if Some(day) == last_day {
            ranges.push((first..=i64::MAX, total_bytes));
        } else if total_rows >= PIECE_ROWS {
            let last = *Timestamp::times_of_day(day).end();
            ranges.push((first..=last, total_bytes));
            (first, total_rows, total_bytes) = (last.saturating_add(1), 0, 0);
        }
    }
    ranges
}

impl Piece {
    /// Returns the position after which the next piece starts.
    pub(super) fn end(&self) -> RestorePosition {
        RestorePosition {
            table: self.table.id,
            time: Timestamp(*self.times.end()),
        }
    }

    /// Returns the bodies with the rows of the piece in `shards`. Reads nothing yet.
    pub(super) fn read(&self, shards: Vec<ReadView>, evaluator: Evaluator) -> Bodies {
        Bodies {
            piece: self.clone(),
            evaluator,
            shards,
            rows: Box::new(std::iter::empty()),
            pending: Vec::new(),
        }
    }

    fn scan(&self, shard: &ReadView, evaluator: Evaluator) -> storage::Result<BatchIter> {
        let request = ScanRequest {
            times: self.times.clone(),
            ..ScanRequest::full_table(&self.table, BATCH_ROWS)
        };
        if self.table.view_source.is_some() {
            shard.scan_states(&self.table, self.times.end() + 1, evaluator)
        } else if self.table.views.is_empty() {
            shard.scan_by_time(&request)
        } else {
            shard.with_rows_for_views().scan_by_time(&request)
        }
    }
}

/// Reads the rows of one piece, and encodes them.
pub(super) struct Bodies {
    piece: Piece,
    evaluator: Evaluator,
    /// The shards that remain after `rows`.
    shards: Vec<ReadView>,
    rows: BatchIter,
    /// The batches that were read and are in no body yet.
    pending: Vec<PointBatch>,
}

impl Bodies {
    /// Returns the next body, or `None` at the end. Blocks on requests to the repository.
    pub(super) fn next_body(&mut self) -> storage::Result<Option<Vec<u8>>> {
        let mut body = Vec::new();
        while body.len() < BODY_BYTES
            && let Some(batch) = self.next_batch()?
        {
            let rows = batch.rows();
            if rows > 1 && batch.encoded_len_bound() > BODY_BYTES {
                let halves = [batch.slice(rows / 2, rows), batch.slice(0, rows / 2)];
                self.pending.extend(halves);
            } else if rows > 0 {
                batch.encode(&mut body);
            }
        }
        Ok(Some(body).filter(|body| !body.is_empty()))
    }

    fn next_batch(&mut self) -> storage::Result<Option<PointBatch>> {
        if let Some(batch) = self.pending.pop() {
            return Ok(Some(batch));
        }
        loop {
            match self.rows.next().transpose()? {
                Some(rows) if rows.num_rows() == 0 => {}
                Some(rows) => return Ok(Some(to_point_batch(&self.piece.table, &rows))),
                None => match self.shards.pop() {
                    Some(shard) => self.rows = self.piece.scan(&shard, self.evaluator)?,
                    None => return Ok(None),
                },
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use model::time::DAY;
    use serde_json::json;

    use super::*;

    /// Returns a file of 600 bytes with `rows` rows on `days`.
    fn file(days: &[i32], rows: u64) -> FileMeta {
        let meta = json!({
            "path": "parquet/d/t/late/f.parquet", "database": 1, "table": 1, "day": null,
            "days": days, "level": 1, "from": 0, "to": 1, "rows": rows, "bytes": 600,
            "checksum": 0, "tail_bytes": 0, "tail_checksum": 0, "min_key": "", "max_key": "",
            "min_time": i64::from(days[0]) * DAY, "max_time": i64::from(days[days.len() - 1]) * DAY,
            "schema_version": 1,
        });
        serde_json::from_str(&meta.to_string()).unwrap()
    }

    #[test]
    fn pieces_cover_all_times_from_the_start_once() {
        let large = file(&[3], PIECE_ROWS);
        let late = file(&[-2, 3, 9], 3);
        let files = [&large, &late];
        assert_eq!(
            divide_by_days(&files, i64::MIN),
            [(i64::MIN..=4 * DAY - 1, 1_000), (4 * DAY..=i64::MAX, 200)]
        );
        assert_eq!(divide_by_days(&files, 5 * DAY), [(5 * DAY..=i64::MAX, 200)]);
        assert_eq!(divide_by_days(&files, 10 * DAY), []);
    }
}
