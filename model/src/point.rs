//! The components of a point: timestamp, field values and series key.
//!
//! A row is identified by its table, [`SeriesKey`] and [`Timestamp`]. Two writes to the same row
//! merge field by field: the write with the higher (log index, position in batch) wins for each
//! field that it contains, and other fields keep their older values. The order comes from the
//! shard's log, never from a clock.

use std::borrow::Borrow;
use std::fmt;
use std::ops::RangeInclusive;

use chrono::{DateTime, SecondsFormat};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::error::DecodeError;
use crate::ids::DatabaseId;
use crate::time::{DAY, SECOND};

/// Nanoseconds since the Unix epoch (1970-01-01T00:00:00Z); negative for earlier times.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Timestamp(pub i64);

impl Timestamp {
    /// Returns the timestamp `seconds` after the Unix epoch, or the nearest one that exists.
    pub fn from_seconds(seconds: i64) -> Timestamp {
        Timestamp(seconds.saturating_mul(SECOND))
    }

    /// Returns the whole seconds since the Unix epoch, rounded down.
    pub fn seconds(self) -> i64 {
        self.0.div_euclid(SECOND)
    }

    /// Returns the UTC day of this timestamp, as days since 1970-01-01 (negative for earlier days).
    pub fn day(self) -> i32 {
        self.0.div_euclid(DAY) as i32
    }

    /// Returns the timestamps of a UTC day, given in days since the Unix epoch.
    pub fn times_of_day(day: i32) -> RangeInclusive<i64> {
        let midnight = |day: i32| i128::from(day) * i128::from(DAY);
        let clamp = |time: i128| time.clamp(i64::MIN.into(), i64::MAX.into()) as i64;
        clamp(midnight(day))..=clamp(midnight(day) + midnight(1) - 1)
    }

    /// Formats the timestamp as RFC 3339 in UTC, with 0, 3, 6 or 9 fractional digits as needed.
    pub fn to_rfc3339(self) -> String {
        DateTime::from_timestamp_nanos(self.0).to_rfc3339_opts(SecondsFormat::AutoSi, true)
    }
}

/// The value of one field.
#[derive(Clone, Debug, PartialEq)]
pub enum FieldValue {
    /// 64-bit float; never NaN or infinite.
    F64(f64),
    /// Signed 64-bit integer.
    I64(i64),
    /// Unsigned 64-bit integer.
    U64(u64),
    /// Boolean.
    Bool(bool),
    /// UTF-8 string.
    Str(String),
}

/// The tag set of a series, encoded as a byte string that sorts in file order: routing tag first,
/// then the other tags.
///
/// ```text
/// key = component(position 0) component(position 1) …            trailing absent components are omitted
/// component = 0x00                                               the tag is absent
///           | 0x01 value-bytes(0x00 written as 0x00 0xff) 0x00 0x00
/// ```
///
/// Position 0 is the routing tag. The other tags follow in the order in which they were added to
/// the table ([`ColumnKind::Tag`](crate::ColumnKind::Tag)). Comparing keys bytewise is equivalent
/// to comparing tag by tag, with absent tags first. Adding a tag column to a table neither changes
/// nor reorders existing keys.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SeriesKey(Vec<u8>);

impl SeriesKey {
    /// Builds a key from tag values in position order, with `None` for absent tags.
    pub fn new<'a>(tags: impl IntoIterator<Item = Option<&'a str>>) -> SeriesKey {
        let mut key = Vec::with_capacity(64);
        write_key(&mut key, tags);
        SeriesKey(key)
    }

    /// Returns the encoded bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl Borrow<[u8]> for SeriesKey {
    fn borrow(&self) -> &[u8] {
        &self.0
    }
}

/// Serializes the key as the list of its tag values.
impl Serialize for SeriesKey {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let tags = KeyTags::new(&self.0).map(|tag| tag.expect("a SeriesKey is well-formed"));
        to.collect_seq(tags)
    }
}

impl<'de> Deserialize<'de> for SeriesKey {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<SeriesKey, D::Error> {
        let tags = Vec::<Option<String>>::deserialize(from)?;
        Ok(SeriesKey::new(tags.iter().map(|tag| tag.as_deref())))
    }
}

impl fmt::Debug for SeriesKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(KeyTags::new(&self.0)).finish()
    }
}

/// Appends to `out` the key for the tag values in position order (see [`SeriesKey`]).
pub fn write_key<'a>(out: &mut Vec<u8>, tags: impl IntoIterator<Item = Option<&'a str>>) {
    let mut absent = 0;
    for tag in tags {
        match tag {
            None => absent += 1,
            Some(value) => {
                out.extend(std::iter::repeat_n(0u8, absent));
                absent = 0;
                write_key_component(out, value.as_bytes());
            }
        }
    }
}

/// Appends the component for a present tag. The caller must already have written 0x00 for each
/// preceding absent tag.
#[inline]
pub fn write_key_component(out: &mut Vec<u8>, value: &[u8]) {
    out.push(1);
    if value.contains(&0) {
        for &byte in value {
            out.push(byte);
            if byte == 0 {
                out.push(0xff);
            }
        }
    } else {
        out.extend_from_slice(value);
    }
    out.extend_from_slice(&[0, 0]);
}

/// Iterator over the tag values of an encoded [`SeriesKey`], in position order.
///
/// Yields `Ok(None)` for an absent tag. If the key is malformed, yields one `Err` and then ends.
#[derive(Clone, Debug)]
pub struct KeyTags<'a> {
    bytes: &'a [u8],
    offset: usize,
}

