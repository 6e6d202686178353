//! Evaluates a request's tag filters on series keys and on the key ranges of files.

use std::ops::RangeInclusive;

use model::ColumnKind;
use model::point::{KeyTags, write_key_component};

use super::ScanRequest;

/// A request's tag filters, prepared for matching against series keys.
#[derive(Debug)]
pub(crate) struct KeyFilter<'a> {
    /// Key prefixes of the accepted routing tag values. `None` if the routing tag is not filtered.
    prefixes: Option<KeyPrefixes>,
    /// Filters on other tags: the position in the key and the sorted accepted values.
    other_tags: Vec<(usize, Vec<Option<&'a str>>)>,
    key_range: Option<&'a RangeInclusive<Vec<u8>>>,
}

#[derive(Debug, Default)]
struct KeyPrefixes {
    /// The encoded routing tag values, sorted.
    components: Vec<Vec<u8>>,
    /// Whether series without the routing tag match.
    matches_absent: bool,
}

impl<'a> KeyFilter<'a> {
    pub(crate) fn new(request: &'a ScanRequest) -> KeyFilter<'a> {
        let mut filter = KeyFilter {
            prefixes: None,
            other_tags: Vec::new(),
            key_range: request.key_range.as_ref(),
        };
        for tag in &request.tags {
            let column = request
                .table
                .column_by_id(tag.column)
                .expect("a request refers only to columns of its table");
            match column.kind {
                ColumnKind::Tag { position: 0 } if filter.prefixes.is_none() => {
                    filter.prefixes = Some(KeyPrefixes::from_values(&tag.values));
                }
                ColumnKind::Tag { position } => {
                    let mut values: Vec<Option<&str>> =
                        tag.values.iter().map(Option::as_deref).collect();
                    values.sort_unstable();
                    filter.other_tags.push((position as usize, values));
                }
                ColumnKind::Field(_) => unreachable!("a tag filter refers to a tag"),
            }
        }

        filter
    }

    /// Returns whether there are no filters, so every series matches.
    pub(crate) fn is_empty(&self) -> bool {
        self.prefixes.is_none() && self.other_tags.is_empty() && self.key_range.is_none()
    }

    /// Returns whether the series with this key passes the filter on the routing tag.
    pub(crate) fn matches_device(&self, key: &[u8]) -> bool {
        let prefixes = self.prefixes.as_ref();
        prefixes.is_none_or(|prefixes| prefixes.matches(key))
    }

    /// Returns how many of `len` sorted keys pass the filter on the routing tag.
    pub(crate) fn count_device_keys<'k>(
        &self,
        len: usize,
        key_at: impl Fn(usize) -> &'k [u8],
    ) -> usize {
        let Some(prefixes) = &self.prefixes else {
            return len;
        };
        let count_leading = |is_leading: &dyn Fn(&[u8]) -> bool| {
            let mut range = 0..len;
            while !range.is_empty() {
                let middle = range.start + range.len() / 2;
                if is_leading(key_at(middle)) {
                    range.start = middle + 1;
                } else {
                    range.end = middle;
                }
            }
            range.start
        };

        let absent = count_leading(&|key| prefixes.matches_absent && key.first() != Some(&1));
        let present = prefixes.components.iter().map(|prefix| {
            let prefix = prefix.as_slice();
            count_leading(&|key| key < prefix || key.starts_with(prefix))
                - count_leading(&|key| key < prefix)
        });
        len.min(absent + present.sum::<usize>())
    }

    /// Returns whether the series with this key matches.
    pub(crate) fn matches(&self, key: &[u8]) -> bool {
        if !self.overlaps_key_range(key, key) || !self.matches_device(key) {
            return false;
        }
        self.other_tags.iter().all(|(position, values)| {
            let tag = KeyTags::new(key)
                .nth(*position)
                .and_then(|tag| tag.expect("series keys are well-formed"));
            values.binary_search(&tag.as_deref()).is_ok()
        })
    }

    fn overlaps_key_range(&self, min: &[u8], max: &[u8]) -> bool {
        self.key_range
            .is_none_or(|range| min <= range.end().as_slice() && range.start().as_slice() <= max)
    }

    /// Returns whether a matching series may be in `min..=max`. May return false positives.
    pub(crate) fn may_match_range(&self, min: &[u8], max: &[u8]) -> bool {
        if !self.overlaps_key_range(min, max) {
            return false;
        }
        let Some(prefixes) = &self.prefixes else {
            return true;
        };
        // Keys without the routing tag sort first.
        let matches_absent = prefixes.matches_absent && min.first() != Some(&1);
        let components = &prefixes.components;
        let next = components.get(components.partition_point(|c| c.as_slice() < min));
        matches_absent
            || (min.first() == Some(&1) && prefixes.matches(min))
            || next.is_some_and(|c| c.as_slice() <= max)
    }
}

impl KeyPrefixes {
    fn from_values(values: &[Option<String>]) -> KeyPrefixes {
        let mut prefixes = KeyPrefixes::default();
        for value in values {
            match value {
                None => prefixes.matches_absent = true,
                Some(value) => {
                    let mut component = Vec::with_capacity(value.len() + 3);
                    write_key_component(&mut component, value.as_bytes());
                    prefixes.components.push(component);
                }
            }
        }
        prefixes.components.sort_unstable();
        prefixes
    }

    fn matches(&self, key: &[u8]) -> bool {
        if key.first() != Some(&1) {
            return self.matches_absent;
        }
        // No component is a prefix of another, so the only candidate is the last one that is not
        // greater than the key.
        let after = self.components.partition_point(|c| c.as_slice() <= key);
        after > 0 && key.starts_with(&self.components[after - 1])
    }
}
