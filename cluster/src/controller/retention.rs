//! Advances the retention cutoffs and ends undo windows, first in the metadata and then in each
//! shard's log.
//!
//! The metadata group commits each cutoff, so that it survives restarts. It takes effect on stored
//! rows through an entry in each shard's log (docs/design/guarantees.md#12). A cutoff never advances
//! faster than real time (`clock`), and never passes the time reached by the clocks of a quorum of
//! storage nodes. A single wrong clock therefore drops no data. A cutoff moves back only for a longer
//! retention, in the steps that `state::retention` describes.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use model::{DatabaseId, Expiries, NodeId, TableId, Timestamp};
use storage::{Condition, DeletePredicate, Entry};
use tokio::time::Instant;

use crate::clock::SteadyClock;
use crate::context::NodeContext;
use crate::metadata::MetadataClient;
use crate::replication::ReplicationService;
use crate::routing::ShardRouter;
use crate::rpc::call::{Json, peer_calls};
use crate::state::command::{Command, CommandResult};
use crate::state::erasures::ErasureCommand;
use crate::state::node_info::NodeState;
use crate::state::retention::RetentionCommand;
use crate::{Error, Result};

peer_calls! {
    ReadClock: "clock" on Requests, () => Json<Timestamp>;
}

/// Interval at which the controller looks for undo windows that have ended.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which cutoffs advance in the background.
const ADVANCE_INTERVAL: Duration = Duration::from_secs(60);

/// Interval in nanoseconds at which the time is persisted. This happens even without any retention,
/// because the clock may already be wrong when the first retention is set.
const PERSIST_INTERVAL_NS: i64 = model::time::DAY / 144;

/// Timeout for reading another node's clock.
const CLOCK_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Advances retention cutoffs and propagates them to all shards.
pub(crate) struct RetentionController {
    context: Arc<NodeContext>,
    metadata: Arc<MetadataClient>,
    router: Arc<ShardRouter>,
    pub(crate) replications: Arc<ReplicationService>,
    clock: SteadyClock,
    /// The cutoffs that all shards have applied since startup. The lock also serializes updates.
    propagated: tokio::sync::Mutex<Arc<Expiries>>,
}

impl RetentionController {
    pub(crate) fn new(
        context: Arc<NodeContext>,
        metadata: Arc<MetadataClient>,
        router: Arc<ShardRouter>,
        replications: Arc<ReplicationService>,
    ) -> RetentionController {
        RetentionController {
            clock: SteadyClock::new(
                context.options.clock.clone(),
                metadata.state().persisted_time,
            ),
            context,
            metadata,
            router,
            replications,
            propagated: tokio::sync::Mutex::default(),
        }
    }

    /// Advances the cutoffs to the current time, purges the objects whose undo window has ended, and
    /// [propagates](Self::propagate) the result.
    ///
    /// If `only` is set, only the cutoffs of that database and its tables advance now.
    pub(crate) async fn advance(&self, only: Option<DatabaseId>) -> Result<()> {
        let state = self.metadata.state().clone();
        let is_time_persisted = state.persisted_time.is_some_and(|persisted| {
            self.local_time().0.saturating_sub(persisted.0) < PERSIST_INTERVAL_NS
        });
        let can_expire = state
            .catalog
            .stored_databases()
            .any(|d| state.can_expire(d));

        if can_expire || !is_time_persisted {
            let now = self.quorum_time().await?;
            let command = Command::Retention(RetentionCommand::Advance { now, only });
            if let CommandResult::Dropped { tables, .. } = self.metadata.propose(command).await? {
                self.drop_rows(&tables).await;
            }
        }
        self.propagate().await;
        Ok(())
    }

    /// Waits until every shard has applied the committed cutoffs, and completes the changes to a
    /// longer retention.
    ///
    /// Failures are only logged. An unavailable shard receives the cutoffs in the next round or from
    /// its next leader. Until then, points before the earlier cutoffs are rejected.
    pub(crate) async fn propagate(&self) {
        if let Err(error) = self.try_propagate().await {
            tracing::warn!(%error, "failed to propagate retention cutoffs to shard; will retry later");
        }
    }

