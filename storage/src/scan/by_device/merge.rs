//! Merges inputs that are sorted by device into the order of device and time.
//!
//! The rows of one device are buffered as slices of the input batches, and then copied in ranges.

use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow_util::batch_size::{BATCH_BYTES, VALUE_BYTES, rows_per_batch};

use super::cursor::{Cursor, Input, Slice};
use super::large_device::divide_unless_ascending;
use super::ranges::DeviceRange;
use super::time_order::TimeOrder;
use super::{Device, for_device, routing_tag};
use crate::Result;
use crate::merge::{MergeBatchBuilder, encode_tags, output_schema, projection_indices};
use crate::scan::sources::{MERGE_INPUT_BATCHES, merge_input_rows};
use crate::scan::{BatchIter, RunColumns, ScanColumn, ScanRequest};
use crate::scan_request::chain_streams;

/// Limits on the buffered rows of a device: in bytes, and in multiples of the requested batch size.
pub(super) const MAX_BUFFER_BYTES: usize = BATCH_BYTES;
const MAX_BUFFER_BATCHES: usize = 32;

/// What the merge reads when the buffered rows have been returned.
enum State {
    NextDevice,
    /// The rest of a large device whose times ascend in every input.
    Streaming(Device),
    /// A large device, which other merges read.
    Delegated(BatchIter),
    Finished,
}

/// The merge of one range of devices.
pub(super) struct DeviceMerge {
    inputs: Arc<[Input]>,
    request: ScanRequest,
    range: DeviceRange,
    runs: RunColumns,
    cursors: Vec<Cursor>,
    /// The buffered rows, which are of one device, and the order of those not yet returned.
    slices: Vec<Slice>,
    order: TimeOrder,
    output: MergeBatchBuilder,
    state: State,
}

impl DeviceMerge {
    /// Returns the rows of `request` in `range`. The stream ends after the first error.
    pub(super) fn open(
        inputs: Arc<[Input]>,
        request: ScanRequest,
        range: DeviceRange,
        runs: RunColumns,
    ) -> Result<BatchIter> {
        let input_request = input_request(&request, inputs.len());
        let columns = &input_request.projection;
        let schema = output_schema(&request.table, columns, RunColumns::Tags);
        let open = |(index, input): (usize, &Input)| {
            let rows = encode_tags(input.read(&input_request)?, schema.clone());
            Cursor::open(index, rows)
        };
        let cursors = inputs.iter().enumerate().map(open).collect::<Result<_>>()?;

        let row_bytes = request.projection.len() * VALUE_BYTES;
        let output = MergeBatchBuilder::new(
            output_schema(&request.table, &request.projection, runs),
            projection_indices(columns, &request.projection),
            usize::MAX,
            rows_per_batch(row_bytes as u64, request.batch_rows),
            inputs.len().clamp(1, MERGE_INPUT_BATCHES) * BATCH_BYTES,
        );
        Ok(Box::new(DeviceMerge {
            inputs,
            request,
            range,
            runs,
            cursors,
            slices: Vec::new(),
            order: TimeOrder::default(),
            output,
            state: State::NextDevice,
        }))
    }

    fn next_batch(&mut self) -> Result<Option<RecordBatch>> {
        while self.copy_buffered_rows() {
            self.slices.clear();
            // After an error, the state remains `Finished`.
            self.state = match std::mem::replace(&mut self.state, State::Finished) {
                State::NextDevice => self.buffer_next_device()?,
                State::Streaming(device) => self.buffer_earliest_rows(device)?,
                State::Delegated(mut rows) => {
                    let earlier = self.output.finish_batch().map(Ok);
                    if let Some(batch) = earlier.or_else(|| rows.next()).transpose()? {
                        self.state = State::Delegated(rows);
                        return Ok(Some(batch));
                    }
                    State::NextDevice
                }
                State::Finished => break,
            };
            self.order.sort(&self.slices);
        }
        Ok(self.output.finish_batch())
    }

    /// Appends the buffered rows to the output. Returns `false` once that is full.
    fn copy_buffered_rows(&mut self) -> bool {
        while self.output.remaining_rows() > 0 {
            let Some(next) = self.order.ranges.front_mut() else {
                return true;
            };
            let slice = &self.slices[next.slice];
            let batch = &slice.source.batch;
            let start = slice.rows.start + next.rows.start;
            let count = next.rows.len().min(self.output.remaining_rows());
            self.output.push(batch, start, count);
            if start + count == batch.num_rows() {
                self.output.note_retained(batch);
            }

            next.rows.start += count;
            if next.rows.is_empty() {
                self.order.ranges.pop_front();
            }
        }
        false
    }

