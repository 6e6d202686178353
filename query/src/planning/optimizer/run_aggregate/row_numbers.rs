//! A number for each row of a batch, which is stored once per run of equal numbers.

use std::borrow::Cow;

use datafusion::arrow::array::{BooleanBufferBuilder, Int32RunArray};
use datafusion::arrow::buffer::BooleanBuffer;
use sql::runs::Runs;

/// Minimum average length at which runs are cheaper to process than single rows.
pub(super) const MIN_RUN_ROWS: usize = 3;

/// The first row of each run followed by the number of rows, or `None` if each row is a run.
pub(super) type Bounds = Option<Vec<u32>>;

/// The numbers of the rows of a batch, which has at least one.
pub(super) struct RowNumbers {
    bounds: Bounds,
    /// The number of each run.
    values: Vec<u32>,
}

/// The runs over which two [`RowNumbers`] are both constant, and their numbers in each.
pub(super) struct NumberPairs<'a> {
    pub(super) bounds: Bounds,
    pub(super) left: Cow<'a, [u32]>,
    pub(super) right: Cow<'a, [u32]>,
}

impl RowNumbers {
    pub(super) fn new(bounds: Bounds, values: Vec<u32>) -> RowNumbers {
        debug_assert!(bounds.as_ref().is_none_or(|bounds| {
            bounds.len() == values.len() + 1 && bounds.is_sorted_by(|a, b| a < b)
        }));
        let has_long_run = |bounds: &Vec<u32>| bounds[values.len()] as usize > values.len();
        RowNumbers {
            bounds: bounds.filter(has_long_run),
            values,
        }
    }

    /// Returns the index of each row's value in `column.values_slice()`.
    pub(super) fn of_encoded(column: &Int32RunArray) -> RowNumbers {
        let bounds = encoded_bounds(column);
        let indexes = (0..bounds.len() as u32 - 1).collect();
        RowNumbers::new(Some(bounds), indexes)
    }

    /// Returns the first row of run `index`.
    pub(super) fn first_row(&self, index: u32) -> u32 {
        let bounds = self.bounds.as_ref();
        bounds.map_or(index, |bounds| bounds[index as usize])
    }

    /// Returns the number of each row.
    pub(super) fn by_row(&self) -> Cow<'_, [u32]> {
        let Some(bounds) = &self.bounds else {
            return Cow::Borrowed(&self.values);
        };
        let mut numbers = Vec::with_capacity(bounds[self.values.len()] as usize);
        for (end, value) in bounds[1..].iter().zip(&self.values) {
            numbers.resize(*end as usize, *value);
        }
        Cow::Owned(numbers)
    }

    /// Returns the entry of `table` for the number of each row.
    pub(super) fn select_bits(&self, table: &BooleanBuffer) -> BooleanBuffer {
        let bit = |run: usize| table.value(self.values[run] as usize);
        let Some(bounds) = &self.bounds else {
            return BooleanBuffer::collect_bool(self.values.len(), bit);
        };
        let mut bits = BooleanBufferBuilder::new(bounds[self.values.len()] as usize);
        let runs = BooleanBuffer::collect_bool(self.values.len(), bit);
        for (first, end) in runs.set_slices() {
            bits.advance(bounds[first] as usize - bits.len());
            bits.append_n(bounds[end] as usize - bits.len(), true);
        }
        bits.advance(bounds[self.values.len()] as usize - bits.len());
        bits.finish()
    }

    /// Returns the numbers of `rows`, which must ascend.
    pub(super) fn at(&self, rows: &[u32]) -> Vec<u32> {
        debug_assert!(rows.is_sorted());
        let Some(bounds) = &self.bounds else {
            return rows.iter().map(|row| self.values[*row as usize]).collect();
        };
        let mut run = 0;
        let number = |row: &u32| {
            while bounds[run + 1] <= *row {
                run += 1;
            }
            self.values[run]
        };
        rows.iter().map(number).collect()
    }

    /// Replaces each number with its entry in `table`.
    pub(super) fn translate(mut self, table: &[usize]) -> RowNumbers {
        for value in &mut self.values {
            *value = table[*value as usize] as u32;
        }
        self
    }

    /// Pairs the numbers with those of `other`, which has the same rows.
    pub(super) fn zip<'a>(&'a self, other: &'a RowNumbers) -> NumberPairs<'a> {
        let (Some(left_bounds), Some(right_bounds)) = (&self.bounds, &other.bounds) else {
            return NumberPairs {
                bounds: None,
                left: self.by_row(),
                right: other.by_row(),
            };
        };

        let capacity = self.values.len() + other.values.len();
        let mut bounds = Vec::with_capacity(capacity);
        let mut left = Vec::with_capacity(capacity);
        let mut right = Vec::with_capacity(capacity);
        let mut left_run = 0;
        let mut right_run = 0;
        bounds.push(0);
        while left_run < self.values.len() {
            let left_end = left_bounds[left_run + 1];
            let right_end = right_bounds[right_run + 1];
            bounds.push(left_end.min(right_end));
            left.push(self.values[left_run]);
            right.push(other.values[right_run]);
            left_run += usize::from(left_end <= right_end);
            right_run += usize::from(right_end <= left_end);
        }
        NumberPairs {
            bounds: Some(bounds),
            left: left.into(),
            right: right.into(),
        }
    }

    /// Joins adjacent runs that have the same number. Single rows stay unless the runs would be long.
    pub(super) fn join_runs(self) -> RowNumbers {
        let neighbors = self.values.iter().zip(&self.values[1..]);
        let count = 1 + neighbors.map(|(a, b)| u32::from(a != b)).sum::<u32>() as usize;
        let is_worthwhile = match self.bounds {
            Some(_) => count < self.values.len(),
            None => count * MIN_RUN_ROWS <= self.values.len(),
        };
        if !is_worthwhile {
            return self;
        }

        // Each run overwrites the end of the joined run, so that the loop has no branch.
        let mut bounds = vec![0; count + 1];
        let mut previous = self.values[0];
        let mut joined = 1;
        for (index, value) in self.values.iter().enumerate() {
            joined += usize::from(*value != previous);
            previous = *value;
            bounds[joined] = index as u32 + 1;
        }

        let values = bounds[..count].iter();
        let values = values.map(|index| self.values[*index as usize]).collect();
        for bound in &mut bounds {
            *bound = self.first_row(*bound);
        }
        RowNumbers::new(Some(bounds), values)
    }

    /// Returns the runs, if the numbers are those of groups.
    pub(super) fn into_runs(self, total_groups: usize) -> Runs {
        let groups: Vec<usize> = self.values.iter().map(|group| *group as usize).collect();
        let single_rows = || (0..groups.len() as u32 + 1).collect();
        let bounds = self.bounds.unwrap_or_else(single_rows);
        Runs::new(bounds, groups, total_groups)
    }
}

/// Returns the first row of each run of `column`, followed by the number of rows.
pub(super) fn encoded_bounds(column: &Int32RunArray) -> Vec<u32> {
    let ends = column.run_ends().sliced_values().map(|end| end as u32);
    std::iter::once(0).chain(ends).collect()
}
