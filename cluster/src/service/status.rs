//! Per-node and cluster-wide shard statistics for `system.shards` and `system.files`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use model::{Epoch, LogIndex, NodeId, ShardId, TableId, Term};
use serde::{Deserialize, Serialize};
use storage::HashRange;
use storage::file_meta::{FileMeta, object_key};
use storage::tombstone::TimeSet;

use crate::context::NodeContext;
use crate::controller::node_health::NodeHealth;
use crate::data_dir::blocking::run_blocking;
use crate::metadata::MetadataClient;
use crate::replica_manager::{ReplicaManager, ReplicaSlot, RunningReplica};
use crate::routing::ShardRouter;
use crate::rpc::call::{Json, peer_calls};
use crate::service::replication::{Replication, VoterProblem};
use crate::state::ClusterState;
use crate::state::node_info::NodeState;
use crate::state::operations::OperationKind;
use crate::state::shard_map::{ShardMap, ShardRange};
use crate::{LostObject, Result, StoreConflict};

peer_calls! {
    /// See [`StatusService::handle_status`].
    GetStats: "status" on Requests, Option<Json<Arc<ShardMap>>> => Json<NodeStats>;
    /// The same without files.
    GetReplicaStats: "replica-status" on Requests, () => Json<NodeStats>;
}

/// Time to wait for a node's statistics before omitting it from the result.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// The same timeout when the node may first have to count billions of rows. A dead node is detected
/// much sooner.
const COUNT_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of lost objects that a node reports.
const MAX_LOST_OBJECTS: usize = 1_000;

/// One row of `system.shards`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ShardStatus {
    /// The shard.
    pub shard: ShardId,
    /// First routing hash.
    pub hash_start: u64,
    /// Last routing hash, inclusive.
    pub hash_last: u64,
    /// The name of the leader, if any.
    pub leader: Option<String>,
    /// The nodes whose replicas are voters, which may differ from the desired placement.
    pub replicas: Vec<String>,
    /// The current term.
    pub term: Term,
    /// The last applied index.
    pub applied: Option<LogIndex>,
    /// The last index synced on the reporting node.
    pub durable: Option<LogIndex>,
    /// Rows in memtables.
    pub rows_in_memory: u64,
    /// Bytes of log segments in use.
    pub wal_bytes: u64,
    /// The reason why the shard has stopped, if it has. In cluster-wide results, lists each stopped
    /// replica with its node; the other replicas keep running.
    pub stopped: Option<String>,
    /// The nodes whose replicas currently cannot accept writes, with the reason for each.
    pub stalled: BTreeMap<String, String>,
    /// The state of the voters; `None` if the reporting node is not the leader.
    pub replication: Option<Replication>,
    /// The period for which retries with an `Idempotency-Key` are deduplicated, in seconds.
    pub idempotency_window_seconds: u64,
    /// Deletes whose rows may still be in a memtable or file.
    pub tombstones: u64,
}

/// Problems that do not belong to a single shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterHealth {
    /// The state of the metadata group's voters, if its leader reported it.
    pub metadata: Option<Replication>,
    /// The nodes that are not ready, by name, each with the reason.
    pub unready: BTreeMap<String, String>,
    /// The nodes that are excluded because their data has diverged from the reporting nodes', by name,
    /// each with the name of the node whose disk was rolled back.
    pub diverged: BTreeMap<String, String>,
    /// Set while another copy of the cluster's data has the object store.
    #[serde(default)]
    pub object_store_conflict: Option<StoreConflict>,
    /// The lost objects, sorted by URL. Each node reports at most 1,000.
    #[serde(default)]
    pub lost_objects: Vec<LostObject>,
    /// The materialized views whose latest refresh failed, by database and name, with the error of
    /// one shard.
    #[serde(default)]
    pub failed_views: BTreeMap<String, BTreeMap<String, String>>,
}

/// One node's statistics for its shards.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct NodeStats {
    shards: Vec<ShardStatus>,
    files: Vec<(ShardId, FileMeta)>,
    /// The epoch of the node's shard map at the time.
    epoch: Epoch,
    health: ClusterHealth,
}

/// The shard statuses and files of the entire cluster.
type ClusterStats = (Vec<ShardStatus>, Vec<(ShardId, FileMeta)>);

