//! Sorts the rows of a table snapshot by (series key, time) and groups the versions of duplicate
//! rows.
//!
//! Sorting costs a few nanoseconds per row. Series are sorted once by key, rows are assigned to
//! series by a counting sort, and only series whose rows arrived out of time order are sorted
//! further. Values are gathered lazily, per batch and only for the projected columns. The last row
//! of each series is found without sorting, by searching the most recent chunks.

mod batches;
mod last_row;
mod selection;

use std::ops::Range;
use std::sync::Arc;

use model::ColumnKind;
use model::point::KeyTags;

use super::TableRows;
use super::chunk::{Chunk, RowAddress};
use super::series_index;
use crate::row_set::{RowSet, SeriesRows};
use crate::scan_request::{KeyFilter, ScanRequest};

/// Up to this many series are found by comparing series ids row by row, which is much cheaper than
/// a counting sort.
const FEW_SERIES: usize = 4;
/// Number of rows compared in one branch-free block.
const COMPARE_BLOCK_ROWS: usize = 64;

/// A sorted index over selected rows of a table snapshot.
#[derive(Debug)]
pub(crate) struct SortedRows {
    table: Arc<TableRows>,
    /// Rows in (series key, time, arrival) order.
    rows: Vec<RowAddress>,
    times: Vec<i64>,
    /// The series that have rows, in key order, each with its end offset in `rows`.
    runs: Vec<(u32, u32)>,
    /// End offset in `rows` of the versions of each distinct row; `None` if there are no
    /// duplicates.
    version_ends: Option<Vec<u32>>,
}

impl TableRows {
    /// Returns the rows that match `request`, sorted.
    pub(crate) fn sorted(self: &Arc<TableRows>, request: &ScanRequest) -> SortedRows {
        self.sorted_except(request, &RowSet::default())
    }

    /// Like [`sorted`](TableRows::sorted), without the rows in `skipped`.
    pub(crate) fn sorted_except(
        self: &Arc<TableRows>,
        request: &ScanRequest,
        skipped: &RowSet,
    ) -> SortedRows {
        let selected = self.selected_series(request);
        let mut sorted = match self.few_selected_series(selected.as_deref()) {
            Some(few) if skipped.is_empty() => self.group_few_series(few, request),
            _ => {
                let chunks = self.chunks.iter().enumerate();
                let positions =
                    chunks.flat_map(|(c, chunk)| skipped.gaps_within(chunk.positions(c)));
                self.group_by_series(request, selected, positions.collect())
            }
        };
        if let Some(starts) = self.series_starts(request) {
            sorted.remove_rows_before(&starts);
        }
        sorted.sort_and_group_duplicates();
        sorted
    }

    /// Like [`sorted`](TableRows::sorted), for the rows at `positions`. They must be ascending, and
    /// no range may span two chunks.
    pub(crate) fn sorted_at(
        self: &Arc<TableRows>,
        request: &ScanRequest,
        positions: Vec<Range<usize>>,
    ) -> SortedRows {
        assert!(request.starts.is_none(), "positions identify stored rows");
        let mut sorted = self.group_by_series(request, self.selected_series(request), positions);
        sorted.sort_and_group_duplicates();
        sorted
    }

    /// Returns which series match the request's tag filters, or `None` if it has none.
    pub(super) fn selected_series(&self, request: &ScanRequest) -> Option<Vec<bool>> {
        let filter = KeyFilter::new(request);
        (!filter.is_empty()).then(|| {
            (0..self.series)
                .map(|i| filter.matches(series_index::key(&self.keys, i as u32)))
                .collect()
        })
    }

    /// Returns the first visible time of each series, or `None` if the request hides no row here.
    pub(super) fn series_starts(&self, request: &ScanRequest) -> Option<Vec<i64>> {
        let starts = request.starts.as_ref();
        let starts = starts.filter(|starts| self.time_range().0 < starts.latest())?;
        let column = request.table.column_by_id(starts.tag());
        let Some(ColumnKind::Tag { position }) = column.map(|column| column.kind) else {
            unreachable!("starts refer to a tag of the request's table")
        };
        let start_of = |series: usize| {
            let device = KeyTags::new(series_index::key(&self.keys, series as u32))
                .nth(usize::from(position))
                .and_then(|tag| tag.expect("series keys are well-formed"));
            starts.start_of(device.as_deref())
        };
        Some((0..self.series).map(start_of).collect())
    }

