//! The handler for node heartbeats (`raft::lease`).
//!
//! A shard's heartbeat is confirmed if openraft would accept it without changing the member's vote
//! or log. In any other case the leader sends one of openraft's own heartbeats, which resolves it.

use bytes::Bytes;
use model::NodeId;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use tokio::time::Instant;

use super::handlers::PeerHandlers;
use super::router::malformed_request;
use crate::Result;
use crate::raft::codec;
use crate::raft::lease::ShardHeartbeat;
use crate::raft::types::{GroupId, Vote};
use crate::replica_manager::groups::{GroupHandle, RegisteredGroup};
use crate::rpc::server::PeerIdentity;

/// Returns one byte for each shard in `body`: 1 if its heartbeat is confirmed, otherwise 0.
pub(super) fn handle(handlers: &PeerHandlers, peer: PeerIdentity, body: &[u8]) -> Result<Bytes> {
    handlers.ensure_not_removed(peer.node)?;
    let heartbeats = codec::decode_heartbeats(body).map_err(|e| malformed_request(peer, e))?;
    let confirmations = heartbeats.iter().map(|heartbeat| {
        let member = handlers.groups.get(GroupId::Shard(heartbeat.shard));
        u8::from(member.is_some_and(|member| confirm(handlers, &member, peer.node, heartbeat)))
    });
    Ok(confirmations.collect())
}

/// Handles one shard's heartbeat, and returns whether it is confirmed.
fn confirm(
    handlers: &PeerHandlers,
    member: &RegisteredGroup,
    leader: NodeId,
    heartbeat: &ShardHeartbeat,
) -> bool {
    let (GroupHandle::Shard(raft), log) = (&member.handle, &member.log) else {
        return false;
    };

    let vote = Vote::new_committed(heartbeat.term, leader.0);
    let (is_running, local_commit) = {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.running_state.is_ok(), metrics.local_committed)
    };
    let is_healthy = is_running && !log.is_stopped() && !log.lease().is_wal_stuck();
    // A member with an empty log relies on openraft's heartbeats (`group::bootstrap_after_timeout`).
    let has_log = log
        .last()
        .is_some_and(|last| Some(last) >= heartbeat.matched);
    if !(is_healthy && has_log && log.replica() == heartbeat.replica && log.vote() == Some(vote)) {
        return false;
    }

    let timeouts = handlers.peers().timeouts();
    log.lease().grant(vote, timeouts);
    let is_current =
        log.lease().record_arrival(Instant::now(), timeouts) && heartbeat.is_commit_current;
    let current_commit = heartbeat.commit.filter(|_| is_current);
    member
        .staleness
        .record_heartbeat(current_commit.map(|id| id.index));

    if local_commit < heartbeat.commit {
        let request = AppendEntriesRequest {
            vote,
            prev_log_id: heartbeat.matched,
            leader_commit: heartbeat.commit,
            entries: Vec::new(),
        };
        let raft = raft.clone();
        handlers.peers().runtime().spawn(async move {
            // If this fails, the next heartbeat is not confirmed, or delivers the index again.
            let _ = raft.append_entries(request).await;
        });
    }

    true
}
