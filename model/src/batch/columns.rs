//! Column storage for a batch: typed values, one per row, and validity bitmaps.

use smallvec::SmallVec;

use crate::ids::ColumnId;
use crate::schema::ColumnType;

/// A vector of numbers that stores up to eight inline. Most requests have about ten columns but
/// only a few rows per shard.
pub type Numbers<T> = SmallVec<T, 8>;
/// Bitmap storage, 64 bits per word.
pub(super) type Words = SmallVec<u64, 2>;

/// A bitmap with one bit per row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bitmap {
    words: Words,
    len: usize,
}

impl Bitmap {
    /// Creates a bitmap of `len` bits, all set to `value`.
    pub fn filled(len: usize, value: bool) -> Bitmap {
        let mut bitmap = Bitmap::default();
        bitmap.extend(len, value);
        bitmap
    }

    /// Creates a bitmap with one bit per item, set where `is_set` returns true.
    pub fn from_predicate<T>(items: &[T], is_set: impl Fn(&T) -> bool) -> Bitmap {
        let word = |chunk: &[T]| {
            chunk
                .iter()
                .rev()
                .fold(0, |word, item| word << 1 | u64::from(is_set(item)))
        };
        Bitmap {
            words: items.chunks(64).map(word).collect(),
            len: items.len(),
        }
    }

    /// Returns the number of bits.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the bitmap has no bits.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the bit of row `i`.
    #[inline]
    pub fn get(&self, i: usize) -> bool {
        debug_assert!(i < self.len);
        self.words[i / 64] >> (i % 64) & 1 == 1
    }

    /// Appends one bit.
    #[inline]
    pub fn push(&mut self, value: bool) {
        if self.len.is_multiple_of(64) {
            self.words.push(0);
        }
        if value {
            let last = self.words.len() - 1;
            self.words[last] |= 1 << (self.len % 64);
        }
        self.len += 1;
    }

    /// Sets the bit of row `i`.
    #[inline]
    pub fn set(&mut self, i: usize, value: bool) {
        debug_assert!(i < self.len);
        let mask = 1 << (i % 64);
        if value {
            self.words[i / 64] |= mask;
        } else {
            self.words[i / 64] &= !mask;
        }
    }

    /// Appends `n` bits, all set to `value`.
    pub fn extend(&mut self, n: usize, value: bool) {
        let mut remaining = n;
        while remaining > 0 && !self.len.is_multiple_of(64) {
            self.push(value);
            remaining -= 1;
        }
        self.words.resize(
            self.words.len() + remaining.div_ceil(64),
            if value { u64::MAX } else { 0 },
        );
        self.len += remaining;
        self.clear_unused_bits();
    }

    /// Appends the bits `start..end` of another bitmap.
    pub fn extend_range(&mut self, from: &Bitmap, start: usize, end: usize) {
        debug_assert!(start <= end && end <= from.len);
        let mut pos = start;
        while pos < end {
            // Copy as many bits as fit in the last word of `self`. They may span two source words.
            let free_bits = 64 - self.len % 64;
            let n = free_bits.min(end - pos);
            let word = pos / 64;
            let shift = pos % 64;
            let mut bits = from.words[word] >> shift;
            if shift + n > 64 {
                bits |= from.words[word + 1] << (64 - shift);
            }
            if n < 64 {
                bits &= (1 << n) - 1;
            }

            if free_bits == 64 {
                self.words.push(bits);
            } else {
                let last = self.words.len() - 1;
                self.words[last] |= bits << (64 - free_bits);
            }
            self.len += n;
            pos += n;
        }
    }

    /// Returns the number of set bits.
    pub fn count(&self) -> usize {
        self.words.iter().map(|w| w.count_ones() as usize).sum()
    }

    /// Returns the underlying words, least significant bit first. Bits past [`len`](Bitmap::len)
    /// are 0.
    pub fn words(&self) -> &[u64] {
        &self.words
    }

    /// Removes all bits, retaining the allocation.
    pub fn clear(&mut self) {
        self.words.clear();
        self.len = 0;
    }

