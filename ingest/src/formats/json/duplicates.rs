//! Applies the option `duplicates` to the rows of one request or message.
//!
//! A record is compared before it is bound to its table. The outcome therefore depends neither on
//! the fields that its sender may add, nor on whether the schema has its columns yet.

use model::Timestamp;
use model::duplicates::{Conflict, DuplicateCheck, suggest_tag};
use xxhash_rust::xxh3::xxh3_64;

use super::Row;
use crate::mapping::Duplicates;
use crate::rows::MAX_BODY_BYTES;
use crate::rows::line_error::LineError;
use crate::rows::record::{Record, Span, Value};

/// Maximum number of rows for which space is allocated before they are charged.
const MAX_RESERVED_ROWS: usize = 1 << 13;
/// Maximum number of values of each such row.
const MAX_RESERVED_VALUES: usize = 16;

/// The time at which a row is stored.
pub(super) struct Placement {
    pub(super) time: Timestamp,
    /// The report of a row that `reject` would have refused.
    pub(super) warning: Option<LineError>,
}

/// The earlier rows of one request or message.
pub(super) struct EarlierRows {
    rule: Duplicates,
    /// See [`JsonDecoder::is_unattended`](super::JsonDecoder::is_unattended).
    is_unattended: bool,
    check: DuplicateCheck,
    /// The id of the name of each column of the table, once it has been computed.
    column_ids: Vec<Option<u32>>,
}

impl EarlierRows {
    /// Creates the state for a message that probably has `rows` rows like `first`.
    pub(super) fn new(
        rule: Duplicates,
        is_unattended: bool,
        first: &Row<'_>,
        rows: usize,
    ) -> EarlierRows {
        // A body has fewer rows than bytes, so none is forgotten.
        let mut check = DuplicateCheck::new(MAX_BODY_BYTES);
        let values = first.leaves.len().min(MAX_RESERVED_VALUES);
        check.reserve(rows.min(MAX_RESERVED_ROWS), values);

        EarlierRows {
            rule,
            is_unattended,
            check,
            column_ids: Vec::new(),
        }
    }

    /// Compares `record`, which was built from `row`, with the earlier rows and remembers it.
    #[inline]
    pub(super) fn place(
        &mut self,
        record: &Record,
        row: &Row<'_>,
        time: Timestamp,
    ) -> Result<Placement, LineError> {
        self.start_row(record, row.source);

        let mut warning = None;
        if self.rule == Duplicates::Reject {
            match self.check.compare_row(time) {
                Ok(()) => return Ok(Placement { time, warning }),
                Err(conflict) if self.is_unattended => {
                    let outcome = "duplicate row, kept at the next free nanosecond";
                    warning = Some(LineError::warning(describe(outcome, &conflict, row)));
                }
                Err(conflict) => {
                    // A newer schema may have the tag that tells the rows apart.
                    return Err(LineError::for_schema(describe(
                        "duplicate row",
                        &conflict,
                        row,
                    )));
                }
            }
        }

        let time = self.check.keep_row(time).ok_or_else(|| {
            LineError::parse(
                "duplicate row: no later nanosecond is left; check its time".to_owned(),
            )
        })?;
        Ok(Placement { time, warning })
    }

    /// Returns the bytes to charge for the rows since the last call.
    #[inline]
    pub(super) fn take_cost(&mut self) -> usize {
        self.check.take_cost()
    }

    #[inline]
    fn start_row(&mut self, record: &Record, source: &str) {
        let text = |span: Span| record.text(source, span);
        self.check.discard_row();
        for &(name, value) in &record.tags {
            let id = self.column_id(name, || text(name));
            self.check.tag(id, text(value).as_bytes());
        }
        if self.rule == Duplicates::Keep {
            return;
        }

        for &(name, value) in &record.fields {
            let id = self.column_id(name, || text(name));
            let bits = match value {
                Value::F64(number) => number.to_bits(),
                Value::I64(number) => number.cast_unsigned(),
                Value::U64(number) => number,
                // These are the bits of two NaNs, which no float field has.
                Value::Bool(value) => f64::NAN.to_bits() + u64::from(value),
                Value::Str(span) => xxh3_64(text(span).as_bytes()),
            };
            self.check.field_bits(id, bits);
        }
    }

    #[inline(always)]
    fn column_id<'t>(&mut self, name: Span, text: impl FnOnce() -> &'t str) -> u32 {
        let Some(column) = name.column.map(usize::from) else {
            return id_of(text());
        };
        if column >= self.column_ids.len() {
            self.column_ids.resize(column + 1, None);
        }
        *self.column_ids[column].get_or_insert_with(|| id_of(text()))
    }
}

fn id_of(name: &str) -> u32 {
    xxh3_64(name.as_bytes()) as u32
}

/// Describes `conflict` after `outcome`, with the remedies.
#[cold]
fn describe(outcome: &str, conflict: &Conflict, row: &Row<'_>) -> String {
    let differing = || {
        let values = row.values();
        values.filter(|value| conflict.columns.binary_search(&id_of(value.name)).is_ok())
    };
    let field = differing().next().map_or("", |value| value.name);
    let example = suggest_tag(differing().map(|value| (value.name, value.column_type())))
        .map_or(String::new(), |tag| {
            format!("; for example, add tags={tag:.255}")
        });
    format!(
        "{outcome}: an earlier row of the message has the same time and tags, and another value of \
         '{field:.255}'; set duplicates=keep to store each or duplicates=overwrite to merge them, \
         or name the key that tells them apart with device_key, tags or time_key{example}"
    )
}
