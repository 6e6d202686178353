//! Unsafe recovery of groups that have permanently lost their quorum, and of a contested object
//! store.

pub(crate) mod metadata;
pub(crate) mod pause_detector;
pub(crate) mod shard;
pub(crate) mod verify;

use std::sync::Arc;

use crate::context::NodeContext;
use crate::controller::split::SplitController;
use crate::metadata::MetadataClient;
use crate::replica_manager::ReplicaManager;
use crate::routing::ShardRouter;
use crate::routing::probe::PeerProbe;
use crate::{Error, Result, StoreConflict};

/// Recovers groups that have lost their quorum, at an operator's request and accepting data loss.
pub struct UnsafeRecovery {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) metadata: Arc<MetadataClient>,
    pub(crate) replicas: Arc<ReplicaManager>,
    pub(crate) router: Arc<ShardRouter>,
    pub(crate) probe: Arc<PeerProbe>,
    pub(crate) splits: Arc<SplitController>,
}

impl UnsafeRecovery {
    /// Ends a [conflict](StoreConflict) over the object store in favor of this cluster, which then
    /// deletes the objects that only the other copy needs. Returns the conflict, if there was one.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidRequest`] if this node has no object store.
    pub async fn take_over_object_store(&self) -> Result<Option<StoreConflict>> {
        let Some(store) = &self.replicas.object_store else {
            return Err(Error::InvalidRequest(format!(
                "node {} runs without --object-store: send the request to a storage node",
                self.context.local_node.name
            )));
        };

        let conflict = store.find_conflict().await?;
        if let Some(conflict) = &conflict {
            store.take_over(conflict).await?;
        }
        Ok(conflict)
    }
}
