//! Detects rows of one message, file or statement that would overwrite each other's values.
//!
//! Rows with equal tags and time are one row. If they disagree on a field, a column that identifies
//! the series is usually missing from the tags. Only hashes are remembered, in two generations of
//! limited size.
//!
//! Usually each row is later than all earlier ones of its series, and so repeats none. The rows are
//! therefore only appended, and are indexed once a row is out of that order.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::{BuildHasherDefault, Hasher};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::text::short_word;
use crate::{ColumnType, Timestamp};

/// Number of field values in the window, per row of it.
pub const VALUES_PER_ROW: usize = 8;
/// Approximate size in bytes of a remembered row without its fields, in a half-empty table.
const ROW_BYTES: usize = 40;
/// 2^64 divided by the golden ratio. It spreads the length of a value over a word.
const LENGTH_FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

/// Two rows with equal tags and time, and different values of a field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The columns whose values differ, in ascending order. Never empty.
    pub columns: Vec<u32>,
}

/// A row whose fields have not been remembered. See [`DuplicateCheck::defer_row`].
#[derive(Clone, Copy, Debug)]
pub struct DeferredRow {
    /// The caller's number of the row.
    pub number: usize,
    key: u64,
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
    /// The latest time by the hash of the series. It is `None` once the rows are indexed.
    latest_times: Option<RowMap<Timestamp>>,
    /// The number of each deferred row.
    deferred: RowMap<usize>,
    /// For a row whose time was repeated, a later time before which its series has no free one.
    next_free_times: RowMap<Timestamp>,
    /// See [`take_cost`](Self::take_cost).
    cost_bytes: usize,
    /// The sum of the hashes of the current row's tags.
    series: u64,
    fields: Vec<FieldHash>,
}

/// A map from the hash of the tags and the time of a row.
type RowMap<V> = HashMap<u64, V, BuildHasherDefault<KeyHasher>>;

#[derive(Clone, Copy)]
struct FieldHash {
    column: u32,
    hash: u32,
}

#[derive(Default)]
struct Generation {
    /// The offset in `records` of each row, once the rows are indexed.
    rows: RowMap<u32>,
    /// The key of each record, until then.
    unindexed: Vec<u64>,
    /// For each row, the offset of its list in `column_lists`, and then the hash of each field.
    records: Vec<u32>,
    /// Lists of columns, each preceded by its length. Consecutive rows share an equal list.
    column_lists: Vec<u32>,
    /// The offset of the last of those lists.
    last_list: usize,
    /// Number of field values in `records`.
    values: usize,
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
            latest_times: Some(RowMap::default()),
            deferred: RowMap::default(),
            next_free_times: RowMap::default(),
            cost_bytes: 0,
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
    #[inline(always)]
    pub fn field(&mut self, column: u32, value: &[u8]) {
        let bits = match short_word(value) {
            // The length tells a zero byte from the padding.
            Some(word) => word.wrapping_add(LENGTH_FACTOR.wrapping_mul(value.len() as u64)),
            None => xxh3_64_with_seed(value, 0),
        };
        self.field_bits(column, bits);
    }

    /// Like [`field`](Self::field), but faster for a value that has 64 bits.
    #[inline(always)]
    pub fn field_bits(&mut self, column: u32, bits: u64) {
        let hash = (mix(bits) >> 32) as u32;
        self.fields.push(FieldHash { column, hash });
    }

    /// Allocates space for `rows` further rows with `values` fields each.
    pub fn reserve(&mut self, rows: usize, values: usize) {
        match self.latest_times {
            Some(_) => self.current.unindexed.reserve(rows),
            None => self.current.rows.reserve(rows),
        }
        self.current.records.reserve(rows * (1 + values));
    }

    /// Allocates space for `rows` further deferred rows.
    pub fn reserve_deferred(&mut self, rows: usize) {
        self.deferred.reserve(rows);
    }

    /// Remembers only the tags and the time of the current row, whatever the window. Returns `false`
    /// instead if a deferred row has the same. Before it compares any row, the caller must then
    /// [restore](Self::restore_row) each row of [`take_deferred`](Self::take_deferred).
    #[inline]
    pub fn defer_row(&mut self, time: Timestamp, number: usize) -> bool {
        let Entry::Vacant(entry) = self.deferred.entry(self.key(time)) else {
            return false;
        };
        entry.insert(number);
        self.cost_bytes += ROW_BYTES;
        true
    }

    /// Removes the deferred rows, and returns them in the order of their numbers.
    pub fn take_deferred(&mut self) -> Vec<DeferredRow> {
        let rows = std::mem::take(&mut self.deferred).into_iter();
        let mut rows: Vec<_> = rows
            .map(|(key, number)| DeferredRow { number, key })
            .collect();
        rows.sort_unstable_by_key(|row| row.number);
        rows
    }

