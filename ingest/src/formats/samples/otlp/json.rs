//! The decoder for OTLP metrics in JSON. It converts a request to protobuf for [`OtlpDecoder`].
//!
//! The conversion builds no tree, and skips the fields that are not stored. OTLP requires keys in
//! lowerCamelCase and enums as numbers. The names of the `.proto` files are accepted too, because
//! ignoring them as unknown would lose their points.

use std::fmt;

use base64::prelude::{BASE64_STANDARD_NO_PAD, BASE64_URL_SAFE_NO_PAD, Engine};
use model::schema::MAX_EXACT_INTEGER;
use serde::de::{self, DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use self::Kind::{List, Message, Scalar, Text};
use self::ScalarKind::{Bool, Bytes, Double, Fixed64, Int64, Sfixed64, Temporality, Uint32};
use super::OtlpDecoder;
use super::rows::{CUMULATIVE, DELTA};
use crate::error::Error;
use crate::formats::samples::wire::MessageWriter;
use crate::rows::{Decoder, RecordSink};

/// Number of converted bytes that are charged at a time.
const CHARGE_STEP_BYTES: usize = 4 << 10;

/// Decodes an `ExportMetricsServiceRequest` in JSON, with the same result as in protobuf.
#[derive(Clone, Copy, Debug)]
pub struct OtlpJsonDecoder;

impl Decoder for OtlpJsonDecoder {
    fn decode(&self, body: &[u8], sink: &mut RecordSink<'_>) -> Result<(), Error> {
        if body.is_empty() {
            return Ok(());
        }
        let message = to_protobuf(body, sink).map_err(|error| Error::InvalidBody {
            reason: format!("invalid OTLP in JSON: {:.500}", error.to_string()),
        })?;
        OtlpDecoder.decode(&message, sink)
    }

    fn settings(&self) -> Vec<&str> {
        vec!["OTLP in JSON"]
    }

    /// Its rows are much larger than its text, and would exhaust the budget of the other bodies.
    fn can_coalesce(&self) -> bool {
        false
    }
}

/// The key, the field number and the type of a field.
struct Field(&'static str, u64, Kind);

#[derive(Clone, Copy)]
enum Kind {
    Message(&'static [Field]),
    List(&'static Kind),
    Text,
    Scalar(ScalarKind),
}

#[derive(Clone, Copy)]
enum ScalarKind {
    Bool,
    Bytes,
    Double,
    Fixed64,
    Int64,
    Sfixed64,
    Temporality,
    Uint32,
}

static REQUEST: [Field; 1] = [Field(
    "resourceMetrics",
    1,
    List(&Message(&RESOURCE_METRICS)),
)];
static RESOURCE_METRICS: [Field; 2] = [
    Field("resource", 1, Message(&RESOURCE)),
    Field("scopeMetrics", 2, List(&Message(&SCOPE_METRICS))),
];
static RESOURCE: [Field; 1] = [Field("attributes", 1, List(&Message(&KEY_VALUE)))];
static SCOPE_METRICS: [Field; 2] = [
    Field("scope", 1, Message(&SCOPE)),
    Field("metrics", 2, List(&Message(&METRIC))),
];
static SCOPE: [Field; 3] = [
    Field("name", 1, Text),
    Field("version", 2, Text),
    Field("attributes", 3, List(&Message(&KEY_VALUE))),
];
static METRIC: [Field; 6] = [
    Field("name", 1, Text),
    Field("gauge", 5, Message(&NUMBERS)),
    Field("sum", 7, Message(&NUMBERS)),
    Field("histogram", 9, Message(&HISTOGRAM)),
    Field("exponentialHistogram", 10, Message(&EXPONENTIAL)),
    Field("summary", 11, Message(&SUMMARY)),
];
static NUMBERS: [Field; 2] = [
    Field("dataPoints", 1, List(&Message(&NUMBER_POINT))),
    Field("aggregationTemporality", 2, Scalar(Temporality)),
];
static NUMBER_POINT: [Field; 5] = [
    Field("timeUnixNano", 3, Scalar(Fixed64)),
    Field("asDouble", 4, Scalar(Double)),
    Field("asInt", 6, Scalar(Sfixed64)),
    Field("attributes", 7, List(&Message(&KEY_VALUE))),
    Field("flags", 8, Scalar(Uint32)),
];
static HISTOGRAM: [Field; 2] = [
    Field("dataPoints", 1, List(&Message(&HISTOGRAM_POINT))),
    Field("aggregationTemporality", 2, Scalar(Temporality)),
];
static HISTOGRAM_POINT: [Field; 7] = [
    Field("timeUnixNano", 3, Scalar(Fixed64)),
    Field("count", 4, Scalar(Fixed64)),
    Field("sum", 5, Scalar(Double)),
    Field("bucketCounts", 6, List(&Scalar(Fixed64))),
    Field("explicitBounds", 7, List(&Scalar(Double))),
    Field("attributes", 9, List(&Message(&KEY_VALUE))),
    Field("flags", 10, Scalar(Uint32)),
];
static EXPONENTIAL: [Field; 2] = [
    Field("dataPoints", 1, List(&Message(&EXPONENTIAL_POINT))),
    Field("aggregationTemporality", 2, Scalar(Temporality)),
];
static EXPONENTIAL_POINT: [Field; 3] = [
    Field("attributes", 1, List(&Message(&KEY_VALUE))),
    Field("timeUnixNano", 3, Scalar(Fixed64)),
    Field("flags", 10, Scalar(Uint32)),
];
static SUMMARY: [Field; 1] = [Field("dataPoints", 1, List(&Message(&SUMMARY_POINT)))];
static SUMMARY_POINT: [Field; 6] = [
    Field("timeUnixNano", 3, Scalar(Fixed64)),
    Field("count", 4, Scalar(Fixed64)),
    Field("sum", 5, Scalar(Double)),
    Field("quantileValues", 6, List(&Message(&QUANTILE))),
    Field("attributes", 7, List(&Message(&KEY_VALUE))),
    Field("flags", 8, Scalar(Uint32)),
];
static QUANTILE: [Field; 2] = [
    Field("quantile", 1, Scalar(Double)),
    Field("value", 2, Scalar(Double)),
];
static KEY_VALUE: [Field; 2] = [
    Field("key", 1, Text),
    Field("value", 2, Message(&ANY_VALUE)),
];
static ANY_VALUE: [Field; 7] = [
    Field("stringValue", 1, Text),
    Field("boolValue", 2, Scalar(Bool)),
    Field("intValue", 3, Scalar(Int64)),
    Field("doubleValue", 4, Scalar(Double)),
    Field("arrayValue", 5, Message(&ARRAY)),
    Field("kvlistValue", 6, Message(&KEY_VALUE_LIST)),
    Field("bytesValue", 7, Scalar(Bytes)),
];
static ARRAY: [Field; 1] = [Field("values", 1, List(&Message(&ANY_VALUE)))];
static KEY_VALUE_LIST: [Field; 1] = [Field("values", 1, List(&Message(&KEY_VALUE)))];

fn to_protobuf(body: &[u8], sink: &mut RecordSink<'_>) -> serde_json::Result<Vec<u8>> {
    let mut output = Output {
        writer: MessageWriter::default(),
        charged_bytes: 0,
        sink,
    };
    let mut json = serde_json::Deserializer::from_slice(body);
    json.deserialize_map(Converter {
        output: &mut output,
        field: &Field("request", 0, Message(&REQUEST)),
    })?;
    json.end()?;
    Ok(output.writer.into_bytes())
}

/// The converted request, which is charged to the budget of its body as it grows.
struct Output<'a, 'sink> {
    writer: MessageWriter,
    charged_bytes: usize,
    sink: &'a mut RecordSink<'sink>,
}

impl Output<'_, '_> {
    /// Charges the new bytes. The caller never sees the error, because that of the sink precedes it.
    fn charge<E: de::Error>(&mut self) -> Result<(), E> {
        let bytes = self.writer.bytes().saturating_sub(self.charged_bytes);
        if bytes >= CHARGE_STEP_BYTES {
            self.sink.charge_bytes(bytes);
            self.charged_bytes += bytes;
        }
        if self.sink.is_done() {
            return Err(E::custom("the request is too large"));
        }
        Ok(())
    }
}

/// Converts the JSON value of one field. A field that is `null` is absent.
struct Converter<'a, 'output, 'sink> {
    output: &'a mut Output<'output, 'sink>,
    field: &'a Field,
}

impl<'de> DeserializeSeed<'de> for Converter<'_, '_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        self.output.charge()?;
        json.deserialize_option(self)
    }
}

impl<'de> Visitor<'de> for Converter<'_, '_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Field(key, _, kind) = self.field;
        let expected = match kind {
            Message(_) => "an object",
            List(_) => "an array",
            Text => "a string",
            Scalar(Bool) => "true or false",
            Scalar(Bytes) => "Base64",
            Scalar(Double | Temporality) => "a number",
            Scalar(Fixed64) => "an unsigned 64-bit integer",
            Scalar(Int64 | Sfixed64) => "a 64-bit integer",
            Scalar(Uint32) => "an unsigned 32-bit integer",
        };
        write!(f, "{expected} for '{key}'")
    }

    fn visit_none<E: de::Error>(self) -> Result<(), E> {
        // The JavaScript exporter sends NaN as `null`.
        if let &Field("asDouble", number, _) = self.field {
            self.output.writer.push_fixed64(number, f64::NAN.to_bits());
        }
        Ok(())
    }

    fn visit_some<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        let &Field(_, number, kind) = self.field;
        match kind {
            Message(_) => {
                let start = self.output.writer.begin_message(number);
                json.deserialize_map(Converter {
                    output: &mut *self.output,
                    field: self.field,
                })?;
                self.output.writer.end_message(start);
                Ok(())
            }
            List(_) => json.deserialize_seq(self),
            // JavaScript can send half of a surrogate pair, which must reject only its own points.
            Text => json.deserialize_bytes(self),
            // `serde_json` does not round every float correctly, so numbers are parsed from their text.
            Scalar(kind) => {
                let text = <&RawValue>::deserialize(json)?.get();
                write_scalar(&mut self.output.writer, number, kind, text).ok_or_else(|| {
                    de::Error::invalid_value(de::Unexpected::Other(&format!("{text:.64}")), &self)
                })
            }
        }
    }

    fn visit_bytes<E: de::Error>(self, text: &[u8]) -> Result<(), E> {
        self.output.writer.push_bytes(self.field.1, text);
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<(), A::Error> {
        let &Field(key, number, List(&kind)) = self.field else {
            return Err(de::Error::invalid_type(de::Unexpected::Seq, &self));
        };
        let field = &Field(key, number, kind);
        loop {
            let output = &mut *self.output;
            let element = elements.next_element_seed(Converter { output, field })?;
            if element.is_none() {
                return Ok(());
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        let Message(fields) = self.field.2 else {
            return Err(de::Error::invalid_type(de::Unexpected::Map, &self));
        };
        while let Some(found) = members.next_key_seed(FieldFinder(fields))? {
            let output = &mut *self.output;
            match found {
                Some(field) => members.next_value_seed(Converter { output, field })?,
                None => members.next_value().map(|IgnoredAny| ())?,
            }
        }
        Ok(())
    }
}

/// Looks up a key among the fields of a message.
struct FieldFinder(&'static [Field]);

impl<'de> DeserializeSeed<'de> for FieldFinder {
    type Value = Option<&'static Field>;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<Self::Value, D::Error> {
        json.deserialize_str(self)
    }
}

impl Visitor<'_> for FieldFinder {
    type Value = Option<&'static Field>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key")
    }

    fn visit_str<E: de::Error>(self, key: &str) -> Result<Self::Value, E> {
        let is_named =
            |Field(name, ..): &&Field| key == *name || key.bytes().eq(to_snake_case(name));
        Ok(self.0.iter().find(is_named))
    }
}

