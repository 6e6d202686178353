//! The openraft network implementation.
//!
//! Votes and heartbeats have their own connection, the log a second one, and snapshots and their
//! files a third, so that small messages never wait behind large ones. On the first two, the
//! messages of all shards share a link (`rpc::link`, `raft::replication`).
//!
//! The metadata group, which determines the cluster version, uses no links. Its votes and
//! heartbeats are requests, and its log is one stream per follower.
//!
//! Every failure is reported as `Unreachable`, which makes openraft back off before retrying. That
//! includes a node whose replica is not the one in the group's membership; see
//! [`required_replica`].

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
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{AnyError, Instant, OptionalSend, RaftMetrics};
use tokio::sync::{oneshot, watch};

use super::lease::NodeLease;
use super::replication::AppendPipeline;
use super::types::{GroupId, GroupMember, Membership, Snapshot, TypeConfig, Vote, voter_sets};
use crate::Error;
use crate::raft::codec;
use crate::raft::method::RaftMethod;
use crate::rpc::link::LinkCall;
use crate::rpc::{ConnectionClass, PeerClient, Timeouts};

/// Delay before retrying a replication stream that could not be opened.
const STREAM_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Delay before rebuilding and resending a snapshot that the follower rejected, for example because
/// its disk is full.
const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(2);

type RpcResult<T> = std::result::Result<T, RPCError<TypeConfig>>;

/// Creates the client for each member of one group. On a standalone node there is no
/// [`PeerClient`], and every call fails.
pub(crate) struct GroupNetwork {
    pub(crate) group: GroupId,
    pub(crate) peers: Option<Arc<PeerClient>>,
    pub(crate) local: Arc<OnceLock<LocalMemberState>>,
}

impl GroupNetwork {
    /// Returns the node's timeouts.
    pub(crate) fn timeouts(&self) -> Arc<Timeouts> {
        self.peers
            .as_ref()
            .map_or_else(Arc::default, |peers| peers.timeouts().clone())
    }
}

/// State of the local member, available once it has started.
pub(crate) struct LocalMemberState {
    /// The member's openraft metrics.
    pub(crate) metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>,
    /// See [`RaftLog::purge_target`](crate::raft::log_store::RaftLog::purge_target).
    pub(crate) purge_target: watch::Receiver<u64>,
    /// The record of the member's node heartbeats.
    pub(crate) lease: Arc<NodeLease>,
}

/// The client for one remote member.
pub(crate) struct MemberNetwork {
    group: GroupId,
    target: NodeId,
    /// The target's replica id according to the membership.
    replica: ReplicaId,
    peers: Option<Arc<PeerClient>>,
    /// Whether this client is used only for heartbeats.
    is_heartbeat_client: bool,
    /// Whether the last replication session over a link ended with an error.
    has_failed: bool,
    local: Arc<OnceLock<LocalMemberState>>,
}

fn unreachable(reason: impl ToString) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(&AnyError::error(reason)))
}

/// Returns the only replica that may respond on behalf of `member`, or `None` if any replica on
/// that node may.
///
/// A replica whose directory was wiped has lost its votes and acknowledged entries, so it must not
/// count as the member that the group knows. The other members add it again as a new replica,
/// without its participation.
pub(crate) fn required_replica(
    group: GroupId,
    membership: &Membership,
    member: NodeId,
    replica: ReplicaId,
) -> Option<ReplicaId> {
    let accepts_any_replica = may_vote_after_wipe(&voter_sets(membership), member);
    // A node that has lost its metadata replica does not start.
    (!accepts_any_replica && group != GroupId::Metadata).then_some(replica)
}

/// Returns whether a voter still counts after its directory was wiped.
///
/// A group of two cannot re-add one voter without that voter's responses. Counting it is safe
/// because nothing commits without the other voter, which has every entry. This holds only while no
/// larger voter set is in effect, and none that consists of this member alone.
pub(crate) fn may_vote_after_wipe(voter_sets: &[BTreeSet<NodeId>], member: NodeId) -> bool {
    let needs_another = |voters: &BTreeSet<NodeId>| {
        voters.len() == 2 || (voters.len() == 1 && !voters.contains(&member))
    };
    voter_sets.iter().any(|voters| voters.contains(&member)) && voter_sets.iter().all(needs_another)
}

