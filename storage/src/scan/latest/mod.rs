//! Finds the latest rows of each series within a time range, mostly without reading files.
//!
//! The last-value cache or file settles each series whose latest row is all that is wanted, or whose
//! [mask](crate::field_masks) shows that it never had a field. The others have an earlier value of a
//! field, need more rows, or have rows after the range, as happens whenever a dashboard's "now" is a
//! moment old. Those are [searched backwards](search) in time.
//!
//! The series are taken in *chunks* of consecutive keys. That bounds the memory for any size of
//! fleet, and lets the rows that a search finds be sorted into place.

mod search;

use std::collections::VecDeque;

use arrow::array::{Array, BooleanArray, RecordBatch};
use arrow::buffer::BooleanBuffer;
use arrow::compute::{filter_record_batch, interleave_record_batch};
use arrow_util::batch_size::{compact_batch, estimate_batch_bytes};
use model::ColumnId;
use serde::{Deserialize, Serialize};

use self::search::{BackwardSearch, Progress, UnsettledSeries};
use super::last_values::times_of;
use super::sources::{merge_request, project_batches};
use super::{BatchIter, ReadView, ScanColumn, ScanRequest};
use crate::Result;
use crate::field_masks::{mask_of, masks_of};
use crate::merge::{SeriesRuns, merge, projection_indices};
use crate::scan_request::chain_streams;
use crate::series_keys::KeyColumns;

/// Size in bytes of the latest rows at which a chunk ends.
const MAX_CHUNK_BYTES: usize = 4 << 20;
/// Maximum size in bytes of the found rows that wait to be sorted. With more, the chunk is halved.
const MAX_FOUND_BYTES: usize = 16 << 20;

/// A condition on the fields that a row has: at least one field of each list. Every row meets the
/// empty condition.
pub type RequiredFields = Vec<Vec<ColumnId>>;

/// The rows of each series that [`ReadView::scan_latest`] looks for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LatestRows {
    /// Number of rows for each condition.
    pub count: u32,
    /// The conditions, each of which has its own latest rows. Their fields must be projected.
    pub conditions: Vec<RequiredFields>,
    /// If set, the conditions apply to the rows up to this time. The latest row of each series is
    /// wanted in addition, and the time range of the scan must have no end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<i64>,
}

/// The latest row, whatever its fields.
impl Default for LatestRows {
    fn default() -> LatestRows {
        LatestRows {
            count: 1,
            conditions: vec![RequiredFields::new()],
            until: None,
        }
    }
}

impl LatestRows {
    /// Returns the fields of all conditions.
    pub fn fields(&self) -> impl Iterator<Item = ColumnId> {
        self.conditions.iter().flatten().flatten().copied()
    }
}

impl ReadView {
    /// Returns some of the rows of [`scan`](ReadView::scan), each at most once. They include the
    /// `wanted` rows of each series. If `is_sorted` is set, they are sorted by (series key, time).
    ///
    /// Returns `None` if [`latest_rows`](ReadView::latest_rows) does, in which case the caller must
    /// scan.
    ///
    /// # Errors
    ///
    /// The same as for [`scan`](ReadView::scan).
    ///
    /// # Panics
    ///
    /// If a field of `wanted` is not projected.
    pub fn scan_latest(
        &self,
        request: &ScanRequest,
        wanted: &LatestRows,
        is_sorted: bool,
    ) -> Result<Option<BatchIter>> {
        let keyed_request = self.prepare_request(&merge_request(request))?;
        let has_end = *keyed_request.times.end() < i64::MAX;
        if has_end && self.stored_times(&keyed_request).is_empty() {
            return Ok(Some(Box::new(std::iter::empty())));
        }

        let has_masks = wanted.fields().next().is_some() && self.has_field_masks(request.table.id);
        let masked_request = has_masks.then(|| keyed_request.with_masks());
        let latest = self.latest_rows_in_layout(masked_request.as_ref().unwrap_or(&keyed_request));
        let Some(latest) = latest? else {
            return Ok(None);
        };

        let columns = projection_indices(&keyed_request.projection, &request.projection);
        let conditions = wanted.conditions.iter();
        let mut chunks = Chunks {
            view: self.clone(),
            tags: KeyColumns::for_table(&request.table),
            count: wanted.count,
            until: wanted.until,
            conditions: conditions
                .map(|required| Condition::new(required, &keyed_request.projection))
                .collect(),
            has_masks,
            is_sorted,
            latest,
            postponed: VecDeque::new(),
            max_rows: keyed_request.batch_rows,
            request: keyed_request,
        };
        let rows = chain_streams(std::iter::from_fn(move || chunks.next_chunk().transpose()));
        Ok(Some(project_batches(rows, columns)))
    }
}

