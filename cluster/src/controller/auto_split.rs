//! Automatic splits. Once per interval, the metadata leader collects the load of every storage node
//! and proposes the splits that `split_policy` chooses. `controller::split` executes them like
//! those of an operator.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::join_all;
use model::{NodeId, ShardId};
use tokio::time::Instant;

use super::poll_schedule::PROBE_BATCH_SIZE;
use super::split_policy::{Loads, Obstacle, SplitCandidate, plan_growth, plan_splits};
use crate::Result;
use crate::context::NodeContext;
use crate::metadata::MetadataClient;
use crate::routing::probe::PeerProbe;
use crate::state::command::{Command, CommandResult};
use crate::state::{ClusterState, placement_policy};

/// Starts splits of large and busy shards, while this node leads the metadata group.
#[derive(Clone)]
pub(crate) struct AutoSplitController {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) metadata: Arc<MetadataClient>,
    pub(crate) probe: Arc<PeerProbe>,
}

impl AutoSplitController {
    /// Runs until the task is aborted.
    pub(crate) async fn run(self) {
        let options = self.context.options.splits;
        if !options.is_enabled() {
            return;
        }

        let mut previous = Loads::new();
        let mut previous_at = Instant::now();
        loop {
            tokio::time::sleep(options.interval).await;
            if !self.metadata.is_leader() {
                previous.clear();
                self.context.metrics.postponed_splits.set(0);
                continue;
            }

            let current = self.collect_loads().await;
            let at = Instant::now();
            let state = self.metadata.state().clone();
            let candidates = plan_splits(&options, &state, &previous, &current, at - previous_at);
            // The balancer starts the splits for new nodes.
            let for_new_nodes = plan_growth(&options, &state, &current, current.len());
            self.report_obstacles(candidates.iter().chain(&for_new_nodes));

            for candidate in candidates.iter().filter(|c| c.obstacle.is_none()) {
                if let Err(error) = self.start_split(&state, candidate).await {
                    let shard = candidate.shard;
                    tracing::info!(%shard, %error, "failed to start automatic split");
                    break;
                }
            }
            (previous, previous_at) = (current, at);
        }
    }

    /// Returns the loads of the active storage nodes that respond.
    async fn collect_loads(&self) -> Loads {
        let nodes = self.metadata.state().nodes.clone();
        let storage_nodes: Vec<NodeId> = nodes
            .keys()
            .copied()
            .filter(|node| !placement_policy::is_departing(&nodes, node))
            .collect();
        probe_loads(&self.probe, &storage_nodes).await
    }

    /// Proposes to split a shard in the middle of its range.
    pub(super) async fn start_split(
        &self,
        state: &ClusterState,
        candidate: &SplitCandidate,
    ) -> Result<()> {
        let shard = candidate.shard;
        let Some(range) = state
            .shards
            .as_ref()
            .and_then(|map| map.range_of_shard(shard))
        else {
            return Ok(());
        };

        // The version makes the command fail if the shard was split after it was measured.
        let command = Command::StartSplit {
            shard,
            at: range.midpoint(),
            version: range.version,
            requested_at: self.context.now(),
        };
        if let CommandResult::SplitStarted { child } = self.metadata.propose(command).await? {
            self.context.metrics.automatic_splits.inc();
            tracing::info!(
                %shard,
                %child,
                bytes = candidate.load.bytes,
                rows_per_second = candidate.load.rows_per_second,
                "splitting shard automatically"
            );
        }
        Ok(())
    }

    /// Logs one line for each obstacle that may need an operator.
    fn report_obstacles<'a>(&self, candidates: impl Iterator<Item = &'a SplitCandidate>) {
        let mut postponed: BTreeMap<Obstacle, Vec<ShardId>> = BTreeMap::new();
        let mut seen = BTreeSet::new();
        for candidate in candidates {
            if let Some(obstacle) = candidate.obstacle.filter(|o| *o != Obstacle::Queued)
                && seen.insert(candidate.shard)
            {
                postponed.entry(obstacle).or_default().push(candidate.shard);
            }
        }
        let total: usize = postponed.values().map(Vec::len).sum();
        self.context.metrics.postponed_splits.set(total as i64);
        for (obstacle, shards) in postponed {
            tracing::warn!(
                shard = %shards[0],
                other_shards = shards.len() - 1,
                "automatic split postponed: {obstacle}"
            );
        }
    }
}

/// Returns the loads of those of `nodes` that respond.
pub(super) async fn probe_loads(probe: &PeerProbe, nodes: &[NodeId]) -> Loads {
    let mut loads = Loads::new();
    for batch in nodes.chunks(PROBE_BATCH_SIZE) {
        let mut probes = Vec::with_capacity(batch.len());
        for &node in batch {
            probes.push(probe.load(node));
        }
        for (&node, load) in batch.iter().zip(join_all(probes).await) {
            loads.extend(load.map(|load| (node, load)));
        }
    }
    loads
}
