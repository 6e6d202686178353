//! Operator requests that change where data is stored: drains, replica moves and splits.
//!
//! Each request is committed to the metadata, and the controllers then execute it.

use std::sync::Arc;

use model::{NodeId, ShardId};

use crate::context::NodeContext;
use crate::controller::growth::GrowthStatus;
use crate::metadata::MetadataClient;
use crate::routing::probe::PeerProbe;
use crate::state::command::{Command, CommandResult};
use crate::state::node_info::NodeState;
use crate::{Error, Result};

/// Starts drains, replica moves and shard splits.
pub struct PlacementService {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) metadata: Arc<MetadataClient>,
    pub(crate) probe: Arc<PeerProbe>,
}

impl PlacementService {
    /// Returns the work that precedes moves to new nodes. `nodes` are the active storage nodes that are
    /// reachable, each of which receives one request.
    pub async fn growth(&self, nodes: &[NodeId]) -> GrowthStatus {
        let state = self.metadata.state().clone();
        GrowthStatus::collect(&self.context.options.splits, &state, &self.probe, nodes).await
    }

    /// Sets whether shards may be placed on a node. A draining node's replicas are moved to other
    /// nodes.
    pub async fn set_node_state(&self, node: NodeId, state: NodeState) -> Result<()> {
        match self
            .metadata
            .propose(Command::SetNodeState {
                node,
                state,
                expected_draining: None,
            })
            .await?
        {
            CommandResult::PreconditionFailed => Err(Error::PreconditionFailed {
                detail: format!("node {node} is unknown"),
            }),
            other => other.into_result("", None),
        }
    }

    /// Starts draining a node.
    ///
    /// # Errors
    ///
    /// Returns [`Error::PreconditionFailed`] if the node is unknown, or if another node outside
    /// `expected_draining` is draining. The caller's check that enough nodes remain would then be
    /// invalid.
    pub async fn drain_node(&self, node: NodeId, expected_draining: Vec<NodeId>) -> Result<()> {
        match self
            .metadata
            .propose(Command::SetNodeState {
                node,
                state: NodeState::Draining,
                expected_draining: Some(expected_draining),
            })
            .await?
        {
            CommandResult::PreconditionFailed => Err(Error::PreconditionFailed {
                detail: format!("another node has started draining, or node {node} is unknown"),
            }),
            other => other.into_result("", None),
        }
    }

    /// Permanently removes a node that cannot be drained because it is dead. It loses its votes even
    /// if no other node can take them over, and is rejected if it returns.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Unavailable`] if a shard has no quorum without the node.
    pub async fn remove_node(&self, node: NodeId) -> Result<()> {
        self.probe.ensure_replaceable(node).await?;
        self.metadata
            .propose(Command::RemoveNode { node })
            .await?
            .into_result("", None)
    }

    /// Sets a shard's placement to `replicas`. Returns once the change is committed; the replicas
    /// then move in the background.
    ///
    /// # Errors
    ///
    /// Returns [`Error::PreconditionFailed`] if the current placement differs from `expected`.
    pub async fn set_placement(
        &self,
        shard: ShardId,
        expected: Vec<NodeId>,
        replicas: Vec<NodeId>,
    ) -> Result<()> {
        self.metadata
            .set_placement(shard, expected, replicas, self.context.now())
            .await
    }

    /// Starts a split of `shard` at the hash `at`, or in the middle of its range, and returns the
    /// id of the child shard. The split continues in the background; [`MetadataClient::operations`]
    /// reports its progress.
    ///
    /// # Errors
    ///
    /// Fails if the shard does not exist, if `at` is outside its range, or if it is already being
    /// split.
    pub async fn split_shard(&self, shard: ShardId, at: Option<u64>) -> Result<ShardId> {
        let map = self.metadata.shard_map();
        let outdated = |detail: String| Error::PreconditionFailed { detail };
        let range = map
            .range_of_shard(shard)
            .ok_or(Error::ShardNotFound { shard })?;

        let at = at.unwrap_or(range.midpoint());
        if at <= range.start || at > range.last {
            return Err(Error::InvalidSplitPoint {
                shard,
                at,
                first: range.start,
                last: range.last,
            });
        }

        let requested_at = self.context.now();
        match self
            .metadata
            .propose(Command::StartSplit {
                shard,
                at,
                version: range.version,
                requested_at,
            })
            .await?
        {
            CommandResult::SplitStarted { child } => Ok(child),
            _ => Err(outdated(format!(
                "shard {shard} is already being split or was just split"
            ))),
        }
    }
}
