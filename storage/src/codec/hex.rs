//! Serializes bytes as a hex string, which is a third of the size of a JSON array. Unlike the
//! adapter of the crate `hex`, it also reads into `Bytes`.

use serde::{Deserialize, Deserializer, Serializer, de::Error};

pub(crate) fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&hex::encode(bytes))
}

pub(crate) fn deserialize<'de, T: From<Vec<u8>>, D: Deserializer<'de>>(
    from: D,
) -> Result<T, D::Error> {
    let bytes = hex::decode(String::deserialize(from)?);
    bytes.map(T::from).map_err(D::Error::custom)
}