    pub(super) fn from_words(words: Words, len: usize) -> Bitmap {
        let mut bitmap = Bitmap { words, len };
        bitmap.clear_unused_bits();
        bitmap
    }

    fn clear_unused_bits(&mut self) {
        if !self.len.is_multiple_of(64)
            && let Some(last) = self.words.last_mut()
        {
            *last &= (1 << (self.len % 64)) - 1;
        }
    }
}

/// A column of strings, stored as concatenated bytes and end offsets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Strings {
    /// The concatenated strings, in UTF-8.
    pub bytes: Vec<u8>,
    /// End offset of each string in `bytes`.
    pub ends: Vec<u32>,
}

impl Strings {
    /// Returns the string of row `i`.
    pub fn get(&self, i: usize) -> &str {
        let start = if i == 0 { 0 } else { self.ends[i - 1] as usize };
        std::str::from_utf8(&self.bytes[start..self.ends[i] as usize])
            .expect("strings are validated on insertion")
    }

    /// Appends a string.
    pub fn push(&mut self, value: &str) {
        self.bytes.extend_from_slice(value.as_bytes());
        self.ends.push(self.bytes.len() as u32);
    }
}

/// The values of one field column. A null row holds a placeholder: 0, false or the empty string.
#[derive(Clone, Debug, PartialEq)]
pub enum Values {
    /// 64-bit floats.
    F64(Numbers<f64>),
    /// Signed integers.
    I64(Numbers<i64>),
    /// Unsigned integers.
    U64(Numbers<u64>),
    /// Booleans.
    Bool(Bitmap),
    /// Strings.
    Str(Strings),
}

impl Values {
    /// Creates an empty column of the given type.
    pub fn new(kind: ColumnType) -> Values {
        Values::with_capacity(kind, 0)
    }

    /// Creates an empty column of the given type with capacity for `rows` rows.
    pub fn with_capacity(kind: ColumnType, rows: usize) -> Values {
        match kind {
            ColumnType::F64 => Values::F64(Numbers::with_capacity(rows)),
            ColumnType::I64 => Values::I64(Numbers::with_capacity(rows)),
            ColumnType::U64 => Values::U64(Numbers::with_capacity(rows)),
            ColumnType::Bool => Values::Bool(Bitmap {
                words: Words::with_capacity(rows.div_ceil(64)),
                len: 0,
            }),
            ColumnType::Str => Values::Str(Strings {
                bytes: Vec::new(),
                ends: Vec::with_capacity(rows),
            }),
        }
    }

    /// Returns the column type.
    pub fn kind(&self) -> ColumnType {
        match self {
            Values::F64(_) => ColumnType::F64,
            Values::I64(_) => ColumnType::I64,
            Values::U64(_) => ColumnType::U64,
            Values::Bool(_) => ColumnType::Bool,
            Values::Str(_) => ColumnType::Str,
        }
    }

    /// Returns the number of rows.
    #[inline]
    pub fn len(&self) -> usize {
        match self {
            Values::F64(v) => v.len(),
            Values::I64(v) => v.len(),
            Values::U64(v) => v.len(),
            Values::Bool(v) => v.len(),
            Values::Str(v) => v.ends.len(),
        }
    }

    /// Returns whether the column has no rows.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Appends `n` placeholders.
    pub fn extend_empty(&mut self, n: usize) {
        match self {
            Values::F64(v) => v.resize(v.len() + n, 0.0),
            Values::I64(v) => v.resize(v.len() + n, 0),
            Values::U64(v) => v.resize(v.len() + n, 0),
            Values::Bool(v) => v.extend(n, false),
            Values::Str(v) => {
                let end = v.bytes.len() as u32;
                v.ends.resize(v.ends.len() + n, end);
            }
        }
    }

