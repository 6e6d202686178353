//! Handlers for inbound Raft RPCs.
//!
//! A replica never responds on behalf of an earlier replica on the same node, and messages from
//! removed nodes are rejected. Conditions that openraft would treat as fatal, such as a full disk,
//! are checked before a message is passed to it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Bytes, BytesMut};
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use http::Response;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use model::ReplicaId;
use openraft::RaftMetrics;
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, VoteRequest,
    VoteResponse,
};
use tokio::time::Instant;

use super::handlers::PeerHandlers;
use crate::error::Component;
use crate::raft::method::RaftMethod;
use crate::raft::types::{GroupId, GroupKind, Snapshot, TypeConfig, Vote};
use crate::raft::{codec, election};
use crate::replica::file_transfer;
use crate::replica_manager::groups::{GroupHandle, RegisteredGroup};
use crate::rpc::PeerBody;
use crate::rpc::server::PeerIdentity;
use crate::rpc_server::router::{malformed_request, ok_response, read_body};
use crate::{Error, Result};

/// The local member that a message is addressed to.
pub(crate) struct Recipient {
    group: GroupId,
    member: RegisteredGroup,
}

impl Recipient {
    /// Finds the member from the segments of a path. If `replica` is set, only that replica may
    /// handle the message.
    pub(crate) fn find(
        handlers: &PeerHandlers,
        peer: PeerIdentity,
        group: &str,
        replica: Option<&str>,
    ) -> Result<Recipient> {
        let group: GroupId = group
            .parse()
            .map_err(|_| malformed_request(peer, "invalid group id"))?;
        let replica = replica
            .map(|replica| u128::from_str_radix(replica, 16).map(ReplicaId))
            .transpose();
        let replica = replica.map_err(|_| malformed_request(peer, "invalid replica id"))?;
        let Some(member) = handlers.groups.get(group) else {
            let reason = format!("no member of group {group} is running yet");
            return Err(Error::unreachable("this node", reason));
        };
        if replica.is_some_and(|replica| replica != member.log.replica()) {
            let reason = format!("the requested replica of group {group} has been replaced");
            return Err(Error::unreachable("this node", reason));
        }
        handlers.ensure_not_removed(peer.node)?;
        Ok(Recipient { group, member })
    }
}

fn stopped_error(group: GroupId, reason: String) -> Error {
    Error::Stopped {
        component: Component::Other(format!("group {group}")),
        reason,
    }
}

/// Serves a message that arrived as a request of its own.
pub(crate) async fn route(
    handlers: &Arc<PeerHandlers>,
    peer: PeerIdentity,
    recipient: Recipient,
    method: RaftMethod,
    body: Incoming,
) -> Result<Response<PeerBody>> {
    let group = recipient.group;
    let handle = &recipient.member.handle;
    let malformed = |e: io::Error| malformed_request(peer, e);

    match method {
        RaftMethod::Stream => {
            let admission = handlers.clone();
            let member = recipient.member.clone();
            let is_rejected = Arc::new(AtomicBool::new(false));
            let rejected_flag = is_rejected.clone();
            let appends = decode_append_stream(group.kind(), body).take_while(move |request| {
                member
                    .log
                    .lease()
                    .grant(request.vote, admission.peers().timeouts());
                let is_admitted = admission
                    .admit_entries(group, &member, &request.entries)
                    .is_ok();
                rejected_flag.store(!is_admitted, Ordering::Relaxed);
                std::future::ready(is_admitted)
            });

            // Send an explicit rejection. If the stream simply ended, the leader would treat it as
            // still open and retain its entire log for this member.
            let rejection = stream::once(async move { is_rejected.load(Ordering::Relaxed) })
                .filter_map(|rejected| std::future::ready(rejected.then_some(None)));

            let responses = handle
                .stream_append(appends)
                .chain(rejection)
                .map(|response| {
                    let mut bytes = BytesMut::with_capacity(codec::APPEND_RESPONSE_BYTES);
                    codec::put_append_response(&mut bytes, response.as_ref());
                    Ok::<_, io::Error>(Frame::data(bytes.freeze()))
                });
            Ok(Response::new(StreamBody::new(responses).boxed_unsync()))
        }
        RaftMethod::Snapshot => {
            let bytes = crate::rpc::streamed::read(body).await;
            let (vote, snapshot) = bytes.and_then(codec::decode_snapshot).map_err(malformed)?;
            match group {
                GroupId::Shard(shard) => {
                    let slot = handlers.services()?.replicas.require(shard)?;
                    file_transfer::fetch_snapshot_files(
                        slot.replica()?,
                        handlers.peers(),
                        peer.node,
                        snapshot.snapshot.clone(),
                    )
                    .await?
                }
                // The snapshot is saved next to the previous one, and openraft treats a failure as
                // fatal.
                GroupId::Metadata => handlers
                    .disk_space
                    .ensure_space_for(2 * snapshot.snapshot.len() as u64)?,
            }

            let response = handle
                .install(vote, snapshot)
                .await
                .map_err(|reason| stopped_error(group, reason))?;
            ok_response(codec::encode_vote(&response.vote))
        }
        _ => {
            let body = read_body(peer, body).await?;
            ok_response(call(handlers, peer, &recipient, method, body).await?)
        }
    }
}

