//! The runs of one batch, and the removal of the rows that an aggregate ignores.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::ops::Range;

use datafusion::arrow::array::{Array, ArrayRef, BooleanArray};
use datafusion::arrow::buffer::BooleanBuffer;
use datafusion::arrow::compute::FilterBuilder;
use datafusion::common::Result;

/// The runs of one batch. They cover all its rows.
#[derive(Clone, Debug)]
pub struct Runs {
    /// The first row of each run, followed by the number of rows.
    bounds: Vec<u32>,
    /// The group of each run.
    groups: Vec<usize>,
    total_groups: usize,
    /// The group of each row, once an accumulator needs it.
    row_groups: OnceCell<Vec<usize>>,
}

impl Runs {
    /// Takes the first row of each run followed by the number of rows, the group of each run, and
    /// the number of groups so far.
    pub fn new(bounds: Vec<u32>, groups: Vec<usize>, total_groups: usize) -> Runs {
        assert_eq!(bounds.len(), groups.len() + 1, "each run has one group");
        debug_assert!(bounds[0] == 0 && bounds.is_sorted());
        Runs {
            bounds,
            groups,
            total_groups,
            row_groups: OnceCell::new(),
        }
    }

    /// Returns the one run of an aggregate without `GROUP BY`.
    pub fn single(rows: usize) -> Runs {
        let rows = u32::try_from(rows).expect("a batch has fewer than 2^32 rows");
        Runs::new(vec![0, rows], vec![0], 1)
    }

    /// Returns the number of rows.
    pub fn rows(&self) -> usize {
        self.bounds[self.groups.len()] as usize
    }

    /// Returns the group of each run.
    pub fn groups(&self) -> &[usize] {
        &self.groups
    }

    /// Returns the number of groups so far, including those without a run in this batch.
    pub fn total_groups(&self) -> usize {
        self.total_groups
    }

    /// Returns the rows of each run. After [`Runs::select`], some may be empty.
    pub fn ranges(&self) -> impl ExactSizeIterator<Item = Range<usize>> {
        self.bounds
            .windows(2)
            .map(|run| run[0] as usize..run[1] as usize)
    }

    /// Returns the rows and the group of each run that has rows.
    pub fn iter(&self) -> impl Iterator<Item = (Range<usize>, usize)> {
        let runs = self.ranges().zip(self.groups.iter().copied());
        runs.filter(|(rows, _)| !rows.is_empty())
    }

    /// Returns the group of each row.
    pub fn row_groups(&self) -> &[usize] {
        if self.rows() == self.groups.len() && self.ranges().all(|rows| rows.len() == 1) {
            return &self.groups;
        }
        self.row_groups.get_or_init(|| {
            let mut row_groups = Vec::with_capacity(self.rows());
            for (rows, group) in self.iter() {
                row_groups.resize(rows.end, group);
            }
            row_groups
        })
    }

    /// Removes the rows that fail `filter` or are NULL in one of the first `required` columns.
    /// Returns the remaining rows of all `columns`, and their runs. No run is removed.
    pub fn select(
        &self,
        columns: &[ArrayRef],
        required: usize,
        filter: Option<&BooleanArray>,
    ) -> Result<(Vec<ArrayRef>, Cow<'_, Runs>)> {
        let Some(selected) = selected_rows(&columns[..required], filter) else {
            return Ok((columns.to_vec(), Cow::Borrowed(self)));
        };
        let runs = self.retain(&selected);

        let mut predicate = FilterBuilder::new(&BooleanArray::new(selected, None));
        if columns.len() > 1 {
            predicate = predicate.optimize();
        }
        let predicate = predicate.build();
        let columns = columns.iter().map(|column| Ok(predicate.filter(column)?));
        Ok((columns.collect::<Result<_>>()?, Cow::Owned(runs)))
    }

    /// Returns the runs that remain if only the `selected` rows are kept.
    pub(super) fn retain(&self, selected: &BooleanBuffer) -> Runs {
        assert_eq!(selected.len(), self.rows(), "each row has one bit");
        // Each word of 64 rows, and the number of selected rows before it. There is always one for
        // the end of the last run.
        let mut total = 0;
        let chunks = selected.bit_chunks();
        let words = chunks.iter().chain([chunks.remainder_bits()]).map(|word| {
            let before = total;
            total += word.count_ones();
            (word, before)
        });
        let words: Vec<(u64, u32)> = words.collect();

        let rank = |row: &u32| {
            let (word, before) = words[*row as usize / 64];
            before + (word & ((1 << (row % 64)) - 1)).count_ones()
        };
        let bounds = self.bounds.iter().map(rank).collect();
        Runs::new(bounds, self.groups.clone(), self.total_groups)
    }
}

/// Returns the rows that pass `filter` and have no NULL in `columns`, or `None` if that is known to
/// be all rows.
pub(super) fn selected_rows(
    columns: &[ArrayRef],
    filter: Option<&BooleanArray>,
) -> Option<BooleanBuffer> {
    let nulls = columns.iter().map(Array::logical_nulls);
    let nulls = nulls.chain(filter.map(Array::logical_nulls)).flatten();
    nulls
        .filter(|nulls| nulls.null_count() > 0)
        .map(|nulls| nulls.into_inner())
        .chain(filter.map(|filter| filter.values().clone()))
        .reduce(|left, right| &left & &right)
}