    /// Appends the rows `start..end` of `from`. Returns their size in bytes, counting one byte per
    /// boolean.
    ///
    /// Both must have the same type, or one must hold floats and the other integers. The result
    /// then holds floats. That case arises around the widening of a column, in either order.
    pub fn extend_range(&mut self, from: &Values, start: usize, end: usize) -> usize {
        match (self, from) {
            (Values::F64(to), Values::F64(from)) => append(to, &from[start..end]),
            (Values::I64(to), Values::I64(from)) => append(to, &from[start..end]),
            (Values::U64(to), Values::U64(from)) => append(to, &from[start..end]),
            (Values::Bool(to), Values::Bool(from)) => {
                to.extend_range(from, start, end);
                end - start
            }
            (Values::Str(to), Values::Str(from)) if start < end => {
                let first = if start == 0 { 0 } else { from.ends[start - 1] };
                let bytes = &from.bytes[first as usize..from.ends[end - 1] as usize];
                let ends = &from.ends[start..end];
                let base = to.bytes.len() as u32;
                to.bytes.extend_from_slice(bytes);
                to.ends.extend(ends.iter().map(|end| end - first + base));
                size_of_val(bytes) + size_of_val(ends)
            }
            (Values::Str(_), Values::Str(_)) => 0,
            (to, from) => to.extend_as_floats(from, start, end),
        }
    }

    #[cold]
    fn extend_as_floats(&mut self, from: &Values, start: usize, end: usize) -> usize {
        if self.kind().is_integer() {
            *self = Values::F64((0..self.len()).map(|row| self.float(row)).collect());
        }
        let Values::F64(floats) = self else {
            unreachable!("column types must match")
        };
        floats.extend((start..end).map(|row| from.float(row)));
        (end - start) * size_of::<f64>()
    }

    /// Returns the number in row `row` as a float.
    ///
    /// # Panics
    ///
    /// Panics if the column does not hold numbers.
    #[inline]
    pub fn float(&self, row: usize) -> f64 {
        match self {
            Values::F64(v) => v[row],
            Values::I64(v) => v[row] as f64,
            Values::U64(v) => v[row] as f64,
            Values::Bool(_) | Values::Str(_) => unreachable!("column types must match"),
        }
    }

    /// Appends the rows of `from` at the indices `rows`. Both columns must have the same type.
    pub fn extend_from(&mut self, from: &Values, rows: &[u32]) {
        match (self, from) {
            (Values::F64(to), Values::F64(from)) => {
                to.extend(rows.iter().map(|&r| from[r as usize]))
            }
            (Values::I64(to), Values::I64(from)) => {
                to.extend(rows.iter().map(|&r| from[r as usize]))
            }
            (Values::U64(to), Values::U64(from)) => {
                to.extend(rows.iter().map(|&r| from[r as usize]))
            }
            (Values::Bool(to), Values::Bool(from)) => {
                rows.iter().for_each(|&r| to.push(from.get(r as usize)))
            }
            (Values::Str(to), Values::Str(from)) => {
                for &row in rows {
                    let row = row as usize;
                    let start = if row == 0 {
                        0
                    } else {
                        from.ends[row - 1] as usize
                    };
                    to.bytes
                        .extend_from_slice(&from.bytes[start..from.ends[row] as usize]);
                    to.ends.push(to.bytes.len() as u32);
                }
            }
            _ => unreachable!("column types must match"),
        }
    }
}

/// Appends `numbers` and returns their size in bytes. For a few elements, pushing is faster than a
/// bulk copy.
fn append<T: Copy>(to: &mut Numbers<T>, numbers: &[T]) -> usize {
    match numbers.len() {
        ..=8 => numbers.iter().for_each(|&number| to.push(number)),
        _ => to.extend(numbers),
    }
    size_of_val(numbers)
}

/// One field column of a batch.
#[derive(Clone, Debug, PartialEq)]
pub struct FieldColumn {
    /// Id of the column in its table.
    pub id: ColumnId,
    /// One value per row.
    pub values: Values,
    /// Validity bitmap; `None` if no row is null.
    pub valid: Option<Bitmap>,
}

impl FieldColumn {
    /// Returns whether row `i` is non-null.
    #[inline]
    pub fn is_valid(&self, i: usize) -> bool {
        self.valid.as_ref().is_none_or(|v| v.get(i))
    }
}
