//! Derives what a scan reads from its filters, when it is planned and whenever its plan is reused.
//!
//! This is the one place that applies a scope or the limit to one device to reads
//! (docs/design/reasons.md#access). Every scan needs a [`ScanTarget`], and only
//! [`ScanTemplate::resolve`] creates one, from the context of the query that runs. The storage and
//! other nodes then see ordinary filters on tags and on the time, and the [`DeviceStarts`] of resold
//! devices.

use std::ops::RangeInclusive;
use std::sync::Arc;

use cluster::auth::limiting_device_column;
use datafusion::common::Result;
use datafusion::logical_expr::Expr;
use model::view::{bucket_last, bucket_start};
use model::{ColumnId, DatabaseSchema, ShardId, TableSchema};
use storage::scan::{BucketScope, DeviceStarts, Neighbors};
use storage::{ScanColumn, ScanRequest, TagFilter};

use super::pruning::ScanBounds;
use super::pushdown::field_filter;
use super::slots::{SlotValues, has_slot};
use super::table_provider::{ScanKind, ShardedTable, sql_columns};
use crate::error::Error;
use crate::options::Optimizations;
use crate::runtime::context::QueryContext;

/// A scan whose filters may have slots.
#[derive(Debug)]
pub(crate) struct ScanTemplate {
    source: ShardedTable,
    projection: Vec<ScanColumn>,
    filters: Vec<Expr>,
    /// Whether the caller has a scope or a device. Like those of slots, their values change between
    /// executions.
    is_scoped: bool,
}

/// The rows that one execution of a scan reads.
pub(crate) struct ScanTarget {
    pub request: ScanRequest,
    /// Empty if no row can pass the filters.
    pub shards: Vec<ShardId>,
    /// The rows that [`ScanKind::Neighbors`] looks for.
    pub neighbors: Option<Arc<Neighbors>>,
    /// The rows of `request` that are hidden, because they are from before a resale.
    pub starts: Option<Arc<DeviceStarts>>,
    /// Keeps other modules from creating a target that lacks the caller's scope.
    _resolved: (),
}

impl ScanTemplate {
    /// Creates the scan of the columns at `projection` of the table's SQL schema, or of all.
    pub(crate) fn new(
        query_ctx: &QueryContext,
        source: &ShardedTable,
        projection: Option<&[usize]>,
        filters: &[Expr],
    ) -> ScanTemplate {
        let columns = sql_columns(source.table());
        ScanTemplate {
            source: source.without_other_tables(),
            projection: match projection {
                Some(indices) => indices.iter().map(|&index| columns[index]).collect(),
                None => columns,
            },
            filters: filters.to_vec(),
            is_scoped: query_ctx.access.limits_rows(),
        }
    }

    pub(super) fn source(&self) -> &ShardedTable {
        &self.source
    }

    /// Returns whether the rows depend on slots.
    pub(super) fn has_slots(&self) -> bool {
        let mut filters = self.filters.iter().chain(&self.source.source_times);
        filters.any(has_slot)
    }

    /// Returns whether another execution of the plan may read other values of tags.
    pub(super) fn has_variable_tags(&self) -> bool {
        self.is_scoped || self.has_slots()
    }

    /// Returns the rows to read for the caller of `query_ctx`, if the slots have `values`.
    pub(crate) fn resolve(
        &self,
        query_ctx: &QueryContext,
        values: &SlotValues,
    ) -> Result<ScanTarget> {
        let (database, table, kind) = self.source.parts();
        let bind = |filters: &[Expr]| -> Result<Vec<Expr>> {
            filters.iter().map(|filter| values.bind(filter)).collect()
        };
        let filters = bind(&self.filters)?;
        let bounds = match query_ctx.optimizations {
            Optimizations::Off if !self.source.has_exact_filters => ScanBounds::unbounded(),
            _ => ScanBounds::from_filters(&filters, table),
        };
        let bounds = limit_tags(bounds, query_ctx, database, table)?;
        query_ctx.stats.record_table(database, table);
        query_ctx.cancellation.record_database(Some(table.database));
        let source_bounds = ScanBounds::from_filters(&bind(&self.source.source_times)?, table);

        let times = match kind {
            ScanKind::Buckets(BucketScope::Rows) | ScanKind::Neighbors => source_bounds.times(),
            ScanKind::Buckets(BucketScope::History) => buckets_starting_in(bounds.times(), table),
            ScanKind::All
            | ScanKind::WithExpired
            | ScanKind::LatestIfCached
            | ScanKind::Buckets(BucketScope::Frozen) => bounds.times(),
            // The latest row is chosen over all time. A time filter applies to it afterwards.
            ScanKind::Latest => i64::MIN..=i64::MAX,
        };
        let tags = bounds.tags();
        let times = limit_times(times, query_ctx, table);
        let (times, starts) = limit_resold_devices(times, &tags, query_ctx, table, kind);

        let map = &query_ctx.shard_map;
        let has_times = !source_bounds.is_empty() && !times.is_empty();
        let candidates = map.ranges.iter().filter(|_| has_times);
        let candidates = candidates.map(|range| range.shard).collect();
        let shards = bounds.prune_shards(database, table, map, candidates);

        let filters_fields = matches!(kind, ScanKind::All | ScanKind::LatestIfCached)
            && query_ctx.optimizations.enables("field_filters");
        let fields = filters
            .iter()
            .filter_map(|filter| field_filter(filter, table))
            .filter(|field| {
                filters_fields && self.projection.contains(&ScanColumn::Column(field.column))
            })
            .collect();

        let neighbors = self.source.neighbors.as_deref().map(|wanted| {
            let mut wanted = wanted.clone();
            wanted.not_before = *limit_times(i64::MIN..=i64::MAX, query_ctx, table).start();
            // The optimizer may have simplified an argument since.
            for value in &mut wanted.values {
                let is_read = |id: &ColumnId| self.projection.contains(&ScanColumn::Column(*id));
                value.fields.retain(is_read);
            }
            Arc::new(wanted)
        });

        let request = ScanRequest {
            table: table.clone(),
            projection: self.projection.clone(),
            times,
            tags,
            fields,
            batch_rows: query_ctx.batch_rows,
            cancelled: Arc::default(),
            starts: None,
            key_range: None,
            predicates: Vec::new(),
            page_cache: None,
        };
        Ok(ScanTarget {
            request,
            shards,
            neighbors,
            starts,
            _resolved: (),
        })
    }

