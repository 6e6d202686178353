//! Finds the groups of rows by fixed-size codes of their keys, without reading any string.
//!
//! The code of a number or a time bucket is its value, and the code of a string is its view. Equal
//! codes imply equal keys while the string buffers stay the same, as they do throughout the scan of
//! a memtable. The converse need not hold, because unknown codes are looked up by value.

use std::hash::{BuildHasher, Hasher};

use datafusion::arrow::array::{Array, ArrayRef, AsArray, UInt32Array};
use datafusion::arrow::buffer::Buffer;
use datafusion::arrow::compute::take_arrays;
use datafusion::arrow::datatypes::{DataType, Schema};
use datafusion::common::Result;
use datafusion::physical_plan::aggregates::group_values::GroupValues;
use hashbrown::{DefaultHashBuilder, HashTable};

/// Number of codes at which the cache starts over. They take 4 MiB.
const MAX_CODES: usize = 256 << 10;
/// The code of NULL. No view has this length, and no number this width.
const NULL_CODE: u128 = u128::MAX;

/// A cache in front of the [`GroupValues`] of an aggregate. It must be replaced when groups are
/// removed from those.
#[derive(Default)]
pub(super) struct GroupCache {
    hasher: DefaultHashBuilder,
    /// The index of each entry, by the hash of its codes.
    entries: HashTable<u32>,
    /// The codes of each entry, one per key.
    codes: Vec<u128>,
    /// The group of each entry.
    groups: Vec<usize>,
    /// For each key, the buffers that its views refer to. Holding them prevents the reuse of their
    /// addresses.
    buffers: Vec<Vec<Buffer>>,
}

impl GroupCache {
    /// Returns whether all of these keys have codes.
    pub(super) fn supports(keys: &Schema) -> bool {
        use DataType::{Float64, Int64, Timestamp, UInt64, Utf8View};
        keys.fields().iter().all(|key| {
            matches!(
                key.data_type(),
                Utf8View | Int64 | UInt64 | Float64 | Timestamp(..)
            )
        })
    }

    /// Returns the group of each row of `keys`, and the number of rows that were looked up in `values`.
    pub(super) fn find_groups(
        &mut self,
        keys: &[ArrayRef],
        values: &mut dyn GroupValues,
    ) -> Result<(Vec<usize>, usize)> {
        self.prepare_for(keys);
        let width = keys.len();
        let mut found: Vec<usize> = Vec::with_capacity(keys[0].len());
        let mut missing_rows = Vec::new();
        for (codes, row) in encode(keys).chunks_exact(width).zip(0..) {
            let is_match = |entry: &u32| {
                let stored = entry_codes(&self.codes, *entry, width);
                stored.iter().zip(codes).all(|(a, b)| a == b)
            };

            // Keys recur in order: the buckets of each series, or the devices of each report.
            let next = found.last().map_or(0, |entry| entry + 1);
            if next < self.entries.len() && is_match(&(next as u32)) {
                found.push(next);
                continue;
            }

            let hash = hash_codes(&self.hasher, codes);
            if let Some(&entry) = self.entries.find(hash, is_match) {
                found.push(entry as usize);
                continue;
            }

            let entry = self.entries.len();
            self.codes.extend_from_slice(codes);
            self.entries.insert_unique(hash, entry as u32, |other| {
                hash_codes(&self.hasher, entry_codes(&self.codes, *other, width))
            });
            found.push(entry);
            missing_rows.push(row);
        }

        let lookups = missing_rows.len();
        if lookups > 0 {
            let missing_keys = take_arrays(keys, &UInt32Array::from(missing_rows), None)?;
            let mut groups = Vec::with_capacity(lookups);
            values.intern(&missing_keys, &mut groups)?;
            self.groups.extend(groups);
        }

        for entry in &mut found {
            *entry = self.groups[*entry];
        }
        Ok((found, lookups))
    }

    /// Empties the cache if it is full, or if the views of `keys` refer to other buffers.
    fn prepare_for(&mut self, keys: &[ArrayRef]) {
        let has_same_buffers = self.buffers.iter().zip(keys).all(|(held, key)| {
            let buffers = string_buffers(key);
            held.len() == buffers.len() && held.iter().zip(buffers).all(|(a, b)| a.ptr_eq(b))
        });
        if self.buffers.is_empty() || !has_same_buffers || self.codes.len() >= MAX_CODES {
            self.entries.clear();
            self.codes.clear();
            self.groups.clear();
            self.buffers = keys
                .iter()
                .map(|key| string_buffers(key).to_vec())
                .collect();
        }
    }

    /// Returns the allocated memory in bytes.
    pub(super) fn size(&self) -> usize {
        self.entries.allocation_size()
            + self.codes.capacity() * size_of::<u128>()
            + self.groups.capacity() * size_of::<usize>()
    }
}

fn string_buffers(key: &ArrayRef) -> &[Buffer] {
    match key.as_string_view_opt() {
        Some(strings) => strings.data_buffers(),
        None => &[],
    }
}

/// Returns the codes of all keys of the first row, then those of the second, and so on.
fn encode(keys: &[ArrayRef]) -> Vec<u128> {
    let mut codes = vec![NULL_CODE; keys[0].len() * keys.len()];
    for (index, key) in keys.iter().enumerate() {
        let nulls = key.nulls();
        let targets = codes
            .chunks_exact_mut(keys.len())
            .zip(0..)
            .filter(|(_, row)| nulls.is_none_or(|nulls| nulls.is_valid(*row)));
        match key.as_string_view_opt() {
            Some(strings) => {
                let views: &[u128] = strings.views();
                targets.for_each(|(target, row)| target[index] = views[row]);
            }
            None => {
                let data = key.to_data();
                let numbers = data.buffer::<u64>(0);
                targets.for_each(|(target, row)| target[index] = u128::from(numbers[row]));
            }
        }
    }
    codes
}

fn entry_codes(codes: &[u128], entry: u32, width: usize) -> &[u128] {
    &codes[entry as usize * width..][..width]
}

fn hash_codes(hasher: &DefaultHashBuilder, codes: &[u128]) -> u64 {
    let mut state = hasher.build_hasher();
    codes.iter().for_each(|code| state.write_u128(*code));
    state.finish()
}
