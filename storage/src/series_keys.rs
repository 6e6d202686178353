//! Builds series keys ([`model::SeriesKey`]) from the tag columns of a record batch.
//!
//! A table without the routing tag has no column for key position 0. Its keys still start with an
//! absent component, so that they compare correctly with memtable keys and with keys written after
//! the tag is added.

use arrow::array::{Array, AsArray, RecordBatch, StringViewArray};
use model::point::{KeyTags, write_key};
use model::{ColumnKind, TableSchema};

/// A bound that is greater than every series key and every tag value.
pub(crate) const MAX_KEY: [u8; 1] = [u8::MAX];

/// The columns of a batch that form the series key. They follow the time column.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyColumns {
    /// Number of tag columns, which are in key order.
    count: usize,
    /// Number of absent key components before the first tag column.
    leading_absent: usize,
}

impl KeyColumns {
    /// Returns the key columns of batches laid out by [`crate::scan::layout`].
    pub(crate) fn for_table(table: &TableSchema) -> KeyColumns {
        let tags = table.tags();
        let has_routing_tag = tags
            .first()
            .is_some_and(|tag| tag.kind == ColumnKind::Tag { position: 0 });
        KeyColumns {
            count: tags.len(),
            leading_absent: usize::from(!has_routing_tag),
        }
    }

    /// Returns the number of tag columns.
    pub(crate) fn count(self) -> usize {
        self.count
    }

    /// Returns the tag columns of `batch`.
    pub(crate) fn tag_arrays(self, batch: &RecordBatch) -> Vec<&StringViewArray> {
        (1..=self.count)
            .map(|i| batch.column(i).as_string_view())
            .collect()
    }

    /// Appends the series key of `row` to `key`.
    pub(crate) fn write_key(self, key: &mut Vec<u8>, columns: &[&StringViewArray], row: usize) {
        let tags = columns
            .iter()
            .map(|column| column.is_valid(row).then(|| column.value(row)));
        self.write_values(key, tags);
    }

    /// Appends the series key with these values of the tag columns to `key`.
    pub(crate) fn write_values<'a>(
        self,
        key: &mut Vec<u8>,
        tags: impl Iterator<Item = Option<&'a str>>,
    ) {
        write_key(
            key,
            std::iter::repeat_n(None, self.leading_absent).chain(tags),
        );
    }

    /// Returns the value of the first tag column in a series key, or in [`MAX_KEY`].
    pub(crate) fn leading_tag(self, key: &[u8]) -> Option<Vec<u8>> {
        if key == MAX_KEY {
            return Some(MAX_KEY.to_vec());
        }
        let tag = KeyTags::new(key).nth(self.leading_absent)?;
        let tag = tag.expect("series keys are well-formed")?;
        Some(tag.as_bytes().to_vec())
    }

    /// Returns the series key of `row`.
    pub(crate) fn key(self, batch: &RecordBatch, row: usize) -> Vec<u8> {
        let mut key = Vec::new();
        self.write_key(&mut key, &self.tag_arrays(batch), row);
        key
    }
}
