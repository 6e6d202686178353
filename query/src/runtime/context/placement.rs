//! Assignment of shards to the nodes that read them. It is fixed for one attempt of a query, so
//! that planning and execution agree.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster::{Cluster, NodeState};
use futures::future::join_all;
use model::{NodeId, ShardId};

use crate::options::Consistency;

/// Nodes and shards that failed an earlier attempt and are excluded from the retry.
#[derive(Clone, Debug, Default)]
pub(crate) struct Exclusions {
    /// Nodes that became unreachable.
    pub nodes: BTreeSet<NodeId>,
    /// Shards that could not be read. Only used with `partial=allow`.
    pub shards: BTreeSet<ShardId>,
}

/// The node that reads each shard.
#[derive(Clone, Debug)]
pub(crate) struct Placement {
    local_node: NodeId,
    /// Whether this node has no peers.
    standalone: bool,
    exclusions: Exclusions,
    /// The shards whose node is known.
    shard_nodes: BTreeMap<ShardId, NodeId>,
}

/// The way in which a plan is executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExecutionMode {
    /// Run the plan on this node.
    Local,
    /// Forward the statement to the node that holds all of its shards.
    Forward(NodeId),
    /// Split the plan into stages across nodes.
    Distributed,
}

impl Placement {
    /// Builds a placement from this node's cached view of the cluster, without any RPC.
    pub(crate) fn from_cluster(
        cluster: &Cluster,
        consistency: Consistency,
        max_lag: Duration,
        exclusions: &Exclusions,
    ) -> Placement {
        let local_node = cluster.node_id();
        let shards = cluster
            .metadata()
            .shards()
            .into_iter()
            .filter(|shard| !exclusions.shards.contains(shard));
        if cluster.peers().is_none() {
            return Placement {
                local_node,
                standalone: true,
                exclusions: exclusions.clone(),
                shard_nodes: shards.map(|shard| (shard, local_node)).collect(),
            };
        }

        let choose_node = |shard: ShardId| match consistency {
            Consistency::Linearizable => cluster.router().leader(shard),
            Consistency::Stale => choose_stale_replica(cluster, shard, max_lag, &exclusions.nodes),
        };
        let shard_nodes = shards
            .filter_map(|shard| Some((shard, choose_node(shard)?)))
            .filter(|(_, node)| !exclusions.nodes.contains(node))
            .collect();

        Placement {
            local_node,
            standalone: false,
            exclusions: exclusions.clone(),
            shard_nodes,
        }
    }

    /// Returns an empty placement, for a remote context, whose scans name their nodes explicitly.
    pub(crate) fn empty(local_node: NodeId) -> Placement {
        Placement {
            local_node,
            standalone: false,
            exclusions: Exclusions::default(),
            shard_nodes: BTreeMap::new(),
        }
    }

    /// Looks up the leaders of those `shards` whose node is unknown and returns the extended
    /// placement, or `None` if none was unknown.
    pub(crate) async fn resolve_missing(
        &self,
        cluster: &Cluster,
        shards: &BTreeSet<ShardId>,
    ) -> Option<Placement> {
        let unknown = |shard: &ShardId| {
            !self.shard_nodes.contains_key(shard) && !self.exclusions.shards.contains(shard)
        };
        let unknown: Vec<ShardId> = shards.iter().copied().filter(unknown).collect();
        if unknown.is_empty() {
            return None;
        }

        let leaders =
            join_all(unknown.into_iter().map(|shard| async move {
                Some((shard, cluster.router().find_leader(shard).await?))
            }))
            .await
            .into_iter()
            .flatten()
            .filter(|(_, node)| !self.exclusions.nodes.contains(node));

        Some(Placement {
            shard_nodes: self
                .shard_nodes
                .iter()
                .map(|(s, n)| (*s, *n))
                .chain(leaders)
                .collect(),
            ..self.clone()
        })
    }

    /// Returns whether this node has no peers.
    pub(crate) fn is_standalone(&self) -> bool {
        self.standalone
    }

    /// Returns the id of this node.
    pub(crate) fn local_node(&self) -> NodeId {
        self.local_node
    }

