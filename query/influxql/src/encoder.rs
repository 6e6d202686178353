//! Writes JSON or MessagePack in the forms that InfluxDB 1 uses.
//!
//! A MessagePack library would write a large positive integer as unsigned. InfluxDB writes it as
//! signed, and influxdb-java depends on that for timestamps.

use query::Result;
use query::output::cells::{Cell, CellStyle, CellWriter, DisplayZone};
use sql::runtime::cancel::check_current;

/// Size from which encoded bytes are set aside, so that they are never copied again.
pub(crate) const PART_BYTES: usize = 256 << 10;
/// The limits of time and memory are checked before each longer string. Rows share their strings, for
/// example after `fill(previous)`, so their encoding can be much larger than they are.
const MAX_UNCHECKED_BYTES: usize = 64;

/// The serialization of a response from `/query`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Encoding {
    /// JSON, with one document per line.
    #[default]
    Json,
    /// MessagePack, with the same structure.
    MessagePack,
}

impl Encoding {
    /// Returns the media type.
    pub fn media_type(self) -> &'static str {
        match self {
            Encoding::Json => "application/json",
            Encoding::MessagePack => "application/x-msgpack",
        }
    }

    /// Encodes `{"error": message}`, the response to a request that failed as a whole.
    pub fn error_body(self, message: &str) -> Vec<u8> {
        let mut encoder = Encoder::new(self);
        encoder.open_map(1);
        encoder.key("error");
        encoder.string(message);
        encoder.close_map();
        encoder.bytes
    }
}

/// A buffer of encoded values. Consecutive values are separated as the elements of an array.
pub(crate) struct Encoder {
    encoding: Encoding,
    cells: CellWriter,
    /// The bytes that precede `bytes`.
    parts: Vec<Vec<u8>>,
    bytes: Vec<u8>,
}

impl Encoder {
    pub(crate) fn new(encoding: Encoding) -> Encoder {
        Encoder {
            encoding,
            cells: CellWriter::new(&CellStyle::INFLUXQL, DisplayZone::Utc),
            parts: Vec::new(),
            bytes: Vec::new(),
        }
    }

    /// Sets the zone in which JSON shows the following times.
    pub(crate) fn set_zone(&mut self, zone: DisplayZone) {
        self.cells = CellWriter::new(&CellStyle::INFLUXQL, zone);
    }

    /// Starts another part if the last one is full. A value must follow.
    #[inline]
    pub(crate) fn split_if_full(&mut self) {
        if self.bytes.len() >= PART_BYTES {
            self.separate();
            let next = Vec::with_capacity(PART_BYTES + PART_BYTES / 16);
            self.parts.push(std::mem::replace(&mut self.bytes, next));
        }
    }

    /// Removes all bytes, and returns them in parts.
    pub(crate) fn take_parts(&mut self) -> Vec<Vec<u8>> {
        if !self.bytes.is_empty() {
            self.parts.push(std::mem::take(&mut self.bytes));
        }
        std::mem::take(&mut self.parts)
    }

    fn is_json(&self) -> bool {
        self.encoding == Encoding::Json
    }

    /// Writes the comma of JSON if another value precedes the next one.
    #[inline]
    fn separate(&mut self) {
        if !matches!(self.bytes.last(), None | Some(b'[' | b'{' | b':' | b'\n')) {
            self.json_punctuation(b',');
        }
    }

    fn json_punctuation(&mut self, byte: u8) {
        if self.is_json() {
            self.bytes.push(byte);
        }
    }

    fn message_pack(&mut self, marker: u8, payload: &[u8]) {
        self.bytes.push(marker);
        self.bytes.extend_from_slice(payload);
    }

    /// Writes a MessagePack length, within the `short` marker or after the `long` one.
    fn message_pack_length(&mut self, short: u8, long: u8, len: usize) {
        if len < 16 {
            self.message_pack(short | len as u8, &[])
        } else {
            self.message_pack(long, &(len as u32).to_be_bytes())
        }
    }

    pub(crate) fn open_map(&mut self, len: usize) {
        if self.is_json() {
            self.separate();
            self.bytes.push(b'{')
        } else {
            self.message_pack_length(0x80, 0xdf, len)
        }
    }

    pub(crate) fn key(&mut self, key: &str) {
        self.string(key);
        self.json_punctuation(b':');
    }

    pub(crate) fn close_map(&mut self) {
        self.json_punctuation(b'}');
    }

    pub(crate) fn open_array(&mut self, len: usize) {
        if self.is_json() {
            self.separate();
            self.bytes.push(b'[')
        } else {
            self.message_pack_length(0x90, 0xdd, len)
        }
    }

    pub(crate) fn close_array(&mut self) {
        self.json_punctuation(b']');
    }

