//! The catalog's rows about the tables and views of the session's database. As in
//! PostgreSQL, `information_schema` omits materialized views.

use std::sync::Arc;

use cluster::Permission;
use datafusion::arrow::array::{ArrayRef, StringArray};
use datafusion::arrow::datatypes::Schema;
use datafusion::common::Result;
use model::{DatabaseSchema, PlainView, TableSchema};

use super::rows::Rows;
use super::{OWNER_OID, PUBLIC_OID, PgCatalog};
use crate::catalog::materialized_view::definition::view_query;
use crate::catalog::materialized_view::provider::view_provider;
use crate::catalog::plain_view::untyped_schema;
use crate::catalog::postgres::types::{PgType, column_type, table_oid};
use crate::catalog::postgres::{OWNER, PG_CATALOG, PUBLIC};
use crate::error::Error;
use crate::runtime::context::QueryContext;
use crate::scan::table_provider::sql_schema;

/// The values of `relkind`.
const TABLE: &str = "r";
const MATERIALIZED_VIEW: &str = "m";
const VIEW: &str = "v";

/// A table or a view.
struct Class<'a> {
    oid: i64,
    name: &'a str,
    kind: &'static str,
    attributes: Vec<Attribute>,
}

/// A column of a [`Class`].
struct Attribute {
    name: String,
    /// Position in the table, from 1.
    number: i64,
    pg_type: PgType,
    is_nullable: bool,
}

/// Returns the session's database, unless it has not been created yet.
pub(super) fn database(query_ctx: &QueryContext) -> Option<&Arc<DatabaseSchema>> {
    query_ctx.catalog.database(&query_ctx.database)
}

/// Returns whether the client may see the queries of views, whose constants may be data.
pub(super) fn may_read_queries(query_ctx: &QueryContext) -> bool {
    let access = &query_ctx.access;
    access.allows(Permission::Read, Some(&query_ctx.database)) && access.scope().is_none()
}

/// Returns a column of the `queries` of views. It is NULL if the client may not see them.
fn query_column<T: AsRef<str>>(
    query_ctx: &QueryContext,
    queries: impl Iterator<Item = T>,
) -> ArrayRef {
    let is_visible = may_read_queries(query_ctx);
    let queries: StringArray = queries.map(|query| is_visible.then_some(query)).collect();
    Arc::new(queries)
}

fn user_tables(query_ctx: &QueryContext) -> impl Iterator<Item = &Arc<TableSchema>> {
    database(query_ctx)
        .into_iter()
        .flat_map(|database| database.tables.values())
}

fn plain_views(query_ctx: &QueryContext) -> impl Iterator<Item = &Arc<PlainView>> {
    database(query_ctx)
        .into_iter()
        .flat_map(|database| database.plain_views.values())
}

fn attributes(schema: &Schema, kind: &str) -> Vec<Attribute> {
    let fields = schema.fields().iter().zip(1..);
    let attributes = fields.map(|(field, number)| Attribute {
        name: field.name().clone(),
        number,
        pg_type: column_type(field.data_type()),
        is_nullable: kind != TABLE || field.is_nullable(),
    });
    attributes.collect()
}

/// Returns the tables and views. The columns of plain views do not have their types yet.
fn classes(query_ctx: &QueryContext) -> Result<Vec<Class<'_>>> {
    let Some(database) = database(query_ctx) else {
        return Ok(Vec::new());
    };

    let mut schemas = Vec::new();
    for table in database.tables.values() {
        schemas.push((table.id, &*table.name, TABLE, sql_schema(table)));
    }
    for (source, view) in database.views() {
        let schema = view_provider(database, source, view)?.schema();
        schemas.push((view.id, &*view.definition.name, MATERIALIZED_VIEW, schema));
    }
    for view in database.plain_views.values() {
        schemas.push((view.id, &*view.name, VIEW, untyped_schema(view)));
    }

    let classes = schemas.into_iter().map(|(id, name, kind, schema)| Class {
        oid: table_oid(id),
        name,
        kind,
        attributes: attributes(&schema, kind),
    });
    Ok(classes.collect())
}

/// Like [`classes`], with the types of all columns.
async fn typed_classes(catalog: &PgCatalog) -> Result<Vec<Class<'_>>> {
    let mut classes = classes(&catalog.query_ctx)?;
    let Some(database) = database(&catalog.query_ctx) else {
        return Ok(classes);
    };
    for class in &mut classes {
        if let Some(view) = database.plain_views.get(class.name) {
            let native = &catalog.native;
            let provider = native
                .view_planner
                .provider(native, database, view, true)
                .await;
            let schema = provider.map_err(Error::into_datafusion)?.schema();
            class.attributes = attributes(&schema, VIEW);
        }
    }
    Ok(classes)
}

pub(super) fn pg_class(query_ctx: &QueryContext) -> Result<Rows> {
    let classes = classes(query_ctx)?;
    let all = || classes.iter();
    Ok(Rows::default()
        .integers("oid", all().map(|class| class.oid))
        .strings("relname", all().map(|class| class.name))
        .strings("relkind", all().map(|class| class.kind))
        .integers("relnatts", all().map(|class| class.attributes.len() as i64))
        .constant("relnamespace", PUBLIC_OID)
        .constant("relowner", OWNER_OID)
        .constant("relpersistence", "p")
        .constant("relreplident", "d")
        .constant("relispopulated", true)
        .constant("reltuples", -1))
}

