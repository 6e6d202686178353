//! The catalog of databases and tables, with lookup by name and by id.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};

use crate::dropped::DroppedObject;
use crate::ids::{DatabaseId, TableId};
use crate::originals::Originals;
use crate::plain_view::PlainView;
use crate::policy::RetentionPolicy;
use crate::saved_rows::SavedRows;
use crate::schema::{SchemaError, TableSchema, validate_name};
use crate::view::MaterializedView;

/// The schema of one retention policy of a database. Most databases have only one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseSchema {
    /// Database id.
    pub id: DatabaseId,
    /// `D` for the default policy of the database `D`, and `D/P` for another policy `P`.
    pub name: Arc<str>,
    /// The tag whose value determines a point's shard. Fixed at creation.
    pub routing_tag: Arc<str>,
    /// Retention period in nanoseconds; `None` retains rows indefinitely.
    pub retention_ns: Option<i64>,
    /// The rules for accepting points.
    pub options: DatabaseOptions,
    /// Tables by name.
    pub tables: BTreeMap<Arc<str>, Arc<TableSchema>>,
    /// The names of the materialized views of all tables, which share the tables' namespace.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub view_names: BTreeSet<Arc<str>>,
    /// The plain views by name. They too share the tables' namespace.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub plain_views: BTreeMap<Arc<str>, Arc<PlainView>>,
    /// The tables that were dropped and are not purged yet, and those with [saved rows](SavedRows).
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub hidden_tables: BTreeMap<TableId, Arc<TableSchema>>,
}

impl DatabaseSchema {
    /// Creates a schema without tables, retention or options.
    pub fn empty(id: DatabaseId, name: &str, routing_tag: &str) -> DatabaseSchema {
        DatabaseSchema {
            id,
            name: name.into(),
            routing_tag: routing_tag.into(),
            retention_ns: None,
            options: DatabaseOptions::default(),
            view_names: Default::default(),
            plain_views: Default::default(),
            hidden_tables: Default::default(),
            tables: BTreeMap::new(),
        }
    }

    /// Returns the tables that have rows in the shards: the visible ones, and then the hidden ones.
    pub fn stored_tables(&self) -> impl Iterator<Item = &Arc<TableSchema>> {
        self.tables.values().chain(self.hidden_tables.values())
    }

    /// Returns the hidden tables that have the saved rows of a statement, oldest first.
    pub fn saved_tables(&self) -> impl Iterator<Item = (&Arc<TableSchema>, &SavedRows)> {
        let tables = self.hidden_tables.values();
        tables.filter_map(|table| Some((table, table.saved.as_ref()?)))
    }

    /// Returns the table called `name`, or else the newest dropped one that can still be restored.
    pub fn latest_table(&self, name: &str) -> Option<&Arc<TableSchema>> {
        let mut dropped = self.hidden_tables.values().rev();
        self.tables
            .get(name)
            .or_else(|| dropped.find(|table| &*table.name == name && table.saved.is_none()))
    }

    /// Returns the visible materialized views, each with its source table.
    pub fn views(&self) -> impl Iterator<Item = (&Arc<TableSchema>, &Arc<MaterializedView>)> {
        self.tables
            .values()
            .flat_map(|table| table.visible_views().map(move |view| (table, view)))
    }

    /// Returns the materialized view with the given name, and its source table.
    pub fn view(&self, name: &str) -> Option<(&Arc<TableSchema>, &Arc<MaterializedView>)> {
        let name = self.view_names.get(name)?;
        self.views().find(|(_, view)| view.definition.name == *name)
    }

    /// Returns whether a visible table or view has this name.
    pub fn has_name(&self, name: &str) -> bool {
        self.tables.contains_key(name)
            || self.view_names.contains(name)
            || self.plain_views.contains_key(name)
    }

    /// Checks the name of a table that is about to be created.
    ///
    /// # Errors
    ///
    /// Fails if the name is invalid or belongs to a view.
    pub fn validate_new_table(&self, name: &str) -> Result<(), SchemaError> {
        validate_name("table", name)?;
        let reason = match self.view(name) {
            Some((source, _)) => format!(
                "belongs to a materialized view; write to '{}' or choose another name",
                source.name
            ),
            None if self.plain_views.contains_key(name) => {
                "belongs to a view; write to one of its tables or choose another name".to_owned()
            }
            None => return Ok(()),
        };
        Err(SchemaError::InvalidName {
            object_kind: "table".to_owned(),
            name: name.to_owned(),
            reason,
        })
    }

    /// Returns the retention period of one of its tables, or of the state table of a view, in
    /// nanoseconds; `None` is unlimited.
    pub fn retention_of(&self, table: &TableSchema) -> Option<i64> {
        match (table.as_view(), table.retention) {
            (Some((_, view)), _) => view.definition.retention_ns,
            _ if table.is_attribute_table => None,
            (None, Some(own)) => own.period_ns(),
            (None, None) => self.retention_ns,
        }
    }
}