/// Returns the path of a Raft RPC, addressed to a specific replica if `replica` is set.
pub(crate) fn rpc_path(group: GroupId, method: RaftMethod, replica: Option<ReplicaId>) -> String {
    match replica {
        Some(ReplicaId(replica)) => format!("/peer/v1/raft/{group}/{method}/{replica:032x}"),
        None => format!("/peer/v1/raft/{group}/{method}"),
    }
}

/// Sends a vote request or a heartbeat to the member of `group` on `node`.
pub(super) async fn call_member(
    peers: &Arc<PeerClient>,
    group: GroupId,
    node: NodeId,
    path: &str,
    body: Bytes,
) -> crate::Result<Bytes> {
    let class = ConnectionClass::Votes;
    match group {
        GroupId::Shard(_) => peers.call_batched(node, class, None, path, body).await,
        GroupId::Metadata => peers.call(node, class, path, body).await,
    }
}

impl RaftNetworkFactory<TypeConfig> for GroupNetwork {
    type Network = MemberNetwork;

    async fn new_client(&mut self, target: u64, node: &GroupMember) -> MemberNetwork {
        let target = NodeId(target);
        if let Some(peers) = &self.peers {
            peers.set_default_address(target, &node.rpc);
        }
        let peers = self.peers.clone();
        let local = self.local.clone();
        MemberNetwork {
            group: self.group,
            target,
            replica: node.replica,
            peers,
            is_heartbeat_client: false,
            has_failed: false,
            local,
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &GroupMember) -> MemberNetwork {
        MemberNetwork {
            is_heartbeat_client: true,
            ..self.new_client(target, node).await
        }
    }
}

impl MemberNetwork {
    fn peers(&self) -> RpcResult<&Arc<PeerClient>> {
        self.peers
            .as_ref()
            .ok_or_else(|| unreachable("this node has no peers"))
    }

    /// Returns whether a quorum has acknowledged this leader within the lease, so that no other
    /// leader can exist.
    fn has_valid_lease(&self) -> bool {
        let acknowledged = self
            .local
            .get()
            .and_then(|local| local.metrics.borrow_watched().last_quorum_acked);
        acknowledged
            .zip(self.peers.as_ref())
            .is_some_and(|(at, peers)| at.into_inner().elapsed() < peers.timeouts().min_election())
    }

    /// Returns the path of an RPC to the target, restricted to its required replica.
    fn path(&self, method: RaftMethod) -> String {
        let replica = self.local.get().and_then(|local| {
            let metrics = local.metrics.borrow_watched();
            let membership = metrics.membership_config.membership();
            required_replica(self.group, membership, self.target, self.replica)
        });
        rpc_path(self.group, method, replica)
    }

    /// Returns whether messages go through a link.
    fn uses_link(&self) -> bool {
        self.group != GroupId::Metadata
    }

    /// Enqueues a call on the link for log replication.
    fn call_on_log_link(&self, method: RaftMethod, body: Vec<Bytes>) -> crate::Result<LinkCall> {
        let no_peers = || Error::unreachable(self.target, "this node has no peers");
        let peers = self.peers.as_ref().ok_or_else(no_peers)?;
        let shard = match self.group {
            GroupId::Shard(shard) => Some(shard),
            GroupId::Metadata => None,
        };
        let link = peers.link(self.target, ConnectionClass::Log, shard)?;
        Ok(link.call(&self.path(method), body))
    }

    /// Starts a replication session over the link, and returns the stream of its responses.
    async fn replicate_over_link<'s, S>(
        &'s mut self,
        requests: S,
    ) -> RpcResult<BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let mut left_behind = self.wait_until_left_behind();

        // Do not read megabytes of log for every attempt to reach a follower that is down.
        if self.has_failed {
            let ping = self.call_on_log_link(RaftMethod::Ping, Vec::new());
            let pinged = tokio::select! {
                biased;
                error = &mut left_behind => Err(error),
                response = async { ping?.await } => response.map_err(unreachable),
            };
            if let Err(error) = pinged {
                tokio::time::sleep(STREAM_RETRY_DELAY).await;
                return Err(error);
            }
            self.has_failed = false;
        }

