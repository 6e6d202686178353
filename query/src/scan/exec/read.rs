//! Executes one partition of a scan, on local and remote shards.

use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::common::Result;
use datafusion::execution::TaskContext;
use datafusion::execution::memory_pool::MemoryConsumer;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::metrics::{BaselineMetrics, MetricBuilder};
use futures::StreamExt;
use futures::stream::{self, BoxStream, TryStreamExt};
use model::{NodeId, ShardId};
use storage::scan::{DeviceRows, DeviceScan, ParallelScan};
use storage::{RunColumns, ScanRequest};

use super::{LAG_MS, ROWS_SCANNED, ShardScanExec};
use crate::options::{Optimizations, PartialResults};
use crate::rpc::client;
use crate::runtime::context::QueryContext;
use crate::scan::codec::ScanSpec;
use crate::scan::limiter::{OutputLimiter, ScannedRows};
use crate::scan::local::{LocalScan, ReadOrder};
use crate::scan::resources::ScanResources;
use crate::scan::shared_streams::ShardStreams;

impl ShardScanExec {
    /// Returns the cheapest order of reading a shard that keeps the declared ordering. The shards
    /// share `threads`, unless several partitions read the `shared` streams of this one.
    fn read_order(
        &self,
        optimizations: Optimizations,
        threads: usize,
        runs: RunColumns,
        shared: Option<&ShardStreams>,
    ) -> ReadOrder {
        let partitions = shared.map(|streams| streams.partitions);
        if let Some(rows) = self.config.device_rows() {
            return ReadOrder::ByDevice(DeviceScan {
                rows,
                max_streams: partitions.unwrap_or(1),
                runs,
            });
        }
        if optimizations == Optimizations::Off || !self.can_read_by_day() {
            return ReadOrder::BySeries;
        }
        let is_ordered = self.unfiltered_properties().output_ordering().is_some();
        if is_ordered || !optimizations.enables("disjoint_sources") {
            return ReadOrder::ByDay;
        }
        let is_parallel = self.config.limit.is_none() && optimizations.enables("parallel_scan");
        ReadOrder::Any(ParallelScan {
            max_streams: if is_parallel {
                partitions.unwrap_or(threads.div_ceil(self.config.shards.len()))
            } else {
                1
            },
            skips_sorting: optimizations.enables("unsorted_memtables"),
            runs,
        })
    }

