//! Routing of writes and other requests to a shard's leader, with retries when the leader changes.
//!
//! A write whose leader fails may or may not have been stored. It is resent with the same producer
//! id and sequence, so the shard's idempotency table returns the original outcome and nothing is
//! stored twice (docs/design/guarantees.md#6). If the deadline passes first, the error reports that
//! the outcome is unknown.
//!
//! Writes to a remote leader are batched (`routing::write_batcher`). Requests that find no leader
//! wait in `routing::retry_queue`. Reads are not forwarded (`routing::read`).

mod broadcast;
pub(crate) mod delete;
pub(crate) mod probe;
mod read;
mod retry_queue;
pub(crate) mod write_batcher;

use std::collections::{BTreeSet, HashMap};
use std::future::Future;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use model::{NodeId, ShardId};
use parking_lot::{Mutex, RwLock};
use storage::ShardWrite;
use storage::log_entry::{Entry, compress_rows, encode_write};
use tokio::sync::oneshot;
use tokio::time::Instant;

use self::retry_queue::{RETRY_INTERVAL, RetryQueues};
use self::write_batcher::WriteBatcher;
use crate::context::NodeContext;
use crate::error::Component;
use crate::metadata::MetadataClient;
use crate::raft::status::ReplicaStatus;
use crate::replica::Replica;
use crate::replica::chunked_write::{WRITE_OVERHEAD_BYTES, encoded_size};
use crate::replica::write::ApplyResult;
use crate::replica_manager::ReplicaManager;
use crate::routing::probe::PeerProbe;
use crate::rpc::call::peer_calls;
use crate::{Error, Result};

peer_calls! {
    /// Proposes an encoded log entry.
    ProposeEntry(ShardId): "shards/N/propose" on Requests, Bytes => ();
}

/// Maximum time for a request to find a leader that accepts it; long enough for a few elections.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a leader lookup on one node.
const LEADER_LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);
/// After one node has named a leader, the time to wait for other nodes to name a newer one.
const NEWER_LEADER_GRACE: Duration = Duration::from_millis(50);

/// Routes shard requests to the shard's leader.
pub struct ShardRouter {
    context: Arc<NodeContext>,
    metadata: Arc<MetadataClient>,
    replicas: Arc<ReplicaManager>,
    probe: Arc<PeerProbe>,
    /// The last known leader of each shard without a running local replica.
    leaders: RwLock<HashMap<ShardId, NodeId>>,
    batchers: Mutex<HashMap<(ShardId, NodeId), Arc<WriteBatcher>>>,
    retry_queues: RetryQueues,
}

impl ShardRouter {
    pub(crate) fn new(
        context: Arc<NodeContext>,
        metadata: Arc<MetadataClient>,
        replicas: Arc<ReplicaManager>,
        probe: Arc<PeerProbe>,
    ) -> ShardRouter {
        ShardRouter {
            context,
            metadata,
            replicas,
            probe,
            leaders: RwLock::default(),
            batchers: Mutex::default(),
            retry_queues: RetryQueues::default(),
        }
    }

    /// Returns the time until which a request that starts now looks for a leader.
    fn leader_deadline(&self) -> Instant {
        Instant::now() + self.context.timeouts.for_request(LEADER_TIMEOUT)
    }

    /// Returns the shard's leader, if this node knows it.
    pub fn leader(&self, shard: ShardId) -> Option<NodeId> {
        match self.replicas.running_replica(shard) {
            Some(replica) => replica.leader(),
            // If the local replica is not running, a cached entry that names this node is stale.
            None => self
                .leaders
                .read()
                .get(&shard)
                .copied()
                .filter(|leader| *leader != self.context.node_id()),
        }
    }

    /// Returns the shard's leader, querying the nodes that hold replicas if it is not known
    /// locally.
    pub async fn find_leader(&self, shard: ShardId) -> Option<NodeId> {
        match self.leader(shard) {
            Some(leader) => Some(leader),
            None => self.discover_leader(shard).await,
        }
    }

