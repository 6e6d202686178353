//! The inputs of a merge by device, and the read position in each.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array, AsArray, RecordBatch, StringViewArray};
use arrow::buffer::ScalarBuffer;
use arrow::datatypes::{Int32Type, TimestampNanosecondType};
use arrow_util::batch_size::estimate_batch_bytes;
use model::TableId;

use crate::Result;
use crate::scan::overlap::SourceGroup;
use crate::scan::{BatchIter, ReadView, RunColumns, ScanRequest};
use crate::sst::{FilePart, RowOrder};

/// Some sources that are read as one stream, which is sorted by device.
pub(super) struct Input {
    view: ReadView,
    order: RowOrder,
}

impl Input {
    /// Returns the input that merges all sources of `view`.
    pub(super) fn merged(view: ReadView) -> Input {
        Input {
            view,
            order: RowOrder::Series,
        }
    }

    /// Returns the input that reads one of the independent groups of `view`.
    pub(super) fn of_group(view: &ReadView, group: &SourceGroup, table: TableId) -> Input {
        Input {
            view: view.restricted_to(group, table),
            order: if group.is_unique {
                RowOrder::Device
            } else {
                RowOrder::Series
            },
        }
    }

    /// Reads the rows of `request`. Any two of them have the same order for every request.
    pub(super) fn read(&self, request: &ScanRequest) -> Result<BatchIter> {
        let part = FilePart {
            order: self.order,
            runs: RunColumns::Tags,
            ..FilePart::SORTED
        };
        self.view.scan_in_key_order(request, part)
    }
}

/// A batch of an input. Its first columns are the time, and the routing tag with one run for
/// each device.
pub(super) struct InputBatch {
    pub(super) batch: Arc<RecordBatch>,
    times: ScalarBuffer<i64>,
    run_ends: ScalarBuffer<i32>,
    devices: StringViewArray,
    /// The average size of a row.
    row_bytes: usize,
}

impl InputBatch {
    fn new(batch: RecordBatch) -> InputBatch {
        let times = batch.column(0).as_primitive::<TimestampNanosecondType>();
        let runs = batch.column(1).as_run::<Int32Type>();
        InputBatch {
            times: times.values().clone(),
            run_ends: runs.run_ends().inner().clone(),
            devices: runs.values().as_string_view().clone(),
            row_bytes: estimate_batch_bytes(&batch) / batch.num_rows(),
            batch: Arc::new(batch),
        }
    }

    /// Returns the device of a run.
    pub(super) fn device(&self, run: usize) -> Option<&str> {
        self.devices.is_valid(run).then(|| self.devices.value(run))
    }
}

/// Consecutive rows of one device in one batch. There is at least one.
pub(super) struct Slice {
    pub(super) source: Arc<InputBatch>,
    pub(super) rows: Range<usize>,
    /// The index of the cursor that returned it.
    pub(super) cursor: usize,
}

impl Slice {
    pub(super) fn times(&self) -> &[i64] {
        &self.source.times[self.rows.clone()]
    }

    pub(super) fn bytes(&self) -> usize {
        self.rows.len() * self.source.row_bytes
    }
}

/// The read position in one input.
pub(super) struct Cursor {
    index: usize,
    rows: BatchIter,
    /// The batch of the next run, or `None` at the end.
    current: Option<Arc<InputBatch>>,
    run: usize,
    /// The slices of the current device that were put back, the next one last.
    returned: Vec<Slice>,
}

impl Cursor {
    /// Reads the first batch of `rows`, which has the columns of an [`InputBatch`].
    pub(super) fn open(index: usize, rows: BatchIter) -> Result<Cursor> {
        let mut cursor = Cursor {
            index,
            rows,
            current: None,
            run: 0,
            returned: Vec::new(),
        };
        cursor.load_batch()?;
        Ok(cursor)
    }

    /// Returns the batch and the index of the next run, between two devices.
    pub(super) fn next_run(&self) -> Option<(&Arc<InputBatch>, usize)> {
        debug_assert!(self.returned.is_empty());
        Some((self.current.as_ref()?, self.run))
    }

    /// Returns the next rows if they are those of `device`, which no remaining row precedes.
    pub(super) fn take(&mut self, device: Option<&str>) -> Result<Option<Slice>> {
        if let Some(slice) = self.returned.pop() {
            return Ok(Some(slice));
        }
        let run = self.run;
        let Some(source) = self.current.as_ref().filter(|c| c.device(run) == device) else {
            return Ok(None);
        };

        let start = run.checked_sub(1).map_or(0, |run| source.run_ends[run]);
        let slice = Slice {
            source: source.clone(),
            rows: start as usize..source.run_ends[run] as usize,
            cursor: self.index,
        };
        self.run += 1;
        if self.run == slice.source.run_ends.len() {
            self.load_batch()?;
        }
        Ok(Some(slice))
    }

    /// Makes `slice` the next result of [`take`](Cursor::take).
    pub(super) fn put_back(&mut self, slice: Slice) {
        self.returned.push(slice);
    }

    fn load_batch(&mut self) -> Result<()> {
        let batch = self
            .rows
            .find(|batch| !matches!(batch, Ok(batch) if batch.num_rows() == 0));
        self.current = batch.transpose()?.map(InputBatch::new).map(Arc::new);
        self.run = 0;
        Ok(())
    }
}
