//! Names of the catalog, the system schema and the system tables.

/// Name of the only catalog.
pub(crate) const CATALOG: &str = "alluvium";
/// Name of the schema that contains the system tables.
pub(crate) const SYSTEM: &str = "system";
/// Names of all system tables.
pub(crate) const SYSTEM_TABLES: [&str; 15] = [
    "nodes",
    "shards",
    "files",
    "databases",
    "tables",
    "columns",
    "queries",
    "moves",
    "rejected_lines",
    "settings",
    "devices",
    "ingest_history",
    "erasures",
    "backups",
    "materialized_views",
];
/// Former names of renamed system tables, as (alias, table). Aliases are not listed anywhere.
const SYSTEM_TABLE_ALIASES: [(&str, &str); 1] = [("refused_lines", "rejected_lines")];

/// Returns the current name of the system table that `name` refers to, if there is one.
pub(crate) fn resolve_system_table(name: &str) -> Option<&'static str> {
    match SYSTEM_TABLE_ALIASES
        .iter()
        .find(|(alias, _)| *alias == name)
    {
        Some((_, table)) => Some(*table),
        None => SYSTEM_TABLES.into_iter().find(|table| *table == name),
    }
}
