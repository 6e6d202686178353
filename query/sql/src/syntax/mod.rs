//! SQL text and syntax trees: the tokenizer, the dialect, parameters and the read-only check.

pub mod ast_util;
pub mod attribute_groups;
pub mod column_names;
pub mod date_formats;
pub mod dialect;
pub mod fetch;
pub mod function_aliases;
pub mod names;
pub mod parameters;
pub mod read_only;
pub mod series_columns;
pub mod source_table;
pub mod tokenizer;
