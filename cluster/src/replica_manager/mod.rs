//! The replicas on this node: opened as the metadata assigns them, and closed when they are
//! removed.
//!
//! A corrupt shard does not prevent the others from being served. Its status reports the failure,
//! and queries for its rows fail instead of silently omitting them. A replica that is assigned
//! elsewhere is closed only after its group has removed it, and its directory is deleted once no
//! query reads it.
//!
//! `replica_manager::open` opens a replica, `replica::write_buffer_manager` assigns its memory, and
//! `data_dir::tombstone` deletes its data.

mod open;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use model::{ErrorKind, ShardId};
use parking_lot::Mutex;
use storage::Shard;

use crate::cluster::Cluster;
use crate::error::Component;
use crate::maintenance::ShardMaintenance;
use crate::metadata::Placement;
use crate::raft::group::GroupId;
use crate::recovery::shard::is_superseded;
use crate::replica::Replica;
use crate::state::operations::OperationKind;
use crate::{Error, Result};

/// Reconciliation interval when the metadata does not change.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The local state of one shard.
pub(crate) struct ReplicaSlot {
    pub(crate) shard: ShardId,
    /// The running replica, or the reason why it failed to open. Other shards are unaffected by
    /// such a failure.
    pub(crate) state: std::result::Result<RunningReplica, String>,
}

/// An open replica and its maintenance threads.
pub(crate) struct RunningReplica {
    pub(crate) replica: Arc<Replica>,
    pub(crate) maintenance: ShardMaintenance,
}

impl ReplicaSlot {
    /// Returns the replica, or the error with which it failed to open.
    pub(crate) fn replica(&self) -> Result<&Arc<Replica>> {
        self.running().map(|running| &running.replica)
    }

    /// Returns the reason why the replica failed to open or has stopped, if any.
    pub(crate) fn stop_reason(&self) -> Option<String> {
        match &self.state {
            Ok(running) => running.replica.stop_reason(),
            Err(reason) => Some(reason.clone()),
        }
    }

    /// Returns the running replica, or the error with which it failed to open.
    pub(crate) fn running(&self) -> Result<&RunningReplica> {
        let stopped_error = |reason: &String| Error::Stopped {
            component: Component::Shard(self.shard),
            reason: reason.clone(),
        };
        self.state.as_ref().map_err(stopped_error)
    }
}

/// The registry of this node's replicas.
#[derive(Default)]
pub(crate) struct ReplicaManager {
    /// Held from the check whether a replica is open until it has been opened, so that no shard is
    /// opened twice.
    pub(crate) open_lock: tokio::sync::Mutex<()>,
    /// Shards that are being closed or whose directory is still being read. They must not be opened
    /// meanwhile.
    closing: Mutex<BTreeSet<ShardId>>,
    slots: ArcSwap<BTreeMap<ShardId, Arc<ReplicaSlot>>>,
}

impl ReplicaManager {
    /// Returns all slots in shard order.
    pub(crate) fn all(&self) -> Vec<Arc<ReplicaSlot>> {
        self.slots.load().values().cloned().collect()
    }

    /// Returns the replicas that are open and have not stopped.
    pub(crate) fn running(&self) -> Vec<Arc<Replica>> {
        let slots = self.slots.load();
        let running = slots.values().filter_map(|slot| slot.state.as_ref().ok());
        running
            .map(|running| running.replica.clone())
            .filter(|replica| replica.stop_reason().is_none())
            .collect()
    }

    pub(crate) fn get(&self, shard: ShardId) -> Option<Arc<ReplicaSlot>> {
        self.slots.load().get(&shard).cloned()
    }

    /// Returns the shard's slot, or an error if this node has no replica of it.
    pub(crate) fn require(&self, shard: ShardId) -> Result<Arc<ReplicaSlot>> {
        self.get(shard).ok_or(Error::NotLeader {
            shard,
            leader: None,
        })
    }

    pub(crate) fn insert(&self, slot: ReplicaSlot) {
        let slot = Arc::new(slot);
        self.slots.rcu(|slots| {
            let mut slots = BTreeMap::clone(slots);
            slots.insert(slot.shard, slot.clone());
            slots
        });
    }

    fn remove(&self, shard: ShardId) {
        self.slots.rcu(|slots| {
            let mut slots = BTreeMap::clone(slots);
            slots.remove(&shard);
            slots
        });
    }
}

