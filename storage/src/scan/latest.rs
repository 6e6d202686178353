//! Finds the latest row of each series within a time range, mostly without reading files.
//!
//! The last-value cache or file settles each series whose latest row is in the range. The others have
//! newer rows, as happens whenever a dashboard's "now" is a moment old. They are searched backwards
//! from the end of the range, in windows that grow geometrically. At worst that reads the range once.

use std::collections::HashSet;

use arrow::array::{Array, AsArray, BooleanArray, RecordBatch};
use arrow::compute::filter_record_batch;
use arrow::datatypes::TimestampNanosecondType;

use super::last_values::restrict_to_devices;
use super::sources::merge_request;
use super::{BatchIter, ReadView, ScanRequest};
use crate::Result;
use crate::merge::{SeriesRuns, projection_indices};
use crate::series_keys::KeyColumns;

/// Length of the first window in nanoseconds, and the factor by which each further one grows.
const FIRST_WINDOW: i64 = 60_000_000_000;
const WINDOW_GROWTH: i64 = 16;
/// Maximum number of series that are searched for, which limits the memory for their keys. With
/// more, the whole range is read.
const MAX_UNSETTLED_SERIES: usize = 256 << 10;

/// The row of each series that [`ReadView::scan_latest`] looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LatestRow {
    /// The latest row.
    Any,
    /// The latest row that has a value in every projected field.
    Complete,
}

impl LatestRow {
    /// Returns whether `row` qualifies. The batch has the merge layout.
    fn accepts(self, batch: &RecordBatch, tags: KeyColumns, row: usize) -> bool {
        let mut fields = batch.columns()[1 + tags.count()..].iter();
        self == LatestRow::Any || fields.all(|field| field.is_valid(row))
    }
}

impl ReadView {
    /// Returns some of the rows of [`scan`](ReadView::scan), in no order and possibly twice. For
    /// each series, they include the `wanted` row and all later ones, or all rows if it has no such
    /// row.
    ///
    /// Returns `None` if [`latest_rows`](ReadView::latest_rows) does, in which case the caller must
    /// scan.
    ///
    /// # Errors
    ///
    /// The same as for [`scan`](ReadView::scan).
    pub fn scan_latest(
        &self,
        request: &ScanRequest,
        wanted: LatestRow,
    ) -> Result<Option<BatchIter>> {
        let keyed_request = merge_request(request);
        let Some(latest) = self.latest_rows(&keyed_request)? else {
            return Ok(None);
        };
        let columns = projection_indices(&keyed_request.projection, &request.projection);
        let search = BackwardSearch {
            view: self.clone(),
            tags: KeyColumns::for_table(&request.table),
            request: keyed_request,
            wanted,
            latest: Some(latest),
            unsettled: HashSet::new(),
            has_unlisted_series: false,
            window_end: None,
            window_length: FIRST_WINDOW,
            rows: None,
        };
        Ok(Some(Box::new(search.map(move |batch| {
            batch.map(|batch| {
                batch
                    .project(&columns)
                    .expect("column indices are in range")
            })
        }))))
    }
}

/// Reads the latest rows, and then one window after the other until every series is settled.
struct BackwardSearch {
    view: ReadView,
    /// The request, in the merge layout.
    request: ScanRequest,
    tags: KeyColumns,
    wanted: LatestRow,
    /// The rest of the latest rows of all series, which precede the first window.
    latest: Option<BatchIter>,
    /// The keys of the series whose wanted row has not been returned.
    unsettled: HashSet<Vec<u8>>,
    /// Whether there are more such series than `unsettled` may hold.
    has_unlisted_series: bool,
    /// The end of the next window, or `None` if there is none.
    window_end: Option<i64>,
    window_length: i64,
    /// The rest of the current window. It is read to its end, because rows come oldest first.
    rows: Option<BatchIter>,
}

impl BackwardSearch {
    /// Returns those of the `latest` rows that are the wanted ones, and records the other series.
    fn keep_settled(&mut self, latest: &RecordBatch) -> RecordBatch {
        let end = *self.request.times.end();
        let times = latest.column(0).as_primitive::<TimestampNanosecondType>();
        let mut is_settled = vec![true; latest.num_rows()];
        for (row, &time) in times.values().iter().enumerate() {
            if time > end || !self.wanted.accepts(latest, self.tags, row) {
                is_settled[row] = false;
                if self.unsettled.len() < MAX_UNSETTLED_SERIES {
                    self.unsettled.insert(self.tags.key(latest, row));
                } else {
                    self.has_unlisted_series = true;
                }
                self.window_end = self.window_end.max(Some(time.min(end)));
            }
        }
        filter_record_batch(latest, &BooleanArray::from(is_settled))
            .expect("the mask has the length of the batch")
    }

    /// Marks the series that have an acceptable row in `batch` as settled.
    fn settle(&mut self, batch: &RecordBatch) {
        let runs = SeriesRuns::with_keys(batch, self.tags);
        for run in 0..runs.len() {
            let mut rows = runs.start(run)..runs.end(run);
            if self.unsettled.contains(runs.key(run))
                && rows.any(|row| self.wanted.accepts(batch, self.tags, row))
            {
                self.unsettled.remove(runs.key(run));
            }
        }
    }

    /// Returns the request for the next window, or `None` if the search has ended.
    fn next_window(&mut self) -> Option<ScanRequest> {
        let first = *self.request.times.start();
        let end = self.window_end?;
        if self.unsettled.is_empty() || end < first {
            return None;
        }
        if self.has_unlisted_series {
            (self.unsettled, self.window_end) = (HashSet::new(), None);
            return Some(ScanRequest {
                times: first..=end,
                ..self.request.clone()
            });
        }
        let start = first.max(end.saturating_sub(self.window_length - 1));
        self.window_end = start.checked_sub(1);
        self.window_length = self.window_length.saturating_mul(WINDOW_GROWTH);
        let mut request = self.request.clone();
        request.times = start..=end;
        restrict_to_devices(&mut request, self.unsettled.iter());
        Some(request)
    }

    fn next_batch(&mut self) -> Result<Option<RecordBatch>> {
        while let Some(batch) = self.latest.as_mut().and_then(Iterator::next).transpose()? {
            let settled = self.keep_settled(&batch);
            if settled.num_rows() > 0 {
                return Ok(Some(settled));
            }
        }
        self.latest = None;
        loop {
            if let Some(batch) = self.rows.as_mut().and_then(Iterator::next).transpose()? {
                self.settle(&batch);
                return Ok(Some(batch));
            }
            self.rows = None;
            let Some(request) = self.next_window() else {
                return Ok(None);
            };
            self.rows = Some(self.view.scan_by_time(&request)?);
        }
    }
}

impl Iterator for BackwardSearch {
    type Item = Result<RecordBatch>;

    fn next(&mut self) -> Option<Self::Item> {
        let batch = self.next_batch();
        if batch.is_err() {
            (self.latest, self.rows, self.window_end) = (None, None, None);
        }
        batch.transpose()
    }
}
