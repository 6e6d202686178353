//! Per-shard metrics of this node's replicas, collected on each scrape.

use std::sync::Arc;

use cluster::backup::BackupState;
use cluster::{Cluster, ShardStatus, VoterStatus};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder};
use prometheus_client::metrics::MetricType;

/// Collector for the `alluvium_shard_*` metrics. Cardinality is limited by the number of replicas
/// on this node.
pub(crate) struct ShardMetrics {
    cluster: Arc<Cluster>,
}

impl ShardMetrics {
    /// Creates a collector for this node's replicas.
    pub(crate) fn new(cluster: Arc<Cluster>) -> ShardMetrics {
        ShardMetrics { cluster }
    }
}

impl std::fmt::Debug for ShardMetrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ShardMetrics")
    }
}

/// The label values and the value of one sample.
type Sample = (Vec<(&'static str, String)>, f64);

/// Encodes a gauge family, unless it has no samples.
fn encode_gauges(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    samples: Vec<Sample>,
) -> std::fmt::Result {
    if samples.is_empty() {
        return Ok(());
    }
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
    for (labels, value) in samples {
        if labels.is_empty() {
            encode_value(&mut family, value)?
        } else {
            encode_value(&mut family.encode_family(&labels)?, value)?
        }
    }
    Ok(())
}

fn encode_value(sample: &mut MetricEncoder<'_>, value: f64) -> std::fmt::Result {
    if value.fract() == 0.0 {
        sample.encode_gauge(&(value as i64))
    } else {
        sample.encode_gauge(&value)
    }
}

impl Collector for ShardMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let node_name = &self.cluster.this_node().name;
        let mut statuses = self.cluster.status_service().shard_status();
        statuses.retain(|status| status.applied.is_some() || status.stopped.is_some());

        let label = |status: &ShardStatus| ("shard", status.shard.to_string());
        let per_shard = |value: &dyn Fn(&ShardStatus) -> Option<u64>| -> Vec<Sample> {
            statuses
                .iter()
                .filter_map(|status| Some((vec![label(status)], value(status)? as f64)))
                .collect()
        };
        // A replica that failed to open reports only `alluvium_shard_stopped`.
        let per_open_shard = |value: &dyn Fn(&ShardStatus) -> u64| {
            per_shard(&|status| status.applied.map(|_| value(status)))
        };

        let per_voter = |value: &dyn Fn(&VoterStatus) -> f64| -> Vec<Sample> {
            let voters = statuses
                .iter()
                .filter_map(|status| Some((status, &status.replication.as_ref()?.voters)));
            voters
                .flat_map(|(status, voters)| {
                    voters.iter().map(move |voter| {
                        (
                            vec![label(status), ("replica", voter.node.clone())],
                            value(voter),
                        )
                    })
                })
                .collect()
        };

        let health = self.cluster.status_service().local_health();
        let unlabeled =
            |value: Option<u64>| Vec::from_iter(value.map(|value| (Vec::new(), value as f64)));
        let backups = self.cluster.backup_service().history();
        let backups_in =
            |state: BackupState| backups.iter().filter(move |b| b.progress.state == state);
        let last_backup = backups_in(BackupState::Complete).next_back();

        let families = [
            (
                "alluvium_shard_stopped",
                "1 if this node's replica of the shard has stopped because of corruption; other \
                 replicas are unaffected",
                per_shard(&|status| Some(status.stopped.is_some().into())),
            ),
            (
                "alluvium_shard_applied_index",
                "Index of the last log entry applied by this node",
                per_shard(&|status| Some(status.applied?.0)),
            ),
            (
                "alluvium_shard_leader",
                "1 if this node is the leader of the shard",
                per_open_shard(&|status| (status.leader.as_ref() == Some(node_name)).into()),
            ),
            (
                "alluvium_shard_stalled",
                "1 if this node's replica of the shard has no capacity for writes",
                per_open_shard(&|status| status.stalled.contains_key(node_name).into()),
            ),
            (
                "alluvium_shard_wal_bytes",
                "Size of the WAL segments in use, in bytes",
                per_open_shard(&|status| status.wal_bytes),
            ),
            (
                "alluvium_shard_idempotency_window_seconds",
                "Period for which a retry with an Idempotency-Key is deduplicated",
                per_open_shard(&|status| status.idempotency_window_seconds),
            ),
            (
                "alluvium_shard_tombstones",
                "Deletes whose rows compaction has yet to remove; the limit is 1,000",
                per_open_shard(&|status| status.tombstones),
            ),
            (
                "alluvium_shard_under_replicated",
                "1 if too few replicas of the shard are healthy; reported by its leader",
                per_shard(&|status| {
                    Some(status.replication.as_ref()?.is_under_replicated().into())
                }),
            ),
            (
                "alluvium_shard_replica_lag_entries",
                "Log entries that the replica has not acknowledged; reported by the leader",
                per_voter(&|voter| voter.lag_entries as f64),
            ),
            (
                "alluvium_shard_replica_last_contact_seconds",
                "Time since the replica last responded; reported by the leader",
                per_voter(&|voter| voter.last_contact_ms as f64 / 1e3),
            ),
            (
                "alluvium_metadata_under_replicated",
                "1 if a voter of the metadata group is unhealthy; reported by its leader",
                unlabeled(
                    health
                        .metadata
                        .map(|group| group.is_under_replicated().into()),
                ),
            ),
            (
                "alluvium_diverged_nodes",
                "Nodes that this node excludes because their data has diverged from its own",
                unlabeled(Some(health.diverged.len() as u64)),
            ),
            (
                "alluvium_tier_conflict",
                "1 if another copy of this node's data has used the object store",
                unlabeled(Some(health.object_store_conflict.is_some().into())),
            ),
            (
                "alluvium_tier_lost_objects",
                "Missing, corrupt or archived objects that this node's replicas need; at most 1,000",
                unlabeled(Some(health.lost_objects.len() as u64)),
            ),
            (
                "alluvium_disk_free_bytes",
                "Free space on the disk of the data directory",
                unlabeled(Some(self.cluster.status_service().disk_free_bytes())),
            ),
            (
                "alluvium_backup_last_success_timestamp_seconds",
                "Start time of the latest complete backup of the cluster; 0 if there is none",
                unlabeled(Some(last_backup.map_or(0, |backup| {
                    backup.started_at.0.max(0) as u64 / 1_000_000_000
                }))),
            ),
            (
                "alluvium_backup_last_copied_bytes",
                "Bytes that the latest complete backup copied",
                unlabeled(Some(last_backup.map_or(0, |b| b.progress.copied_bytes))),
            ),
            (
                "alluvium_backups_running",
                "Backups of the cluster that are running",
                unlabeled(Some(backups_in(BackupState::Running).count() as u64)),
            ),
            (
                "alluvium_retention_paused_databases",
                "Restored databases whose retention has not been resumed",
                unlabeled(Some(self.cluster.metadata().paused_databases().len() as u64)),
            ),
            (
                "alluvium_cluster_version",
                "Version that all nodes of the cluster use",
                unlabeled(Some(self.cluster.metadata().version().get().into())),
            ),
        ];

        families
            .into_iter()
            .try_for_each(|(name, help, samples)| encode_gauges(&mut encoder, name, help, samples))
    }
}