    /// Ends the current row, and remembers its fields as those of `row`.
    pub fn restore_row(&mut self, row: DeferredRow) {
        self.index_rows();
        self.remember(row.key);
        self.cost_bytes -= ROW_BYTES;
        self.discard_row();
    }

    /// Returns whether [`keep_row`](Self::keep_row) has moved a row with the tags of the current
    /// one past `time`.
    #[inline]
    pub fn has_moved_past(&self, time: Timestamp) -> bool {
        self.next_free_times.contains_key(&self.key(time))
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
        let result = self.compare_row(time);
        self.discard_row();
        result
    }

    /// Like [`finish_row`](Self::finish_row), but the row remains the current one, so that
    /// [`keep_row`](Self::keep_row) can follow a conflict.
    #[inline]
    pub fn compare_row(&mut self, time: Timestamp) -> Result<(), Conflict> {
        let key = self.key(time);
        if self.advance_series(time) || self.merge_earlier_row(key)? {
            self.remember(key);
        }
        Ok(())
    }

    /// Ends the current row without merging it. Returns the first nanosecond from `time` on at
    /// which no earlier row has its tags, or `None` if the window is full or the times end.
    pub fn keep_row(&mut self, time: Timestamp) -> Option<Timestamp> {
        self.index_rows();
        let is_complete = !self.is_full() && self.previous.rows.is_empty();
        let free = is_complete.then(|| self.take_free_time(time)).flatten();
        self.discard_row();
        free
    }

    /// Returns the size in bytes of what has been remembered or compared since the last call. A
    /// caller whose window has no limit charges it, which bounds both memory and work.
    #[inline]
    pub fn take_cost(&mut self) -> usize {
        std::mem::take(&mut self.cost_bytes)
    }

    /// Returns whether rows have left the window.
    pub fn has_forgotten(&self) -> bool {
        self.has_forgotten
    }

    /// Returns the approximate size in bytes.
    pub fn allocated_bytes(&self) -> usize {
        let series = self.latest_times.as_ref().map_or(0, RowMap::capacity);
        self.current.allocated_bytes() + self.previous.allocated_bytes() + series * 20
    }

    #[inline]
    fn key(&self, time: Timestamp) -> u64 {
        mix(time.0.cast_unsigned()).wrapping_add(self.series)
    }

    /// Returns whether all rows, including the current one at `time`, are in the order of their
    /// series. Otherwise, or if there are too many series, the rows are indexed from now on.
    #[inline]
    fn advance_series(&mut self, time: Timestamp) -> bool {
        let Some(latest_times) = &mut self.latest_times else {
            return false;
        };
        let is_in_order = latest_times.len() < self.window_rows / 2
            && latest_times
                .insert(self.series, time)
                .is_none_or(|latest| latest < time);
        if !is_in_order {
            self.index_rows();
        }
        is_in_order
    }

    #[inline]
    fn index_rows(&mut self) {
        if self.latest_times.take().is_some() {
            self.previous.index();
            self.current.index();
        }
    }

    /// Adds the fields of the earlier row with `key` to the current row, unless they conflict.
    /// Returns whether the result has a value that is not remembered yet.
    #[inline]
    fn merge_earlier_row(&mut self, key: u64) -> Result<bool, Conflict> {
        let Some(earlier) = self.current.get(key).or_else(|| self.previous.get(key)) else {
            return Ok(true);
        };

        let earlier_fields = earlier.len();
        self.cost_bytes += earlier_fields * size_of::<FieldHash>();
        let mut merged: Vec<FieldHash> = self.fields.iter().copied().chain(earlier).collect();
        merged.sort_unstable_by_key(|field| (field.column, field.hash));
        merged.dedup_by_key(|field| (field.column, field.hash));

        let pairs = merged.windows(2);
        let differing = pairs.filter(|pair| pair[0].column == pair[1].column);
        let columns: Vec<u32> = differing.map(|pair| pair[0].column).collect();
        if !columns.is_empty() {
            return Err(Conflict { columns });
        }
        self.fields = merged;
        Ok(self.fields.len() > earlier_fields)
    }

    /// Remembers the current row at the first free time of its series from `time` on.
    fn take_free_time(&mut self, time: Timestamp) -> Option<Timestamp> {
        let after = |time: Timestamp| time.0.checked_add(1).map(Timestamp);
        let mut free = time;
        while self.current.rows.contains_key(&self.key(free)) {
            let skipped = self.next_free_times.get(&self.key(free)).copied();
            free = skipped.or(after(free))?;
        }

        // Without this path compression, many repeats would take quadratic time.
        let mut taken = time;
        while taken < free {
            let skipped = self.next_free_times.insert(self.key(taken), after(free)?);
            self.cost_bytes += skipped.map_or(ROW_BYTES, |_| 0);
            taken = skipped.or(after(taken))?;
        }

        self.remember(self.key(free));
        Some(free)
    }

