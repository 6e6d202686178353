//! Reads OTLP attributes as text, and combines those of a point with those that it inherits.
//!
//! ```text
//! KeyValue = 1: key   2: AnyValue
//! AnyValue = 1: string | 2: bool | 3: int64 | 4: double | 5: (1: AnyValue*) | 6: (1: KeyValue*) | 7: bytes
//! ```

use std::borrow::Cow;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Map, Number, Value};

use crate::formats::samples::series::{Label, tag_name};
use crate::formats::samples::wire::{Fields, InvalidMessage};
use crate::rows::MAX_SERIES_KEY_BYTES;

/// Maximum nesting of arrays and maps in a value.
const MAX_DEPTH: usize = 16;
/// Maximum encoded size in bytes of a value other than a string. Its JSON tree is many times larger.
const MAX_STRUCTURED_BYTES: usize = 64 << 10;

/// An attribute whose value is not empty.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Attribute<'a> {
    pub(super) name: Cow<'a, [u8]>,
    pub(super) value: Cow<'a, [u8]>,
}

impl Attribute<'_> {
    pub(super) fn as_label(&self) -> Label<'_> {
        Label {
            name: &self.name,
            value: &self.value,
        }
    }

    /// Returns a copy that borrows from `self`, with `prefix` before its name.
    pub(super) fn with_prefix(&self, prefix: &str) -> Attribute<'_> {
        let name = match prefix {
            "" => Cow::Borrowed(&*self.name),
            _ => Cow::Owned([prefix.as_bytes(), &self.name].concat()),
        };
        Attribute {
            name,
            value: Cow::Borrowed(&self.value),
        }
    }
}

/// Returns the attributes in the repeated field `number` of `message`, sorted by name.
pub(super) fn read(message: &[u8], number: u64) -> Result<Vec<Attribute<'_>>, InvalidMessage> {
    let mut attributes = Vec::new();
    let mut bytes = 0;
    let mut fields = Fields(message);
    while let Some(pair) = fields.next_bytes(number)? {
        let name = Cow::Borrowed(tag_name(Fields(pair).get_bytes(1)?));
        let value = to_text(Fields(pair).get_bytes(2)?)?;
        bytes += name.len() + value.len() + size_of::<Attribute<'_>>();
        if bytes > MAX_SERIES_KEY_BYTES {
            return Err(InvalidMessage(
                "its attributes exceed 1 MiB (limit max_series_key_bytes, fixed)",
            ));
        }
        if !value.is_empty() {
            attributes.push(Attribute { name, value });
        }
    }

    attributes.sort_unstable();
    attributes.dedup();
    Ok(attributes)
}

/// Adds the attributes of a resource to the sorted ones of a point. If the point has another value
/// under the same name, that of the resource gets the prefix `resource_`.
pub(super) fn inherit<'a>(point: &mut Vec<Attribute<'a>>, resource: &'a [Attribute<'a>]) {
    let own = point.len();
    for attribute in resource {
        match point[..own].binary_search_by(|other| other.name.cmp(&attribute.name)) {
            Ok(index) if point[index].value == attribute.value => {}
            Ok(_) => point.push(attribute.with_prefix("resource_")),
            Err(_) => point.push(attribute.with_prefix("")),
        }
    }
}

/// Formats a float as Prometheus does when it converts OTLP: `5`, `0.25` or `+Inf`.
pub(super) fn format_float(value: f64) -> String {
    match value {
        f64::INFINITY => "+Inf".to_owned(),
        f64::NEG_INFINITY => "-Inf".to_owned(),
        _ => value.to_string(),
    }
}

/// Returns an `AnyValue` as text: a string as it is, bytes in Base64, and the rest as JSON.
fn to_text(message: &[u8]) -> Result<Cow<'_, [u8]>, InvalidMessage> {
    if let Some(string) = Fields(message).get(1)? {
        return string.bytes().map(Cow::Borrowed);
    }
    if message.len() > MAX_STRUCTURED_BYTES {
        return Err(InvalidMessage(
            "an attribute that is not a string exceeds 64 KiB",
        ));
    }

    let text = match to_json(message, MAX_DEPTH)? {
        Value::Null => String::new(),
        Value::String(text) => text,
        other => other.to_string(),
    };
    Ok(Cow::Owned(text.into_bytes()))
}

fn to_json(message: &[u8], depth: usize) -> Result<Value, InvalidMessage> {
    let depth = depth
        .checked_sub(1)
        .ok_or(InvalidMessage("an attribute has more than 16 levels"))?;

    let mut value = Value::Null;
    let mut fields = Fields(message);
    while let Some((number, payload)) = fields.next_field()? {
        value = match number {
            1 => to_string(payload.bytes()?)?.into(),
            2 => (payload.varint()? != 0).into(),
            3 => payload.varint()?.cast_signed().into(),
            4 => {
                let float = payload.double()?;
                Number::from_f64(float).map_or_else(|| format_float(float).into(), Value::Number)
            }
            5 => {
                let mut array = Vec::new();
                let mut elements = Fields(payload.bytes()?);
                while let Some(element) = elements.next_bytes(1)? {
                    array.push(to_json(element, depth)?);
                }
                array.into()
            }
            6 => {
                let mut map = Map::new();
                let mut pairs = Fields(payload.bytes()?);
                while let Some(pair) = pairs.next_bytes(1)? {
                    let key = to_string(Fields(pair).get_bytes(1)?)?;
                    map.insert(key, to_json(Fields(pair).get_bytes(2)?, depth)?);
                }
                // The order of the keys must not create another series.
                map.sort_keys();
                map.into()
            }
            7 => BASE64_STANDARD.encode(payload.bytes()?).into(),
            _ => continue,
        };
    }
    Ok(value)
}

fn to_string(bytes: &[u8]) -> Result<String, InvalidMessage> {
    String::from_utf8(bytes.to_vec()).map_err(|_| InvalidMessage("an attribute is not UTF-8"))
}
