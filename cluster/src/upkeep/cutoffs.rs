//! Moves the cutoffs of databases with a retention: first for those who ask this node, then in each shard's log.
//!
//! A cutoff is decided by the metadata group, so that it is the same after a restart, and has effect on rows by an
//! entry in each shard's log (docs/rules.md#12). It never moves back, never runs faster than time (`clock.rs`), and never goes beyond
//! what the clocks of a majority of the storage nodes say: one wrong clock drops nothing.
//!
//! ```text
//! POST /peer/v1/clock   -> the node's time, nanoseconds since 1970
//! ```

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use model::{DatabaseId, NodeId, Timestamp};
use storage::entry::Entry;

use crate::clock::SteadyClock;
use crate::metadata::command::Command;
use crate::node::Cluster;
use crate::nodes::NodeState;
use crate::peer::Lane;
use crate::{Error, Result};

/// Cutoffs that a shard is told together, so that they share a sync.
const TOLD_AT_ONCE: usize = 32;
/// How often cutoffs move by themselves.
const EVERY: Duration = Duration::from_secs(60);

/// How often the time is noted, also where nothing expires: the first retention is set by a clock that may be wrong too.
const NOTED_EVERY: i64 = Timestamp::DAY / 144;

/// How long a node may take to tell its time.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// The cutoffs of all shards.
pub(crate) struct Cutoffs {
    cluster: Weak<Cluster>,
    clock: SteadyClock,
    /// What every shard has been told since the start; its lock keeps them in order.
    told: tokio::sync::Mutex<HashMap<DatabaseId, Timestamp>>,
}

impl Cutoffs {
    pub(crate) fn new(cluster: Weak<Cluster>, clock: SteadyClock) -> Arc<Cutoffs> {
        Arc::new(Cutoffs { cluster, clock, told: tokio::sync::Mutex::default() })
    }

    /// Moves them up to now; returns when every shard that runs has applied them. One that cannot be told now is told by the next move,
    /// or by whoever leads it next: the rows are hidden all the same.
    ///
    /// With `only`, that of the database of this name: the others move each minute.
    pub(crate) async fn advance(&self, only: Option<&str>) -> Result<()> {
        let mut told = self.told.lock().await;
        let cluster = self.cluster.upgrade().ok_or(Error::ShuttingDown)?;
        let state = cluster.metadata.state().clone();
        let is_noted = state.time.is_some_and(|noted| self.own_time().0.saturating_sub(noted.0) < NOTED_EVERY);
        if is_noted && state.cutoffs.is_empty() && state.catalog.databases.values().all(|database| database.retention_ns.is_none()) {
            return Ok(());
        }
        let now = self.now(&cluster).await?;
        if !is_noted {
            cluster.metadata.decide(Command::Time { now }).await?;
        }
        // After the time was taken: a retention counts only if it still held then. A node that has stood still may know one that was
        // lifted long ago, and take itself for the leader.
        cluster.metadata.refresh().await?;
        let state = cluster.metadata.state().clone();
        let moving = state.catalog.databases.values().filter(|database| only.is_none_or(|name| *database.name == *name));
        let moving = moving.filter_map(|database| {
            let cutoff = Timestamp(now.0.saturating_sub(database.retention_ns?));
            let moves = state.cutoffs.get(&database.id).is_none_or(|&before| before < cutoff);
            moves.then_some(Command::Cutoff { database: database.id, cutoff })
        });
        // Asked for together they are decided together, by an entry or two.
        try_join_all(moving.map(|command| cluster.metadata.decide(command))).await?;
        let cutoffs = cluster.metadata.state().cutoffs.clone();
        told.retain(|database, _| cutoffs.contains_key(database));
        let is_news = |(database, cutoff): &(DatabaseId, Timestamp)| told.get(database).is_none_or(|before| before < cutoff);
        let news: Vec<(DatabaseId, Timestamp)> = cutoffs.iter().map(|(&database, &cutoff)| (database, cutoff)).filter(is_news).collect();
        // One that has stopped is told when it starts again.
        let telling = cluster.shards_that_run().into_iter().map(|shard| {
            let (cluster, news) = (&cluster, &news);
            async move {
                // A shard that nobody leads is waited for once, not for each database, and holds up no other.
                for some in news.chunks(TOLD_AT_ONCE) {
                    try_join_all(some.iter().map(|&(database, cutoff)| cluster.propose(shard, Entry::Retention { database, cutoff })))
                        .await?;
                }
                Ok(())
            }
        });
        match join_all(telling).await.into_iter().collect::<Result<()>>() {
            Ok(()) => told.extend(news),
            Err(error) => tracing::warn!(%error, "a shard is told later which rows are too old"),
        }
        Ok(())
    }

    /// This node's time.
    pub(crate) fn own_time(&self) -> Timestamp {
        self.clock.now()
    }

    /// The newest instant that the clocks of a majority of the storage nodes have reached.
    async fn now(&self, cluster: &Cluster) -> Result<Timestamp> {
        let Some(peers) = &cluster.peers else { return Ok(self.own_time()) };
        let nodes = cluster.nodes().into_iter().filter(|node| node.roles.storage && node.state != NodeState::Gone);
        let storage: Vec<NodeId> = nodes.map(|node| node.id).collect();
        let clocks = join_all(storage.iter().map(|&node| async move {
            if node == peers.me() {
                return Some(self.own_time());
            }
            let call = peers.call(node, Lane::Asks, "/peer/v1/clock", Bytes::new());
            let answer = tokio::time::timeout(ASK_TIMEOUT, call).await.ok()?.ok()?;
            std::str::from_utf8(&answer).ok()?.parse().ok().map(Timestamp)
        }));
        let clocks: Vec<Timestamp> = clocks.await.into_iter().flatten().collect();
        let told = clocks.len();
        reached(clocks, storage.len()).ok_or_else(|| Error::Unreachable {
            node: "the clocks of a majority of the storage nodes".to_owned(),
            why: format!("{told} of {} told their time", storage.len()),
        })
    }

    /// Moves them once a minute, until the runtime ends.
    pub(crate) async fn keep_moving(self: Arc<Cutoffs>) {
        let mut ticks = tokio::time::interval(EVERY);
        ticks.tick().await;
        loop {
            ticks.tick().await;
            // One node of the cluster is enough: the one that leads the metadata group.
            match self.cluster.upgrade() {
                None => return,
                Some(cluster) if !cluster.metadata.leads() => continue,
                Some(_) => {}
            }
            if let Err(error) = self.advance(None).await {
                tracing::warn!(%error, "cutoffs did not move; tried again in a minute");
            }
        }
    }
}

/// The newest instant that a majority of so many clocks have reached, by those that were told.
fn reached(mut clocks: Vec<Timestamp>, of: usize) -> Option<Timestamp> {
    clocks.sort_unstable_by(|a, b| b.cmp(a));
    clocks.get(of / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_wrong_clock_moves_nothing() {
        let of = |clocks: &[i64], of| reached(clocks.iter().copied().map(Timestamp).collect(), of).map(|t| t.0);
        assert_eq!(of(&[10], 1), Some(10));
        assert_eq!(of(&[10, 11, 9_999], 3), Some(11));
        assert_eq!(of(&[10, 9_999], 3), Some(10));
        assert_eq!(of(&[-5, 10, 11], 3), Some(10));
        assert_eq!(of(&[9_999], 3), None, "one of three says nothing");
        assert_eq!(of(&[10, 11], 4), None);
    }
}
