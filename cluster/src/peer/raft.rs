//! What raft's members are asked by those of other nodes, and who is not answered.
//!
//! A replica answers for no other that was in its place before, and nobody answers a node that was given up. What openraft would
//! take for the member's end, a full disk say, is found out before it is asked.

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
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderRequest, VoteRequest, VoteResponse,
};

use super::switchboard::{Admitted, Connected, GroupHandle, Switchboard};
use crate::group::{GroupId, GroupKind, Snapshot, Types, Vote};
use crate::peer::door::{Asker, answer, done, read, unreadable};
use crate::peer::{PeerBody, wire};
use crate::{Error, Result};

/// Answers a message to this node's member of a group, or to one replica of it `only`.
pub(super) async fn route(
    switchboard: &Arc<Switchboard>,
    asker: Asker,
    group: GroupId,
    only: Option<ReplicaId>,
    what: &str,
    body: Incoming,
) -> Result<Response<PeerBody>> {
    let Some(Connected { handle, log, heard }) = switchboard.group(group) else {
        return Err(Error::Unreachable { node: "this node".to_owned(), why: format!("it has no member of group {group} yet") });
    };
    if only.is_some_and(|only| only != log.replica()) {
        let why = format!("its replica of group {group} came in the place of the one that is meant");
        return Err(Error::Unreachable { node: "this node".to_owned(), why });
    }
    // What was given up may come back all the same: it is not heard (`recover/mod.rs`).
    let gone = switchboard.metadata().is_ok_and(|metadata| metadata.state().has_given_up(asker.node));
    if gone {
        return Err(Error::Unreachable { node: "this node".to_owned(), why: format!("node {} is gone, the cluster says", asker.node) });
    }
    let bad = |e: io::Error| unreadable(asker, e);
    let ended = |e: String| Error::Stopped { what: format!("group {group}"), why: e };
    match what {
        "stream" => {
            let (room, mut admitted) = (switchboard.clone(), Admitted::default());
            let refused = Arc::new(AtomicBool::new(false));
            let refuses = refused.clone();
            let appends = appends(group.kind(), body).take_while(move |request| {
                let takes = room.admit(group, &request.entries, &mut admitted).is_ok();
                refuses.store(!takes, Ordering::Relaxed);
                std::future::ready(takes)
            });
            // A leader takes a stream that merely ends for one that goes on, and keeps all of its log for this member meanwhile.
            let refusal = stream::once(async move { refused.load(Ordering::Relaxed) });
            let refusal = refusal.filter_map(|refused| std::future::ready(refused.then_some(None)));
            let answers = handle.stream_append(appends).chain(refusal).map(|answer| {
                let mut bytes = BytesMut::with_capacity(wire::ANSWER_BYTES);
                wire::put_answer(&mut bytes, answer.as_ref());
                Ok::<_, io::Error>(Frame::data(bytes.freeze()))
            });
            Ok(Response::new(StreamBody::new(answers).boxed_unsync()))
        }
        "append" => {
            let mut bytes = BytesMut::from(&read(asker, body).await?[..]);
            let request =
                wire::take_append(group.kind(), &mut bytes).map_err(bad)?.ok_or_else(|| unreadable(asker, "a cut off message"))?;
            let last = request.entries.last().map(|e| e.log_id).or(request.prev_log_id);
            let previous = request.prev_log_id;
            switchboard.admit(group, &request.entries, &mut Admitted::default())?;
            let committed = request.leader_commit.as_ref().map(|id| id.index);
            let answered = handle.append(request).await.map_err(ended)?;
            // A leader that leads no more is not believed: what it tells is old.
            if matches!(answered, AppendEntriesResponse::Success) {
                heard.note(committed);
            }
            let mut bytes = BytesMut::new();
            wire::put_answer(&mut bytes, Some(&answered.into_stream_result(previous, last)));
            done(bytes.freeze())
        }
        "vote" => {
            let request = wire::decode_ask(read(asker, body).await?).map_err(bad)?;
            done(wire::encode_granted(&handle.vote(request).await.map_err(ended)?))
        }
        "pre-vote" => {
            let request = wire::decode_ask(read(asker, body).await?).map_err(bad)?;
            done(wire::encode_granted(&handle.pre_vote(request).await.map_err(ended)?))
        }
        "voted" => {
            let vote = log.vote().ok_or_else(|| unreadable(asker, "a member that never voted has nothing to tell"))?;
            done(wire::encode_vote(&vote))
        }
        "transfer" => {
            let request = wire::decode_transfer(read(asker, body).await?).map_err(bad)?;
            handle.transfer(request).await.map_err(ended)?;
            done("")
        }
        "snapshot" => {
            let (vote, sent) = wire::decode_snapshot(read(asker, body).await?).map_err(bad)?;
            match group {
                GroupId::Shard(shard) => switchboard.cluster()?.fetch_snapshot_files(shard, asker.node, sent.snapshot.clone()).await?,
                // It is saved beside the last one, and openraft takes an error as the member's end.
                GroupId::Metadata => switchboard.room.check_for(2 * sent.snapshot.len() as u64)?,
            }
            let answered = handle.install(vote, sent).await.map_err(ended)?;
            done(wire::encode_vote(&answered.vote))
        }
        _ => Ok(answer(StatusCode::NOT_FOUND, "raft is not asked that")),
    }
}

