//! Statements other than queries: their parser and their execution.

pub(crate) mod execute;
pub(crate) mod parser;
