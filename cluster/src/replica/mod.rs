//! The local replica of one shard.
//!
//! A write is admitted when there is memory for it (`backpressure`). Concurrent writes are
//! committed as one log entry (`write_queue`), while maintenance entries are proposed individually;
//! `write` has both entry points. `batching` determines how much goes into one entry,
//! `chunked_write` splits writes that are too large for one, and `membership` reports the group's
//! leader and members. `assignments` completes the changes of tables that assign devices to scopes.

mod assignments;
mod backpressure;
pub(crate) mod batching;
pub(crate) mod chunked_write;
mod delete;
pub(crate) mod file_transfer;
pub(crate) mod late_rows;
mod membership;
pub(crate) mod read;
mod rewrite;
pub(crate) mod senders;
pub(crate) mod staleness;
pub(crate) mod state_machine;
pub(crate) mod throttle;
pub(crate) mod write;
pub(crate) mod write_buffer_manager;
mod write_queue;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use model::{LogIndex, ShardId, TableId};
use openraft::Raft;
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use storage::{ReadView, Shard};
use tokio::runtime::Handle;
use tokio::sync::{Notify, RwLock};

use self::backpressure::AppendRejection;
use self::senders::Senders;
use self::throttle::MoveBandwidth;
use self::write_queue::WriteQueue;
use crate::clock::Clock;
use crate::data_dir::disk_space::DiskSpaceMonitor;
use crate::error::Component;
use crate::feed::RowFeed;
use crate::health::{GroupHealth, Health};
use crate::metadata::MetadataClient;
use crate::metrics::Metrics;
use crate::raft::lag::{LagTracker, VoterLag};
use crate::raft::log_store::RaftLog;
use crate::raft::read_index::LeadershipChecker;
use crate::raft::status::ReplicaProgress;
use crate::raft::types::TypeConfig;
use crate::replica::file_transfer::IncomingTransfers;
use crate::replica::state_machine::{ApplyProgress, ShardStateMachine};
use crate::{Error, Result};

/// The components from which a [`Replica`] is built.
pub(crate) struct ReplicaParts {
    pub(crate) shard: ShardId,
    pub(crate) name: String,
    pub(crate) store: Arc<Shard>,
    pub(crate) metadata: Arc<MetadataClient>,
    pub(crate) raft: Raft<TypeConfig, ShardStateMachine>,
    pub(crate) log: Arc<RaftLog>,
    pub(crate) leadership: LeadershipChecker,
    pub(crate) progress: Arc<ApplyProgress>,
    pub(crate) health: Arc<GroupHealth>,
    pub(crate) node_health: Arc<Health>,
    pub(crate) disk_space: Arc<DiskSpaceMonitor>,
    pub(crate) runtime: Handle,
    pub(crate) metrics: Metrics,
    pub(crate) clock: Clock,
    /// Whether the node has no peers.
    pub(crate) is_standalone: bool,
    pub(crate) max_queued_bytes: usize,
    /// The limit for the write queues of all local replicas together.
    pub(crate) max_node_queued_bytes: usize,
    pub(crate) move_bandwidth: Arc<MoveBandwidth>,
    pub(crate) timeouts: Arc<crate::rpc::Timeouts>,
}

/// A member of one shard's Raft group.
pub(crate) struct Replica {
    parts: ReplicaParts,
    queue: Mutex<WriteQueue>,
    /// Held shared until a write is queued or an update is applied. A change that depends on the stored
    /// rows takes it exclusively.
    write_gate: RwLock<()>,
    /// Held shared by chunked writes in flight. An entry that would abort them takes it
    /// exclusively, so it waits for them and later chunked writes wait for it.
    chunked_write_lock: RwLock<()>,
    /// Held by the leader from the read for a change of assignments until that is applied.
    assignment_lock: Arc<tokio::sync::Mutex<()>>,
    /// Held by the leader during a membership change or a range change, which must not overlap.
    reconfig_lock: tokio::sync::Mutex<()>,
    /// Held shared by the leader from the replication of an edit's files until it is applied.
    edit_lock: RwLock<()>,
    /// Held by the leader from the flush that precedes a split until the split is proposed.
    split_lock: Arc<tokio::sync::Mutex<()>>,
    /// Notifies the writer that forms the next group that an in-flight slot is free.
    slot_freed: Notify,
    write_completed: Notify,
    is_missing_files: AtomicBool,
    /// Whether this replica's last flush ran out of disk space. Other shards may still succeed.
    flush_out_of_space: AtomicBool,
    /// The most recent rejection of entries from the leader.
    last_rejection: Mutex<Option<AppendRejection>>,
    /// The error of each materialized view whose latest refresh on this replica failed.
    view_failures: Mutex<BTreeMap<TableId, String>>,
    incoming_transfers: Arc<IncomingTransfers>,
    lag: LagTracker,
    senders: Senders,
}

impl Replica {
    pub(crate) fn new(parts: ReplicaParts) -> Arc<Replica> {
        Arc::new(Replica {
            queue: Mutex::new(WriteQueue::new(parts.is_standalone)),
            parts,
            write_gate: RwLock::default(),
            chunked_write_lock: RwLock::default(),
            assignment_lock: Arc::default(),
            reconfig_lock: tokio::sync::Mutex::default(),
            edit_lock: RwLock::default(),
            split_lock: Arc::default(),
            slot_freed: Notify::new(),
            write_completed: Notify::new(),
            is_missing_files: AtomicBool::new(false),
            flush_out_of_space: AtomicBool::new(false),
            last_rejection: Mutex::default(),
            view_failures: Mutex::default(),
            incoming_transfers: Arc::default(),
            lag: LagTracker::default(),
            senders: Senders::default(),
        })
    }