        let session = (self, AppendPipeline::new(requests), left_behind);
        let responses = stream::try_unfold(
            session,
            |(network, mut pipeline, mut left_behind)| async move {
                let sender: &MemberNetwork = network;
                let send = |body: Vec<Bytes>| sender.call_on_log_link(RaftMethod::Replicate, body);
                let response = tokio::select! {
                    biased;
                    error = &mut left_behind => Err(error),
                    response = pipeline.next_response(send) => response.map_err(unreachable),
                };
                network.has_failed = response.is_err();
                response.map(|response| {
                    response.map(|response| (response, (network, pipeline, left_behind)))
                })
            },
        );

        Ok(responses.boxed())
    }

    /// Returns a future that resolves when the next purge goes past the follower's matched index.
    fn wait_until_left_behind(&self) -> BoxFuture<'static, RPCError<TypeConfig>> {
        let Some(local) = self.local.get() else {
            return std::future::pending().boxed();
        };

        let metrics = local.metrics.clone();
        let mut purge_target = local.purge_target.clone();
        let target = self.target.0;
        purge_target.mark_unchanged();
        let matched_index = move || {
            metrics
                .borrow_watched()
                .replication
                .as_ref()
                .and_then(|all| *all.get(&target)?)
                .map_or(0, |id| id.index)
        };

        async move {
            while purge_target.changed().await.is_ok() {
                let upto = *purge_target.borrow_and_update();
                if matched_index() < upto {
                    return unreachable("follower is too far behind; the log is being purged");
                }
            }
            std::future::pending().await
        }
        .boxed()
    }

    async fn call(&self, method: RaftMethod, body: Bytes, option: &RPCOption) -> RpcResult<Bytes> {
        let path = self.path(method);
        let call = call_member(self.peers()?, self.group, self.target, &path, body);
        match tokio::time::timeout(option.hard_ttl(), call).await {
            Ok(response) => response.map_err(unreachable),
            Err(_) => Err(unreachable(format!(
                "{method} timed out after {} ms",
                option.hard_ttl().as_millis()
            ))),
        }
    }
}

impl RaftNetworkV2<TypeConfig> for MemberNetwork {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        mut rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        // Reads trigger heartbeats too, which would keep the followers from electing a leader.
        if self
            .local
            .get()
            .is_some_and(|local| local.lease.should_stay_silent())
        {
            return Err(unreachable("this leader has lost its quorum"));
        }

        // Followers derive their staleness from the commit index in heartbeats
        // (`replica::staleness`). A leader does not know the full commit index until it has
        // committed an entry of its own term, so omit it until then. The replication stream still
        // carries it.
        let is_commit_index_current = rpc
            .leader_commit
            .is_none_or(|commit| commit.leader_id.term == rpc.vote.leader_id.term);
        if !(is_commit_index_current && self.has_valid_lease()) {
            rpc.leader_commit = None;
        }

        let response = self
            .call(
                RaftMethod::Append,
                codec::encode_append_request(&rpc).concat().into(),
                &option,
            )
            .await?;
        let response =
            codec::take_append_response(&mut BytesMut::from(&response[..])).map_err(unreachable)?;
        response.ok_or_else(|| unreachable("truncated response"))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if self.is_heartbeat_client {
            return stream_append_sequential(self, input, option);
        }

        #[cfg(feature = "planted-bugs")]
        if storage::planted_bugs::Bug::AckBeforeQuorum.is_planted()
            && self.group != GroupId::Metadata
            && self
                .local
                .get()
                .is_some_and(|local| local.metrics.borrow_watched().last_quorum_acked.is_some())
            && !self.has_valid_lease()
        {
            let acknowledge = |request: AppendEntriesRequest<TypeConfig>| {
                Ok(Ok(request
                    .entries
                    .last()
                    .map(|entry| entry.log_id)
                    .or(request.prev_log_id)))
            };
            return std::future::ready(Ok(input.map(acknowledge).boxed())).boxed();
        }

        if self.uses_link() {
            return self.replicate_over_link(input).boxed();
        }

