//! Resolves measurements to tables, and collects the columns that a statement can name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::schema::{DEFAULT_DATABASE, policy_database};
use model::{Catalog, ColumnKind, ColumnType, TableSchema};
use query::{Error, Result};

use crate::series::Shape;
use crate::syntax::{Kind, Measurement, Qualifier};

/// The database and the retention policy of measurements that name none.
pub(crate) struct Scope {
    pub database: String,
    pub policy: String,
}

/// A table and the database that holds it.
#[derive(Debug)]
pub(crate) struct Table {
    pub database: Arc<str>,
    pub schema: Arc<TableSchema>,
}

impl Scope {
    fn qualify<'a>(&'a self, measurement: &'a Measurement) -> (&'a str, &'a str) {
        (
            measurement
                .database
                .as_ref()
                .unwrap_or(&self.database)
                .as_str(),
            measurement.policy.as_ref().unwrap_or(&self.policy).as_str(),
        )
    }

    /// Returns the database that stores `measurement`. The policy `P` of `D` is the database `D/P`.
    pub(crate) fn database_of(&self, measurement: &Measurement) -> String {
        let (database, policy) = self.qualify(measurement);
        policy_database(database, policy)
    }

    /// Returns the existing tables among `measurements`, sorted by name.
    ///
    /// # Errors
    ///
    /// Fails if a database or a retention policy does not exist.
    pub(crate) fn tables(
        &self,
        catalog: &Catalog,
        measurements: &[Measurement],
    ) -> Result<Vec<Table>> {
        let mut tables: BTreeMap<Arc<str>, Table> = BTreeMap::new();
        for measurement in measurements {
            let name = self.database_of(measurement);
            let Some(database) = catalog.database(&name) else {
                // To clients, the default database exists even before the first write.
                if name == DEFAULT_DATABASE {
                    continue;
                }
                let (database, policy) = self.qualify(measurement);
                return Err(match catalog.database(database) {
                    Some(_) => Error::sql(format!("retention policy not found: {policy}")),
                    None => Error::DatabaseNotFound {
                        name: database.to_owned(),
                    },
                });
            };

            let matcher = &measurement.name;
            let stored = &database.tables;
            let found: Vec<&Arc<TableSchema>> = if matcher.is_list() {
                let names = matcher.listed.iter();
                names.filter_map(|name| stored.get(name.as_str())).collect()
            } else {
                stored
                    .values()
                    .filter(|t| matcher.matches(&t.name))
                    .collect()
            };

            for schema in found {
                let table = tables.entry(schema.name.clone()).or_insert_with(|| Table {
                    database: database.name.clone(),
                    schema: schema.clone(),
                });
                if table.database != database.name {
                    return Err(Error::sql(format!(
                        "measurement {} is listed for both {} and {}: read each in a subquery",
                        schema.name, table.database, database.name
                    )));
                }
            }
        }

        Ok(tables.into_values().collect())
    }
}

/// Returns the InfluxQL type of a stored column.
pub(crate) fn kind_of(column: ColumnKind) -> Kind {
    match column {
        ColumnKind::Tag { .. } => Kind::Tag,
        ColumnKind::Field(ColumnType::F64) => Kind::Float,
        ColumnKind::Field(ColumnType::I64) => Kind::Integer,
        ColumnKind::Field(ColumnType::U64) => Kind::Unsigned,
        ColumnKind::Field(ColumnType::Bool) => Kind::Boolean,
        ColumnKind::Field(ColumnType::Str) => Kind::String,
    }
}

/// Returns the type of a column of type `stored` when it is named with `qualifier`, or `None` if
/// the qualifier excludes it.
pub(crate) fn qualified_kind(stored: Kind, qualifier: Option<Qualifier>) -> Option<Kind> {
    match qualifier {
        None => Some(stored),
        Some(Qualifier::Field) => (stored != Kind::Tag).then_some(stored),
        Some(Qualifier::Kind(kind)) => {
            (kind == stored || (kind.is_numeric() && stored.is_numeric())).then_some(kind)
        }
    }
}

/// The union of the columns of a statement's sources.
#[derive(Default)]
pub(super) struct SourceColumns {
    /// The type of every field and tag.
    pub kinds: BTreeMap<Arc<str>, Kind>,
    /// The tags that `GROUP BY *` stands for.
    pub tags: BTreeSet<Arc<str>>,
}

impl SourceColumns {
    pub(super) fn add_table(&mut self, table: &TableSchema) {
        for column in table.columns() {
            let kind = kind_of(column.kind);
            self.add(&column.name, kind);
            if kind == Kind::Tag {
                self.tags.insert(column.name.clone());
            }
        }
    }

    pub(super) fn add_subquery(&mut self, shape: &Shape) {
        for column in &shape.columns {
            if let Some(kind) = column.kind {
                self.add(&column.name, kind);
            }
        }
        for tag in &shape.tags {
            self.add(tag, Kind::Tag);
            self.tags.insert(tag.clone());
        }
    }

    fn add(&mut self, name: &Arc<str>, kind: Kind) {
        let known = self.kinds.entry(name.clone()).or_insert(kind);
        *known = kind.min(*known);
    }
}
