//! A group's way to its other members, for openraft.
//!
//! Votes and heartbeats go one by one on their own lane; the log is one stream per follower, pipelined, on another;
//! a snapshot and what it names travel on a third, so none of them waits for a larger one. A member that cannot be
//! reached is unreachable, whatever the reason: openraft then waits a little before it tries again. One that has another
//! replica than its group thinks is so too, see [`meant`].

use std::collections::BTreeSet;
use std::future::Future;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, Stream, StreamExt};
use http::Request;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use model::{NodeId, ReplicaId};
use openraft::AnyError;
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::{Instant, OptionalSend, RaftMetrics};
use tokio::sync::{oneshot, watch};

use super::{GroupId, LEASE, Member, Membership, Snapshot, Types, Vote, voter_sets};
use crate::peer::{Lane, Peers, wire};

/// A stream that could not begin is not begun again sooner.
const STREAM_AGAIN: Duration = Duration::from_millis(100);
/// A snapshot that a member could not take, its disk full perhaps, is not made and sent again sooner.
const SNAPSHOT_AGAIN: Duration = Duration::from_secs(2);

type Rpc<T> = std::result::Result<T, RPCError<Types>>;

/// Makes the way to each member of one group. A node that is alone has no [`Peers`]: every call says so.
pub(crate) struct GroupNetwork {
    pub(crate) group: GroupId,
    pub(crate) peers: Option<Arc<Peers>>,
    pub(crate) own: Arc<OnceLock<Own>>,
}

/// This node's member of the group; known once that has started.
pub(crate) struct Own {
    /// What openraft shows of it.
    pub(crate) metrics: WatchReceiverOf<Types, RaftMetrics<Types>>,
    /// As of [`Log::purging`](crate::log_store::Log::purging).
    pub(crate) purging: watch::Receiver<u64>,
}

/// The way to one member.
pub(crate) struct MemberNetwork {
    group: GroupId,
    target: NodeId,
    /// The replica that the group thinks it has.
    replica: ReplicaId,
    peers: Option<Arc<Peers>>,
    /// Whether it is for signs of life only.
    heartbeats: bool,
    own: Arc<OnceLock<Own>>,
}

fn unreachable(why: impl ToString) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::new(&AnyError::error(why)))
}

/// The replica that alone may answer for a member; `None`: any that it has. One whose folder was emptied has forgotten what
/// it voted and acknowledged, so it must not be counted as the one that the group knows: the others take it in anew, without it.
pub(crate) fn meant(group: GroupId, membership: &Membership, member: NodeId, replica: ReplicaId) -> Option<ReplicaId> {
    let of_two = votes_though_emptied(&voter_sets(membership), member);
    // A node without its part of the metadata does not start.
    (!of_two && group != GroupId::Metadata).then_some(replica)
}

/// Whether a voter counts even if its folder was emptied. Two cannot take one of them in anew without its answers, and nothing is
/// decided without the other, which has all. That is so only while no larger set of voters counts beside, nor this member alone.
pub(crate) fn votes_though_emptied(voter_sets: &[BTreeSet<NodeId>], member: NodeId) -> bool {
    let needs_another = |voters: &BTreeSet<NodeId>| voters.len() == 2 || (voters.len() == 1 && !voters.contains(&member));
    voter_sets.iter().any(|voters| voters.contains(&member)) && voter_sets.iter().all(needs_another)
}

/// Where a member of a group is asked something, or only a certain replica.
pub(crate) fn path(group: GroupId, what: &str, only: Option<ReplicaId>) -> String {
    match only {
        Some(ReplicaId(only)) => format!("/peer/v1/raft/{group}/{what}/{only:032x}"),
        None => format!("/peer/v1/raft/{group}/{what}"),
    }
}

impl RaftNetworkFactory<Types> for GroupNetwork {
    type Network = MemberNetwork;

