//! The series of one table: their keys, by number, and the numbers by key.

use std::sync::Arc;

use hashbrown::HashTable;
use model::{secret_hash, touch};

/// Series per block of keys.
const BLOCK: usize = 256;
/// Series that are looked up together.
const TOGETHER: usize = 64;

/// The keys of up to 256 series, one after the other.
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

/// The key of a series.
pub(super) fn key(blocks: &[Arc<KeyBlock>], number: u32) -> &[u8] {
    blocks[number as usize / BLOCK].key(number as usize % BLOCK)
}

/// Finds a series' number by its key's hash, verified by the key's bytes.
#[derive(Debug, Default)]
pub(super) struct SeriesIndex {
    slots: HashTable<(u64, u32)>,
}

impl SeriesIndex {
    /// The number of the series with this key and whether it is new; a new key is added to `blocks`.
    pub(super) fn find_or_add(&mut self, blocks: &mut Vec<Arc<KeyBlock>>, bytes: &[u8]) -> (u32, bool) {
        let hash = secret_hash(bytes);
        if let Some(&(_, number)) = self.slots.find(hash, |&(h, number)| h == hash && key(blocks, number) == bytes) {
            return (number, false);
        }
        let number = self.slots.len() as u32;
        self.slots.insert_unique(hash, (hash, number), |&(h, _)| h);
        if (number as usize).is_multiple_of(BLOCK) {
            blocks.push(Arc::default());
        }
        // Copies at most one block when a reader holds it.
        let last = Arc::make_mut(blocks.last_mut().expect("there is one"));
        last.keys.extend_from_slice(bytes);
        last.ends.push(last.keys.len() as u32);
        (number, true)
    }
}

/// A series' key, and the table that may know it.
pub(super) type Sought<'a> = (&'a [u8], Option<(&'a SeriesIndex, &'a [Arc<KeyBlock>])>);

/// Appends to `numbers` that of each series, where it is known.
///
/// Thousands of keys do not fit into a near cache. Each step is taken for many series before the next one, so that a processor
/// waits for the memory of all of them at a time and not of one after the other.
pub(super) fn find_all<'a>(mut sought: impl Iterator<Item = Sought<'a>>, numbers: &mut Vec<Option<u32>>) {
    let mut some: Vec<(Sought<'a>, u64)> = Vec::with_capacity(TOGETHER);
    loop {
        some.clear();
        some.extend(sought.by_ref().take(TOGETHER).map(|sought| (sought, secret_hash(sought.0))));
        let start = numbers.len();
        numbers.extend(some.iter().map(|&((_, table), hash)| table?.0.slots.find(hash, |(h, _)| *h == hash).map(|&(_, number)| number)));
        let mut found: [&[u8]; TOGETHER] = [&[]; TOGETHER];
        for ((&((_, table), _), number), found) in some.iter().zip(&numbers[start..]).zip(&mut found) {
            *found = table.zip(*number).map_or(&[], |((_, blocks), number)| key(blocks, number));
        }
        touch(found[..some.len()].iter().copied());
        for ((&((bytes, _), _), number), found) in some.iter().zip(&mut numbers[start..]).zip(found) {
            *number = number.filter(|_| found == bytes);
        }
        if some.len() < TOGETHER {
            return;
        }
    }
}
