//! Sorts rows by integer codes of their keys, one key after the other.
//!
//! A device's rows are mostly in order already, or in the opposite one. Both take linear time.

use std::iter::{once, repeat_n};
use std::ops::Range;
use std::slice;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, make_comparator};
use datafusion::arrow::compute::{SortOptions, cast};
use datafusion::arrow::datatypes::{DataType, Float64Type, Int64Type};
use datafusion::common::Result;

use crate::window::changes::run_starts;

const SIGN_BIT: u64 = 1 << 63;

/// Returns the ranges that begin at `starts`, the last of which ends at `rows`.
pub(super) fn ranges_from(starts: &[usize], rows: usize) -> impl Iterator<Item = Range<usize>> {
    let ends = starts.iter().copied().skip(1).chain(once(rows));
    starts.iter().zip(ends).map(|(start, end)| *start..end)
}

/// Returns a code for each of at least one value, which ascends in the order of `options`. Only a NULL
/// and the value at its end of the order can differ and have the same code.
pub(super) fn sort_codes(values: &ArrayRef, options: SortOptions) -> Result<Vec<u64>> {
    let reversal = if options.descending { u64::MAX } else { 0 };
    let mut codes: Vec<u64> = match values.data_type() {
        DataType::Float32 | DataType::Float64 => {
            let floats = cast(values, &DataType::Float64)?;
            // This is the total order of IEEE 754, which Arrow sorts by.
            let code = |float: &f64| {
                let bits = float.to_bits();
                let negation = (bits.cast_signed() >> 63).cast_unsigned();
                bits ^ (negation | SIGN_BIT) ^ reversal
            };
            let floats = floats.as_primitive::<Float64Type>().values();
            floats.iter().map(code).collect()
        }
        DataType::Int8
        | DataType::Int16
        | DataType::Int32
        | DataType::Int64
        | DataType::Date32
        | DataType::Timestamp(..)
        | DataType::Duration(_) => {
            let integers = cast(values, &DataType::Int64)?;
            let code = |integer: &i64| integer.cast_unsigned() ^ SIGN_BIT ^ reversal;
            let integers = integers.as_primitive::<Int64Type>().values();
            integers.iter().map(code).collect()
        }
        _ => return dense_ranks(values, options),
    };

    if let Some(nulls) = values.nulls() {
        let null_code = if options.nulls_first { 0 } else { u64::MAX };
        for row in (!nulls.inner()).set_indices() {
            codes[row] = null_code;
        }
    }
    Ok(codes)
}

/// Returns the rank of each value among the distinct ones. It compares one value per run.
fn dense_ranks(values: &ArrayRef, options: SortOptions) -> Result<Vec<u64>> {
    let starts = run_starts(slice::from_ref(values), values.len())?;
    let compare = make_comparator(values, values, options)?;
    let mut runs: Vec<usize> = (0..starts.len()).collect();
    runs.sort_by(|a, b| compare(starts[*a], starts[*b]));

    let mut ranks = vec![0; starts.len()];
    let ties = runs.chunk_by(|a, b| compare(starts[*a], starts[*b]).is_eq());
    for (rank, tied) in ties.enumerate() {
        for run in tied {
            ranks[*run] = rank as u64;
        }
    }

    let mut codes = Vec::with_capacity(values.len());
    for (run, rank) in ranges_from(&starts, values.len()).zip(ranks) {
        codes.extend(repeat_n(rank, run.len()));
    }
    Ok(codes)
}

/// The keys of a sort, as codes that order the rows exactly.
#[derive(Default)]
pub(crate) struct SortKeys(Vec<Vec<u64>>);

impl SortKeys {
    /// Adds a key that decides between the ties of all earlier ones.
    pub(crate) fn push(&mut self, values: &ArrayRef, options: SortOptions) -> Result<()> {
        self.0.push(sort_codes(values, options)?);
        if let Some(nulls) = values.nulls().filter(|nulls| nulls.null_count() > 0) {
            let is_later = |is_valid: bool| u64::from(is_valid == options.nulls_first);
            self.0.push(nulls.iter().map(is_later).collect());
        }
        Ok(())
    }

    pub(super) fn are_equal(&self, row: u32, other: u32) -> bool {
        let mut keys = self.0.iter();
        keys.all(|codes| codes[row as usize] == codes[other as usize])
    }

    /// Sorts ascending row numbers by their keys. Ties keep their order.
    pub(crate) fn sort(&self, rows: &mut [u32], scratch: &mut Vec<u128>) {
        sort_by_codes(rows, &self.0, scratch);
    }
}

fn sort_by_codes(rows: &mut [u32], keys: &[Vec<u64>], scratch: &mut Vec<u128>) {
    let [codes, later_keys @ ..] = keys else {
        return;
    };
    let code = |row: &u32| codes[*row as usize];
    if !rows.is_sorted_by_key(code) {
        scratch.clear();
        let entry = |row: &u32| u128::from(code(row)) << u64::BITS | u128::from(*row);
        scratch.extend(rows.iter().map(entry));
        scratch.sort_unstable();
        for (row, entry) in rows.iter_mut().zip(scratch.iter()) {
            *row = *entry as u32;
        }
    }

    if !later_keys.is_empty() {
        for ties in rows.chunk_by_mut(|a, b| code(a) == code(b)) {
            if ties.len() > 1 {
                sort_by_codes(ties, later_keys, scratch);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use datafusion::arrow::array::{BooleanArray, Float64Array, Int64Array, StringViewArray};
    use datafusion::arrow::compute::{LexicographicalComparator, SortColumn};

    use super::*;

    const ROWS: usize = 200;

    /// Returns `values` and NULL in an irregular sequence.
    fn mixed<T: Copy>(values: &[T], step: usize) -> Vec<Option<T>> {
        let pick = |row: usize| values.get((row * step + row / 7) % (values.len() + 1));
        (0..ROWS).map(|row| pick(row).copied()).collect()
    }

    #[test]
    fn rows_are_in_the_order_of_a_stable_sort_by_arrow() {
        let floats = [f64::NAN, -0.0, 0.0, -1.5, 2.0, f64::NEG_INFINITY];
        let columns: [ArrayRef; 4] = [
            Arc::new(Int64Array::from(mixed(&[i64::MIN, -1, 0, i64::MAX], 3))),
            Arc::new(Float64Array::from(mixed(&floats, 2))),
            Arc::new(StringViewArray::from(mixed(&["b", "", "a long string"], 0))),
            Arc::new(BooleanArray::from(mixed(&[true, false], 1))),
        ];
        for first in 0..columns.len() {
            for flags in 0..4 {
                let options = SortOptions::new(flags & 1 > 0, flags & 2 > 0);
                let mut keys = SortKeys::default();
                let mut reference = Vec::new();
                for values in columns.iter().cycle().skip(first).take(3) {
                    keys.push(values, options).unwrap();
                    reference.push(SortColumn {
                        values: values.clone(),
                        options: Some(options),
                    });
                }

                let mut rows: Vec<u32> = (0..ROWS as u32).collect();
                let mut expected = rows.clone();
                keys.sort(&mut rows, &mut Vec::new());
                let reference = LexicographicalComparator::try_new(&reference).unwrap();
                expected.sort_by(|a, b| reference.compare(*a as usize, *b as usize));
                assert_eq!(rows, expected, "from column {first}, {options}");
            }
        }
    }
}
