//! The lookup index of the idempotency table.

use std::collections::VecDeque;

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;

/// Maps (producer id, sequence) to the number of rows stored.
#[derive(Clone, Debug)]
pub(super) enum DedupIndex {
    /// For ingest nodes, which number their writes sequentially: inserts are at or near the back
    /// and evictions at the front. A hash table of 100,000 writes would cost three cache misses per
    /// write.
    Ordered(HashMap<u128, VecDeque<(u64, u32)>>),
    /// For requests with an idempotency key, each of which has its own producer id.
    Hashed(HashMap<(u128, u64), u32>),
}

impl DedupIndex {
    /// Returns the number of rows that a write stored.
    pub(super) fn rows(&self, producer_id: u128, sequence: u64) -> Option<u32> {
        match self {
            DedupIndex::Ordered(producers) => {
                let writes = producers.get(&producer_id)?;
                search(writes, sequence)
                    .ok()
                    .map(|position| writes[position].1)
            }
            DedupIndex::Hashed(writes) => writes.get(&(producer_id, sequence)).copied(),
        }
    }

    /// Inserts a write. Returns `false` if it is already present.
    pub(super) fn insert(&mut self, producer_id: u128, sequence: u64, rows: u32) -> bool {
        match self {
            DedupIndex::Ordered(producers) => {
                let writes = producers.entry(producer_id).or_default();
                let Err(position) = search(writes, sequence) else {
                    return false;
                };
                writes.insert(position, (sequence, rows));
                true
            }
            DedupIndex::Hashed(writes) => match writes.entry((producer_id, sequence)) {
                Entry::Vacant(entry) => {
                    entry.insert(rows);
                    true
                }
                Entry::Occupied(_) => false,
            },
        }
    }

    /// Removes a write.
    pub(super) fn remove(&mut self, producer_id: u128, sequence: u64) {
        match self {
            DedupIndex::Ordered(producers) => {
                let Entry::Occupied(mut writes) = producers.entry(producer_id) else {
                    return;
                };
                if let Ok(position) = search(writes.get(), sequence) {
                    writes.get_mut().remove(position);
                }
                if writes.get().is_empty() {
                    writes.remove();
                }
            }
            DedupIndex::Hashed(writes) => {
                writes.remove(&(producer_id, sequence));
            }
        }
    }
}

/// Returns the position of `sequence`, or the position at which to insert it.
fn search(writes: &VecDeque<(u64, u32)>, sequence: u64) -> Result<usize, usize> {
    match (writes.front(), writes.back()) {
        (_, Some(&(last, _))) if last < sequence => Err(writes.len()),
        (Some(&(first, _)), _) if first == sequence => Ok(0),
        _ => writes.binary_search_by_key(&sequence, |write| write.0),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn both_variants_agree(steps in prop::collection::vec((any::<bool>(), 0u128..3, 0u64..12, 0u32..9), 0..80)) {
            let mut ordered = DedupIndex::Ordered(HashMap::new());
            let mut hashed = DedupIndex::Hashed(HashMap::new());
            for (add, producer_id, sequence, rows) in steps {
                if add {
                    prop_assert_eq!(ordered.insert(producer_id, sequence, rows), hashed.insert(producer_id, sequence, rows));
                } else {
                    ordered.remove(producer_id, sequence);
                    hashed.remove(producer_id, sequence);
                }
                for (producer_id, sequence) in (0..3).flat_map(|producer_id| (0..12).map(move |sequence| (producer_id, sequence))) {
                    prop_assert_eq!(ordered.rows(producer_id, sequence), hashed.rows(producer_id, sequence));
                }
            }
            let DedupIndex::Ordered(producers) = &ordered else { unreachable!() };
            prop_assert!(producers.values().all(|writes| !writes.is_empty()), "a producer without writes is removed");
        }
    }
}