    /// Moves the `len` values of `elements` into an array.
    pub(crate) fn array(&mut self, len: usize, elements: &mut Encoder) {
        self.open_array(len);
        if !elements.parts.is_empty() {
            self.parts.push(std::mem::take(&mut self.bytes));
            self.parts.append(&mut elements.parts);
        }
        self.bytes
            .extend_from_slice(&std::mem::take(&mut elements.bytes));
        self.close_array();
    }

    pub(crate) fn end_document(&mut self) {
        self.json_punctuation(b'\n');
    }

    pub(crate) fn string(&mut self, text: &str) {
        self.cell(Cell::Text(text));
    }

    /// Writes a value. A float that is not finite becomes null.
    #[inline(always)]
    pub(crate) fn cell(&mut self, cell: Cell<'_>) {
        if self.is_json() {
            self.separate();
            self.cells.push(&mut self.bytes, cell);
        } else {
            self.message_pack_cell(cell);
        }
    }

    /// Writes an array of `time`, if there is one, and the cell of each of `columns`. Fails if the
    /// query is cancelled.
    // The compiler does not inline the `next` of a mapped iterator here.
    #[inline]
    pub(crate) fn row<'a, T>(
        &mut self,
        time: Option<Cell<'a>>,
        columns: &'a [T],
        cell_of: impl Fn(&'a T) -> Cell<'a>,
    ) -> Result<()> {
        self.open_array(usize::from(time.is_some()) + columns.len());
        if !self.is_json() {
            for cell in time.into_iter().chain(columns.iter().map(cell_of)) {
                check_if_long(cell)?;
                self.message_pack_cell(cell);
            }
            return Ok(());
        }

        // A comma after each value is cheaper than a test for the first one.
        if let Some(time) = time {
            self.cells.push(&mut self.bytes, time);
            self.bytes.push(b',');
        }
        for column in columns {
            let cell = cell_of(column);
            check_if_long(cell)?;
            self.cells.push(&mut self.bytes, cell);
            self.bytes.push(b',');
        }
        self.bytes.pop_if(|last| *last == b',');
        self.bytes.push(b']');
        Ok(())
    }

    fn message_pack_cell(&mut self, cell: Cell<'_>) {
        match cell {
            Cell::Boolean(value) => self.message_pack(0xc2 | u8::from(value), &[]),
            Cell::Integer(value) => match i32::try_from(value) {
                Ok(value) => self.message_pack(0xd2, &value.to_be_bytes()),
                Err(_) => self.message_pack(0xd3, &value.to_be_bytes()),
            },
            Cell::Unsigned(value) => self.message_pack(0xcf, &value.to_be_bytes()),
            Cell::Float(value) if value.is_finite() => {
                self.message_pack(0xcb, &value.to_be_bytes())
            }
            Cell::Null | Cell::Float(_) => self.message_pack(0xc0, &[]),
            Cell::Text(text) => {
                self.message_pack_length(0xa0, 0xdb, text.len());
                self.bytes.extend_from_slice(text.as_bytes());
            }
            // Extension type 5 of `tinylib/msgp`.
            Cell::Time {
                seconds,
                nanoseconds,
            } => {
                self.message_pack(0xc7, &[12, 5]);
                self.bytes.extend(seconds.to_be_bytes());
                self.bytes.extend(nanoseconds.to_be_bytes());
            }
        }
    }
}

/// Checks the query's limits if `cell` is a long string.
#[inline(always)]
fn check_if_long(cell: Cell<'_>) -> Result<()> {
    if matches!(cell, Cell::Text(text) if text.len() > MAX_UNCHECKED_BYTES) {
        check_current()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_arrays_with_an_optional_time() {
        let cells = [Cell::Text("a,"), Cell::Null];
        let mut encoder = Encoder::new(Encoding::Json);
        for time in [None, Some(Cell::Integer(7))] {
            for len in [0, 2] {
                encoder.row(time, &cells[..len], |cell| *cell).unwrap();
            }
        }
        assert_eq!(encoder.bytes, br#"[],["a,",null],[7],[7,"a,",null]"#);
    }

    #[test]
    fn nested_arrays_are_intact_across_parts() {
        let lengths = [0, 1, 100_000, 2, 30_000, 30_000, 3];
        let mut outer = Encoder::new(Encoding::Json);
        let mut inner = Encoder::new(Encoding::Json);
        for length in lengths {
            for number in 0..length {
                inner.split_if_full();
                inner.cell(Cell::Integer(number));
            }
            outer.split_if_full();
            outer.array(length as usize, &mut inner);
        }
        let mut document = Encoder::new(Encoding::Json);
        document.array(lengths.len(), &mut outer);

        let parts = document.take_parts();
        assert!(parts.len() > 3);
        let expected = lengths.map(|length| Vec::from_iter(0..length));
        assert!(parts.concat() == serde_json::to_vec(&expected).unwrap());
    }
}