    async fn try_propagate(&self) -> Result<()> {
        let mut propagated = self.propagated.lock().await;
        let lengthened = self.metadata.state().lengthened.clone();
        let mut moved_back = Ok(());
        for (&database, &generation) in lengthened.iter() {
            moved_back = self.move_back(database, generation).await;
            if moved_back.is_err() {
                break;
            }
        }

        let state = self.metadata.state().clone();
        let updates = state.expiries.updates_for(&propagated);
        let entries: Vec<Entry> = updates.into_iter().map(Entry::Retention).collect();
        self.router.broadcast(&entries).await?;
        *propagated = state.expiries.clone();

        if state.has_outdated_write_cutoffs() {
            let generation = state.retention_generation;
            let command = Command::Retention(RetentionCommand::AllowWrites { generation });
            // If it is refused, the proposer of the later change repeats it.
            self.metadata.propose(command).await?;
        }
        moved_back
    }

    /// Moves the cutoffs of a database back. Expired rows may still be in files, so a delete comes
    /// first. No point that old is accepted before every shard has applied it.
    async fn move_back(&self, database: DatabaseId, generation: u64) -> Result<()> {
        let now = self.quorum_time().await?;
        let state = self.metadata.state().clone();
        let Some(schema) = state
            .catalog
            .stored_database(database)
            .filter(|_| state.lengthened.get(&database) == Some(&generation))
        else {
            return Ok(());
        };

        let predicates: Vec<DeletePredicate> = state
            .tables_to_clear(schema, now)
            .into_iter()
            .map(|(table, removed_before)| DeletePredicate {
                database,
                table: Some(table),
                condition: Condition::Time(i64::MIN..=removed_before.0 - 1),
                update: None,
            })
            .collect();
        // The delete would remove the rows that a replication has yet to send. A later round retries.
        if !predicates.is_empty() && self.replications.may_hold_expired_rows(database).await {
            return Ok(());
        }

        // All nodes use the same id, so a late repeat cannot remove the points that follow.
        let id = state.cluster.unwrap_or_default() ^ u128::from(generation);
        self.router
            .delete(id, storage::DeleteScope::AllRows, &predicates)
            .await?;

        let command = RetentionCommand::MoveBack {
            database,
            generation,
            now,
        };
        self.metadata.propose(Command::Retention(command)).await?;
        Ok(())
    }

    /// Proposes a drop entry for the purged `tables` to every shard.
    ///
    /// Failures are only logged. The rows are already invisible, a shard that is unavailable now
    /// gets the entry from its next leader, and an error would make the client retry a drop that
    /// has succeeded.
    pub(crate) async fn drop_rows(&self, tables: &[TableId]) {
        if let Err(error) = self.router.broadcast(&Entry::drop_tables(tables)).await {
            tracing::warn!(%error, "failed to propagate table drop to shard; will retry later");
        }
    }

    /// Removes the erased devices from the memory whose `erasure_memory` has passed.
    async fn expire_erased_devices(&self) -> Result<()> {
        let period = self.context.options.erasure_memory.as_nanos();
        let period = i64::try_from(period).unwrap_or(i64::MAX);
        let cutoff = |now: Timestamp| Timestamp(now.0.saturating_sub(period));
        let memory = self.metadata.state().erasure_memory.clone();
        if !memory.has_erasure_before(cutoff(self.local_time())) {
            return Ok(());
        }

        let before = cutoff(self.quorum_time().await?);
        if memory.has_erasure_before(before) {
            let command = Command::Erasure(ErasureCommand::Expire { before });
            self.metadata.propose(command).await?;
        }
        Ok(())
    }

    /// Returns this node's time.
    pub(crate) fn local_time(&self) -> Timestamp {
        self.clock.now()
    }

