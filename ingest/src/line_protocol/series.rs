//! Series that lines have named: raw `table,tag=value…` text of a line to its key, hash and table.
//!
//! A series that is known costs one hash and one comparison; its tags are not looked at. The same tags in another order
//! or with other escapes are another text but the same series. Numbers within a batch are kept here too, stamped with the
//! body they belong to.
//!
//! During a body nothing is forgotten, for a key must not stand twice in a batch; between bodies the bounds hold.

use hashbrown::HashTable;
use model::{secret_hash, touch};

/// Texts kept between bodies.
const MAX_TEXTS: usize = 64 * 1024;
/// Bytes of texts and keys kept between bodies.
const MAX_BYTES: usize = 16 << 20;

/// One series.
struct Entry {
    /// Where its key is in `bytes`.
    key_start: u32,
    key_len: u32,
    table: u32,
    /// Its part of the table's rows in body `body`, and its number there.
    part: u32,
    number: u32,
    body: u64,
    routing_hash: u64,
    key_hash: u64,
}

/// One raw text: where it starts, and its series.
#[derive(Clone, Copy)]
struct Text {
    hash: u64,
    start: u32,
    series: u32,
}

/// The series text of a line that is looked up before its turn.
#[derive(Clone, Copy)]
pub(super) struct Ahead {
    /// Where the line starts in the body.
    pub(super) start: usize,
    /// The space behind its series text.
    pub(super) series_end: usize,
    /// Its series, or [`Ahead::UNKNOWN`], the table that this belongs to, and its routing hash.
    pub(super) series: usize,
    pub(super) table: usize,
    pub(super) routing_hash: u64,
    /// The secret hash of its series text.
    pub(super) hash: u64,
    text: u32,
}

impl Ahead {
    /// No series that is known.
    pub(super) const UNKNOWN: usize = usize::MAX;

    /// A line of which nothing is known yet.
    pub(super) fn new(start: usize, series_end: usize) -> Ahead {
        Ahead { start, series_end, series: Ahead::UNKNOWN, table: 0, routing_hash: 0, hash: 0, text: 0 }
    }
}

/// The series that a parser remembers.
#[derive(Default)]
pub(super) struct Series {
    entries: Vec<Entry>,
    /// Each text, the space behind it, and its key where that is new.
    bytes: Vec<u8>,
    by_text: HashTable<Text>,
    by_key: HashTable<u32>,
}

impl Series {
    /// Forgets everything.
    pub(super) fn clear(&mut self) {
        *self = Series::default();
    }

    /// Keeps the bounds; called between bodies.
    pub(super) fn bound(&mut self) {
        if self.by_text.len() > 2 * MAX_TEXTS || self.bytes.len() > 2 * MAX_BYTES {
            self.clear();
        } else if self.by_text.len() > MAX_TEXTS || self.bytes.len() > MAX_BYTES {
            // A fleet that is larger fills the same memory again at once.
            self.entries.clear();
            self.bytes.clear();
            self.by_text.clear();
            self.by_key.clear();
        }
    }

    /// The entry of the raw text that ends with the last byte but one of `text`; the last is the space behind it. `hash` is its secret one.
    ///
    /// With its space no text is the start of another, for that space is unescaped: so lengths need not be compared.
    #[inline]
    pub(super) fn find(&self, text: &[u8], hash: u64) -> Option<usize> {
        debug_assert_eq!(text.last(), Some(&b' '));
        let found = self.by_text.find(hash, |t| t.hash == hash && self.bytes[t.start as usize..].starts_with(text))?;
        Some(found.series as usize)
    }

