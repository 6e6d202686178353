//! Unsafe recovery of groups that have permanently lost their quorum.

pub(crate) mod metadata;
pub(crate) mod pause_detector;
pub(crate) mod shard;

use std::sync::Arc;

use crate::context::NodeContext;
use crate::controller::split::SplitController;
use crate::metadata::MetadataClient;
use crate::replica_manager::ReplicaManager;
use crate::routing::ShardRouter;
use crate::routing::probe::PeerProbe;

/// Recovers groups that have lost their quorum, at an operator's request and accepting data loss.
pub struct UnsafeRecovery {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) metadata: Arc<MetadataClient>,
    pub(crate) replicas: Arc<ReplicaManager>,
    pub(crate) router: Arc<ShardRouter>,
    pub(crate) probe: Arc<PeerProbe>,
    pub(crate) splits: Arc<SplitController>,
}