/// The options of a database that decide which points it accepts, and where they are stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseOptions {
    /// Whether every schema conflict rejects its line, instead of being resolved where possible.
    pub strict_schema: bool,
    /// Maximum lead of a timestamp over the arrival time, in nanoseconds; `None` for no limit.
    pub future_limit_ns: Option<i64>,
    /// Age in nanoseconds at which a day moves to the object store, counted from its end; `None`
    /// keeps new files local.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tier_after_ns: Option<i64>,
    /// The device tag of new tables, if it is not the routing tag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_tag: Option<Arc<str>>,
    /// The retention policy that the schema represents.
    #[serde(default, skip_serializing_if = "RetentionPolicy::is_first")]
    pub policy: RetentionPolicy,
    /// Set if the database was restored on its own from a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub originals: Option<Arc<Originals>>,
}

/// A new value for one of the [`DatabaseOptions`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DatabaseOption {
    /// See [`DatabaseOptions::strict_schema`].
    StrictSchema(bool),
    /// See [`DatabaseOptions::future_limit_ns`].
    FutureLimit(Option<i64>),
    /// See [`DatabaseOptions::tier_after_ns`].
    TierAfter(Option<i64>),
}

impl DatabaseOptions {
    /// Sets one option.
    pub fn set(&mut self, option: DatabaseOption) {
        match option {
            DatabaseOption::StrictSchema(is_strict) => self.strict_schema = is_strict,
            DatabaseOption::FutureLimit(limit) => self.future_limit_ns = limit,
            DatabaseOption::TierAfter(age) => self.tier_after_ns = age,
        }
    }
}

/// All databases as of one index of the metadata Raft log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalog {
    /// Incremented on every change.
    pub version: u64,
    /// The retention policies of all databases, by [`DatabaseSchema::name`].
    pub databases: BTreeMap<Arc<str>, Arc<DatabaseSchema>>,
    /// The databases that were dropped and are not purged yet, and those that are being restored.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub hidden_databases: BTreeMap<DatabaseId, Arc<DatabaseSchema>>,
    /// For each other policy of a dropped database, the default policy, which stands for the
    /// database in `dropped`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub hidden_with: BTreeMap<DatabaseId, DatabaseId>,
    /// The changes that can be undone, by id. There is one for every dropped object.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub dropped: BTreeMap<u64, DroppedObject>,
    /// Id of the next table to be created. Ids only increase, so a dropped table can be
    /// distinguished from one that is newer than this catalog.
    pub next_table: u32,
    /// Index of tables by id.
    #[serde(skip)]
    pub index: TableIndex,
}

/// Maps table ids to database and table names. Built on first use; a clone starts empty.
///
/// Code that mutates a catalog in place must reset it, because it also holds hidden tables and the
/// state tables of materialized views. For other tables, hits are verified and misses fall back to a scan.
#[derive(Default)]
pub struct TableIndex {
    names: OnceLock<HashMap<TableId, QualifiedName>>,
    unnamed: OnceLock<BTreeMap<TableId, TableInDatabase>>,
}

/// A database name and a table name.
type QualifiedName = (Arc<str>, Arc<str>);
type TableInDatabase = (Arc<DatabaseSchema>, Arc<TableSchema>);

impl Clone for TableIndex {
    fn clone(&self) -> TableIndex {
        TableIndex::default()
    }
}

impl PartialEq for TableIndex {
    fn eq(&self, _: &TableIndex) -> bool {
        true
    }
}

impl Eq for TableIndex {}

impl fmt::Debug for TableIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TableIndex").finish_non_exhaustive()
    }
}

impl Catalog {
    /// Returns the default policy of the database `D`, or the policy `D/P`.
    pub fn database(&self, name: &str) -> Option<&Arc<DatabaseSchema>> {
        self.databases
            .get(name)
            .or_else(|| self.aliased_default_policy(name))
    }

    /// Returns the databases that have rows in the shards: the visible ones, and then the hidden
    /// ones.
    pub fn stored_databases(&self) -> impl Iterator<Item = &Arc<DatabaseSchema>> {
        self.databases
            .values()
            .chain(self.hidden_databases.values())
    }

    /// Returns the visible or hidden database with the given id.
    pub fn stored_database(&self, id: DatabaseId) -> Option<&Arc<DatabaseSchema>> {
        self.stored_databases().find(|database| database.id == id)
    }

    /// Returns the hidden policy `id` and, if it stands for a dropped database, the other policies
    /// of that.
    pub fn hidden_policies(&self, id: DatabaseId) -> impl Iterator<Item = &Arc<DatabaseSchema>> {
        self.hidden_databases
            .values()
            .filter(move |policy| policy.id == id || self.hidden_with.get(&policy.id) == Some(&id))
    }

