//! Detects rows of one file or statement that would overwrite each other's values.
//!
//! Rows with equal tags and time are one row. If they disagree on a field, a column that identifies
//! the series is usually missing from the tags. Only hashes are remembered, in two generations of
//! limited size.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{ColumnType, Timestamp};

/// Number of field values in the window, per row of it.
pub const VALUES_PER_ROW: usize = 8;

/// Two rows with equal tags and time, and different values of a field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The columns whose values differ, in ascending order. Never empty.
    pub columns: Vec<u32>,
}

/// Compares each row with the rows before it.
///
/// Pass the values of a row to [`tag`](Self::tag) and [`field`](Self::field) in any order, leaving
/// out NULLs, and then call [`finish_row`](Self::finish_row). The caller numbers the columns.
pub struct DuplicateCheck {
    window_rows: usize,
    current: Generation,
    previous: Generation,
    has_forgotten: bool,
    /// The sum of the hashes of the current row's tags.
    series: u64,
    fields: Vec<FieldHash>,
}

#[derive(Clone, Copy)]
struct FieldHash {
    column: u32,
    hash: u32,
}

#[derive(Default)]
struct Generation {
    /// The range of `fields` of each row, by the hash of its tags and time.
    rows: HashMap<u64, (u32, u32), BuildHasherDefault<KeyHasher>>,
    fields: Vec<FieldHash>,
}

impl DuplicateCheck {
    /// Creates a check that remembers at least the last `window_rows` rows, or the last
    /// `window_rows` × [`VALUES_PER_ROW`] field values if that is fewer rows. It grows to at most
    /// about 200 bytes per row of the window.
    pub fn new(window_rows: usize) -> DuplicateCheck {
        DuplicateCheck {
            window_rows,
            current: Generation::default(),
            previous: Generation::default(),
            has_forgotten: false,
            series: 0,
            fields: Vec::new(),
        }
    }

    /// Adds a tag to the current row. An empty value is absent.
    #[inline]
    pub fn tag(&mut self, column: u32, value: &[u8]) {
        if !value.is_empty() {
            let hash = xxh3_64_with_seed(value, column.into());
            self.series = self.series.wrapping_add(hash);
        }
    }

    /// Adds a field to the current row. Equal values must have equal bytes.
    #[inline]
    pub fn field(&mut self, column: u32, value: &[u8]) {
        let hash = xxh3_64_with_seed(value, 0) as u32;
        self.fields.push(FieldHash { column, hash });
    }

    /// Returns a hash of the tags of the current row.
    #[inline]
    pub fn series(&self) -> u64 {
        self.series
    }

    /// Forgets the values of the current row.
    #[inline]
    pub fn discard_row(&mut self) {
        self.series = 0;
        self.fields.clear();
    }

    /// Ends the current row, whose timestamp is `time`.
    ///
    /// # Errors
    ///
    /// Fails if an earlier row with the same tags and time has another value in one of its fields.
    /// The row is not remembered in that case.
    pub fn finish_row(&mut self, time: Timestamp) -> Result<(), Conflict> {
        let key = xxh3_64_with_seed(&time.0.to_le_bytes(), self.series);
        let result = self.merge_earlier_row(key).map(|is_new| {
            if is_new {
                self.remember(key);
            }
        });
        self.discard_row();
        result
    }

    /// Returns whether rows have left the window.
    pub fn has_forgotten(&self) -> bool {
        self.has_forgotten
    }

    /// Returns the approximate size in bytes.
    pub fn allocated_bytes(&self) -> usize {
        self.current.allocated_bytes() + self.previous.allocated_bytes()
    }

    /// Adds the fields of the earlier row with `key` to the current row. Returns whether the result
    /// has a value that is not remembered yet.
    fn merge_earlier_row(&mut self, key: u64) -> Result<bool, Conflict> {
        let Some(earlier) = self.current.get(key).or_else(|| self.previous.get(key)) else {
            return Ok(true);
        };

        self.fields.extend_from_slice(earlier);
        self.fields
            .sort_unstable_by_key(|field| (field.column, field.hash));
        self.fields.dedup_by_key(|field| (field.column, field.hash));

        let pairs = self.fields.windows(2);
        let differing = pairs.filter(|pair| pair[0].column == pair[1].column);
        let columns: Vec<u32> = differing.map(|pair| pair[0].column).collect();
        if columns.is_empty() {
            Ok(self.fields.len() > earlier.len())
        } else {
            Err(Conflict { columns })
        }
    }

