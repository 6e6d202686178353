//! Binary encoding of [`PointBatch`]. The layout is documented in the parent module. Decoding never
//! panics on untrusted input.

use std::convert::identity;

use super::packing::{Decimals, SplitKeys};
use super::{Bitmap, FieldColumn, MAX_ROWS, Numbers, PointBatch, Strings, Values};
use crate::error::DecodeError;
use crate::ids::{ColumnId, TableId};
use crate::schema::ColumnType;

/// The bit of `row_series_width` that marks packed keys.
const PACKED_KEYS: u8 = 0x80;
/// The flags of a column.
const HAS_NULLS: u8 = 1;
const PACKED_FLOATS: u8 = 2;

impl PointBatch {
    /// Returns an upper bound on the size of either encoding in bytes. It is also about the memory
    /// that the rows take.
    pub fn encoded_len_bound(&self) -> usize {
        let columns: usize = self
            .columns
            .iter()
            .map(|c| {
                let values = match &c.values {
                    Values::Bool(v) => v.words().len() * 8,
                    Values::Str(v) => v.bytes.len() + v.ends.len() * 4 + 4,
                    v => v.len() * 8 + 9,
                };
                4 + values + c.valid.as_ref().map_or(0, |v| v.words().len() * 8)
            })
            .sum();
        32 + self.keys.len() + self.key_ends.len() * 4 + self.rows() * 12 + columns
    }

