//! Estimates of the rows that a read touches, by which a planner recognizes small queries.
//!
//! They take no I/O and are no bounds. All series are assumed to have equally many rows, spread
//! evenly over the days of a file. Only a filter on the routing tag counts, because the rows that
//! other filters select are scattered over all pages.

use std::ops::RangeInclusive;

use model::TableId;

use super::{ReadView, ScanColumn, ScanRequest};
use crate::scan_request::KeyFilter;
use crate::time_set::TimeSet;

impl ReadView {
    /// Estimates the number of rows that a [`scan`](ReadView::scan) reads. Returns `u64::MAX` for a
    /// request that a scan would reject.
    pub fn expected_rows(&self, request: &ScanRequest) -> u64 {
        let Ok(request) = self.prepare_request(request) else {
            return u64::MAX;
        };
        if request.times.is_empty() {
            return 0;
        }

        let times = TimeSet::from_iter([request.times.clone()]);
        let in_files = self.matching_files(&request).map(|file| {
            if request.covers_time(file.min_time, file.max_time) {
                file.rows
            } else {
                file.estimate_rows_in(&times)
            }
        });
        let in_memory = self
            .memtable_rows(request.table.id)
            .map(|rows| rows.rows_near(&request) as u64);
        self.scale_to_devices(in_files.chain(in_memory).sum(), &request)
    }

    /// Estimates the bytes of the decoded pages that a [`scan`](ReadView::scan) reads. Tags do not
    /// count, because their runs take little room.
    pub fn expected_page_bytes(&self, request: &ScanRequest) -> u64 {
        let read = request.columns();
        let is_read = |column: ScanColumn| read.contains(&column);
        let fields = request
            .table
            .fields()
            .map(|field| ScanColumn::Column(field.id));
        let columns = fields
            .chain([ScanColumn::Time])
            .filter(|column| is_read(*column));

        let row_bytes = columns.count() * size_of::<i64>();
        self.expected_rows(request).saturating_mul(row_bytes as u64)
    }

    /// Estimates the number of rows that [`latest_rows`](ReadView::latest_rows) reads, or the scan
    /// that replaces it. With the table in the last-value cache, that is the number of matching
    /// series. Returns `u64::MAX` for a request that would be rejected.
    pub fn expected_latest_rows(&self, request: &ScanRequest) -> u64 {
        if self.prepare_request(request).is_err() {
            return u64::MAX;
        }

        let table = request.table.id;
        let in_memory = self.memtable_rows(table).map(|rows| rows.series() as u64);
        let in_memory = in_memory.max().unwrap_or(0);
        let rows = if self.has_cached_latest(table) {
            let cached = self.last_cache.get(table).map_or(0, |cached| cached.len());
            in_memory.max(cached as u64)
        } else if let Some(stored) = self.last_value_file(table) {
            let later = self.files_after(table, Some(stored.to)).iter();
            stored.rows + later.map(|file| file.rows).sum::<u64>() + in_memory
        } else {
            return self.expected_rows(&ScanRequest {
                times: i64::MIN..=i64::MAX,
                ..request.clone()
            });
        };
        self.scale_to_devices(rows, request)
    }

    /// Returns the times of `request` that lie between the first and the last row of its table. A
    /// scan returns no other.
    pub(super) fn stored_times(&self, request: &ScanRequest) -> RangeInclusive<i64> {
        let table = request.table.id;
        let files = self.files_after(table, None).iter();
        let (first, last) = files
            .map(|file| (file.min_time, file.max_time))
            .chain(self.memtable_rows(table).map(|rows| rows.time_range()))
            .fold((i64::MAX, i64::MIN), |a, b| (a.0.min(b.0), a.1.max(b.1)));
        first.max(*request.times.start())..=last.min(*request.times.end())
    }

    /// Estimates the number of series of a table, as that of its largest source of latest rows.
    pub(super) fn expected_series(&self, table: TableId) -> u64 {
        let in_memory = self.memtable_rows(table).map(|rows| rows.series() as u64);
        let cached = self.last_cache.get(table).map(|cached| cached.len() as u64);
        let stored = self.last_value_file(table).map(|file| file.rows);
        in_memory.chain(cached.or(stored)).max().unwrap_or(0)
    }

    /// Scales `rows` by the share of the series that belong to the devices of `request`. Returns
    /// all of them if that share is unknown.
    fn scale_to_devices(&self, rows: u64, request: &ScanRequest) -> u64 {
        if !request.selects_devices() {
            return rows;
        }

        let table = request.table.id;
        let filter = KeyFilter::new(request);
        let cached = self.last_cache.get(table);
        let cached = cached.map(|cached| (cached.len(), cached.count_device_series(&filter)));
        let stored = self.last_value_file(table).filter(|_| cached.is_none());
        let stored = stored.map(|file| (file.rows as usize, 0));
        let in_memory = self
            .memtable_rows(table)
            .map(|rows| (rows.series(), rows.estimate_device_series(&filter)));

        let mut series = 1;
        let mut matching = 0;
        for (source_series, source_matching) in in_memory.chain(cached).chain(stored) {
            series = series.max(source_series);
            matching = matching.max(source_matching);
        }
        let matching = matching.max(request.estimate_matching_series(series));
        (u128::from(rows) * matching as u128).div_ceil(series as u128) as u64
    }
}