    async fn new_client(&mut self, target: u64, node: &Member) -> MemberNetwork {
        let target = NodeId(target);
        if let Some(peers) = &self.peers
            && peers.address(target).is_none()
        {
            peers.found_at(target, &node.rpc);
        }
        let (peers, own) = (self.peers.clone(), self.own.clone());
        MemberNetwork { group: self.group, target, replica: node.replica, peers, heartbeats: false, own }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Member) -> MemberNetwork {
        MemberNetwork { heartbeats: true, ..self.new_client(target, node).await }
    }
}

impl MemberNetwork {
    fn peers(&self) -> Rpc<&Arc<Peers>> {
        self.peers.as_ref().ok_or_else(|| unreachable("this node has no peers"))
    }

    /// Whether no other can lead: a majority has known this member as its leader within the lease.
    fn surely_leads(&self) -> bool {
        let acknowledged = self.own.get().and_then(|own| own.metrics.borrow_watched().last_quorum_acked);
        acknowledged.is_some_and(|at| at.into_inner().elapsed() < LEASE)
    }

    /// Where the replica that is meant is asked this.
    fn path(&self, what: &str) -> String {
        let membership = self.own.get().map(|own| own.metrics.borrow_watched().membership_config.membership().clone());
        path(self.group, what, membership.and_then(|membership| meant(self.group, &membership, self.target, self.replica)))
    }

    /// Ends when the log is next to be let go of beyond what the member has.
    fn left_behind(&self) -> BoxFuture<'static, RPCError<Types>> {
        let Some(own) = self.own.get() else { return std::future::pending().boxed() };
        let (metrics, mut purging, target) = (own.metrics.clone(), own.purging.clone(), self.target.0);
        purging.mark_unchanged();
        let has = move || metrics.borrow_watched().replication.as_ref().and_then(|all| *all.get(&target)?).map_or(0, |id| id.index);
        async move {
            while purging.changed().await.is_ok() {
                let upto = *purging.borrow_and_update();
                if has() < upto {
                    return unreachable("it is so far behind that the log is not kept for it");
                }
            }
            std::future::pending().await
        }
        .boxed()
    }

    async fn call(&self, what: &str, body: Bytes, option: &RPCOption) -> Rpc<Bytes> {
        let path = self.path(what);
        let call = self.peers()?.call(self.target, Lane::Votes, &path, body);
        match tokio::time::timeout(option.hard_ttl(), call).await {
            Ok(answer) => answer.map_err(unreachable),
            Err(_) => Err(unreachable(format!("no answer to {what} within {} ms", option.hard_ttl().as_millis()))),
        }
    }
}

impl RaftNetworkV2<Types> for MemberNetwork {
    type SnapshotData = Bytes;

    async fn append_entries(&mut self, mut rpc: AppendEntriesRequest<Types>, option: RPCOption) -> Rpc<AppendEntriesResponse<Types>> {
        // A follower takes its rows for as new as this (`read_point/stale.rs`), and until a leader has committed an entry of its own term it does not
        // know all that is committed. The log tells the rest.
        let knows_all = rpc.leader_commit.is_none_or(|commit| commit.leader_id.term == rpc.vote.leader_id.term);
        if !(knows_all && self.surely_leads()) {
            rpc.leader_commit = None;
        }
        let answer = self.call("append", wire::append_chunks(&rpc).concat().into(), &option).await?;
        let answer = wire::take_answer(&mut BytesMut::from(&answer[..])).map_err(unreachable)?;
        Ok(answer.ok_or_else(|| unreachable("an answer that is cut off"))?.into())
    }

