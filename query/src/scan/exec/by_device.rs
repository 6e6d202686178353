//! The scan whose partitions have whole devices, each in time order (docs/design/reasons.md#scans).
//!
//! A shard has all rows of its devices, and the storage orders them. Only the rows without the routing
//! tag can be in any shard. They are read separately, and merged in the first partition.

use std::collections::BTreeMap;
use std::sync::Arc;

use cluster::ClusterVersion;
use datafusion::arrow::array::RecordBatch;
use datafusion::common::{DataFusionError, Result};
use datafusion::execution::memory_pool::MemoryConsumer;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::{LexOrdering, PhysicalSortExpr};
use datafusion::physical_plan::metrics::{BaselineMetrics, ExecutionPlanMetricsSet};
use datafusion::physical_plan::sorts::streaming_merge::StreamingMergeBuilder;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use futures::future::try_join_all;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use model::{ColumnId, ColumnKind, Epoch, ShardId, TableSchema, Timestamp};
use storage::scan::DeviceRows;
use storage::{RunColumns, ScanColumn, ScanRequest, TagFilter};

use super::{DeviceOrder, ScanConfig, ShardScanExec};
use crate::error::Error;
use crate::runtime::context::QueryContext;

/// Maximum number of column decoders that all partitions of a scan open at once: about 1 GB. Sorts
/// can spill, but decoders cannot.
const MAX_DECODERS: usize = 4_096;
/// Number of files that a remote shard is assumed to have besides one for each day.
const UNCOMPACTED_FILES: usize = 16;

type Rows = BoxStream<'static, Result<RecordBatch>>;

impl ShardScanExec {
    /// Returns the scan in which each value of the routing tag, also NULL, is in one partition, as
    /// consecutive rows with ascending times. It has about `partitions` partitions, and declares its
    /// ordering unless one of them reads several shards.
    ///
    /// The routing tag must be projected, unless it is restricted to one value.
    pub(crate) fn with_device_order(
        &self,
        partitions: usize,
        nulls_first: bool,
    ) -> Option<ShardScanExec> {
        let config = &self.config;
        let tag = routing_tag(&config.request.table)?;
        let devices = self.device_filters().map(|f| f.values.len()).min();
        let is_possible = config.max_device_partitions > 0
            && config.summary.is_none()
            && config.limit.is_none()
            && config.time_order.is_none()
            && (config.request.projection.contains(&ScanColumn::Column(tag)) || devices == Some(1));
        if !is_possible {
            return None;
        }

        // Only a local shard can be divided.
        let shards = config.shards.len();
        let useful = match config.local_decoders {
            Some(_) => devices.unwrap_or(usize::MAX).max(shards),
            None => shards,
        };
        let partitions = partitions.min(useful).max(config.partitions.min(shards));
        let config = ScanConfig {
            by_device: Some(DeviceOrder {
                rows: DeviceRows::All,
                nulls_first,
            }),
            partitions: partitions.clamp(1, config.max_device_partitions),
            ordered: false,
            can_merge: false,
            ..config.clone()
        };
        Some(ShardScanExec::new(config, self.cluster.clone()))
    }

    /// Returns the output column with the routing tag, if the scan is by device and projects it.
    pub(crate) fn device_column(&self) -> Option<usize> {
        let request = &self.config.request;
        let tag = self.config.by_device.and(routing_tag(&request.table))?;
        let mut columns = request.projection.iter();
        columns.position(|column| *column == ScanColumn::Column(tag))
    }

    fn device_filters(&self) -> impl Iterator<Item = &TagFilter> {
        let tag = routing_tag(&self.config.request.table);
        let filters = self.config.request.tags.iter();
        filters.filter(move |filter| Some(filter.column) == tag)
    }

    /// Returns whether the scan is by device, and may return rows without one.
    pub(crate) fn may_lack_device(&self) -> bool {
        self.config.device_rows() == Some(DeviceRows::All)
            && self.device_filters().all(|f| f.values.contains(&None))
    }

    /// Returns this scan by device with only `rows`.
    pub(crate) fn with_device_rows(&self, rows: DeviceRows) -> ShardScanExec {
        let mut scan = self.clone();
        let order = scan.config.by_device.as_mut();
        order.expect("the scan is by device").rows = rows;
        scan
    }

