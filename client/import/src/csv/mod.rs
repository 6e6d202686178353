//! Reads CSV and converts it to line protocol, because the rows of one annotated file can belong to
//! different tables and fields.
//!
//! | Module | Purpose |
//! |---|---|
//! | `plain` | a header and rows, with inferred types |
//! | `annotated` | InfluxDB 2's annotations |
//! | `convert` | one row as one line |
//! | `records` | splits text into records and cells |

mod annotated;
mod convert;
mod plain;
mod records;

pub(crate) use self::annotated::read_annotated;
pub(crate) use self::plain::read_plain;
