//! Converts the key of a [framed](crate::formats::framed) record to the value of a tag.

use std::collections::BTreeMap;

use serde_json::value::RawValue;

use crate::rows::line_error::LineError;

/// Returns the text of `key`, without the wrapping of a JSON serializer. A null is empty.
///
/// # Errors
///
/// Fails if the key is binary, or a JSON object that does not hold exactly one value.
pub(crate) fn tag_value(key: &[u8]) -> Result<String, LineError> {
    let json = match key {
        [b'"' | b'{', ..] => Some(key),
        // Behind the header of a schema registry, digits could also be Avro or a binary integer.
        [0, _, _, _, _, b'"' | b'{', ..] => Some(&key[5..]),
        _ => None,
    };
    let text = match json.and_then(|json| serde_json::from_slice(json).ok()) {
        Some(json) => Some(only_value(json).ok_or_else(|| {
            LineError::parse(
                "the JSON key is not a single value: replace key_tag with tags from the value"
                    .to_owned(),
            )
        })?),
        None => str::from_utf8(key).ok().map(str::to_owned),
    };

    text.filter(|text| !text.contains(char::is_control))
        .ok_or_else(|| {
            LineError::parse("binary key: produce keys as text, or remove key_tag".to_owned())
        })
}

/// Unwraps the envelope of Kafka Connect, and then an object with one member.
fn only_value(mut json: &RawValue) -> Option<String> {
    let mut members = members_of(json);
    if members.keys().eq(["payload", "schema"]) {
        json = members.remove("payload")?;
        members = members_of(json);
    }
    if members.len() == 1 {
        json = members.into_values().next()?;
    }

    match json.get().as_bytes() {
        [b'{' | b'[', ..] => None,
        [b'"', ..] => serde_json::from_str(json.get()).ok(),
        b"null" => Some(String::new()),
        _ => Some(json.get().to_owned()),
    }
}

/// Returns the members of an object, and none for any other value.
fn members_of(json: &RawValue) -> BTreeMap<String, &RawValue> {
    if !json.get().starts_with('{') {
        return BTreeMap::new();
    }
    serde_json::from_str(json.get()).unwrap_or_default()
}