/// [`RequiredFields`], resolved for batches in the merge layout.
#[derive(Clone)]
struct Condition {
    /// The columns of each list of fields, and the mask of those fields.
    lists: Vec<(Vec<usize>, u64)>,
    /// Fields of which every matching row has one. Empty if all rows match.
    probed_fields: Vec<ColumnId>,
}

impl Condition {
    fn new(required: &RequiredFields, layout: &[ScanColumn]) -> Condition {
        let resolve = |fields: &Vec<ColumnId>| {
            let columns: Vec<ScanColumn> = fields.iter().copied().map(ScanColumn::Column).collect();
            let mask = mask_of(fields.iter().copied());
            (projection_indices(layout, &columns), mask)
        };
        Condition {
            lists: required.iter().map(resolve).collect(),
            probed_fields: required.last().cloned().unwrap_or_default(),
        }
    }

    /// Returns the rows of `batch` that meet the condition. With their `masks`, returns the rows
    /// whose series may have such a row.
    fn evaluate(&self, batch: &RecordBatch, masks: Option<&[u64]>) -> BooleanBuffer {
        let rows = batch.num_rows();
        let mut has_all = BooleanBuffer::new_set(rows);
        for (columns, bits) in &self.lists {
            let mut has_any = match masks {
                Some(masks) => BooleanBuffer::collect_bool(rows, |row| masks[row] & bits != 0),
                None => BooleanBuffer::new_unset(rows),
            };
            for &column in columns {
                has_any = match batch.column(column).nulls() {
                    Some(nulls) => &has_any | nulls.inner(),
                    None => BooleanBuffer::new_set(rows),
                };
            }
            has_all = &has_all & &has_any;
        }
        has_all
    }
}

/// Divides the latest rows of all series into chunks, and completes one after the other.
struct Chunks {
    view: ReadView,
    /// The request, in the merge layout.
    request: ScanRequest,
    tags: KeyColumns,
    count: u32,
    conditions: Vec<Condition>,
    /// See [`LatestRows::until`].
    until: Option<i64>,
    /// Whether the latest rows have masks, in addition to the columns of `request`.
    has_masks: bool,
    is_sorted: bool,
    /// The remaining latest rows in key order: those that were read already, and the others.
    postponed: VecDeque<RecordBatch>,
    latest: BatchIter,
    /// Number of series at which a chunk ends. It starts small, because a limit may need no more.
    max_rows: usize,
}

/// Consecutive series.
#[derive(Default)]
struct Chunk {
    /// Their latest rows as they were read, and those of them that are wanted.
    latest: Vec<RecordBatch>,
    wanted: Vec<RecordBatch>,
    unsettled: Vec<UnsettledSeries>,
}

impl Chunks {
    /// Returns the wanted rows of the next chunk, or `None` after the last.
    fn next_chunk(&mut self) -> Result<Option<BatchIter>> {
        loop {
            let chunk = self.read_chunk()?;
            let series: usize = chunk.latest.iter().map(RecordBatch::num_rows).sum();
            if series == 0 {
                return Ok(None);
            }
            let wanted: BatchIter = Box::new(chunk.wanted.into_iter().map(Ok));
            if chunk.unsettled.is_empty() {
                return Ok(Some(wanted));
            }

            let search = BackwardSearch::new(self, chunk.unsettled);
            if !self.is_sorted {
                self.max_rows = usize::MAX;
                return Ok(Some(Box::new(wanted.chain(search))));
            }

            let max_bytes = if series > 1 {
                MAX_FOUND_BYTES
            } else {
                usize::MAX
            };
            let Some((found, bytes)) = collect_up_to(search, max_bytes)? else {
                self.max_rows = series / 2;
                for batch in chunk.latest.into_iter().rev() {
                    self.postponed.push_front(batch);
                }
                continue;
            };
            if bytes < MAX_FOUND_BYTES / 4 {
                self.max_rows = self.max_rows.max(2 * series);
            }

            let ScanRequest {
                table,
                projection,
                batch_rows,
                ..
            } = &self.request;
            let sources = vec![sort_rows(found, self.tags, *batch_rows), wanted];
            return Ok(Some(merge(
                table,
                projection,
                projection,
                sources,
                *batch_rows,
            )));
        }
    }

