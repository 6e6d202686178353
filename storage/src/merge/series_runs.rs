//! Finds the series boundaries in a sorted batch.

use arrow::array::{Array, RecordBatch, StringViewArray};

use crate::series_keys::KeyColumns;

/// The runs of rows with equal tags in one batch, optionally with their series keys.
#[derive(Debug, Default)]
pub(crate) struct SeriesRuns {
    /// End offset of each run.
    ends: Vec<u32>,
    keys: Vec<u8>,
    key_ends: Vec<u32>,
}

impl SeriesRuns {
    /// Finds the runs of a batch, without their keys.
    pub(crate) fn new(batch: &RecordBatch, tags: KeyColumns) -> SeriesRuns {
        SeriesRuns::from_columns(&tags.tag_arrays(batch), batch.num_rows())
    }

    /// Finds the runs of rows that are equal in all of `columns`.
    pub(crate) fn from_columns(columns: &[&StringViewArray], rows: usize) -> SeriesRuns {
        let mut runs = SeriesRuns::default();
        if rows == 0 {
            return runs;
        }
        // Equal views imply equal strings. Unequal views are compared by value below, which is
        // usually needed only once per run.
        let mut differs = vec![false; rows];
        for column in columns {
            let views: &[u128] = column.views();
            for (differs, pair) in differs[1..].iter_mut().zip(views.windows(2)) {
                *differs |= pair[0] != pair[1];
            }
            if let Some(nulls) = column.nulls() {
                for (row, differs) in differs.iter_mut().enumerate().skip(1) {
                    *differs |= nulls.is_null(row) != nulls.is_null(row - 1);
                }
            }
        }
        for (row, differs) in differs.iter().enumerate().skip(1) {
            if *differs && columns.iter().any(|c| value(c, row) != value(c, row - 1)) {
                runs.ends.push(row as u32);
            }
        }
        runs.ends.push(rows as u32);
        runs
    }

    /// Finds the runs of a batch and computes their series keys.
    pub(crate) fn with_keys(batch: &RecordBatch, tags: KeyColumns) -> SeriesRuns {
        let columns = tags.tag_arrays(batch);
        let mut runs = SeriesRuns::from_columns(&columns, batch.num_rows());
        for run in 0..runs.len() {
            let row = runs.start(run);
            tags.write_key(&mut runs.keys, &columns, row);
            runs.key_ends.push(runs.keys.len() as u32);
        }
        runs
    }

    /// Returns the number of runs.
    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns the first row of run `i`.
    pub(crate) fn start(&self, i: usize) -> usize {
        if i == 0 { 0 } else { self.ends[i - 1] as usize }
    }

    /// Returns the exclusive end of run `i`.
    pub(crate) fn end(&self, i: usize) -> usize {
        self.ends[i] as usize
    }

    /// Returns the series key of run `i`.
    pub(crate) fn key(&self, i: usize) -> &[u8] {
        let start = if i == 0 {
            0
        } else {
            self.key_ends[i - 1] as usize
        };
        &self.keys[start..self.key_ends[i] as usize]
    }

    /// Returns the approximate memory usage in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.keys.len() + (self.ends.len() + self.key_ends.len()) * size_of::<u32>()
    }

    /// Returns the last run at or after `from` whose key is less than `bound`. The key of run
    /// `from` must be less than `bound`.
    pub(crate) fn last_before(&self, bound: &[u8], from: usize) -> usize {
        let mut step = 1;
        while from + step < self.len() && self.key(from + step) < bound {
            step *= 2;
        }
        let (mut low, mut high) = (from + step / 2, (from + step).min(self.len()));
        while low + 1 < high {
            let middle = low + (high - low) / 2;
            if self.key(middle) < bound {
                low = middle
            } else {
                high = middle
            }
        }
        low
    }
}

fn value(column: &StringViewArray, row: usize) -> Option<&str> {
    column.is_valid(row).then(|| column.value(row))
}