/// Opens and closes replicas according to the metadata, until the node is dropped.
pub(crate) async fn run_replica_controller(cluster: Weak<Cluster>) {
    let Some(mut changes) = cluster
        .upgrade()
        .map(|cluster| cluster.metadata.subscribe())
    else {
        return;
    };
    loop {
        {
            let Some(cluster) = cluster.upgrade() else {
                return;
            };
            cluster.open_assigned_replicas().await;
            cluster.close_removed_replicas().await;
        }
        // The sender is only dropped together with the node.
        let _ = tokio::time::timeout(POLL_INTERVAL, changes.changed()).await;
    }
}

/// Deletes the data of a removed replica once no query reads it (docs/rules.md#9). Does not wait
/// for queries if the shard has been assigned to this node again.
async fn delete_when_unused(node: &Weak<Cluster>, shard: ShardId, store: Option<Arc<Shard>>) {
    while let Some(cluster) = node.upgrade() {
        let placement = cluster
            .metadata
            .state()
            .placements
            .get(&shard)
            .cloned()
            .unwrap_or_default();
        if placement.replicas.contains(&cluster.node_id())
            || store.as_ref().is_none_or(|store| !store.is_in_use())
        {
            let context = cluster.context.clone();
            let removed = tokio::task::spawn_blocking(move || {
                context.remove_tombstoned(&context.shard_dir(shard))
            })
            .await;
            if let Ok(Err(error)) = removed {
                tracing::warn!(%shard, %error, "failed to delete data of removed replica");
            }
            return;
        }
        drop(cluster);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

impl Cluster {
    /// Concurrently opens all replicas that should be on this node and are not open.
    pub(crate) async fn open_assigned_replicas(&self) {
        let _open_guard = self.replica_manager.open_lock.lock().await;
        let state = self.metadata.state().clone();
        let me = self.node_id();
        let is_closed = |shard: ShardId| {
            self.replica_manager.get(shard).is_none()
                && !self.replica_manager.closing.lock().contains(&shard)
        };
        // The child of a running split has no placement yet, but may have been created before this
        // node stopped.
        let split_children = state
            .splits
            .values()
            .map(|pending| pending.child)
            .filter(|shard| is_closed(*shard) && self.context.has_replica_of(*shard));
        let missing: Vec<(ShardId, Placement)> = (state.placements.iter())
            .filter(|(shard, _)| is_closed(**shard))
            // A replica that is assigned elsewhere remains a member until its group removes it,
            // even across a restart.
            .filter(|(shard, placement)| {
                placement.replicas.contains(&me) || self.context.has_replica_of(**shard)
            })
            .filter(|(shard, placement)| match placement.split_from {
                Some(from) => {
                    self.context.has_replica_of(**shard) || self.can_open_child_empty(from, &state)
                }
                None => true,
            })
            .map(|(shard, placement)| (*shard, placement.clone()))
            .chain(split_children.map(|shard| (shard, Placement::default())))
            .collect();
        if self.peers.is_none() && !state.catalog.databases.is_empty() {
            self.context
                .assume_shards_known(missing.iter().map(|(shard, _)| *shard));
        }
        let opening = missing.into_iter().map(|(shard, placement)| {
            let (context, metadata) = (self.context.clone(), self.metadata.clone());
            let opening =
                self.spawn(async move { context.open_shard(shard, placement, metadata).await });
            async move { (shard, opening.await) }
        });
        for (shard, opened) in futures::future::join_all(opening).await {
            let state = match opened
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
            {
                Ok(running) => Ok(running),
                Err(error) if error.kind() == ErrorKind::Internal => {
                    tracing::error!(%shard, %error, "failed to open shard; other shards keep running");
                    Err(error.to_string())
                }
                Err(error) => {
                    tracing::warn!(%shard, %error, "failed to open shard; will retry");
                    continue;
                }
            };
            self.replica_manager.insert(ReplicaSlot { shard, state });
        }
    }

    /// Deletes tombstoned replica directories whose deletion was interrupted by a crash.
    pub(crate) fn delete_tombstoned_replicas(&self) {
        let (fs, dir) = (
            &self.context.options.fs,
            self.context.options.data_dir.join("shards"),
        );
        for dir in fs.list(&dir).unwrap_or_default() {
            if crate::data_dir::tombstone::is_tombstoned(&**fs, &dir).unwrap_or(false)
                && let Err(error) = self.context.remove_tombstoned(&dir)
            {
                tracing::warn!(dir = %dir.display(), %error, "failed to delete data of removed replica");
            }
        }
    }

    /// Closes the replicas that their groups have removed, and deletes their data.
    async fn close_removed_replicas(self: &Arc<Self>) {
        for slot in self.replica_manager.all() {
            // The local child of a split is created from this replica's data, so wait for it. A
            // replica that failed to open creates no child.
            let split_off = slot
                .state
                .as_ref()
                .ok()
                .and_then(|running| running.replica.store().pending_split());
            if split_off.is_some_and(|split| self.replica_manager.get(split.child).is_none())
                || !self.is_replica_removed(&slot).await
            {
                continue;
            }
            tracing::info!(shard = %slot.shard, "replica removed from this node");
            self.replica_manager.closing.lock().insert(slot.shard);
            self.replica_manager.remove(slot.shard);
            // Stopping a compaction may take long, and must not delay the reconciliation of other
            // shards.
            let cluster = self.clone();
            self.spawn(async move {
                let shard = slot.shard;
                let is_tombstoned = cluster.close_replica(&slot).await;
                let store = slot
                    .state
                    .as_ref()
                    .ok()
                    .map(|running| running.replica.store().clone());
                drop(slot);
                // Queries may run for long, so do not keep the node alive while waiting for them.
                let node = Arc::downgrade(&cluster);
                drop(cluster);
                if is_tombstoned {
                    delete_when_unused(&node, shard, store).await;
                }
                if let Some(cluster) = node.upgrade() {
                    cluster.replica_manager.closing.lock().remove(&shard);
                }
            });
        }
    }

    /// Stops a replica, if it was open, and tombstones its directory. Returns `false` if the data
    /// may still be needed or could not be tombstoned.
    async fn close_replica(&self, slot: &ReplicaSlot) -> bool {
        let shard = slot.shard;
        if let Some(handlers) = &self.context.peer_handlers {
            handlers.unregister_group(GroupId::Shard(shard));
        }
        if let Ok(running) = &slot.state {
            // Stop Raft first, so that pending requests fail with an unknown outcome and retry on
            // the current leader.
            running.replica.shut_down().await;
            let maintenance = running.maintenance.clone();
            let _ =
                tokio::task::spawn_blocking(move || ShardMaintenance::stop(&[maintenance])).await;
        }
        // The replica acknowledges nothing from here on. If it was re-added just before, its group
        // may rely on its data, and it is reopened.
        if self.refresh().await.is_err() || !self.is_replica_removed(slot).await {
            tracing::info!(%shard, "replica may have been re-added; retaining its data");
            return false;
        }
        let context = self.context.clone();
        let tombstoned = tokio::task::spawn_blocking(move || context.mark_tombstoned(shard)).await;
        if let Ok(Err(error)) = &tombstoned {
            tracing::warn!(%shard, %error, "failed to tombstone replica directory");
        }
        matches!(tombstoned, Ok(Ok(())))
    }

    /// Returns whether the shard is assigned elsewhere and its leader confirms, with a committed
    /// membership, that this node is not a member. The local log may not contain that change.
    ///
    /// Also returns `true` if the shard is moving to this node but has been recovered without this
    /// replica's data.
    async fn is_replica_removed(&self, slot: &ReplicaSlot) -> bool {
        let (shard, state) = (slot.shard, self.metadata.state().clone());
        let me = self.node_id();
        let Some(placement) = state.placements.get(&shard) else {
            return false;
        };
        let is_assigned = placement.replicas.contains(&me);
        let last_term = slot
            .state
            .as_ref()
            .ok()
            .and_then(|running| running.replica.log().last())
            .map(|last_term| last_term.leader_id.term);
        if is_assigned
            && (last_term.is_none()
                || state
                    .operations
                    .running(OperationKind::Move, shard)
                    .is_none())
        {
            return false;
        }
        let term = self.running_replica(shard).map(|replica| replica.term());
        for &node in &placement.replicas {
            let Some(status) = self.probe_replica_status(shard, node).await else {
                continue;
            };
            // A partitioned leader has an older term and an outdated membership.
            if status.leader == Some(node) && Some(status.term) >= term {
                let is_excluded = !status.voters.is_empty()
                    && !status.voters.contains(&me)
                    && !status.members.contains(&me);
                return is_excluded
                    && (!is_assigned
                        || last_term.is_some_and(|last| is_superseded(last, status.term.0)));
            }
        }
        false
    }
}
