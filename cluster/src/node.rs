//! This node's part of the cluster: its shards' replicas, the metadata group, and what other crates may ask of them.
//!
//! ```text
//! DIR/identity            cluster, node, number of starts          identity.rs
//! DIR/meta/wal/…          the metadata group's log                 storage::wal
//! DIR/meta/snapshot       its state, saved from time to time       metadata/machine.rs
//! DIR/shards/N/replica    the replica's number                     identity.rs
//! DIR/shards/N/wal/…      the shard's log                          storage::wal
//! DIR/shards/N/data/…     its manifest and Parquet files           storage::shard
//! ```
//!
//! The groups and the way to peers run on a small runtime of their own, so that they never wait behind a query; what
//! blocks on the disk runs on threads of its own (`upkeep/`). What is asked here of a shard is asked wherever the shard
//! is led (`forward/mod.rs`), but for [`Cluster::read`], which reads this node's own replica.

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use model::{Catalog, NodeId, ShardId, Timestamp};
use storage::{Outcome, View};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::forward::Forwards;
use crate::group::{self, GroupId};
use crate::metadata::Metadata;
use crate::metadata::command::{Command, Decided};
use crate::metrics::Metrics;
use crate::moves::Move;
use crate::nodes::{NodeInfo, NodeState};
use crate::options::ClusterOptions;
use crate::peer::Peers;
use crate::read_point::ReadPoint;
use crate::read_point::stale::Heard;
use crate::replica::Replica;
use crate::residents::Residents;
use crate::shard_map::ShardMap;
use crate::start::{self, Shared};
use crate::upkeep::Upkeep;
use crate::upkeep::cutoffs::Cutoffs;
use crate::{Error, Result};

/// Where the time of day comes from; the real one is made in `alluvium`.
pub type Clock = Arc<dyn Fn() -> Timestamp + Send + Sync>;

/// How long a node that goes away without [`Cluster::shutdown`] waits for its groups' tasks.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(5);
/// Between two looks at how far a starting node's replicas are.
const LOOK_AGAIN: Duration = Duration::from_millis(10);
/// How long writes that wait may take once the node stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// A node that has handed over what it led is handed nothing for so long, unless it is started again before.
const RESTS_FOR: Duration = Duration::from_secs(60);

/// Proof that a write was synced by a majority, committed and applied; only this can become a 204.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    pub(crate) outcome: Outcome,
}

impl Applied {
    /// What became of it.
    pub fn outcome(&self) -> &Outcome {
        &self.outcome
    }
}

/// This node's part of the cluster.
pub struct Cluster {
    pub(crate) metadata: Arc<Metadata>,
    pub(crate) residents: Residents,
    pub(crate) forwards: Forwards,
    /// `None`: a node that is alone.
    pub(crate) peers: Option<Arc<Peers>>,
    pub(crate) cutoffs: Arc<Cutoffs>,
    pub(crate) metrics: Metrics,
    pub(crate) max_waiting_bytes: usize,
    pub(crate) shared: Arc<Shared>,
    /// When it last handed over what it led.
    pub(crate) handed_over: parking_lot::Mutex<Option<Instant>>,
    pub(crate) runtime: parking_lot::Mutex<Option<Runtime>>,
}

