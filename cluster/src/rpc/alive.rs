//! The liveness probe, to which a node also responds while it starts.

use model::ShardId;
use serde::{Deserialize, Serialize};

use crate::ClusterVersion;
use crate::rpc::call::{Json, peer_calls};

peer_calls! {
    Alive: "alive" on Votes, () => Json<Liveness>;
}

/// The response to a liveness probe.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Liveness {
    /// Whether the node accepts neither leadership nor new replicas.
    pub(crate) is_cordoned: bool,
    /// The latest cluster version that the node supports.
    pub(crate) max_cluster_version: ClusterVersion,
    /// The shards whose files the node has although they are not assigned to it.
    pub(crate) spare_shards: Vec<ShardId>,
}
