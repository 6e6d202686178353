//! The condition of a delete: a Boolean expression on the tags and the time of a row.
//!
//! A condition is evaluated once per series and yields the timestamps to delete. It refers to tags
//! by their position in the series key, which renames do not change. It has no fields, because only
//! tags and time may be filtered below the merge (docs/design/guarantees.md#1).

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeBounds, RangeInclusive};

use model::point::{KeyTags, routing_hash_of_tag};
use model::{DatabaseId, SeriesKey, routing_hash};
use regex::Regex;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sha2::{Digest, Sha256};

use super::TimeSet;
use crate::hash_range::HashRange;

/// A condition on the tags and the time of a row. The logic is two-valued: the negation of a test
/// that fails for an absent tag holds for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// All of the conditions hold. Without any, every row matches.
    And(Vec<Condition>),
    /// At least one of the conditions holds.
    Or(Vec<Condition>),
    /// The condition does not hold.
    Not(Box<Condition>),
    /// The timestamp, in nanoseconds since the Unix epoch, is in the range.
    Time(RangeInclusive<i64>),
    /// A tag has one of the values.
    TagIn {
        /// The tag's position in the series key.
        position: u16,
        /// The values. `None` matches a series without the tag.
        values: BTreeSet<Option<String>>,
    },
    /// A tag is present, and its value is within bounds in bytewise order.
    TagRange {
        /// The tag's position in the series key.
        position: u16,
        /// The lower bound.
        start: Bound<String>,
        /// The upper bound.
        end: Bound<String>,
    },
    /// A tag is present, and its value contains a match of the pattern.
    TagMatches {
        /// The tag's position in the series key.
        position: u16,
        /// The pattern.
        pattern: TagPattern,
    },
    /// The row belongs to one of these series.
    Series(BTreeSet<SeriesKey>),
    /// The row is one of these, listed as timestamps by series.
    Rows(#[serde(with = "pairs")] BTreeMap<SeriesKey, BTreeSet<i64>>),
    /// A tag is present, and its [`device_hash`] is one of these. An erasure uses this form, so
    /// that the log and the manifest do not contain the device ids.
    DeviceHashes {
        /// The tag's position in the series key; 0 for the routing tag.
        position: u16,
        /// The key of the hash function.
        key: u128,
        /// The hashes of the devices.
        hashes: BTreeSet<u128>,
    },
}

/// Returns the keyed hash of a device id: the first half of the SHA-256 of the key and the id.
pub fn device_hash(key: u128, device: &str) -> u128 {
    let digest = Sha256::new()
        .chain_update(key.to_le_bytes())
        .chain_update(device.as_bytes())
        .finalize();
    u128::from_le_bytes(digest[..16].try_into().expect("the digest has 32 bytes"))
}

/// Returns the [`device_hash`] of the tag at `position` of an encoded series key, if it is present.
pub(super) fn tag_hash(series_key: &[u8], position: u16, key: u128) -> Option<u128> {
    let tag = KeyTags::new(series_key).nth(usize::from(position))?;
    let device = tag.expect("series keys are well-formed")?;
    Some(device_hash(key, &device))
}

/// A series key and its decoded tags, by position.
pub(super) struct SeriesTags<'a> {
    key: &'a [u8],
    /// Decoded on first use.
    tags: OnceCell<Vec<Option<String>>>,
}

impl<'a> SeriesTags<'a> {
    pub(crate) fn new(key: &'a [u8]) -> SeriesTags<'a> {
        let tags = OnceCell::new();
        SeriesTags { key, tags }
    }

    fn tag(&self, position: u16) -> &Option<String> {
        let tags = self.tags.get_or_init(|| {
            KeyTags::new(self.key)
                .map(|tag| tag.expect("series keys are well-formed").map(String::from))
                .collect()
        });
        tags.get(usize::from(position)).unwrap_or(&None)
    }
}

/// The timestamps that a condition matches, for an unknown series.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TimeBounds {
    /// Timestamps that match in every series.
    pub(super) certain: TimeSet,
    /// A superset of the timestamps that match in any series.
    pub(super) possible: TimeSet,
}