/// The files that a node reports. They are most of its report.
enum FileReport {
    None,
    /// The files as the manifests list them.
    Listed,
    /// The files, each with only the rows that belong to its shard under this map.
    Counted(Arc<ShardMap>),
}

/// Reports the status of shards and their files.
pub struct StatusService {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) metadata: Arc<MetadataClient>,
    pub(crate) replicas: Arc<ReplicaManager>,
    pub(crate) router: Arc<ShardRouter>,
    pub(crate) node_health: Arc<NodeHealth>,
}

impl StatusService {
    /// Returns the status of every shard for `system.shards`, with the statistics of the local
    /// replicas.
    pub fn shard_status(&self) -> Vec<ShardStatus> {
        self.status_of(|_| true)
    }

    /// Returns the status of the shards that have a replica on this node.
    fn replica_status(&self) -> Vec<ShardStatus> {
        self.status_of(|shard| self.replicas.get(shard).is_some())
    }

    fn status_of(&self, is_selected: impl Fn(ShardId) -> bool) -> Vec<ShardStatus> {
        let state = self.metadata.state().clone();
        let name = |node: NodeId| state.display_name(node);

        // Do not report an open failure for a replica that is assigned elsewhere.
        let is_assigned = |shard: ShardId| {
            state
                .placements
                .get(&shard)
                .is_some_and(|placement| placement.replicas.contains(&self.context.node_id()))
        };

        let status = |range: &ShardRange| {
            let mut status = ShardStatus {
                shard: range.shard,
                hash_start: range.start,
                hash_last: range.last,
                leader: self.router.leader(range.shard).map(name),
                replicas: self
                    .current_voters(&state, range.shard)
                    .into_iter()
                    .map(name)
                    .collect(),
                term: Term(0),
                applied: None,
                durable: None,
                rows_in_memory: 0,
                wal_bytes: 0,
                stopped: None,
                stalled: BTreeMap::new(),
                replication: None,
                idempotency_window_seconds: 0,
                tombstones: 0,
            };

            match self
                .replicas
                .get(range.shard)
                .as_ref()
                .map(|slot| &slot.state)
            {
                None => {}
                Some(Err(failure)) => {
                    status.stopped = is_assigned(range.shard).then(|| failure.reason.clone());
                    status.leader = None;
                }
                Some(Ok(RunningReplica { replica, .. })) => {
                    let stats = replica.store().stats();
                    status.stopped = replica.stop_reason();
                    if status.stopped.is_some() || replica.is_partitioned() {
                        status.leader = None;
                    }

                    status.stalled.extend(
                        replica
                            .stall_reason()
                            .map(|reason| (self.context.local_node.name.clone(), reason)),
                    );
                    status.replication = replica
                        .voter_lags()
                        .filter(|_| status.stopped.is_none())
                        .map(|lags| Replication::of_shard(&state, range.shard, &lags));
                    status.idempotency_window_seconds =
                        replica.store().idempotency_window().as_secs();

                    status.term = replica.term();
                    status.applied = stats.applied;
                    status.durable = replica.log().durable_index();
                    status.rows_in_memory = stats.memtable_rows;
                    status.tombstones = stats.tombstones;
                    status.wal_bytes = replica.log().bytes();
                }
            }
            status
        };

        self.metadata
            .shard_map()
            .ranges
            .iter()
            .filter(|range| is_selected(range.shard))
            .map(status)
            .collect()
    }

    /// Returns the voters of a shard, as far as this node knows. The nodes in its placement may not
    /// have any data yet.
    fn current_voters(&self, state: &ClusterState, shard: ShardId) -> Vec<NodeId> {
        let placed = state
            .placements
            .get(&shard)
            .map(|placement| placement.replicas.clone())
            .unwrap_or_default();

        let slot = self.replicas.get(shard);
        let mut voters: Vec<NodeId> = slot
            .and_then(|slot| {
                Some(
                    slot.replica()
                        .ok()?
                        .raft()
                        .voter_ids()
                        .map(NodeId)
                        .collect(),
                )
            })
            .unwrap_or_default();
        if voters.is_empty() {
            return state
                .operations
                .running(OperationKind::Move, shard)
                .map_or(placed, |operation| operation.from.clone());
        }

        voters.sort_by_key(|node| {
            placed
                .iter()
                .position(|placed| placed == node)
                .unwrap_or(placed.len())
        });
        voters
    }