    /// Queries the other nodes that hold replicas of the shard, and returns the leader with the
    /// highest term.
    pub(crate) async fn discover_leader(&self, shard: ShardId) -> Option<NodeId> {
        let peers = self.context.peers.as_ref()?;

        // A moving shard is led from its old placement until the new replica has caught up.
        let mut holders: BTreeSet<NodeId> = self.metadata.replicas(shard).into_iter().collect();
        holders.extend(self.metadata.state().operations.possible_holders(shard));
        let others = holders.into_iter().filter(|node| *node != peers.me());
        let mut lookups: FuturesUnordered<_> = others
            .map(|node| {
                self.probe
                    .replica_status_with_timeout(shard, node, LEADER_LOOKUP_TIMEOUT)
            })
            .collect();

        let mut latest = None::<ReplicaStatus>;
        let started_at = Instant::now();
        let mut deadline = started_at + peers.timeouts().scale(LEADER_LOOKUP_TIMEOUT);
        // Once a leader has been named, do not wait long for unresponsive nodes.
        while let Ok(Some(response)) = tokio::time::timeout_at(deadline, lookups.next()).await {
            let Some(status) = response.filter(|status| status.leader.is_some()) else {
                continue;
            };
            // A node without replicas has no heartbeats from which to learn that its peers are slow.
            peers.timeouts().record_delay(started_at.elapsed());
            if latest
                .as_ref()
                .is_none_or(|latest| latest.term < status.term)
            {
                latest = Some(status);
            }
            deadline = deadline.min(Instant::now() + NEWER_LEADER_GRACE);
        }

        let leader = latest?.leader;
        self.set_cached_leader(shard, leader);
        leader
    }

    /// Returns whether requests on this node have been waiting for the shard's leader for longer
    /// than an election takes.
    pub fn is_stalled(&self, shard: ShardId) -> bool {
        self.retry_queues.is_stalled(shard, Instant::now())
    }

    /// Returns whether any shard [is stalled](Self::is_stalled).
    pub fn has_stalled_shard(&self) -> bool {
        self.retry_queues.has_stalled_shard(Instant::now())
    }

    /// Sets the cached leader of a shard, or clears it if `leader` is `None`.
    pub fn set_cached_leader(&self, shard: ShardId, leader: Option<NodeId>) {
        match leader {
            Some(node) => self.leaders.write().insert(shard, node),
            None => self.leaders.write().remove(&shard),
        };
    }

    /// Writes `shard_write` through the shard's leader. Returns once it is durable on a quorum,
    /// committed and applied.
    ///
    /// # Errors
    ///
    /// [`Error::OutcomeUnknown`] means that the write may have been stored. A retry with the same
    /// producer id and sequence is deduplicated.
    pub async fn write(
        self: &Arc<Self>,
        shard: ShardId,
        shard_write: ShardWrite,
    ) -> Result<ApplyResult> {
        if self.context.peers.is_none() {
            return self
                .replicas
                .require(shard)?
                .replica()?
                .write(shard_write)
                .await;
        }
        // Box this path to keep the write future small on a standalone node, which never takes it.
        Box::pin(self.write_at_leader(shard, shard_write)).await
    }

    /// Performs the shard writes of one request, each like [`write`](Self::write), and returns
    /// their results in order.
    ///
    /// On a standalone node the caller is woken only once, by the last result.
    pub async fn write_all(
        self: &Arc<Self>,
        shard_writes: Vec<(ShardId, ShardWrite)>,
    ) -> Vec<Result<ApplyResult>> {
        if self.context.peers.is_some() {
            return join_all(
                shard_writes
                    .into_iter()
                    .map(|(shard, shard_write)| self.write(shard, shard_write)),
            )
            .await;
        }

        let (completion_guard, all_completed) = oneshot::channel();
        let completion_guard = Arc::new(completion_guard);
        let submit = |(shard, shard_write)| {
            let completion_guard = completion_guard.clone();
            async move {
                let replica = self.replicas.require(shard)?.replica()?.clone();
                let receiver = replica.submit(shard_write, Some(completion_guard)).await?;
                Ok::<_, Error>((replica, receiver))
            }
        };

        let submitted = join_all(shard_writes.into_iter().map(submit)).await;
        drop(completion_guard);
        let _ = all_completed.await;

        let results = submitted.into_iter().map(|submitted| {
            let (replica, mut receiver) = submitted?;
            replica.resolve_result(receiver.try_recv())
        });
        results.collect()
    }

