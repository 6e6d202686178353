//! Names of the catalog, the system schema and the system tables.

/// Name of the only catalog.
pub(crate) const CATALOG: &str = "alluvium";
/// Name of the schema that contains the system tables.
pub(crate) const SYSTEM: &str = "system";
/// Names of all system tables.
pub(crate) const SYSTEM_TABLES: [&str; 19] = [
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
    "dropped",
    "tasks",
    "alerts",
    "views",
];
