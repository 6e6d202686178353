//! The subset of InfluxQL that InfluxDB 1 clients use for setup and schema exploration.
//!
//! Only `CREATE DATABASE` and `SHOW …` are supported. Points are queried in SQL. Results come from
//! the catalog, except that tag values and statements with a `WHERE` clause are translated to SQL
//! and run through a [`SqlRunner`].
//!
//! | Module | Purpose |
//! |---|---|
//! | `lexer` | splits a query into tokens |
//! | `parser` | parses statements |
//! | `matcher` | matches names and tag values |
//! | `show` | executes `SHOW` and formats results like InfluxDB |

mod answers;
pub(crate) mod http;
mod matching;
mod statement;
#[cfg(test)]
mod tests;
mod words;

use std::sync::Arc;

use cluster::Access;
use futures::future::BoxFuture;

/// Callback that runs a query on behalf of a client. It takes `(access, database, SQL)` and returns
/// the first result column as strings. The server supplies it at startup.
pub type SqlRunner = Arc<
    dyn Fn(Access, String, String) -> BoxFuture<'static, Result<Vec<String>, String>> + Send + Sync,
>;
