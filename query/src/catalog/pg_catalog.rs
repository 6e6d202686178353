//! The relations of PostgreSQL's `pg_catalog` and `information_schema` that have rows.
//!
//! They describe the session's database, whose tables are in the schema `public`, and list the
//! databases that the client may see. Columns and values follow PostgreSQL 15, but all integers are
//! `bigint`. `compat::postgres` removes the other relations from a statement.

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, BooleanArray, Int64Array, RecordBatch, StringArray};
use datafusion::arrow::datatypes::DataType;
use datafusion::catalog::information_schema::INFORMATION_SCHEMA;
use datafusion::catalog::{MemTable, SchemaProvider, TableProvider};
use datafusion::common::{Result, ScalarValue};
use futures::future::BoxFuture;
use model::TableSchema;
use sql::boxed_future::ready;
use storage::scan::arrow_schema;

use crate::catalog::compat::postgres::relations::has_rows;
use crate::catalog::compat::postgres::types::{
    FIRST_USER_OID, PgType, TYPES, column_type, table_oid,
};
use crate::catalog::compat::postgres::{OWNER, PG_CATALOG, PUBLIC};
use crate::runtime::context::QueryContext;

const OWNER_OID: i64 = 10;
const PG_CATALOG_OID: i64 = 11;
const PUBLIC_OID: i64 = 2_200;
const TABLESPACE_OID: i64 = 1_663;
const UTF8_ENCODING: i64 = 6;
const SCHEMAS: [(i64, &str); 3] = [
    (PG_CATALOG_OID, PG_CATALOG),
    (PUBLIC_OID, PUBLIC),
    (13_000, INFORMATION_SCHEMA),
];

/// Schema provider for `pg_catalog`.
#[derive(Debug)]
pub(super) struct PgCatalog(pub Arc<QueryContext>);

impl PgCatalog {
    fn provider(&self, name: &str) -> Result<Option<Arc<dyn TableProvider>>> {
        let Some(batch) = self.relation(name).transpose()? else {
            return Ok(None);
        };
        let table = MemTable::try_new(batch.schema(), vec![vec![batch]])?;
        Ok(Some(Arc::new(table)))
    }
}

impl SchemaProvider for PgCatalog {
    fn table_names(&self) -> Vec<String> {
        Vec::new()
    }

    fn table<'a, 'b, 'f>(
        &'a self,
        name: &'b str,
    ) -> BoxFuture<'f, Result<Option<Arc<dyn TableProvider>>>>
    where
        'a: 'f,
        'b: 'f,
        Self: 'f,
    {
        ready(self.provider(name))
    }

    fn table_exist(&self, name: &str) -> bool {
        has_rows(name)
    }
}

/// A column of a table of the session's database.
struct Attribute<'a> {
    table: &'a TableSchema,
    name: String,
    /// Position in the table, from 1.
    number: i64,
    pg_type: PgType,
    is_nullable: bool,
}

impl PgCatalog {
    fn relation(&self, name: &str) -> Option<Result<RecordBatch>> {
        Some(match name {
            "pg_attribute" => self.pg_attribute(),
            "pg_class" => self.pg_class(),
            "pg_database" => self.pg_database(),
            "pg_namespace" => pg_namespace(),
            "pg_roles" | "pg_user" => pg_roles(),
            "pg_settings" => self.pg_settings(),
            "pg_tables" => self.pg_tables(),
            "pg_tablespace" => pg_tablespace(),
            "pg_type" => pg_type(),
            "columns" => self.columns(),
            "schemata" => self.schemata(),
            "tables" => self.tables(),
            _ => return None,
        })
    }

    fn database(&self) -> ScalarValue {
        text(&self.0.database)
    }

    fn user_tables(&self) -> Vec<&TableSchema> {
        let database = self.0.catalog.database(&self.0.database);
        database
            .into_iter()
            .flat_map(|database| database.tables.values())
            .map(|table| &**table)
            .collect()
    }