    #[inline]
    fn is_full(&self) -> bool {
        self.current.len() >= self.window_rows
            || self.current.values >= self.window_rows * VALUES_PER_ROW
    }

    #[inline]
    fn remember(&mut self, key: u64) {
        self.cost_bytes += ROW_BYTES + size_of_val(&self.fields[..]);
        if self.is_full() {
            self.has_forgotten |= self.previous.len() > 0;
            std::mem::swap(&mut self.current, &mut self.previous);
            self.current.clear();
        }

        let offset = self.current.push_record(&self.fields);
        if self.latest_times.is_some() {
            self.current.unindexed.push(key);
        } else {
            self.current.rows.insert(key, offset);
        }
    }
}

impl Generation {
    /// Returns the number of rows.
    #[inline]
    fn len(&self) -> usize {
        self.rows.len() + self.unindexed.len()
    }

    /// Returns the fields of the indexed row with `key`.
    #[inline]
    fn get(&self, key: u64) -> Option<impl ExactSizeIterator<Item = FieldHash> + '_> {
        let offset = *self.rows.get(&key)? as usize;
        let fields = self
            .columns_of(offset)
            .iter()
            .zip(&self.records[offset + 1..]);
        Some(fields.map(|(&column, &hash)| FieldHash { column, hash }))
    }

    /// Returns the columns of the record at `offset`.
    #[inline]
    fn columns_of(&self, offset: usize) -> &[u32] {
        let list = self.records[offset] as usize;
        &self.column_lists[list + 1..][..self.column_lists[list] as usize]
    }

    /// Appends a record, and returns its offset.
    #[inline]
    fn push_record(&mut self, fields: &[FieldHash]) -> u32 {
        let columns = || fields.iter().map(|field| field.column);
        let last = self.column_lists.get(self.last_list + 1..);
        if !last.is_some_and(|last| columns().eq(last.iter().copied())) {
            self.last_list = self.column_lists.len();
            self.column_lists.push(fields.len() as u32);
            self.column_lists.extend(columns());
        }

        let offset = self.records.len() as u32;
        self.records.push(self.last_list as u32);
        self.records.extend(fields.iter().map(|field| field.hash));
        self.values += fields.len();
        offset
    }

    /// Indexes the records, none of which is indexed yet.
    #[cold]
    fn index(&mut self) {
        let keys = std::mem::take(&mut self.unindexed);
        self.rows.reserve(keys.capacity());
        let mut offset = 0;
        for key in keys {
            self.rows.insert(key, offset as u32);
            offset += 1 + self.columns_of(offset).len();
        }
    }

    fn clear(&mut self) {
        self.rows.clear();
        self.unindexed.clear();
        self.records.clear();
        self.column_lists.clear();
        self.last_list = 0;
        self.values = 0;
    }

    fn allocated_bytes(&self) -> usize {
        self.rows.capacity() * 20
            + self.unindexed.capacity() * size_of::<u64>()
            + (self.records.capacity() + self.column_lists.capacity()) * size_of::<u32>()
    }
}

/// Permutes the integers, so that every bit affects the upper half (the finalizer of SplitMix64,
/// without its last step).
#[inline]
fn mix(bits: u64) -> u64 {
    let bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb)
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
    fn late_row_is_compared_with_the_ordered_rows_of_both_generations() {
        let cells = |time: i64| ["1,2", "1,2", "-,2", "-,-", "1,-"][time as usize % 5];
        for late in 20..35 {
            let mut check = DuplicateCheck::new(20);
            for time in 0..35 {
                for tag in ["a", "b"] {
                    assert!(add(&mut check, tag, time, cells(time)).is_empty());
                }
            }
            assert!(check.has_forgotten() && check.current.rows.is_empty());

            let expected: [&[u32]; 5] = [&[0, 1], &[0, 1], &[1], &[], &[0]];
            assert_eq!(
                add(&mut check, "b", late, "3,4"),
                expected[late as usize % 5]
            );
        }
    }

    #[test]
    fn rows_of_many_series_are_compared() {
        let mut check = DuplicateCheck::new(10);
        for series in 0..1_000 {
            assert!(add(&mut check, &series.to_string(), 1, "1").is_empty());
        }
        assert!(check.allocated_bytes() < 2_000);
        assert_eq!(add(&mut check, "995", 1, "1\0"), [0]);
    }

    #[test]
    fn kept_rows_get_free_times_until_the_window_is_full() {
        let mut check = DuplicateCheck::new(6);
        let kept = [5, 7, 5, 5, 6, 1, 1].map(|time| Some(check.keep_row(Timestamp(time))?.0));
        assert_eq!(kept[..6], [5, 7, 6, 8, 9, 1].map(Some));
        assert_eq!(kept[6], None);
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