    /// Estimates the number of rows that `target` reads. Returns `None` unless this node reads all
    /// of its shards.
    pub(crate) async fn expected_rows(
        &self,
        query_ctx: &QueryContext,
        target: &ScanTarget,
    ) -> Result<Option<u64>> {
        let placement = query_ctx.placement();
        let is_local = |shard: &ShardId| placement.node_of(*shard) == Some(placement.local_node());
        if !target.shards.iter().all(is_local) {
            return Ok(None);
        }

        let request = &target.request;
        let mut rows = 0_u64;
        for (shard, version) in query_ctx.range_versions(&target.shards) {
            let database = request.table.database;
            let read = query_ctx.shard_read(shard, database, Some(version)).await;
            let Some(read) = read.map_err(Error::into_datafusion)? else {
                return Ok(None);
            };
            let view = &read.view;
            rows = rows.saturating_add(match self.source.parts().2 {
                ScanKind::Latest => view.expected_latest_rows(request),
                ScanKind::LatestIfCached if *request.times.end() == i64::MAX => {
                    let count = u64::from(self.source.latest_rows.count);
                    view.expected_latest_rows(request).saturating_mul(count)
                }
                // The rows that a view has not summarized yet are read from its table.
                ScanKind::Buckets(_) => u64::MAX,
                _ => view.expected_rows(request),
            });
        }
        Ok(Some(rows))
    }
}

/// Restricts `bounds` to the series of `table` that the caller may read. That is exact.
fn limit_tags(
    mut bounds: ScanBounds,
    query_ctx: &QueryContext,
    database: &DatabaseSchema,
    table: &TableSchema,
) -> Result<ScanBounds> {
    if let Some(limit) = &query_ctx.access.device_limit {
        let tag = limiting_device_column(table)
            .ok_or_else(|| Error::table_without_devices(table).into_datafusion())?;
        bounds = bounds.and_one_of(tag.id, &[limit.device.clone()].into());
    }
    if let Some(scope) = query_ctx.access.scope() {
        let tag = scope
            .column(table)
            .ok_or_else(|| Error::table_not_found(&database.name, &table.name).into_datafusion())?;
        bounds = bounds.and_one_of(tag.id, scope.row_values());
    }
    Ok(bounds)
}

/// Restricts `times` to those of the rows that the caller may read. Attributes have no time.
fn limit_times(
    times: RangeInclusive<i64>,
    query_ctx: &QueryContext,
    table: &TableSchema,
) -> RangeInclusive<i64> {
    let limit = query_ctx.access.device_limit.as_ref();
    match limit.and_then(|limit| limit.read_from) {
        Some(first) if !table.is_attribute_table => first.0.max(*times.start())..=*times.end(),
        _ => times,
    }
}

/// Returns the starts of the resold devices among `tags`, as far as a scan of `times` reaches before
/// them. If all devices have one, the range that is returned begins at the earliest.
fn limit_resold_devices(
    times: RangeInclusive<i64>,
    tags: &[TagFilter],
    query_ctx: &QueryContext,
    table: &TableSchema,
    kind: ScanKind,
) -> (RangeInclusive<i64>, Option<Arc<DeviceStarts>>) {
    let scope = query_ctx.access.scope();
    let Some(scope) = scope.filter(|scope| !scope.starts_in(table).is_empty()) else {
        return (times, None);
    };
    let starts = scope.starts_in(table);
    let tag = scope.column(table).map(|tag| tag.id);
    let filter = tags.iter().find(|filter| Some(filter.column) == tag);
    let filter = filter.expect("the scope has limited its tag");

    let devices = filter.values.iter().flatten();
    let resold = Vec::from_iter(devices.filter_map(|device| starts.get_key_value(device)));
    let earliest = resold.iter().map(|(_, start)| **start).min();
    // For buckets and neighbors, the start of the range also decides how other rows are read.
    let is_plain_range = !matches!(kind, ScanKind::Buckets(_) | ScanKind::Neighbors);
    let times = match earliest.filter(|_| is_plain_range && resold.len() == filter.values.len()) {
        Some(earliest) => earliest.max(*times.start())..=*times.end(),
        None => times,
    };

    let first_read = match kind {
        ScanKind::Neighbors | ScanKind::Buckets(BucketScope::Frozen) => i64::MIN,
        _ => *times.start(),
    };
    let reached = resold.into_iter().filter(|(_, start)| **start > first_read);
    let reached = reached.map(|(device, start)| (device.clone(), *start));
    (times, DeviceStarts::new(filter.column, reached))
}

/// Returns the times of the rows in those stored buckets of the state `table` that start in `times`.
fn buckets_starting_in(times: RangeInclusive<i64>, table: &TableSchema) -> RangeInclusive<i64> {
    let width = table
        .as_view()
        .map_or(1, |(_, view)| view.definition.width_ns);
    let (start, end) = times.into_inner();
    let first = if bucket_start(start, width) == start {
        start
    } else {
        bucket_last(start, width).saturating_add(1)
    };
    first..=bucket_last(end, width)
}