impl<'a> KeyTags<'a> {
    /// Creates an iterator over the encoded key `bytes`.
    pub fn new(bytes: &'a [u8]) -> KeyTags<'a> {
        KeyTags { bytes, offset: 0 }
    }

    fn fail(&mut self) -> DecodeError {
        let offset = self.offset;
        self.offset = self.bytes.len();
        DecodeError {
            element: "series key",
            offset,
        }
    }
}

impl<'a> Iterator for KeyTags<'a> {
    type Item = Result<Option<std::borrow::Cow<'a, str>>, DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        let marker = *self.bytes.get(self.offset)?;
        match marker {
            0 => {
                self.offset += 1;
                Some(Ok(None))
            }
            1 => {
                let start = self.offset + 1;
                let rest = &self.bytes[start..];
                let mut unescaped: Option<Vec<u8>> = None;
                let mut from = 0;

                loop {
                    let Some(zero) = rest[from..].iter().position(|&b| b == 0).map(|p| p + from)
                    else {
                        return Some(Err(self.fail()));
                    };
                    match rest.get(zero + 1) {
                        Some(0) => {
                            self.offset = start + zero + 2;
                            let value = match unescaped {
                                None => std::str::from_utf8(&rest[..zero])
                                    .ok()
                                    .map(std::borrow::Cow::Borrowed),
                                Some(mut bytes) => {
                                    bytes.extend_from_slice(&rest[from..zero]);
                                    String::from_utf8(bytes).ok().map(std::borrow::Cow::Owned)
                                }
                            };
                            return Some(match value {
                                Some(value) => Ok(Some(value)),
                                None => Err(self.fail()),
                            });
                        }
                        Some(0xff) => {
                            unescaped
                                .get_or_insert_default()
                                .extend_from_slice(&rest[from..=zero]);
                            from = zero + 2;
                        }
                        _ => return Some(Err(self.fail())),
                    }
                }
            }
            _ => Some(Err(self.fail())),
        }
    }
}

/// Returns the 64-bit hash that routes a series to its shard: xxh3 of the routing tag's key
/// component, seeded with the database id. If the series has no routing tag, the entire key is
/// hashed.
///
/// Hashing the encoded component instead of the raw value avoids unescaping and needs only one pass
/// over the key.
#[inline]
pub fn routing_hash(database: DatabaseId, key: &[u8]) -> u64 {
    let seed = u64::from(database.0);
    if key.first() != Some(&1) {
        return xxh3_64_with_seed(key, seed);
    }
    let mut end = 1;
    loop {
        match key[end..].iter().position(|&b| b == 0) {
            None => return xxh3_64_with_seed(key, seed),
            Some(p) => {
                end += p + 2;
                if key.get(end - 1) != Some(&0xff) {
                    return xxh3_64_with_seed(&key[..end.min(key.len())], seed);
                }
            }
        }
    }
}

/// Returns the [`routing_hash`] of every series whose routing tag has the given value.
pub fn routing_hash_of_tag(database: DatabaseId, value: &str) -> u64 {
    let mut key = Vec::with_capacity(value.len() + 3);
    write_key_component(&mut key, value.as_bytes());
    routing_hash(database, &key)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn tags_of(key: &SeriesKey) -> Vec<Option<String>> {
        KeyTags::new(key.as_bytes())
            .map(|tag| tag.unwrap().map(|v| v.into_owned()))
            .collect()
    }

    fn trimmed(mut tags: Vec<Option<String>>) -> Vec<Option<String>> {
        while tags.last() == Some(&None) {
            tags.pop();
        }
        tags
    }

    fn any_tags() -> impl Strategy<Value = Vec<Option<String>>> {
        prop::collection::vec(prop::option::of("[\u{0}ab\u{1}\u{ff}é]{1,4}"), 0..5)
    }

    proptest! {
        #[test]
        fn key_round_trips_its_tags(tags in any_tags()) {
            let key = SeriesKey::new(tags.iter().map(|t| t.as_deref()));
            prop_assert_eq!(tags_of(&key), trimmed(tags));
        }

        #[test]
        fn keys_sort_like_their_tags_with_absent_first(a in any_tags(), b in any_tags()) {
            let (a, b) = (trimmed(a), trimmed(b));
            let keys = (SeriesKey::new(a.iter().map(|t| t.as_deref())), SeriesKey::new(b.iter().map(|t| t.as_deref())));
            prop_assert_eq!(keys.0.cmp(&keys.1), a.cmp(&b));
        }

        #[test]
        fn routing_hash_ignores_other_tags(device in "[\u{0}a-c]{1,5}", rest in any_tags()) {
            let tags = std::iter::once(Some(device.as_str())).chain(rest.iter().map(|t| t.as_deref()));
            let key = SeriesKey::new(tags);
            let database = DatabaseId(7);
            prop_assert_eq!(routing_hash(database, key.as_bytes()), routing_hash_of_tag(database, &device));
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = KeyTags::new(&bytes).count();
            let _ = routing_hash(DatabaseId(1), &bytes);
        }
    }

    #[test]
    fn timestamps_before_1970_have_negative_days() {
        assert_eq!(Timestamp(-1).day(), -1);
        assert_eq!(Timestamp(0).day(), 0);
        assert_eq!(Timestamp(i64::MIN).day(), -106_752);
    }

    #[test]
    fn rfc3339_uses_only_the_needed_fractional_digits() {
        for (nanos, text) in [
            (1_700_000_000_000_000_000, "2023-11-14T22:13:20Z"),
            (1_700_000_000_500_000_000, "2023-11-14T22:13:20.500Z"),
            (1_700_000_000_000_000_007, "2023-11-14T22:13:20.000000007Z"),
            (-1, "1969-12-31T23:59:59.999999999Z"),
            (i64::MIN, "1677-09-21T00:12:43.145224192Z"),
        ] {
            assert_eq!(Timestamp(nanos).to_rfc3339(), text);
        }
    }
}