impl Condition {
    /// Returns the timestamps that match, if they are known to be the same in every series.
    pub fn times_in_all_series(&self) -> Option<TimeSet> {
        let bounds = self.bounds();
        (bounds.certain == bounds.possible).then_some(bounds.certain)
    }

    /// Returns the timestamps that match in the series with the encoded key `series_key`.
    pub fn times(&self, series_key: &[u8]) -> TimeSet {
        self.evaluate(&SeriesTags::new(series_key))
    }

    pub(super) fn evaluate(&self, series: &SeriesTags<'_>) -> TimeSet {
        let is_match = match self {
            Condition::And(parts) => {
                return TimeSet::intersection(parts.iter().map(|part| part.evaluate(series)));
            }
            Condition::Or(parts) => {
                return TimeSet::union(parts.iter().map(|part| part.evaluate(series)));
            }
            Condition::Not(inner) => return inner.evaluate(series).complement(),
            Condition::Time(times) => return std::iter::once(times.clone()).collect(),
            Condition::Rows(rows) => {
                let times = rows.get(series.key).into_iter().flatten();
                return times.map(|&time| time..=time).collect();
            }
            Condition::TagIn { position, values } => values.contains(series.tag(*position)),
            Condition::TagRange {
                position,
                start,
                end,
            } => series.tag(*position).as_ref().is_some_and(|value| {
                RangeBounds::<String>::contains::<String>(&(start.as_ref(), end.as_ref()), value)
            }),
            Condition::TagMatches { position, pattern } => series
                .tag(*position)
                .as_deref()
                .is_some_and(|value| pattern.0.is_match(value)),
            Condition::Series(keys) => keys.contains(series.key),
            Condition::DeviceHashes {
                position,
                key,
                hashes,
            } => tag_hash(series.key, *position, *key).is_some_and(|hash| hashes.contains(&hash)),
        };

        TimeSet::full_if(is_match)
    }

    /// Returns a range that contains the timestamps of all matching rows. It may be empty.
    pub fn time_bounds(&self) -> RangeInclusive<i64> {
        let possible = self.bounds().possible;
        match (possible.ranges().first(), possible.ranges().last()) {
            (Some(first), Some(last)) => *first.start()..=*last.end(),
            _ => RangeInclusive::new(i64::MAX, i64::MIN),
        }
    }

    pub(super) fn bounds(&self) -> TimeBounds {
        let of_parts = |parts: &[Condition]| -> (Vec<TimeSet>, Vec<TimeSet>) {
            let bounds = parts.iter().map(Condition::bounds);
            bounds.map(|part| (part.certain, part.possible)).unzip()
        };

        let (certain, possible): (TimeSet, TimeSet) = match self {
            Condition::And(parts) => {
                let (certain, possible) = of_parts(parts);
                (
                    TimeSet::intersection(certain.into_iter()),
                    TimeSet::intersection(possible.into_iter()),
                )
            }
            Condition::Or(parts) => {
                let (certain, possible) = of_parts(parts);
                (
                    TimeSet::union(certain.into_iter()),
                    TimeSet::union(possible.into_iter()),
                )
            }
            Condition::Not(inner) => {
                let inner = inner.bounds();
                (inner.possible.complement(), inner.certain.complement())
            }
            Condition::Time(times) => {
                let times: TimeSet = std::iter::once(times.clone()).collect();
                (times.clone(), times)
            }
            Condition::Rows(rows) => {
                let spans = rows
                    .values()
                    .filter_map(|times| Some(*times.first()?..=*times.last()?));
                (TimeSet::default(), spans.collect())
            }
            Condition::DeviceHashes { hashes, .. } => {
                (TimeSet::default(), TimeSet::full_if(!hashes.is_empty()))
            }
            _ => (TimeSet::default(), TimeSet::full_if(true)),
        };

        TimeBounds { certain, possible }
    }

