//! The text of a result's cells, for JSON, CSV, PostgreSQL and InfluxQL.
//!
//! A [`CellReader`] resolves the type of a column once per batch. A [`CellWriter`] spells its cells
//! in the [`CellStyle`] of a protocol, and a [`Quoter`] protects them from a delimiter. None of
//! them allocates for a cell. They cover the types that a table stores; a protocol leaves the
//! others to its library.

mod floats;
mod quoter;
mod reader;
#[cfg(test)]
mod tests;

use arrow::array::timezone::Tz;
use chrono::{DateTime, Offset, TimeZone};
use model::time::{TimeStyle, TimeWriter};

use self::floats::FloatStyle;
pub use self::quoter::Quoter;
pub use self::reader::{Cell, CellReader};

/// The spellings in which the protocols differ.
#[derive(Debug)]
pub struct CellStyle {
    floats: FloatStyle,
    times: TimeStyle,
    /// The words for false and true.
    booleans: [&'static str; 2],
    /// Whether strings and times are JSON strings, and NULL is `null` instead of nothing.
    is_json: bool,
}

impl CellStyle {
    /// The style of Arrow's JSON writer.
    pub const JSON: CellStyle = CellStyle {
        floats: FloatStyle {
            positional: 1e-5..1e10,
            marks_whole_numbers: true,
            marks_whole_significands: true,
            rounds_ties_up: false,
            non_finite: ["null"; 3],
        },
        times: TimeStyle::Rfc3339,
        booleans: ["false", "true"],
        is_json: true,
    };

    /// The style of Arrow's formatter.
    pub const CSV: CellStyle = CellStyle {
        floats: FloatStyle {
            positional: 1e-5..1e16,
            marks_whole_numbers: true,
            marks_whole_significands: false,
            rounds_ties_up: false,
            non_finite: ["NaN", "inf", "-inf"],
        },
        times: TimeStyle::Rfc3339,
        booleans: ["false", "true"],
        is_json: false,
    };

    /// The text format of PostgreSQL.
    pub const POSTGRES: CellStyle = CellStyle {
        floats: FloatStyle {
            positional: 1e-4..1e15,
            marks_whole_numbers: false,
            marks_whole_significands: false,
            rounds_ties_up: true,
            non_finite: ["NaN", "Infinity", "-Infinity"],
        },
        times: TimeStyle::Postgres,
        booleans: ["f", "t"],
        is_json: false,
    };

    /// The JSON of InfluxDB 1, which is Go's.
    pub const INFLUXQL: CellStyle = CellStyle {
        floats: FloatStyle {
            positional: 1e-6..1e21,
            marks_whole_numbers: false,
            marks_whole_significands: false,
            rounds_ties_up: true,
            non_finite: ["null"; 3],
        },
        times: TimeStyle::Rfc3339Trimmed,
        booleans: ["false", "true"],
        is_json: true,
    };
}

/// The zone in which a [`CellWriter`] shows times.
#[derive(Clone, Copy, Debug)]
pub enum DisplayZone {
    /// UTC.
    Utc,
    /// Any zone.
    Local(Tz),
    /// None: the times are wall-clock times, and get no offset.
    WallClock,
}

/// Writes cells as text. Use one for each column of times, because it caches their date.
#[derive(Debug)]
pub struct CellWriter {
    style: &'static CellStyle,
    zone: DisplayZone,
    times: TimeWriter,
}

impl CellWriter {
    /// Creates a writer.
    pub fn new(style: &'static CellStyle, zone: DisplayZone) -> CellWriter {
        let times = TimeWriter::new(style.times);
        CellWriter { style, zone, times }
    }

    /// Appends the text of `cell`.
    #[inline(always)]
    pub fn push(&mut self, out: &mut Vec<u8>, cell: Cell<'_>) {
        let style = self.style;
        match cell {
            Cell::Null if style.is_json => out.extend_from_slice(b"null"),
            Cell::Null => {}
            Cell::Boolean(value) => {
                out.extend_from_slice(style.booleans[usize::from(value)].as_bytes());
            }
            Cell::Integer(value) => push_integer(out, value),
            Cell::Unsigned(value) => push_integer(out, value),
            Cell::Float(value) => style.floats.push(out, value),
            Cell::Text(text) if style.is_json => push_json_string(out, text),
            Cell::Text(text) => out.extend_from_slice(text.as_bytes()),
            Cell::Time {
                seconds,
                nanoseconds,
            } => self.push_time(out, seconds, nanoseconds),
        }
    }

    fn push_time(&mut self, out: &mut Vec<u8>, seconds: i64, nanoseconds: u32) {
        let offset = match self.zone {
            DisplayZone::Utc => Some(0),
            DisplayZone::Local(zone) => DateTime::from_timestamp(seconds, 0).map(|instant| {
                let offset = zone.offset_from_utc_datetime(&instant.naive_utc());
                offset.fix().local_minus_utc()
            }),
            DisplayZone::WallClock => None,
        };
        if self.style.is_json {
            out.push(b'"');
        }
        self.times.push(out, seconds, nanoseconds, offset);
        if self.style.is_json {
            out.push(b'"');
        }
    }
}

#[inline]
fn push_integer(out: &mut Vec<u8>, value: impl itoa::Integer) {
    out.extend_from_slice(itoa::Buffer::new().format(value).as_bytes());
}

/// Appends `text` in quotes, with the escapes of JSON.
pub(crate) fn push_json_string(out: &mut Vec<u8>, text: &str) {
    serde_json::to_writer(out, text).expect("writing to a vector cannot fail");
}
