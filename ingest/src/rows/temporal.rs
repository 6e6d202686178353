//! Converts the values for `TIMESTAMP` and `DATE` fields to the integers that are stored.
//!
//! The rules are specified in `docs/reference/writing-with-sql.md`.

use model::DeclaredType;
use model::declared_type::DATE_RANGE;
use model::time::{ZoneNames, parse_iso};

use super::line_error::LineError;
use super::record::{Record, Value};
use super::{ParseOptions, Parser};
use crate::mapping::TimeParser;

impl Parser {
    /// Converts the values of the current record for the temporal fields of `table`. What cannot
    /// be converted is left to the rules for conflicts.
    #[inline(never)]
    pub(super) fn convert_temporal_values(
        &mut self,
        source: &str,
        table: usize,
        options: &ParseOptions<'_>,
    ) -> Result<(), LineError> {
        let schema = &self.tables.get(table).schema;
        let record = &mut self.record;
        for index in 0..record.fields.len() {
            let (name, value) = record.fields[index];
            let name = record.text(source, name);
            let converted = match schema.column(name).and_then(|column| column.declared) {
                Some(DeclaredType::Timestamp) => to_nanoseconds(value, record, source, options),
                Some(DeclaredType::Date) => to_days(value, record, source),
                _ => continue,
            };

            record.fields[index].1 = match (converted, value.integer()) {
                (Some(stored), _) => Value::I64(stored),
                (None, None) => value,
                // An integer would fit the column, so the rules for odd values get a float.
                (None, Some(integer)) if record.is_untyped => Value::F64(integer as f64),
                (None, Some(integer)) => return Err(out_of_range(name, integer)),
            };
        }
        Ok(())
    }
}

fn to_nanoseconds(
    value: Value,
    record: &Record,
    source: &str,
    options: &ParseOptions<'_>,
) -> Option<i64> {
    let times = TimeParser {
        format: None,
        zone: None,
        precision: options.precision,
        now: options.arrival,
    };
    let parse = |text: &str| Some(times.parse_in_zone(text, record.zone).ok()?.earliest().0);

    match value {
        Value::Str(text) => parse(record.text(source, text)),
        // Without types, a number has the unit that it would have as the time of the row.
        Value::I64(number) if record.is_untyped => parse(&number.to_string()),
        Value::F64(number) if record.is_untyped => parse(&number.to_string()),
        _ => i64::try_from(value.integer()?).ok(),
    }
}

fn to_days(value: Value, record: &Record, source: &str) -> Option<i64> {
    match value {
        Value::Str(text) => parse_date(record.text(source, text)).map(i64::from),
        _ => i64::try_from(value.integer()?)
            .ok()
            .filter(|days| DATE_RANGE.contains(days)),
    }
}

/// Returns the days since 1970 of an ISO 8601 date. As in PostgreSQL, a time and a zone after it
/// are ignored.
pub(crate) fn parse_date(text: &str) -> Option<i32> {
    let time = parse_iso(text.trim_ascii(), ZoneNames::Common)?;
    let days = time.local.and_utc().timestamp().div_euclid(24 * 3_600);
    DATE_RANGE.contains(&days).then_some(days as i32)
}

fn out_of_range(field: &str, integer: i128) -> LineError {
    let reason = format!(
        "the value {integer} of field '{field}' is out of range: send ISO 8601 text, or the \
         nanoseconds (TIMESTAMP) or days (DATE) since 1970"
    );
    LineError {
        depends_on_schema: true,
        ..LineError::parse(reason)
    }
}