    /// Returns the ids of the selected series in key order, if there are at most [`FEW_SERIES`].
    fn few_selected_series(&self, selected: Option<&[bool]>) -> Option<Vec<u32>> {
        let selected = selected.filter(|selected| {
            selected.iter().filter(|&&selected| selected).count() <= FEW_SERIES
        })?;
        let mut few: Vec<u32> = (0u32..)
            .zip(selected)
            .filter(|(_, selected)| **selected)
            .map(|(series, _)| series)
            .collect();
        few.sort_unstable_by(|a, b| {
            series_index::key(&self.keys, *a).cmp(series_index::key(&self.keys, *b))
        });
        Some(few)
    }

    /// Returns whether any row may match the request, based only on the time range.
    pub(crate) fn may_match(&self, request: &ScanRequest) -> bool {
        let (min_time, max_time) = self.time_range();
        request.overlaps_time(min_time, max_time)
    }

    /// Returns the number of rows in the chunks that overlap the request's time range.
    pub(crate) fn rows_near(&self, request: &ScanRequest) -> usize {
        self.chunks
            .iter()
            .filter(|chunk| request.overlaps_time(chunk.min_time(), chunk.max_time()))
            .map(|chunk| chunk.rows())
            .sum()
    }

    /// Estimates from a sample how many series pass the filter on the routing tag.
    pub(crate) fn estimate_device_series(&self, filter: &KeyFilter<'_>) -> usize {
        const SAMPLE_SERIES: usize = 256;
        let step = self.series.div_ceil(SAMPLE_SERIES).max(1);
        let matches = |id: &usize| filter.matches_device(series_index::key(&self.keys, *id as u32));
        let sample = (0..self.series).step_by(step);
        self.series.min(sample.filter(matches).count() * step)
    }

    /// Estimates the work of [`sorted`](TableRows::sorted), as a number of sorted rows.
    pub(crate) fn sort_cost(&self, request: &ScanRequest) -> usize {
        let selected = self
            .estimate_device_series(&KeyFilter::new(request))
            .max(request.estimate_matching_series(self.series));
        self.search_cost(request) + self.rows_near(request) * selected / self.series.max(1)
    }

    /// Estimates the work of finding the series and rows of `request`, as a number of sorted rows.
    pub(crate) fn search_cost(&self, request: &ScanRequest) -> usize {
        /// Numbers of keys that are matched, of rows that are counted, and of rows that are compared
        /// with a few series ids, in the time that it takes to sort and return one row.
        const MATCHED_KEYS: usize = 4;
        const COUNTED_ROWS: usize = 32;
        const COMPARED_ROWS: usize = 256;

        let selected = request.estimate_matching_series(self.series);
        let rows_per_unit = if request.selects_devices() && selected <= FEW_SERIES {
            COMPARED_ROWS
        } else {
            COUNTED_ROWS
        };
        selected + self.series / MATCHED_KEYS + self.rows_near(request) / rows_per_unit
    }

    /// Estimates the size in bytes of the sort index for `request` without reading rows. Assumes
    /// that all series have equally many rows and that each device is one series.
    pub(crate) fn sort_index_bytes(&self, request: &ScanRequest) -> usize {
        /// Bytes per row: its address, timestamp and version end offset.
        const ROW_BYTES: usize = 16;
        let rows_per_series = self.rows.div_ceil(self.series.max(1));
        let selected = request.estimate_matching_series(self.series);
        (rows_per_series * selected).min(self.rows) * ROW_BYTES
    }

