//! Opening the local replica of a shard: loading or creating its directory and starting its Raft
//! member.

use std::sync::Arc;

use model::{LogIndex, ReplicaId, ShardId};
use storage::{Shard, ShardOptions};

use super::{ReplicaManager, RunningReplica};
use crate::Result;
use crate::context::{create_dir_durably, is_dir_empty};
use crate::data_dir::blocking::run_blocking;
use crate::data_dir::identity::load_or_create_replica_id;
use crate::data_dir::set_aside::complete_set_aside;
use crate::data_dir::tombstone;
use crate::health::GroupHealth;
use crate::maintenance::ShardMaintenance;
use crate::raft::group::{self, BootstrapMode};
use crate::raft::log_store::{HealthHandles, LogStore};
use crate::raft::network::GroupNetwork;
use crate::raft::read_index::LeadershipChecker;
use crate::raft::types::{GroupId, GroupKind};
use crate::replica::state_machine::{ApplyProgress, ShardStateMachine};
use crate::replica::{Replica, ReplicaParts};
use crate::replica_manager::groups::GroupHandle;
use crate::state::Placement;

/// Sizes of the first and the largest segment of a shard's log.
const SHARD_SEGMENT_BYTES: (u64, u64) = (256 << 10, 64 << 20);
/// Segments may grow to this size however small `flush_bytes` is, so that they hold a few entries.
const MIN_SEGMENT_LIMIT_BYTES: u64 = 4 << 20;
/// A segment is at most this fraction of `flush_bytes`, because the active segment cannot be purged
/// after a flush.
const SEGMENTS_PER_FLUSH: u64 = 2;
/// Upper bound on the size of a group's bootstrap entries.
const BOOTSTRAP_BYTES: usize = 64 << 10;

impl ReplicaManager {
    /// Opens or creates the shard's directory, and starts its Raft member and maintenance tasks.
    pub(crate) async fn open_shard(
        self: &Arc<Self>,
        shard: ShardId,
        placement: Placement,
    ) -> Result<RunningReplica> {
        let group = GroupId::Shard(shard);
        let name = group.name();
        let node = self.context.local_node.id;
        let is_initial_voter = placement.initial_voters.contains(&node);

        let context = self.context.clone();
        let is_dir_missing = run_blocking(move || {
            let dir = context.shard_dir(shard);
            complete_set_aside(&*context.options.fs, &dir)
                .map_err(|e| storage::Error::io("set aside", dir, e))?;
            context.is_dir_missing(shard)
        })
        .await?;

        if is_dir_missing && self.context.options.peers.is_none() {
            let message =
                "shard directory is missing: restore it, since there is no other copy of its rows"
                    .to_owned();
            return Err(storage::Error::Corrupt {
                path: self.context.shard_dir(shard),
                offset: 0,
                reason: message,
            }
            .into());
        }
        if is_dir_missing {
            tracing::warn!( %shard, dir = %self.context.shard_dir(shard).display(),
                "replica is missing or was set aside; creating a new, empty replica"
            );
        }

        let is_bootstrapped =
            is_dir_missing || placement.has_moved || placement.split_from.is_some();
        let new_id = if is_initial_voter && !is_dir_missing {
            self.context.initial_replica_id(group, node)
        } else {
            ReplicaId(self.context.id_generator.lock().next_id())
        };
        #[cfg(feature = "planted-bugs")]
        let new_id = if storage::planted_bugs::Bug::ReplicaIdReused.is_planted() && is_dir_missing {
            self.context.known_replicas.remove(shard)?;
            self.context.initial_replica_id(group, node)
        } else {
            new_id
        };

        let health = Arc::new(GroupHealth::default());
        let manager = self.clone();
        let group_health = health.clone();
        let (log, store, replica) =
            run_blocking(move || manager.open_dir(shard, new_id, group_health)).await?;

        let progress = Arc::new(ApplyProgress::new(
            self.write_buffer_manager.allocate_share(),
            self.context.metrics.applied_rows.clone(),
        ));
        let state_machine = ShardStateMachine::open(
            name.clone(),
            store.clone(),
            log.log(),
            progress.clone(),
            health.clone(),
        )?;

        let raft_log = log.log();
        raft_log.limit_cache(self.log_cache_budget.allocate_share());
        let state = self.metadata.state().clone();
        let voter_nodes = placement
            .initial_voters
            .iter()
            .filter_map(|id| state.nodes.get(id).cloned());
        let initial_voters = self.context.initial_members(group, voter_nodes);

        // A replica that replaces a lost one never bootstraps the group, even after a restart.
        let is_initial_voter =
            is_initial_voter && replica == self.context.initial_replica_id(group, node);
        let is_bootstrapped = is_bootstrapped || !is_initial_voter;
        let bootstrap = if placement.initial_voters.first() == Some(&node) && !is_bootstrapped {
            BootstrapMode::Initialize(initial_voters.clone())
        } else {
            BootstrapMode::Join
        };

        if matches!(bootstrap, BootstrapMode::Initialize(_)) && raft_log.last().is_none() {
            // On a full disk, fail here and retry later. Inside openraft the error would be fatal
            // for the group.
            raft_log.reserve(BOOTSTRAP_BYTES)?;
        }

        let network = GroupNetwork {
            group,
            peers: self.context.peers.clone(),
            local: Arc::default(),
        };
        let raft = group::start(&name, node.0, bootstrap, log, state_machine, network).await?;

        if raft_log.is_sole_voter()
            && store.stats().applied >= raft_log.last().map(|last| LogIndex(last.index))
        {
            // Files left by an interrupted compaction may occupy space that writes need.
            store.mark_replayed();
        }
        if let Some(groups) = &self.groups {
            groups.register(group, GroupHandle::Shard(raft.clone()), raft_log.clone());
        }

        if is_initial_voter && !is_bootstrapped {
            self.context.runtime.spawn(group::bootstrap_after_timeout(
                raft.clone(),
                raft_log.clone(),
                initial_voters,
                self.context.timeouts.clone(),
            ));
        }

        let failure = group::wait_for_failure(raft.clone());
        let group_health = health.clone();
        self.context.runtime.spawn(async move {
            if let Some(error) = failure.await {
                group_health.stop(&group.name(), format!("the Raft task failed: {error}"));
            }
        });

        let replica = Replica::new(ReplicaParts {
            shard,
            name,
            store,
            metadata: self.metadata.clone(),
            raft,
            log: raft_log,
            leadership: LeadershipChecker::new(group, self.context.peers.clone()),
            progress: progress.clone(),
            health,
            node_health: self.context.health.clone(),
            disk_space: self.context.disk_space.clone(),
            runtime: self.context.runtime.clone(),
            metrics: self.context.metrics.clone(),
            clock: self.context.options.clock.clone(),
            is_standalone: self.context.options.peers.is_none(),
            max_queued_bytes: self.context.options.max_queued_bytes,
            max_node_queued_bytes: self.context.options.memory.write_queue_bytes,
            move_bandwidth: self.move_bandwidth.clone(),
            timeouts: self.context.timeouts.clone(),
        });

        let maintenance = ShardMaintenance::start(
            replica.clone(),
            self.metadata.clone(),
            self.context.peers.clone(),
            self.job_limiter.clone(),
            self.object_store.clone(),
            &self.context.options,
        );
        progress
            .flush_waker
            .get_or_init(|| maintenance.flush_waker());

        Ok(RunningReplica {
            replica,
            maintenance,
        })
    }

