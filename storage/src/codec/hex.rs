//! Serializes bytes as a hex string, which is a third of the size of a JSON array. Unlike the
//! adapter of the crate `hex`, it also reads into `Bytes`.

use serde::{Deserialize, Deserializer, Serializer, de::Error};

/// Writes `bytes` as lowercase digits.
pub fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&hex::encode(bytes))
}

/// Reads a buffer, or an array of the right length.
pub fn deserialize<'de, T: TryFrom<Vec<u8>>, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
    let bytes = hex::decode(String::deserialize(from)?).map_err(D::Error::custom)?;
    T::try_from(bytes).map_err(|_| D::Error::custom("wrong number of hexadecimal digits"))
}