    /// Returns a partition of a scan that [may lack devices](Self::may_lack_device).
    pub(super) fn scan_whole_devices(
        &self,
        partition: usize,
        context: &TaskContext,
        runs: RunColumns,
    ) -> Result<Rows> {
        let scan = self.with_device_rows(DeviceRows::WithDevice);
        let devices = scan.scan_shards(partition, context, runs)?;
        if partition > 0 {
            return Ok(devices);
        }

        let scan = self.with_device_rows(DeviceRows::WithoutDevice);
        let others = scan.merge_shards_by_time(context)?;
        Ok(
            if self.config.by_device.is_some_and(|order| order.nulls_first) {
                others.chain(devices).boxed()
            } else {
                devices.chain(others).boxed()
            },
        )
    }

    /// Merges the rows of all shards, each of which returns them in time order. Without the time
    /// column, the shards follow each other.
    fn merge_shards_by_time(&self, context: &TaskContext) -> Result<Rows> {
        let scan = |shard: &ShardId| self.scan_shard(*shard, 0, context, RunColumns::None, None);
        let shards = self.config.shards.iter().map(scan);
        let shards = shards.collect::<Result<Vec<Rows>>>()?;
        let mut columns = self.output_columns().iter();
        let Some(time) = columns.position(|column| *column == ScanColumn::Time) else {
            return Ok(stream::iter(shards).flatten().boxed());
        };

        let schema = self.properties.eq_properties.schema().clone();
        let time = Arc::new(Column::new(schema.field(time).name(), time));
        let order = LexOrdering::from([PhysicalSortExpr::new_default(time)]);
        let batch_rows = self.config.request.batch_rows;
        let memory = MemoryConsumer::new("ShardScan[no device]").register(context.memory_pool());
        let merge = async move {
            // Most shards have no such rows, and the merge would wait for one after the other.
            let shards = try_join_all(shards.into_iter().map(unless_empty)).await?;
            let adapt = |rows: Rows| -> SendableRecordBatchStream {
                Box::pin(RecordBatchStreamAdapter::new(schema.clone(), rows))
            };
            let streams = Vec::from_iter(shards.into_iter().flatten().map(adapt));
            if streams.len() <= 1 {
                return Ok(stream::iter(streams).flatten().boxed());
            }

            let merged = StreamingMergeBuilder::new()
                .with_streams(streams)
                .with_schema(schema)
                .with_expressions(&order)
                .with_metrics(BaselineMetrics::new(&ExecutionPlanMetricsSet::new(), 0))
                .with_batch_size(batch_rows)
                .with_reservation(memory)
                .build()?;
            Ok::<Rows, DataFusionError>(merged.boxed())
        };
        Ok(stream::once(merge).try_flatten().boxed())
    }
}

/// Waits for the first batch of `rows`, and returns them all if there is one.
async fn unless_empty(mut rows: Rows) -> Result<Option<Rows>> {
    let first = rows.try_next().await?;
    Ok(first.map(|first| stream::iter([Ok(first)]).chain(rows).boxed()))
}

/// Returns the routing tag of `table`, if it has that column.
pub(in crate::scan) fn routing_tag(table: &TableSchema) -> Option<ColumnId> {
    let first = *table.tags().first()?;
    (first.kind == ColumnKind::Tag { position: 0 }).then_some(first.id)
}

/// Returns how many partitions can read `request` by device with `max_decoders` decoders in total.
/// The result is 0 if a node may not know such scans, or the number of files is unknown.
pub(super) async fn max_device_partitions(
    query_ctx: &QueryContext,
    request: &ScanRequest,
    versions: &BTreeMap<ShardId, Epoch>,
    shards: &[ShardId],
    max_decoders: usize,
) -> Result<usize> {
    if !query_ctx.optimizations.enables("device_order") || routing_tag(&request.table).is_none() {
        return Ok(0);
    }

    // All shards have about the same days, so the local ones stand for the others.
    let placement = query_ctx.placement();
    let mut files = None;
    for &shard in shards {
        if placement.node_of(shard) == Some(placement.local_node()) {
            let version = versions.get(&shard).copied();
            let read = query_ctx.shard_read(shard, request.table.database, version);
            let read = read.await.map_err(Error::into_datafusion)?;
            files = files.max(read.map(|read| read.view.files_per_device_stream(request)));
        } else if query_ctx.cluster.metadata().version() < ClusterVersion::DEFAULTS {
            return Ok(0);
        }
    }

    let files = files.unwrap_or_else(|| {
        let first_day = Timestamp(*request.times.start()).day();
        let days = Timestamp(*request.times.end()).day().abs_diff(first_day);
        UNCOMPACTED_FILES
            + if request.selects_few_devices() {
                0
            } else {
                days as usize
            }
    });
    Ok(max_decoders.min(MAX_DECODERS) / (files * request.projection.len()).max(1))
}
