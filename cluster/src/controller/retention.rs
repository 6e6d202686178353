//! Advances the retention cutoffs, first in the metadata and then in each shard's log.
//!
//! The metadata group commits each cutoff, so that it survives restarts. It takes effect on stored
//! rows through an entry in each shard's log (docs/design/guarantees.md#12). A cutoff never moves
//! back, never advances faster than real time (`clock`), and never passes the time reached by the
//! clocks of a quorum of storage nodes. A single wrong clock therefore drops no data.
//!
//! ```text
//! POST /peer/v1/clock   -> the node's time in nanoseconds since the Unix epoch
//! ```

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use model::{Cutoffs, DatabaseSchema, NodeId, Timestamp};
use storage::log_entry::Entry;

use crate::clock::SteadyClock;
use crate::context::NodeContext;
use crate::metadata::MetadataClient;
use crate::node_info::NodeState;
use crate::replica_manager::ReplicaManager;
use crate::routing::ShardRouter;
use crate::rpc::ConnectionClass;
use crate::state::command::Command;
use crate::{Error, Result};

/// Number of cutoffs proposed to a shard concurrently, so that they share a sync.
const PROPOSAL_BATCH_SIZE: usize = 32;
/// Interval at which cutoffs advance in the background.
const ADVANCE_INTERVAL: Duration = Duration::from_secs(60);

/// Interval in nanoseconds at which the time is persisted. This happens even without any retention,
/// because the clock may already be wrong when the first retention is set.
const PERSIST_INTERVAL_NS: i64 = Timestamp::DAY / 144;

/// Timeout for reading another node's clock.
const CLOCK_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Advances retention cutoffs and propagates them to all shards.
pub(crate) struct RetentionController {
    context: Arc<NodeContext>,
    metadata: Arc<MetadataClient>,
    replicas: Arc<ReplicaManager>,
    router: Arc<ShardRouter>,
    clock: SteadyClock,
    /// The cutoffs that all shards have applied since startup. The lock also serializes updates.
    propagated: tokio::sync::Mutex<Arc<Cutoffs>>,
}

impl RetentionController {
    pub(crate) fn new(
        context: Arc<NodeContext>,
        metadata: Arc<MetadataClient>,
        replicas: Arc<ReplicaManager>,
        router: Arc<ShardRouter>,
    ) -> RetentionController {
        RetentionController {
            clock: SteadyClock::new(
                context.options.clock.clone(),
                metadata.state().persisted_time,
            ),
            context,
            metadata,
            replicas,
            router,
            propagated: tokio::sync::Mutex::default(),
        }
    }