    /// Collects cluster-wide statistics for `system.shards`.
    ///
    /// Each shard is reported as seen by its leader or, if it has none, by its most advanced
    /// replica. Stopped and stalled replicas, which the leader does not know about, are merged in.
    /// Nodes that do not respond in time are omitted.
    pub async fn cluster_shard_stats(&self) -> Vec<ShardStatus> {
        self.cluster_health().await.0
    }

    /// Like [`cluster_shard_stats`](Self::cluster_shard_stats), with the health of the cluster.
    pub async fn cluster_health(&self) -> (Vec<ShardStatus>, ClusterHealth) {
        let merged = self
            .gather_stats(self.local_stats(), FileReport::None)
            .await;
        (merged.shards, merged.health)
    }

    /// Estimates the number of flushed rows of `table` in `times` from the manifests, if a lost
    /// object has some of them. Returns `None` if they can be counted instead.
    pub async fn estimate_rows_with_lost(&self, table: TableId, times: &TimeSet) -> Option<u64> {
        if !self.metadata.state().claims.has_used_store()
            || self.cluster_health().await.1.lost_objects.is_empty()
        {
            return None;
        }
        let stats = self
            .gather_stats(self.local_stats_with_files(), FileReport::Listed)
            .await;

        // The halves of a split share files.
        let rows_by_path: BTreeMap<&str, u64> = stats
            .files
            .iter()
            .filter(|(_, file)| file.table == table)
            .map(|(_, file)| (file.path.as_str(), file.estimate_rows_in(times)))
            .filter(|(_, rows)| *rows > 0)
            .collect();
        let lost = &stats.health.lost_objects;
        let mut keys = rows_by_path.keys().filter_map(|path| object_key(path));
        keys.any(|key| lost.iter().any(|lost| lost.object.ends_with(key)))
            .then(|| rows_by_path.values().sum())
    }

    /// Returns what this node knows of the cluster's health without contacting others.
    pub fn local_health(&self) -> ClusterHealth {
        let state = self.metadata.state();
        let name = || self.context.local_node.name.clone();
        ClusterHealth {
            metadata: self
                .metadata
                .voter_lags()
                .map(|lags| Replication::of_metadata(&state, &lags)),
            unready: self
                .node_health
                .unready_reason()
                .map(|reason| (name(), reason))
                .into_iter()
                .collect(),
            diverged: self
                .context
                .histories
                .iter()
                .flat_map(|histories| histories.conflicts())
                .filter(|(node, _)| !state.is_removed(*node) && !state.is_replaced(*node))
                .map(|(node, rolled_back)| {
                    (state.display_name(node), state.display_name(rolled_back))
                })
                .collect(),
            object_store_conflict: self
                .replicas
                .object_store
                .as_ref()
                .and_then(|store| store.conflict()),
            lost_objects: self.lost_objects(&state),
            failed_views: self.failed_views(&state),
        }
    }

    /// Returns the [failed views](ClusterHealth::failed_views) of the shards that this node leads.
    fn failed_views(&self, state: &ClusterState) -> BTreeMap<String, BTreeMap<String, String>> {
        let mut failed: BTreeMap<String, BTreeMap<String, String>> = BTreeMap::new();
        for replica in self.replicas.running() {
            for (&id, error) in replica.view_failures().lock().iter() {
                if let Some((database, view)) = state.catalog.table(id)
                    && state.catalog.is_visible(id)
                    && replica.raft().is_leader()
                {
                    let error = format!("shard {}: {error}", replica.shard());
                    let views = failed.entry(database.name.to_string()).or_default();
                    views.insert(view.name.to_string(), error);
                }
            }
        }
        failed
    }

    /// Returns the lost objects of the local replicas.
    fn lost_objects(&self, state: &ClusterState) -> Vec<LostObject> {
        let Some(store) = &self.replicas.object_store else {
            return Vec::new();
        };

        // The halves of a split share objects.
        let mut files = BTreeMap::new();
        for replica in self.replicas.running() {
            let lost = replica.store().lost_files().into_iter();
            files.extend(lost.map(|lost| (lost.file.path.clone(), lost)));
        }

        files
            .into_values()
            .take(MAX_LOST_OBJECTS)
            .map(|lost| LostObject::new(&store.url, lost, &state.catalog))
            .collect()
    }

