//! Status codes, and error bodies in the dialect of each API.

pub(crate) mod api_error;
pub(crate) mod dialect;
pub(crate) mod error_body;
pub(crate) mod otlp;
pub(crate) mod responses;
