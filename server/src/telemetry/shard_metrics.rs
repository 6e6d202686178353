//! Per-shard metrics of this node's replicas, collected on each scrape.

use std::sync::Arc;

use cluster::Cluster;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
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

impl Collector for ShardMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let node_name = &self.cluster.this_node().name;
        let statuses = self.cluster.status_service().shard_status();
        let open_replicas: Vec<_> = statuses
            .iter()
            .filter_map(|status| Some((status, status.applied?.0)))
            .collect();
        // A replica that failed to open reports only `alluvium_shard_stopped`.
        let local_replicas: Vec<_> = statuses
            .iter()
            .filter(|status| status.applied.is_some() || status.stopped.is_some())
            .collect();
        if !local_replicas.is_empty() {
            let help = "1 if this node's replica of the shard has stopped because of corruption; other \
                 replicas are unaffected";
            let mut stopped = encoder.encode_descriptor(
                "alluvium_shard_stopped",
                help,
                None,
                MetricType::Gauge,
            )?;
            for status in local_replicas {
                let is_stopped = i64::from(status.stopped.is_some());
                stopped
                    .encode_family(&[("shard", status.shard.0.to_string())])?
                    .encode_gauge(&is_stopped)?;
            }
        }
        if open_replicas.is_empty() {
            return Ok(());
        }
        let mut applied = encoder.encode_descriptor(
            "alluvium_shard_applied_index",
            "Index of the last log entry applied by this node",
            None,
            MetricType::Gauge,
        )?;
        for (status, index) in &open_replicas {
            applied
                .encode_family(&[("shard", status.shard.0.to_string())])?
                .encode_gauge(&i64::try_from(*index).unwrap_or(i64::MAX))?;
        }
        let mut leader = encoder.encode_descriptor(
            "alluvium_shard_leader",
            "1 if this node is the leader of the shard",
            None,
            MetricType::Gauge,
        )?;
        for (status, _) in &open_replicas {
            let is_leader = i64::from(status.leader.as_ref() == Some(node_name));
            leader
                .encode_family(&[("shard", status.shard.0.to_string())])?
                .encode_gauge(&is_leader)?;
        }
        let help = "1 if this node's replica of the shard has no capacity for writes";
        let mut stalled =
            encoder.encode_descriptor("alluvium_shard_stalled", help, None, MetricType::Gauge)?;
        for (status, _) in &open_replicas {
            let is_stalled = i64::from(status.stalled.contains_key(node_name));
            stalled
                .encode_family(&[("shard", status.shard.0.to_string())])?
                .encode_gauge(&is_stalled)?;
        }
        let mut wal = encoder.encode_descriptor(
            "alluvium_shard_wal_bytes",
            "Size of the WAL segments in use, in bytes",
            None,
            MetricType::Gauge,
        )?;
        for (status, _) in &open_replicas {
            let bytes = i64::try_from(status.wal_bytes).unwrap_or(i64::MAX);
            wal.encode_family(&[("shard", status.shard.0.to_string())])?
                .encode_gauge(&bytes)?;
        }
        Ok(())
    }
}
