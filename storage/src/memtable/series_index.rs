//! The series of one table: keys by id, and an index from key to id.

use std::sync::Arc;

use hashbrown::HashTable;
use model::{keyed_hash, prefetch};

/// Number of series per key block.
const KEYS_PER_BLOCK: usize = 256;
/// Maximum number of bytes allocated in advance for the keys of a block.
const MAX_RESERVED_KEY_BYTES: usize = 64 << 10;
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

/// Returns the hash under which a key is indexed. With 32 bits, a slot takes eight bytes.
pub(super) fn hash_key(key: &[u8]) -> u32 {
    keyed_hash(key) as u32
}

/// Repeats a hash, because the table uses both the lowest and the highest bits of 64.
fn table_hash(hash: u32) -> u64 {
    (u64::from(hash) << 32) | u64::from(hash)
}

/// Hash index from series key to series id. Matches are verified against the key bytes.
#[derive(Debug, Default)]
pub(super) struct SeriesIndex {
    /// The hash and id of each series.
    slots: HashTable<(u32, u32)>,
    /// The number of slots to allocate for the first series.
    expected_series: usize,
}

impl SeriesIndex {
    /// Returns an empty index that expects as many series as this one has, unless that is none.
    pub(super) fn successor(&self) -> Option<SeriesIndex> {
        (!self.slots.is_empty()).then(|| SeriesIndex {
            slots: HashTable::new(),
            expected_series: self.slots.len(),
        })
    }

    /// Appends the id of each series to `ids`, and the keys of the new ones to `blocks`. Each item
    /// is a key with its result from [`lookup_many`]. Returns the new keys.
    pub(super) fn assign_ids<'a>(
        &mut self,
        blocks: &mut Vec<Arc<KeyBlock>>,
        series: impl Iterator<Item = (&'a [u8], LookupResult)>,
        ids: &mut Vec<u32>,
    ) -> Vec<&'a [u8]> {
        let first_new_id = self.slots.len();
        let mut new_keys = Vec::new();
        for (bytes, LookupResult { hash, id: found }) in series {
            let key_of = |id: u32| match (id as usize).checked_sub(first_new_id) {
                Some(position) => new_keys[position],
                None => key(blocks, id),
            };
            let is_match = |&(h, id): &(u32, u32)| h == hash && key_of(id) == bytes;
            let found = found.or_else(|| Some(self.slots.find(table_hash(hash), is_match)?.1));
            ids.push(found.unwrap_or_else(|| {
                new_keys.push(bytes);
                self.insert(hash)
            }));
        }
        append_keys(blocks, &new_keys);
        new_keys
    }

    /// Indexes the next id under `hash`, and returns it.
    fn insert(&mut self, hash: u32) -> u32 {
        let id = self.slots.len() as u32;
        if id == 0 {
            self.slots = HashTable::with_capacity(self.expected_series);
        }
        self.slots
            .insert_unique(table_hash(hash), (hash, id), |&(h, _)| table_hash(h));
        id
    }
}

/// Appends `keys` a block at a time. Unsharing a block is an atomic operation, which waits for all
/// earlier stores, and those to a large index miss the CPU cache.
fn append_keys(blocks: &mut Vec<Arc<KeyBlock>>, mut keys: &[&[u8]]) {
    while !keys.is_empty() {
        if blocks
            .last()
            .is_none_or(|last| last.ends.len() == KEYS_PER_BLOCK)
        {
            // The keys of a table have similar lengths.
            let next = blocks.last().map(|full| KeyBlock {
                keys: Vec::with_capacity(MAX_RESERVED_KEY_BYTES.min(full.keys.len() * 9 / 8)),
                ends: Vec::with_capacity(KEYS_PER_BLOCK),
            });
            blocks.push(Arc::new(next.unwrap_or_default()));
        }
        // Copies at most one block if a reader holds it.
        let last = Arc::make_mut(blocks.last_mut().expect("a block was just added"));
        let (fitting, rest) = keys.split_at(keys.len().min(KEYS_PER_BLOCK - last.ends.len()));
        for key in fitting {
            last.keys.extend_from_slice(key);
            last.ends.push(last.keys.len() as u32);
        }
        keys = rest;
    }
}

/// A series key to look up, with the index and keys of its table if the table exists.
pub(super) type SeriesLookup<'a> = (&'a [u8], Option<(&'a SeriesIndex, &'a [Arc<KeyBlock>])>);

/// The result of looking up a series key.
#[derive(Clone, Copy, Debug)]
pub(super) struct LookupResult {
    /// The [hash](hash_key) of the key.
    pub(super) hash: u32,
    /// The id of the series, if it was found.
    pub(super) id: Option<u32>,
}

/// Looks up each series and appends the result to `results`. A series may be missed if another has
/// the same hash.
///
/// Thousands of keys do not fit in the L1 or L2 cache. Each stage of the lookup runs for a batch of
/// series before the next stage, so that their cache misses overlap.
pub(super) fn lookup_many<'a>(
    mut lookups: impl Iterator<Item = SeriesLookup<'a>>,
    results: &mut Vec<LookupResult>,
) {
    let mut batch: Vec<(SeriesLookup<'a>, u32)> = Vec::with_capacity(LOOKUP_BATCH_SIZE);
    loop {
        batch.clear();
        batch.extend(
            lookups
                .by_ref()
                .take(LOOKUP_BATCH_SIZE)
                .map(|lookup| (lookup, hash_key(lookup.0))),
        );

        let start = results.len();
        results.extend(batch.iter().map(|&((_, table), hash)| {
            let slot = table
                .and_then(|(index, _)| index.slots.find(table_hash(hash), |(h, _)| *h == hash));
            LookupResult {
                hash,
                id: slot.map(|&(_, id)| id),
            }
        }));

        let mut candidate_keys: [&[u8]; LOOKUP_BATCH_SIZE] = [&[]; LOOKUP_BATCH_SIZE];
        for ((&((_, table), _), result), candidate_key) in
            batch.iter().zip(&results[start..]).zip(&mut candidate_keys)
        {
            *candidate_key = table
                .zip(result.id)
                .map_or(&[], |((_, blocks), id)| key(blocks, id));
        }
        prefetch(candidate_keys[..batch.len()].iter().copied());

        for ((&((bytes, _), _), result), candidate_key) in
            batch.iter().zip(&mut results[start..]).zip(candidate_keys)
        {
            result.id = result.id.filter(|_| candidate_key == bytes);
        }

        if batch.len() < LOOKUP_BATCH_SIZE {
            return;
        }
    }
}