    /// Returns the rows of a partition. Unlike `execute`, it may return some columns as `runs`.
    pub(crate) fn scan_partition(
        &self,
        partition: usize,
        context: &TaskContext,
        runs: RunColumns,
    ) -> Result<BoxStream<'static, Result<RecordBatch>>> {
        let rows = self.scan_shards(partition, context, runs)?;
        Ok(match self.fetch() {
            Some(limit) => take_rows(rows, limit),
            None => rows,
        })
    }

    /// Returns the rows of a partition. Each of its shards may return as many as the limit.
    pub(super) fn scan_shards(
        &self,
        partition: usize,
        context: &TaskContext,
        runs: RunColumns,
    ) -> Result<BoxStream<'static, Result<RecordBatch>>> {
        if self.may_lack_device() {
            return self.scan_whole_devices(partition, context, runs);
        }
        if let Some(streams) = &self.streams {
            let query_ctx = QueryContext::from_config(context.session_config())?;
            let shard = self.config.shards[partition % self.config.shards.len()];
            // A shard that may be skipped could be readable for one partition and not for another.
            if (self.config.is_divisible() || self.config.by_device.is_some())
                && query_ctx.optimizations == Optimizations::On
                && query_ctx.partial == PartialResults::Reject
                && self.node_of(shard, &query_ctx) == Some(query_ctx.placement().local_node())
            {
                let streams = Some(streams.take(partition)?);
                return self.scan_shard(shard, partition, context, runs, streams);
            }
        }

        let shards = self
            .config
            .shards_of(partition)
            .map(|i| self.scan_shard(self.config.shards[i], partition, context, runs, None))
            .collect::<Result<Vec<_>>>()?;

        let shards = stream::iter(shards);
        Ok(if self.config.summary.is_some() {
            let resources = context.session_config().get_extension::<ScanResources>();
            let limit = resources.unwrap_or_default().max_partitions / self.config.partitions;
            shards.flatten_unordered(limit.max(1)).boxed()
        } else {
            shards.flatten().boxed()
        })
    }

    /// Returns the rows of one shard, or of one of its `shared` streams. Reading starts when the
    /// stream is first polled.
    pub(super) fn scan_shard(
        &self,
        shard: ShardId,
        partition: usize,
        context: &TaskContext,
        runs: RunColumns,
        shared: Option<Arc<ShardStreams>>,
    ) -> Result<BoxStream<'static, Result<RecordBatch>>> {
        let query_ctx = QueryContext::from_config(context.session_config())?;
        let baseline = BaselineMetrics::new(&self.metrics, partition);
        let scanned = ScannedRows {
            query_ctx: query_ctx.clone(),
            metric: MetricBuilder::new(&self.metrics).counter(ROWS_SCANNED, partition),
        };
        let limiter = OutputLimiter {
            remaining: self.config.limit.unwrap_or(usize::MAX),
            baseline,
            scanned,
        };

        let rows: BoxStream<'static, Result<RecordBatch>> = match self.node_of(shard, &query_ctx) {
            Some(node) if node == query_ctx.placement().local_node() => {
                let lag = MetricBuilder::new(&self.metrics).gauge(LAG_MS, partition);
                let version = self.config.versions.get(&shard).copied();
                let resources = context
                    .session_config()
                    .get_extension::<ScanResources>()
                    .unwrap_or_default();
                let optimizations = query_ctx.optimizations;
                let page_cache = resources.page_cache.clone();
                let threads = resources.threads.min(self.config.tasks);
                let read = LocalScan {
                    query_ctx: query_ctx.clone(),
                    shard,
                    version,
                    kind: self.local_kind(),
                    latest_rows: self.config.latest_rows.clone(),
                    neighbors: self.config.neighbors.clone(),
                    starts: self.config.starts.clone(),
                    series_filter: self.config.series_filter.clone(),
                    order: self.read_order(optimizations, threads, runs, shared.as_deref()),
                    is_sorted: self.config.ordered,
                    shared,
                    local_shards: self.count_shards_on(node, &query_ctx),
                    request: ScanRequest {
                        page_cache: page_cache.filter(|_| optimizations.enables("page_cache")),
                        ..self.filtered_request(&limiter.scanned)
                    },
                    summary: self.config.summary.clone(),
                    starts_inline: self.config.tasks == 1
                        || self.config.device_rows() == Some(DeviceRows::WithoutDevice)
                        || (self.config.summary.is_some() && self.config.local_decoders.is_some()),
                    reads_ahead: self.time_ordered_params().is_none()
                        && self.threshold.is_none()
                        && self
                            .filter
                            .as_ref()
                            .is_none_or(|filter| filter.fetch.is_none()),
                    time_order: self.time_ordered_params(),
                    limiter,
                    lag,
                    memory: MemoryConsumer::new(format!("ShardScan[{shard}]"))
                        .register(context.memory_pool()),
                    pool: context.memory_pool().clone(),
                };
                stream::once(read.start()).try_flatten().boxed()
            }
            Some(node) => {
                let spec = ScanSpec::for_shard(&self.config, shard, node, &self.cluster);
                let filter = self.remote_filter();
                stream::once(scan_remote(query_ctx, shard, node, spec, limiter))
                    .try_flatten()
                    .map(move |batch| filter(batch?))
                    .boxed()
            }
            None if query_ctx.partial == PartialResults::Allow => {
                query_ctx
                    .skip_shard(shard)
                    .map_err(|e| query_ctx.wrap_error(e))?;
                stream::empty().boxed()
            }
            None => return Err(query_ctx.wrap_error(cluster::Error::NoLeader { shard }.into())),
        };

        Ok(rows)
    }

    fn node_of(&self, shard: ShardId, query_ctx: &QueryContext) -> Option<NodeId> {
        let assigned = self.config.nodes.get(&shard).copied();
        assigned.or_else(|| query_ctx.placement().node_of(shard))
    }

    fn count_shards_on(&self, node: NodeId, query_ctx: &QueryContext) -> usize {
        let is_on_node = |shard: &&ShardId| self.node_of(**shard, query_ctx) == Some(node);
        self.config.shards.iter().filter(is_on_node).count()
    }
}

/// Returns the first `limit` rows of a partition. Each of its shards may return that many, and
/// DataFusion removes its own limit above a scan that has one partition.
fn take_rows(
    rows: BoxStream<'static, Result<RecordBatch>>,
    limit: usize,
) -> BoxStream<'static, Result<RecordBatch>> {
    let taken = stream::try_unfold((rows, limit), |(mut rows, remaining)| async move {
        if remaining == 0 {
            return Ok(None);
        }
        Ok(rows.try_next().await?.map(|batch| {
            let count = batch.num_rows().min(remaining);
            (batch.slice(0, count), (rows, remaining - count))
        }))
    });
    taken.boxed()
}

/// Scans a shard on another node.
async fn scan_remote(
    query_ctx: Arc<QueryContext>,
    shard: ShardId,
    node: NodeId,
    spec: ScanSpec,
    limiter: OutputLimiter,
) -> Result<BoxStream<'static, Result<RecordBatch>>> {
    let error_ctx = query_ctx.clone();
    let spec = serde_json::to_vec(&spec).expect("writing to memory");
    // The time of the other node is known only as the wait for its rows.
    let elapsed = limiter.baseline.elapsed_compute().clone();
    let timer = elapsed.timer();
    let rows = client::scan_shard(query_ctx.clone(), node, spec.into())
        .await
        .map_err(|e| error_ctx.wrap_error(e))?;
    timer.done();
    query_ctx.record_shard_read(shard);
    let rows = rows.map_err(move |e| error_ctx.wrap_error(e));
    Ok(
        stream::try_unfold((rows, limiter), |(mut rows, mut limiter)| async move {
            let elapsed = limiter.baseline.elapsed_compute().clone();
            let _timer = elapsed.timer();
            if limiter.remaining > 0
                && let Some(batch) = rows.try_next().await?
            {
                return Ok(Some((limiter.emit(batch), (rows, limiter))));
            }
            limiter.baseline.done();
            Ok(None)
        })
        .boxed(),
    )
}
