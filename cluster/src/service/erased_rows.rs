//! Lets the shards find the rows of an erasure while its statement still has the ids.
//!
//! The erasure itself has only hashes, so the first scan after it would have to hash every device in
//! every file. This step is an optimization, and its failure changes no result.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use model::NodeId;
use serde::{Deserialize, Serialize};
use storage::tombstone::HashedTag;

use super::erasure::ErasureService;
use crate::Result;
use crate::data_dir::blocking::run_blocking;
use crate::rpc::call::{Json, peer_calls};
use crate::state::erasures::{ErasureRequest, ErasureTarget};

peer_calls! {
    /// See [`ErasureService::locate_here`].
    LocateDevices: "locate-devices" on Requests, Json<Arc<DeviceSearch>> => ();
}

/// Time for which an erasure waits for the search. That continues afterwards.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(10);

/// The devices of an erasure that is about to be recorded. It is never stored.
#[derive(Serialize, Deserialize)]
pub(crate) struct DeviceSearch {
    devices: Vec<String>,
    /// The key with which the erasure hashes them.
    key: u128,
    targets: Vec<ErasureTarget>,
}

impl ErasureService {
    /// Makes the leaders of the shards that `request` affects find the rows of its `devices`.
    pub(super) async fn locate(&self, request: &ErasureRequest, devices: &[String]) {
        let Some(hashed) = &request.devices else {
            return;
        };
        let search = Arc::new(DeviceSearch {
            devices: devices.to_vec(),
            key: hashed.key,
            targets: request.targets.clone(),
        });

        let state = self.metadata.state().clone();
        let mut nodes: BTreeSet<NodeId> = BTreeSet::new();
        for (shard, placement) in state.placements.iter() {
            let mut targets = search.targets.iter();
            if targets.any(|target| !target.unaffected_shards.contains(shard)) {
                nodes.extend(&placement.replicas);
            }
        }
        nodes.remove(&self.context.node_id());

        let peers = self.context.peers.as_ref();
        let remote = peers.into_iter().flat_map(|peers| {
            let search = &search;
            nodes
                .iter()
                .map(move |node| peers.request(*node, LocateDevices, search))
        });
        let all = futures::future::join(self.locate_here(search.clone()), join_all(remote));
        let _ = tokio::time::timeout(LOCATE_TIMEOUT, all).await;
    }

    /// Finds the rows of the devices in the shards that this node leads.
    pub(crate) async fn locate_here(&self, search: Arc<DeviceSearch>) -> Result<()> {
        let catalog = self.metadata.catalog();
        let mut replicas = self.replicas.running();
        replicas.retain(|replica| replica.raft().is_leader());

        run_blocking(move || {
            for replica in replicas {
                let targets = search.targets.iter();
                for target in targets.filter(|t| !t.unaffected_shards.contains(&replica.shard())) {
                    let tag = HashedTag {
                        database: target.database,
                        table: target.table,
                        position: target.position,
                        key: search.key,
                    };
                    replica
                        .store()
                        .locate_devices(&catalog, tag, &search.devices);
                }
            }
            Ok(())
        })
        .await
    }
}