        async move {
            // hyper keeps sending a request body after its response is dropped, which would steal
            // entries from the next stream.
            let (response_guard, dropped) = oneshot::channel::<()>();
            let chunks = input.take_until(dropped).flat_map(|request| {
                stream::iter(codec::encode_append_request(&request)).map(|chunk| Ok::<_, io::Error>(Frame::data(chunk)))
            });
            let body = StreamBody::new(chunks).boxed_unsync();
            let request = Request::post(self.path(RaftMethod::Stream)).body(body).map_err(unreachable)?;

            let opened = async {
                let mut left_behind = self.wait_until_left_behind();
                let response = tokio::select! {
                    response = self.peers()?.send(self.target, ConnectionClass::Log, request) => response.map_err(unreachable)?,
                    error = &mut left_behind => return Err(error),
                };
                if !response.status().is_success() {
                    let body = crate::rpc::client::read_response(&self.target.to_string(), response).await;
                    return Err(body.err().map_or_else(|| unreachable("invalid response"), unreachable));
                }
                Ok(response_stream(response.into_body(), left_behind).inspect(move |_| _ = &response_guard).boxed())
            };

            match opened.await {
                // Without a delay, openraft retries a thousand times per second per group while a
                // node is down or opening its shards.
                Err(error) => {
                    tokio::time::sleep(STREAM_RETRY_DELAY).await;
                    Err(error)
                }
                opened => opened,
            }
        }
        .boxed()
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        codec::decode_vote_response(
            self.call(RaftMethod::Vote, codec::encode_vote_request(&rpc), &option)
                .await?,
        )
        .map_err(unreachable)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> std::result::Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let to_streaming_error = |reason: String| {
            StreamingError::Unreachable(Unreachable::new(&AnyError::error(reason)))
        };

        let peers = self
            .peers
            .clone()
            .ok_or_else(|| to_streaming_error("this node has no peers".to_owned()))?;

        let body = codec::encode_snapshot(&vote, &snapshot);
        // No timeout: the receiver fetches the snapshot's files before it responds, which can take
        // arbitrarily long. Keep-alive pings detect a dead connection.
        let path = self.path(RaftMethod::Snapshot);
        let call = async {
            let response = crate::rpc::streamed::call(&peers, self.target, &path, body).await;
            if response.is_err() {
                tokio::time::sleep(SNAPSHOT_RETRY_DELAY).await;
            }
            response
        };

        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            response = call => {
                let mut response = response.map_err(|e| to_streaming_error(e.to_string()))?;
                Ok(SnapshotResponse::new(codec::decode_vote(&mut response).map_err(|e| to_streaming_error(e.to_string()))?))
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        if let Some(local) = self.local.get() {
            local
                .lease
                .record_transfer(req.from_leader().leader_id.term);
        }
        // A member that declines leadership logs the reason itself. The caller only needs to see
        // that it does not become leader.
        self.call(RaftMethod::Transfer, codec::encode_transfer(&req), &option)
            .await
            .map(|_| Ok(()))
    }
}

