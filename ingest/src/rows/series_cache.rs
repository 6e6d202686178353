//! Series cache: maps the raw `table,tag=value…` text of a line to its series key, routing hash and
//! table.
//!
//! A hit costs one hash and one comparison, and the tags are not parsed. The same tags in a
//! different order or with different escapes are a separate text that maps to the same series. The
//! cache also stores the index of each series in its current batch, stamped with the batch epoch.
//!
//! Nothing is evicted while a body is parsed, because a key must not appear twice in a batch. The
//! size limits are enforced between bodies.
//!
//! A fleet that exceeds the limits would evict every text before its next use. The cache then
//! bypasses the texts for a while, and only deduplicates the keys of a body
//! (docs/design/reasons.md#latest-rows).

use hashbrown::HashTable;
use model::{keyed_hash, prefetch};

/// Maximum number of series texts retained between bodies.
const MAX_TEXTS: usize = 64 * 1024;
/// Maximum total size in bytes of the texts and keys retained between bodies.
const MAX_BYTES: usize = 16 << 20;
/// Number of lines for which texts are bypassed before caching is tried again.
const BYPASS_LINES: usize = 32 * MAX_TEXTS;
/// Maximum number of series retained between bodies meanwhile. They fit in the CPU's L2 cache.
const MAX_BYPASS_SERIES: usize = 1024;
/// 2^64 divided by the golden ratio. It spreads a table index over all bits of a hash.
const TABLE_HASH_FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

/// A cached series.
struct SeriesEntry {
    /// Offset of the key in `bytes`.
    key_start: u32,
    key_len: u32,
    table: u32,
    /// The shard buffer of the series and its index in that batch. Both are valid only for
    /// `batch_epoch`.
    buffer: u32,
    series_index: u32,
    /// The `block_epoch` in which the device was found not to be erased, or 0.
    unblocked_in: u32,
    batch_epoch: u64,
    routing_hash: u64,
    key_hash: u64,
}

/// A raw series text: its hash, its offset in `bytes` and its series.
#[derive(Clone, Copy)]
struct TextEntry {
    hash: u64,
    start: u32,
    series: u32,
}

/// An upcoming line whose series is looked up in advance.
#[derive(Clone, Copy)]
pub(crate) struct LookaheadLine {
    /// Offset of the line in the body.
    pub(crate) start: usize,
    /// Offset of the space that follows the series text.
    pub(crate) series_end: usize,
    /// The series, or [`LookaheadLine::UNKNOWN`], followed by its table and routing hash.
    pub(crate) series: usize,
    pub(crate) table: usize,
    pub(crate) routing_hash: u64,
    /// Keyed hash of the series text, unless texts are bypassed.
    pub(crate) hash: u64,
    text: u32,
}

impl LookaheadLine {
    /// Marks a cache miss.
    pub(crate) const UNKNOWN: usize = usize::MAX;

    /// Creates an entry that has not been looked up yet.
    pub(crate) fn new(start: usize, series_end: usize) -> LookaheadLine {
        LookaheadLine {
            start,
            series_end,
            series: LookaheadLine::UNKNOWN,
            table: 0,
            routing_hash: 0,
            hash: 0,
            text: 0,
        }
    }
}

/// The series cache of one parser.
#[derive(Default)]
pub(crate) struct SeriesCache {
    entries: Vec<SeriesEntry>,
    /// Arena that holds each text with its trailing space, followed by its key if the series was
    /// new.
    bytes: Vec<u8>,
    by_text: HashTable<TextEntry>,
    by_key: HashTable<u32>,
    /// Number of lookups that found their series since the cache was emptied.
    hits: usize,
    /// The number of remaining lines while texts are bypassed. `by_text` is then empty.
    bypass_lines: Option<usize>,
    /// The version of the erasure block, and the number of its changes.
    block_version: Option<(u64, u64)>,
    block_epoch: u32,
}

impl SeriesCache {
    /// Empties the cache and frees its memory.
    pub(crate) fn clear(&mut self) {
        *self = SeriesCache::default();
    }

    /// Returns the allocated capacity in bytes.
    pub(super) fn allocated_bytes(&self) -> usize {
        self.entries.capacity() * size_of::<SeriesEntry>()
            + self.bytes.capacity()
            + self.by_text.capacity() * size_of::<TextEntry>()
            + self.by_key.capacity() * size_of::<u32>()
    }

    /// Enforces the size limits. Called between bodies.
    pub(super) fn enforce_limits(&mut self) {
        // The series of formats other than line protocol have no text.
        let count = self.by_text.len().max(self.entries.len());
        let is_full = count > MAX_TEXTS || self.bytes.len() > MAX_BYTES;
        match self.bypass_lines {
            None if is_full && self.hits < count => {
                self.clear();
                self.bypass_lines = Some(BYPASS_LINES);
            }
            Some(0) => self.clear(),
            _ if count > 2 * MAX_TEXTS || self.bytes.len() > 2 * MAX_BYTES => {
                let bypass_lines = self.bypass_lines;
                self.clear();
                self.bypass_lines = bypass_lines;
            }
            bypass if is_full || (bypass.is_some() && count > MAX_BYPASS_SERIES) => {
                // Keep the allocations, because the cache is refilled immediately.
                self.entries.clear();
                self.bytes.clear();
                self.by_text.clear();
                self.by_key.clear();
                self.hits = 0;
            }
            _ => {}
        }
    }

