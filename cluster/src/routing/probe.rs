//! Probes of other nodes: liveness, and the status of their replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use model::{NodeId, ShardId};

use crate::context::NodeContext;
use crate::metadata::MetadataClient;
use crate::raft::status::ReplicaStatus;
use crate::replica_manager::ReplicaManager;
use crate::replica_manager::load::{GetLoad, NodeLoad};
use crate::rpc::alive::{Alive, Liveness};
use crate::rpc::call::{Json, peer_calls};
use crate::state::node_info::{NodeInfo, NodeState};
use crate::{Error, Result};

peer_calls! {
    GetReplicaStatus(ShardId): "shards/N/leader" on Requests, () => Json<ReplicaStatus>;
    /// Returns the shards that the sender holds, if all can be rebuilt without it.
    CheckReplaceable: "replaceable" on Requests, () => Json<Vec<ShardId>>;
}

/// Timeout of a probe request to another node.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of a request for a node's load, which visits every file in its manifests.
const LOAD_TIMEOUT: Duration = Duration::from_secs(5);
/// Size below which a write does not probe the disks of other nodes. It cannot use up their reserves.
const MIN_PROBED_BYTES: u64 = 4 << 20;

/// Checks whether nodes are reachable, and requests the status of their replicas.
pub struct PeerProbe {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) metadata: Arc<MetadataClient>,
    pub(crate) replicas: Arc<ReplicaManager>,
}

impl PeerProbe {
    /// Returns the status of the replica of `shard` on `node`, or `None` if the probe fails.
    pub(crate) async fn replica_status(
        &self,
        shard: ShardId,
        node: NodeId,
    ) -> Option<ReplicaStatus> {
        self.replica_status_with_timeout(shard, node, PROBE_TIMEOUT)
            .await
    }

    pub(crate) async fn replica_status_with_timeout(
        &self,
        shard: ShardId,
        node: NodeId,
        timeout: Duration,
    ) -> Option<ReplicaStatus> {
        if node == self.context.node_id() {
            return self.replicas.local_replica_status(shard).await.ok();
        }
        let peers = self.context.peers.as_ref()?;
        let call = peers.request(node, GetReplicaStatus(shard), &());
        peers.timeouts().run(timeout, call).await?.ok()
    }

    /// Returns the load of a storage node, or `None` if the probe fails.
    pub(crate) async fn load(&self, node: NodeId) -> Option<NodeLoad> {
        if node == self.context.node_id() {
            let measuring = self.replicas.measure_load();
            return self
                .context
                .timeouts
                .run(LOAD_TIMEOUT, measuring)
                .await?
                .ok();
        }
        let peers = self.context.peers.as_ref()?;
        let call = peers.request(node, GetLoad, &());
        peers.timeouts().run(LOAD_TIMEOUT, call).await?.ok()
    }

    /// Returns whether every storage node that responds would have ample space after storing `bytes`.
    pub async fn has_room_for(&self, bytes: u64) -> bool {
        let disk = &self.context.disk_space;
        let fits = |free: u64| disk.is_ample(free.saturating_sub(bytes));
        if self.context.local_node.roles.storage && !fits(disk.free_bytes()) {
            return false;
        }
        if bytes < MIN_PROBED_BYTES {
            return true;
        }

        let mut probes = Vec::new();
        for node in self.metadata.nodes() {
            let is_other = node.id != self.context.node_id();
            if is_other && node.roles.storage && node.state != NodeState::Gone {
                probes.push(self.load(node.id));
            }
        }
        let loads = join_all(probes).await;
        loads.iter().flatten().all(|load| fits(load.free_bytes))
    }

    /// Returns whether the replicas of `shard` other than that on `node` have a leader and form a
    /// quorum in which every member has all its files.
    pub(crate) async fn has_quorum_without(&self, shard: ShardId, node: NodeId) -> bool {
        let mut others: BTreeSet<NodeId> = self.metadata.replicas(shard).into_iter().collect();
        others.extend(self.metadata.state().operations.possible_holders(shard));
        others.remove(&node);

        let probes = others
            .into_iter()
            .map(|other| async move { Some((other, self.replica_status(shard, other).await?)) });
        let mut intact: BTreeMap<NodeId, ReplicaStatus> =
            join_all(probes).await.into_iter().flatten().collect();
        intact.retain(|_, status| {
            status.is_in_membership
                && status
                    .progress
                    .is_some_and(|progress| progress.complete_index.is_some())
        });

        let is_quorum = |voters: &BTreeSet<NodeId>| {
            voters
                .iter()
                .filter(|voter| intact.contains_key(voter))
                .count()
                * 2
                > voters.len()
        };
        let latest_term = intact.values().map(|status| status.term).max();
        intact.iter().any(|(other, status)| {
            status.leader == Some(*other)
                && Some(status.term) == latest_term
                && status.voter_sets.iter().all(is_quorum)
        })
    }

    /// Checks that the metadata group and every shard on `node` have a quorum without it, so that its
    /// replicas can be rebuilt. Returns those shards.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Unavailable`] with the shards that depend on the node.
    pub(crate) async fn ensure_replaceable(&self, node: NodeId) -> Result<Vec<ShardId>> {
        self.metadata.refresh().await?;
        let state = self.metadata.state().clone();
        let shards: Vec<ShardId> = state.shards_held_by(node).collect();
        let checks = shards.iter().map(|&shard| async move {
            (!self.has_quorum_without(shard, node).await).then(|| shard.to_string())
        });
        let dependent: Vec<String> = join_all(checks).await.into_iter().flatten().collect();
        if dependent.is_empty() {
            return Ok(shards);
        }
        Err(Error::Unavailable(format!(
            "cannot give up the data of {}: shards {} have no quorum without it; start the other \
             storage nodes, start that node on its old directory, or accept the loss with \
             'alluvium cluster recover'",
            state.display_name(node),
            dependent.join(", ")
        )))
    }

    /// Returns `true` if `node` responds to a liveness probe in time.
    pub async fn is_reachable(&self, node: NodeId) -> bool {
        node == self.context.node_id() || self.liveness(node, PROBE_TIMEOUT).await.is_some()
    }

    /// Returns `true` if the peer `node` is reachable and not cordoned.
    pub(crate) async fn is_leader_eligible(&self, node: NodeId) -> bool {
        self.liveness(node, PROBE_TIMEOUT)
            .await
            .is_some_and(|liveness| !liveness.is_cordoned)
    }

    /// Returns the other storage nodes that are reachable and not cordoned.
    pub(crate) async fn eligible_leaders(&self) -> BTreeSet<NodeId> {
        let is_other = |node: &NodeInfo| {
            node.roles.storage && node.state != NodeState::Gone && node.id != self.context.node_id()
        };
        let probes = self
            .metadata
            .nodes()
            .into_iter()
            .filter(is_other)
            .map(|node| async move { (node.id, self.is_leader_eligible(node.id).await) });
        join_all(probes)
            .await
            .into_iter()
            .filter_map(|(node, is_leader_eligible)| is_leader_eligible.then_some(node))
            .collect()
    }

    /// Sends a liveness probe to `node`. Returns `None` if the probe fails.
    pub(crate) async fn liveness(&self, node: NodeId, timeout: Duration) -> Option<Liveness> {
        let call = self.context.peers.as_ref()?.request(node, Alive, &());
        self.context.timeouts.run(timeout, call).await?.ok()
    }
}