    pub(crate) fn shard(&self) -> ShardId {
        self.parts.shard
    }

    pub(crate) fn name(&self) -> &str {
        &self.parts.name
    }

    pub(crate) fn store(&self) -> &Arc<Shard> {
        &self.parts.store
    }

    pub(crate) fn view_failures(&self) -> &Mutex<BTreeMap<TableId, String>> {
        &self.view_failures
    }

    pub(crate) fn feed(&self) -> &Arc<RowFeed> {
        &self.parts.progress.feed
    }

    pub(crate) fn log(&self) -> &RaftLog {
        &self.parts.log
    }

    pub(crate) fn raft(&self) -> &Raft<TypeConfig, ShardStateMachine> {
        &self.parts.raft
    }

    pub(crate) fn leadership(&self) -> &LeadershipChecker {
        &self.parts.leadership
    }

    pub(crate) fn health(&self) -> &GroupHealth {
        &self.parts.health
    }

    pub(crate) fn disk_space(&self) -> &DiskSpaceMonitor {
        &self.parts.disk_space
    }

    /// Returns the Raft runtime.
    pub(crate) fn runtime(&self) -> &Handle {
        &self.parts.runtime
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        &self.parts.metrics
    }

    /// Returns the reason why this replica or its node has stopped, if any.
    pub(crate) fn stop_reason(&self) -> Option<String> {
        self.parts
            .health
            .stop_reason()
            .map(str::to_owned)
            .or_else(|| self.parts.node_health.stop_reason())
    }

    pub(crate) fn ensure_running(&self) -> Result<()> {
        match self.stop_reason() {
            Some(reason) => Err(Error::Stopped {
                component: Component::Shard(self.shard()),
                reason,
            }),
            None => Ok(()),
        }
    }

    /// Returns the senders of replications to other clusters.
    pub(crate) fn senders(&self) -> &Senders {
        &self.senders
    }

    /// Returns the files that this replica is receiving.
    pub(crate) fn incoming_transfers(&self) -> &Arc<IncomingTransfers> {
        &self.incoming_transfers
    }

    /// Returns the lock that the leader holds during a membership or range change.
    pub(crate) fn reconfig_lock(&self) -> &tokio::sync::Mutex<()> {
        &self.reconfig_lock
    }

    /// Returns the lock that the leader holds shared while a manifest edit is in flight.
    pub(crate) fn edit_lock(&self) -> &RwLock<()> {
        &self.edit_lock
    }

    /// Returns a log index that covers every entry committed before the call, and every edit that
    /// relies on files which a replica acknowledged before the call. Returns `None` while an edit
    /// is in flight. Fails unless this replica is the leader.
    pub(crate) async fn edit_barrier(self: &Arc<Replica>) -> Result<Option<LogIndex>> {
        // Waiting for the lock would make flushes queue behind the transfer of a compaction.
        let is_idle = self.edit_lock.try_write().is_ok();
        self.read().await?;
        Ok(self.parts.store.stats().applied.filter(|_| is_idle))
    }

    /// Returns the lock that the leader holds while it starts a split.
    pub(crate) fn split_lock(&self) -> &Arc<tokio::sync::Mutex<()>> {
        &self.split_lock
    }

    /// Returns the replication state of the voters, if this replica is the leader.
    pub(crate) fn voter_lags(&self) -> Option<Vec<VoterLag>> {
        self.lag.observe(
            &self.parts.raft.metrics().borrow_watched(),
            self.log().lease(),
        )
    }

    /// Returns the number of rows applied since this replica was opened.
    pub(crate) fn applied_rows(&self) -> u64 {
        self.parts.progress.replica_rows.load(Ordering::Relaxed)
    }

    /// Returns this replica's catch-up progress.
    pub(crate) fn catch_up_progress(&self) -> ReplicaProgress {
        let stats = self.parts.store.stats();
        ReplicaProgress {
            complete_index: stats.applied.filter(|_| stats.edits_behind == 0),
            received_bytes: self.incoming_transfers.received_bytes(),
        }
    }

    /// Returns the index of the last entry that added files, as known to the leader. Returns `None`
    /// while entries from earlier terms may still be unapplied.
    pub(crate) fn last_manifest_index(&self) -> Option<LogIndex> {
        let metrics = self.parts.raft.metrics().borrow_watched().clone();
        let is_up_to_date = metrics
            .last_applied
            .is_some_and(|id| id.leader_id.term == metrics.current_term);
        let flushed = self.parts.store.stats().flushed.unwrap_or_default();
        is_up_to_date.then(|| {
            flushed.max(LogIndex(
                self.parts
                    .progress
                    .last_manifest_index
                    .load(Ordering::Acquire),
            ))
        })
    }

    /// Returns the current view without confirming leadership; see `replica::read`.
    pub(crate) fn view(&self) -> ReadView {
        self.parts.store.view()
    }
}