pub(super) async fn pg_attribute(catalog: &PgCatalog) -> Result<Rows> {
    let classes = typed_classes(catalog).await?;
    let all = || classes.iter().flat_map(|class| &class.attributes);
    let owners = classes
        .iter()
        .flat_map(|class| class.attributes.iter().map(|_| class.oid));
    Ok(Rows::default()
        .integers("attrelid", owners)
        .strings("attname", all().map(|column| &column.name))
        .integers("atttypid", all().map(|column| column.pg_type.oid))
        .integers("attlen", all().map(|column| column.pg_type.length))
        .integers("attnum", all().map(|column| column.number))
        .booleans("attnotnull", all().map(|column| !column.is_nullable))
        .booleans("attbyval", all().map(|column| column.pg_type.is_by_value()))
        .constant("atttypmod attstattarget attcacheoff", -1)
        .constant("attislocal", true)
        .constant("attalign", "i")
        .constant("attstorage", "p"))
}

pub(super) fn pg_tables(query_ctx: &QueryContext) -> Result<Rows> {
    Ok(Rows::default()
        .strings("tablename", user_tables(query_ctx).map(|table| &table.name))
        .constant("schemaname", PUBLIC)
        .constant("tableowner", OWNER)
        .constant("hasindexes hasrules hastriggers rowsecurity", false))
}

pub(super) fn pg_matviews(query_ctx: &QueryContext) -> Result<Rows> {
    let views = || database(query_ctx).into_iter().flat_map(|d| d.views());
    let queries = views().map(|(source, view)| view_query(source, &view.definition));
    Ok(Rows::default()
        .strings(
            "matviewname",
            views().map(|(_, view)| &view.definition.name),
        )
        .array("definition", query_column(query_ctx, queries))
        .constant("schemaname", PUBLIC)
        .constant("matviewowner", OWNER)
        .constant("hasindexes", false)
        .constant("ispopulated", true))
}

pub(super) fn pg_views(query_ctx: &QueryContext) -> Result<Rows> {
    let queries = plain_views(query_ctx).map(|view| &view.query);
    Ok(Rows::default()
        .strings("viewname", plain_views(query_ctx).map(|view| &view.name))
        .array("definition", query_column(query_ctx, queries))
        .constant("schemaname", PUBLIC)
        .constant("viewowner", OWNER))
}

pub(super) fn views(query_ctx: &QueryContext) -> Result<Rows> {
    let views = || plain_views(query_ctx);
    let queries = views().map(|view| &view.query);
    Ok(Rows::default()
        .strings("table_name", views().map(|view| &view.name))
        .array("view_definition", query_column(query_ctx, queries))
        .constant("table_catalog", &*query_ctx.database)
        .constant("table_schema", PUBLIC)
        .constant("check_option", "NONE")
        .constant("is_updatable is_insertable_into is_trigger_updatable", "NO")
        .constant("is_trigger_deletable is_trigger_insertable_into", "NO"))
}

pub(super) fn tables(query_ctx: &QueryContext) -> Result<Rows> {
    let all = || {
        let tables = user_tables(query_ctx).map(|table| (&table.name, "BASE TABLE", "YES"));
        tables.chain(plain_views(query_ctx).map(|view| (&view.name, "VIEW", "NO")))
    };
    Ok(Rows::default()
        .strings("table_name", all().map(|(name, ..)| name))
        .strings("table_type", all().map(|(_, kind, _)| kind))
        .strings("is_insertable_into", all().map(|(.., answer)| answer))
        .constant("table_catalog", &*query_ctx.database)
        .constant("table_schema", PUBLIC)
        .constant("is_typed", "NO"))
}

pub(super) async fn columns(catalog: &PgCatalog) -> Result<Rows> {
    let query_ctx = &catalog.query_ctx;
    let mut tables = typed_classes(catalog).await?;
    tables.retain(|class| class.kind != MATERIALIZED_VIEW);
    let all = || tables.iter().flat_map(|table| &table.attributes);
    let owners = tables
        .iter()
        .flat_map(|table| table.attributes.iter().map(|_| table.name));
    let by_type = |values: &'static [(&str, i64)]| {
        all().map(move |column| {
            let found = values.iter().find(|(name, _)| *name == column.pg_type.name);
            found.map(|(_, value)| *value)
        })
    };

    Ok(Rows::default()
        .strings("table_name", owners)
        .strings("column_name", all().map(|column| &column.name))
        .integers("ordinal_position", all().map(|column| column.number))
        .integers("dtd_identifier", all().map(|column| column.number))
        .strings(
            "is_nullable",
            all().map(|column| if column.is_nullable { "YES" } else { "NO" }),
        )
        .strings("data_type", all().map(|column| column.pg_type.sql_name))
        .strings("udt_name", all().map(|column| column.pg_type.name))
        .integers("character_octet_length", by_type(&[("text", 1 << 30)]))
        .integers(
            "numeric_precision",
            by_type(&[("int8", 64), ("float8", 53)]),
        )
        .integers(
            "numeric_precision_radix",
            by_type(&[("int8", 2), ("float8", 2), ("numeric", 10)]),
        )
        .integers("numeric_scale", by_type(&[("int8", 0)]))
        .integers("datetime_precision", by_type(&[("timestamptz", 6)]))
        .constant("table_catalog udt_catalog", &*query_ctx.database)
        .constant("table_schema", PUBLIC)
        .constant("udt_schema", PG_CATALOG)
        .constant("is_self_referencing is_identity identity_cycle", "NO")
        .constant("is_generated", "NEVER")
        .constant("is_updatable", "YES"))
}
