//! Replica controller: opens the replicas that the metadata assigns to this node, and closes those
//! that were removed.
//!
//! A replica that is assigned elsewhere is closed only after its group has removed it, and its
//! directory is deleted once no query reads it. If it was removed while this node was away, the files
//! stay a while longer, because the balancer is likely to move the shard back.
//!
//! A corrupt replica is set aside and opened again as a new, empty one, provided that the others
//! form an intact quorum (docs/design/guarantees.md#14). The leader then adds it to the group.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use model::ShardId;
use storage::Shard;
use tokio::time::Instant;

use crate::context::NodeContext;
use crate::data_dir::blocking::run_blocking;
use crate::data_dir::identity::belongs_to_other_shard;
use crate::data_dir::set_aside::{SET_ASIDE_DIR, set_aside};
use crate::metadata::MetadataClient;
use crate::raft::status::is_superseded;
use crate::replica_manager::{ReplicaManager, ReplicaSlot};
use crate::routing::probe::PeerProbe;
use crate::state::operations::{OperationKind, OperationState};
use crate::{Error, Result};

/// Reconciliation interval when the metadata does not change.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Time after the last running move for which the files of such a replica are retained.
const REUSE_PERIOD: Duration = Duration::from_secs(600);

/// Minimum interval between rebuilds of one replica. A disk that corrupts it again sooner needs an
/// operator.
const REBUILD_INTERVAL: Duration = Duration::from_secs(600);

/// Reconciles the local replicas with the placement in the metadata.
pub(crate) struct ReplicaController {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) metadata: Arc<MetadataClient>,
    pub(crate) replicas: Arc<ReplicaManager>,
    pub(crate) probe: Arc<PeerProbe>,
}