    /// Returns the node that reads `shard`, if known.
    pub(crate) fn node_of(&self, shard: ShardId) -> Option<NodeId> {
        self.shard_nodes.get(&shard).copied()
    }

    /// Returns the node of every placed shard.
    pub(crate) fn nodes(&self) -> &BTreeMap<ShardId, NodeId> {
        &self.shard_nodes
    }

    /// Returns the nodes that read `shards`. The local node comes first if it is one of them.
    pub(crate) fn nodes_of(&self, shards: &BTreeSet<ShardId>) -> Vec<NodeId> {
        let nodes: BTreeSet<NodeId> = shards
            .iter()
            .filter_map(|shard| self.node_of(*shard))
            .collect();
        let local = nodes.contains(&self.local_node).then_some(self.local_node);
        local
            .into_iter()
            .chain(
                nodes
                    .iter()
                    .copied()
                    .filter(|node| *node != self.local_node),
            )
            .collect()
    }

    /// Chooses the execution mode for a plan that reads `shards`.
    pub(crate) fn execution_mode(&self, shards: &BTreeSet<ShardId>) -> ExecutionMode {
        match self.nodes_of(shards)[..] {
            [] => ExecutionMode::Local,
            [node] if node == self.local_node => ExecutionMode::Local,
            [node] => ExecutionMode::Forward(node),
            _ => ExecutionMode::Distributed,
        }
    }
}

/// Chooses the replica for a stale read. In order of preference: the local replica if it is fresh
/// enough, the leader, any replica that is not dead, and finally the local replica, which then
/// reports that it is too stale.
pub(crate) fn choose_stale_replica(
    cluster: &Cluster,
    shard: ShardId,
    max_lag: Duration,
    exclusions: &BTreeSet<NodeId>,
) -> Option<NodeId> {
    let local_node = cluster.node_id();
    // A replica that missed a split covers a different range than the query is planned for, however
    // fresh it is.
    let planned_version = cluster
        .shard_map()
        .range_of_shard(shard)
        .map(|range| range.version);
    let local_read = cluster
        .router()
        .read_stale(shard)
        .ok()
        .filter(|(view, _)| Some(view.range_version()) >= planned_version);
    let age = local_read
        .and_then(|(_, age)| age)
        .filter(|_| !exclusions.contains(&local_node));

    if age.is_some_and(|age| age <= max_lag) {
        return Some(local_node);
    }

    let usable = |node: &NodeId| *node != local_node && !exclusions.contains(node);
    if let Some(leader) = cluster.router().leader(shard).filter(usable) {
        return Some(leader);
    }

    let is_dead = |node: NodeId| {
        cluster
            .metadata()
            .node(node)
            .is_none_or(|n| n.state == NodeState::Gone)
    };
    cluster
        .metadata()
        .replicas(shard)
        .into_iter()
        .filter(usable)
        .find(|node| !is_dead(*node))
        .or(age.map(|_| local_node))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn execution_mode_follows_shard_placement() {
        let shard_nodes = [(0, 1), (1, 1), (2, 2), (3, 3)].map(|(s, n)| (ShardId(s), NodeId(n)));
        let placement = Placement {
            shard_nodes: shard_nodes.into(),
            ..Placement::empty(NodeId(1))
        };
        let shards = |ids: &[u32]| ids.iter().map(|s| ShardId(*s)).collect::<BTreeSet<_>>();
        let cases: [(&[u32], ExecutionMode); 6] = [
            (&[], ExecutionMode::Local),
            (&[0, 1], ExecutionMode::Local),
            (&[2], ExecutionMode::Forward(NodeId(2))),
            (&[0, 3], ExecutionMode::Distributed),
            (&[2, 3], ExecutionMode::Distributed),
            (&[9], ExecutionMode::Local),
        ];
        for (read, expected) in cases {
            assert_eq!(
                placement.execution_mode(&shards(read)),
                expected,
                "{read:?}"
            );
        }
        assert_eq!(
            placement.nodes_of(&shards(&[3, 2, 0])),
            [NodeId(1), NodeId(2), NodeId(3)]
        );
    }
}