    /// Appends the encoded batch to `out`. See the module documentation for the layout.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.encode_as(false, out);
    }

    /// Like [`encode`](PointBatch::encode), but shortens decimal floats and repeated tags.
    pub fn encode_packed(&self, out: &mut Vec<u8>) {
        self.encode_as(true, out);
    }

    fn encode_as(&self, may_pack: bool, out: &mut Vec<u8>) {
        let rows = self.rows();
        debug_assert!(rows > 0 && rows <= MAX_ROWS && self.row_series.len() == rows);
        out.reserve(self.encoded_len_bound());

        let identity = self.series() == rows
            && self
                .row_series
                .iter()
                .enumerate()
                .all(|(i, &s)| s as usize == i);
        let series_width: u8 = match self.series() {
            _ if identity => 0,
            n if n <= 1 << 8 => 1,
            n if n <= 1 << 16 => 2,
            _ => 4,
        };

        let (min, max) = self
            .times
            .iter()
            .fold((i64::MAX, i64::MIN), |(lo, hi), &t| (lo.min(t), hi.max(t)));
        let time_width: u8 = if max.wrapping_sub(min) as u64 <= u64::from(u32::MAX) {
            4
        } else {
            8
        };
        let split_keys = may_pack.then(|| SplitKeys::from_batch(self)).flatten();

        put_u32(out, self.table.0);
        put_u32(out, self.schema_version);
        put_u32(out, rows as u32);
        put_u32(out, self.series() as u32);
        out.extend_from_slice(&(self.columns.len() as u16).to_le_bytes());
        out.push(series_width | flag_if(split_keys.is_some(), PACKED_KEYS));
        out.push(time_width);

        put_u32(out, self.keys.len() as u32);
        match split_keys {
            Some(split_keys) => split_keys.encode(out),
            None => {
                put_fixed(out, &self.key_ends, |e| e.to_le_bytes());
                out.extend_from_slice(&self.keys);
            }
        }

        match series_width {
            0 => {}
            1 => put_fixed(out, &self.row_series, |s| [s as u8]),
            2 => put_fixed(out, &self.row_series, |s| (s as u16).to_le_bytes()),
            _ => put_fixed(out, &self.row_series, |s| s.to_le_bytes()),
        }

        out.extend_from_slice(&min.to_le_bytes());
        if time_width == 4 {
            put_fixed(out, &self.times, |t| {
                (t.wrapping_sub(min) as u32).to_le_bytes()
            });
        } else {
            put_fixed(out, &self.times, |t| {
                (t.wrapping_sub(min) as u64).to_le_bytes()
            });
        }

        for column in &self.columns {
            debug_assert_eq!(column.values.len(), rows);
            out.extend_from_slice(&column.id.0.to_le_bytes());
            out.push(column.values.kind() as u8);
            let decimals = match &column.values {
                Values::F64(floats) if may_pack => Decimals::from_floats(floats),
                _ => None,
            };
            out.push(
                flag_if(column.valid.is_some(), HAS_NULLS)
                    | flag_if(decimals.is_some(), PACKED_FLOATS),
            );
            if let Some(valid) = &column.valid {
                debug_assert_eq!(valid.len(), rows);
                put_fixed(out, valid.words(), u64::to_le_bytes);
            }

            match &column.values {
                Values::F64(v) => match decimals {
                    Some(decimals) => decimals.encode(out),
                    None => put_fixed(out, v, f64::to_le_bytes),
                },
                Values::I64(v) => {
                    let min = v.iter().copied().min().unwrap_or(0);
                    let max = v.iter().copied().max().unwrap_or(0);
                    put_narrow_integers(out, min as u64, max.wrapping_sub(min) as u64, v, |x| {
                        x.wrapping_sub(min) as u64
                    });
                }
                Values::U64(v) => {
                    let min = v.iter().copied().min().unwrap_or(0);
                    let max = v.iter().copied().max().unwrap_or(0);
                    put_narrow_integers(out, min, max - min, v, |x| x - min);
                }
                Values::Bool(v) => put_fixed(out, v.words(), u64::to_le_bytes),
                Values::Str(v) => {
                    put_u32(out, v.bytes.len() as u32);
                    put_fixed(out, &v.ends, |e| e.to_le_bytes());
                    out.extend_from_slice(&v.bytes);
                }
            }
        }
    }

    /// Decodes one batch from the start of `bytes`, and returns it with the number of bytes
    /// consumed.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the input is truncated or malformed. Never panics.
    pub fn decode(bytes: &[u8]) -> Result<(PointBatch, usize), DecodeError> {
        let mut r = Reader { bytes, offset: 0 };
        let table = TableId(r.u32("table")?);
        let schema_version = r.u32("schema version")?;
        let rows = r.u32("rows")? as usize;
        let series = r.u32("series")? as usize;
        let columns = r.u16("columns")? as usize;
        let series_width = r.u8("series width")?;
        let time_width = r.u8("time width")?;
        if rows == 0 || rows > MAX_ROWS || series == 0 || series > rows {
            return Err(r.error("row count"));
        }

        let key_bytes = r.u32("key bytes")? as usize;
        let (keys, key_ends) = if series_width & PACKED_KEYS != 0 {
            SplitKeys::decode(&mut r, series, key_bytes)?
        } else {
            let key_ends: Numbers<u32> = r.u32s(series, "key ends")?;
            (r.take(key_bytes, "keys")?.to_vec(), key_ends)
        };
        if key_ends.windows(2).any(|w| w[0] > w[1]) || key_ends.last() != Some(&(key_bytes as u32))
        {
            return Err(r.error("key ends"));
        }

        let row_series: Numbers<u32> = match series_width & !PACKED_KEYS {
            0 if series == rows => (0..rows as u32).collect(),
            1 => collect_numbers::<1, _>(r.take(rows, "row series")?, |series| series as u32),
            2 => collect_numbers::<2, _>(r.take(rows * 2, "row series")?, |series| series as u32),
            4 => r.u32s(rows, "row series")?,
            _ => return Err(r.error("series width")),
        };
        if row_series.iter().any(|&s| s as usize >= series) {
            return Err(r.error("row series"));
        }

        let min = r.u64("time")? as i64;
        let time = |delta: u64| min.wrapping_add(delta.cast_signed());
        let times = match time_width {
            4 => collect_numbers::<4, _>(r.take(rows * 4, "times")?, time),
            8 => collect_numbers::<8, _>(r.take(rows * 8, "times")?, time),
            _ => return Err(r.error("time width")),
        };

        let mut batch = PointBatch {
            table,
            schema_version,
            keys,
            key_ends,
            row_series,
            times,
            columns: Vec::with_capacity(columns.min(1024)),
        };
        for _ in 0..columns {
            let column = r.column(rows)?;
            batch.columns.push(column);
        }
        Ok((batch, r.offset))
    }
}

