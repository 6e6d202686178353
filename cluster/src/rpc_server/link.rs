//! Routing of the calls that arrive on a link (`rpc::link`). They are heartbeats, forwarded writes
//! and Raft's messages other than streams and snapshots.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use hyper::body::Incoming;
use model::ShardId;

use super::handlers::PeerHandlers;
use super::heartbeats;
use super::raft::{self, Recipient};
use super::router::malformed_request;
use crate::Result;
use crate::controller::heartbeats::SendHeartbeats;
use crate::routing::write_batcher::ForwardWrites;
use crate::rpc::call::{PATH_PREFIX, PeerCall, split_route};
use crate::rpc::server::PeerIdentity;
use crate::rpc::{self, PeerBody};

/// Serves a link that `peer` has opened, and returns the body of the response.
pub(super) fn serve(handlers: Arc<PeerHandlers>, peer: PeerIdentity, body: Incoming) -> PeerBody {
    rpc::link::serve(body, move |path, body| {
        route(handlers.clone(), peer, path, body).boxed()
    })
}

async fn route(
    handlers: Arc<PeerHandlers>,
    peer: PeerIdentity,
    path: String,
    body: Bytes,
) -> Result<Bytes> {
    // Either node may have been fenced since the link was opened.
    handlers.histories.admit(peer.node)?;
    let endpoint = path.strip_prefix(PATH_PREFIX).unwrap_or_default();
    let segments: Vec<&str> = endpoint.splitn(4, '/').collect();
    match segments.as_slice() {
        [SendHeartbeats::ROUTE] => heartbeats::handle(&handlers, peer, &body),
        ["raft", group, method, replica @ ..] => {
            let recipient = Recipient::find(&handlers, peer, group, replica.first().copied())?;
            raft::call(&handlers, peer, &recipient, method.parse()?, body).await
        }
        [_, shard, _] if split_route(endpoint).0 == ForwardWrites::ROUTE => {
            let shard = shard
                .parse()
                .map_err(|_| malformed_request(peer, "invalid shard id"))?;
            let services = handlers.services()?;
            services.router.handle_write(ShardId(shard), body).await
        }
        _ => Err(malformed_request(peer, "unknown link endpoint")),
    }
}
