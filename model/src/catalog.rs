//! The catalog of databases and tables, with lookup by name and by id.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};

use crate::ids::{DatabaseId, TableId};
use crate::schema::TableSchema;

/// The schema of one database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseSchema {
    /// Database id.
    pub id: DatabaseId,
    /// Database name.
    pub name: Arc<str>,
    /// The tag whose value determines a point's shard. Fixed at creation.
    pub routing_tag: Arc<str>,
    /// Retention period in nanoseconds; `None` retains rows indefinitely.
    pub retention_ns: Option<i64>,
    /// The rules for accepting points.
    #[serde(default)]
    pub options: DatabaseOptions,
    /// Tables by name.
    pub tables: BTreeMap<Arc<str>, Arc<TableSchema>>,
}

/// The options of a database that decide which points it accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseOptions {
    /// Whether every schema conflict rejects its line, instead of being resolved where possible.
    pub strict_schema: bool,
    /// Maximum lead of a timestamp over the arrival time, in nanoseconds; `None` for no limit.
    pub future_limit_ns: Option<i64>,
}

/// A new value for one of the [`DatabaseOptions`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DatabaseOption {
    /// See [`DatabaseOptions::strict_schema`].
    StrictSchema(bool),
    /// See [`DatabaseOptions::future_limit_ns`].
    FutureLimit(Option<i64>),
}

impl DatabaseOptions {
    /// Sets one option.
    pub fn set(&mut self, option: DatabaseOption) {
        match option {
            DatabaseOption::StrictSchema(is_strict) => self.strict_schema = is_strict,
            DatabaseOption::FutureLimit(limit) => self.future_limit_ns = limit,
        }
    }
}

/// All databases as of one index of the metadata Raft log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalog {
    /// Incremented on every change.
    pub version: u64,
    /// Databases by name.
    pub databases: BTreeMap<Arc<str>, Arc<DatabaseSchema>>,
    /// Id of the next table to be created. Ids only increase, so a dropped table can be
    /// distinguished from one that is newer than this catalog.
    pub next_table: u32,
    /// Index of tables by id.
    #[serde(skip)]
    pub index: TableIndex,
}

/// Maps table ids to database and table names. Built on first use; a clone starts empty.
///
/// Code that mutates a catalog in place should reset it. Hits are verified and misses fall back to
/// a scan, so a stale index affects only speed, never results.
#[derive(Default)]
pub struct TableIndex {
    names: OnceLock<HashMap<TableId, QualifiedName>>,
}

/// A database name and a table name.
type QualifiedName = (Arc<str>, Arc<str>);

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
    /// Returns the database with the given name.
    pub fn database(&self, name: &str) -> Option<&Arc<DatabaseSchema>> {
        self.databases.get(name)
    }

    /// Returns whether the table existed and has been dropped. Returns false for a table that is
    /// newer than this catalog.
    pub fn is_dropped(&self, id: TableId) -> bool {
        id.0 < self.next_table && self.table(id).is_none()
    }

    /// Returns the table with the given id, and its database.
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
        indexed.or_else(|| self.tables().find(|(_, t)| t.id == id))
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
