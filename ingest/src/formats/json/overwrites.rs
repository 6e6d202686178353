//! Detects records of one framed body that are probably different series, but become one row.
//!
//! The later row is still stored, and the loss of the earlier one is reported. Refusing the later
//! one would drop corrections, and make the stored values depend on the grouping of records.

use model::duplicates::{DuplicateCheck, suggest_tag};
use model::{ColumnType, Timestamp};
use xxhash_rust::xxh3::xxh3_64;

use super::{DUPLICATE_WINDOW_ROWS, Role, Row, RowValue, ValueKind};
use crate::rows::line_error::LineError;

/// The recent rows of a framed body.
pub(crate) struct Overwrites(DuplicateCheck);

impl Overwrites {
    pub(crate) fn new() -> Overwrites {
        Overwrites(DuplicateCheck::new(DUPLICATE_WINDOW_ROWS))
    }

    /// Fails if `row` has replaced a text or an identifier of an earlier row.
    pub(super) fn check(
        &mut self,
        row: &Row<'_>,
        constant_tags: &[(String, String)],
        time: Timestamp,
    ) -> Result<(), LineError> {
        let id_of = |name: &str| xxh3_64(name.as_bytes()) as u32;
        let values = || row.values().filter(|value| value.kind != ValueKind::Null);
        let is_constant = |name: &str| {
            constant_tags
                .iter()
                .any(|(tag, text)| tag == name && !text.is_empty())
        };
        for (name, text) in constant_tags {
            self.0.tag(id_of(name), text.as_bytes());
        }
        for RowValue {
            name, text, role, ..
        } in values()
        {
            match role {
                Role::Tag if !is_constant(name) => self.0.tag(id_of(name), text.as_bytes()),
                Role::Tag | Role::Field => self.0.field(id_of(name), text.as_bytes()),
                Role::Time(_) | Role::FallbackTime => {}
            }
        }
        let Err(conflict) = self.0.finish_row(time) else {
            return Ok(());
        };

        let differing =
            values().filter(|value| conflict.columns.binary_search(&id_of(value.name)).is_ok());
        // Only the name speaks for a number.
        let tag = suggest_tag(differing.map(|value| match value.kind {
            ValueKind::Text => (value.name, ColumnType::Str),
            _ => (value.name, ColumnType::F64),
        }));
        let Some(tag) = tag else { return Ok(()) };
        Err(LineError::parse(format!(
            "overwritten row: this row replaced one with the same time and tags and another \
             '{tag:.255}'; unless it is a correction, add tags={tag:.255}"
        )))
    }
}
