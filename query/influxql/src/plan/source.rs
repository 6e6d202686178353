//! Resolves measurements to tables, and collects the columns that a statement can name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cluster::{Access, Permission};
use model::policy::{covers, is_default_database, policy_database, split_policy};
use model::{Catalog, ColumnKind, ColumnType, DatabaseSchema, TableSchema};
use query::{Error, Result};

use super::names::written_name;
use crate::series::Shape;
use crate::syntax::{
    Expr, Field, Fill, Kind, Measurement, NameMatcher, Page, Qualifier, Select, Sources,
};

/// The database and the retention policy of measurements that name none.
pub(crate) struct Scope {
    pub database: String,
    pub policy: String,
}

/// A table, and a name of the retention policy that holds it.
#[derive(Debug)]
pub(crate) struct Table {
    pub database: Arc<str>,
    pub schema: Arc<TableSchema>,
}

impl Table {
    /// Returns `SELECT * FROM table WHERE condition GROUP BY *`.
    pub(super) fn to_subquery(&self, condition: Option<Expr>, is_descending: bool) -> Select {
        let source = Measurement {
            database: Some(self.database.to_string()),
            policy: Some(String::new()),
            name: NameMatcher::listed([self.schema.name.to_string()]),
        };
        let all_fields = Field {
            expr: Expr::Wildcard(None),
            alias: None,
        };
        Select {
            fields: vec![all_fields],
            target: None,
            sources: Sources::Measurements(vec![source]),
            condition,
            dimensions: vec![Expr::Wildcard(None)],
            fill: Fill::Null,
            is_descending: Some(is_descending),
            rows: Page::ALL,
            series: Page::ALL,
            zone: None,
        }
    }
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

    /// Returns `D/P` for the retention policy of `measurement`, or `D` for the default one.
    pub(crate) fn database_of(&self, measurement: &Measurement) -> String {
        let (database, policy) = self.qualify(measurement);
        policy_database(database, policy)
    }

    /// Returns the existing tables among `measurements`. They are sorted by name, which the tables
    /// of several retention policies may share. No pattern matches an attribute table.
    ///
    /// # Errors
    ///
    /// Fails if a database or a retention policy does not exist, or an attribute table is named.
    pub(crate) fn tables(
        &self,
        catalog: &Catalog,
        measurements: &[Measurement],
    ) -> Result<Vec<Table>> {
        let mut tables = BTreeMap::new();
        for measurement in measurements {
            let name = self.database_of(measurement);
            let Some(policy) = find_policy(catalog, &name)? else {
                continue;
            };
            if policy.options.policy.is_placeholder {
                return Err(policy_not_found(policy.policy_name()));
            }

            let name: Arc<str> = name.into();
            for schema in matching_tables(policy, measurement) {
                if schema.is_attribute_table && measurement.name.is_list() {
                    return Err(Error::sql(format!(
                        "{} is an attribute table, which has no time: use SQL",
                        schema.name
                    )));
                }
                if schema.is_attribute_table {
                    continue;
                }
                let table = Table {
                    database: name.clone(),
                    schema: schema.clone(),
                };
                tables.insert((schema.name.clone(), schema.id), table);
            }
        }

        Ok(tables.into_values().collect())
    }

    /// Returns `D` for the database of `measurement`, whichever retention policy it or the request
    /// selects. Returns `D/P` only if that is given as the database.
    pub(crate) fn whole_database_of<'a>(&'a self, measurement: &'a Measurement) -> &'a str {
        self.qualify(measurement).0
    }

    /// Returns the existing tables among `measurements` in every retention policy of their
    /// databases that `access` may read. They are sorted by name, which several may share.
    ///
    /// # Errors
    ///
    /// Fails if a database does not exist.
    pub(crate) fn tables_in_all_policies(
        &self,
        catalog: &Catalog,
        access: &Access,
        measurements: &[Measurement],
    ) -> Result<Vec<Table>> {
        let mut tables = BTreeMap::new();
        for measurement in measurements {
            // The catalog of a token for one policy lacks the rest of its database.
            let whole = self.whole_database_of(measurement);
            let only = access.only_database().filter(|only| covers(whole, only));
            let database = only.map_or(whole, |only| &**only);
            find_policy(catalog, database)?;

            for policy in catalog.policies(database) {
                let name: Arc<str> = policy.qualified_name().into();
                if !access.allows(Permission::Read, Some(&name)) {
                    continue;
                }
                for schema in matching_tables(policy, measurement) {
                    let table = Table {
                        database: name.clone(),
                        schema: schema.clone(),
                    };
                    tables.insert((schema.name.clone(), schema.id), table);
                }
            }
        }

        Ok(tables.into_values().collect())
    }
}