    /// The same for some lines of `body` together.
    ///
    /// Thousands of series do not fit into a near cache. Each step is taken for all lines before the next one, so that a
    /// processor waits for the memory of many at a time and not of one after the other.
    pub(super) fn find_all(&self, body: &[u8], lines: &mut [Ahead]) {
        for line in lines.iter_mut() {
            line.hash = secret_hash(&body[line.start..=line.series_end]);
        }
        for line in lines.iter_mut() {
            if let Some(found) = self.by_text.find(line.hash, |t| t.hash == line.hash) {
                (line.text, line.series) = (found.start, found.series as usize);
            }
        }
        for line in lines.iter_mut().filter(|line| line.series != Ahead::UNKNOWN) {
            line.table = self.table(line.series);
            line.routing_hash = self.routing_hash(line.series);
        }
        let found = || lines.iter().filter(|line| line.series != Ahead::UNKNOWN);
        touch(found().filter_map(|line| self.bytes[line.text as usize..].get(..line.series_end - line.start)));
        touch(found().map(|line| self.key(line.series)));
        for line in lines.iter_mut().filter(|line| line.series != Ahead::UNKNOWN) {
            // Of two texts with one hash the second is not found here.
            if !self.bytes[line.text as usize..].starts_with(&body[line.start..=line.series_end]) {
                line.series = Ahead::UNKNOWN;
            }
        }
    }

    /// Remembers a raw text, with its space and its secret hash, that is not known yet; gives the entry that stands for its series.
    pub(super) fn add(&mut self, text: &[u8], hash: u64, table: usize, key: &[u8], routing_hash: u64) -> usize {
        let key_hash = secret_hash(key);
        let known = self.by_key.find(key_hash, |&i| {
            let entry = &self.entries[i as usize];
            entry.key_hash == key_hash && entry.table == table as u32 && self.key(i as usize) == key
        });
        let known = known.copied();
        let start = self.bytes.len() as u32;
        self.bytes.extend_from_slice(text);
        let series = known.unwrap_or_else(|| {
            let series = self.entries.len() as u32;
            let (key_start, key_len, table) = (self.bytes.len() as u32, key.len() as u32, table as u32);
            self.bytes.extend_from_slice(key);
            self.entries.push(Entry { key_start, key_len, table, part: 0, number: 0, body: 0, routing_hash, key_hash });
            let entries = &self.entries;
            self.by_key.insert_unique(key_hash, series, |&i| entries[i as usize].key_hash);
            series
        });
        assert!(u32::try_from(self.bytes.len()).is_ok(), "a body's texts and keys are bounded");
        self.by_text.insert_unique(hash, Text { hash, start, series }, |t| t.hash);
        series as usize
    }

    /// The table of entry `i`.
    #[inline]
    pub(super) fn table(&self, i: usize) -> usize {
        self.entries[i].table as usize
    }

    /// The routing hash of entry `i`.
    #[inline]
    pub(super) fn routing_hash(&self, i: usize) -> u64 {
        self.entries[i].routing_hash
    }

    /// The part of its table's rows of body `body` that entry `i` stands in and its number there, if it has them.
    #[inline]
    pub(super) fn place(&self, i: usize, body: u64) -> Option<(usize, u32)> {
        let entry = &self.entries[i];
        (entry.body == body).then_some((entry.part as usize, entry.number))
    }

    /// Gives entry `i` its place in body `body`.
    #[inline]
    pub(super) fn set_place(&mut self, i: usize, body: u64, (part, number): (usize, u32)) {
        let entry = &mut self.entries[i];
        (entry.body, entry.part, entry.number) = (body, part as u32, number);
    }

    /// The key of entry `i`, the first with it.
    #[inline]
    pub(super) fn key(&self, i: usize) -> &[u8] {
        let entry = &self.entries[i];
        &self.bytes[entry.key_start as usize..][..entry.key_len as usize]
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn texts_that_were_chosen_to_have_one_hash_have_many_here() {
        let mut series = Series::default();
        for n in 0..1_000_u32 {
            // Two lower halves as in the public secret of xxh3 make the products 0, and the upper ones have the same sum.
            let mut text = [b' '; 300];
            for (at, secret, upper) in [(0, [0xb8, 0xfe, 0x6c, 0x39], n), (64, [0x7c, 0x01, 0x81, 0x2c], n.wrapping_neg())] {
                text[at..at + 4].copy_from_slice(&secret);
                text[at + 4..at + 8].copy_from_slice(&upper.to_le_bytes());
            }
            series.add(&text, secret_hash(&text), 0, &text, 0);
        }
        let texts = series.by_text.iter().map(|text| (0, text.hash));
        let hashes: HashSet<_> = texts.chain(series.entries.iter().map(|entry| (1, entry.key_hash))).collect();
        assert_eq!(hashes.len(), 2_000);
    }
}
