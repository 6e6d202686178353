//! Query results as bytes.
//!
//! | Module | Contents |
//! |---|---|
//! | [`encoded_result`] | a result in an output format, complete or streamed |
//! | `formats` | JSON, CSV, Arrow, Parquet, line protocol and table encoders |
//! | [`grid`] | the cells and borders of a table, also for the CLI |
//! | [`lines`] | rows as line protocol, also for replication |

pub mod encoded_result;
pub(crate) mod formats;
pub mod grid;
pub mod lines;
