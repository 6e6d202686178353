//! The leaf operator of every plan. It reads some columns of one table, with one partition per
//! shard. If there is not enough memory for that, each partition reads several shards in turn. A
//! scan without an order may also have several partitions per shard (`shared_streams`).
//!
//! Local shards are read directly (`scan::local`) and remote shards over RPC (`rpc::client`), so a
//! plan can run on any node. Rows are ordered by tags and time, and the scan declares that ordering
//! so that the plan need not sort. If it declares no ordering that requires merging all days, it
//! reads one day after the other. A scan can also be ordered by device and time (`by_device`).

mod by_device;
mod config;
mod display;
mod filter;
mod ordering;
mod planning;
mod read;
mod variants;

use std::sync::Arc;

use cluster::Cluster;
use datafusion::common::config::ConfigOptions;
use datafusion::common::stats::Precision;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{Result, Statistics};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::expressions::DynamicFilterTracking;
use datafusion::physical_expr::{EquivalenceProperties, Partitioning, PhysicalExpr};
use datafusion::physical_plan::execution_plan::{Boundedness, EmissionType};
use datafusion::physical_plan::filter_pushdown::{
    ChildPushdownResult, FilterPushdownPhase, FilterPushdownPropagation, PushedDown,
};
use datafusion::physical_plan::metrics::{ExecutionPlanMetricsSet, MetricsSet};
use datafusion::physical_plan::statistics::StatisticsArgs;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{ExecutionPlan, PlanProperties};
use model::ShardId;
use storage::scan::{LatestRows, RowPredicate, ScanDirection};
use storage::{RunColumns, ScanColumn};

pub(super) use self::by_device::routing_tag;
pub(crate) use self::config::{DeviceOrder, ScanConfig};
use self::filter::ScanFilter;
use self::ordering::{constant_tags, declared_ordering};
use super::shared_streams::PartitionStreams;
use crate::scan::table_provider::ScanKind;
use crate::scan::time_filter::DynamicTimeFilter;

/// Name of the operator metric for rows read.
pub(crate) const ROWS_SCANNED: &str = "rows_scanned";
/// Name of the operator metric for the staleness of a stale read.
pub(crate) const LAG_MS: &str = "lag_ms";

/// Scans one table in a set of shards.
#[derive(Clone)]
pub(crate) struct ShardScanExec {
    config: ScanConfig,
    /// Used to look up the shards' nodes for `EXPLAIN`.
    cluster: Arc<Cluster>,
    properties: Arc<PlanProperties>,
    metrics: ExecutionPlanMetricsSet,
    /// Set if there are more partitions than shards. It serves one execution.
    streams: Option<Arc<PartitionStreams>>,
    /// If set, the output and the properties are those of the filter.
    filter: Option<ScanFilter>,
    /// The bound of a top-k sort above the scan. It serves one execution.
    threshold: Option<Arc<dyn RowPredicate>>,
}

impl ShardScanExec {
    /// Creates a scan from its configuration.
    pub(crate) fn new(config: ScanConfig, cluster: Arc<Cluster>) -> ShardScanExec {
        assert!(
            config.has_enough_partitions(),
            "each shard of an ordered scan has a partition"
        );

        let mut equivalence = EquivalenceProperties::new_with_orderings(
            config.schema.clone(),
            declared_ordering(&config),
        );
        equivalence
            .add_constants(constant_tags(&config))
            .expect("the constants are columns of the scan");

        let partitioning = Partitioning::UnknownPartitioning(config.partitions);
        let properties = PlanProperties::new(
            equivalence,
            partitioning,
            EmissionType::Incremental,
            Boundedness::Bounded,
        );
        ShardScanExec {
            streams: PartitionStreams::new(config.shards.len(), config.partitions),
            config,
            cluster,
            properties: Arc::new(properties),
            metrics: ExecutionPlanMetricsSet::new(),
            filter: None,
            threshold: None,
        }
    }

    pub(crate) fn config(&self) -> &ScanConfig {
        &self.config
    }

    /// Returns the shards that the scan reads.
    pub(crate) fn shards(&self) -> &[ShardId] {
        &self.config.shards
    }

    /// Returns whether this is a scan for latest rows that the last-value cache may not settle.
    fn searches_older_rows(&self) -> bool {
        self.config.kind == ScanKind::LatestIfCached
            && (*self.config.latest_rows != LatestRows::default()
                || *self.config.request.times.end() != i64::MAX)
    }

    /// Returns the kind of scan for a local shard. Searching older rows for every series costs more
    /// than ending at the first match, which only a scan with a dynamic filter can do.
    fn local_kind(&self) -> ScanKind {
        if self.searches_older_rows() && self.time_ordered_params().is_some() {
            ScanKind::All
        } else {
            self.config.kind
        }
    }

    /// Returns the direction, the index of the time column and the dynamic filter, if the scan is
    /// time-ordered.
    fn time_ordered_params(&self) -> Option<(ScanDirection, usize, DynamicTimeFilter)> {
        let direction = self.config.time_order?;
        let time = self.time_column()?;
        self.config
            .time_filter
            .references_column(time)
            .then(|| (direction, time, self.config.time_filter.clone()))
    }