    async fn write_at_leader(
        self: &Arc<Self>,
        shard: ShardId,
        shard_write: ShardWrite,
    ) -> Result<ApplyResult> {
        // A partitioned leader may never complete the write.
        let deadline = self.leader_deadline();

        // The write is encoded only for a remote leader, and at most once.
        let write = &shard_write;
        let encoded = &OnceLock::new();
        let attempt = |location| async move {
            match location {
                LeaderLocation::Local(replica) => {
                    self.apply_missed_drops(&replica, std::slice::from_ref(write))
                        .await?;
                    Ok(replica.write(write.clone()).await?.outcome)
                }
                LeaderLocation::Remote(node) => {
                    let entry: &Bytes = encoded.get_or_init(|| encode_shard_write(write));
                    self.forward_write(shard, node, entry.clone(), encoded_size(write))
                        .await
                }
            }
        };

        let outcome = self
            .with_leader(shard, |location| {
                with_deadline(shard, deadline, attempt(location))
            })
            .await;
        match outcome {
            Ok(outcome) => Ok(ApplyResult { outcome }),
            // An attempt may have stored the write, so the error must not claim otherwise.
            Err(error @ (Error::NotLeader { .. } | Error::PeerFailed { .. })) => {
                Err(Error::OutcomeUnknown {
                    shard,
                    reason: self.metadata.describe(&error),
                })
            }
            Err(error) => Err(error),
        }
    }

    /// Proposes any drops and schema fences that the shard has missed for the tables in `writes`.
    /// Otherwise the shard would acknowledge invisible rows from a sender that has also missed them.
    async fn apply_missed_drops(&self, replica: &Replica, writes: &[ShardWrite]) -> Result<()> {
        let catalog = self.metadata.catalog();
        let store = replica.store();
        let mut drops = BTreeSet::new();
        let mut fences = BTreeSet::new();
        for batch in writes.iter().flat_map(|write| &write.batches) {
            let id = batch.table;
            match catalog.table(id).map(|(_, table)| table.min_version) {
                Some(version)
                    if batch.schema_version < version
                        && store.schema_fences().min_version(id) < version =>
                {
                    fences.insert((id, version));
                }
                None if catalog.is_dropped(id) && !store.is_table_dropped(id) => {
                    drops.insert(id);
                }
                _ => {}
            }
        }

        let drops = Entry::drop_tables(&Vec::from_iter(drops));
        let fences = Entry::schema_fences(&Vec::from_iter(fences));
        for entry in drops.into_iter().chain(fences) {
            // Box this cold path to keep the write future small.
            Box::pin(replica.propose(entry)).await?;
        }
        Ok(())
    }

    /// Runs `request` against the shard's leader, following leader changes, until it returns a
    /// result that is unrelated to leadership.
    pub(crate) async fn with_leader<T, F, Fut>(&self, shard: ShardId, mut request: F) -> Result<T>
    where
        F: FnMut(LeaderLocation) -> Fut,
        Fut: Future<Output = Result<T>>,
    {
        let deadline = self.leader_deadline();
        let mut maybe_stored = None;
        let mut queue = None;
        // A stopped replica is replaced as leader by another one, if the shard has any.
        let has_others = self.context.peers.is_some() && self.metadata.replicas(shard).len() > 1;

        let result = loop {
            let error = match self.locate_leader(shard, has_others).await {
                Ok(location) => {
                    let remote = location.remote_node();
                    match request(location).await {
                        Err(error) if self.is_retryable(shard, remote, has_others, &error) => {
                            self.update_leader_cache(shard, remote, &error);
                            self.metadata.name_peer(remote, error)
                        }
                        result => break result,
                    }
                }
                // No other replica can take over on a standalone node.
                Err(error @ Error::Stopped { .. }) if self.context.peers.is_none() => {
                    return Err(error);
                }
                Err(error) => error,
            };

            if matches!(
                error,
                Error::NotLeader { .. } | Error::PeerFailed { .. } | Error::OutcomeUnknown { .. }
            ) {
                maybe_stored = Some(error.duplicate());
            }

            let next_attempt = queue
                .get_or_insert_with(|| self.retry_queues.join(shard))
                .wait_for_retry(&self.context.metrics.leaderless_requests);
            // Check the deadline explicitly: after a slow attempt the next one is due at once, and
            // a ready future wins over a timeout.
            if Instant::now() + RETRY_INTERVAL >= deadline
                || tokio::time::timeout_at(deadline - RETRY_INTERVAL, next_attempt)
                    .await
                    .is_err()
            {
                return Err(maybe_stored.unwrap_or(error));
            }
        };

        if let Some(queue) = queue {
            queue.notify_leader_found();
        }
        // An earlier attempt may have taken effect even though this one failed.
        result.map_err(|error| maybe_stored.unwrap_or(error))
    }

