//! Query results as bytes.
//!
//! | Module | Contents |
//! |---|---|
//! | [`encoded_result`] | a result in an output format, complete or streamed |
//! | `formats` | JSON, CSV, Arrow, Parquet, line protocol and table encoders |

pub mod encoded_result;
pub(crate) mod formats;
