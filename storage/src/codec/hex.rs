//! Serializes bytes as a hex string, which is a third of the size of a JSON array.

use serde::{Deserialize, Deserializer, Serializer, de::Error};

pub(crate) fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let encoded: String = bytes
        .iter()
        .flat_map(|b| [b >> 4, b & 15])
        .map(|digit| char::from(DIGITS[usize::from(digit)]))
        .collect();
    to.serialize_str(&encoded)
}

pub(crate) fn deserialize<'de, T: From<Vec<u8>>, D: Deserializer<'de>>(
    from: D,
) -> Result<T, D::Error> {
    let encoded = String::deserialize(from)?;
    let digit = |byte: u8| {
        char::from(byte)
            .to_digit(16)
            .map(|d| d as u8)
            .ok_or(D::Error::custom("not a hexadecimal digit"))
    };
    let (pairs, []) = encoded.as_bytes().as_chunks() else {
        return Err(D::Error::custom("odd number of hexadecimal digits"));
    };
    let bytes: Result<Vec<u8>, _> = pairs
        .iter()
        .map(|&[high, low]| Ok(digit(high)? << 4 | digit(low)?))
        .collect();
    bytes.map(T::from)
}
