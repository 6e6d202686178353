//! Databases and tables as SQL sees them: a database is a schema of the one catalog, `system` and `information_schema`
//! are schemas beside them, reachable from every database. Names keep their case.

use std::sync::Arc;

use async_trait::async_trait;
use datafusion::catalog::information_schema::INFORMATION_SCHEMA;
use datafusion::catalog::{CatalogProvider, CatalogProviderList, SchemaProvider, TableProvider};
use datafusion::common::Result;
use datafusion::logical_expr::TableType;
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};
use model::schema::DEFAULT_DATABASE;
use model::{Catalog, DatabaseSchema};

use crate::engine::Inner;
use crate::scope::Scope;
use crate::system_tables;
use crate::table::{Table, Which};

/// The one catalog's name.
pub(crate) const CATALOG: &str = "alluvium";
/// The schema of system tables.
pub(crate) const SYSTEM: &str = "system";

/// Whether questions may name this database. The default one is there for whoever asks, though a new node has none yet.
pub(crate) fn is_readable(catalog: &Catalog, database: &str) -> bool {
    catalog.database(database).is_some() || [DEFAULT_DATABASE, SYSTEM, INFORMATION_SCHEMA].contains(&database)
}

/// Whether a statement may be answered from the catalog itself. No shard is read then that would say that the catalog is old.
pub(crate) fn is_asked_about(tokens: &[TokenWithSpan], database: &str) -> bool {
    let words = || {
        tokens.iter().filter_map(|token| match &token.token {
            Token::Word(word) => Some(word.value.as_str()),
            _ => None,
        })
    };
    let describes = words().next().is_some_and(|first| ["SHOW", "DESCRIBE", "DESC"].iter().any(|verb| first.eq_ignore_ascii_case(verb)));
    let is_listed = |(before, word): (&str, &str)| {
        word == INFORMATION_SCHEMA || ((before == SYSTEM || database == SYSTEM) && system_tables::OF_THE_CATALOG.contains(&word))
    };
    describes || database == INFORMATION_SCHEMA || words().zip(words().skip(1)).any(is_listed)
}

/// All catalogs: one.
pub(crate) struct Catalogs {
    pub scope: Arc<Scope>,
    pub engine: Arc<Inner>,
}

impl std::fmt::Debug for Catalogs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.scope.fmt(f)
    }
}

impl CatalogProviderList for Catalogs {
    fn register_catalog(&self, _name: String, _catalog: Arc<dyn CatalogProvider>) -> Option<Arc<dyn CatalogProvider>> {
        None
    }

    fn catalog_names(&self) -> Vec<String> {
        vec![CATALOG.to_owned()]
    }

    fn catalog(&self, name: &str) -> Option<Arc<dyn CatalogProvider>> {
        (name == CATALOG)
            .then(|| Arc::new(Databases { scope: self.scope.clone(), engine: self.engine.clone() }) as Arc<dyn CatalogProvider>)
    }
}

struct Databases {
    scope: Arc<Scope>,
    engine: Arc<Inner>,
}

impl std::fmt::Debug for Databases {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.scope.fmt(f)
    }
}

impl CatalogProvider for Databases {
    fn schema_names(&self) -> Vec<String> {
        self.scope.catalog.databases.keys().map(|n| n.to_string()).chain([SYSTEM.to_owned()]).collect()
    }

    fn schema(&self, name: &str) -> Option<Arc<dyn SchemaProvider>> {
        if name == SYSTEM {
            return Some(Arc::new(System { scope: self.scope.clone(), engine: self.engine.clone() }));
        }
        let database = self.scope.catalog.database(name)?.clone();
        Some(Arc::new(Tables(database)))
    }
}

/// The tables of one database.
#[derive(Debug)]
struct Tables(Arc<DatabaseSchema>);

#[async_trait]
impl SchemaProvider for Tables {
    fn table_names(&self) -> Vec<String> {
        self.0.tables.keys().map(|n| n.to_string()).collect()
    }

    async fn table(&self, name: &str) -> Result<Option<Arc<dyn TableProvider>>> {
        let table = self.0.tables.get(name).cloned();
        Ok(table.map(|t| Arc::new(Table::new(self.0.clone(), t, Which::Every)) as Arc<dyn TableProvider>))
    }

    async fn table_type(&self, name: &str) -> Result<Option<TableType>> {
        Ok(self.table_exist(name).then_some(TableType::Base))
    }

    fn table_exist(&self, name: &str) -> bool {
        self.0.tables.contains_key(name)
    }
}

struct System {
    scope: Arc<Scope>,
    engine: Arc<Inner>,
}

impl std::fmt::Debug for System {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.scope.fmt(f)
    }
}

#[async_trait]
impl SchemaProvider for System {
    fn table_names(&self) -> Vec<String> {
        system_tables::NAMES.iter().map(|n| (*n).to_owned()).collect()
    }

    async fn table(&self, name: &str) -> Result<Option<Arc<dyn TableProvider>>> {
        system_tables::table(name, &self.scope, &self.engine).await
    }

    async fn table_type(&self, name: &str) -> Result<Option<TableType>> {
        Ok(self.table_exist(name).then_some(TableType::View))
    }

    fn table_exist(&self, name: &str) -> bool {
        system_tables::NAMES.contains(&name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lists_of_what_there_is_are_about_the_catalog() {
        for (database, sql, expected) in [
            ("d", "SELECT * FROM system.tables", true),
            ("d", "SELECT count(*) FROM phone JOIN \"system\" . \"devices\" USING (device_id)", true),
            ("d", "SELECT * FROM alluvium.information_schema.columns", true),
            ("d", "describe phone", true),
            ("system", "SELECT * FROM databases", true),
            ("information_schema", "SELECT * FROM schemata", true),
            // They are wanted most when the metadata group has no leader.
            ("d", "SELECT * FROM system.nodes, system.shards", false),
            ("system", "SELECT * FROM nodes", false),
            ("d", "SELECT system FROM devices ORDER BY system DESC", false),
        ] {
            assert_eq!(is_asked_about(&crate::limits::tokens(sql, 1_000).unwrap(), database), expected, "{sql}");
        }
    }
}