    /// Opens the shard's directory, or creates it for the replica `new_id`. Fails if acknowledged
    /// data is missing from it.
    fn open_dir(
        &self,
        shard: ShardId,
        new_id: ReplicaId,
        health: Arc<GroupHealth>,
    ) -> Result<(LogStore, Arc<Shard>, ReplicaId)> {
        let group = GroupId::Shard(shard);
        let options = &self.context.options;
        let dir = self.context.shard_dir(shard);

        if tombstone::is_tombstoned(&*options.fs, &dir)
            .map_err(|e| storage::Error::io("list", dir.clone(), e))?
        {
            tombstone::delete_replica_dir(&*options.fs, &dir)
                .map_err(|e| storage::Error::io("remove", dir.clone(), e))?;
        }

        create_dir_durably(&*options.fs, &dir, &options.data_dir)?;
        let replica = load_or_create_replica_id(&*options.fs, &dir, shard, new_id)?;
        if self.context.known_replicas.contains(shard, replica)
            && is_dir_empty(&*options.fs, &dir.join("wal"))?
        {
            let message = "shard log is missing, and acknowledged rows with it".to_owned();
            return Err(storage::Error::Corrupt {
                path: dir.join("wal"),
                offset: 0,
                reason: message,
            }
            .into());
        }

        let (first, max) = SHARD_SEGMENT_BYTES;
        let segment_bytes =
            (options.flush_bytes as u64 / SEGMENTS_PER_FLUSH).clamp(MIN_SEGMENT_LIMIT_BYTES, max);
        let wal = self.context.wal_options(
            dir.join("wal"),
            (
                first,
                segment_bytes.next_multiple_of(storage::fs::BLOCK_BYTES as u64),
            ),
        );

        let store = Shard::open(ShardOptions {
            fs: options.fs.clone(),
            dir: dir.join("data"),
            shard,
            replica,
            memory: self.shard_memory.clone(),
            compaction_budget: self.compaction_budget.clone(),
            tier: self.context.tier.clone(),
        })?;

        let health_handles = HealthHandles {
            group: health,
            node: self.context.health.clone(),
        };
        let log = LogStore::open(
            GroupKind::Shard,
            &group.name(),
            wal,
            (self.context.local_node.id.0, replica),
            health_handles,
        )?;

        // A new replica may have the files of an earlier one, and deletes those that it does not need.
        store.set_recovered_log_end(LogIndex(log.log().last().map_or(0, |last| last.index)));

        let flushed = store.flushed().0.map(|(_, index)| index.0);
        if let Some(purged) = log.log().purged_index()
            && flushed.is_none_or(|flushed| flushed < purged)
        {
            let message = format!(
                "gap between manifest and log: the files cover entries up to {}, but the log \
                 starts after entry {purged}; the rows in between are missing from this node",
                flushed.map_or_else(|| "none".to_owned(), |flushed| flushed.to_string())
            );
            return Err(storage::Error::Corrupt {
                path: dir.join("data"),
                offset: 0,
                reason: message,
            }
            .into());
        }

        self.context.known_replicas.insert(shard, replica)?;
        Ok((log, Arc::new(store), replica))
    }
}
