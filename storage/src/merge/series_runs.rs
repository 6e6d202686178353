//! Finds the series boundaries in a sorted batch.

use arrow::array::{Array, RecordBatch, StringViewArray};
use arrow::buffer::{BooleanBuffer, Buffer};

use super::TagRuns;
use crate::series_keys::KeyColumns;

/// Maximum length of a string that is stored in its view.
const MAX_INLINE_BYTES: u32 = 12;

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
        let changes = columns.iter().map(|column| string_changes(column));
        if let Some(changes) = changes.reduce(|any, changes| &any | &changes) {
            runs.ends = changes.set_indices_u32().map(|row| row + 1).collect();
        }
        runs.ends.push(rows as u32);
        runs
    }

    /// Finds the runs of a batch and computes their series keys. Its tags may be encoded as runs.
    pub(crate) fn with_keys(batch: &RecordBatch, tags: KeyColumns) -> SeriesRuns {
        let encoded = (1..=tags.count()).map_while(|i| TagRuns::of(batch.column(i).as_ref()));
        let encoded = Vec::from_iter(encoded);
        if !encoded.is_empty() {
            return SeriesRuns::from_tag_runs(&encoded, tags, batch.num_rows());
        }

        let columns = tags.tag_arrays(batch);
        let mut runs = SeriesRuns::from_columns(&columns, batch.num_rows());
        for run in 0..runs.len() {
            let row = runs.start(run);
            tags.write_key(&mut runs.keys, &columns, row);
            runs.key_ends.push(runs.keys.len() as u32);
        }
        runs
    }

    fn from_tag_runs(columns: &[TagRuns<'_>], tags: KeyColumns, rows: usize) -> SeriesRuns {
        let mut runs = SeriesRuns::default();
        // Each column with the index of its current run.
        let mut cursors = Vec::from_iter(columns.iter().map(|column| (*column, 0)));
        let mut end = 0;
        while (end as usize) < rows {
            let values = cursors.iter().map(|(column, run)| column.value(*run));
            tags.write_values(&mut runs.keys, values);
            runs.key_ends.push(runs.keys.len() as u32);

            let ends = cursors.iter().map(|(column, run)| column.ends[*run]);
            end = ends.min().expect("there is a column");
            runs.ends.push(end as u32);
            for (column, run) in &mut cursors {
                *run += usize::from(column.ends[*run] == end);
            }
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
        let mut low = from + step / 2;
        let mut high = (from + step).min(self.len());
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

/// Returns whether each row but the last differs from the next. Two NULLs are equal.
///
/// A scan repeats the view of a tag over a run, so the strings themselves are rarely compared.
pub fn string_changes(strings: &StringViewArray) -> BooleanBuffer {
    let views = strings.views();
    let pairs = strings.len().saturating_sub(1);
    let differs = |row: usize| {
        // The lower half of a view has the length and the first four bytes.
        let view = views[row];
        let next = views[row + 1];
        view != next
            && (view as u64 != next as u64
                || view as u32 <= MAX_INLINE_BYTES
                || strings.value(row) != strings.value(row + 1))
    };

    let words = (0..pairs).step_by(u16::BITS as usize).map(|start| {
        let end = pairs.min(start + u16::BITS as usize);
        // Most blocks lie within a run, which one `memcmp` finds.
        if views[start..end] == views[start + 1..=end] {
            return 0;
        }
        let bits = (start..end).rev().map(|row| u16::from(differs(row)));
        bits.fold(0, |word, bit| word << 1 | bit).to_le()
    });
    let changes = BooleanBuffer::new(Buffer::from_vec(words.collect::<Vec<u16>>()), 0, pairs);

    let Some(nulls) = strings.nulls().filter(|_| pairs > 0) else {
        return changes;
    };
    let is_valid = nulls.inner().slice(0, pairs);
    let is_next_valid = nulls.inner().slice(1, pairs);
    &(&changes & &is_valid) | &(&is_valid ^ &is_next_valid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_those_of_the_strings_whatever_their_views() {
        let values = [
            Some("a"),
            None,
            Some("a long tag, 1"),
            Some("a long tag, 2"),
        ];
        for run_rows in [1, 3, 16, 17, 40] {
            // Each long string is stored again, so equal ones have different views.
            let rows: Vec<Option<&str>> = (0..200).map(|row| values[row / run_rows % 4]).collect();
            for len in [0, 1, 2, 17, 33, 190] {
                let strings = StringViewArray::from(rows.clone()).slice(5, len);
                let expected = rows[5..5 + len].windows(2).map(|pair| pair[0] != pair[1]);
                assert!(
                    string_changes(&strings).iter().eq(expected),
                    "{run_rows} {len}"
                );
            }
        }
    }
}
