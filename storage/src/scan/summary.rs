//! Counts, minima and maxima of the rows of a request, from metadata wherever that is exact.
//!
//! A source answers from metadata if it lies entirely within the time range, and is touched by no tag
//! filter, tombstone or split. If some of its rows have later versions, that holds only for the
//! statistics of the time. The rows of a file with tombstones are counted by its deletion vector, and
//! its metadata is used only if that is empty. All other rows are scanned.

use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch, TimestampNanosecondArray};
use arrow::datatypes::Schema;

use super::comparison::SourceRef;
use super::overlap::SourceGroup;
use super::sources::coalesce_batches;
use super::{BatchIter, ReadView, ScanColumn, ScanRequest, Statistic, summary_schema};
use crate::Result;
use crate::row_set::RowSet;
use crate::scan_request::{chain_streams, count_array};

/// Maximum number of rows per output batch. Each may take a scan of a full batch.
const PARTS_PER_BATCH: usize = 64;
/// The statistic that needs no column.
const ROWS: Statistic = Statistic::Count(ScanColumn::Time);

impl ReadView {
    /// Returns `statistics` for disjoint parts of the rows that [`scan`](ReadView::scan) would
    /// return, one part per output row, in the columns of [`summary_schema`]. The caller combines
    /// them. The request's projection and field filters are ignored.
    ///
    /// There must be at least one statistic, and all must be [valid](Statistic::is_valid_for).
    ///
    /// # Errors
    ///
    /// Those of [`scan`](ReadView::scan).
    pub fn summarize(
        &self,
        request: &ScanRequest,
        statistics: &Arc<[Statistic]>,
    ) -> Result<BatchIter> {
        let mut request = self.prepare_request(request)?;
        request.fields.clear();
        request.projection.clear();
        for statistic in statistics.iter().filter(|statistic| **statistic != ROWS) {
            if !request.projection.contains(&statistic.column()) {
                request.projection.push(statistic.column());
            }
        }
        let view = self.clone();
        let statistics = statistics.clone();
        let parts = self
            .independent_groups(&request)
            .into_iter()
            .map(move |group| view.summarize_group(&group, &request, &statistics));
        Ok(coalesce_batches(chain_streams(parts), PARTS_PER_BATCH))
    }

    fn summarize_group(
        &self,
        group: &SourceGroup,
        request: &ScanRequest,
        statistics: &Arc<[Statistic]>,
    ) -> Result<BatchIter> {
        let schema = summary_schema(&request.table, statistics);
        let values = self.summarize_from_metadata(group, request, statistics, &schema)?;
        let to_batch = move |values: Vec<ArrayRef>| {
            RecordBatch::try_new(schema.clone(), values).expect("the values match the schema")
        };
        if let Some(values) = values {
            return Ok(Box::new(std::iter::once(Ok(to_batch(values)))));
        }

        let statistics = statistics.clone();
        let projection = request.projection.clone();
        let summarize = move |rows: RecordBatch| {
            let value = |statistic: &Statistic| match projection
                .iter()
                .position(|column| *column == statistic.column())
            {
                Some(index) => statistic.of(rows.column(index)),
                None => count_array(rows.num_rows() as u64),
            };
            to_batch(statistics.iter().map(value).collect())
        };

        let rows = self.read_group_unordered(group, request)?;
        Ok(Box::new(rows.map(move |batch| batch.map(&summarize))))
    }

    /// Returns the value of each statistic, or `None` if the group must be scanned.
    fn summarize_from_metadata(
        &self,
        group: &SourceGroup,
        request: &ScanRequest,
        statistics: &[Statistic],
        schema: &Schema,
    ) -> Result<Option<Vec<ArrayRef>>> {
        if !group.is_unique || !request.tags.is_empty() {
            return Ok(None);
        }

        let is_covered =
            |first: i64, last: i64| request.times.contains(&first) && request.times.contains(&last);
        let (source, skipped) = &group.sources[0];
        let mut deleted = RowSet::default();
        let values = match source {
            SourceRef::File(file) => {
                let tombstones = self.file_tombstones(file, request);
                if !is_covered(file.min_time, file.max_time)
                    || self.range.is_narrower_than(file.range_version)
                    || tombstones.has_updates()
                    || tombstones.hides_all(file, &request.times)
                {
                    return Ok(None);
                }

                deleted = self.parquet.deleted_rows(file, &tombstones, request)?;
                let is_exact = |statistic: &Statistic| {
                    let is_about_time = statistic.column() == ScanColumn::Time;
                    *statistic == ROWS
                        || (deleted.is_empty() && (skipped.is_empty() || is_about_time))
                };
                if statistics.iter().all(is_exact) {
                    self.parquet.summarize(file, statistics, schema)?
                } else {
                    None
                }
            }
            SourceRef::Memtable(index, rows) => {
                let memtable = &self.memtables[*index];
                let (first, last) = rows.time_range();
                let is_whole = is_covered(first, last)
                    && !self.range.is_narrower_than(memtable.range_version)
                    && self
                        .memtable_tombstones(memtable.sealed_at, request)
                        .is_empty();

                // A memtable has no statistics of its fields.
                let times: ArrayRef = Arc::new(TimestampNanosecondArray::from(vec![first, last]));
                let value = |statistic: &Statistic| match *statistic {
                    _ if !is_whole || statistic.column() != ScanColumn::Time => None,
                    _ => Some(statistic.of(&times)),
                };
                statistics.iter().map(value).collect()
            }
        };

        // The time of a skipped row is that of its later version, so only the count changes.
        let rows = match source {
            SourceRef::File(file) => file.rows,
            SourceRef::Memtable(_, rows) => rows.rows() as u64,
        };
        let without_skipped = |(statistic, value): (&Statistic, ArrayRef)| match *statistic {
            ROWS => count_array(rows - skipped.union_len(&deleted) as u64),
            _ => value,
        };
        Ok(values.map(|values| statistics.iter().zip(values).map(without_skipped).collect()))
    }
}
