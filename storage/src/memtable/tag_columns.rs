//! Splits series keys into Arrow columns of tag values.
//!
//! With about as many series as rows, this is a large part of a flush. Keys are stored in arrival
//! order and read in key order, so they are fetched in groups whose cache misses overlap.

use std::sync::Arc;

use arrow::array::{StringViewArray, StringViewBuilder};
use model::point::KeyTags;
use model::prefetch;

use super::series_index::{self, KeyBlock};

/// Number of keys that are fetched together.
const FETCH_KEYS: usize = 64;

/// Returns one array for each of the key `positions`, which must be strictly ascending, with one
/// value for each of `series`.
pub(super) fn tag_columns(
    blocks: &[Arc<KeyBlock>],
    mut series: impl ExactSizeIterator<Item = u32>,
    positions: &[u16],
) -> Vec<StringViewArray> {
    let mut columns: Vec<StringViewBuilder> = positions
        .iter()
        .map(|_| StringViewBuilder::with_capacity(series.len()))
        .collect();
    let mut keys: Vec<&[u8]> = Vec::new();
    while series.len() > 0 {
        let group = series.by_ref().take(FETCH_KEYS);
        keys.extend(group.map(|id| series_index::key(blocks, id)));
        prefetch(keys.iter().copied());
        for key in keys.drain(..) {
            // A key is valid UTF-8 unless a value contains a NUL, which is escaped with 0xff.
            match std::str::from_utf8(key) {
                Ok(key) => append_plain_tags(key, positions, &mut columns),
                Err(_) => append_escaped_tags(key, positions, &mut columns),
            }
        }
    }
    columns.iter_mut().map(StringViewBuilder::finish).collect()
}

/// Appends the tags of a key whose values end at their first NUL.
fn append_plain_tags(key: &str, positions: &[u16], columns: &mut [StringViewBuilder]) {
    let bytes = key.as_bytes();
    // The offset and position of the next component.
    let mut at = 0;
    let mut next = 0;
    for (column, &position) in columns.iter_mut().zip(positions) {
        let position = usize::from(position);
        let mut value = None;
        while next <= position && at < bytes.len() {
            if bytes[at] == 0 {
                at += 1;
            } else {
                let end = at + 1 + find_nul(&bytes[at + 1..]);
                value = (next == position).then(|| &key[at + 1..end]);
                at = end + 2;
            }
            next += 1;
        }
        column.append_option(value);
    }
}

#[cold]
fn append_escaped_tags(key: &[u8], positions: &[u16], columns: &mut [StringViewBuilder]) {
    let mut tags = KeyTags::new(key);
    let mut next = 0;
    for (column, &position) in columns.iter_mut().zip(positions) {
        let tag = tags.nth(usize::from(position) - next);
        column.append_option(tag.and_then(|tag| tag.expect("series keys are well formed")));
        next = usize::from(position) + 1;
    }
}

/// Returns the offset of the first NUL, or the length of `bytes` if there is none.
fn find_nul(bytes: &[u8]) -> usize {
    const LOW_BITS: u64 = u64::from_le_bytes([0x01; 8]);
    const HIGH_BITS: u64 = u64::from_le_bytes([0x80; 8]);
    let (words, rest) = bytes.as_chunks::<8>();
    for (i, word) in words.iter().enumerate() {
        let word = u64::from_le_bytes(*word);
        let found = word.wrapping_sub(LOW_BITS) & !word & HIGH_BITS;
        if found != 0 {
            return i * 8 + found.trailing_zeros() as usize / 8;
        }
    }
    words.len() * 8 + rest.iter().take_while(|&&byte| byte != 0).count()
}

#[cfg(test)]
mod tests {
    use model::SeriesKey;
    use proptest::prelude::*;

    use super::*;
    use crate::memtable::series_index::{LookupResult, SeriesIndex, hash_key};

    fn any_tags() -> impl Strategy<Value = Vec<Option<String>>> {
        let value = prop_oneof![4 => "[ab\u{1}é]{0,20}", 1 => "[a\u{0}]{1,3}"];
        prop::collection::vec(prop::option::of(value), 0..5)
    }

    proptest! {
        #[test]
        fn columns_have_the_values_that_the_keys_were_built_from(
            series in prop::collection::vec(any_tags(), 0..2 * FETCH_KEYS),
            positions in prop::collection::btree_set(0..6u16, 0..4),
        ) {
            let mut index = SeriesIndex::default();
            let mut blocks = Vec::new();
            let mut ids = Vec::new();
            let keys: Vec<SeriesKey> = series.iter()
                .map(|tags| SeriesKey::new(tags.iter().map(|tag| tag.as_deref())))
                .collect();
            let keys = keys.iter().map(|key| {
                let hash = hash_key(key.as_bytes());
                (key.as_bytes(), LookupResult { hash, id: None })
            });
            index.assign_ids(&mut blocks, keys, &mut ids);
            let positions: Vec<u16> = positions.into_iter().collect();
            let columns = tag_columns(&blocks, ids.into_iter(), &positions);
            for (column, &position) in columns.iter().zip(&positions) {
                let expected: Vec<Option<&str>> = series
                    .iter()
                    .map(|tags| tags.get(usize::from(position))?.as_deref())
                    .collect();
                prop_assert_eq!(column.iter().collect::<Vec<_>>(), expected);
            }
        }
    }
}