/// Returns the stream of a follower's responses, which fails when `wait_until_left_behind`
/// resolves.
fn response_stream(
    body: Incoming,
    left_behind: BoxFuture<'static, RPCError<TypeConfig>>,
) -> impl Stream<Item = RpcResult<AppendResult<TypeConfig>>> {
    stream::try_unfold(
        (body, BytesMut::new(), left_behind),
        |(mut body, mut received, mut left_behind)| async move {
            loop {
                if let Some(response) =
                    codec::take_append_response(&mut received).map_err(unreachable)?
                {
                    return Ok(Some((response, (body, received, left_behind))));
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
                    None => return Err(unreachable("truncated response stream")),
                }
            }
        },
    )
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use openraft::raft::AppendEntriesRequest;

    use super::*;
    use crate::rpc::PeerSecurity;

    #[test]
    fn wiped_replica_votes_only_if_the_other_voter_has_every_commit() {
        let required = |sets: &[&[u64]]| {
            let member = |id: u64| {
                (
                    id,
                    GroupMember {
                        name: id.to_string(),
                        replica: ReplicaId(id.into()),
                        rpc: String::new(),
                    },
                )
            };
            let sets = sets
                .iter()
                .map(|voters| voters.iter().copied().collect())
                .collect();
            let membership =
                Membership::new(sets, (1..=4).map(member).collect::<BTreeMap<_, _>>()).unwrap();
            required_replica(
                GroupId::Shard(model::ShardId(1)),
                &membership,
                NodeId(2),
                ReplicaId(2),
            )
        };

        assert_eq!(
            [
                required(&[&[1, 2]]),
                required(&[&[2, 3], &[2, 4]]),
                required(&[&[1, 2], &[1]])
            ],
            [None; 3]
        );

        // Node 3 may be missing entries that 1 and 2 committed, and could win with the vote of a
        // wiped node 2.
        for larger in [
            required(&[&[1, 2, 3]]),
            required(&[&[1, 2, 3], &[2, 4]]),
            required(&[&[2, 4], &[1, 2, 4]]),
        ] {
            assert_eq!(larger, Some(ReplicaId(2)));
        }

        // Node 1 may be missing entries that 2 committed alone, because 1 does not know yet that it
        // was removed.
        assert_eq!(
            [required(&[&[2]]), required(&[&[1, 2], &[2]])],
            [Some(ReplicaId(2)); 2]
        );

        assert_eq!(
            required(&[&[1, 3]]),
            Some(ReplicaId(2)),
            "node 2 is only a learner"
        );
    }

    #[tokio::test]
    async fn dropping_the_response_stream_stops_consuming_entries() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let follower = GroupMember {
            name: "follower".to_owned(),
            replica: ReplicaId(1),
            rpc: listener.local_addr().unwrap().to_string(),
        };

        // The handler holds on to the request and never ends its response.
        let handler = |request: Request<Incoming>| async {
            let nothing =
                stream::pending::<io::Result<Frame<Bytes>>>().inspect(move |_| _ = &request);
            http::Response::new(StreamBody::new(nothing).boxed_unsync())
        };
        let (_open, closed) = watch::channel(false);
        tokio::spawn(crate::rpc::listener::serve(
            listener,
            None,
            crate::rpc::PeerServer::new(PeerSecurity::default()),
            2,
            handler,
            closed,
        ));

        let peers = PeerClient::new(
            NodeId(1),
            PeerSecurity::default(),
            Arc::new(crate::rpc::TcpNetwork),
            crate::rpc::client::Runtimes::current(),
            Arc::default(),
        );
        let mut group = GroupNetwork {
            group: GroupId::Metadata,
            peers: Some(peers),
            local: Arc::default(),
        };

        let (mut entries, entries_rx) = oneshot::channel::<AppendEntriesRequest<TypeConfig>>();
        let mut to_follower = group.new_client(2, &follower).await;
        let timeout = Duration::from_secs(60);
        drop(
            to_follower
                .stream_append(
                    entries_rx.map(|entry| entry.unwrap()).into_stream(),
                    RPCOption::new(timeout),
                )
                .await
                .unwrap(),
        );

        tokio::time::timeout(timeout, entries.closed())
            .await
            .expect("the entry stream must be dropped");
    }

    /// A heartbeat that waits behind megabytes of log entries would arrive too late.
    #[tokio::test]
    async fn heartbeats_do_not_use_the_log_connection() {
        let peers = PeerClient::new(
            NodeId(1),
            PeerSecurity {
                secret: None,
                tls: None,
            },
            Arc::new(crate::rpc::TcpNetwork),
            crate::rpc::client::Runtimes::current(),
            Arc::default(),
        );
        let mut group = GroupNetwork {
            group: GroupId::Metadata,
            peers: Some(peers.clone()),
            local: Arc::default(),
        };
        // Nothing listens on port 1, but the requested connection class is still recorded.
        let follower = GroupMember {
            name: "follower".to_owned(),
            replica: model::ReplicaId(1),
            rpc: "127.0.0.1:1".to_owned(),
        };
        let option = RPCOption::new(Duration::from_secs(10));
        let heartbeat = || {
            stream::iter([AppendEntriesRequest {
                vote: Vote::new(1, 1),
                prev_log_id: None,
                leader_commit: None,
                entries: vec![],
            }])
        };

        let mut to_follower = group.new_heartbeat_client(2, &follower).await;
        let responses = to_follower
            .stream_append(heartbeat(), option.clone())
            .await
            .expect("the stream opens immediately")
            .collect::<Vec<_>>()
            .await;
        assert!(
            matches!(responses[..], [Err(RPCError::Unreachable(_))]),
            "{responses:?}"
        );
        assert_eq!(peers.connection_classes(), [ConnectionClass::Votes]);

        let mut to_follower = group.new_client(2, &follower).await;
        assert!(
            to_follower
                .stream_append(heartbeat(), option)
                .await
                .is_err()
        );
        assert_eq!(
            peers.connection_classes(),
            [ConnectionClass::Votes, ConnectionClass::Log]
        );
    }
}
