//! Decides when a last-value file is refreshed, from the sizes of the files that it does not cover.
//!
//! A refresh writes a row for every series. Under sustained writes it therefore waits until many
//! times that number of rows have been flushed. It runs sooner if that benefits a query.

/// Ratio of later rows to stored rows at which a refresh is overdue.
const MAX_LATER_RATIO: u64 = 16;
/// Number of later files at which a refresh is overdue.
const MAX_LATER_FILES: usize = 64;
/// Ratio of stored rows to later rows at which a full compaction refreshes the file. Any other waits
/// for as many later rows as stored ones, because every follower copies the whole file.
const FULL_COMPACTION_RATIO: u64 = 4;
/// Bytes of `last_cache_bytes` per row of [`Backlog::min_rows`], and its upper limit.
const CACHE_BYTES_PER_MIN_ROW: u64 = 1 << 10;
const MAX_MIN_ROWS: u64 = 64 << 10;
/// Multiple of [`Backlog::min_rows`] below which the number of rows never makes a refresh overdue.
const MIN_OVERDUE_FACTOR: u64 = 64;

/// The data files of a table that its last-value file does not cover.
#[derive(Clone, Copy, Debug)]
pub(super) struct Backlog {
    /// Number of rows in the last-value file, if there is one.
    pub(super) stored_rows: Option<u64>,
    pub(super) later_files: usize,
    pub(super) later_rows: u64,
    /// Whether queries are served by the last-value cache, so that only its next load reads files.
    pub(super) is_cached: bool,
    /// The size limit of the node's last-value caches in bytes.
    pub(super) last_cache_bytes: usize,
}

impl Backlog {
    /// Returns the number of rows that take too little time to read to justify another file.
    fn min_rows(&self) -> u64 {
        (self.last_cache_bytes as u64 / CACHE_BYTES_PER_MIN_ROW).min(MAX_MIN_ROWS)
    }

    /// Returns whether a refresh must precede all compactions. This bounds the cost of `latest`.
    pub(super) fn is_overdue(&self) -> bool {
        let max_rows = (MAX_LATER_RATIO * self.stored_rows.unwrap_or(0))
            .max(MIN_OVERDUE_FACTOR * self.min_rows());
        self.later_files >= MAX_LATER_FILES || (self.later_files > 0 && self.later_rows >= max_rows)
    }

    /// Returns whether a refresh would make finding the latest rows noticeably faster.
    pub(super) fn is_worthwhile(&self, is_full_compaction: bool) -> bool {
        let ratio = if is_full_compaction {
            FULL_COMPACTION_RATIO
        } else {
            1
        };
        let min_rows = match self.stored_rows {
            Some(rows) if !self.is_cached => rows / ratio,
            rows => self.min_rows().max(rows.unwrap_or(0) / ratio),
        };
        self.later_files > 0 && self.later_rows >= min_rows
    }

    /// Returns whether a refresh should precede a compaction that merges `covered_rows` rows with
    /// later ones. Afterwards they would all count as later rows, and have to be read again.
    pub(super) fn should_precede_merge_of(&self, covered_rows: u64) -> bool {
        let cost = self.stored_rows.unwrap_or(0) + self.later_rows;
        self.later_files > 0 && covered_rows > cost.max(self.min_rows())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backlog(stored_rows: Option<u64>, later_files: usize, later_rows: u64) -> Backlog {
        Backlog {
            stored_rows,
            later_files,
            later_rows,
            is_cached: false,
            last_cache_bytes: 64 << 20,
        }
    }

    #[test]
    fn small_table_gets_no_file_unless_it_has_many_files() {
        let small = backlog(None, 30, 720);
        assert!(!small.is_overdue() && !small.is_worthwhile(true));
        assert!(backlog(None, MAX_LATER_FILES, 1_536).is_overdue());
    }

    #[test]
    fn sustained_writes_pay_for_one_stored_row_per_sixteen() {
        let series = 1_000_000;
        let later = |rows| backlog(Some(series), 8, rows);
        assert!(!later(16 * series - 1).is_overdue() && later(16 * series).is_overdue());
        assert!(!later(series - 1).is_worthwhile(false) && later(series).is_worthwhile(false));
        assert!(!later(series / 5).is_worthwhile(true) && later(series / 4).is_worthwhile(true));
        assert!(!later(series).should_precede_merge_of(series));
        assert!(later(series).should_precede_merge_of(3 * series));
    }

    #[test]
    fn nothing_is_due_without_later_files() {
        let empty = Backlog {
            last_cache_bytes: 0,
            ..backlog(None, 0, 0)
        };
        assert!(!empty.is_overdue() && !empty.is_worthwhile(true));
        assert!(!empty.should_precede_merge_of(u64::MAX));
    }
}