    /// Returns whether a table or view exists, and neither it nor its database has been dropped.
    pub fn is_visible(&self, id: TableId) -> bool {
        self.table(id).is_some_and(|(database, table)| {
            let is_hidden = match table.as_view() {
                Some((_, view)) => view.is_hidden,
                None => database.hidden_tables.contains_key(&id),
            };
            !is_hidden && !self.hidden_databases.contains_key(&database.id)
        })
    }

    /// Returns whether the table existed and has been purged, so that its rows must be removed.
    /// Returns false for a hidden table, and for one that is newer than this catalog.
    pub fn is_dropped(&self, id: TableId) -> bool {
        id.0 < self.next_table && self.table(id).is_none()
    }

    /// Returns the visible or hidden table with the given id, and its database. For the id of a
    /// materialized view, returns its state table.
    pub fn table(&self, id: TableId) -> Option<(&Arc<DatabaseSchema>, &Arc<TableSchema>)> {
        let names = self.index.names.get_or_init(|| {
            self.tables()
                .map(|(d, t)| (t.id, (d.name.clone(), t.name.clone())))
                .collect()
        });
        let indexed = names.get(&id).and_then(|(database, table)| {
            let database = self.databases.get(database)?;
            database
                .tables
                .get(table)
                .filter(|t| t.id == id)
                .map(|t| (database, t))
        });
        indexed
            .or_else(|| self.unnamed_table(id))
            .or_else(|| self.tables().find(|(_, t)| t.id == id))
    }

    /// Returns a table that no name leads to: a hidden one, or the state table of a view.
    fn unnamed_table(&self, id: TableId) -> Option<(&Arc<DatabaseSchema>, &Arc<TableSchema>)> {
        let index = self.index.unnamed.get_or_init(|| {
            let mut index = BTreeMap::new();
            for database in self.stored_databases() {
                let is_hidden = self.hidden_databases.contains_key(&database.id);
                for table in database.stored_tables() {
                    if is_hidden || database.hidden_tables.contains_key(&table.id) {
                        index.insert(table.id, (database.clone(), table.clone()));
                    }
                    for view in &table.views {
                        index.insert(view.id, (database.clone(), view.state_table(table)));
                    }
                }
            }
            index
        });
        index.get(&id).map(|(database, table)| (database, table))
    }

    fn tables(&self) -> impl Iterator<Item = (&Arc<DatabaseSchema>, &Arc<TableSchema>)> {
        self.databases
            .values()
            .flat_map(|d| d.tables.values().map(move |t| (d, t)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::DEFAULT_ROUTING_TAG;

    /// Builds a catalog from database names and their table ids.
    fn catalog(databases: &[(&str, &[u32])]) -> Catalog {
        let database = |&(name, tables): &(&str, &[u32])| {
            let id = DatabaseId(name.len() as u32);
            let table_entry = |&n: &u32| {
                (
                    Arc::from(format!("t{n}")),
                    Arc::new(TableSchema::new(TableId(n), id, format!("t{n}").into())),
                )
            };
            let tables = tables.iter().map(table_entry).collect();
            let database = DatabaseSchema {
                id,
                name: name.into(),
                routing_tag: DEFAULT_ROUTING_TAG.into(),
                retention_ns: None,
                options: Default::default(),
                view_names: Default::default(),
                plain_views: Default::default(),
                hidden_tables: Default::default(),
                tables,
            };
            (Arc::from(name), Arc::new(database))
        };
        Catalog {
            version: 1,
            databases: databases.iter().map(database).collect(),
            next_table: 100,
            ..Catalog::default()
        }
    }

    #[test]
    fn lookup_by_id_is_correct_with_a_stale_index() {
        fn names(catalog: &Catalog, id: u32) -> Option<(&str, &str)> {
            catalog
                .table(TableId(id))
                .map(|(database, table)| (&*database.name, &*table.name))
        }

        let mut original = catalog(&[("a", &[1, 2]), ("bb", &[3])]);
        assert_eq!(
            [1, 2, 3, 4].map(|id| names(&original, id)),
            [
                Some(("a", "t1")),
                Some(("a", "t2")),
                Some(("bb", "t3")),
                None
            ]
        );

        // Mutate in place: drop tables, reuse the name of one, and add a new one.
        original.databases = catalog(&[("a", &[2, 4]), ("bb", &[])]).databases;
        Arc::make_mut(original.databases.get_mut("a").unwrap())
            .tables
            .insert("t1".into(), Arc::new(table_with_id(9)));
        for catalog in [&original, &original.clone()] {
            assert_eq!(
                [1, 2, 3, 4].map(|id| names(catalog, id)),
                [None, Some(("a", "t2")), None, Some(("a", "t4"))]
            );
            assert_eq!(names(catalog, 9), Some(("a", "t1")));
            assert!(
                catalog.is_dropped(TableId(1))
                    && !catalog.is_dropped(TableId(9))
                    && !catalog.is_dropped(TableId(100))
            );
        }
        assert_eq!(original, original.clone());
    }

    fn table_with_id(id: u32) -> TableSchema {
        TableSchema::new(TableId(id), DatabaseId(1), "t1".into())
    }
}