    /// Returns the destination of the next attempt. `has_others` is whether the shard has more than
    /// one replica.
    async fn locate_leader(&self, shard: ShardId, has_others: bool) -> Result<LeaderLocation> {
        match self.find_leader(shard).await {
            Some(node) if node == self.context.node_id() => {
                match self
                    .replicas
                    .require(shard)
                    .and_then(|slot| slot.replica().cloned())
                {
                    Err(_) if has_others => Err(Error::NoLeader { shard }),
                    replica => replica.map(LeaderLocation::Local),
                }
            }
            Some(node) => Ok(LeaderLocation::Remote(node)),
            None => {
                // A standalone node knows the cause: its replica failed to open or has stopped.
                if self.context.peers.is_none()
                    && let Some(slot) = self.replicas.get(shard)
                {
                    slot.replica()?.ensure_running()?;
                }
                Err(Error::NoLeader { shard })
            }
        }
    }

    /// Returns whether a retry with the then-current leader might succeed, after an attempt on the
    /// node `remote`, or on this node, has failed.
    fn is_retryable(
        &self,
        shard: ShardId,
        remote: Option<NodeId>,
        has_others: bool,
        error: &Error,
    ) -> bool {
        match error {
            Error::NotLeader { .. }
            | Error::NoLeader { .. }
            | Error::Unreachable { .. }
            | Error::PeerFailed { .. }
            | Error::OutcomeUnknown { .. } => self.context.peers.is_some(),
            Error::ShuttingDown => self.context.peers.is_some() && remote.is_some(),
            Error::Stopped { component, .. } => has_others && *component == Component::Shard(shard),
            _ => false,
        }
    }

    /// Follows a redirect, or forgets a leader on which an attempt has failed.
    fn update_leader_cache(&self, shard: ShardId, remote: Option<NodeId>, error: &Error) {
        match (remote, error) {
            (Some(node), Error::NotLeader { leader, .. }) => {
                self.set_cached_leader(shard, leader.filter(|leader| *leader != node))
            }
            (Some(_), _) | (None, Error::Stopped { .. }) => self.set_cached_leader(shard, None),
            (None, _) => {}
        }
    }

    /// Proposes a maintenance entry through the shard's leader and waits until it is applied.
    pub(crate) async fn propose(&self, shard: ShardId, entry: Entry) -> Result<()> {
        let mut bytes = Vec::new();
        entry.encode(&mut bytes);
        let bytes = Bytes::from(bytes);
        self.with_leader(shard, |location| {
            let bytes = bytes.clone();
            async move {
                let attempt = async {
                    match location {
                        LeaderLocation::Local(replica) => {
                            let entry = Entry::decode(&bytes).expect("just encoded");
                            replica.propose(entry).await.map(|_| ())
                        }
                        LeaderLocation::Remote(node) => {
                            self.context
                                .require_peers(node)?
                                .request(node, ProposeEntry(shard), &bytes)
                                .await
                        }
                    }
                };
                with_deadline(shard, self.leader_deadline(), attempt).await
            }
        })
        .await
    }

    /// Proposes an entry that another node has forwarded.
    pub(crate) async fn handle_propose(&self, shard: ShardId, body: Bytes) -> Result<()> {
        let entry = Entry::decode(&body).map_err(|e| Error::peer_failed("a peer", e))?;
        let slot = self.replicas.require(shard)?;
        slot.replica()?.propose(entry).await.map(|_| ())
    }
}

/// The location of a shard's leader.
pub(crate) enum LeaderLocation {
    /// The local replica.
    Local(Arc<Replica>),
    /// The replica on another node.
    Remote(NodeId),
}

impl LeaderLocation {
    fn remote_node(&self) -> Option<NodeId> {
        match self {
            LeaderLocation::Local(_) => None,
            LeaderLocation::Remote(node) => Some(*node),
        }
    }
}

/// Runs an attempt on the leader. Its outcome is unknown if it has not completed by `deadline`.
async fn with_deadline<T>(
    shard: ShardId,
    deadline: Instant,
    attempt: impl Future<Output = Result<T>>,
) -> Result<T> {
    tokio::time::timeout_at(deadline, attempt)
        .await
        .unwrap_or_else(|_| {
            Err(Error::OutcomeUnknown {
                shard,
                reason: "timed out waiting for the leader".to_owned(),
            })
        })
}

fn encode_shard_write(shard_write: &ShardWrite) -> Bytes {
    let mut bytes = Vec::with_capacity(encoded_size(shard_write) + WRITE_OVERHEAD_BYTES);
    encode_write(std::slice::from_ref(shard_write), &mut bytes);
    compress_rows(bytes).into()
}