    fn stream_append<'s, S>(&'s mut self, input: S, option: RPCOption) -> BoxFuture<'s, Rpc<BoxStream<'s, Rpc<StreamAppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        if self.heartbeats {
            return stream_append_sequential(self, input, option);
        }
        async move {
            // hyper goes on with a request whose answer is dropped, and it would take entries away from the next one.
            let (answered, dropped) = oneshot::channel::<()>();
            let chunks = input
                .take_until(dropped)
                .flat_map(|request| stream::iter(wire::append_chunks(&request)).map(|chunk| Ok::<_, io::Error>(Frame::data(chunk))));
            let body = StreamBody::new(chunks).boxed_unsync();
            let request = Request::post(self.path("stream")).body(body).map_err(unreachable)?;
            let begun = async {
                let mut left_behind = self.left_behind();
                let response = tokio::select! {
                    response = self.peers()?.send(self.target, Lane::Log, request) => response.map_err(unreachable)?,
                    error = &mut left_behind => return Err(error),
                };
                if !response.status().is_success() {
                    let answered = crate::peer::client::read_whole(&self.target.to_string(), response).await;
                    return Err(answered.err().map_or_else(|| unreachable("an answer that is none"), unreachable));
                }
                Ok(answers(response.into_body(), left_behind).inspect(move |_| _ = &answered).boxed())
            };
            match begun.await {
                // openraft tries again at once: a thousand times a second, for each group, while a node is down or opens its shards.
                Err(error) => {
                    tokio::time::sleep(STREAM_AGAIN).await;
                    Err(error)
                }
                begun => begun,
            }
        }
        .boxed()
    }

    async fn vote(&mut self, rpc: VoteRequest<Types>, option: RPCOption) -> Rpc<VoteResponse<Types>> {
        wire::decode_granted(self.call("vote", wire::encode_ask(&rpc), &option).await?).map_err(unreachable)
    }

    async fn pre_vote(&mut self, rpc: VoteRequest<Types>, option: RPCOption) -> Rpc<VoteResponse<Types>> {
        wire::decode_granted(self.call("pre-vote", wire::encode_ask(&rpc), &option).await?).map_err(unreachable)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> std::result::Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let lost = |why: String| StreamingError::Unreachable(Unreachable::new(&AnyError::error(why)));
        let peers = self.peers.clone().ok_or_else(|| lost("this node has no peers".to_owned()))?;
        let body = wire::encode_snapshot(&vote, &snapshot);
        // The receiver fetches the files that the snapshot names before it answers: that takes as long as it takes, and
        // a connection that has died is noticed by its lack of signs of life.
        let path = self.path("snapshot");
        let call = async {
            let answer = peers.call(self.target, Lane::Files, &path, body).await;
            if answer.is_err() {
                tokio::time::sleep(SNAPSHOT_AGAIN).await;
            }
            answer
        };
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            answer = call => {
                let mut answer = answer.map_err(|e| lost(e.to_string()))?;
                Ok(SnapshotResponse::new(wire::decode_vote(&mut answer).map_err(|e| lost(e.to_string()))?))
            }
        }
    }

    async fn transfer_leader(&mut self, req: TransferLeaderRequest<Types>, option: RPCOption) -> Rpc<TransferLeaderResponse<Types>> {
        // A member that will not lead says why in its log; to the one who asked it is the same: it does not.
        self.call("transfer", wire::encode_transfer(&req), &option).await.map(|_| Ok(()))
    }
}

