//! Decides how a device is read that does not fit in the buffer of the merge.
//!
//! The times of the device are read ahead. If they ascend in every input, the inputs are merged as
//! streams. Otherwise the device has several series in one input, and is read again in time ranges
//! that fit in the buffer.

use std::ops::RangeInclusive;

use arrow::array::AsArray;
use arrow::datatypes::TimestampNanosecondType;
use xxhash_rust::xxh3::xxh3_64;

use super::cursor::Input;
use crate::Result;
use crate::scan::{ScanColumn, ScanRequest};

/// Number of sampled times per range.
const SAMPLES_PER_RANGE: usize = 32;

/// Returns `None` if the times of `request`, which is for one device, ascend in every input.
/// Otherwise divides its time range into parts of about `range_rows` rows. No part has all the rows.
pub(super) fn divide_unless_ascending(
    inputs: &[Input],
    request: &ScanRequest,
    range_rows: usize,
) -> Result<Option<Vec<RangeInclusive<i64>>>> {
    let times_only = ScanRequest {
        projection: vec![ScanColumn::Time],
        fields: Vec::new(),
        ..request.clone()
    };
    let mut sample = TimeSample::new(range_rows);
    let mut is_ascending = true;
    for input in inputs {
        let mut previous = i64::MIN;
        for batch in input.read(&times_only)? {
            let batch = batch?;
            let times = batch.column(0).as_primitive::<TimestampNanosecondType>();
            let times: &[i64] = times.values();
            if let Some((first, last)) = times.first().zip(times.last()) {
                is_ascending = is_ascending && previous <= *first && times.is_sorted();
                previous = *last;
                sample.add(times, is_ascending);
            }
        }
    }
    Ok((!is_ascending).then(|| sample.divide(&request.times)))
}

/// A sample of the times of a device, and their maximum.
struct TimeSample {
    times: Vec<i64>,
    max: i64,
    /// The largest distance between two sampled rows.
    max_gap: u64,
    /// The number of rows before the next sampled one.
    gap: usize,
}

impl TimeSample {
    fn new(range_rows: usize) -> TimeSample {
        TimeSample {
            times: Vec::new(),
            max: i64::MIN,
            max_gap: (2 * range_rows / SAMPLES_PER_RANGE).max(1) as u64,
            gap: 0,
        }
    }

    fn add(&mut self, times: &[i64], is_ascending: bool) {
        let candidates = &times[if is_ascending { times.len() - 1 } else { 0 }..];
        self.max = candidates.iter().copied().fold(self.max, i64::max);
        while let Some(&time) = times.get(self.gap) {
            self.times.push(time);
            // A fixed distance could hit the same time in every series.
            let random = xxh3_64(&self.times.len().to_le_bytes());
            self.gap += 1 + (random % self.max_gap) as usize;
        }
        self.gap -= times.len();
    }

    /// Divides `all`. The rows must have two different times.
    fn divide(mut self, all: &RangeInclusive<i64>) -> Vec<RangeInclusive<i64>> {
        self.times.sort_unstable();
        // The maximum is only in the last range, and the minimum is not.
        let quantiles = self.times.chunks(SAMPLES_PER_RANGE);
        let mut ends = Vec::from_iter(quantiles.map(|q| q[q.len() - 1].min(self.max - 1)));
        ends.dedup();

        let starts = std::iter::once(*all.start()).chain(ends.iter().map(|end| end + 1));
        let ranges = starts.zip(ends.iter().chain([all.end()]));
        ranges.map(|(start, end)| start..=*end).collect()
    }
}
