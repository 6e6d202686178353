//! The configuration of a scan.

use std::collections::BTreeMap;
use std::sync::Arc;

use datafusion::arrow::datatypes::SchemaRef;
use model::{Epoch, NodeId, ShardId};
use serde::{Deserialize, Serialize};
use storage::scan::{DeviceRows, DeviceStarts, LatestRows, Neighbors, ScanDirection};
use storage::{ScanRequest, Statistic};

use crate::scan::series_filter::SeriesFilter;
use crate::scan::table_provider::ScanKind;
use crate::scan::template::ScanTemplate;
use crate::scan::time_filter::DynamicTimeFilter;

/// The configuration of a [`ShardScanExec`](super::ShardScanExec).
#[derive(Clone)]
pub(crate) struct ScanConfig {
    /// Qualified table name, for display.
    pub name: String,
    pub kind: ScanKind,
    /// The rows that [`ScanKind::LatestIfCached`] looks for.
    pub latest_rows: Arc<LatestRows>,
    /// The rows that [`ScanKind::Neighbors`] looks for.
    pub neighbors: Option<Arc<Neighbors>>,
    pub request: ScanRequest,
    /// The rows of `request` that the caller's scope hides.
    pub starts: Option<Arc<DeviceStarts>>,
    /// A predicate on tags. The scan may omit the series that fail it.
    pub series_filter: Option<SeriesFilter>,
    /// The statistics that the scan returns in place of rows, for several parts of each shard. If
    /// set, `schema` has their columns instead of those of the projection.
    pub summary: Option<Arc<[Statistic]>>,
    pub schema: SchemaRef,
    /// The shards, which are assigned to the partitions in turn. A scan with more shards than
    /// partitions must not be `ordered`.
    pub shards: Vec<ShardId>,
    /// Range version of each shard at planning time.
    pub versions: BTreeMap<ShardId, Epoch>,
    pub partitions: usize,
    /// The node that reads each shard. Shards not listed here follow the query's placement.
    pub nodes: BTreeMap<ShardId, NodeId>,
    /// Upper bound on the row count of each shard, if known.
    pub row_estimates: Vec<Option<u64>>,
    /// The expected number of devices, if the scan returns the routing tag and all shards are local.
    pub device_estimate: Option<u64>,
    /// The source of `request` and `shards`. Only the node that planned the scan has it.
    pub template: Option<Arc<ScanTemplate>>,
    /// See [`ScanResources::tasks_for`](crate::scan::resources::ScanResources::tasks_for).
    pub tasks: usize,
    /// Number of column decoders that reading in series order needs. It is known only on the node
    /// that planned the scan, and only if all shards were on that node.
    pub local_decoders: Option<usize>,
    /// Whether the scan can be read in series order: the node has the memory, and for latest rows,
    /// every node sorts them.
    pub can_merge: bool,
    pub limit: Option<usize>,
    /// Whether the scan declares its ordering by tags and time. Ignored for a time-ordered scan.
    pub ordered: bool,
    /// Set if the scan returns its rows [by device](super::ShardScanExec::with_device_order). It is
    /// then not `ordered`.
    pub by_device: Option<DeviceOrder>,
    /// Number of partitions that can read by device at once. Only the node that planned the scan
    /// knows it.
    pub max_device_partitions: usize,
    /// Direction of a time-ordered scan, or `None` to read in order of tags and time.
    pub time_order: Option<ScanDirection>,
    /// Dynamic filters from the operators above. Only a time-ordered scan uses them.
    pub time_filter: DynamicTimeFilter,
}

/// The options of a scan by device.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct DeviceOrder {
    pub rows: DeviceRows,
    /// Whether the rows without a device precede the others.
    pub nulls_first: bool,
}

impl ScanConfig {
    /// Returns the rows that the scan returns, if it is by device.
    pub(super) fn device_rows(&self) -> Option<DeviceRows> {
        self.by_device.map(|order| order.rows)
    }

    /// Returns whether the partitions can read all shards in the declared order.
    pub(super) fn has_enough_partitions(&self) -> bool {
        self.shards.len() <= self.partitions || (self.partitions > 0 && !self.ordered)
    }

    /// Returns whether several partitions can each read a part of a shard.
    pub(crate) fn is_divisible(&self) -> bool {
        self.kind == ScanKind::All
            && !self.ordered
            && self.by_device.is_none()
            && self.summary.is_none()
            && self.time_order.is_none()
            && self.limit.is_none()
            && !self.request.selects_few_devices()
    }

    /// Returns the indexes of the shards that `partition` reads, if no shard is divided.
    pub(super) fn shards_of(&self, partition: usize) -> impl Iterator<Item = usize> + use<> {
        (partition..self.shards.len()).step_by(self.partitions.max(1))
    }
}