impl ReplicaController {
    /// Runs until the task is aborted.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut changes = self.metadata.subscribe();
        let mut rebuilt_at = BTreeMap::new();
        loop {
            self.set_aside_corrupt_replicas(&mut rebuilt_at).await;
            self.replicas.open_assigned_replicas().await;
            self.close_removed_replicas().await;
            let _ = tokio::time::timeout(POLL_INTERVAL, changes.changed()).await;
        }
    }

    /// Sets aside the corrupt replicas that can be rebuilt. `rebuilt_at` has the time of each shard's last
    /// rebuild.
    async fn set_aside_corrupt_replicas(&self, rebuilt_at: &mut BTreeMap<ShardId, Instant>) {
        let me = self.context.node_id();
        for slot in self.replicas.all().iter().filter(|slot| slot.is_corrupt()) {
            let shard = slot.shard;
            let dir = self.context.shard_dir(slot.shard);
            if rebuilt_at
                .get(&shard)
                .is_some_and(|at| at.elapsed() < REBUILD_INTERVAL)
                || !self.metadata.replicas(shard).contains(&me)
                || !self.probe.has_quorum_without(shard, me).await
            {
                continue;
            }

            rebuilt_at.insert(shard, Instant::now());
            match self.set_aside_replica(slot).await {
                Ok(()) => tracing::warn!(
                    %shard,
                    reason = slot.stop_reason(),
                    moved_to = %dir.join(SET_ASIDE_DIR).display(),
                    "rebuilding corrupt replica from the others"
                ),
                Err(error) => {
                    tracing::error!(%shard, %error, "failed to set aside corrupt replica")
                }
            }
        }
    }

    async fn set_aside_replica(&self, slot: &ReplicaSlot) -> Result<()> {
        let context = self.context.clone();
        let shard = slot.shard;
        self.replicas.stop_replica(slot).await;
        run_blocking(move || {
            let fs = &*context.options.fs;
            let dir = context.shard_dir(shard);
            if belongs_to_other_shard(fs, &dir, shard) {
                return Err(Error::InvalidRequest(format!(
                    "{} belongs to another shard",
                    dir.display()
                )));
            }
            context.known_replicas.mark_lost(shard)?;
            Ok(set_aside(fs, &dir).map_err(|e| storage::Error::io("set aside", dir, e))?)
        })
        .await?;
        self.replicas.begin_close(shard);
        self.replicas.finish_close(shard);
        Ok(())
    }

    /// Closes the replicas that their groups have removed, and deletes their data.
    async fn close_removed_replicas(self: &Arc<Self>) {
        for slot in self.replicas.all() {
            // The local child of a split is created from this replica's data, so wait for it. A
            // replica that failed to open creates no child.
            let split_off = slot
                .state
                .as_ref()
                .ok()
                .and_then(|running| running.replica.store().pending_split());
            if split_off.is_some_and(|split| self.replicas.get(split.child).is_none())
                || !self.is_replica_removed(&slot).await
            {
                continue;
            }

            tracing::info!(shard = %slot.shard, "replica removed from this node");
            let was_away = slot
                .replica()
                .is_ok_and(|replica| !self.replicas.has_caught_up(replica));
            self.replicas.begin_close(slot.shard);

            // Stopping a compaction may take long, and must not delay the reconciliation of other
            // shards.
            let controller = self.clone();
            self.context.runtime.spawn(async move {
                let shard = slot.shard;
                let is_tombstoned = controller.close_replica(&slot).await;
                let store = slot
                    .state
                    .as_ref()
                    .ok()
                    .map(|running| running.replica.store().clone());
                drop(slot);

                // Queries may run for long, so do not keep the other replicas alive meanwhile.
                let weak = Arc::downgrade(&controller);
                drop(controller);
                if is_tombstoned {
                    delete_when_unused(&weak, shard, store, was_away).await;
                }
                if let Some(controller) = weak.upgrade() {
                    controller.replicas.finish_close(shard);
                }
            });
        }
    }

    /// Stops a replica, if it was open, and tombstones its directory. Returns `false` if the data
    /// may still be needed or could not be tombstoned.
    async fn close_replica(&self, slot: &ReplicaSlot) -> bool {
        let shard = slot.shard;
        self.replicas.stop_replica(slot).await;
        // The replica acknowledges nothing from here on. If it was re-added just before, its group
        // may rely on its data, and it is reopened.
        if self.metadata.refresh().await.is_err() || !self.is_replica_removed(slot).await {
            tracing::info!(%shard, "replica may have been re-added; retaining its data");
            return false;
        }
        let context = self.context.clone();
        let tombstoned = run_blocking(move || Ok(context.mark_tombstoned(shard))).await;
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
        let shard = slot.shard;
        let state = self.metadata.state().clone();
        let me = self.context.node_id();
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

        let term = self
            .replicas
            .running_replica(shard)
            .map(|replica| replica.term());
        for &node in &placement.replicas {
            let Some(status) = self.probe.replica_status(shard, node).await else {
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

/// Deletes the data of a removed replica once no query reads it (docs/design/guarantees.md#9). If
/// the shard is assigned to this node again first, the Parquet files stay for the new replica.
async fn delete_when_unused(
    controller: &Weak<ReplicaController>,
    shard: ShardId,
    store: Option<Arc<Shard>>,
    was_away: bool,
) {
    // The reply to a request for a file may still arrive.
    if let Some(store) = &store {
        store.stop_receiving();
    }

    let mut last_move_at = Instant::now();
    let mut has_failed = false;
    while let Some(controller) = controller.upgrade() {
        let context = controller.context.clone();
        let state = controller.metadata.state().clone();
        if state
            .operations
            .operations()
            .iter()
            .any(|operation| operation.state == OperationState::Running)
        {
            last_move_at = Instant::now();
        }

        let is_assigned = controller
            .metadata
            .replicas(shard)
            .contains(&context.node_id());
        let may_move_back = was_away
            && last_move_at.elapsed() < REUSE_PERIOD
            && context.disk_space.has_ample_space()
            && context.local_node.roles.storage
            && state.erasures.due_on(context.node_id()).next().is_none()
            && !state.draining().any(|node| node == context.node_id());

        if is_assigned || !(may_move_back || store.as_ref().is_some_and(|store| store.is_in_use()))
        {
            let removed = run_blocking(move || {
                Ok(if is_assigned {
                    context.reset_tombstoned(shard)
                } else {
                    context.remove_tombstoned(&context.shard_dir(shard))
                })
            });
            let Ok(Err(error)) = removed.await else {
                return;
            };
            if !std::mem::replace(&mut has_failed, true) {
                tracing::warn!(%shard, %error, "failed to delete data of removed replica; will retry");
            }
        }

        drop(controller);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
