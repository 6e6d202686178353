//! Tag filters that narrow a scan to the devices of a condition, or of some series.

use std::collections::BTreeSet;

use model::point::KeyTags;
use model::{ColumnKind, SeriesKey, TableSchema};

use super::Condition;
use crate::scan_request::TagFilter;

/// Returns a filter that the series with these `keys` pass.
pub(crate) fn filter_for_keys<'a>(
    table: &TableSchema,
    keys: impl Iterator<Item = &'a [u8]>,
) -> Option<TagFilter> {
    let tag = *table.tags().first()?;
    let ColumnKind::Tag { position } = tag.kind else {
        return None;
    };
    let value_of = |key: &[u8]| {
        let value = KeyTags::new(key).nth(usize::from(position))?.ok()??;
        Some(value.into_owned())
    };
    let values: BTreeSet<Option<String>> = keys.map(value_of).collect();
    Some(TagFilter {
        column: tag.id,
        values: values.into_iter().collect(),
    })
}

/// Returns a filter that all rows pass which meet `condition`, if that lists their series.
pub(crate) fn filter_for_condition(
    table: &TableSchema,
    condition: &Condition,
) -> Option<TagFilter> {
    match condition {
        Condition::And(parts) => parts.iter().find_map(|p| filter_for_condition(table, p)),
        Condition::Series(keys) => filter_for_keys(table, keys.iter().map(SeriesKey::as_bytes)),
        Condition::Rows(rows) => filter_for_keys(table, rows.keys().map(SeriesKey::as_bytes)),
        Condition::TagIn { position, values } => {
            let kind = ColumnKind::Tag {
                position: *position,
            };
            let tag = table.columns().iter().find(|column| column.kind == kind)?;
            Some(TagFilter {
                column: tag.id,
                values: values.iter().cloned().collect(),
            })
        }
        _ => None,
    }
}