    fn time_column(&self) -> Option<usize> {
        self.config
            .request
            .projection
            .iter()
            .position(|c| *c == ScanColumn::Time)
            .filter(|_| self.config.summary.is_none())
    }
}

/// Returns whether `filter` contains a dynamic filter.
pub(crate) fn is_dynamic_filter(filter: &Arc<dyn PhysicalExpr>) -> bool {
    DynamicFilterTracking::classify(filter).contains_dynamic_filter()
}

impl ExecutionPlan for ShardScanExec {
    fn name(&self) -> &str {
        "ShardScanExec"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
        Vec::new()
    }

    /// Reports the conditions that the scan evaluates, and the dynamic filters that it uses. Their
    /// producers drop filters that have no consumer.
    fn apply_expressions(
        &self,
        f: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        let conditions = self.filter.iter().flat_map(|filter| &filter.expressions);
        for filter in conditions.chain(self.config.time_filter.filters()) {
            if f(filter)? == TreeNodeRecursion::Stop {
                return Ok(TreeNodeRecursion::Stop);
            }
        }
        Ok(TreeNodeRecursion::Continue)
    }

    #[allow(deprecated)] // The trait still requires it; DataFusion calls `replace_children`.
    fn with_new_children(
        self: Arc<Self>,
        _children: Vec<Arc<dyn ExecutionPlan>>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        Ok(self)
    }

    /// Clears the dynamic filters and the streams, which are only valid for one execution.
    fn reset_state(self: Arc<Self>) -> Result<Arc<dyn ExecutionPlan>> {
        let mut scan = (*self).clone();
        scan.config.time_filter = DynamicTimeFilter::default();
        scan.threshold = None;
        scan.metrics = ExecutionPlanMetricsSet::new();
        scan.streams = PartitionStreams::new(scan.config.shards.len(), scan.config.partitions);
        Ok(Arc::new(scan))
    }

    fn metrics(&self) -> Option<MetricsSet> {
        Some(self.metrics.clone_inner())
    }

    fn statistics_from_inputs(
        &self,
        _inputs: &[Arc<Statistics>],
        args: &StatisticsArgs,
    ) -> Result<Arc<Statistics>> {
        let mut statistics = Statistics::new_unknown(&self.schema());
        let rows: Option<u64> = match args.partition() {
            Some(_) if self.streams.is_some() => None,
            Some(partition) => self
                .config
                .shards_of(partition)
                .map(|i| self.config.row_estimates.get(i).copied().flatten())
                .sum(),
            None if self.config.row_estimates.len() == self.config.shards.len() => {
                self.config.row_estimates.iter().copied().sum()
            }
            None => None,
        };
        if let Some(rows) = rows {
            statistics.num_rows = Precision::Inexact(rows as usize);
        }
        // An aggregate by device is then known to be the smaller input of a join.
        let tag = routing_tag(&self.config.request.table).map(ScanColumn::Column);
        let column = self.output_columns().iter().position(|c| Some(*c) == tag);
        if let Some((column, devices)) = column.zip(self.config.device_estimate)
            && self.config.summary.is_none()
        {
            let devices = devices.clamp(1, rows.unwrap_or(u64::MAX).max(1));
            statistics.column_statistics[column].distinct_count =
                Precision::Inexact(devices as usize);
        }
        Ok(Arc::new(statistics))
    }

    /// A time-ordered scan records the dynamic filters. It uses them only for pruning, so it
    /// reports them as not pushed down.
    fn handle_child_pushdown_result(
        &self,
        phase: FilterPushdownPhase,
        filters: ChildPushdownResult,
        _config: &ConfigOptions,
    ) -> Result<FilterPushdownPropagation<Arc<dyn ExecutionPlan>>> {
        let dynamic_filters: Vec<_> = filters
            .parent_filters
            .iter()
            .map(|f| f.filter.clone())
            .filter(is_dynamic_filter)
            .collect();
        let propagation = FilterPushdownPropagation::with_parent_pushdown_result(vec![
                PushedDown::No;
                filters
                    .parent_filters
                    .len()
            ]);
        if phase != FilterPushdownPhase::Post
            || dynamic_filters.is_empty()
            || self.config.time_order.is_none()
        {
            return Ok(propagation);
        }
        let mut linked = self.clone();
        linked.config.time_filter = DynamicTimeFilter::new(dynamic_filters);
        Ok(propagation.with_updated_node(Arc::new(linked)))
    }

    fn supports_limit_pushdown(&self) -> bool {
        false
    }

    fn with_fetch(&self, limit: Option<usize>) -> Option<Arc<dyn ExecutionPlan>> {
        Some(Arc::new(self.clone().with_limit(limit)))
    }

    fn fetch(&self) -> Option<usize> {
        let filter = self.filter.as_ref();
        self.config.limit.or(filter.and_then(|filter| filter.fetch))
    }

    fn execute(
        &self,
        partition: usize,
        context: Arc<TaskContext>,
    ) -> Result<SendableRecordBatchStream> {
        let rows = self.scan_partition(partition, &context, RunColumns::None)?;
        Ok(Box::pin(RecordBatchStreamAdapter::new(self.schema(), rows)))
    }
}