    /// Like [`cluster_shard_stats`](Self::cluster_shard_stats), for `system.files`: each file's row
    /// count includes only the rows of its shard. After a split, the first call has to count them.
    pub async fn cluster_file_stats(&self) -> Result<ClusterStats> {
        loop {
            // All nodes use the same map, so that each row is attributed to exactly one shard
            // during a split.
            let map = self.metadata.shard_map();
            let own = self.local_stats_for_map(&map).await?;
            let merged = self
                .gather_stats(own, FileReport::Counted(map.clone()))
                .await;
            // A node with a newer map may already have discarded rows that belong to another shard
            // under that map, so retry. After metadata recovery, however, a node may report a newer
            // map that this node will never receive.
            if merged.epoch <= map.epoch
                || self.metadata.refresh().await.is_err()
                || self.metadata.shard_map().epoch <= map.epoch
            {
                return Ok((merged.shards, merged.files));
            }
        }
    }

    /// Requests statistics from the other nodes, and merges them with `own`.
    async fn gather_stats(&self, own: NodeStats, files: FileReport) -> NodeStats {
        let Some(peers) = &self.context.peers else {
            let shards = self.shard_status();
            return NodeStats { shards, ..own };
        };

        let omits_files = matches!(files, FileReport::None);
        let (map, timeout) = match files {
            FileReport::Counted(map) => (Some(map), COUNT_TIMEOUT),
            FileReport::None | FileReport::Listed => (None, STATUS_TIMEOUT),
        };
        let map = &map;

        let holders = self.metadata.state().replica_holders();
        let others = self.metadata.nodes().into_iter().filter(|node| {
            holders.contains(&node.id) && node.id != peers.me() && node.state != NodeState::Gone
        });
        let calls = others.map(|node| async move {
            let call = async {
                if omits_files {
                    peers.request(node.id, GetReplicaStats, &()).await
                } else {
                    peers.request(node.id, GetStats, map).await
                }
            };
            Some((node.name, peers.timeouts().run(timeout, call).await?.ok()?))
        });

        let mut reports = vec![(self.context.local_node.name.clone(), own)];
        reports.extend(join_all(calls).await.into_iter().flatten());

        let mut by_shard: BTreeMap<ShardId, Vec<(&String, &ShardStatus)>> = BTreeMap::new();
        for (name, stats) in &reports {
            for status in &stats.shards {
                by_shard
                    .entry(status.shard)
                    .or_default()
                    .push((name, status));
            }
        }

        let mut shards = self.shard_status();
        let mut sources: BTreeMap<ShardId, &String> = BTreeMap::new();
        for status in &mut shards {
            let replicas = by_shard.remove(&status.shard).unwrap_or_default();
            sources.extend(merge_replicas(status, &replicas).map(|name| (status.shard, name)));
        }

        let mut files = Vec::new();
        for (name, stats) in &reports {
            let own = stats.files.iter();
            files.extend(
                own.filter(|(shard, _)| sources.get(shard) == Some(&name))
                    .cloned(),
            );
        }
        files.sort_by_key(|(shard, _)| *shard);

        let epoch = reports
            .iter()
            .map(|(_, stats)| stats.epoch)
            .fold(self.metadata.shard_map().epoch, Epoch::max);
        let mut health = ClusterHealth::default();
        for (_, stats) in reports {
            // A deposed leader reaches fewer voters than the current one.
            health.metadata = health
                .metadata
                .into_iter()
                .chain(stats.health.metadata)
                .max_by_key(Replication::healthy);
            health.unready.extend(stats.health.unready);
            health.diverged.extend(stats.health.diverged);
            health.lost_objects.extend(stats.health.lost_objects);
            for (database, views) in stats.health.failed_views {
                let all = health.failed_views.entry(database).or_default();
                all.extend(views);
            }
            health.object_store_conflict = health
                .object_store_conflict
                .or(stats.health.object_store_conflict);
        }
        health.lost_objects.sort_by(|a, b| a.object.cmp(&b.object));
        health.lost_objects.dedup_by(|a, b| a.object == b.object);

        NodeStats {
            shards,
            files,
            epoch,
            health,
        }
    }

