//! PostgreSQL's catalog, as its drivers and tools query it.
//!
//! | Module | Contents |
//! |---|---|
//! | `rewrite` | the syntax and the functions of catalog queries |
//! | `pg_catalog` | the relations and their rows |
//! | `types`, `keywords` | the data types and the keywords that the catalog lists |

mod keywords;
pub(crate) mod pg_catalog;
pub(crate) mod rewrite;
mod types;

/// The schema in which PostgreSQL clients see the tables of their database.
pub(crate) const PUBLIC: &str = "public";

/// The schema of the catalog relations.
pub(crate) const PG_CATALOG: &str = "pg_catalog";

/// The owner of all objects. Clients are identified by their token, not by a user name.
pub(crate) const OWNER: &str = "alluvium";