    /// Groups the matching rows at `positions` by series, with series in key order and each series'
    /// rows in arrival order.
    fn group_by_series(
        self: &Arc<TableRows>,
        request: &ScanRequest,
        selected: Option<Vec<bool>>,
        positions: Vec<Range<usize>>,
    ) -> SortedRows {
        let parts = positions.iter().filter_map(|positions| {
            let first = RowAddress(positions.start as u32);
            let chunk = &self.chunks[first.chunk()];
            let rows = first.row()..first.row() + positions.len();
            request
                .overlaps_time(chunk.min_time(), chunk.max_time())
                .then_some((first.chunk(), chunk, rows))
        });

        // Count the matching rows of each series. Unselected series count zero.
        let mut counts = vec![0u32; parts.clone().next().map_or(0, |_| self.series)];
        for (_, chunk, rows) in parts.clone() {
            let series = &chunk.series()[rows.clone()];
            if request.times.contains(&chunk.min_time())
                && request.times.contains(&chunk.max_time())
            {
                series.iter().for_each(|&s| counts[s as usize] += 1);
            } else {
                for (&series, time) in series.iter().zip(&chunk.times()[rows]) {
                    counts[series as usize] += u32::from(request.times.contains(time));
                }
            }
        }

        if let Some(selected) = &selected {
            counts
                .iter_mut()
                .zip(selected)
                .for_each(|(count, &selected)| *count *= u32::from(selected));
        }

        let order = self.series_in_key_order(&counts);
        let mut runs = Vec::with_capacity(order.len());
        // Reuse the counts as the next output position of each series.
        let mut next = counts;
        let mut end = 0;
        for &series in &order {
            let start = end;
            end += next[series as usize];
            next[series as usize] = start;
            runs.push((series, end));
        }

        let mut rows = vec![RowAddress::new(0, 0); end as usize];
        let mut times = vec![0i64; end as usize];
        for (c, chunk, part) in parts.take_while(|_| end > 0) {
            let keys = chunk.series()[part.clone()]
                .iter()
                .zip(&chunk.times()[part.clone()]);
            for (row, (&series, &time)) in part.zip(keys) {
                let series = series as usize;
                if request.times.contains(&time) && selected.as_ref().is_none_or(|w| w[series]) {
                    let position = next[series] as usize;
                    rows[position] = RowAddress::new(c, row);
                    times[position] = time;
                    next[series] += 1;
                }
            }
        }

        SortedRows {
            table: self.clone(),
            rows,
            times,
            runs,
            version_ends: None,
        }
    }

    /// Fast path of [`group_by_series`](TableRows::group_by_series) for a few series, given in key
    /// order.
    fn group_few_series(self: &Arc<TableRows>, few: Vec<u32>, request: &ScanRequest) -> SortedRows {
        let mut matches: Vec<Vec<(RowAddress, i64)>> = vec![Vec::new(); few.len()];
        for (c, chunk) in self.chunks.iter().enumerate() {
            if !request.overlaps_time(chunk.min_time(), chunk.max_time()) {
                continue;
            }
            for_each_row_of_series(chunk, &few, |i, row| {
                let time = chunk.times()[row];
                if request.times.contains(&time) {
                    matches[i].push((RowAddress::new(c, row), time));
                }
            });
        }

        let mut sorted = SortedRows {
            table: self.clone(),
            rows: Vec::new(),
            times: Vec::new(),
            runs: Vec::new(),
            version_ends: None,
        };
        for (series, matches) in few
            .into_iter()
            .zip(matches)
            .filter(|(_, matches)| !matches.is_empty())
        {
            sorted.rows.extend(matches.iter().map(|(row, _)| *row));
            sorted.times.extend(matches.iter().map(|(_, time)| *time));
            sorted.runs.push((series, sorted.rows.len() as u32));
        }

        sorted
    }

    /// Returns the series that have a nonzero count, in key order.
    fn series_in_key_order(&self, counts: &[u32]) -> Vec<u32> {
        let with_rows = (0..counts.len() as u32).filter(|&s| counts[s as usize] > 0);
        // Keys tend to share a prefix (`device-…`). Skip it; the next 8 bytes almost always decide
        // the order.
        let mut common_prefix: Option<&[u8]> = None;
        let mut entries: Vec<(u64, u32)> = with_rows.map(|s| (0, s)).collect();
        for &(_, s) in &entries {
            let key = series_index::key(&self.keys, s);
            let so_far = common_prefix.unwrap_or(key);
            let same = if key.starts_with(so_far) {
                so_far.len()
            } else {
                so_far.iter().zip(key).take_while(|(a, b)| a == b).count()
            };
            common_prefix = Some(&so_far[..same]);
        }

        let skip = common_prefix.map_or(0, <[u8]>::len);
        for (prefix, s) in &mut entries {
            let rest = &series_index::key(&self.keys, *s)[skip..];
            let mut bytes = [0; 8];
            let n = rest.len().min(8);
            bytes[..n].copy_from_slice(&rest[..n]);
            *prefix = u64::from_be_bytes(bytes);
        }

        entries.sort_unstable_by_key(|&(prefix, _)| prefix);
        for ties in entries.chunk_by_mut(|a, b| a.0 == b.0) {
            ties.sort_unstable_by_key(|&(_, s)| series_index::key(&self.keys, s));
        }
        entries.into_iter().map(|(_, s)| s).collect()
    }
}

