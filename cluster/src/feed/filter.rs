//! The selection of the rows of a live subscription.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::point::KeyTags;
use model::{Catalog, ColumnKind, PointBatch, TableSchema};
use serde::{Deserialize, Serialize};

/// The rows that a subscriber selects. It holds names, so their objects may be created later.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowFilter {
    /// The database, as `D` or `D/P`.
    pub database: String,
    /// The table; `None` selects all.
    pub table: Option<String>,
    /// The permitted values of the routing tag; empty selects all rows.
    pub devices: BTreeSet<String>,
    /// The permitted values of other tags, by name.
    pub tags: BTreeMap<String, BTreeSet<String>>,
}

/// The result of comparing a batch's table with a filter.
pub(crate) enum TableMatch {
    Selected(Arc<TableSchema>),
    Excluded,
    /// The batch is newer than the catalog.
    Unknown,
}

impl RowFilter {
    /// Compares the table of `batch` with the filter.
    pub(crate) fn match_table(&self, catalog: &Catalog, batch: &PointBatch) -> TableMatch {
        let Some((database, table)) = catalog.table(batch.table) else {
            return if catalog.is_dropped(batch.table) {
                TableMatch::Excluded
            } else {
                TableMatch::Unknown
            };
        };
        if table.version < batch.schema_version {
            return TableMatch::Unknown;
        }

        let selected = catalog.database(&self.database);
        if selected.is_some_and(|selected| selected.id == database.id)
            && self
                .table
                .as_deref()
                .is_none_or(|name| name == &*table.name)
        {
            TableMatch::Selected(table.clone())
        } else {
            TableMatch::Excluded
        }
    }

    /// Returns the rows of `batch` whose tags match, if there are any.
    pub(crate) fn select_rows(
        &self,
        table: &TableSchema,
        batch: Arc<PointBatch>,
    ) -> Option<Arc<PointBatch>> {
        let mut conditions =
            Vec::from_iter((!self.devices.is_empty()).then_some((0, &self.devices)));
        for (name, values) in &self.tags {
            let ColumnKind::Tag { position } = table.column(name)?.kind else {
                return None;
            };
            conditions.push((usize::from(position), values));
        }

        let matches_series = |series| {
            conditions.iter().all(|(position, values)| {
                let tag = KeyTags::new(batch.key(series)).nth(*position);
                matches!(tag, Some(Ok(Some(value))) if values.contains(&*value))
            })
        };
        let is_selected: Vec<bool> = (0..batch.series()).map(matches_series).collect();
        let rows: Vec<u32> = (0..batch.rows() as u32)
            .filter(|&row| is_selected[batch.row_series[row as usize] as usize])
            .collect();

        match rows.len() {
            0 => None,
            count if count == batch.rows() => Some(batch),
            _ => Some(Arc::new(batch.take(&rows))),
        }
    }
}
