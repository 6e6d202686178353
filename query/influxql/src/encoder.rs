//! Writes JSON or MessagePack in the forms that InfluxDB 1 uses.
//!
//! A MessagePack library would write a large positive integer as unsigned. InfluxDB writes it as
//! signed, and influxdb-java depends on that for timestamps.

use arrow::array::timezone::Tz;
use chrono::{DateTime, SecondsFormat};

use crate::syntax::Value;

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
    pub bytes: Vec<u8>,
}

impl Encoder {
    pub(crate) fn new(encoding: Encoding) -> Encoder {
        let bytes = Vec::new();
        Encoder { encoding, bytes }
    }

    fn is_json(&self) -> bool {
        self.encoding == Encoding::Json
    }

    /// Writes the start of a JSON value, after a comma if another value precedes it.
    fn json(&mut self, text: &str) {
        if !matches!(self.bytes.last(), None | Some(b'[' | b'{' | b':' | b'\n')) {
            self.bytes.push(b',');
        }
        self.bytes.extend_from_slice(text.as_bytes());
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
            self.json("{")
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
            self.json("[")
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
        self.bytes
            .extend_from_slice(&std::mem::take(&mut elements.bytes));
        self.close_array();
    }

    pub(crate) fn end_document(&mut self) {
        self.json_punctuation(b'\n');
    }

    pub(crate) fn string(&mut self, text: &str) {
        if self.is_json() {
            self.json("");
            serde_json::to_writer(&mut self.bytes, text).expect("writing to a vector cannot fail");
        } else {
            self.message_pack_length(0xa0, 0xdb, text.len());
            self.bytes.extend_from_slice(text.as_bytes());
        }
    }

    /// Writes a value. A float must be finite.
    pub(crate) fn value(&mut self, value: &Value) {
        match (self.encoding, value) {
            (_, Value::String(text)) => self.string(text),
            (Encoding::Json, Value::Null) => self.json("null"),
            (Encoding::Json, Value::Boolean(value)) => self.json(&value.to_string()),
            (Encoding::Json, Value::Integer(value)) => self.json(&value.to_string()),
            (Encoding::Json, Value::Unsigned(value)) => self.json(&value.to_string()),
            // Like Go, write whole numbers without a fraction and extreme ones with an exponent.
            (Encoding::Json, Value::Float(value)) => {
                if *value == 0.0 || (1e-6..1e21).contains(&value.abs()) {
                    self.json(&value.to_string())
                } else {
                    self.json(&format!("{value:e}"))
                }
            }
            (Encoding::MessagePack, Value::Null) => self.message_pack(0xc0, &[]),
            (Encoding::MessagePack, Value::Boolean(value)) => {
                self.message_pack(0xc2 | u8::from(*value), &[])
            }
            (Encoding::MessagePack, Value::Integer(value)) => match i32::try_from(*value) {
                Ok(value) => self.message_pack(0xd2, &value.to_be_bytes()),
                Err(_) => self.message_pack(0xd3, &value.to_be_bytes()),
            },
            (Encoding::MessagePack, Value::Unsigned(value)) => {
                self.message_pack(0xcf, &value.to_be_bytes())
            }
            (Encoding::MessagePack, Value::Float(value)) => {
                self.message_pack(0xcb, &value.to_be_bytes())
            }
        }
    }

    /// Writes nanoseconds since the Unix epoch: in JSON as RFC 3339 without trailing zeros, and in
    /// MessagePack as extension type 5 of `tinylib/msgp` (64-bit seconds, 32-bit nanoseconds).
    pub(crate) fn time(&mut self, time: i64, zone: Option<Tz>) {
        let time = DateTime::from_timestamp_nanos(time);
        if self.is_json() {
            let text = match zone {
                Some(zone) => time
                    .with_timezone(&zone)
                    .to_rfc3339_opts(SecondsFormat::Nanos, true),
                None => time.to_rfc3339_opts(SecondsFormat::Nanos, true),
            };
            let (local, offset) = text.split_at("1970-01-01T00:00:00.000000000".len());
            let local = local.trim_end_matches('0').trim_end_matches('.');
            self.json(&format!("\"{local}{offset}\""));
        } else {
            self.message_pack(0xc7, &[12, 5]);
            self.bytes.extend(time.timestamp().to_be_bytes());
            self.bytes
                .extend(time.timestamp_subsec_nanos().to_be_bytes());
        }
    }
}
