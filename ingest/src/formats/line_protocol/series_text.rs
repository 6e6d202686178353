//! The fast path's parser for a series text, `table,tag=value…`, that is not in the series cache.
//!
//! With more devices than the cache holds, it runs for every line. Each tag name is compared with
//! the one that the table's previous text had in its place, and values are scanned eight bytes at a
//! time. Texts with escapes, control characters or new tags are left to the general parser.

use model::{ColumnKind, routing_hash};

use crate::rows::numbers::load_word;
use crate::rows::series_cache::LookaheadLine;
use crate::rows::table_cache::{CachedTable, TagPrediction};
use crate::rows::{MAX_SERIES_KEY_BYTES, Parser};

impl Parser {
    /// Resolves the series text of a line of `text` that missed the cache during lookahead. Returns
    /// the series and its table, or `None` if the line needs the general parser.
    #[inline(never)]
    pub(super) fn resolve_uncached_series(
        &mut self,
        text: &str,
        line: &LookaheadLine,
    ) -> Option<(usize, usize)> {
        let bytes = text.as_bytes();
        // The only space in it is its last byte, so no scan or comparison below goes beyond it.
        let series_text = &bytes[line.start..=line.series_end];
        if let Some(series) = self.series.find(series_text, line.hash) {
            return Some((series, self.series.table(series)));
        }
        if series_text[0] == b'#' || series_text.len() > MAX_SERIES_KEY_BYTES / 2 {
            return None;
        }

        let mut end = find_delimiter(bytes, line.start);
        let table_index = self.tables.find(&text[line.start..end])?;
        let table = self.tables.get(table_index);

        self.raw_tags.clear();
        while bytes[end] == b',' {
            let (position, start) = match table.tag_predictions.get(self.raw_tags.len()) {
                Some(tag) if bytes[end..].starts_with(&tag.prefix) => {
                    (tag.position, end + tag.prefix.len())
                }
                _ => look_up_tag(table, text, end, self.raw_tags.len())?,
            };
            end = find_delimiter(bytes, start);
            if end == start {
                return None;
            }
            self.raw_tags.push((position, start..end));
        }
        if end != line.series_end {
            return None;
        }

        self.raw_tags
            .sort_unstable_by_key(|(position, _)| *position);
        self.key.clear();
        let mut next = 0;
        for (position, value) in &self.raw_tags {
            // The subtraction fails for a duplicate tag.
            let absent = usize::from(position.checked_sub(next)?);
            self.key.resize(self.key.len() + absent, 0);
            // The value has no NUL, so this equals `write_key_component`.
            self.key.push(1);
            self.key.extend_from_slice(&bytes[value.clone()]);
            self.key.extend_from_slice(&[0, 0]);
            next = position + 1;
        }

        // Leave keys with many absent tags to the general parser, which caches them only for
        // accepted lines and charges them to the cell budget.
        if self.key.len() > series_text.len() {
            return None;
        }

        let routing = routing_hash(table.schema.database, &self.key);
        let cache = &mut self.series;
        let series = cache.add(series_text, line.hash, table_index, &self.key, routing);
        Some((series, table_index))
    }
}

/// Looks up the tag after the comma at `comma`, and predicts it as tag `number` of the table's next
/// text. Returns its position in the series key and the offset of its value.
#[cold]
fn look_up_tag(
    table: &mut CachedTable,
    text: &str,
    comma: usize,
    number: usize,
) -> Option<(u16, usize)> {
    let bytes = text.as_bytes();
    let equals = find_delimiter(bytes, comma + 1);
    // A text with more tags than the table has columns repeats one.
    if bytes[equals] != b'=' || number >= table.columns.len() {
        return None;
    }
    let column = table.column(&text[comma + 1..equals])?;
    let ColumnKind::Tag { position } = table.columns[column].kind else {
        return None;
    };
    let prediction = TagPrediction {
        prefix: bytes[comma..=equals].into(),
        position,
    };
    match table.tag_predictions.get_mut(number) {
        Some(outdated) => *outdated = prediction,
        None => table.tag_predictions.push(prediction),
    }
    Some((position, equals + 1))
}

/// Returns the offset of the first comma, equals sign, backslash, space or lower byte from `at` on,
/// or the length of `bytes` if there is none.
#[inline]
fn find_delimiter(bytes: &[u8], mut at: usize) -> usize {
    const LOW_BITS: u64 = u64::from_le_bytes([0x01; 8]);
    const HIGH_BITS: u64 = u64::from_le_bytes([0x80; 8]);
    // Marks the bytes below `limit` in their high bit. It is exact up to the first such byte.
    let below = |word: u64, limit: u8| word.wrapping_sub(LOW_BITS * u64::from(limit)) & !word;
    loop {
        let word = load_word(bytes, at);
        let equal = |byte: u8| below(word ^ (LOW_BITS * u64::from(byte)), 1);
        let found = (below(word, b' ' + 1) | equal(b',') | equal(b'=') | equal(b'\\')) & HIGH_BITS;
        if found != 0 {
            return at + found.trailing_zeros() as usize / 8;
        }
        at += 8;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delimiter_is_found_at_every_offset() {
        for byte in 0..=u8::MAX {
            let is_delimiter = byte <= b' ' || matches!(byte, b',' | b'=' | b'\\');
            for offset in 0..19 {
                let mut bytes = [b'!'; 19];
                bytes[offset] = byte;
                let expected = if is_delimiter { offset } else { bytes.len() };
                assert_eq!(find_delimiter(&bytes, 0), expected, "{byte} at {offset}");
            }
        }
    }
}