    fn remember(&mut self, key: u64) {
        if self.current.rows.len() >= self.window_rows
            || self.current.fields.len() >= self.window_rows * VALUES_PER_ROW
        {
            self.has_forgotten |= !self.previous.rows.is_empty();
            std::mem::swap(&mut self.current, &mut self.previous);
            self.current.rows.clear();
            self.current.fields.clear();
        }

        let start = self.current.fields.len() as u32;
        self.current.fields.extend_from_slice(&self.fields);
        let end = self.current.fields.len() as u32;
        self.current.rows.insert(key, (start, end));
    }
}

impl Generation {
    #[inline]
    fn get(&self, key: u64) -> Option<&[FieldHash]> {
        let &(start, end) = self.rows.get(&key)?;
        Some(&self.fields[start as usize..end as usize])
    }

    fn allocated_bytes(&self) -> usize {
        self.rows.capacity() * 20 + self.fields.capacity() * size_of::<FieldHash>()
    }
}

/// Hashes a key with the secret of this process, so that input cannot choose its buckets.
#[derive(Default)]
struct KeyHasher(u64);

impl Hasher for KeyHasher {
    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        self.0 = crate::keyed_hash(bytes);
    }

    #[inline]
    fn finish(&self) -> u64 {
        self.0
    }
}

/// Returns the column that most likely identifies the series, among the columns of a [`Conflict`]
/// with their names and types: one that is named like an identifier, else text, else an integer.
/// Returns `None` if only measurements differ, so that the rows are probably real duplicates.
pub fn suggest_tag<'a>(
    columns: impl IntoIterator<Item = (&'a str, ColumnType)>,
) -> Option<&'a str> {
    let columns: Vec<(&str, ColumnType)> = columns.into_iter().collect();
    let is_identifier = |name: &str| {
        let last_word = name.rsplit(['_', ' ', '-', '.']).next().unwrap_or(name);
        last_word.eq_ignore_ascii_case("id") || name.ends_with("Id") || name.ends_with("ID")
    };

    let by_name = columns.iter().find(|(name, _)| is_identifier(name));
    let text = || columns.iter().find(|(_, kind)| *kind == ColumnType::Str);
    let integer = || {
        let first = columns.first().filter(|(_, kind)| kind.is_integer());
        first.filter(|_| columns.len() > 1)
    };
    by_name
        .or_else(text)
        .or_else(integer)
        .map(|(name, _)| *name)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds a row with one tag, whose fields are the cells that are not `-`.
    fn add(check: &mut DuplicateCheck, tag: &str, time: i64, cells: &str) -> Vec<u32> {
        check.tag(9, tag.as_bytes());
        for (column, cell) in (0..).zip(cells.split(',')).filter(|(_, cell)| *cell != "-") {
            check.field(column, cell.as_bytes());
        }
        let conflict = check.finish_row(Timestamp(time)).err();
        conflict.map_or(Vec::new(), |conflict| conflict.columns)
    }

    #[test]
    fn only_different_values_of_one_field_conflict() {
        let mut check = DuplicateCheck::new(100);
        for (tag, time, cells, expected) in [
            ("a", 1, "1,-,-", &[][..]),
            ("b", 1, "2,-,-", &[]),
            ("a", 2, "3,-,-", &[]),
            ("a", 1, "1,-,-", &[]),
            ("a", 1, "-,5,-", &[]),
            ("a", 1, "1,6,7", &[1]),
            ("a", 1, "2,6,8", &[0, 1]),
        ] {
            assert_eq!(add(&mut check, tag, time, cells), expected, "{cells}");
        }
    }

    #[test]
    fn window_is_bounded_and_covers_the_promised_rows() {
        let mut check = DuplicateCheck::new(10);
        for time in 0..1_000 {
            assert!(add(&mut check, "a", time, "1").is_empty());
            assert_eq!(add(&mut check, "a", (time - 9).max(0), "2"), [0]);
        }
        assert!(check.has_forgotten() && check.allocated_bytes() < 2_000);
    }

    #[test]
    fn identifier_is_suggested_before_text_and_never_a_measurement() {
        use ColumnType::{F64, I64, Str};
        let suggest = |columns: &[(&'static str, ColumnType)]| suggest_tag(columns.to_vec());
        assert_eq!(suggest(&[("state", Str), ("id", F64)]), Some("id"));
        assert_eq!(suggest(&[("v", F64), ("room", Str)]), Some("room"));
        assert_eq!(suggest(&[("channel", I64), ("v", F64)]), Some("channel"));
        assert_eq!(suggest(&[("humid", F64), ("steps", I64)]), None);
    }
}