pub(super) struct Reader<'a> {
    bytes: &'a [u8],
    offset: usize,
}

impl<'a> Reader<'a> {
    pub(super) fn error(&self, element: &'static str) -> DecodeError {
        DecodeError {
            element,
            offset: self.offset,
        }
    }

    pub(super) fn take(
        &mut self,
        n: usize,
        element: &'static str,
    ) -> Result<&'a [u8], DecodeError> {
        let bytes = self
            .offset
            .checked_add(n)
            .and_then(|end| self.bytes.get(self.offset..end))
            .ok_or(self.error(element))?;
        self.offset += n;
        Ok(bytes)
    }

    pub(super) fn u8(&mut self, element: &'static str) -> Result<u8, DecodeError> {
        Ok(self.take(1, element)?[0])
    }

    fn u16(&mut self, element: &'static str) -> Result<u16, DecodeError> {
        let b = self.take(2, element)?;
        Ok(u16::from_le_bytes([b[0], b[1]]))
    }

    pub(super) fn u32(&mut self, element: &'static str) -> Result<u32, DecodeError> {
        Ok(le_u32(self.take(4, element)?))
    }

    fn u64(&mut self, element: &'static str) -> Result<u64, DecodeError> {
        Ok(le_u64(self.take(8, element)?))
    }

    fn u32s<C: FromIterator<u32>>(
        &mut self,
        n: usize,
        element: &'static str,
    ) -> Result<C, DecodeError> {
        let bytes = self.take(n.checked_mul(4).ok_or(self.error(element))?, element)?;
        let (words, _) = bytes.as_chunks();
        Ok(words.iter().copied().map(u32::from_le_bytes).collect())
    }

    fn bitmap(&mut self, rows: usize, element: &'static str) -> Result<Bitmap, DecodeError> {
        let (words, _) = self.take(rows.div_ceil(64) * 8, element)?.as_chunks();
        let words = words.iter().copied().map(u64::from_le_bytes).collect();
        Ok(Bitmap::from_words(words, rows))
    }

    /// Reads `rows` integers that [`put_narrow_integers`] wrote, and converts each.
    pub(super) fn narrow_integers<T>(
        &mut self,
        rows: usize,
        convert: impl Fn(u64) -> T,
    ) -> Result<Numbers<T>, DecodeError> {
        let width = self.u8("integer width")? as usize;
        let min = self.u64("integer minimum")?;
        let bytes = self.take(rows * width.min(8), "integers")?;
        let convert = |delta: u64| convert(min.wrapping_add(delta));
        Ok(match width {
            1 => collect_numbers::<1, T>(bytes, convert),
            2 => collect_numbers::<2, T>(bytes, convert),
            4 => collect_numbers::<4, T>(bytes, convert),
            8 => collect_numbers::<8, T>(bytes, convert),
            _ => return Err(self.error("integer width")),
        })
    }

    fn column(&mut self, rows: usize) -> Result<FieldColumn, DecodeError> {
        let id = ColumnId(self.u16("column id")?);
        let kind = self.u8("column type")?;
        let kind = ColumnType::from_u8(kind).ok_or(self.error("column type"))?;
        let flags = self.u8("column flags")?;
        if flags & !(HAS_NULLS | flag_if(kind == ColumnType::F64, PACKED_FLOATS)) != 0 {
            return Err(self.error("column flags"));
        }

        let valid = match flags & HAS_NULLS {
            0 => None,
            _ => Some(self.bitmap(rows, "validity")?),
        };

        let values = match kind {
            ColumnType::F64 if flags & PACKED_FLOATS != 0 => {
                Values::F64(Decimals::decode(self, rows)?)
            }
            ColumnType::F64 => {
                let bytes = self.take(rows * 8, "floats")?;
                Values::F64(collect_numbers::<8, _>(bytes, f64::from_bits))
            }
            ColumnType::I64 => Values::I64(self.narrow_integers(rows, u64::cast_signed)?),
            ColumnType::U64 => Values::U64(self.narrow_integers(rows, identity)?),
            ColumnType::Bool => Values::Bool(self.bitmap(rows, "booleans")?),
            ColumnType::Str => {
                let total = self.u32("text bytes")? as usize;
                let ends: Vec<u32> = self.u32s(rows, "text ends")?;
                let bytes = self.take(total, "text")?;
                let text = std::str::from_utf8(bytes).map_err(|_| self.error("text"))?;
                let ends_are_valid =
                    ends.windows(2).all(|w| w[0] <= w[1]) && ends.last() == Some(&(total as u32));
                if !ends_are_valid || !ends.iter().all(|&e| text.is_char_boundary(e as usize)) {
                    return Err(self.error("text ends"));
                }
                Values::Str(Strings {
                    bytes: bytes.to_vec(),
                    ends,
                })
            }
        };

        Ok(FieldColumn { id, values, valid })
    }
}