    /// Reads latest rows until the chunk is full. One without unsettled series ends with its first
    /// batch.
    fn read_chunk(&mut self) -> Result<Chunk> {
        let mut chunk = Chunk::default();
        let mut rows = 0;
        let mut bytes = 0;
        while let Some(batch) = self
            .postponed
            .pop_front()
            .map(Ok)
            .or_else(|| self.latest.next())
        {
            let mut batch = batch?;
            let room = self.max_rows - rows;
            if batch.num_rows() > room {
                self.postponed
                    .push_front(batch.slice(room, batch.num_rows() - room));
                batch = batch.slice(0, room);
            }

            let wanted = self.examine(&batch, &mut chunk.unsettled);
            chunk
                .wanted
                .extend((wanted.num_rows() > 0).then_some(wanted));
            rows += batch.num_rows();
            bytes += estimate_batch_bytes(&batch);
            chunk.latest.push(batch);
            if chunk.unsettled.is_empty() || rows >= self.max_rows || bytes >= MAX_CHUNK_BYTES {
                break;
            }
        }
        Ok(chunk)
    }

    /// Returns those of the `latest` rows that are wanted, and lists the series that need more.
    fn examine(&self, latest: &RecordBatch, unsettled: &mut Vec<UnsettledSeries>) -> RecordBatch {
        let rows = latest.num_rows();
        let times = times_of(latest);
        let end = self.until.unwrap_or(*self.request.times.end());
        let is_in_range = BooleanBuffer::collect_bool(rows, |row| times[row] <= end);
        let masks = self.has_masks.then(|| masks_of(latest));

        // For each condition, the rows that meet it and the series that may have more such rows.
        let mut outcomes = Vec::with_capacity(self.conditions.len());
        let mut is_wanted = BooleanBuffer::collect_bool(rows, |_| self.until.is_some());
        let mut is_unsettled = BooleanBuffer::new_unset(rows);
        for condition in &self.conditions {
            let is_met = condition.evaluate(latest, None);
            let is_found = &is_met & &is_in_range;
            let mut needs_more = match &masks {
                Some(masks) => condition.evaluate(latest, Some(masks)),
                None => BooleanBuffer::new_set(rows),
            };
            if self.count == 1 {
                needs_more = &needs_more & &!&is_found;
            }
            is_wanted = &is_wanted | &is_found;
            is_unsettled = &is_unsettled | &needs_more;
            outcomes.push((is_met, needs_more));
        }

        let has_earlier_rows = |row: &usize| times[*row] > *self.request.times.start();
        for row in is_unsettled.set_indices().filter(has_earlier_rows) {
            let progress = outcomes.iter().map(|(is_met, needs_more)| {
                let found = u32::from(is_met.value(row) && is_in_range.value(row));
                let missing = if needs_more.value(row) {
                    self.count.saturating_sub(found)
                } else {
                    0
                };
                Progress::new(missing, !is_met.value(row))
            });
            unsettled.push(UnsettledSeries {
                key: self.tags.key(latest, row),
                end: end.min(times[row] - 1),
                progress: progress.collect(),
            });
        }

        let without_masks = Vec::from_iter(0..self.request.projection.len());
        let latest = latest.project(&without_masks).expect("the masks come last");
        keep_rows(&latest, is_wanted)
    }
}

/// Returns all `rows` and their size in bytes, or `None` if that exceeds `max_bytes`.
fn collect_up_to(
    rows: impl Iterator<Item = Result<RecordBatch>>,
    max_bytes: usize,
) -> Result<Option<(Vec<RecordBatch>, usize)>> {
    let mut batches = Vec::new();
    let mut bytes = 0;
    for batch in rows {
        let batch = compact_batch(batch?);
        bytes += batch.get_array_memory_size();
        if bytes > max_bytes {
            return Ok(None);
        }
        batches.push(batch);
    }
    Ok(Some((batches, bytes)))
}

/// Sorts rows in the merge layout by (series key, time).
fn sort_rows(batches: Vec<RecordBatch>, tags: KeyColumns, batch_rows: usize) -> BatchIter {
    let runs: Vec<SeriesRuns> = batches
        .iter()
        .map(|batch| SeriesRuns::with_keys(batch, tags))
        .collect();
    let mut keyed = Vec::new();
    for (index, (batch, runs)) in batches.iter().zip(&runs).enumerate() {
        let times = times_of(batch);
        for run in 0..runs.len() {
            let rows = runs.start(run)..runs.end(run);
            keyed.extend(rows.map(|row| (runs.key(run), times[row], (index, row))));
        }
    }
    keyed.sort();

    let order: Vec<(usize, usize)> = keyed.into_iter().map(|(.., position)| position).collect();
    Box::new((0..order.len()).step_by(batch_rows).map(move |start| {
        let positions = &order[start..order.len().min(start + batch_rows)];
        let sorted = interleave_record_batch(&Vec::from_iter(&batches), positions);
        Ok(sorted.expect("batches of one scan have one schema"))
    }))
}

fn keep_rows(batch: &RecordBatch, mask: BooleanBuffer) -> RecordBatch {
    filter_record_batch(batch, &BooleanArray::new(mask, None))
        .expect("the mask has the length of the batch")
}
