//! Outbound RPC to other query nodes, and its wire formats.

pub(crate) mod batch_stream;
pub(crate) mod client;
pub(crate) mod headers;
pub(crate) mod release;
