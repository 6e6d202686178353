//! Handlers for inbound Raft RPCs.
//!
//! A replica never responds on behalf of an earlier replica on the same node, and messages from
//! removed nodes are rejected. Conditions that openraft would treat as fatal, such as a full disk,
//! are checked before a message is passed to it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::BytesMut;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use http::{Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use model::ReplicaId;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult,
    TransferLeaderRequest, VoteRequest, VoteResponse,
};

use super::handlers::{AdmittedEntries, PeerHandlers};
use crate::error::Component;
use crate::raft::codec;
use crate::raft::group::{GroupId, GroupKind, Snapshot, TypeConfig, Vote};
use crate::replica::file_transfer;
use crate::replica_manager::groups::{GroupHandle, RegisteredGroup};
use crate::rpc::PeerBody;
use crate::rpc::server::{PeerIdentity, status_response};
use crate::rpc_server::router::{malformed_request, ok_response, read_body};
use crate::{Error, Result};

/// Dispatches a message to the local member of a group. If `replica` is set, only that replica may
/// handle it.
pub(crate) async fn route(
    handlers: &Arc<PeerHandlers>,
    peer: PeerIdentity,
    group: GroupId,
    replica: Option<ReplicaId>,
    method: &str,
    body: Incoming,
) -> Result<Response<PeerBody>> {
    let Some(RegisteredGroup {
        handle,
        log,
        staleness: tracker,
    }) = handlers.groups.get(group)
    else {
        return Err(Error::unreachable(
            "this node",
            format!("no member of group {group} is running yet"),
        ));
    };
    if replica.is_some_and(|replica| replica != log.replica()) {
        let reason = format!("the requested replica of group {group} has been replaced");
        return Err(Error::unreachable("this node", reason));
    }
    // A removed node may come back; reject its messages (`recovery::shard`).
    let is_removed = handlers
        .metadata()
        .is_ok_and(|metadata| metadata.state().is_removed(peer.node));
    if is_removed {
        return Err(Error::unreachable(
            "this node",
            format!("node {} was removed from the cluster", peer.node),
        ));
    }
    let malformed = |e: io::Error| malformed_request(peer, e);
    let stopped_error = |e: String| Error::Stopped {
        component: Component::Other(format!("group {group}")),
        reason: e,
    };
    match method {
        "stream" => {
            let (admission, mut admitted) = (handlers.clone(), AdmittedEntries::default());
            let is_rejected = Arc::new(AtomicBool::new(false));
            let rejected_flag = is_rejected.clone();
            let appends = decode_append_stream(group.kind(), body).take_while(move |request| {
                let is_admitted = admission
                    .admit_entries(group, &request.entries, &mut admitted)
                    .is_ok();
                rejected_flag.store(!is_admitted, Ordering::Relaxed);
                std::future::ready(is_admitted)
            });
            // Send an explicit rejection. If the stream simply ended, the leader would treat it as
            // still open and retain its entire log for this member.
            let rejection = stream::once(async move { is_rejected.load(Ordering::Relaxed) });
            let rejection =
                rejection.filter_map(|rejected| std::future::ready(rejected.then_some(None)));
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
        "append" => {
            let mut bytes = BytesMut::from(&read_body(peer, body).await?[..]);
            let request = codec::take_append_request(group.kind(), &mut bytes)
                .map_err(malformed)?
                .ok_or_else(|| malformed_request(peer, "truncated message"))?;
            let last = request
                .entries
                .last()
                .map(|e| e.log_id)
                .or(request.prev_log_id);
            let previous = request.prev_log_id;
            handlers.admit_entries(group, &request.entries, &mut AdmittedEntries::default())?;
            let committed = request.leader_commit.as_ref().map(|id| id.index);
            let response = handle.append(request).await.map_err(stopped_error)?;
            // Ignore a deposed leader, whose commit index is stale.
            if matches!(response, AppendEntriesResponse::Success) {
                tracker.record_heartbeat(committed);
            }
            let mut bytes = BytesMut::new();
            codec::put_append_response(
                &mut bytes,
                Some(&response.into_stream_result(previous, last)),
            );
            ok_response(bytes.freeze())
        }
        "vote" => {
            let request =
                codec::decode_vote_request(read_body(peer, body).await?).map_err(malformed)?;
            ok_response(codec::encode_vote_response(
                &handle.vote(request).await.map_err(stopped_error)?,
            ))
        }
        "pre-vote" => {
            let request =
                codec::decode_vote_request(read_body(peer, body).await?).map_err(malformed)?;
            ok_response(codec::encode_vote_response(
                &handle.pre_vote(request).await.map_err(stopped_error)?,
            ))
        }
        "current-vote" => {
            let vote = log
                .vote()
                .ok_or_else(|| malformed_request(peer, "this member has not voted yet"))?;
            ok_response(codec::encode_vote(&vote))
        }
        "transfer" => {
            let request =
                codec::decode_transfer(read_body(peer, body).await?).map_err(malformed)?;
            handle.transfer(request).await.map_err(stopped_error)?;
            ok_response("")
        }
        "snapshot" => {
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
                .map_err(stopped_error)?;
            ok_response(codec::encode_vote(&response.vote))
        }
        _ => Ok(status_response(
            StatusCode::NOT_FOUND,
            "unknown Raft endpoint",
        )),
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
type AppendResponses = BoxStream<'static, Option<StreamAppendResult<TypeConfig>>>;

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
    fn stream_append(
        &self,
        appends: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static,
    ) -> AppendResponses {
        either!(self, raft => raft.stream_append(appends).map(|response| response.ok()).boxed())
    }

    async fn append(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> std::result::Result<AppendEntriesResponse<TypeConfig>, String> {
        either!(self, raft => raft.append_entries(request).await.map_err(|e| e.to_string()))
    }

    async fn vote(
        &self,
        request: VoteRequest<TypeConfig>,
    ) -> std::result::Result<VoteResponse<TypeConfig>, String> {
        either!(self, raft => raft.vote(request).await.map_err(|e| e.to_string()))
    }

    async fn pre_vote(
        &self,
        request: VoteRequest<TypeConfig>,
    ) -> std::result::Result<VoteResponse<TypeConfig>, String> {
        either!(self, raft => raft.pre_vote(request).await.map_err(|e| e.to_string()))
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
