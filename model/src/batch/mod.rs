//! Columnar batches of points for one table, and their binary encoding.
//!
//! A [`PointBatch`] is produced by the parser, stored in a log record and inserted into the
//! memtable. Rows are in arrival order. If a row (series and timestamp) occurs twice, the later one
//! wins field by field. The encoding is plain little-endian columns, with narrow integers where
//! they fit. A batch is encoded once and decoded once per replica, so the format favors speed over
//! size. Only [`PointBatch::encode_packed`] writes the forms that are marked as packed.
//!
//! ```text
//! batch    = | table u32 | schema_version u32 | rows u32 | series u32 | columns u16 | row_series_width u8 | time_width u8 |
//!            | key_bytes u32 | keys                                           series keys, see SeriesKey
//!            | row_series u8/u16/u32 × rows                                   omitted (width 0) if row i belongs to series i
//!            | time_min i64 | time - time_min u32/u64 × rows
//!            | column × columns
//! keys     = | key_end u32 × series | bytes … |
//!            packed (128 is added to row_series_width), where a key is its prefix and one of the suffixes:
//!            | suffixes u32 | slices(suffixes) | slices(series) | integers(series) |   suffixes, prefixes, suffix indexes
//! column   = | id u16 | type u8 | flags u8 | validity u64 × ceil(rows/64) |   validity only with flag 1 (some rows are null)
//!            | values …
//! values   = F64: f64 × rows
//!            F64, packed (flag 2): | digits u8 | integers(rows) |             value = integer / 10^digits
//!            I64, U64: integers(rows)
//!            Bool: u64 × ceil(rows/64)
//!            Str: | bytes u32 | end u32 × rows | text … |
//! integers(n) = | width u8 | min u64 | value - min u8/u16/u32/u64 × n |
//! slices(n)   = | integers(n) | bytes … |                                     lengths, then contents
//! ```

mod columns;
mod encoding;
mod packing;
#[cfg(test)]
mod tests;

use std::collections::HashMap;

pub use self::columns::{Bitmap, FieldColumn, Numbers, Strings, Values};
use crate::error::DecodeError;
use crate::ids::TableId;
use crate::point::KeyTags;
use crate::schema::{ColumnKind, ColumnType, TableSchema};

/// Maximum number of rows in one batch. A larger request is split into several batches.
pub const MAX_ROWS: usize = 1 << 24;

/// A columnar batch of points for one table.
#[derive(Clone, Debug, PartialEq)]
pub struct PointBatch {
    /// Id of the table.
    pub table: TableId,
    /// Version of the table schema that the columns were resolved against.
    pub schema_version: u32,
    /// The concatenated keys of the distinct series (see [`SeriesKey`](crate::SeriesKey)).
    pub keys: Vec<u8>,
    /// End offset of each series key in `keys`.
    pub key_ends: Numbers<u32>,
    /// Series index of each row.
    pub row_series: Numbers<u32>,
    /// Timestamp of each row, in nanoseconds since the Unix epoch.
    pub times: Numbers<i64>,
    /// The field columns, with unique ids. A field that is null in every row is omitted.
    pub columns: Vec<FieldColumn>,
}

impl PointBatch {
    /// Creates an empty batch.
    pub fn new(table: TableId, schema_version: u32) -> PointBatch {
        PointBatch {
            table,
            schema_version,
            keys: Vec::new(),
            key_ends: Numbers::new(),
            row_series: Numbers::new(),
            times: Numbers::new(),
            columns: Vec::new(),
        }
    }

    /// Returns the number of rows.
    pub fn rows(&self) -> usize {
        self.times.len()
    }

    /// Returns the number of distinct series.
    pub fn series(&self) -> usize {
        self.key_ends.len()
    }

    /// Returns the key of series `i`.
    #[inline]
    pub fn key(&self, i: usize) -> &[u8] {
        let start = if i == 0 {
            0
        } else {
            self.key_ends[i - 1] as usize
        };
        &self.keys[start..self.key_ends[i] as usize]
    }

    /// Adds a series and returns its index in this batch. The caller must ensure that keys are
    /// unique.
    pub fn push_series(&mut self, key: &[u8]) -> u32 {
        self.keys.extend_from_slice(key);
        self.key_ends.push(
            u32::try_from(self.keys.len()).expect("the keys of one batch are far below 4 GiB"),
        );
        (self.key_ends.len() - 1) as u32
    }

