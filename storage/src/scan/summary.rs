//! Counts, minima and maxima of the rows of a request, from metadata wherever that is exact.
//!
//! A source answers from metadata if it lies entirely within the time range, and is touched by no tag
//! filter, tombstone or split. If some of its rows have later versions, that holds only for the
//! statistics of the time. The rows of a file with tombstones are counted by its deletion vector, and
//! its metadata is used only if that is empty. All other rows are scanned.
//!
//! The row count and the time bounds of a file are in the manifest. If nothing else is requested,
//! the sources that answer from metadata are added up to one row, and no file is opened for them.

use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch, TimestampNanosecondArray};
use arrow::datatypes::Schema;

use super::comparison::SourceRef;
use super::overlap::SourceGroup;
use super::sources::coalesce_batches;
use super::{BatchIter, ReadView, ScanColumn, ScanRequest, Statistic, summary_schema};
use crate::file_meta::FileMeta;
use crate::scan_request::{chain_streams, count_array};
use crate::{Result, nonblocking};

/// Maximum number of rows per output batch. Each may take a scan of a full batch.
const PARTS_PER_BATCH: usize = 64;
/// The statistic that needs no column.
const ROWS: Statistic = Statistic::Count(ScanColumn::Time);

/// The row count and the time bounds of some sources.
#[derive(Default)]
struct TimeSummary {
    rows: u64,
    /// The first and the last time, unless there is no source.
    bounds: Option<(i64, i64)>,
}

impl TimeSummary {
    fn add(&mut self, rows: u64, (first, last): (i64, i64)) {
        let (min, max) = self.bounds.unwrap_or((first, last));
        self.bounds = Some((min.min(first), max.max(last)));
        self.rows += rows;
    }

