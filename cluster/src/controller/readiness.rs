//! Readiness of a storage node: whether another one may be stopped or replaced now.
//!
//! After a start, the node is ready once it votes in, and has caught up with, every group that it is
//! to hold. Those include the groups of a node that it has replaced. The set is fixed at the start,
//! so later moves do not make the node unready.

use std::sync::Arc;
use std::time::Duration;

use model::{NodeId, ShardId};

use crate::context::NodeContext;
use crate::controller::node_health::NodeHealth;
use crate::metadata::MetadataClient;
use crate::replica_manager::ReplicaManager;

/// Interval between checks until the node is ready.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of shards named in the reason why the node is not ready.
const MAX_LISTED_SHARDS: usize = 10;

/// Tracks the catch-up of this node after its start, and reports it to [`NodeHealth`].
pub(crate) struct ReadinessController {
    context: Arc<NodeContext>,
    metadata: Arc<MetadataClient>,
    replicas: Arc<ReplicaManager>,
    node_health: Arc<NodeHealth>,
    /// The nodes that had this node's name before.
    predecessors: Vec<NodeId>,
    /// The shards that have not caught up yet.
    pending: Vec<ShardId>,
    /// The index after the last metadata entry known at the start.
    metadata_index: u64,
}

impl ReadinessController {
    /// Determines the groups to wait for from the current metadata.
    pub(crate) fn new(
        context: Arc<NodeContext>,
        metadata: Arc<MetadataClient>,
        replicas: Arc<ReplicaManager>,
        node_health: Arc<NodeHealth>,
    ) -> ReadinessController {
        node_health.set_unready_reason(Some("starting".to_owned()));

        let snapshot = metadata.snapshot();
        let state = &snapshot.state;
        let local_node = &context.local_node;
        let predecessors: Vec<NodeId> = state
            .namesakes(local_node)
            .map(|node| node.id)
            .filter(|_| local_node.roles.storage)
            .collect();

        let mut pending: Vec<ShardId> = predecessors
            .iter()
            .chain([&local_node.id])
            .flat_map(|node| state.shards_held_by(*node))
            .collect();
        pending.sort_unstable();
        pending.dedup();

        ReadinessController {
            context,
            metadata,
            replicas,
            node_health,
            predecessors,
            pending,
            metadata_index: snapshot.next_index,
        }
    }

    /// Waits until the node is ready. May be cancelled and called again.
    pub(crate) async fn wait(&mut self) {
        while !self.update().await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Publishes the current readiness, and returns whether the node is ready.
    async fn update(&mut self) -> bool {
        self.pending = self
            .pending
            .iter()
            .copied()
            .filter(|shard| !self.is_shard_ready(*shard))
            .collect();

        let reason = if !self.pending.is_empty() {
            let listed: Vec<String> = self
                .pending
                .iter()
                .take(MAX_LISTED_SHARDS)
                .map(ShardId::to_string)
                .collect();
            let more = if self.pending.len() > listed.len() {
                ", …"
            } else {
                ""
            };
            Some(format!("catching up on shards {}{more}", listed.join(", ")))
        } else if !self.is_metadata_ready().await {
            Some("catching up on the metadata".to_owned())
        } else {
            None
        };

        let is_ready = reason.is_none();
        self.node_health.set_unready_reason(reason);
        is_ready
    }

    fn is_shard_ready(&self, shard: ShardId) -> bool {
        let state = self.metadata.state();
        let me = self.context.node_id();
        let placement = self.metadata.replicas(shard);
        let mut holders = placement
            .iter()
            .copied()
            .chain(state.operations.possible_holders(shard));
        if holders.any(|node| self.predecessors.contains(&node)) {
            return false;
        }
        !placement.contains(&me)
            || self.replicas.running_replica(shard).is_some_and(|replica| {
                replica.is_in_membership()
                    && replica.committed_voters().contains(&me)
                    && replica.catch_up_progress().complete_index.is_some()
                    && self.replicas.has_caught_up(&replica)
            })
    }

    async fn is_metadata_ready(&self) -> bool {
        let Some(member) = self.metadata.local_replica() else {
            return true;
        };
        let Ok(voters) = self.metadata.voters().await else {
            return false;
        };
        let has_log = member
            .log
            .last()
            .is_some_and(|last| last.index + 1 >= self.metadata_index);
        !self.predecessors.iter().any(|node| voters.contains(node))
            && (has_log || !voters.contains(&self.context.node_id()))
    }
}
