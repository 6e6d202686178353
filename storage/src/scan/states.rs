//! Reads the states of a view in order to write them elsewhere: to a copy of the view, or from an
//! archive into the view itself (docs/design/reasons.md#views).
//!
//! A written state replaces the whole row of its series and stored bucket. Unlike
//! [`ReadView::scan_buckets`], these scans therefore return one row for each.

use std::collections::{BTreeSet, HashSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use arrow::array::{AsArray, BooleanArray, RecordBatch, TimestampNanosecondArray};
use arrow::compute::{concat_batches, nullif};
use arrow::datatypes::TimestampNanosecondType;
use arrow_util::batch_size::{compact_batch, estimate_batch_bytes};
use arrow_util::calendar::Calendar;
use model::view::{MaterializedView, StateKey, StateKind, bucket_start};
use model::{FieldColumn, PointBatch, TableSchema, Values};

use super::buckets::{definition_of, rejection, with_times};
use super::read_view::MAX_FILES_PER_RANGE;
use super::{BucketScope, ReadView};
use crate::Result;
use crate::materialized::{
    Evaluator, aggregate_buckets, next_view_bucket, source_request, view_bucket_start,
};
use crate::merge::SeriesRuns;
use crate::point_batches::to_point_batch;
use crate::row_set::filter_rows;
use crate::scan_request::{
    BatchIter, ScanColumn, ScanRequest, TagFilter, chain_streams, layout, projected_schema,
    widen_to,
};
use crate::series_keys::KeyColumns;

const BATCH_ROWS: usize = 8_192;
/// Size in bytes at which the states of an archive are returned as a batch.
const CHUNK_BYTES: usize = 512 << 10;
/// Approximate number of an archive's rows in one [window](ReadView::archive_window), unless one
/// bucket of the view has more.
const WINDOW_ROWS: u64 = 4 << 20;

/// The columns of the states that are computed from an archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArchiveStates {
    /// Only the number of rows, for which no field is read.
    RowCounts,
    /// All states of the view.
    All,
}

impl ReadView {
    /// Returns the start of the first stored bucket of the view that has visible source rows, or
    /// may get some. `states` is its state table.
    pub fn first_live_bucket(&self, states: &TableSchema) -> i64 {
        let Some((source, view)) = states.as_view() else {
            return i64::MIN;
        };
        let cutoff = self.cutoffs.of(source.database, source.id).0;
        let progress = self.views.get(view.id);
        let frozen = progress.map_or(i64::MIN, |progress| progress.first_live_bucket());
        frozen.max(bucket_start(cutoff, view.definition.width_ns))
    }

    /// Reads all columns of the state table `states`, for the stored buckets that end before
    /// `before`. Buckets that are not frozen yet are computed from their rows, even from hidden ones.
    ///
    /// # Errors
    ///
    /// Like [`scan_buckets`](ReadView::scan_buckets).
    pub fn scan_states(
        &self,
        states: &Arc<TableSchema>,
        before: i64,
        evaluator: Evaluator,
    ) -> Result<BatchIter> {
        let request = self.maintenance_request(states);
        let (source, view) = definition_of(&request)?;
        if self.edits_behind > 0 {
            let reason = "this replica is missing files; retry shortly";
            return Err(rejection(&request, reason));
        }
        let last = bucket_start(before, view.definition.width_ns).checked_sub(1);
        let (Some(progress), Some(last)) = (self.views.get(view.id).cloned(), last) else {
            return Ok(Box::new(std::iter::empty()));
        };

        let stored = self.with_expired_rows();
        let first_live = progress.first_live_bucket();
        let frozen = match first_live.checked_sub(1) {
            Some(end) => {
                let times = progress.expired_before..=end.min(last);
                Some(stored.scan_by_time(&with_times(&request, times))?)
            }
            None => None,
        };

        let rows = with_times(&source_request(&request, source, view), first_live..=last);
        let mut ranges = stored.split_at_days(&rows, MAX_FILES_PER_RANGE);
        ranges.retain(|times| !times.is_empty());
        let computed = ranges.into_iter().map(move |times| {
            let request = with_times(&request, times.clone());
            stored.scan_refreshed(&request, &progress, times, evaluator)
        });
        Ok(chain_streams(frozen.into_iter().map(Ok).chain(computed)))
    }

    /// Returns the first part of `times` that is read from `archive` in one scan. `times` and the
    /// result consist of whole buckets of the view whose state table is `states`.
    pub fn archive_window(
        &self,
        states: &TableSchema,
        archive: &Arc<TableSchema>,
        times: RangeInclusive<i64>,
    ) -> RangeInclusive<i64> {
        let request = with_times(&self.maintenance_request(archive), times.clone());
        let file_rows = self.matching_files(&request).map(|file| file.rows).max();
        let files = WINDOW_ROWS / file_rows.unwrap_or(1).max(1);
        let files = (files as usize).clamp(1, MAX_FILES_PER_RANGE);

        let end = *self.split_at_days(&request, files)[0].end();
        let last = next_view_bucket(states, end) - 1;
        *times.start()..=last.min(*times.end())
    }