    fn attributes(&self) -> Vec<Attribute<'_>> {
        let mut attributes = Vec::new();
        for table in self.user_tables() {
            let schema = arrow_schema(table);
            for (field, number) in schema.fields().iter().zip(1..) {
                attributes.push(Attribute {
                    table,
                    name: field.name().clone(),
                    number,
                    pg_type: column_type(field.data_type()),
                    is_nullable: field.is_nullable(),
                });
            }
        }
        attributes
    }

    fn pg_database(&self) -> Result<RecordBatch> {
        let databases = &self.0.catalog.databases;
        let oids = databases
            .values()
            .map(|database| FIRST_USER_OID + i64::from(database.id.0));
        batch(
            vec![
                ("oid", integers(oids)),
                ("datname", strings(databases.keys())),
            ],
            &[
                ("datdba", integer(OWNER_OID)),
                ("encoding", integer(UTF8_ENCODING)),
                ("datlocprovider", text("c")),
                ("datistemplate", boolean(false)),
                ("datallowconn", boolean(true)),
                ("datconnlimit", integer(-1)),
                ("dattablespace", integer(TABLESPACE_OID)),
                ("datcollate datctype", text("C")),
                ("daticulocale", ScalarValue::Utf8(None)),
                ("datacl", null_list()),
            ],
        )
    }

    fn pg_class(&self) -> Result<RecordBatch> {
        let tables = self.user_tables();
        batch(
            vec![
                ("oid", integers(tables.iter().map(|table| table_oid(table)))),
                ("relname", strings(tables.iter().map(|table| &table.name))),
            ],
            &[
                ("relnamespace", integer(PUBLIC_OID)),
                ("relowner", integer(OWNER_OID)),
                ("relkind", text("r")),
                ("relpersistence", text("p")),
                ("relreplident", text("d")),
                ("reltuples", ScalarValue::Float64(Some(-1.0))),
                (
                    "reltype reloftype relam reltablespace relpages reltoastrelid relchecks",
                    integer(0),
                ),
                (
                    "relhasindex relhasrules relhastriggers relhassubclass",
                    boolean(false),
                ),
                (
                    "relisshared relispartition relrowsecurity relforcerowsecurity",
                    boolean(false),
                ),
                ("relpartbound", ScalarValue::Utf8(None)),
                ("relacl reloptions", null_list()),
            ],
        )
    }

    fn pg_attribute(&self) -> Result<RecordBatch> {
        let rows = self.attributes();
        let not_null: Vec<bool> = rows.iter().map(|row| !row.is_nullable).collect();
        batch(
            vec![
                (
                    "attrelid",
                    integers(rows.iter().map(|row| table_oid(row.table))),
                ),
                ("attname", strings(rows.iter().map(|row| &row.name))),
                ("atttypid", integers(rows.iter().map(|row| row.pg_type.oid))),
                (
                    "attlen",
                    integers(rows.iter().map(|row| row.pg_type.length)),
                ),
                ("attnum", integers(rows.iter().map(|row| row.number))),
                (
                    "attnotnull",
                    Arc::new(BooleanArray::from(not_null)) as ArrayRef,
                ),
            ],
            &[
                ("atttypmod attstattarget", integer(-1)),
                ("attndims attinhcount attcollation", integer(0)),
                ("atthasdef attisdropped", boolean(false)),
                ("attislocal", boolean(true)),
                ("attidentity attgenerated attcompression", text("")),
                ("attstorage", text("p")),
                ("attacl attoptions", null_list()),
            ],
        )
    }

    fn pg_settings(&self) -> Result<RecordBatch> {
        let settings = &self.0.settings;
        batch(
            vec![
                ("name", strings(settings.keys())),
                ("setting", strings(settings.values())),
            ],
            &[],
        )
    }

    fn table_name_column(&self) -> ArrayRef {
        strings(self.user_tables().iter().map(|table| &table.name))
    }

    fn pg_tables(&self) -> Result<RecordBatch> {
        batch(
            vec![("tablename", self.table_name_column())],
            &[
                ("schemaname", text(PUBLIC)),
                ("tableowner", text(OWNER)),
                ("tablespace", ScalarValue::Utf8(None)),
                (
                    "hasindexes hasrules hastriggers rowsecurity",
                    boolean(false),
                ),
            ],
        )
    }

    fn schemata(&self) -> Result<RecordBatch> {
        batch(
            vec![("schema_name", strings(SCHEMAS.map(|(_, name)| name)))],
            &[
                ("catalog_name", self.database()),
                ("schema_owner", text(OWNER)),
            ],
        )
    }

    fn tables(&self) -> Result<RecordBatch> {
        batch(
            vec![("table_name", self.table_name_column())],
            &[
                ("table_catalog", self.database()),
                ("table_schema", text(PUBLIC)),
                ("table_type", text("BASE TABLE")),
            ],
        )
    }

    fn columns(&self) -> Result<RecordBatch> {
        let rows = self.attributes();
        let is_nullable = rows
            .iter()
            .map(|row| if row.is_nullable { "YES" } else { "NO" });
        batch(
            vec![
                (
                    "table_name",
                    strings(rows.iter().map(|row| &row.table.name)),
                ),
                ("column_name", strings(rows.iter().map(|row| &row.name))),
                (
                    "ordinal_position",
                    integers(rows.iter().map(|row| row.number)),
                ),
                ("is_nullable", strings(is_nullable)),
                (
                    "data_type",
                    strings(rows.iter().map(|row| row.pg_type.sql_name)),
                ),
                ("udt_name", strings(rows.iter().map(|row| row.pg_type.name))),
            ],
            &[
                ("table_catalog", self.database()),
                ("table_schema", text(PUBLIC)),
                ("udt_schema", text(PG_CATALOG)),
                ("is_identity", text("NO")),
                ("is_generated", text("NEVER")),
                ("column_default", ScalarValue::Utf8(None)),
                (
                    "character_maximum_length numeric_precision numeric_scale datetime_precision",
                    ScalarValue::Int64(None),
                ),
            ],
        )
    }
}

