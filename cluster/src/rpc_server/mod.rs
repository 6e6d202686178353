//! Inbound peer RPC: the listener, routing and request handlers.

pub(crate) mod handlers;
pub mod listener;
mod raft;
pub mod router;