    /// Looks up a series by its raw text, including the trailing space. `hash` is the keyed hash of
    /// `text`.
    ///
    /// The trailing space is unescaped, so no text is a prefix of another and lengths need not be
    /// compared.
    #[inline]
    pub(crate) fn find(&self, text: &[u8], hash: u64) -> Option<usize> {
        debug_assert_eq!(text.last(), Some(&b' '));
        let hit = self.by_text.find(hash, |t| {
            t.hash == hash && self.bytes[t.start as usize..].starts_with(text)
        })?;
        Some(hit.series as usize)
    }

    /// Looks up the series of several lines of `body` at once.
    ///
    /// Thousands of series do not fit in the L1 or L2 cache. Each step runs for all lines before
    /// the next step starts, so that the CPU overlaps their cache misses.
    pub(crate) fn find_all(&mut self, body: &[u8], lines: &mut [LookaheadLine]) {
        if self.bypass_lines.is_some() {
            return;
        }

        for line in lines.iter_mut() {
            line.hash = keyed_hash(&body[line.start..=line.series_end]);
        }
        for line in lines.iter_mut() {
            if let Some(hit) = self.by_text.find(line.hash, |t| t.hash == line.hash) {
                (line.text, line.series) = (hit.start, hit.series as usize);
                self.hits += 1;
            }
        }

        for line in lines
            .iter_mut()
            .filter(|line| line.series != LookaheadLine::UNKNOWN)
        {
            line.table = self.table(line.series);
            line.routing_hash = self.routing_hash(line.series);
        }

        let hits = || {
            lines
                .iter()
                .filter(|line| line.series != LookaheadLine::UNKNOWN)
        };
        prefetch(hits().filter_map(|line| {
            self.bytes[line.text as usize..].get(..line.series_end - line.start)
        }));
        prefetch(hits().map(|line| self.key(line.series)));

        for line in lines
            .iter_mut()
            .filter(|line| line.series != LookaheadLine::UNKNOWN)
        {
            // On a hash collision the second text is treated as a miss.
            if !self.bytes[line.text as usize..].starts_with(&body[line.start..=line.series_end]) {
                line.series = LookaheadLine::UNKNOWN;
            }
        }
    }

    /// Inserts a raw text that is not cached yet, including its trailing space, unless texts are
    /// bypassed. `hash` is its keyed hash. Returns the index of its series.
    pub(crate) fn add(
        &mut self,
        text: &[u8],
        hash: u64,
        table: usize,
        key: &[u8],
        routing_hash: u64,
    ) -> usize {
        if self.bypass_lines.is_some() {
            return self.find_or_add_key(table, key, || routing_hash);
        }
        let start = self.bytes.len() as u32;
        self.bytes.extend_from_slice(text);
        let series = self.find_or_add_key(table, key, || routing_hash) as u32;
        self.by_text.insert_unique(
            hash,
            TextEntry {
                hash,
                start,
                series,
            },
            |t| t.hash,
        );
        series as usize
    }

    /// Returns the index of the series with this key, and inserts it if it is not cached.
    #[inline]
    pub(crate) fn find_or_add_key(
        &mut self,
        table: usize,
        key: &[u8],
        routing_hash: impl FnOnce() -> u64,
    ) -> usize {
        if let Some(lines) = &mut self.bypass_lines {
            *lines = lines.saturating_sub(1);
        }

        // A device has the same key in each of its tables, and these must not collide.
        let key_hash = keyed_hash(key) ^ (table as u64).wrapping_mul(TABLE_HASH_FACTOR);
        let existing = self
            .by_key
            .find(key_hash, |&i| {
                let entry = &self.entries[i as usize];
                entry.key_hash == key_hash
                    && entry.table == table as u32
                    && self.key(i as usize) == key
            })
            .copied();
        self.hits += usize::from(existing.is_some());

        let series = existing.unwrap_or_else(|| {
            let series = self.entries.len() as u32;
            self.entries.push(SeriesEntry {
                key_start: self.bytes.len() as u32,
                key_len: key.len() as u32,
                table: table as u32,
                buffer: 0,
                series_index: 0,
                unblocked_in: 0,
                batch_epoch: 0,
                routing_hash: routing_hash(),
                key_hash,
            });
            self.bytes.extend_from_slice(key);
            let entries = &self.entries;
            self.by_key
                .insert_unique(key_hash, series, |&i| entries[i as usize].key_hash);
            series
        });

        assert!(
            u32::try_from(self.bytes.len()).is_ok(),
            "the texts and keys of one body fit in 4 GiB"
        );
        series as usize
    }