    /// Returns whether a matching series may have a key in `min..=max`. The bounds may be
    /// truncated, as those of files are.
    pub(crate) fn may_match_keys(&self, min: &[u8], max: &[u8]) -> bool {
        let from_min: (Bound<&[u8]>, Bound<&[u8]>) = (Bound::Included(min), Bound::Unbounded);
        let is_within = |key: &SeriesKey| key.as_bytes() <= max;

        match self {
            Condition::And(parts) => parts.iter().all(|part| part.may_match_keys(min, max)),
            Condition::Or(parts) => parts.iter().any(|part| part.may_match_keys(min, max)),
            Condition::TagIn {
                position: 0,
                values,
            } => {
                // The first candidate is the first value from the start of the lowest device id on.
                let lowest = min.strip_prefix(&[1u8]).map(|rest| {
                    let id = rest.split(|&byte| byte == 0).next().unwrap_or_default();
                    let valid = id.utf8_chunks().next().map_or("", |chunk| chunk.valid());
                    valid.to_owned()
                });
                let first = values.range(lowest..).next();
                first.is_some_and(|value| is_within(&SeriesKey::new([value.as_deref()])))
            }
            Condition::Series(keys) => keys
                .range::<[u8], _>(from_min)
                .next()
                .is_some_and(is_within),
            Condition::Rows(rows) => {
                let first = rows.range::<[u8], _>(from_min).next();
                first.is_some_and(|(key, _)| is_within(key))
            }
            _ => true,
        }
    }

    /// Returns a condition that is equivalent for the series of `database` in `range`, without the
    /// listed devices and series of other shards. Returns `None` if no such series can match.
    pub(super) fn restrict(&self, database: DatabaseId, range: HashRange) -> Option<Condition> {
        let owns = |key: &SeriesKey| range.contains(routing_hash(database, key.as_bytes()));
        match self {
            Condition::And(parts) => {
                let parts = parts.iter().map(|part| part.restrict(database, range));
                parts.collect::<Option<Vec<_>>>().map(Condition::And)
            }
            Condition::Or(parts) => {
                let parts: Vec<Condition> = parts
                    .iter()
                    .filter_map(|part| part.restrict(database, range))
                    .collect();
                (!parts.is_empty()).then_some(Condition::Or(parts))
            }
            Condition::Time(times) if times.is_empty() => None,
            Condition::TagIn {
                position: 0,
                values,
            } => {
                let mut values = values.clone();
                values.retain(|value| {
                    value
                        .as_deref()
                        .is_none_or(|id| range.contains(routing_hash_of_tag(database, id)))
                });
                (!values.is_empty()).then_some(Condition::TagIn {
                    position: 0,
                    values,
                })
            }
            Condition::Series(keys) => {
                let keys: BTreeSet<_> = keys.iter().filter(|key| owns(key)).cloned().collect();
                (!keys.is_empty()).then_some(Condition::Series(keys))
            }
            Condition::Rows(rows) => {
                let rows: BTreeMap<_, _> = rows
                    .iter()
                    .filter(|(key, _)| owns(key))
                    .map(|(key, times)| (key.clone(), times.clone()))
                    .collect();
                (!rows.is_empty()).then_some(Condition::Rows(rows))
            }
            other => Some(other.clone()),
        }
    }

    /// Returns the number of nested levels, which is 1 for a single test.
    pub(super) fn depth(&self) -> usize {
        1 + match self {
            Condition::And(parts) | Condition::Or(parts) => {
                parts.iter().map(Condition::depth).max().unwrap_or(0)
            }
            Condition::Not(inner) => inner.depth(),
            _ => 0,
        }
    }
}

/// A regular expression in the syntax of the `regex` crate, which SQL's `~` also uses.
#[derive(Clone, Debug)]
pub struct TagPattern(Regex);

