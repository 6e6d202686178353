//! Accessors for the headers, query parameters and extensions of a request.

pub(crate) mod body;

use axum::extract::Request;
use cluster::Access;
use http::{HeaderMap, HeaderName};

use super::errors::api_error::ApiError;

/// Request header that makes retries of a write or a delete idempotent.
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// Returns the idempotency key, if any. A non-ASCII key is rejected instead of ignored, because a
/// retry without it could overwrite a newer write.
pub(super) fn idempotency_key(headers: &HeaderMap) -> Result<Option<&str>, ApiError> {
    let Some(value) = headers.get(&IDEMPOTENCY_KEY) else {
        return Ok(None);
    };
    match value.to_str() {
        Ok(key) => Ok(Some(key).filter(|key| !key.is_empty())),
        Err(_) => Err(ApiError::invalid_parameter(
            "Idempotency-Key",
            &String::from_utf8_lossy(value.as_bytes()),
            "use printable ASCII",
        )),
    }
}

/// Returns the client's permissions. Requests that did not come through the listener have none.
pub(super) fn access_of(request: &Request) -> Access {
    request.extensions().get().cloned().unwrap_or_default()
}

/// Returns the value of a header, or an empty string if it is absent or not ASCII.
pub(super) fn header_str<'a>(headers: &'a HeaderMap, name: &HeaderName) -> &'a str {
    headers
        .get(name)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
}

/// Returns the last value of a query parameter, or an empty string if it is absent.
pub(super) fn query_parameter(query: Option<&str>, name: &str) -> String {
    let pairs = form_urlencoded::parse(query.unwrap_or_default().as_bytes());
    pairs
        .filter(|(n, _)| n == name)
        .last()
        .map_or_else(String::new, |(_, value)| value.into_owned())
}

/// Rejects parameters that can name a database and are not valid percent-encoded UTF-8. Lossy
/// decoding could map two different names to the same database.
pub(super) fn check_encoding(pairs: &[u8]) -> Result<(), ApiError> {
    // Fast path: nothing to decode.
    if pairs.is_ascii() && !pairs.contains(&b'%') {
        return Ok(());
    }

    let raw = pairs.split(|b| *b == b'&').filter(|pair| !pair.is_empty());
    for (raw, (name, _)) in raw.zip(form_urlencoded::parse(pairs)) {
        let Some(name) = ["db", "bucket", "rp", "q"]
            .into_iter()
            .find(|candidate| *candidate == name)
        else {
            continue;
        };

        let value = raw
            .iter()
            .position(|b| *b == b'=')
            .map_or(&raw[raw.len()..], |at| &raw[at + 1..]);
        if !is_percent_encoded_utf8(value) {
            return Err(ApiError::invalid_parameter(
                name,
                &String::from_utf8_lossy(value),
                "use percent-encoded UTF-8, with a literal % as %25",
            ));
        }
    }

    Ok(())
}

fn is_percent_encoded_utf8(value: &[u8]) -> bool {
    let mut decoded = Vec::with_capacity(value.len());
    let mut bytes = value.iter();
    while let Some(&byte) = bytes.next() {
        if byte != b'%' {
            decoded.push(byte);
            continue;
        }
        let mut digit = || bytes.next().and_then(|b| char::from(*b).to_digit(16));
        let (Some(high), Some(low)) = (digit(), digit()) else {
            return false;
        };
        decoded.push((high * 16 + low) as u8);
    }
    std::str::from_utf8(&decoded).is_ok()
}