impl Cluster {
    /// Opens or founds the node's groups and replays their logs; ready when it returns.
    pub fn start(options: ClusterOptions) -> BoxFuture<'static, Result<Arc<Cluster>>> {
        // Boxed, and no `async fn`: one of these is compiled anew by each crate that awaits it, here with all of openraft.
        Box::pin(start::start(options))
    }

    /// Runs something beside the groups: never anything that blocks.
    pub(crate) fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        self.shared.runtime.spawn(task)
    }

    /// The runtime of the groups, where the port of peers is served: heartbeats come in there.
    pub fn handle(&self) -> &tokio::runtime::Handle {
        &self.shared.runtime
    }

    /// This node's number.
    pub fn node_id(&self) -> NodeId {
        self.shared.me.id
    }

    /// This node, as it has told the cluster.
    pub fn this_node(&self) -> &NodeInfo {
        &self.shared.me
    }

    /// The cluster's number.
    pub fn cluster_id(&self) -> u128 {
        self.shared.cluster
    }

    /// The way to the other nodes; `None` for a node that is alone.
    pub fn peers(&self) -> Option<&Arc<Peers>> {
        self.peers.as_ref()
    }

    /// All nodes, those that are gone included, as this node knows them.
    pub fn nodes(&self) -> Vec<NodeInfo> {
        self.metadata.state().nodes.values().cloned().collect()
    }

    /// A node, as this one knows it.
    pub fn node(&self, node: NodeId) -> Option<NodeInfo> {
        self.metadata.state().nodes.get(&node).cloned()
    }

    /// Whether a node answers, within a second.
    pub async fn is_alive(&self, node: NodeId) -> bool {
        self.in_reach(node).await
    }

    /// Where a shard's replicas should be; the first should lead.
    pub fn replicas(&self, shard: ShardId) -> Vec<NodeId> {
        self.metadata.state().placements.get(&shard).map(|placement| placement.replicas.clone()).unwrap_or_default()
    }

    /// Returns when this node knows every database, table and column that was decided before the call.
    pub async fn refresh(&self) -> Result<()> {
        self.metadata.refresh().await
    }

    /// The nodes that the metadata group may need for a majority, as its leader says.
    pub async fn metadata_voters(&self) -> Result<BTreeSet<NodeId>> {
        self.metadata.voters().await
    }

    /// Says whether shards may be placed on a node; a draining one gives away those that it has.
    pub async fn set_node_state(&self, node: NodeId, state: NodeState) -> Result<()> {
        match self.metadata.decide(Command::SetNodeState { node, state, beside: None }).await? {
            Decided::Outdated => Err(Error::Outdated { what: format!("node {node} is not known") }),
            other => other.expect_done("", None),
        }
    }

    /// The nodes that give their shards away.
    pub fn draining(&self) -> Vec<NodeId> {
        self.metadata.state().draining().collect()
    }

    /// Has a node give its shards away, if no others do than those `beside` it: whoever found that enough are left has counted on all the rest.
    pub async fn drain(&self, node: NodeId, beside: Vec<NodeId>) -> Result<()> {
        match self.metadata.decide(Command::SetNodeState { node, state: NodeState::Draining, beside: Some(beside) }).await? {
            Decided::Outdated => Err(Error::Outdated { what: format!("another node drains by now, or node {node} is not known") }),
            other => other.expect_done("", None),
        }
    }

    /// Says where a shard's replicas should be, if they should still be where the asker thought. Returns once that is
    /// decided; the replicas then move by themselves.
    pub async fn place(&self, shard: ShardId, were: Vec<NodeId>, replicas: Vec<NodeId>) -> Result<()> {
        let asked = Some((self.shared.options.clock)());
        match self.metadata.decide(Command::Place { shard, were, replicas, asked }).await? {
            Decided::Outdated => Err(Error::Outdated { what: format!("the replicas of shard {shard} have other places") }),
            other => other.expect_done("", None),
        }
    }

    /// What is and was on its way: replicas to other places, shards to be split.
    pub fn moves(&self) -> Vec<Move> {
        self.metadata.state().moves.lines().to_vec()
    }

    /// The databases, tables and columns as this node knows them now; cheap.
    pub fn catalog(&self) -> Arc<Catalog> {
        self.metadata.state().catalog.clone()
    }

    /// The shard map as this node knows it now; cheap.
    pub fn shard_map(&self) -> Arc<ShardMap> {
        self.metadata.state().shards.clone().expect("a node starts only with a founded cluster")
    }

    /// What an operator watches.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// All shards, wherever they are.
    pub fn shards(&self) -> Vec<ShardId> {
        self.shard_map().ranges.iter().map(|range| range.shard).collect()
    }

    /// All shards but those of which this node knows that they have stopped here and are nowhere else.
    pub(crate) fn shards_that_run(&self) -> Vec<ShardId> {
        let stopped = |shard: &ShardId| {
            self.peers.is_none()
                && self.residents.get(*shard).is_some_and(|slot| match &slot.served {
                    Ok(served) => served.replica.stopped().is_some(),
                    Err(_) => true,
                })
        };
        self.shards().into_iter().filter(|shard| !stopped(shard)).collect()
    }

    /// A view of a shard that holds every write acknowledged before the call (docs/rules.md#9), of this node's own
    /// replica; [`Error::NotHere`] where another leads the shard, naming it if this node knows who.
    pub async fn read(&self, shard: ShardId) -> Result<View> {
        self.read_point(shard).await?.confirmed().await
    }

    /// [`read`](Cluster::read) that does not wait until it is known that this node still leads the shard.
    pub async fn read_point(&self, shard: ShardId) -> Result<ReadPoint> {
        match self.residents.served(shard) {
            Ok(slot) => slot.replica()?.read_point().await,
            Err(_) => Err(Error::NotHere { shard, leader: self.leader(shard) }),
        }
    }

    /// A view of this node's own replica as it is, and how old it may be: of the leader's, since a majority last
    /// knew it as such; `None` where it has
    /// not heard from a leader yet.
    pub fn read_stale(&self, shard: ShardId) -> Result<(View, Option<Duration>)> {
        let slot = self.residents.served(shard)?;
        let replica = slot.replica()?;
        replica.refuse_if_stopped()?;
        let view = replica.view();
        if let Some(age) = replica.age_as_leader() {
            return Ok((view, Some(age)));
        }
        let age = self.heard(shard).and_then(|heard| heard.age(view.applied().map(|index| index.0)));
        Ok((view, age))
    }

    /// What leaders have told this node's replica of a shard.
    fn heard(&self, shard: ShardId) -> Option<Arc<Heard>> {
        self.shared.switchboard.as_ref()?.group(GroupId::Shard(shard)).map(|member| member.heard)
    }

    fn has_caught_up(&self, replica: &Replica) -> bool {
        let applied = replica.store().stats().applied.map(|index| index.0);
        replica.age_as_leader().is_some() || self.heard(replica.shard()).is_some_and(|heard| heard.has_caught_up(applied))
    }

    /// Returns, with the reason, when the process must stop because its log could not be synced, or its disk hangs; pends for ever otherwise.
    pub async fn stopped(&self) -> String {
        self.shared.health.wait_stopped().await
    }

    /// Returns when each of this node's replicas leads, or has heard from a leader since it was opened and has what that one had
    /// committed then; or when none of them gets any further for so long. Whom a saved vote names as the leader may be gone.
    pub(crate) async fn wait_for_leaders(&self, patience: Duration) {
        let (mut had, mut since) = (Vec::new(), Instant::now());
        loop {
            let mut behind = self.residents.running();
            behind.retain(|replica| !self.has_caught_up(replica));
            if behind.is_empty() {
                return;
            }
            let has: Vec<_> =
                behind.iter().map(|replica| (replica.shard(), replica.store().stats().applied, replica.has().received)).collect();
            if has != had {
                (had, since) = (has, Instant::now());
            } else if since.elapsed() >= patience {
                let groups: Vec<&str> = behind.iter().map(|replica| replica.name()).collect();
                tracing::warn!(groups = groups.join(", "), "nobody leads them yet, or this node does not get what they have");
                return;
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }

    /// Hands the groups that this node leads to others, where another can lead; for a node that is about to stop. They
    /// hand nothing back for a while.
    pub async fn hand_over(&self) {
        if self.peers.is_none() {
            return;
        }
        *self.handed_over.lock() = Some(Instant::now());
        if self.leads().is_empty() {
            return;
        }
        let may_lead: BTreeSet<u64> = self.who_may_lead().await.into_iter().map(|node| node.0).collect();
        let shards = self.residents.running().into_iter().map(|replica| {
            let may_lead = &may_lead;
            async move { group::hand_over(replica.raft(), may_lead).await }
        });
        let metadata = async {
            if let Some(own) = self.metadata.own() {
                group::hand_over(&own.raft, &may_lead).await;
            }
        };
        futures::future::join(join_all(shards), metadata).await;
    }

    /// Whether this node is to lead nothing and to get no replicas: it has handed over what it led and is about to stop, or its disk is
    /// nearly full or hangs.
    pub(crate) fn rests(&self) -> bool {
        self.handed_over.lock().is_some_and(|at| at.elapsed() < RESTS_FOR)
            || !self.shared.room.is_ample()
            || self.shared.room.refuses()
            || self.shared.watchdog.hangs()
    }

    /// Whether what it leads is better led by any other.
    pub(crate) fn gives_way(&self) -> bool {
        self.cannot_vote() || self.shared.room.check().is_err() || self.shared.room.refuses()
    }

    /// Whether nobody reaches it, though it may reach its followers, or its disk hangs.
    pub(crate) fn cannot_vote(&self) -> bool {
        self.shared.options.peers.as_ref().is_some_and(|with| with.door.is_out_of_reach()) || self.shared.watchdog.hangs()
    }

    /// The groups that this node leads, as messages call them.
    pub fn leads(&self) -> Vec<String> {
        let shards = self.residents.running().into_iter().filter(|replica| replica.raft().is_leader());
        let metadata = self.metadata.leads().then(|| GroupId::Metadata.name());
        shards.map(|replica| replica.name().to_owned()).chain(metadata).collect()
    }

    /// Takes no more writes, finishes those that wait, flushes nothing, stops the groups.
    pub async fn shutdown(&self) {
        self.hand_over().await;
        let draining = join_all(self.residents.running().into_iter().map(|replica| async move { replica.drain().await }));
        if tokio::time::timeout(DRAIN_TIMEOUT, draining).await.is_err() {
            // A leader that was cut off from the others cannot settle what it was given; its writers learn that below.
            tracing::warn!("some writes were not settled in time; their outcome is unknown");
        }
        // The threads may be writing a file: waiting for them must not hold up the caller's runtime. It is taken out only at the
        // end: whoever loses patience before leaves it to `drop`.
        let Some(runtime) = self.runtime.lock().as_ref().map(|runtime| runtime.handle().clone()) else { return };
        let upkeep = self.all_upkeep();
        if runtime.spawn_blocking(move || Upkeep::stop(&upkeep)).await.is_err() {
            tracing::error!("the upkeep threads did not stop cleanly");
        }
        for slot in self.residents.all() {
            let Ok(served) = &slot.served else { continue };
            served.replica.shut_down().await;
            served.replica.log().mark();
        }
        self.metadata.shutdown().await;
        if let Some(runtime) = self.runtime.lock().take() {
            runtime.shutdown_background();
        }
    }

    /// Without [`shutdown`](Cluster::shutdown) this is a crash as far as anyone can see: what waits has no answer. The
    /// threads are still ended, so that the data directory can be opened again in this process. To drop the node does the
    /// same, but only once none of its own tasks is at work with it.
    pub fn abandon(&self) {
        let Some(runtime) = self.runtime.lock().take() else { return };
        let upkeep = self.all_upkeep();
        // On a thread of its own: this may be a task of another runtime, where waiting like this is not allowed.
        let ended = std::thread::spawn(move || {
            Upkeep::stop(&upkeep);
            runtime.shutdown_timeout(ABANDON_TIMEOUT);
        });
        if ended.join().is_err() {
            tracing::error!("the groups did not end cleanly");
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.abandon();
    }
}
