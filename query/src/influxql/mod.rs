//! The subset of InfluxQL that InfluxDB 1 clients use for setup and schema exploration.
//!
//! Only `CREATE DATABASE` and `SHOW …` are supported. Points are queried in SQL. Results come from
//! the catalog, except that tag values and statements with a `WHERE` clause are translated to SQL
//! and run on the [`Engine`](crate::Engine).
//!
//! | Module | Purpose |
//! |---|---|
//! | `lexer` | splits a query into tokens |
//! | `parser` | parses statements |
//! | `matcher` | matches names and tag values |
//! | `execute` | authorizes and executes the statements of a request |
//! | `show` | executes `SHOW` and formats results like InfluxDB |

mod execute;
mod lexer;
mod matcher;
mod parser;
mod show;
#[cfg(test)]
mod tests;

pub use self::execute::{InfluxQuery, latest_or_cached_catalog};
