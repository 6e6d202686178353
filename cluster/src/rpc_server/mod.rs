//! Inbound peer RPC: the listener, routing and request handlers.

pub(crate) mod handlers;
mod raft;
pub mod router;