/// A leader's append messages as they come; ends at the first that makes no sense, and the leader begins anew.
fn appends(kind: GroupKind, body: Incoming) -> impl Stream<Item = AppendEntriesRequest<Types>> + Send + 'static {
    stream::unfold((body, BytesMut::new()), move |(mut body, mut received)| async move {
        loop {
            match wire::take_append(kind, &mut received) {
                Ok(Some(request)) => return Some((request, (body, received))),
                Ok(None) => {}
                Err(error) => {
                    tracing::error!(%error, "a leader's message makes no sense");
                    return None;
                }
            }
            let data = body.frame().await?.ok()?.into_data().ok()?;
            received.extend_from_slice(&data);
        }
    })
}

/// What a group's answers look like on their way.
type Answers = BoxStream<'static, Option<StreamAppendResult<Types>>>;

/// Calls the same method of whichever raft it is.
macro_rules! either {
    ($handle:expr, $raft:ident => $call:expr) => {
        match $handle {
            GroupHandle::Metadata($raft) => $call,
            GroupHandle::Shard($raft) => $call,
        }
    };
}

impl GroupHandle {
    fn stream_append(&self, appends: impl Stream<Item = AppendEntriesRequest<Types>> + Send + 'static) -> Answers {
        either!(self, raft => raft.stream_append(appends).map(|answer| answer.ok()).boxed())
    }

    async fn append(&self, request: AppendEntriesRequest<Types>) -> std::result::Result<AppendEntriesResponse<Types>, String> {
        either!(self, raft => raft.append_entries(request).await.map_err(|e| e.to_string()))
    }

    async fn vote(&self, request: VoteRequest<Types>) -> std::result::Result<VoteResponse<Types>, String> {
        either!(self, raft => raft.vote(request).await.map_err(|e| e.to_string()))
    }

    async fn pre_vote(&self, request: VoteRequest<Types>) -> std::result::Result<VoteResponse<Types>, String> {
        either!(self, raft => raft.pre_vote(request).await.map_err(|e| e.to_string()))
    }

    async fn transfer(&self, request: TransferLeaderRequest<Types>) -> std::result::Result<(), String> {
        let answered = either!(self, raft => raft.handle_transfer_leader(request).await.map_err(|e| e.to_string()))?;
        answered.map_err(|e| e.to_string())
    }

    async fn install(&self, vote: Vote, snapshot: Snapshot) -> std::result::Result<SnapshotResponse<Types>, String> {
        either!(self, raft => raft.install_full_snapshot(vote, snapshot).await.map_err(|e| e.to_string()))
    }
}