    /// Advances the cutoffs to the current time and waits until every running shard has applied
    /// them. An unavailable shard receives them in the next round or from its next leader; the
    /// expired rows are hidden regardless.
    ///
    /// If `only` is set, only the cutoffs of that database and its tables advance now.
    pub(crate) async fn advance(&self, only: Option<&str>) -> Result<()> {
        let mut propagated = self.propagated.lock().await;
        let state = self.metadata.state().clone();
        let is_time_persisted = state.persisted_time.is_some_and(|persisted| {
            self.local_time().0.saturating_sub(persisted.0) < PERSIST_INTERVAL_NS
        });
        if is_time_persisted
            && state.cutoffs.is_empty()
            && state
                .catalog
                .databases
                .values()
                .all(|database| database.retention_ns.is_none())
        {
            return Ok(());
        }

        let now = self.quorum_time().await?;
        if !is_time_persisted {
            self.metadata.propose(Command::RecordTime { now }).await?;
        }

        // Refresh after reading the time, so that a retention applies only if it was still in
        // effect then. A node that was paused may know a retention that was lifted long ago, and
        // may still consider itself the leader.
        self.metadata.refresh().await?;
        let state = self.metadata.state().clone();
        let advancing = state
            .catalog
            .databases
            .values()
            .filter(|database| !state.paused_retention.contains(&database.id))
            .filter(|database| only.is_none_or(|name| *database.name == *name));
        let commands: Vec<Command> = advancing
            .flat_map(|database| advance_commands(database, &state.cutoffs, now))
            .collect();

        // Concurrent proposals are batched into one or two entries.
        try_join_all(
            commands
                .into_iter()
                .map(|command| self.metadata.propose(command)),
        )
        .await?;

        let cutoffs = self.metadata.state().cutoffs.clone();
        let updates = cutoffs.updates_for(&propagated);
        // A stopped shard receives the cutoffs when it restarts.
        let proposals = self.replicas.running_shards().into_iter().map(|shard| {
            let updates = &updates;
            async move {
                // Wait for a leaderless shard only once, not once per database, and without
                // delaying other shards.
                for batch in updates.chunks(PROPOSAL_BATCH_SIZE) {
                    try_join_all(batch.iter().map(|update| {
                        self.router.propose(shard, Entry::retention(update.clone()))
                    }))
                    .await?;
                }
                Ok(())
            }
        });

        match join_all(proposals)
            .await
            .into_iter()
            .collect::<Result<()>>()
        {
            Ok(()) => *propagated = cutoffs,
            Err(error) => {
                tracing::warn!(
                    %error,
                    "failed to propagate retention cutoffs to shard; will retry later"
                )
            }
        }
        Ok(())
    }

    /// Returns this node's time.
    pub(crate) fn local_time(&self) -> Timestamp {
        self.clock.now()
    }

    /// Returns the latest time that the clocks of a quorum of storage nodes have reached.
    async fn quorum_time(&self) -> Result<Timestamp> {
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
            let call = peers.call(
                node,
                ConnectionClass::Requests,
                "/peer/v1/clock",
                Bytes::new(),
            );
            let response = tokio::time::timeout(CLOCK_REQUEST_TIMEOUT, call)
                .await
                .ok()?
                .ok()?;
            std::str::from_utf8(&response)
                .ok()?
                .parse()
                .ok()
                .map(Timestamp)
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

    /// Advances the cutoffs once a minute until the task is aborted.
    pub(crate) async fn run(self: Arc<RetentionController>) {
        let paused = self.metadata.paused_databases();
        if !paused.is_empty() {
            tracing::warn!(
                databases = paused.join(", "),
                "retention is paused after a restore; resume it with 'alluvium cluster \
                 resume-retention'"
            );
        }
        let mut ticks = tokio::time::interval(ADVANCE_INTERVAL);
        ticks.tick().await;
        loop {
            ticks.tick().await;
            // Only the metadata leader needs to do this.
            if !self.metadata.is_leader() {
                continue;
            }
            if let Err(error) = self.advance(None).await {
                tracing::warn!(%error, "failed to advance retention cutoffs; retrying in a minute");
            }
        }
    }
}

/// Returns the commands that advance the cutoffs of `database` and its tables to the time `now`.
fn advance_commands(database: &DatabaseSchema, cutoffs: &Cutoffs, now: Timestamp) -> Vec<Command> {
    let later_cutoff = |current: Option<Timestamp>, retention_ns: Option<i64>| {
        let cutoff = Timestamp(now.0.saturating_sub(retention_ns?));
        (current < Some(cutoff)).then_some(cutoff)
    };
    let id = database.id;
    let of_database = later_cutoff(cutoffs.get(id, None), database.retention_ns).map(|cutoff| {
        Command::AdvanceCutoff {
            database: id,
            cutoff,
        }
    });
    let of_tables = database.tables.values().filter_map(|table| {
        let current = cutoffs.get(id, Some(table.id))?;
        let cutoff = later_cutoff(Some(current), database.retention_of(table))?;
        Some(Command::AdvanceTableCutoff {
            table: table.id,
            cutoff,
        })
    });
    of_tables.chain(of_database).collect()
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