/// Serves a message with a single response. An append reaches the Raft task before this first waits,
/// so those of a link stay in order.
pub(crate) async fn call(
    handlers: &PeerHandlers,
    peer: PeerIdentity,
    recipient: &Recipient,
    method: RaftMethod,
    body: Bytes,
) -> Result<Bytes> {
    let group = recipient.group;
    let member = &recipient.member;
    let malformed = |e: io::Error| malformed_request(peer, e);
    let stopped = |reason: String| stopped_error(group, reason);
    let log = &member.log;
    let timeouts = handlers.peers().timeouts();
    let own_response = |is_granted| {
        let vote = log.vote().unwrap_or_else(|| Vote::new(0, 0));
        VoteResponse::new(vote, log.last(), is_granted)
    };

    match method {
        // An `append` is a heartbeat, and a `replicate` is part of the log (`raft::replication`).
        RaftMethod::Append | RaftMethod::Replicate => {
            let request = codec::take_append_request(group.kind(), &mut BytesMut::from(body))
                .map_err(malformed)?
                .ok_or_else(|| malformed_request(peer, "truncated message"))?;

            log.lease().grant(request.vote, timeouts);
            handlers.admit_entries(group, member, &request.entries)?;

            let committed = request.leader_commit.as_ref().map(|id| id.index);
            let response = member.handle.append(request).await.map_err(stopped)?;
            // Only a heartbeat vouches for its commit index. That of a deposed leader is stale.
            if method == RaftMethod::Append
                && response.is_ok()
                && log.lease().record_arrival(Instant::now(), timeouts)
            {
                member.staleness.record_heartbeat(committed);
            }

            let mut bytes = BytesMut::with_capacity(codec::APPEND_RESPONSE_BYTES);
            codec::put_append_response(&mut bytes, Some(&response));
            Ok(bytes.freeze())
        }
        RaftMethod::PreVote => {
            let request = codec::decode_vote_request(body).map_err(malformed)?;
            let metrics = member.handle.metrics();
            let is_granted =
                election::grants_pre_vote(&request, &metrics.borrow_watched(), log, timeouts);
            Ok(codec::encode_vote_response(&own_response(is_granted)))
        }
        RaftMethod::Vote => {
            let request = codec::decode_vote_request(body).map_err(malformed)?;
            let metrics = member.handle.metrics();
            let has_leader = election::has_leader(&metrics.borrow_watched(), log, timeouts);
            if has_leader && request.leadership_transfer_from.is_none() {
                return Ok(codec::encode_vote_response(&own_response(false)));
            }

            let response = member.handle.vote(request).await.map_err(stopped)?;
            Ok(codec::encode_vote_response(&response))
        }
        RaftMethod::CurrentVote => {
            let not_voted = || malformed_request(peer, "this member has not voted yet");
            Ok(codec::encode_vote(
                &member.log.vote().ok_or_else(not_voted)?,
            ))
        }
        RaftMethod::Transfer => {
            let request = codec::decode_transfer(body).map_err(malformed)?;
            // The successor gets an election timeout to itself. Its requests override the lease.
            log.lease().grant(*request.from_leader(), timeouts);
            member.handle.transfer(request).await.map_err(stopped)?;
            Ok(Bytes::new())
        }
        RaftMethod::Ping => Ok(Bytes::new()),
        RaftMethod::Stream | RaftMethod::Snapshot => {
            Err(malformed_request(peer, "a stream cannot be sent on a link"))
        }
    }
}

/// Decodes a leader's stream of append requests. Ends at the first malformed one, after which the
/// leader opens a new stream.
fn decode_append_stream(
    kind: GroupKind,
    body: Incoming,
) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static {
    stream::unfold(
        (body, BytesMut::new()),
        move |(mut body, mut received)| async move {
            loop {
                match codec::take_append_request(kind, &mut received) {
                    Ok(Some(request)) => return Some((request, (body, received))),
                    Ok(None) => {}
                    Err(error) => {
                        tracing::error!(%error, "malformed append request from leader");
                        return None;
                    }
                }
                let data = body.frame().await?.ok()?.into_data().ok()?;
                received.extend_from_slice(&data);
            }
        },
    )
}

/// The stream of responses to append requests.
type AppendResponses = BoxStream<'static, Option<AppendResult<TypeConfig>>>;

/// Calls the same method on the Raft handle of either group kind.
macro_rules! either {
    ($handle:expr, $raft:ident => $call:expr) => {
        match $handle {
            GroupHandle::Metadata($raft) => $call,
            GroupHandle::Shard($raft) => $call,
        }
    };
}

impl GroupHandle {
    fn metrics(&self) -> WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>> {
        either!(self, raft => raft.metrics())
    }

    fn stream_append(
        &self,
        appends: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static,
    ) -> AppendResponses {
        either!(self, raft => raft.stream_append(appends).map(|response| response.ok()).boxed())
    }

    async fn append(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> std::result::Result<AppendResult<TypeConfig>, String> {
        either!(self, raft => raft.append_entries(request).await.map_err(|e| e.to_string()))
    }

    /// Passes a vote request to openraft as if the current leader had authorized it. openraft then
    /// ignores its own lease, which never ends.
    async fn vote(
        &self,
        mut request: VoteRequest<TypeConfig>,
    ) -> std::result::Result<VoteResponse<TypeConfig>, String> {
        let current = either!(self, raft => raft.with_raft_state(|state| *state.vote_ref()).await);
        request.leadership_transfer_from = Some(current.map_err(|e| e.to_string())?);
        either!(self, raft => raft.vote(request).await.map_err(|e| e.to_string()))
    }

    async fn transfer(
        &self,
        request: TransferLeaderRequest<TypeConfig>,
    ) -> std::result::Result<(), String> {
        let response = either!(self, raft => raft.handle_transfer_leader(request).await.map_err(|e| e.to_string()))?;
        response.map_err(|e| e.to_string())
    }

    async fn install(
        &self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> std::result::Result<SnapshotResponse<TypeConfig>, String> {
        either!(self, raft => raft.install_full_snapshot(vote, snapshot).await.map_err(|e| e.to_string()))
    }
}
