//! Terminal output of the commands: result formats, tables and charts.

pub(crate) mod chart;
pub(crate) mod format;
pub mod table;