fn to_snake_case(name: &str) -> impl Iterator<Item = u8> {
    name.bytes().flat_map(|letter| {
        let separator = letter.is_ascii_uppercase().then_some(b'_');
        separator.into_iter().chain([letter.to_ascii_lowercase()])
    })
}

/// Appends the field `number` with the value of the JSON text `json`, which may be quoted. Returns
/// `None` if that is not of the type `kind`.
fn write_scalar(
    writer: &mut MessageWriter,
    number: u64,
    kind: ScalarKind,
    json: &str,
) -> Option<()> {
    let unescaped: String;
    let text = if json.contains('\\') {
        unescaped = serde_json::from_str(json).ok()?;
        &unescaped
    } else {
        json.trim_matches('"')
    };

    let signed = || Some(i64::try_from(parse_integer(text)?).ok()?.cast_unsigned());
    let unsigned = || u64::try_from(parse_integer(text)?).ok();
    match kind {
        Bool => writer.push_varint(number, text.parse::<bool>().ok()?.into()),
        Bytes => {
            let text = text.trim_end_matches('=');
            let standard = BASE64_STANDARD_NO_PAD.decode(text);
            let bytes = standard.or_else(|_| BASE64_URL_SAFE_NO_PAD.decode(text));
            writer.push_bytes(number, &bytes.ok()?);
        }
        Double => writer.push_fixed64(number, text.parse::<f64>().ok()?.to_bits()),
        Fixed64 => writer.push_fixed64(number, unsigned()?),
        Int64 => writer.push_varint(number, signed()?),
        Sfixed64 => writer.push_fixed64(number, signed()?),
        Temporality => {
            let temporality = match text.strip_prefix("AGGREGATION_TEMPORALITY_") {
                Some("DELTA") => DELTA,
                Some("CUMULATIVE") => CUMULATIVE,
                Some(_) => 0,
                None => signed()?,
            };
            writer.push_varint(number, temporality);
        }
        Uint32 => writer.push_varint(number, u32::try_from(unsigned()?).ok()?.into()),
    }
    Some(())
}

/// Parses an integer, which may have the form of a float, such as `1e3`.
fn parse_integer(text: &str) -> Option<i128> {
    if let Ok(integer) = text.parse() {
        return Some(integer);
    }

    let float: f64 = text.parse().ok()?;
    if float.abs() < MAX_EXACT_INTEGER as f64 {
        return (float.fract() == 0.0).then_some(float as i128);
    }

    // The float is not exact, so move the decimal point in the text instead.
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let fraction = fraction.trim_end_matches('0');
    let zeros = exponent.parse::<u32>().ok()?;
    let scale = 10_i128.checked_pow(zeros.checked_sub(fraction.len().try_into().ok()?)?)?;
    scale.checked_mul([whole, fraction].concat().parse().ok()?)
}