    /// Returns the latest time that the clocks of a quorum of storage nodes have reached.
    pub(crate) async fn quorum_time(&self) -> Result<Timestamp> {
        let Some(peers) = &self.context.peers else {
            return Ok(self.local_time());
        };

        let nodes = self
            .metadata
            .nodes()
            .into_iter()
            .filter(|node| node.roles.storage && node.state != NodeState::Gone);
        let storage: Vec<NodeId> = nodes.map(|node| node.id).collect();

        let clocks = join_all(storage.iter().map(|&node| async move {
            if node == peers.me() {
                return Some(self.local_time());
            }
            let call = peers.request(node, ReadClock, &());
            peers
                .timeouts()
                .run(CLOCK_REQUEST_TIMEOUT, call)
                .await?
                .ok()
        }));

        let clocks: Vec<Timestamp> = clocks.await.into_iter().flatten().collect();
        let responses = clocks.len();
        quorum_reached_time(clocks, storage.len()).ok_or_else(|| {
            Error::unreachable(
                "the clocks of a quorum of storage nodes",
                format!("{responses} of {} responded", storage.len()),
            )
        })
    }

    /// Advances the cutoffs once a minute, and whenever an undo window ends, until the task is aborted.
    pub(crate) async fn run(self: Arc<RetentionController>) {
        let paused = self.metadata.paused_databases();
        if !paused.is_empty() {
            tracing::warn!(
                databases = paused.join(", "),
                "retention is paused after a restore; resume it with 'alluvium cluster \
                 resume-retention'"
            );
        }
        let mut last_round = Instant::now();
        let mut last_time = self.local_time();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let dropped = self.metadata.state().count_drops();
            self.context.metrics.dropped_objects.set(dropped as i64);
            let devices = self.metadata.state().erasure_memory.device_count();
            self.context.metrics.remembered_devices.set(devices as i64);

            // Only the metadata leader needs to do this.
            if !self.metadata.is_leader() {
                continue;
            }

            if let Err(error) = self.expire_erased_devices().await {
                tracing::debug!(%error, "failed to expire erased devices; will retry");
            }

            // Leave the other clocks of the quorum time to reach the end of a window.
            let time = Timestamp(self.local_time().0 - CHECK_INTERVAL.as_nanos() as i64 / 4);
            let has_window_ended = self
                .metadata
                .catalog()
                .dropped
                .values()
                .any(|dropped| (last_time..time).contains(&dropped.window.purge_at));
            if !has_window_ended && last_round.elapsed() < ADVANCE_INTERVAL {
                continue;
            }

            last_round = Instant::now();
            last_time = time;
            if let Err(error) = self.advance(None).await {
                tracing::warn!(%error, "failed to advance retention cutoffs; retrying in a minute");
            }
        }
    }
}

/// Returns the latest time that a quorum of `total` clocks have reached, given the readings in
/// `clocks`.
fn quorum_reached_time(mut clocks: Vec<Timestamp>, total: usize) -> Option<Timestamp> {
    clocks.sort_unstable_by(|a, b| b.cmp(a));
    clocks.get(total / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_wrong_clock_does_not_advance_the_time() {
        let quorum_of = |clocks: &[i64], quorum_of| {
            quorum_reached_time(clocks.iter().copied().map(Timestamp).collect(), quorum_of)
                .map(|t| t.0)
        };
        assert_eq!(quorum_of(&[10], 1), Some(10));
        assert_eq!(quorum_of(&[10, 11, 9_999], 3), Some(11));
        assert_eq!(quorum_of(&[10, 9_999], 3), Some(10));
        assert_eq!(quorum_of(&[-5, 10, 11], 3), Some(10));
        assert_eq!(
            quorum_of(&[9_999], 3),
            None,
            "one of three clocks is not a quorum"
        );
        assert_eq!(quorum_of(&[10, 11], 4), None);
    }
}