    /// Returns the values of `statistics`, which must be about the time, unless there is no source.
    fn values(&self, statistics: &[Statistic]) -> Option<Vec<ArrayRef>> {
        let (first, last) = self.bounds?;
        let times: ArrayRef = Arc::new(TimestampNanosecondArray::from(vec![first, last]));
        let value = |statistic: &Statistic| match *statistic {
            ROWS => count_array(self.rows),
            _ => statistic.of(&times),
        };
        Some(statistics.iter().map(value).collect())
    }
}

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
        // The filter on the devices keeps metadata from being used.
        assert!(request.starts.is_none() || !request.tags.is_empty());
        let request = self.summary_request(request, statistics)?;
        let is_about_time = |statistic: &Statistic| statistic.column() == ScanColumn::Time;
        let (total, groups) = if request.tags.is_empty() && statistics.iter().all(is_about_time) {
            self.summarize_whole_sources(&request)?
        } else {
            (TimeSummary::default(), self.independent_groups(&request)?)
        };
        let total = total.values(statistics).map(|values| {
            let batch = RecordBatch::try_new(summary_schema(&request.table, statistics), values);
            Ok(batch.expect("the values match the schema"))
        });

        let view = self.clone();
        let statistics = statistics.clone();
        let parts = groups
            .into_iter()
            .map(move |group| view.summarize_group(&group, &request, &statistics));
        let parts = total.into_iter().chain(chain_streams(parts));
        Ok(coalesce_batches(Box::new(parts), PARTS_PER_BATCH))
    }

    /// Returns the prepared request for the columns of `statistics`.
    fn summary_request(
        &self,
        request: &ScanRequest,
        statistics: &[Statistic],
    ) -> Result<ScanRequest> {
        let mut request = self.prepare_request(request)?;
        request.fields.clear();
        request.projection.clear();
        for statistic in statistics.iter().filter(|statistic| **statistic != ROWS) {
            if !request.projection.contains(&statistic.column()) {
                request.projection.push(statistic.column());
            }
        }
        Ok(request)
    }

    /// Adds up the sources of which `request`, which has no tag filter, reads all rows unchanged.
    /// Returns the other groups too.
    fn summarize_whole_sources(
        &self,
        request: &ScanRequest,
    ) -> Result<(TimeSummary, Vec<SourceGroup>)> {
        let is_whole_file = |file: &FileMeta| {
            request.covers_time(file.min_time, file.max_time)
                && !self.range.is_narrower_than(file.range_version)
                && (self.tombstones.is_empty() || self.file_tombstones(file, request).is_empty())
        };

        let mut total = TimeSummary::default();
        let mut groups = self.independent_groups_except(request, |file| {
            let is_whole = is_whole_file(file);
            if is_whole {
                total.add(file.rows, (file.min_time, file.max_time));
            }
            is_whole
        })?;

        groups.retain(|group| {
            let (source, skipped) = &group.sources[0];
            let (first, last) = source.time_range();
            let (rows, is_whole) = match source {
                SourceRef::File(file) => (file.rows, is_whole_file(file)),
                SourceRef::Memtable(index, rows) => {
                    let memtable = &self.memtables[*index];
                    let is_whole = request.covers_time(first, last)
                        && !self.range.is_narrower_than(memtable.range_version)
                        && self
                            .memtable_tombstones(memtable.sealed_at, request)
                            .is_empty();
                    (rows.rows() as u64, is_whole)
                }
            };

            let is_added = group.is_unique && is_whole;
            if is_added {
                // The time of a skipped row is that of its later version, so only the count changes.
                total.add(rows - skipped.len() as u64, (first, last));
            }
            !is_added
        });
        Ok((total, groups))
    }

    fn summarize_group(
        &self,
        group: &SourceGroup,
        request: &ScanRequest,
        statistics: &Arc<[Statistic]>,
    ) -> Result<BatchIter> {
        let schema = summary_schema(&request.table, statistics);
        if let Some(values) = self.summarize_from_footer(group, request, statistics, &schema)? {
            let batch = RecordBatch::try_new(schema, values).expect("the values match the schema");
            return Ok(Box::new(std::iter::once(Ok(batch))));
        }

        let rows = self.read_group_unordered(group, request)?;
        Ok(summarize_rows(rows, request, statistics))
    }

    /// Returns the value of each statistic, or `None` if the group must be scanned.
    fn summarize_from_footer(
        &self,
        group: &SourceGroup,
        request: &ScanRequest,
        statistics: &[Statistic],
        schema: &Schema,
    ) -> Result<Option<Vec<ArrayRef>>> {
        let [(SourceRef::File(file), skipped)] = &group.sources[..] else {
            return Ok(None);
        };
        if !group.is_unique || !request.tags.is_empty() {
            return Ok(None);
        }

        let tombstones = self.file_tombstones(file, request);
        if !request.covers_time(file.min_time, file.max_time)
            || self.range.is_narrower_than(file.range_version)
            || tombstones.has_updates()
            || tombstones.hides_all(file, &request.times)
        {
            return Ok(None);
        }

        let deleted = self.parquet.deleted_rows(file, &tombstones, request)?;
        let is_exact = |statistic: &Statistic| {
            let is_about_time = statistic.column() == ScanColumn::Time;
            *statistic == ROWS || (deleted.is_empty() && (skipped.is_empty() || is_about_time))
        };
        if !statistics.iter().all(is_exact) {
            return Ok(None);
        }

        let values = self.parquet.summarize(file, statistics, schema)?;
        let without_skipped = |(statistic, value): (&Statistic, ArrayRef)| match *statistic {
            ROWS => count_array(file.rows - skipped.union_len(&deleted) as u64),
            _ => value,
        };
        Ok(values.map(|values| statistics.iter().zip(values).map(without_skipped).collect()))
    }
}

/// Returns one row of `statistics` for each batch of `rows`, which are the result of `request`.
fn summarize_rows(
    rows: BatchIter,
    request: &ScanRequest,
    statistics: &Arc<[Statistic]>,
) -> BatchIter {
    let schema = summary_schema(&request.table, statistics);
    let statistics = statistics.clone();
    let projection = request.projection.clone();
    Box::new(rows.map(move |rows| {
        let rows = rows?;
        nonblocking::charge_rows(|| rows.num_rows())?;
        let value = |statistic: &Statistic| match projection
            .iter()
            .position(|column| *column == statistic.column())
        {
            Some(index) => statistic.of(rows.column(index)),
            None => count_array(rows.num_rows() as u64),
        };
        let batch = RecordBatch::try_new(schema.clone(), statistics.iter().map(value).collect());
        Ok(batch.expect("the values match the schema"))
    }))
}