/// Calls `visit` for each row of the given series, with the series' index in `few` and the row's
/// index in the chunk.
fn for_each_row_of_series(chunk: &Chunk, few: &[u32], mut visit: impl FnMut(usize, usize)) {
    for (block, rows) in chunk.series().chunks(COMPARE_BLOCK_ROWS).enumerate() {
        for (i, &series) in few.iter().enumerate() {
            // Branch-free, so that the comparison is vectorized.
            if !rows.iter().fold(false, |any, &row| any | (row == series)) {
                continue;
            }
            for (row, _) in rows.iter().enumerate().filter(|(_, row)| **row == series) {
                visit(i, block * COMPARE_BLOCK_ROWS + row);
            }
        }
    }
}

impl SortedRows {
    /// Removes the rows before the time that `starts` has for their series. Duplicates must not be
    /// grouped yet.
    fn remove_rows_before(&mut self, starts: &[i64]) {
        let mut first = 0;
        let mut kept = 0;
        self.runs.retain_mut(|(series, end)| {
            let kept_before = kept;
            for row in first..*end as usize {
                self.rows[kept] = self.rows[row];
                self.times[kept] = self.times[row];
                kept += usize::from(self.times[row] >= starts[*series as usize]);
            }
            first = *end as usize;
            *end = kept as u32;
            kept > kept_before
        });
        self.rows.truncate(kept);
        self.times.truncate(kept);
    }

    /// Sorts each series by time, breaking ties by arrival order, and groups duplicate rows.
    fn sort_and_group_duplicates(&mut self) {
        let mut has_duplicates = false;
        let mut start = 0;
        let mut order: Vec<(i64, RowAddress)> = Vec::new();
        for &(_, end) in &self.runs {
            let range = start..end as usize;
            start = end as usize;
            let times = &mut self.times[range.clone()];
            if times.windows(2).all(|w| w[0] < w[1]) {
                continue;
            }

            let rows = &mut self.rows[range];
            order.clear();
            order.extend(times.iter().copied().zip(rows.iter().copied()));
            order.sort_by_key(|(time, _)| *time);
            for (i, (time, row)) in order.iter().enumerate() {
                (times[i], rows[i]) = (*time, *row);
            }
            has_duplicates |= times.windows(2).any(|w| w[0] == w[1]);
        }

        if has_duplicates {
            let mut ends = Vec::with_capacity(self.rows.len());
            let mut start = 0;
            for &(_, end) in &self.runs {
                let times = &self.times[start..end as usize];
                ends.extend(
                    (1..times.len())
                        .filter(|&i| times[i] != times[i - 1])
                        .map(|i| (start + i) as u32),
                );
                ends.push(end);
                start = end as usize;
            }
            self.version_ends = Some(ends);
        }
    }

    /// Returns the number of distinct rows.
    pub(crate) fn len(&self) -> usize {
        self.version_ends.as_ref().map_or(self.rows.len(), Vec::len)
    }

    /// Returns the number of rows that are followed by another version.
    pub(crate) fn overwritten_rows(&self) -> usize {
        self.rows.len() - self.len()
    }

    /// Returns the rows of each series, with all their versions.
    pub(crate) fn into_series_rows(self) -> impl Iterator<Item = SeriesRows> {
        let mut start = 0;
        self.runs.into_iter().map(move |(series, end)| {
            let rows = start..end as usize;
            start = rows.end;
            SeriesRows {
                key: series_index::key(&self.table.keys, series).to_vec(),
                times: self.times[rows.clone()].to_vec(),
                positions: self.rows[rows].iter().map(|row| row.0).collect(),
            }
        })
    }

    /// Returns the smallest and largest series keys, or `None` if there are no rows.
    pub(crate) fn key_range(&self) -> Option<(&[u8], &[u8])> {
        let first = self.runs.first()?;
        let last = self.runs.last()?;
        Some((
            series_index::key(&self.table.keys, first.0),
            series_index::key(&self.table.keys, last.0),
        ))
    }

    /// Returns the minimum and maximum timestamps of the rows.
    pub(crate) fn time_range(&self) -> (i64, i64) {
        self.times
            .iter()
            .fold((i64::MAX, i64::MIN), |(min, max), &time| {
                (min.min(time), max.max(time))
            })
    }
}