    /// Returns this node's statistics for a peer. If the request contains a shard map, file row
    /// counts are computed by that map.
    pub(crate) async fn handle_status(&self, map: Option<Arc<ShardMap>>) -> Result<NodeStats> {
        match map {
            Some(map) => self.local_stats_for_map(&map).await,
            None => Ok(self.local_stats_with_files()),
        }
    }

    /// Returns the statistics of this node's replicas, without their files.
    pub(crate) fn local_stats(&self) -> NodeStats {
        NodeStats {
            shards: self.replica_status(),
            files: Vec::new(),
            epoch: self.metadata.shard_map().epoch,
            health: self.local_health(),
        }
    }

    fn local_stats_with_files(&self) -> NodeStats {
        let mut stats = self.local_stats();
        stats.files = self.files();
        stats
    }

    /// Returns this node's statistics, counting only the rows of each file that belong to its shard
    /// under `map`.
    async fn local_stats_for_map(&self, map: &ShardMap) -> Result<NodeStats> {
        // Read in this order: a node that leads a shard has all of its files a moment later, and it
        // learns a map before it discards any rows because of it.
        let shards = self.replica_status();

        let store_of = |slot: &Arc<ReplicaSlot>| {
            let range = map.range_of_shard(slot.shard)?;
            let running = slot.state.as_ref().ok()?;
            let range = HashRange {
                start: range.start,
                last: range.last,
                version: range.version,
            };
            Some((
                slot.shard,
                range,
                running.replica.store().clone(),
                running.maintenance.cancelled().clone(),
            ))
        };
        let stores: Vec<_> = self.replicas.all().iter().filter_map(store_of).collect();

        let catalog = self.metadata.catalog();
        let files = run_blocking(move || {
            let mut files = Vec::new();
            for (shard, range, store, stopped) in stores {
                files.extend(
                    store
                        .files_in_range(range, &catalog, &stopped)?
                        .into_iter()
                        .map(|file| (shard, file)),
                );
            }
            Ok(files)
        })
        .await?;

        Ok(NodeStats {
            shards,
            files,
            epoch: self.metadata.shard_map().epoch,
            health: self.local_health(),
        })
    }

    /// Returns the free space in bytes on the disk of this node's data directory.
    pub fn disk_free_bytes(&self) -> u64 {
        self.context.disk_space.free_bytes()
    }

    /// Returns the files of the local replicas, for `system.files`.
    pub fn files(&self) -> Vec<(ShardId, FileMeta)> {
        let slots = self.replicas.all();
        let running = slots.iter().filter_map(|slot| slot.state.as_ref().ok());
        running
            .flat_map(|s| {
                s.replica
                    .store()
                    .files()
                    .into_iter()
                    .map(|file| (s.replica.shard(), file))
            })
            .collect()
    }
}

/// Completes this node's `status` of a shard with the reports of its `replicas`, by node name. Returns
/// the node whose report it has taken over.
fn merge_replicas<'a>(
    status: &mut ShardStatus,
    replicas: &[(&'a String, &ShardStatus)],
) -> Option<&'a String> {
    let mut leaders = replicas.iter();
    let leader = leaders.find(|(name, replica)| replica.leader.as_ref() == Some(name));
    let started = replicas
        .iter()
        .filter(|(_, replica)| replica.applied.is_some());
    let best = leader.or_else(|| started.max_by_key(|(_, replica)| replica.applied));
    if let Some((_, best)) = best {
        // Keep this node's ranges, which together cover the hash space. The leader's map may briefly
        // differ.
        *status = ShardStatus {
            hash_start: status.hash_start,
            hash_last: status.hash_last,
            ..ShardStatus::clone(best)
        };
    }

    let mut stopped = Vec::new();
    status.stalled.clear();
    for (name, replica) in replicas {
        status.stalled.extend(replica.stalled.clone());
        if let Some(reason) = &replica.stopped {
            stopped.push(format!("{name}: {reason}"));
            if let Some(replication) = &mut status.replication {
                replication.report_problem(name, VoterProblem::Stopped);
            }
        }
    }
    status.stopped = (!stopped.is_empty()).then(|| stopped.join("; "));
    best.map(|(name, _)| *name)
}
