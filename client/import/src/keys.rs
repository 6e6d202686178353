//! Detects records that would overwrite each other while the tags are only inferred.
//!
//! Only hashes are remembered, in two generations of limited size.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash, RandomState};

use crate::error::{Error, Result};
use crate::item::{Item, ReadContext};

/// Number of keys in a generation, which takes about 36 MB.
const GENERATION_KEYS: usize = 1_800_000;

/// The keys of the latest records. A key is a time and the values of the tags.
#[derive(Default)]
pub(crate) struct KeyCheck {
    /// The hash of each record, by the hash of its key.
    current: HashMap<u64, u64>,
    previous: HashMap<u64, u64>,
    generations: u64,
    hasher: RandomState,
}

impl KeyCheck {
    /// Adds the record at `position`. Fails if a different record had the same `key`.
    pub(crate) fn add(
        &mut self,
        position: u64,
        key: impl Hash,
        record: impl Hash,
        context: &ReadContext,
    ) -> Result<()> {
        if self.current.len() == GENERATION_KEYS {
            std::mem::swap(&mut self.current, &mut self.previous);
            self.current.clear();
            self.generations += 1;
            if self.generations == 2 {
                context.emit(Item::Note(format!(
                    "rows more than {GENERATION_KEYS} apart are not checked for the same time and \
                     tags; list the columns that identify a series with --tags"
                )))?;
            }
        }

        let key = self.hasher.hash_one(key);
        let record = self.hasher.hash_one(record);
        let earlier = self.current.insert(key, record);
        let earlier = earlier.or_else(|| self.previous.get(&key).copied());
        if earlier.is_some_and(|earlier| earlier != record) {
            return Err(Error::DuplicateKey { position });
        }
        Ok(())
    }
}
