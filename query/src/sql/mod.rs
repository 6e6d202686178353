//! SQL text and syntax trees: the dialect, parameters and the read-only check.

pub(crate) mod ast_util;
pub(crate) mod date_formats;
pub(crate) mod dialect;
pub(crate) mod function_aliases;
pub(crate) mod parameters;
pub(crate) mod read_only;
pub(crate) mod source_table;