fn pg_namespace() -> Result<RecordBatch> {
    batch(
        vec![
            ("oid", integers(SCHEMAS.map(|(oid, _)| oid))),
            ("nspname", strings(SCHEMAS.map(|(_, name)| name))),
        ],
        &[("nspowner", integer(OWNER_OID)), ("nspacl", null_list())],
    )
}

/// Has the columns of both `pg_roles` and `pg_user`.
fn pg_roles() -> Result<RecordBatch> {
    batch(
        vec![("oid", integers([OWNER_OID]))],
        &[
            ("rolname usename", text(OWNER)),
            ("usesysid", integer(OWNER_OID)),
            ("rolinherit rolcanlogin", boolean(true)),
            (
                "rolsuper usesuper rolcreaterole rolcreatedb rolreplication rolbypassrls",
                boolean(false),
            ),
            ("rolconnlimit", integer(-1)),
            ("rolvaliduntil", ScalarValue::Utf8(None)),
        ],
    )
}

fn pg_tablespace() -> Result<RecordBatch> {
    batch(
        vec![("oid", integers([TABLESPACE_OID]))],
        &[
            ("spcname", text("pg_default")),
            ("spcowner", integer(OWNER_OID)),
        ],
    )
}

fn pg_type() -> Result<RecordBatch> {
    batch(
        vec![
            ("oid", integers(TYPES.map(|pg_type| pg_type.oid))),
            ("typname", strings(TYPES.map(|pg_type| pg_type.name))),
            ("typlen", integers(TYPES.map(|pg_type| pg_type.length))),
            ("typarray", integers(TYPES.map(|pg_type| pg_type.array_oid))),
            ("typcategory", strings(TYPES.map(PgType::category))),
            (
                "typinput",
                strings(TYPES.map(|pg_type| format!("{}in", pg_type.name))),
            ),
        ],
        &[
            ("typnamespace", integer(PG_CATALOG_OID)),
            ("typowner", integer(OWNER_OID)),
            ("typtype", text("b")),
            ("typdelim", text(",")),
            (
                "typrelid typelem typbasetype typndims typcollation",
                integer(0),
            ),
            ("typtypmod", integer(-1)),
            ("typnotnull", boolean(false)),
            ("typdefault", ScalarValue::Utf8(None)),
        ],
    )
}

/// Builds a relation from `columns`, of which there is at least one, and from `constants`, each of
/// which is the value of all the columns in a space-separated list.
fn batch(
    mut columns: Vec<(&'static str, ArrayRef)>,
    constants: &[(&'static str, ScalarValue)],
) -> Result<RecordBatch> {
    let rows = columns[0].1.len();
    for (names, value) in constants {
        let values = value.to_array_of_size(rows)?;
        columns.extend(names.split(' ').map(|name| (name, values.clone())));
    }
    let columns = columns
        .into_iter()
        .map(|(name, values)| (name, values, true));
    Ok(RecordBatch::try_from_iter_with_nullable(columns)?)
}

fn strings<T: AsRef<str>>(values: impl IntoIterator<Item = T>) -> ArrayRef {
    Arc::new(StringArray::from_iter_values(values))
}

fn integers(values: impl IntoIterator<Item = i64>) -> ArrayRef {
    Arc::new(Int64Array::from_iter_values(values))
}

fn text(value: &str) -> ScalarValue {
    ScalarValue::Utf8(Some(value.to_owned()))
}

fn integer(value: i64) -> ScalarValue {
    ScalarValue::Int64(Some(value))
}

fn boolean(value: bool) -> ScalarValue {
    ScalarValue::Boolean(Some(value))
}

fn null_list() -> ScalarValue {
    ScalarValue::new_null_list(DataType::Utf8, true, 1)
}