/// A follower's answers as they come, until it is `left_behind`.
fn answers(body: Incoming, left_behind: BoxFuture<'static, RPCError<Types>>) -> impl Stream<Item = Rpc<StreamAppendResult<Types>>> {
    stream::try_unfold((body, BytesMut::new(), left_behind), |(mut body, mut received, mut left_behind)| async move {
        loop {
            if let Some(answer) = wire::take_answer(&mut received).map_err(unreachable)? {
                return Ok(Some((answer, (body, received, left_behind))));
            }
            let frame = tokio::select! {
                biased;
                error = &mut left_behind => return Err(error),
                frame = body.frame() => frame,
            };
            match frame {
                Some(frame) => {
                    if let Ok(data) = frame.map_err(unreachable)?.into_data() {
                        received.extend_from_slice(&data);
                    }
                }
                None if received.is_empty() => return Ok(None),
                None => return Err(unreachable("answers that are cut off")),
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use openraft::raft::AppendEntriesRequest;

    use super::*;
    use crate::peer::PeerSecurity;

    #[test]
    fn an_emptied_replica_votes_only_where_nothing_was_decided_without_the_other() {
        let of = |sets: &[&[u64]]| {
            let member = |id: u64| (id, Member { name: id.to_string(), replica: ReplicaId(id.into()), rpc: String::new() });
            let sets = sets.iter().map(|voters| voters.iter().copied().collect()).collect();
            let membership = Membership::new(sets, (1..=4).map(member).collect::<BTreeMap<_, _>>()).unwrap();
            meant(GroupId::Shard(model::ShardId(1)), &membership, NodeId(2), ReplicaId(2))
        };
        assert_eq!([of(&[&[1, 2]]), of(&[&[2, 3], &[2, 4]]), of(&[&[1, 2], &[1]])], [None; 3]);
        // What 1 and 2 decided, 3 may lack: with the vote of an emptied 2 it would lead.
        for larger in [of(&[&[1, 2, 3]]), of(&[&[1, 2, 3], &[2, 4]]), of(&[&[2, 4], &[1, 2, 4]])] {
            assert_eq!(larger, Some(ReplicaId(2)));
        }
        // What 2 decided alone, 1 may lack: it has not heard yet that it left.
        assert_eq!([of(&[&[2]]), of(&[&[1, 2], &[2]])], [Some(ReplicaId(2)); 2]);
        assert_eq!(of(&[&[1, 3]]), Some(ReplicaId(2)), "it only learns");
    }

    #[tokio::test]
    async fn a_stream_whose_answers_are_dropped_takes_no_more_entries() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let follower = Member { name: "follower".to_owned(), replica: ReplicaId(1), rpc: listener.local_addr().unwrap().to_string() };
        // It keeps the request, and its answer goes on for ever.
        let answer = |request: Request<Incoming>| async {
            let nothing = stream::pending::<io::Result<Frame<Bytes>>>().inspect(move |_| _ = &request);
            http::Response::new(StreamBody::new(nothing).boxed_unsync())
        };
        let (_open, closed) = watch::channel(false);
        tokio::spawn(crate::peer::serve::serve(listener, None, crate::peer::PeerDoor::new(PeerSecurity::default()), 2, answer, closed));
        let peers = Peers::new(NodeId(1), PeerSecurity::default(), crate::peer::client::Runtimes::here());
        let mut group = GroupNetwork { group: GroupId::Metadata, peers: Some(peers), own: Arc::default() };

        let (mut entries, taken) = oneshot::channel::<AppendEntriesRequest<Types>>();
        let mut to_follower = group.new_client(2, &follower).await;
        let patience = Duration::from_secs(60);
        drop(to_follower.stream_append(taken.map(|entry| entry.unwrap()).into_stream(), RPCOption::new(patience)).await.unwrap());
        tokio::time::timeout(patience, entries.closed()).await.expect("nobody waits for entries any more");
    }

    /// A sign of life that waits behind megabytes of the log is none.
    #[tokio::test]
    async fn heartbeats_do_not_share_the_connection_of_the_log() {
        let peers = Peers::new(NodeId(1), PeerSecurity { secret: None, tls: None }, crate::peer::client::Runtimes::here());
        let mut group = GroupNetwork { group: GroupId::Metadata, peers: Some(peers.clone()), own: Arc::default() };
        // Nobody listens at port 1: which connection was wanted is known all the same.
        let follower = Member { name: "follower".to_owned(), replica: model::ReplicaId(1), rpc: "127.0.0.1:1".to_owned() };
        let option = RPCOption::new(Duration::from_secs(10));
        let heartbeat =
            || stream::iter([AppendEntriesRequest { vote: Vote::new(1, 1), prev_log_id: None, leader_commit: None, entries: vec![] }]);

        let mut to_follower = group.new_heartbeat_client(2, &follower).await;
        let answers = to_follower.stream_append(heartbeat(), option.clone()).await.expect("it begins at once").collect::<Vec<_>>().await;
        assert!(matches!(answers[..], [Err(RPCError::Unreachable(_))]), "{answers:?}");
        assert_eq!(peers.lanes(), [Lane::Votes]);

        let mut to_follower = group.new_client(2, &follower).await;
        assert!(to_follower.stream_append(heartbeat(), option).await.is_err());
        assert_eq!(peers.lanes(), [Lane::Votes, Lane::Log]);
    }
}