    /// Computes states of a view from the rows of `archive` in `times`. The archive's columns stand
    /// for those of the view's table that have their names.
    ///
    /// Each batch has all states of its series in its buckets of the view.
    ///
    /// # Errors
    ///
    /// Fails like [`scan`](ReadView::scan), or if the archive lacks a column or has another type.
    pub fn summarize_archive(
        &self,
        states: &Arc<TableSchema>,
        archive: &Arc<TableSchema>,
        times: RangeInclusive<i64>,
        columns: ArchiveStates,
        evaluator: Evaluator,
    ) -> Result<Box<dyn Iterator<Item = Result<PointBatch>> + Send>> {
        let all = with_times(&self.maintenance_request(states), times);
        let (source, view) = definition_of(&all)?;
        let mut request = all.clone();
        if columns == ArchiveStates::RowCounts {
            request.projection = layout(states, view.state(&StateKey::ROWS).map(|state| state.id));
        }

        let source = source_request(&request, source, view);
        let rows = self.scan_as(archive, &source)?;
        let mut chunks = StateChunks {
            states: aggregate_buckets(rows, &source, &request, view, evaluator)?,
            calendar: calendar_of(&request, view)?,
            tags: KeyColumns::for_table(states),
            pending: Vec::new(),
        };
        let table = states.clone();
        let view = view.clone();
        let projection = request.projection;
        let chunks = std::iter::from_fn(move || chunks.next_chunk().transpose());
        Ok(Box::new(chunks.map(move |chunk| {
            let chunk = chunk.map(|chunk| without_early_summaries(&chunk, &projection, &view));
            chunk.map(|chunk| to_point_batch(&table, &chunk))
        })))
    }

    /// Finds the states that the series of `wanted` have in the same buckets of the view as their
    /// rows there. Returns them as the states of no rows, so that writing them clears those buckets.
    ///
    /// # Errors
    ///
    /// Like [`scan_buckets`](ReadView::scan_buckets).
    pub fn find_states(
        &self,
        states: &Arc<TableSchema>,
        wanted: &PointBatch,
        evaluator: Evaluator,
    ) -> Result<Vec<PointBatch>> {
        let request = self.request_for_keys(states, wanted);
        let (_, view) = definition_of(&request)?;
        let calendar = calendar_of(&request, view)?;

        let times = TimestampNanosecondArray::from_iter_values(wanted.times.iter().copied());
        let starts = calendar.starts_of(&times);
        let keys = wanted.row_series.iter().map(|&s| wanted.key(s as usize));
        let buckets: HashSet<(&[u8], Option<i64>)> = keys.zip(starts.iter()).collect();

        let tags = KeyColumns::for_table(states);
        let mut found = Vec::new();
        for batch in self.scan_buckets(&request, BucketScope::History, None, evaluator)? {
            let batch = batch?;
            let starts = Vec::from_iter(calendar.starts_of(times_of(&batch)).iter());
            let runs = SeriesRuns::with_keys(&batch, tags);
            let mut is_wanted = Vec::with_capacity(batch.num_rows());
            for run in 0..runs.len() {
                let starts = starts[runs.start(run)..runs.end(run)].iter();
                is_wanted.extend(starts.map(|&start| buckets.contains(&(runs.key(run), start))));
            }

            if is_wanted.contains(&true) {
                let keys = filter_rows(&batch, |row| is_wanted[row]);
                found.push(with_zero_counts(to_point_batch(states, &keys), view));
            }
        }
        Ok(found)
    }

    /// Returns a request for all of `table` that ends when the shard closes.
    fn maintenance_request(&self, table: &Arc<TableSchema>) -> ScanRequest {
        ScanRequest {
            cancelled: self.parquet.closing().clone(),
            ..ScanRequest::full_table(table, BATCH_ROWS)
        }
    }

    /// Returns a request for the times and tags of the states that may share a series and a bucket
    /// of the view with `wanted`.
    fn request_for_keys(&self, states: &Arc<TableSchema>, wanted: &PointBatch) -> ScanRequest {
        let first = wanted.times.iter().copied().min().unwrap_or_default();
        let last = wanted.times.iter().copied().max().unwrap_or_default();
        let keys = || (0..wanted.series()).map(|series| wanted.key(series));
        let bounds = keys().min().zip(keys().max());

        let tags = KeyColumns::for_table(states);
        let leading_tag = |key: &[u8]| String::from_utf8(tags.leading_tag(key)?).ok();
        let values: BTreeSet<Option<String>> = keys().map(leading_tag).collect();
        let filter = states.tags().first().map(|tag| TagFilter {
            column: tag.id,
            values: values.into_iter().collect(),
        });
        ScanRequest {
            projection: layout(states, []),
            times: view_bucket_start(states, first)..=next_view_bucket(states, last) - 1,
            tags: Vec::from_iter(filter),
            key_range: bounds.map(|(min, max)| min.to_vec()..=max.to_vec()),
            ..self.maintenance_request(states)
        }
    }

