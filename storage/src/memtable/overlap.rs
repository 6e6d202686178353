//! Finds the rows of a memtable that may be versions of other rows (decision 0037).
//!
//! The writer does none of this work. Rows are only appended, so every snapshot of a table is a
//! prefix of the later ones. All snapshots share one record of the rows that were examined, and a
//! reader examines only the rest. A result for more rows than a snapshot has is still valid for it.

use std::sync::Arc;

use hashbrown::HashMap;
use model::TableSchema;
use parking_lot::Mutex;

use super::{TableRows, series_index};
use crate::overlap::Overlap;
use crate::scan_request::ScanRequest;

/// The results of the checks of one table, shared by its snapshots.
#[derive(Debug, Default)]
pub(super) struct OverlapChecks {
    duplicates: Mutex<DuplicateCheck>,
    /// The number of rows that were compared with older sources, and their overlap.
    older_sources: Mutex<Option<(usize, Overlap)>>,
}

/// The progress of the search for rows that were written more than once.
#[derive(Debug, Default)]
struct DuplicateCheck {
    checked_rows: usize,
    /// The latest time of each series in the checked rows, by series id.
    newest: Vec<i64>,
    has_duplicates: bool,
}

impl TableRows {
    /// Returns `false` only if no two rows have the same series and time.
    pub(crate) fn may_have_duplicates(self: &Arc<TableRows>, table: &Arc<TableSchema>) -> bool {
        let mut check = self.checks.duplicates.lock();
        if check.has_duplicates || check.checked_rows >= self.rows {
            return check.has_duplicates;
        }

        check.newest.resize(self.series, i64::MIN);
        // The time range of the rows that arrived out of order. Only they can repeat another row.
        let mut first = i64::MAX;
        let mut last = i64::MIN;
        for (series, times) in self.row_keys_from(check.checked_rows) {
            let newest_times = &mut check.newest[..];
            for (&series, &time) in series.iter().zip(times) {
                let newest = &mut newest_times[series as usize];
                if time > *newest {
                    *newest = time;
                } else {
                    (first, last) = (first.min(time), last.max(time));
                }
            }
        }

        if first <= last {
            let request = ScanRequest {
                times: first..=last,
                ..ScanRequest::full_table(table, 1)
            };
            let chunks = self.chunks.iter();
            let versions = chunks
                .filter(|chunk| request.overlaps_time(chunk.min_time(), chunk.max_time()))
                .flat_map(|chunk| chunk.times())
                .filter(|time| request.times.contains(*time))
                .count();
            check.has_duplicates = self.sorted(&request).len() < versions;
        }

        check.checked_rows = self.rows;
        check.has_duplicates
    }

    /// Returns the overlap with older sources. If some rows have not been examined yet, `extend`
    /// receives the number of the first of them and the overlap so far, and returns that of all
    /// rows. Concurrent callers wait for it.
    pub(crate) fn overlap_with_older(
        &self,
        extend: impl FnOnce(usize, Overlap) -> Overlap,
    ) -> Overlap {
        let mut check = self.checks.older_sources.lock();
        let (checked_rows, overlap) = check.unwrap_or((0, Overlap::Disjoint));
        if checked_rows >= self.rows {
            return overlap;
        }
        let overlap = extend(checked_rows, overlap);
        *check = Some((self.rows, overlap));
        overlap
    }

    /// Returns the times of the rows from number `first_row` on that are not after the limit of
    /// their series, by series key. No limit may exceed `max_limit`.
    pub(crate) fn times_up_to(
        &self,
        first_row: usize,
        max_limit: i64,
        limit_of: impl Fn(&[u8]) -> Option<i64>,
    ) -> HashMap<&[u8], Vec<i64>> {
        let key = |series: u32| series_index::key(&self.keys, series);
        let mut found: HashMap<u32, (Option<i64>, Vec<i64>)> = HashMap::new();
        for (series, times) in self.row_keys_from(first_row) {
            for (&series, &time) in series.iter().zip(times) {
                if time <= max_limit {
                    let (limit, times) = found
                        .entry(series)
                        .or_insert_with(|| (limit_of(key(series)), Vec::new()));
                    if Some(time) <= *limit {
                        times.push(time);
                    }
                }
            }
        }
        found
            .into_iter()
            .filter(|(_, (_, times))| !times.is_empty())
            .map(|(series, (_, times))| (key(series), times))
            .collect()
    }

    /// Returns the series ids and times of the rows from number `first_row` on, chunk by chunk.
    fn row_keys_from(&self, mut first_row: usize) -> impl Iterator<Item = (&[u32], &[i64])> {
        self.chunks.iter().map(move |chunk| {
            let start = first_row.min(chunk.rows());
            first_row -= start;
            (&chunk.series()[start..], &chunk.times()[start..])
        })
    }
}
