//! The selection of the rows of a live subscription.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::point::KeyTags;
use model::{Catalog, Column, ColumnKind, PointBatch, TableSchema};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::queue::{Gap, RowQueue};
use crate::Scope;

/// The rows that a subscriber selects. It holds names, so their objects may be created later.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RowFilter {
    /// The database, as `D` or `D/P`.
    pub database: String,
    /// The table; `None` selects all.
    pub table: Option<String>,
    /// The permitted values of the device tag; empty selects all rows.
    pub devices: BTreeSet<String>,
    /// Whether the rows of a device may be in any shard. A subscription sets it when it starts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub spans_shards: bool,
    /// The permitted values of other tags, by name.
    pub tags: BTreeMap<String, BTreeSet<String>>,
    /// The scope of the subscriber. A subscription overwrites it when it starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<Arc<Scope>>,
    /// The source of the devices, if an attribute table assigns them. Likewise overwritten.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub assigned: Option<AssignedDevices>,
}

/// The changing devices of a scope. Each node that filters rows follows the table itself.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AssignedDevices {
    /// The database of the attribute table.
    pub(crate) database: Arc<str>,
    #[serde(skip)]
    pub(crate) updates: Option<watch::Receiver<Arc<Scope>>>,
}

/// The result of comparing a batch's table with a filter.
pub(crate) enum TableMatch {
    Selected(Arc<TableSchema>),
    Excluded,
    /// The batch is newer than the catalog.
    Unknown,
}

impl RowFilter {
    /// Returns whether the routing tag is the device tag of all tables that the filter can select.
    pub fn has_routed_devices(&self, catalog: &Catalog) -> bool {
        let Some(database) = catalog.database(&self.database) else {
            return true;
        };
        let is_routed = |table: &Arc<TableSchema>| table.device_tag.is_routing();
        let routes_new_tables = database.options.device_tag.is_none();
        match self.table.as_deref() {
            Some(_) => self
                .named_table(catalog)
                .map_or(routes_new_tables, is_routed),
            None => {
                let tables = database.tables.values();
                routes_new_tables && tables.filter(|table| self.is_visible(table)).all(is_routed)
            }
        }
    }

    /// Returns the table that the filter names, unless it is missing or hidden from the scope.
    pub(crate) fn named_table<'a>(&self, catalog: &'a Catalog) -> Option<&'a Arc<TableSchema>> {
        let tables = &catalog.database(&self.database)?.tables;
        let table = tables.get(self.table.as_deref()?)?;
        self.is_visible(table).then_some(table)
    }

    /// Returns the scope with the devices that it has now.
    pub(crate) fn current_scope(&self) -> Option<Arc<Scope>> {
        match self.scope_updates() {
            Some(updates) => Some(updates.borrow().clone()),
            None => self.scope.clone(),
        }
    }

    /// Completes once this node cannot follow the devices of the scope any longer.
    pub(crate) async fn wait_until_scope_is_lost(&self) {
        match self.scope_updates().cloned() {
            Some(mut updates) => while updates.changed().await.is_ok() {},
            None => std::future::pending().await,
        }
    }

    /// Returns a future that adds a gap to `queue` whenever a device is resold to the scope after
    /// this call. It completes once this node cannot follow the devices any longer.
    pub(crate) fn report_resales(&self, queue: Arc<RowQueue>) -> impl Future<Output = ()> + use<> {
        let followed = self.scope_updates().cloned().zip(self.current_scope());
        async move {
            let Some((mut updates, mut earlier)) = followed else {
                return std::future::pending().await;
            };
            while updates.changed().await.is_ok() {
                let scope = updates.borrow_and_update().clone();
                if !Arc::ptr_eq(&scope, &earlier) && scope.has_resale_since(&earlier) {
                    queue.push_gap(Gap::Resale);
                }
                earlier = scope;
            }
        }
    }

    fn scope_updates(&self) -> Option<&watch::Receiver<Arc<Scope>>> {
        self.assigned.as_ref()?.updates.as_ref()
    }

    fn is_visible(&self, table: &TableSchema) -> bool {
        let scope = self.scope.as_ref();
        scope.is_none_or(|scope| scope.column(table).is_some())
    }

    /// Returns the values of the routing tag that all selected rows have, if they are known.
    pub(crate) fn routing_values(&self) -> Option<&BTreeSet<String>> {
        Some(&self.devices).filter(|devices| !devices.is_empty() && !self.spans_shards)
    }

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
            && table.saved.is_none()
            && table.view_source.is_none()
            && self
                .table
                .as_deref()
                .is_none_or(|name| name == &*table.name)
            && self.is_visible(table)
        {
            TableMatch::Selected(table.clone())
        } else {
            TableMatch::Excluded
        }
    }

    /// Returns the rows of `batch` whose tags match and that are within `scope`, if there are any.
    pub(crate) fn select_rows(
        &self,
        table: &TableSchema,
        batch: Arc<PointBatch>,
        scope: Option<Arc<Scope>>,
    ) -> Option<Arc<PointBatch>> {
        let mut conditions = Vec::new();
        if !self.devices.is_empty() {
            conditions.push((usize::from(table.device_position()?), &self.devices));
        }
        for (name, values) in &self.tags {
            conditions.push((tag_position(table.column(name)?)?, values));
        }
        let mut resales: Option<(usize, &BTreeMap<String, i64>)> = None;
        if let Some(scope) = &scope {
            let position = tag_position(scope.column(table)?)?;
            conditions.push((position, scope.row_values()));
            resales = Some((position, scope.starts_in(table)));
        }

        let matches_series = |series| {
            conditions.iter().all(|(position, values)| {
                let tag = KeyTags::new(batch.key(series)).nth(*position);
                matches!(tag, Some(Ok(Some(value))) if values.contains(&*value))
            })
        };
        let start_of = |series| {
            let (position, starts) = resales.filter(|(_, starts)| !starts.is_empty())?;
            let device = KeyTags::new(batch.key(series)).nth(position)?.ok()??;
            starts.get(&*device).copied()
        };
        // The first time that is selected in each series, if any is.
        let first_times: Vec<Option<i64>> = (0..batch.series())
            .map(|series| matches_series(series).then(|| start_of(series).unwrap_or(i64::MIN)))
            .collect();
        let is_selected = |row: &u32| {
            let first = first_times[batch.row_series[*row as usize] as usize];
            first.is_some_and(|first| batch.times[*row as usize] >= first)
        };
        let rows: Vec<u32> = (0..batch.rows() as u32).filter(is_selected).collect();

        match rows.len() {
            0 => None,
            count if count == batch.rows() => Some(batch),
            _ => Some(Arc::new(batch.take(&rows))),
        }
    }
}

/// Returns the position of `column` in a series key, or `None` for a field.
pub(super) fn tag_position(column: &Column) -> Option<usize> {
    match column.kind {
        ColumnKind::Tag { position } => Some(usize::from(position)),
        ColumnKind::Field(_) => None,
    }
}
