//! The rows of a captured table in order of (series key, time), each identity once.
//!
//! Sorting costs a few nanoseconds a row: series are sorted once by key, rows are dealt out to their series by counting,
//! and only a series whose rows did not come in order of time is sorted. Values are gathered when a batch is asked for, and
//! only those of the columns that were asked for. The newest row of each series is found without any of this, among the newest chunks.

mod batches;
mod newest;
mod picked;

use std::sync::Arc;

use super::TableRows;
use super::chunk::{Chunk, RowAddress};
use super::series;
use crate::scan::{KeyFilter, ScanRequest};

/// So few series are looked for by number, row by row: comparing costs a fraction of counting and dealing out.
const FEW_SERIES: usize = 4;
/// Rows that are compared before any of them is looked at.
const COMPARED_ROWS: usize = 64;

/// Which rows of a captured table, in order.
#[derive(Debug)]
pub(crate) struct Sorted {
    table: Arc<TableRows>,
    /// Rows in order of (series key, time, arrival).
    rows: Vec<RowAddress>,
    times: Vec<i64>,
    /// The series that have rows, in order of key, and where in `rows` each ends.
    runs: Vec<(u32, u32)>,
    /// Where in `rows` the versions of each identity end; `None`: each identity has one.
    identities: Option<Vec<u32>>,
}

impl TableRows {
    /// The rows that a request wants, in order.
    pub(crate) fn sorted(self: &Arc<TableRows>, request: &ScanRequest) -> Sorted {
        let mut sorted = self.dealt(request);
        sorted.settle();
        sorted
    }

    /// Which series pass a request's tag filters; `None`: all.
    fn wanted(&self, request: &ScanRequest) -> Option<Vec<bool>> {
        let filter = KeyFilter::new(request);
        (!filter.is_empty()).then(|| (0..self.series).map(|i| filter.matches(series::key(&self.keys, i as u32))).collect())
    }

    /// The numbers of the wanted series, in order of key, if they are few.
    fn few(&self, wanted: Option<&[bool]>) -> Option<Vec<u32>> {
        let wanted = wanted.filter(|wanted| wanted.iter().filter(|&&wanted| wanted).count() <= FEW_SERIES)?;
        let mut few: Vec<u32> = (0u32..).zip(wanted).filter(|(_, wanted)| **wanted).map(|(series, _)| series).collect();
        few.sort_unstable_by(|a, b| series::key(&self.keys, *a).cmp(series::key(&self.keys, *b)));
        Some(few)
    }

    /// Whether any row may be wanted, told from times alone.
    pub(crate) fn may_match(&self, request: &ScanRequest) -> bool {
        let (oldest, newest) = self.times();
        request.may_want(oldest, newest)
    }

    /// About how many bytes the order of the rows that a request wants takes, told without looking at them: as if all series
    /// had as many rows, and each device were one series.
    pub(crate) fn order_bytes(&self, request: &ScanRequest) -> usize {
        /// A row's place, its time, and where its identity ends.
        const ROW_BYTES: usize = 16;
        let rows_of_each = self.rows.div_ceil(self.series.max(1));
        let wanted = request.series_among(self.series);
        (rows_of_each * wanted).min(self.rows) * ROW_BYTES
    }

    /// Rows dealt out to their series, the series in order of key, a series' rows in order of arrival.
    fn dealt(self: &Arc<TableRows>, request: &ScanRequest) -> Sorted {
        let wanted = self.wanted(request);
        if let Some(few) = self.few(wanted.as_deref()) {
            return self.found(few, request);
        }
        // Rows of each series; of those that are not wanted, none is counted.
        let mut counts = vec![0u32; self.series];
        for chunk in &self.chunks {
            if !request.may_want(chunk.min_time(), chunk.max_time()) {
                continue;
            }
            if request.times.contains(&chunk.min_time()) && request.times.contains(&chunk.max_time()) {
                chunk.series().iter().for_each(|&s| counts[s as usize] += 1);
            } else {
                for (&series, time) in chunk.series().iter().zip(chunk.times()) {
                    counts[series as usize] += u32::from(request.times.contains(time));
                }
            }
        }
        if let Some(wanted) = &wanted {
            counts.iter_mut().zip(wanted).for_each(|(count, &wanted)| *count *= u32::from(wanted));
        }
        let order = self.by_key(&counts);
        let mut runs = Vec::with_capacity(order.len());
        // From here on: where the next row of each series goes.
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
        for (c, chunk) in self.chunks.iter().enumerate() {
            if end == 0 || !request.may_want(chunk.min_time(), chunk.max_time()) {
                continue;
            }
            for (row, (&series, &time)) in chunk.series().iter().zip(chunk.times()).enumerate() {
                let series = series as usize;
                if request.times.contains(&time) && wanted.as_ref().is_none_or(|w| w[series]) {
                    let place = next[series] as usize;
                    rows[place] = RowAddress::new(c, row);
                    times[place] = time;
                    next[series] += 1;
                }
            }
        }
        Sorted { table: self.clone(), rows, times, runs, identities: None }
    }

