//! Statements other than queries: their parser and their execution.
//!
//! | Module | Contents |
//! |---|---|
//! | `execute` | runs the commands that contain no query |
//! | `parser` | the commands and their syntax |
//! | `table_syntax`, `database_syntax` | `CREATE TABLE` and `INSERT`; the options of a database |
//! | `alter_table`, `delete_syntax` | `ALTER TABLE`; `DELETE` |
//! | `erase` | `ERASE DEVICE` |
//! | `undo` | `UNDROP`, `PURGE DROPPED` and the `PURGE` clause |
//! | `view_syntax`, `alert_syntax` | `CREATE MATERIALIZED VIEW`; `CREATE ALERT` |
//! | `transfer_syntax`, `copy_syntax` | the statements of PostgreSQL's cursors; `COPY` |
//! | `unsupported` | the errors for statements of other systems |
//! | `columns` | the columns that a statement declares or writes |
//! | `cursor` | a cursor over tokens |

pub(crate) mod alert_syntax;
pub(crate) mod alter_table;
pub(crate) mod columns;
pub(crate) mod copy_syntax;
pub(crate) mod cursor;
mod database_syntax;
pub(crate) mod delete_syntax;
pub(crate) mod erase;
pub(crate) mod execute;
pub(crate) mod parser;
pub(crate) mod table_syntax;
pub(crate) mod transfer_syntax;
pub(crate) mod undo;
mod unsupported;
pub(crate) mod update_syntax;
pub(crate) mod view_syntax;
