//! Divides the devices of a shard into ranges with about equally many rows.

use std::ops::RangeInclusive;

use model::point::{KeyTags, write_key};

use super::routing_tag;
use crate::Result;
use crate::scan::{ReadView, ScanRequest};
use crate::series_keys::MAX_KEY;

/// Number of series of a memtable that stand for all its rows.
const SAMPLE_SERIES: usize = 256;
/// Number of files that stand for all files. Each must be opened before the scan can start.
const SAMPLE_FILES: usize = 64;

/// A range of values of the routing tag. The default has all of them.
#[derive(Clone, Debug, Default)]
pub(super) struct DeviceRange {
    /// The first value. NULL precedes all others.
    pub(super) start: Option<String>,
    /// The first value after the range, if there is one.
    pub(super) end: Option<String>,
}

impl DeviceRange {
    /// Returns a range that contains the series keys of the devices.
    pub(super) fn keys(&self) -> RangeInclusive<Vec<u8>> {
        let key_of = |device: Option<&str>| {
            let mut key = Vec::new();
            write_key(&mut key, [device]);
            key
        };
        let end = match &self.end {
            Some(end) => key_of(Some(end)),
            None => MAX_KEY.to_vec(),
        };
        key_of(self.start.as_deref())..=end
    }
}

impl ReadView {
    /// Returns from one to `count` ascending ranges that together have all devices.
    pub(super) fn device_ranges(
        &self,
        request: &ScanRequest,
        count: usize,
    ) -> Result<Vec<DeviceRange>> {
        let samples = match count {
            1 => Vec::new(),
            _ => self.sample_devices(request)?,
        };
        let bounds = quantiles(samples, count).into_iter().map(Some);
        let starts = std::iter::once(None).chain(bounds.clone());
        let ranges = starts.zip(bounds.chain([None]));
        Ok(Vec::from_iter(
            ranges.map(|(start, end)| DeviceRange { start, end }),
        ))
    }

    /// Returns devices, each with the number of rows that it stands for.
    fn sample_devices(&self, request: &ScanRequest) -> Result<Vec<(String, usize)>> {
        let mut samples = Vec::new();
        let files = Vec::from_iter(self.matching_files(request));
        let step = files.len().div_ceil(SAMPLE_FILES).max(1);
        for file in files.into_iter().step_by(step) {
            // The file may be lost, in which case it must not be opened.
            let tombstones = self.file_tombstones(file, request);
            if !tombstones.hides_all(file, &request.times) {
                let pages = self.parquet.tag_pages(file, routing_tag(&request.table))?;
                samples.extend(pages.into_iter().map(|(first, rows)| (first, rows * step)));
            }
        }

        for rows in self.memtable_rows(request.table.id) {
            let step = rows.series().div_ceil(SAMPLE_SERIES).max(1);
            let weight = rows.rows_near(request) * step / rows.series().max(1);
            let devices = rows
                .series_keys(step)
                .filter_map(|key| KeyTags::new(key).next()?.ok()?);
            samples.extend(devices.map(|device| (device.into_owned(), weight)));
        }
        Ok(samples)
    }
}

/// Returns the strictly ascending values that cut the weighted `samples` into at most `parts` parts.
fn quantiles(mut samples: Vec<(String, usize)>, parts: usize) -> Vec<String> {
    samples.sort_unstable();
    let total: usize = samples.iter().map(|(_, weight)| weight).sum();

    let mut bounds = Vec::new();
    let mut before = 0;
    let mut last_part = 0;
    for equal in samples.chunk_by(|a, b| a.0 == b.0) {
        let weight: usize = equal.iter().map(|(_, weight)| weight).sum();
        // A value belongs to the part that has its middle.
        let part = (before + weight / 2) * parts / (total + 1);
        if before > 0 && part > last_part {
            bounds.push(equal[0].0.clone());
        }
        last_part = part;
        before += weight;
    }
    bounds
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_balance_the_weights_and_never_repeat() {
        let cut = |samples: &[(&str, usize)], parts| {
            let samples = samples.iter().map(|(v, weight)| (v.to_string(), *weight));
            quantiles(samples.collect(), parts)
        };
        assert_eq!(cut(&[("d", 9), ("a", 9), ("c", 9), ("b", 9)], 2), ["c"]);
        assert_eq!(cut(&[("a", 90), ("a", 90), ("b", 9), ("c", 9)], 4), ["b"]);
        assert!(cut(&[("a", 90)], 4).is_empty());
        assert!(cut(&[], 4).is_empty());
    }
}