    /// Returns the table of series `i`.
    #[inline]
    pub(crate) fn table(&self, i: usize) -> usize {
        self.entries[i].table as usize
    }

    /// Returns the routing hash of series `i`.
    #[inline]
    pub(crate) fn routing_hash(&self, i: usize) -> u64 {
        self.entries[i].routing_hash
    }

    /// Returns the shard buffer of series `i` and its index in that batch, if they were assigned in
    /// `batch_epoch`.
    #[inline]
    pub(crate) fn slot(&self, i: usize, batch_epoch: u64) -> Option<(usize, u32)> {
        let entry = &self.entries[i];
        (entry.batch_epoch == batch_epoch).then_some((entry.buffer as usize, entry.series_index))
    }

    /// Records the shard buffer and batch index of series `i` for `batch_epoch`.
    #[inline]
    pub(super) fn set_slot(
        &mut self,
        i: usize,
        batch_epoch: u64,
        (buffer, series_index): (usize, u32),
    ) {
        let entry = &mut self.entries[i];
        (entry.batch_epoch, entry.buffer, entry.series_index) =
            (batch_epoch, buffer as u32, series_index);
    }

    /// Starts a body whose erasure block has this `version`. A change resets all results of
    /// [`is_unblocked`](Self::is_unblocked).
    pub(super) fn set_block_version(&mut self, version: Option<(u64, u64)>) {
        if self.block_version != version {
            self.block_version = version;
            self.block_epoch = self.block_epoch.wrapping_add(1).max(1);
        }
    }

    /// Returns whether series `i` is known to belong to no erased device.
    #[inline]
    pub(super) fn is_unblocked(&self, i: usize) -> bool {
        self.entries[i].unblocked_in == self.block_epoch
    }

    pub(super) fn set_unblocked(&mut self, i: usize) {
        self.entries[i].unblocked_in = self.block_epoch;
    }

    /// Returns the key of series `i`.
    #[inline]
    pub(crate) fn key(&self, i: usize) -> &[u8] {
        let entry = &self.entries[i];
        &self.bytes[entry.key_start as usize..][..entry.key_len as usize]
    }
}

#[cfg(test)]
impl SeriesCache {
    /// Returns an empty cache that bypasses texts.
    pub(super) fn bypassing() -> SeriesCache {
        SeriesCache {
            bypass_lines: Some(BYPASS_LINES),
            ..SeriesCache::default()
        }
    }
}

/// The upcoming lines and the results of their series lookups.
#[derive(Default)]
pub(crate) struct Lookahead {
    pub(crate) lines: Vec<LookaheadLine>,
    /// Index of the first line that has not been consumed.
    pub(crate) next: usize,
    /// Offset of the first line that has not been scanned.
    pub(crate) scanned_until: usize,
}

impl Lookahead {
    /// Discards the lines of the previous body.
    pub(crate) fn clear(&mut self) {
        self.lines.clear();
        (self.next, self.scanned_until) = (0, 0);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn crafted_xxh3_collisions_do_not_collide() {
        let mut series = SeriesCache::default();
        for n in 0..1_000_u32 {
            // Setting two lower halves to xxh3's public secret makes the products zero, and the
            // upper halves have a constant sum.
            let mut text = [b' '; 300];
            for (at, secret, upper) in [
                (0, [0xb8, 0xfe, 0x6c, 0x39], n),
                (64, [0x7c, 0x01, 0x81, 0x2c], n.wrapping_neg()),
            ] {
                text[at..at + 4].copy_from_slice(&secret);
                text[at + 4..at + 8].copy_from_slice(&upper.to_le_bytes());
            }
            series.add(&text, keyed_hash(&text), 0, &text, 0);
        }
        let texts = series.by_text.iter().map(|text| (0, text.hash));
        let hashes: HashSet<_> = texts
            .chain(series.entries.iter().map(|entry| (1, entry.key_hash)))
            .collect();
        assert_eq!(hashes.len(), 2_000);
    }

    #[test]
    fn texts_are_bypassed_only_while_they_are_not_reused() {
        let add = |cache: &mut SeriesCache, n: usize| {
            let text = format!("{n} ").into_bytes();
            cache.add(&text, keyed_hash(&text), 0, &text, 0)
        };
        let mut cache = SeriesCache::default();
        (0..=MAX_TEXTS).for_each(|n| _ = add(&mut cache, n));
        cache.enforce_limits();
        let series = [7, 8, 7].map(|n| add(&mut cache, n));
        assert_eq!((series, cache.by_text.len()), ([0, 1, 0], 0));
        assert_eq!(cache.bypass_lines, Some(BYPASS_LINES - 3));

        cache.bypass_lines = Some(0);
        cache.enforce_limits();
        for n in 0..=MAX_TEXTS {
            add(&mut cache, n);
            cache.find_or_add_key(0, b"0 ", || 0);
        }
        assert_eq!(cache.by_text.len(), MAX_TEXTS + 1);
        cache.enforce_limits();
        assert_eq!((cache.entries.len(), cache.bypass_lines), (0, None));
    }
}
