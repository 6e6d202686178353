//! Remembers short numbers that a column has had. Readings repeat, and a repeat says nothing new
//! about the type or the spelling of its column.

use std::num::NonZeroU64;

use model::text::short_word;

/// Maximum number of slots of a column, and of a file.
const MAX_COLUMN_SLOTS: usize = 1 << 12;
const MAX_FILE_SLOTS: usize = 1 << 16;
/// 2^64 divided by the golden ratio. It spreads a key over the upper bits of the product.
const HASH_FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

/// A direct-mapped cache of texts. A collision only evicts the earlier text.
pub(super) struct RecentNumbers {
    /// A power of two of keys.
    slots: Vec<Option<NonZeroU64>>,
}

impl RecentNumbers {
    /// Creates the cache of one of `columns` columns.
    pub(super) fn new(columns: usize) -> RecentNumbers {
        let slots = (MAX_FILE_SLOTS / columns).next_power_of_two();
        RecentNumbers {
            slots: vec![None; slots.min(MAX_COLUMN_SLOTS)],
        }
    }

    /// Returns a key that no other text has, if `text` has one to seven bytes.
    #[inline]
    pub(super) fn key(text: &str) -> Option<NonZeroU64> {
        let word = short_word(text.as_bytes()).filter(|_| text.len() < size_of::<u64>())?;
        NonZeroU64::new(word << 8 | text.len() as u64)
    }

    #[inline]
    pub(super) fn contains(&self, key: NonZeroU64) -> bool {
        self.slots[self.slot(key)] == Some(key)
    }

    #[inline]
    pub(super) fn insert(&mut self, key: NonZeroU64) {
        let slot = self.slot(key);
        self.slots[slot] = Some(key);
    }

    #[inline]
    fn slot(&self, key: NonZeroU64) -> usize {
        let hash = key.get().wrapping_mul(HASH_FACTOR) >> (u64::BITS - MAX_COLUMN_SLOTS.ilog2());
        hash as usize & (self.slots.len() - 1)
    }
}
