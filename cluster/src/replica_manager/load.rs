//! The sizes and write counts of a node's replicas, from which automatic splits are decided.

use std::collections::BTreeMap;

use model::{Epoch, ShardId};
use serde::{Deserialize, Serialize};

use crate::Result;
use crate::data_dir::blocking::run_blocking;
use crate::replica::Replica;
use crate::replica_manager::ReplicaManager;
use crate::rpc::call::{Json, peer_calls};

peer_calls! {
    GetLoad: "load" on Requests, () => Json<NodeLoad>;
}

/// The load of one storage node at one moment.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct NodeLoad {
    /// Free bytes on the disk of the data directory.
    pub(crate) free_bytes: u64,
    /// The replicas that are running.
    pub(crate) replicas: BTreeMap<ShardId, ReplicaLoad>,
}

/// The load of one replica.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct ReplicaLoad {
    pub(crate) range_version: Epoch,
    /// Whether the replica is a voter, has intact copies of all files, and is not being split.
    pub(crate) is_ready: bool,
    /// See [`storage::LocalSize::own_bytes`].
    pub(crate) own_bytes: u64,
    /// See [`storage::LocalSize::shared_bytes`].
    pub(crate) shared_bytes: u64,
    /// Rows applied since the replica was opened.
    pub(crate) applied_rows: u64,
}

impl ReplicaLoad {
    fn measure(replica: &Replica) -> ReplicaLoad {
        let store = replica.store();
        let stats = store.stats();
        let size = store.local_size();
        ReplicaLoad {
            range_version: store.range().version,
            is_ready: replica.is_voter()
                && stats.edits_behind == 0
                && stats.corrupt_files == 0
                && !store.is_splitting(),
            own_bytes: size.own_bytes,
            shared_bytes: size.shared_bytes,
            applied_rows: replica.applied_rows(),
        }
    }
}

impl ReplicaManager {
    /// Returns the current load of this node. Fails only during shutdown.
    pub(crate) async fn measure_load(&self) -> Result<NodeLoad> {
        let running = self.running();
        let disk_space = self.context.disk_space.clone();
        run_blocking(move || {
            let replicas = running
                .iter()
                .map(|replica| (replica.shard(), ReplicaLoad::measure(replica)));
            Ok(NodeLoad {
                free_bytes: disk_space.free_bytes(),
                replicas: replicas.collect(),
            })
        })
        .await
    }
}
