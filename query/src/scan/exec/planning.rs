//! Creates a scan for a query, and binds it to the values of another execution.

use std::collections::BTreeMap;
use std::sync::Arc;

use datafusion::arrow::datatypes::SchemaRef;
use datafusion::common::Result;
use datafusion::execution::config::SessionConfig;
use datafusion::physical_expr::expressions::Column;
use storage::{ScanColumn, ScanRequest};

use super::by_device::{max_device_partitions, routing_tag};
use super::{ScanConfig, ShardScanExec};
use crate::error::Error;
use crate::options::Optimizations;
use crate::runtime::context::QueryContext;
use crate::scan::inputs::ScanInputs;
use crate::scan::resources::ScanResources;
use crate::scan::slots::SlotValues;
use crate::scan::table_provider::ScanKind;
use crate::scan::template::{ScanTarget, ScanTemplate};
use crate::scan::time_filter::DynamicTimeFilter;

/// Maximum number of column decoders that a scan opens at once for an ordering that the query sorts
/// by.
const MAX_DECODERS_FOR_SORT: usize = 16_384;

impl ShardScanExec {
    /// Creates the scan for a query that is being planned on this node.
    pub(crate) async fn plan(
        query_ctx: &QueryContext,
        session: &SessionConfig,
        template: ScanTemplate,
        ScanTarget {
            request,
            shards,
            neighbors,
            starts,
            ..
        }: ScanTarget,
        schema: SchemaRef,
    ) -> Result<ShardScanExec> {
        let resources = session.get_extension::<ScanResources>().unwrap_or_default();
        let inputs = session.get_extension::<ScanInputs>().unwrap_or_default();
        let (database, table, kind) = template.source().parts();
        let name = format!("{}.{}", database.name, table.name);

        let versions = query_ctx.range_versions(&shards);
        let mut row_estimates = Vec::with_capacity(shards.len());
        let mut decoders = 0;
        let mut series = 0_u64;
        let returns_device = routing_tag(table)
            .is_some_and(|tag| request.projection.contains(&ScanColumn::Column(tag)));
        for &shard in &shards {
            let is_local =
                query_ctx.placement().node_of(shard) == Some(query_ctx.placement().local_node());
            row_estimates.push(match query_ctx.optimizations {
                Optimizations::On if is_local => {
                    let read = query_ctx
                        .shard_read(shard, table.database, versions.get(&shard).copied())
                        .await
                        .map_err(Error::into_datafusion)?;
                    decoders += read
                        .as_ref()
                        .map_or(0, |read| read.view.max_decoders(&request));
                    if let Some(read) = read.as_ref().filter(|_| returns_device) {
                        series = series.saturating_add(read.view.expected_latest_rows(&request));
                    }
                    read.map(|read| read.view.estimate_rows(&request))
                        .filter(|rows| *rows < u64::MAX)
                }
                _ => None,
            });
        }

        let tasks = inputs.tasks.unwrap_or(usize::MAX);
        let partitions = if tasks == 1 {
            1
        } else {
            shards.len().min(resources.max_partitions)
        };
        let has_partition_per_shard = partitions == shards.len();
        let max_decoders = resources.max_decoders_for(query_ctx);
        let can_merge = has_partition_per_shard
            && if kind.is_latest() {
                inputs.allows_device_order
            } else {
                decoders <= max_decoders
            };
        let max_device_partitions = match kind {
            ScanKind::All => {
                max_device_partitions(query_ctx, &request, &versions, &shards, max_decoders).await?
            }
            _ => 0,
        };
        let config = ScanConfig {
            name,
            kind,
            latest_rows: template.source().latest_rows.clone(),
            neighbors,
            template: Some(Arc::new(template)),
            tasks,
            request,
            starts,
            series_filter: None,
            summary: None,
            schema,
            partitions,
            shards,
            versions,
            nodes: BTreeMap::new(),
            local_decoders: row_estimates
                .iter()
                .all(Option::is_some)
                .then_some(decoders),
            can_merge,
            device_estimate: (returns_device && row_estimates.iter().all(Option::is_some))
                .then_some(series),
            row_estimates,
            limit: None,
            ordered: query_ctx.optimizations == Optimizations::On
                && kind == ScanKind::All
                && has_partition_per_shard
                && inputs.declares_order,
            by_device: None,
            max_device_partitions,
            time_order: None,
            time_filter: DynamicTimeFilter::default(),
        };
        let scan = ShardScanExec::new(config, query_ctx.cluster.clone());

        let is_sorted_by_tag = scan
            .properties
            .output_ordering()
            .and_then(|order| order.first().expr.downcast_ref::<Column>())
            .is_some_and(|tag| inputs.sort_keys.contains(tag.name()));
        let is_worth_merging = can_merge
            && decoders <= MAX_DECODERS_FOR_SORT
            && (is_sorted_by_tag || !query_ctx.optimizations.enables("unordered_groups"));

        // An ordered scan merges all sources at once; an unordered one reads them one at a time.
        let has_order = scan.properties.output_ordering().is_some();
        Ok(
            if !has_order || (!is_worth_merging && !scan.can_read_by_day()) {
                ShardScanExec::new(
                    ScanConfig {
                        ordered: false,
                        ..scan.config
                    },
                    scan.cluster,
                )
            } else {
                scan
            },
        )
    }

    /// Returns the scan for another execution of its plan, with `values` in the slots. Returns `None`
    /// if the plan above it does not suit the rows that it would read.
    pub(crate) async fn bind(
        &self,
        query_ctx: &QueryContext,
        values: &SlotValues,
        resources: &ScanResources,
    ) -> Result<Option<ShardScanExec>> {
        let config = &self.config;
        let Some(template) = &config.template else {
            return Ok(None);
        };
        let target = template.resolve(query_ctx, values)?;
        // The declared order and the constants depend on the tags that have one value.
        let shape = |tag: &storage::TagFilter| (tag.column, tag.values.len() == 1);
        let tags = target.request.tags.iter().map(shape);
        if target.shards.len() != config.shards.len()
            || !tags.eq(config.request.tags.iter().map(shape))
        {
            return Ok(None);
        }

        // For neighbors, the scan of the range itself decides.
        if config.kind != ScanKind::Neighbors {
            let rows = template.expected_rows(query_ctx, &target).await?;
            if rows.is_some() != config.local_decoders.is_some()
                || rows.map_or(usize::MAX, |rows| resources.tasks_for(rows)) != config.tasks
            {
                return Ok(None);
            }
        }

        let versions = query_ctx.range_versions(&target.shards);
        if config.by_device.is_some() {
            let decoders = resources.max_decoders_for(query_ctx);
            let partitions = max_device_partitions(
                query_ctx,
                &target.request,
                &versions,
                &target.shards,
                decoders,
            );
            if partitions.await? < config.partitions {
                return Ok(None);
            }
        }

        let mut scan = self.clone();
        if let Some(filter) = &config.series_filter {
            scan.config.series_filter = Some(filter.bind(values, &target.request.table)?);
        }
        scan.config.versions = versions;
        scan.config.shards = target.shards;
        scan.config.neighbors = target.neighbors;
        scan.config.starts = target.starts;
        scan.config.request = ScanRequest {
            batch_rows: target.request.batch_rows.min(config.request.batch_rows),
            ..target.request
        };
        scan.config.row_estimates = Vec::new();
        Ok(Some(scan))
    }
}
