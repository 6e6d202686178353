//! Inbound peer RPC: routing and request handlers. The transport is in `rpc`.

pub(crate) mod handlers;
mod heartbeats;
mod link;
mod raft;
mod router;
