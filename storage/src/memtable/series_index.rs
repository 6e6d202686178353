//! The series of one table: keys by id, and an index from key to id.

use std::sync::Arc;

use hashbrown::HashTable;
use model::{keyed_hash, prefetch};

/// Number of series per key block.
const KEYS_PER_BLOCK: usize = 256;
/// Number of series looked up in one batch.
const LOOKUP_BATCH_SIZE: usize = 64;

/// The concatenated keys of up to 256 series.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyBlock {
    keys: Vec<u8>,
    ends: Vec<u32>,
}

impl KeyBlock {
    fn key(&self, i: usize) -> &[u8] {
        let start = if i == 0 { 0 } else { self.ends[i - 1] as usize };
        &self.keys[start..self.ends[i] as usize]
    }
}

/// Returns the key of a series.
pub(super) fn key(blocks: &[Arc<KeyBlock>], id: u32) -> &[u8] {
    blocks[id as usize / KEYS_PER_BLOCK].key(id as usize % KEYS_PER_BLOCK)
}

/// Hash index from series key to series id. Matches are verified against the key bytes.
#[derive(Debug, Default)]
pub(super) struct SeriesIndex {
    slots: HashTable<(u64, u32)>,
}

impl SeriesIndex {
    /// Returns the id of the series with this key, and whether it is new. A new key is appended to
    /// `blocks`.
    pub(super) fn find_or_add(
        &mut self,
        blocks: &mut Vec<Arc<KeyBlock>>,
        bytes: &[u8],
    ) -> (u32, bool) {
        let hash = keyed_hash(bytes);
        if let Some(&(_, id)) = self
            .slots
            .find(hash, |&(h, id)| h == hash && key(blocks, id) == bytes)
        {
            return (id, false);
        }
        let id = self.slots.len() as u32;
        self.slots.insert_unique(hash, (hash, id), |&(h, _)| h);
        if (id as usize).is_multiple_of(KEYS_PER_BLOCK) {
            blocks.push(Arc::default());
        }
        // Copies at most one block if a reader holds it.
        let last = Arc::make_mut(
            blocks
                .last_mut()
                .expect("the table has at least one key block"),
        );
        last.keys.extend_from_slice(bytes);
        last.ends.push(last.keys.len() as u32);
        (id, true)
    }
}

/// A series key to look up, with the index and keys of its table if the table exists.
pub(super) type SeriesLookup<'a> = (&'a [u8], Option<(&'a SeriesIndex, &'a [Arc<KeyBlock>])>);

/// Looks up each series and appends its id to `ids`, or `None` if it does not exist.
///
/// Thousands of keys do not fit in the L1 or L2 cache. Each stage of the lookup runs for a batch of
/// series before the next stage, so that their cache misses overlap.
pub(super) fn lookup_many<'a>(
    mut lookups: impl Iterator<Item = SeriesLookup<'a>>,
    ids: &mut Vec<Option<u32>>,
) {
    let mut batch: Vec<(SeriesLookup<'a>, u64)> = Vec::with_capacity(LOOKUP_BATCH_SIZE);
    loop {
        batch.clear();
        batch.extend(
            lookups
                .by_ref()
                .take(LOOKUP_BATCH_SIZE)
                .map(|lookup| (lookup, keyed_hash(lookup.0))),
        );
        let start = ids.len();
        ids.extend(batch.iter().map(|&((_, table), hash)| {
            table?
                .0
                .slots
                .find(hash, |(h, _)| *h == hash)
                .map(|&(_, id)| id)
        }));
        let mut candidate_keys: [&[u8]; LOOKUP_BATCH_SIZE] = [&[]; LOOKUP_BATCH_SIZE];
        for ((&((_, table), _), id), candidate_key) in
            batch.iter().zip(&ids[start..]).zip(&mut candidate_keys)
        {
            *candidate_key = table
                .zip(*id)
                .map_or(&[], |((_, blocks), id)| key(blocks, id));
        }
        prefetch(candidate_keys[..batch.len()].iter().copied());
        for ((&((bytes, _), _), id), candidate_key) in
            batch.iter().zip(&mut ids[start..]).zip(candidate_keys)
        {
            *id = id.filter(|_| candidate_key == bytes);
        }
        if batch.len() < LOOKUP_BATCH_SIZE {
            return;
        }
    }
}
