//! Drops, shortened retentions, deletes and updates that can still be undone
//! (docs/design/reasons.md#retention).
//!
//! A dropped object stays in the [`Catalog`], where a lookup by id finds it and a lookup by name does
//! not. Shards therefore keep flushing, compacting and tiering its rows until it is purged.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::catalog::{Catalog, DatabaseSchema};
use crate::ids::{DatabaseId, TableId};
use crate::point::Timestamp;
use crate::policy::split_policy;
use crate::schema::{MAX_NAME_BYTES, sql_name};
use crate::table_change::TableRetention;
use crate::text::truncate;

/// Maximum number of drops and shortened retentions that can be undone at one time.
pub const MAX_DROPPED_OBJECTS: usize = 20_000;

/// The period in which a change can be undone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndoWindow {
    /// The time of the change.
    pub dropped_at: Timestamp,
    /// The time at which its rows are removed.
    pub purge_at: Timestamp,
}

/// The kind of a [`DroppedObject`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DroppedKind {
    /// A database with all its retention policies.
    Database,
    /// A retention policy with all its tables and views.
    Policy,
    /// A table.
    Table,
    /// A materialized view.
    View,
    /// The [saved rows](crate::saved_rows) of a `DELETE`.
    Delete,
    /// Those of an `UPDATE`.
    Update,
    /// The rows that a shortened retention hides.
    Retention {
        /// The earlier setting. For a table, `None` is that of its database.
        previous: Option<TableRetention>,
        /// The period that was in effect, in nanoseconds; `None` is unlimited.
        period_ns: Option<i64>,
    },
}

impl DroppedKind {
    /// Returns the name in `system.dropped` and in messages.
    pub fn name(self) -> &'static str {
        match self {
            DroppedKind::Database => "database",
            DroppedKind::Policy => "retention policy",
            DroppedKind::Table => "table",
            DroppedKind::View => "view",
            DroppedKind::Delete => "delete",
            DroppedKind::Update => "update",
            DroppedKind::Retention { .. } => "retention",
        }
    }

    /// Returns whether these are the saved rows of a statement.
    pub fn is_change(self) -> bool {
        matches!(self, DroppedKind::Delete | DroppedKind::Update)
    }

    /// Returns whether this is a shortened retention.
    pub fn is_retention(self) -> bool {
        matches!(self, DroppedKind::Retention { .. })
    }
}

/// A drop, a shortened retention or a statement whose rows are hidden and not yet removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DroppedObject {
    /// The id by which statements refer to it. Never reused.
    pub id: u64,
    /// The kind.
    pub kind: DroppedKind,
    /// The database, or the one that contains `table`.
    pub database: DatabaseId,
    /// The table or view; `None` if the change concerns the whole database.
    pub table: Option<TableId>,
    /// The period in which it can be undone.
    pub window: UndoWindow,
}

impl DroppedObject {
    /// Returns the object's database and its own name. `None` if `catalog` does not have it.
    pub fn resolve<'a>(
        &self,
        catalog: &'a Catalog,
    ) -> Option<(&'a Arc<DatabaseSchema>, &'a Arc<str>)> {
        match self.table {
            Some(id) => catalog
                .table(id)
                .map(|(database, table)| (database, &table.name)),
            None => catalog
                .stored_database(self.database)
                .map(|database| (database, &database.name)),
        }
    }

    /// Returns whether the change concerns only the database or retention policy `scope`.
    pub fn is_within(&self, catalog: &Catalog, scope: &str) -> bool {
        catalog
            .stored_database(self.database)
            .is_some_and(|database| match self.kind {
                DroppedKind::Database => *database.name == *scope,
                _ => database.is_within(scope),
            })
    }

    /// Returns whether a visible object has the `name` under which this one would come back.
    pub fn is_name_taken(&self, catalog: &Catalog, name: &str) -> bool {
        match self.kind {
            DroppedKind::Database | DroppedKind::Policy => match split_policy(name) {
                (database, Some(policy)) => catalog.policy(database, policy).is_some(),
                (database, None) => catalog.databases.contains_key(database),
            },
            DroppedKind::Table | DroppedKind::View | DroppedKind::Delete | DroppedKind::Update => {
                let database = catalog.stored_database(self.database);
                database.is_some_and(|database| database.has_name(name))
            }
            DroppedKind::Retention { .. } => false,
        }
    }

    /// Returns the statement that undoes the change. If the object's name is in use, the statement
    /// gives it a free one.
    pub fn undo_statement(&self, catalog: &Catalog) -> String {
        let name = self.resolve(catalog).map(|(_, name)| name);
        if !self.kind.is_change() && name.is_some_and(|name| self.is_name_taken(catalog, name)) {
            self.rename_statement(catalog)
        } else {
            format!("UNDROP {}", self.id)
        }
    }

    /// Returns the statement that brings the object or the saved rows back under a free name.
    pub fn rename_statement(&self, catalog: &Catalog) -> String {
        let id = self.id;
        let name = self.resolve(catalog).map_or("", |(_, name)| name);

        // Leave room for the suffix.
        let stem = truncate(name, MAX_NAME_BYTES - 32);
        let mut free = format!("{stem}_restored");
        for number in 2.. {
            if !self.is_name_taken(catalog, &free) {
                break;
            }
            free = format!("{stem}_restored_{number}");
        }
        format!("UNDROP {id} AS {}", sql_name(&free))
    }
}