    /// [`dealt`](TableRows::dealt) for a few series in order of key.
    fn found(self: &Arc<TableRows>, few: Vec<u32>, request: &ScanRequest) -> Sorted {
        let mut found: Vec<Vec<(RowAddress, i64)>> = vec![Vec::new(); few.len()];
        for (c, chunk) in self.chunks.iter().enumerate() {
            if !request.may_want(chunk.min_time(), chunk.max_time()) {
                continue;
            }
            rows_of(chunk, &few, |i, row| {
                let time = chunk.times()[row];
                if request.times.contains(&time) {
                    found[i].push((RowAddress::new(c, row), time));
                }
            });
        }
        let mut sorted = Sorted { table: self.clone(), rows: Vec::new(), times: Vec::new(), runs: Vec::new(), identities: None };
        for (series, found) in few.into_iter().zip(found).filter(|(_, found)| !found.is_empty()) {
            sorted.rows.extend(found.iter().map(|(row, _)| *row));
            sorted.times.extend(found.iter().map(|(_, time)| *time));
            sorted.runs.push((series, sorted.rows.len() as u32));
        }
        sorted
    }

    /// The series that have a count, in order of key.
    fn by_key(&self, counts: &[u32]) -> Vec<u32> {
        let with_rows = (0..self.series as u32).filter(|&s| counts[s as usize] > 0);
        // Keys begin alike (`device-…`): what they share is skipped, the next 8 bytes decide nearly always.
        let mut shared: Option<&[u8]> = None;
        let mut all: Vec<(u64, u32)> = with_rows.map(|s| (0, s)).collect();
        for &(_, s) in &all {
            let key = series::key(&self.keys, s);
            let so_far = shared.unwrap_or(key);
            let same = so_far.iter().zip(key).take_while(|(a, b)| a == b).count();
            shared = Some(&so_far[..same]);
        }
        let skip = shared.map_or(0, <[u8]>::len);
        for (prefix, s) in &mut all {
            let rest = &series::key(&self.keys, *s)[skip..];
            let mut bytes = [0; 8];
            let n = rest.len().min(8);
            bytes[..n].copy_from_slice(&rest[..n]);
            *prefix = u64::from_be_bytes(bytes);
        }
        all.sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| series::key(&self.keys, a.1).cmp(series::key(&self.keys, b.1))));
        all.into_iter().map(|(_, s)| s).collect()
    }
}

/// Gives each row of a few series: the series' place among them, and the row's in the chunk.
fn rows_of(chunk: &Chunk, few: &[u32], mut each: impl FnMut(usize, usize)) {
    for (block, rows) in chunk.series().chunks(COMPARED_ROWS).enumerate() {
        for (i, &series) in few.iter().enumerate() {
            // Without a branch a row, so that rows are compared several at a time.
            if !rows.iter().fold(false, |any, &row| any | (row == series)) {
                continue;
            }
            for (row, _) in rows.iter().enumerate().filter(|(_, row)| **row == series) {
                each(i, block * COMPARED_ROWS + row);
            }
        }
    }
}

impl Sorted {
    /// Sorts each series by time, rows of one time by arrival, and finds the rows that stand more than once.
    fn settle(&mut self) {
        let mut twice = false;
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
            twice |= times.windows(2).any(|w| w[0] == w[1]);
        }
        if twice {
            let mut ends = Vec::with_capacity(self.rows.len());
            let mut start = 0;
            for &(_, end) in &self.runs {
                let times = &self.times[start..end as usize];
                ends.extend((1..times.len()).filter(|&i| times[i] != times[i - 1]).map(|i| (start + i) as u32));
                ends.push(end);
                start = end as usize;
            }
            self.identities = Some(ends);
        }
    }

    /// How many rows there are, each identity counted once.
    pub(crate) fn len(&self) -> usize {
        self.identities.as_ref().map_or(self.rows.len(), Vec::len)
    }

    /// The smallest and the largest series key; `None` without rows.
    pub(crate) fn keys(&self) -> Option<(&[u8], &[u8])> {
        let (first, last) = (self.runs.first()?, self.runs.last()?);
        Some((series::key(&self.table.keys, first.0), series::key(&self.table.keys, last.0)))
    }

    /// The oldest and the newest time, of rows that there are.
    pub(crate) fn times(&self) -> (i64, i64) {
        self.times.iter().fold((i64::MAX, i64::MIN), |(min, max), &time| (min.min(time), max.max(time)))
    }
}