/// Looks up `D` or `D/P`. Returns `None` for the default database before its first write, when it
/// only appears to exist.
fn find_policy<'a>(catalog: &'a Catalog, name: &str) -> Result<Option<&'a Arc<DatabaseSchema>>> {
    let (database, policy) = split_policy(name);
    match (catalog.database(name), policy) {
        (Some(found), _) => Ok(Some(found)),
        (None, Some(policy)) if catalog.database(database).is_some() => {
            Err(policy_not_found(policy))
        }
        (None, _) if is_default_database(name) => Ok(None),
        (None, _) => Err(Error::DatabaseNotFound {
            name: database.to_owned(),
        }),
    }
}

fn policy_not_found(policy: &str) -> Error {
    Error::sql(format!("retention policy not found: {policy}"))
}

fn matching_tables<'a>(
    policy: &'a DatabaseSchema,
    measurement: &Measurement,
) -> Vec<&'a Arc<TableSchema>> {
    let matcher = &measurement.name;
    let stored = &policy.tables;
    if matcher.is_list() {
        matcher
            .listed
            .iter()
            .filter_map(|name| stored.get(name.as_str()))
            .collect()
    } else {
        stored
            .values()
            .filter(|t| matcher.matches(&t.name))
            .collect()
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

/// Returns `condition` with its names resolved as in a `SELECT` from `tables`.
pub(crate) fn qualified_condition(tables: &[Table], condition: &Expr) -> Expr {
    let mut columns = SourceColumns::default();
    tables.iter().for_each(|t| columns.add_table(&t.schema));
    let mut condition = condition.clone();
    columns.qualify(&mut condition);
    condition
}

/// The union of the columns of a statement's sources.
#[derive(Default)]
pub(super) struct SourceColumns {
    /// The type of every field and tag. If a name is both, it means the field.
    pub kinds: BTreeMap<Arc<str>, Kind>,
    /// The tags that `GROUP BY *` stands for.
    pub tags: BTreeSet<Arc<str>>,
    /// The types by generated name, such as `x_field`. Wildcards do not expand to these names.
    generated: BTreeMap<Arc<str>, Kind>,
}

impl SourceColumns {
    pub(super) fn add_table(&mut self, table: &TableSchema) {
        for column in table.columns() {
            let kind = kind_of(column.kind);
            let mut name = column.name.clone();
            let written = written_name(table, column);
            if *name != *written {
                self.generated.insert(name, kind);
                name = written.into();
            }

            self.add(&name, kind);
            if kind == Kind::Tag {
                self.tags.insert(name);
            }
        }
    }

    /// Returns the type of `name::qualifier`, or `None` if no source has such a column.
    pub(super) fn kind(&self, name: &str, qualifier: Option<Qualifier>) -> Option<Kind> {
        if qualifier == Some(Qualifier::TAG) && self.tags.contains(name) {
            return Some(Kind::Tag);
        }
        let stored = self.kinds.get(name).or(self.generated.get(name))?;
        qualified_kind(*stored, qualifier)
    }

    /// Decides for all sources at once whether each name in `condition` is a tag or a field. As in
    /// InfluxDB, a name that no source has is a missing tag, even with `::field`.
    pub(super) fn qualify(&self, condition: &mut Expr) {
        match condition {
            Expr::Column(name, qualifier @ (None | Some(Qualifier::Field))) => {
                *qualifier = match self.kind(name, None) {
                    None => Some(Qualifier::TAG),
                    Some(Kind::Tag) => qualifier.or(Some(Qualifier::TAG)),
                    Some(_) => Some(Qualifier::Field),
                };
            }
            Expr::Call(_, arguments) => arguments.iter_mut().for_each(|expr| self.qualify(expr)),
            Expr::Binary(_, left, right) => {
                self.qualify(left);
                self.qualify(right);
            }
            _ => {}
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
