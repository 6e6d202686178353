//! Equivalence classes of the rows of a batch. An expression is evaluated, and a key looked up, only
//! for the first row of each class.
//!
//! The rows of a class are equal, but equal rows may be in different classes. A small direct-mapped
//! cache is therefore enough to find them, and no input makes it slow.

use datafusion::arrow::array::{Array, ArrayRef, AsArray, UInt32Array};
use datafusion::arrow::buffer::{BooleanBuffer, NullBuffer};
use datafusion::arrow::compute::kernels::cmp::distinct;
use datafusion::common::Result;
use storage::merge::string_changes;

use super::encoded_runs::split_at_changes;
use super::row_numbers::{Bounds, MIN_RUN_ROWS, RowNumbers, encoded_bounds};

/// The limits on the number of entries of the cache.
const MIN_CACHE_ENTRIES: usize = 256;
const MAX_CACHE_ENTRIES: usize = 8_192;
/// Number of leading rows that must have runs before all others are compared.
const PROBED_ROWS: usize = 256;
/// The key of NULL. It is neither a valid string view nor a number of 64 bits.
const NULL_KEY: u128 = u128::MAX;

/// A division of the rows of a batch, which has at least one.
pub(super) struct Classes {
    /// The class of each row. Classes are numbered in the order of their first rows.
    pub(super) numbers: RowNumbers,
    pub(super) first_rows: UInt32Array,
}

impl Classes {
    /// Returns classes of rows that have the same value in `column`, which may be run-end encoded.
    pub(super) fn of_column(column: &ArrayRef) -> Result<Classes> {
        if let Some(runs) = column.as_run_opt() {
            let bounds = encoded_bounds(runs);
            return Ok(Classes::of_values(Some(bounds), &runs.values_slice()));
        }
        if column.data_type().is_nested() {
            return Ok(Classes::of_values(None, column));
        }

        let has_short_runs =
            |changes: &BooleanBuffer| MIN_RUN_ROWS * changes.count_set_bits() > changes.len();
        let probe = column.slice(0, column.len().min(PROBED_ROWS));
        if has_short_runs(&find_changes(&probe)?) {
            return Ok(Classes::of_values(None, column));
        }
        let changes = find_changes(column)?;
        if has_short_runs(&changes) {
            return Ok(Classes::of_values(None, column));
        }

        let (bounds, values) = split_at_changes(column, &changes)?;
        Ok(Classes::of_values(Some(bounds), &values))
    }

    /// Returns classes of runs with equal `values`. Those are compared by their bits or views.
    fn of_values(bounds: Bounds, values: &ArrayRef) -> Classes {
        let nulls = values.nulls().filter(|nulls| nulls.null_count() > 0);
        if let Some(strings) = values.as_string_view_opt() {
            return Classes::of_nullable(bounds, strings.views().iter().copied(), nulls);
        }
        if let Some(booleans) = values.as_boolean_opt() {
            return Classes::of_nullable(bounds, booleans.values().iter(), nulls);
        }

        let count = values.len();
        let data = values.to_data();
        match values.data_type().primitive_width() {
            Some(4) => {
                let bits = data.buffer::<u32>(0)[..count].iter().copied();
                Classes::of_nullable(bounds, bits, nulls)
            }
            Some(8) => {
                let bits = data.buffer::<u64>(0)[..count].iter().copied();
                Classes::of_nullable(bounds, bits, nulls)
            }
            _ => Classes::of_keys(bounds, 0..count as u32),
        }
    }

    fn of_nullable(
        bounds: Bounds,
        keys: impl ExactSizeIterator<Item: Copy + Eq + Into<u128>>,
        nulls: Option<&NullBuffer>,
    ) -> Classes {
        let Some(nulls) = nulls else {
            return Classes::of_keys(bounds, keys);
        };
        let keys = keys.zip(nulls.iter());
        let keys = keys.map(|(key, is_valid)| if is_valid { key.into() } else { NULL_KEY });
        Classes::of_keys(bounds, keys)
    }

    /// Returns classes of runs with equal `keys`, of which each run has one.
    pub(super) fn of_keys<K: Copy + Eq + Into<u128>>(
        bounds: Bounds,
        keys: impl ExactSizeIterator<Item = K>,
    ) -> Classes {
        let entries = (4 * keys.len()).next_power_of_two();
        let entries = entries.clamp(MIN_CACHE_ENTRIES, MAX_CACHE_ENTRIES);
        let mut cache = vec![u32::MAX; entries];
        let mut class_keys: Vec<K> = Vec::new();
        let mut first_runs: Vec<u32> = Vec::new();
        let mut classes = vec![0; keys.len()];
        for ((run, key), class) in keys.enumerate().zip(&mut classes) {
            let cached = &mut cache[hash(key.into()) & (entries - 1)];
            if class_keys.get(*cached as usize) != Some(&key) {
                *cached = class_keys.len() as u32;
                class_keys.push(key);
                first_runs.push(run as u32);
            }
            *class = *cached;
        }

        let numbers = RowNumbers::new(bounds, classes);
        let first_rows = first_runs.into_iter().map(|run| numbers.first_row(run));
        Classes {
            first_rows: UInt32Array::from_iter_values(first_rows),
            numbers,
        }
    }

    /// Returns one class for each distinct one of `indexes`, of which each row has one below `count`.
    pub(super) fn of_indexes(
        count: usize,
        indexes: impl ExactSizeIterator<Item = usize>,
    ) -> Classes {
        let mut table = vec![u32::MAX; count];
        let mut first_rows: Vec<u32> = Vec::new();
        let mut classes = vec![0; indexes.len()];
        for ((row, index), class) in indexes.enumerate().zip(&mut classes) {
            let entry = &mut table[index];
            if *entry == u32::MAX {
                *entry = first_rows.len() as u32;
                first_rows.push(row as u32);
            }
            *class = *entry;
        }
        Classes {
            numbers: RowNumbers::new(None, classes),
            first_rows: UInt32Array::from(first_rows),
        }
    }

    /// Returns classes of rows that share their class both here and in `other`.
    pub(super) fn intersect(&self, other: &Classes) -> Classes {
        let pairs = self.numbers.zip(&other.numbers);
        let keys = pairs.left.iter().zip(pairs.right.iter());
        let keys = keys.map(|(left, right)| u64::from(*left) << 32 | u64::from(*right));
        Classes::of_keys(pairs.bounds, keys)
    }
}

/// Mixes all bits of `key` into the low ones, with a folded multiplication as in wyhash.
#[inline]
fn hash(key: u128) -> usize {
    const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
    let word = key as u64 ^ ((key >> 64) as u64).wrapping_mul(FACTOR);
    let product = u128::from(word) * u128::from(FACTOR);
    (product >> 64 ^ product >> 24) as usize
}

/// Returns whether each row but the last differs from the next.
pub(super) fn find_changes(column: &ArrayRef) -> Result<BooleanBuffer> {
    if let Some(strings) = column.as_string_view_opt() {
        return Ok(string_changes(strings));
    }
    let pairs = column.len() - 1;
    let changes = distinct(&column.slice(0, pairs), &column.slice(1, pairs))?;
    Ok(changes.into_parts().0)
}
