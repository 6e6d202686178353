//! The syntax of commands. `parser` lists them all, and `cursor` reads their tokens.
//!
//! `kind` classifies a command before it is parsed. `transfer` has the statements of PostgreSQL's
//! cursors, `values` the rows of `INSERT`, and `unsupported` the errors for statements of other
//! systems. `renamed_views` adapts plain views to a restored database. The other modules are named
//! after their statement.

pub(crate) mod alert;
pub(crate) mod alter_table;
pub(crate) mod copy;
pub(crate) mod cursor;
mod database;
pub(crate) mod delete;
pub(crate) mod erase;
pub(crate) mod kind;
pub(crate) mod parser;
pub(crate) mod renamed_views;
pub(crate) mod replication;
pub(crate) mod table;
pub(crate) mod transfer;
pub(crate) mod undo;
mod unsupported;
pub(crate) mod update;
pub(crate) mod upsert;
pub(crate) mod values;
pub(crate) mod view;