impl TagPattern {
    /// Compiles a pattern.
    ///
    /// # Errors
    ///
    /// Fails if the pattern is invalid or too large.
    pub fn new(pattern: &str) -> Result<TagPattern, regex::Error> {
        Regex::new(pattern).map(TagPattern)
    }
}

impl PartialEq for TagPattern {
    fn eq(&self, other: &TagPattern) -> bool {
        self.0.as_str() == other.0.as_str()
    }
}

impl Eq for TagPattern {}

impl Serialize for TagPattern {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(self.0.as_str())
    }
}

impl<'de> Deserialize<'de> for TagPattern {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<TagPattern, D::Error> {
        TagPattern::new(&String::deserialize(from)?).map_err(serde::de::Error::custom)
    }
}

/// Serializes rows as a list of pairs, because the keys of a JSON object must be strings.
mod pairs {
    use std::collections::{BTreeMap, BTreeSet};

    use model::SeriesKey;
    use serde::{Deserialize, Deserializer, Serializer};

    type Rows = BTreeMap<SeriesKey, BTreeSet<i64>>;

    pub(super) fn serialize<S: Serializer>(rows: &Rows, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(rows)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Rows, D::Error> {
        let pairs = Vec::<(SeriesKey, BTreeSet<i64>)>::deserialize(from)?;
        Ok(pairs.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn tag_in(position: u16, values: &[Option<&str>]) -> Condition {
        let values = values.iter().map(|v| v.map(str::to_owned)).collect();
        Condition::TagIn { position, values }
    }

    fn every_kind() -> Vec<Condition> {
        let key = SeriesKey::new([Some("a\0b"), None, Some("x")]);
        vec![
            Condition::And(vec![tag_in(1, &[None]), Condition::Time(3..=9)]),
            Condition::Or(vec![tag_in(0, &[Some("b")]), Condition::Time(5..=5)]),
            Condition::Not(Box::new(Condition::Time(i64::MIN..=4))),
            Condition::TagRange {
                position: 2,
                start: Bound::Excluded("w".to_owned()),
                end: Bound::Included("x".to_owned()),
            },
            Condition::TagMatches {
                position: 0,
                pattern: TagPattern::new("^a.b$").unwrap(),
            },
            Condition::Series([key.clone()].into()),
            Condition::Rows([(key, [5, 7].into())].into()),
            Condition::DeviceHashes {
                position: 0,
                key: u128::MAX,
                hashes: [device_hash(u128::MAX, "a\0b")].into(),
            },
        ]
    }

    #[test]
    fn every_kind_of_condition_survives_json_and_selects_its_rows() {
        let key = SeriesKey::new([Some("a\0b"), None, Some("x")]);
        let other = SeriesKey::new([Some("c"), Some("1")]);
        for condition in every_kind() {
            let json = serde_json::to_string(&condition).unwrap();
            let decoded: Condition = serde_json::from_str(&json).unwrap();
            assert_eq!(decoded, condition);
            assert!(decoded.times(key.as_bytes()).contains(5), "{json}");
            assert!(decoded.time_bounds().contains(&5), "{json}");
            assert!(!decoded.times(other.as_bytes()).contains(4), "{json}");
        }
    }

    proptest! {
        #[test]
        fn key_pruning_keeps_every_range_with_a_listed_device(
            mut devices in prop::collection::vec(prop::option::of("[a\\x00é]{0,3}"), 3),
            kept_bytes in 0usize..12,
        ) {
            devices.sort();
            let keys: Vec<SeriesKey> =
                devices.iter().map(|id| SeriesKey::new([id.as_deref(), Some("x")])).collect();
            let min = keys[0].as_bytes();
            let min = &min[..kept_bytes.min(min.len())];
            let condition = tag_in(0, &[devices[1].as_deref(), Some("z")]);
            prop_assert!(condition.may_match_keys(min, keys[2].as_bytes()));
            prop_assert!(!tag_in(0, &[Some("ü")]).may_match_keys(min, keys[2].as_bytes()));
        }
    }
}