    /// Buffers the next device, unless it is large or outside the range.
    fn buffer_next_device(&mut self) -> Result<State> {
        let runs = self.cursors.iter().filter_map(Cursor::next_run);
        let Some((batch, run)) = runs.min_by_key(|&(batch, run)| batch.device(run)) else {
            return Ok(State::Finished);
        };
        let batch = batch.clone();
        let device = batch.device(run);
        if self.range.end.is_some() && device >= self.range.end.as_deref() {
            return Ok(State::Finished);
        }
        if device < self.range.start.as_deref() {
            return self.skip(device).map(|()| State::NextDevice);
        }
        self.range.start = None;

        let max_rows = MAX_BUFFER_BATCHES.saturating_mul(self.request.batch_rows);
        let mut rows = 0;
        let mut bytes = 0;
        for index in 0..self.cursors.len() {
            while let Some(slice) = self.cursors[index].take(device)? {
                // One slice always fits, so that a device is not large because of a single batch.
                let is_full = rows > max_rows || bytes > MAX_BUFFER_BYTES;
                rows += slice.rows.len();
                bytes += slice.bytes();
                let is_last = slice.rows.end < slice.source.batch.num_rows();
                self.slices.push(slice);
                if is_full {
                    return self.start_large_device(device.map(str::to_owned), rows);
                }
                if is_last {
                    break;
                }
            }
        }
        Ok(State::NextDevice)
    }

    /// Empties the buffer, which has overflowed with `rows` rows of `device`.
    fn start_large_device(&mut self, device: Device, rows: usize) -> Result<State> {
        while let Some(slice) = self.slices.pop() {
            self.cursors[slice.cursor].put_back(slice);
        }
        let request = for_device(&self.request, device.clone());
        let Some(ranges) = divide_unless_ascending(&self.inputs, &request, rows / 2)? else {
            return Ok(State::Streaming(device));
        };

        if self.request.estimate_matching_series(usize::MAX) == 1 {
            self.cursors.clear();
        }
        self.skip(device.as_deref())?;
        let inputs = self.inputs.clone();
        let runs = self.runs;
        let merges = ranges.into_iter().map(move |times| {
            let request = ScanRequest {
                times,
                ..request.clone()
            };
            DeviceMerge::open(inputs.clone(), request, DeviceRange::default(), runs)
        });
        Ok(State::Delegated(chain_streams(merges)))
    }

    /// Buffers the next slice of `device` in each input, up to the time at which the first one ends.
    fn buffer_earliest_rows(&mut self, device: Device) -> Result<State> {
        for cursor in &mut self.cursors {
            self.slices.extend(cursor.take(device.as_deref())?);
        }
        let ends = self.slices.iter().filter_map(|slice| slice.times().last());
        let Some(&end) = ends.min() else {
            return Ok(State::NextDevice);
        };

        for slice in &mut self.slices {
            debug_assert!(slice.times().is_sorted(), "the times were read ahead");
            let cut = slice.rows.start + slice.times().partition_point(|time| *time <= end);
            if cut < slice.rows.end {
                self.cursors[slice.cursor].put_back(Slice {
                    source: slice.source.clone(),
                    rows: cut..slice.rows.end,
                    cursor: slice.cursor,
                });
                slice.rows.end = cut;
            }
        }
        self.slices.retain(|slice| !slice.rows.is_empty());
        Ok(State::Streaming(device))
    }

    fn skip(&mut self, device: Option<&str>) -> Result<()> {
        for cursor in &mut self.cursors {
            while cursor.take(device)?.is_some() {}
        }
        Ok(())
    }
}

impl Iterator for DeviceMerge {
    type Item = Result<RecordBatch>;

    fn next(&mut self) -> Option<Self::Item> {
        let batch = self.next_batch();
        if batch.is_err() {
            // A reader must not mistake the remaining rows for a valid result.
            self.output.finish_batch();
        }
        batch.transpose()
    }
}

/// Returns the request for each of `inputs` inputs: the time, the routing tag and the other columns.
fn input_request(request: &ScanRequest, inputs: usize) -> ScanRequest {
    let mut projection = vec![
        ScanColumn::Time,
        ScanColumn::Column(routing_tag(&request.table)),
    ];
    for column in &request.projection {
        if !projection.contains(column) {
            projection.push(*column);
        }
    }
    ScanRequest {
        projection,
        // Smaller batches would save little beside the pages that each input holds.
        batch_rows: merge_input_rows(request.batch_rows, inputs).max(request.batch_rows / 4),
        ..request.clone()
    }
}
