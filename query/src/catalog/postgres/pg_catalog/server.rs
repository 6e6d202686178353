//! The catalog's rows about databases, schemas, roles, settings, types and keywords.

use datafusion::catalog::information_schema::INFORMATION_SCHEMA;
use datafusion::common::Result;
use model::DatabaseSchema;

use super::rows::Rows;
use super::{OWNER_OID, PG_CATALOG_OID, PUBLIC_OID};
use crate::catalog::postgres::keywords::keywords;
use crate::catalog::postgres::types::{FIRST_USER_OID, TYPES, io_functions};
use crate::catalog::postgres::{OWNER, PG_CATALOG, PUBLIC};
use crate::runtime::context::QueryContext;

const TABLESPACE_OID: i64 = 1_663;
const UTF8_ENCODING: i64 = 6;
/// The object identifiers and names of the schemas.
pub(super) const SCHEMAS: [(i64, &str); 3] = [
    (PG_CATALOG_OID, PG_CATALOG),
    (PUBLIC_OID, PUBLIC),
    (13_000, INFORMATION_SCHEMA),
];

pub(super) fn database_oid(database: &DatabaseSchema) -> i64 {
    FIRST_USER_OID + i64::from(database.id.0)
}

pub(super) fn pg_database(query_ctx: &QueryContext) -> Result<Rows> {
    let databases = &query_ctx.catalog.databases;
    Ok(Rows::default()
        .integers("oid", databases.values().map(|d| database_oid(d)))
        .strings("datname", databases.keys())
        .constant("datdba", OWNER_OID)
        .constant("encoding", UTF8_ENCODING)
        .constant("datlocprovider", "c")
        .constant("datallowconn", true)
        .constant("datconnlimit", -1)
        .constant("dattablespace", TABLESPACE_OID)
        .constant("datcollate datctype", "C"))
}

pub(super) fn pg_namespace(_: &QueryContext) -> Result<Rows> {
    Ok(Rows::default()
        .integers("oid", SCHEMAS.map(|(oid, _)| oid))
        .strings("nspname", SCHEMAS.map(|(_, name)| name))
        .constant("nspowner", OWNER_OID))
}

pub(super) fn schemata(query_ctx: &QueryContext) -> Result<Rows> {
    Ok(Rows::default()
        .strings("schema_name", SCHEMAS.map(|(_, name)| name))
        .constant("catalog_name", &*query_ctx.database)
        .constant("schema_owner", OWNER))
}

pub(super) fn pg_roles(_: &QueryContext) -> Result<Rows> {
    Ok(Rows::default()
        .integers("oid", [OWNER_OID])
        .constant("rolname", OWNER)
        .constant("rolinherit rolcanlogin", true)
        .constant("rolsuper rolcreaterole rolcreatedb", false)
        .constant("rolreplication rolbypassrls", false)
        .constant("rolconnlimit", -1))
}

pub(super) fn pg_user(_: &QueryContext) -> Result<Rows> {
    Ok(Rows::default()
        .integers("usesysid", [OWNER_OID])
        .constant("usename", OWNER)
        .constant("usecreatedb usesuper userepl usebypassrls", false))
}

pub(super) fn pg_tablespace(_: &QueryContext) -> Result<Rows> {
    Ok(Rows::default()
        .integers("oid", [TABLESPACE_OID])
        .constant("spcname", "pg_default")
        .constant("spcowner", OWNER_OID))
}

pub(super) fn pg_settings(query_ctx: &QueryContext) -> Result<Rows> {
    Ok(Rows::default()
        .strings("name", query_ctx.settings.keys())
        .strings("setting", query_ctx.settings.values())
        .constant("context", "user")
        .constant("vartype", "string")
        .constant("source", "session")
        .constant("pending_restart", false))
}

/// Lists each type, followed by the type of its arrays.
pub(super) fn pg_type(_: &QueryContext) -> Result<Rows> {
    let all = || TYPES.iter();
    let names = all().flat_map(|t| [t.name.to_owned(), format!("_{}", t.name)]);
    let functions = |suffix: &'static str| {
        all().flat_map(move |t| [t.io_function(suffix), format!("array_{suffix}")])
    };

    Ok(Rows::default()
        .integers("oid", all().flat_map(|t| [t.oid, t.array_oid]))
        .strings("typname", names)
        .integers("typlen", all().flat_map(|t| [t.length, -1]))
        .booleans("typbyval", all().flat_map(|t| [t.is_by_value(), false]))
        .strings("typcategory", all().flat_map(|t| [t.category(), "A"]))
        .integers("typelem", all().flat_map(|t| [0, t.oid]))
        .integers("typarray", all().flat_map(|t| [t.array_oid, 0]))
        .strings("typinput", functions("in"))
        .strings("typoutput", functions("out"))
        .strings("typreceive", functions("recv"))
        .strings("typsend", functions("send"))
        .constant("typnamespace", PG_CATALOG_OID)
        .constant("typowner", OWNER_OID)
        .constant("typtype", "b")
        .constant("typisdefined", true)
        .constant("typdelim", ",")
        .constant("typalign", "i")
        .constant("typstorage", "p")
        .constant("typtypmod", -1))
}

/// Lists the functions that `pg_type` refers to. Drivers recognize types by their names.
pub(super) fn pg_proc(_: &QueryContext) -> Result<Rows> {
    Ok(Rows::default()
        .integers("oid", io_functions().map(|(oid, _)| oid))
        .strings("proname", io_functions().map(|(_, name)| name))
        .strings("prosrc", io_functions().map(|(_, name)| name))
        .constant("pronamespace", PG_CATALOG_OID)
        .constant("proowner", OWNER_OID)
        .constant("prokind", "f")
        .constant("proisstrict", true)
        .constant("provolatile", "i")
        .constant("proparallel", "s"))
}

pub(super) fn pg_get_keywords(_: &QueryContext) -> Result<Rows> {
    Ok(Rows::default()
        .strings("word", keywords().map(|(word, _)| word))
        .strings("catcode", keywords().map(|(_, category)| category)))
}
