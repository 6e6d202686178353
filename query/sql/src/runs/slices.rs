//! The runs of one batch, and selections of the rows that matter to an aggregate.

use std::borrow::Cow;
use std::cell::{LazyCell, OnceCell};
use std::ops::Range;

use datafusion::arrow::array::{Array, ArrayData, ArrayRef, BooleanArray, UInt32Array, make_array};
use datafusion::arrow::buffer::{BooleanBuffer, Buffer};
use datafusion::arrow::compute::kernels::cmp::distinct;
use datafusion::arrow::compute::{FilterBuilder, take, take_arrays};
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

    /// Returns whether there are more rows than runs.
    pub fn has_slices(&self) -> bool {
        self.rows() > self.groups.len()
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

        let predicate = LazyCell::new(|| {
            FilterBuilder::new(&BooleanArray::new(selected.clone(), None)).build()
        });
        let mut remaining = Vec::with_capacity(columns.len());
        for (index, column) in columns.iter().enumerate() {
            let has_nulls = index >= required && column.null_count() > 0;
            remaining.push(match column.data_type().primitive_width() {
                Some(8) if !has_nulls => select_words(column, &selected, runs.rows())?,
                _ => predicate.filter(column)?,
            });
        }
        Ok((remaining, Cow::Owned(runs)))
    }

    /// Returns the rows of `columns` that have the smallest key of their run, or with `is_max` the
    /// largest, and the group of each. All ties are returned, in their order.
    pub(crate) fn extreme_rows(
        &self,
        columns: &[ArrayRef],
        keys: &[i64],
        is_max: bool,
    ) -> Result<(Vec<ArrayRef>, Vec<usize>)> {
        // Inverting the bits reverses the order.
        let mask = -i64::from(is_max);
        let mut selected = Vec::with_capacity(self.groups.len());
        let mut groups = Vec::with_capacity(self.groups.len());
        for (rows, group) in self.iter() {
            let mut best = i64::MAX;
            let mut first = rows.start;
            let mut last = rows.start;
            for (row, key) in rows.clone().zip(&keys[rows]) {
                let key = key ^ mask;
                first = if key < best { row } else { first };
                last = if key <= best { row } else { last };
                best = best.min(key);
            }
            for row in (first..last + 1).filter(|row| keys[*row] ^ mask == best) {
                selected.push(row as u32);
                groups.push(group);
            }
        }
        let rows = take_arrays(columns, &UInt32Array::from(selected), None)?;
        Ok((rows, groups))
    }

    /// Splits the runs where `values` change. Returns the value of each part, and the parts, none of
    /// which is empty. The values must not be lists or structs.
    pub(crate) fn split_at_changes(&self, values: &ArrayRef) -> Result<(ArrayRef, Runs)> {
        let mut bounds = Vec::new();
        let mut groups = Vec::new();
        if let Some(pairs) = values.len().checked_sub(1) {
            let changes = distinct(&values.slice(0, pairs), &values.slice(1, pairs))?;
            let changes = changes.values().set_indices_u32();
            let mut starts = changes.map(|row| row + 1).peekable();
            for (rows, group) in self.iter() {
                bounds.push(rows.start as u32);
                starts.next_if_eq(&(rows.start as u32));
                while let Some(start) = starts.next_if(|start| (*start as usize) < rows.end) {
                    bounds.push(start);
                }
                groups.resize(bounds.len(), group);
            }
        }
        let firsts = take(values, &UInt32Array::from(bounds.clone()), None)?;
        bounds.push(self.rows() as u32);
        Ok((firsts, Runs::new(bounds, groups, self.total_groups)))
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

/// Returns the `count` selected values of a column of 64-bit values, none of which is NULL.
///
/// Arrow's filter would also filter the validity bits, and call `memcpy` between any two gaps.
fn select_words(column: &ArrayRef, selected: &BooleanBuffer, count: usize) -> Result<ArrayRef> {
    let data = column.to_data();
    let (values, _) = data.buffers()[0].as_slice().as_chunks::<8>();
    let values = &values[data.offset()..][..data.len()];
    let mut remaining: Vec<u64> = Vec::with_capacity(count);
    for (mut bits, values) in selected.bit_chunks().iter_padded().zip(values.chunks(64)) {
        if bits == u64::MAX {
            remaining.extend(values.iter().map(|value| u64::from_ne_bytes(*value)));
            continue;
        }
        remaining.extend((0..bits.count_ones()).map(|_| {
            let row = bits.trailing_zeros() as usize;
            bits &= bits - 1;
            u64::from_ne_bytes(values[row])
        }));
    }
    let remaining = ArrayData::builder(column.data_type().clone())
        .len(count)
        .add_buffer(Buffer::from_vec(remaining));
    Ok(make_array(remaining.build()?))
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