    /// Reads the rows of `archive` as the result of `request`, which is for a table with the same
    /// column names. The rows of a series are adjacent and in time order.
    fn scan_as(&self, archive: &Arc<TableSchema>, request: &ScanRequest) -> Result<BatchIter> {
        let counterpart = |column: &ScanColumn| {
            let ScanColumn::Column(id) = *column else {
                return Some(ScanColumn::Time);
            };
            let name = &request.table.column_by_id(id)?.name;
            Some(ScanColumn::Column(archive.column(name)?.id))
        };
        let projection: Option<Vec<ScanColumn>> =
            request.projection.iter().map(counterpart).collect();
        let projection =
            projection.ok_or_else(|| rejection(request, "the archive lacks one of its columns"))?;
        let rows = self.scan(&ScanRequest {
            table: archive.clone(),
            projection,
            ..request.clone()
        })?;

        let schema = projected_schema(&request.table, &request.projection);
        let request = request.clone();
        Ok(Box::new(rows.map(move |batch| {
            let batch = batch?;
            let columns = batch.columns().iter().zip(schema.fields());
            let columns = columns.map(|(array, field)| widen_to(array.clone(), field.data_type()));
            RecordBatch::try_new(schema.clone(), columns.collect())
                .map_err(|_| rejection(&request, "a column of the archive has another type"))
        })))
    }
}

/// Regroups states, which are sorted by time within each series, so that no bucket of the view is
/// divided between batches.
struct StateChunks {
    states: BatchIter,
    calendar: Calendar,
    tags: KeyColumns,
    /// The states that were read and not returned yet.
    pending: Vec<RecordBatch>,
}

impl StateChunks {
    fn next_chunk(&mut self) -> Result<Option<RecordBatch>> {
        let mut bytes: usize = self.pending.iter().map(estimate_batch_bytes).sum();
        let mut limit = CHUNK_BYTES;
        while let Some(batch) = self.states.next().transpose()? {
            bytes += estimate_batch_bytes(&batch);
            self.pending.push(batch);
            if bytes < limit {
                continue;
            }
            let Some(rows) = self.take_pending() else {
                continue;
            };

            let cut = self.start_of_last_bucket(&rows);
            let rest = rows.slice(cut, rows.num_rows() - cut);
            self.pending.push(compact_batch(rest));
            if cut > 0 {
                return Ok(Some(rows.slice(0, cut)));
            }
            // Doubling keeps the copying linear for a large bucket.
            limit = bytes * 2;
        }
        Ok(self.take_pending())
    }

    /// Returns the pending states as one batch, or `None` if there are none.
    fn take_pending(&mut self) -> Option<RecordBatch> {
        let batches = std::mem::take(&mut self.pending);
        let rows = concat_batches(batches.first()?.schema_ref(), &batches);
        Some(rows.expect("all states have one schema")).filter(|rows| rows.num_rows() > 0)
    }

    /// Returns the first row that has the series and the bucket of the view of the last one.
    fn start_of_last_bucket(&self, rows: &RecordBatch) -> usize {
        let runs = SeriesRuns::new(rows, self.tags);
        let first = runs.start(runs.len() - 1);
        let times = &times_of(rows).values()[first..];
        let start = self.calendar.start_of(times[times.len() - 1].into());
        first + times.partition_point(|&time| i128::from(time) < start)
    }
}

/// Clears each summary that a replacement added, in the buckets that were frozen by then. Their
/// neighbors lack it, so one step would lead from there into the first bucket that shows a value.
fn without_early_summaries(
    states: &RecordBatch,
    projection: &[ScanColumn],
    view: &MaterializedView,
) -> RecordBatch {
    let mut columns = states.columns().to_vec();
    for state in &view.states {
        let column = ScanColumn::Column(state.id);
        if matches!(state.key.kind, StateKind::Summary(_))
            && let Some(since) = state.since
            && let Some(index) = projection.iter().position(|other| *other == column)
        {
            let first = bucket_start(since, view.definition.width_ns);
            let is_early = BooleanArray::from_unary(times_of(states), |time| time < first);
            let cleared = nullif(columns[index].as_ref(), &is_early);
            columns[index] = cleared.expect("both have the same length");
        }
    }
    RecordBatch::try_new(states.schema(), columns).expect("a state may be null")
}

/// Gives `keys` the states of buckets without rows.
fn with_zero_counts(mut keys: PointBatch, view: &MaterializedView) -> PointBatch {
    for state in &view.states {
        if state.key.kind == StateKind::Count {
            let zeros = std::iter::repeat_n(0, keys.rows()).collect();
            keys.columns.push(FieldColumn {
                id: state.id,
                values: Values::I64(zeros),
                valid: None,
            });
        }
    }
    keys
}

fn calendar_of(request: &ScanRequest, view: &MaterializedView) -> Result<Calendar> {
    let calendar = Calendar::of_view(&view.definition);
    calendar.ok_or_else(|| rejection(request, "the interval or zone of the view is unknown"))
}

fn times_of(rows: &RecordBatch) -> &TimestampNanosecondArray {
    rows.column(0).as_primitive::<TimestampNanosecondType>()
}
