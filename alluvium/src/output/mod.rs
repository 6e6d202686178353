//! Terminal output of the commands: result formats and tables.

pub(crate) mod format;
pub mod table;
