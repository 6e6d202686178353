//! Applies [`DeviceStarts`] to rows that a scan has chosen or combined, such as the newest rows and
//! the buckets of a view. Other scans take the starts in their request.

use std::sync::Arc;

use arrow::array::{Array, AsArray, BooleanArray, RecordBatch};
use arrow::buffer::BooleanBuffer;
use arrow::compute::filter_record_batch;
use arrow::datatypes::TimestampNanosecondType;

use super::{BatchIter, ScanColumn, ScanRequest};
use crate::merge::projection_indices;
use crate::scan_request::DeviceStarts;
use crate::{Result, nonblocking};

impl DeviceStarts {
    /// Returns `request` with the columns that [`filter`](Self::filter) needs, after its own.
    pub fn extend_projection(&self, request: &ScanRequest) -> ScanRequest {
        let mut request = request.clone();
        for column in self.columns() {
            if !request.projection.contains(&column) {
                request.projection.push(column);
            }
        }
        request
    }

    /// Removes the hidden rows from `rows`, which have the columns of `projection`. Returns only the
    /// first `width` columns.
    ///
    /// # Panics
    ///
    /// If `projection` lacks the time or the tag, or one of them is returned as runs.
    pub fn filter(
        self: &Arc<Self>,
        rows: BatchIter,
        projection: &[ScanColumn],
        width: usize,
    ) -> BatchIter {
        let starts = self.clone();
        let indices = projection_indices(projection, &self.columns());
        let output = Vec::from_iter(0..width);
        let filter =
            move |batch: RecordBatch| -> Result<RecordBatch> {
                let visible = starts.visible_rows(&batch, indices[0], indices[1]);
                let batch = batch.project(&output).expect("the output comes first");
                let Some(visible) = visible else {
                    return Ok(batch);
                };
                // The caller does not see these rows, so it cannot limit the work.
                nonblocking::charge_rows(|| visible.false_count())?;
                Ok(filter_record_batch(&batch, &visible)
                    .expect("the mask has the length of the batch"))
            };
        let rows = rows.map(move |batch| batch.and_then(&filter));
        Box::new(rows.filter(|batch| !matches!(batch, Ok(batch) if batch.num_rows() == 0)))
    }

    fn columns(&self) -> [ScanColumn; 2] {
        [ScanColumn::Time, ScanColumn::Column(self.tag())]
    }

    /// Returns the mask of the visible rows of `batch`, or `None` if all are after every start.
    fn visible_rows(&self, batch: &RecordBatch, time: usize, tag: usize) -> Option<BooleanArray> {
        let times = batch.column(time).as_primitive::<TimestampNanosecondType>();
        let times: &[i64] = times.values();
        if times.iter().all(|time| *time >= self.latest()) {
            return None;
        }

        // Equal views have equal values.
        let devices = batch.column(tag).as_string_view();
        let mut starts: Vec<i64> = Vec::with_capacity(times.len());
        for run in devices.views().chunk_by(|a, b| a == b) {
            let row = starts.len();
            let start = self.start_of(devices.is_valid(row).then(|| devices.value(row)));
            starts.resize(row + run.len(), start);
        }

        let is_visible = BooleanBuffer::collect_bool(times.len(), |row| times[row] >= starts[row]);
        Some(BooleanArray::new(is_visible, None))
    }
}

/// Removes the rows that `starts` hides, if there are any, and keeps all columns of `request`.
pub(super) fn hide_earlier_rows(
    rows: BatchIter,
    request: &ScanRequest,
    starts: Option<&Arc<DeviceStarts>>,
) -> BatchIter {
    match starts {
        Some(starts) => starts.filter(rows, &request.projection, request.projection.len()),
        None => rows,
    }
}
