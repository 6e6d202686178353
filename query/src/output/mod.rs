//! Query results as bytes.
//!
//! | Module | Contents |
//! |---|---|
//! | [`encoded_result`] | a result in an output format, complete or streamed |
//! | `formats` | JSON, CSV, Arrow, Parquet, line protocol and table encoders |
//! | [`cells`] | the text of a value in JSON, CSV, PostgreSQL and InfluxQL |
//! | [`grid`] | the cells and borders of a table, also for the CLI |
//! | [`lines`] | rows as line protocol, also for replication |

pub mod cells;
pub mod encoded_result;
pub(crate) mod formats;
pub mod grid;
pub mod lines;