/// Converts little-endian integers of `WIDTH` bytes. Those that do not fit inline are collected as a
/// `Vec`, which vectorizes the loop.
fn collect_numbers<const WIDTH: usize, T>(bytes: &[u8], convert: impl Fn(u64) -> T) -> Numbers<T> {
    let numbers = bytes.as_chunks::<WIDTH>().0.iter().map(|chunk| {
        let mut word = [0; 8];
        word[..WIDTH].copy_from_slice(chunk);
        convert(u64::from_le_bytes(word))
    });
    if numbers.len() > Numbers::<T>::inline_size() {
        Numbers::from_vec(numbers.collect())
    } else {
        numbers.collect()
    }
}

fn le_u32(bytes: &[u8]) -> u32 {
    u32::from_le_bytes(bytes.try_into().expect("four bytes"))
}

fn le_u64(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(bytes.try_into().expect("eight bytes"))
}

fn flag_if(is_set: bool, flag: u8) -> u8 {
    if is_set { flag } else { 0 }
}

pub(super) fn put_u32(out: &mut Vec<u8>, value: u32) {
    out.extend_from_slice(&value.to_le_bytes());
}

/// Appends each value as `N` bytes. The length is known, so `out` reserves once and the loop
/// compiles to plain stores.
#[inline]
fn put_fixed<T: Copy, const N: usize>(
    out: &mut Vec<u8>,
    values: &[T],
    bytes: impl Fn(T) -> [u8; N],
) {
    out.extend(values.iter().flat_map(|&value| bytes(value)));
}

/// Appends `values` as their `delta` from `min`, which is at most `span`.
pub(super) fn put_narrow_integers<T: Copy>(
    out: &mut Vec<u8>,
    min: u64,
    span: u64,
    values: &[T],
    delta: impl Fn(T) -> u64,
) {
    let width: u8 = match span {
        0..=0xff => 1,
        0x100..=0xffff => 2,
        0x1_0000..=0xffff_ffff => 4,
        _ => 8,
    };
    out.push(width);
    out.extend_from_slice(&min.to_le_bytes());
    match width {
        1 => put_fixed(out, values, |v| [delta(v) as u8]),
        2 => put_fixed(out, values, |v| (delta(v) as u16).to_le_bytes()),
        4 => put_fixed(out, values, |v| (delta(v) as u32).to_le_bytes()),
        _ => put_fixed(out, values, |v| delta(v).to_le_bytes()),
    }
}