    /// Validates the batch against its table's schema, which [`decode`](PointBatch::decode) does
    /// not have.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if a series key is malformed or a column's type differs from the
    /// schema. Integers match floats, because either side may not know of a widening yet.
    pub fn validate(&self, table: &TableSchema) -> Result<(), DecodeError> {
        for series in 0..self.series() {
            KeyTags::new(self.key(series)).try_for_each(|tag| tag.map(|_| ()))?;
        }

        let matches_schema = |column: &FieldColumn| {
            let actual = column.values.kind();
            match table.column_by_id(column.id).map(|existing| existing.kind) {
                // A column that is missing from the schema is newer than the schema.
                None => true,
                Some(ColumnKind::Tag { .. }) => false,
                Some(ColumnKind::Field(expected)) if self.schema_version < table.version => {
                    actual == expected || (actual.is_integer() && expected == ColumnType::F64)
                }
                Some(ColumnKind::Field(expected)) if self.schema_version > table.version => {
                    actual == expected || (actual == ColumnType::F64 && expected.is_integer())
                }
                Some(ColumnKind::Field(expected)) => actual == expected,
            }
        };

        if self.columns.iter().all(matches_schema) {
            Ok(())
        } else {
            Err(DecodeError {
                element: "column (type does not match the table schema)",
                offset: 0,
            })
        }
    }

    /// Returns the rows `start..end` as a new batch containing only the series that they use.
    pub fn slice(&self, start: usize, end: usize) -> PointBatch {
        self.take(&Vec::from_iter(start as u32..end as u32))
    }

    /// Returns the rows at the indices `rows` as a new batch containing only the series that they use.
    ///
    /// # Panics
    ///
    /// Panics if `rows` is empty or an index is out of range.
    pub fn take(&self, rows: &[u32]) -> PointBatch {
        let mut part = PointBatch::new(self.table, self.schema_version);
        let mut renumbered = vec![u32::MAX; self.series()];
        for &row in rows {
            let series = self.row_series[row as usize];
            let series_index = &mut renumbered[series as usize];
            if *series_index == u32::MAX {
                *series_index = part.push_series(self.key(series as usize));
            }
            part.row_series.push(*series_index);
        }
        self.copy_rows_into(part, rows).expect("rows are selected")
    }

    /// Partitions the batch by the owner of each series (`owners[series]`).
    ///
    /// Returns one batch per owner that has rows, with its series renumbered and row order
    /// preserved. Takes a single pass over the rows regardless of the number of owners.
    pub fn split(&self, owners: &[u32]) -> Vec<(u32, PointBatch)> {
        debug_assert_eq!(owners.len(), self.series());
        const UNASSIGNED: u32 = u32::MAX;
        let mut parts: Vec<(u32, PointBatch, Vec<u32>)> = Vec::new();
        let mut part_of_owner = HashMap::new();
        let mut assignments = vec![(UNASSIGNED, UNASSIGNED); self.series()];

        for (row, &series) in self.row_series.iter().enumerate() {
            let (part_index, series_index) = &mut assignments[series as usize];
            if *part_index == UNASSIGNED {
                let owner = owners[series as usize];
                *part_index = *part_of_owner.entry(owner).or_insert_with(|| {
                    parts.push((
                        owner,
                        PointBatch::new(self.table, self.schema_version),
                        Vec::new(),
                    ));
                    parts.len() as u32 - 1
                });
                *series_index = parts[*part_index as usize]
                    .1
                    .push_series(self.key(series as usize));
            }

            let (_, part, rows) = &mut parts[*part_index as usize];
            part.row_series.push(*series_index);
            rows.push(row as u32);
        }

        parts
            .into_iter()
            .filter_map(|(owner, part, rows)| {
                self.copy_rows_into(part, &rows).map(|part| (owner, part))
            })
            .collect()
    }

    fn copy_rows_into(&self, mut part: PointBatch, rows: &[u32]) -> Option<PointBatch> {
        if rows.is_empty() {
            return None;
        }

        part.times = rows.iter().map(|&r| self.times[r as usize]).collect();
        for column in &self.columns {
            let valid = column.valid.as_ref().map(|v| {
                let mut bits = Bitmap::default();
                rows.iter().for_each(|&r| bits.push(v.get(r as usize)));
                bits
            });
            let present = valid.as_ref().map_or(rows.len(), Bitmap::count);
            if present == 0 {
                continue;
            }

            let mut values = Values::new(column.values.kind());
            values.extend_from(&column.values, rows);
            part.columns.push(FieldColumn {
                id: column.id,
                values,
                valid: valid.filter(|_| present < rows.len()),
            });
        }

        Some(part)
    }
}
