//! Derives what a scan reads from its filters, when it is planned and whenever its plan is reused.
//!
//! This is the one place that applies a scope to reads (decision 0082). Every scan needs a
//! [`ScanTarget`], and only [`ScanTemplate::resolve`] creates one, from the context of the query
//! that runs. The storage and other nodes then see an ordinary filter on a tag.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::logical_expr::Expr;
use model::{DatabaseSchema, ShardId, TableSchema};
use storage::scan::BucketScope;
use storage::{ScanColumn, ScanRequest};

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
    /// Whether the caller has a scope. Like those of slots, its values change between executions.
    is_scoped: bool,
}

/// The rows that one execution of a scan reads.
pub(crate) struct ScanTarget {
    pub request: ScanRequest,
    /// Empty if no row can pass the filters.
    pub shards: Vec<ShardId>,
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
            is_scoped: query_ctx.access.scope().is_some(),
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
        let bounds = bounds.and(scope_bounds(query_ctx, database, table)?);
        query_ctx.stats.record_table(database, table);
        query_ctx.cancellation.record_database(Some(table.database));
        let source_bounds = ScanBounds::from_filters(&bind(&self.source.source_times)?, table);

        let map = &query_ctx.shard_map;
        let candidates = map.ranges.iter().filter(|_| !source_bounds.is_empty());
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

        let request = ScanRequest {
            table: table.clone(),
            projection: self.projection.clone(),
            times: match kind {
                ScanKind::Buckets(BucketScope::Rows) => source_bounds.times(),
                ScanKind::All
                | ScanKind::WithExpired
                | ScanKind::LatestIfCached
                | ScanKind::Buckets(BucketScope::History | BucketScope::Frozen) => bounds.times(),
                // The latest row is chosen over all time. A time filter applies to it afterwards.
                ScanKind::Latest => i64::MIN..=i64::MAX,
            },
            tags: bounds.tags(),
            fields,
            batch_rows: query_ctx.batch_rows,
            cancelled: Arc::default(),
            key_range: None,
            page_cache: None,
        };
        Ok(ScanTarget {
            request,
            shards,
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
            let read = query_ctx.shard_read(shard, Some(version)).await;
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

/// Returns the bounds of the rows of `table` that the caller may read. They are exact.
fn scope_bounds(
    query_ctx: &QueryContext,
    database: &DatabaseSchema,
    table: &TableSchema,
) -> Result<ScanBounds> {
    let Some(scope) = query_ctx.access.scope() else {
        return Ok(ScanBounds::unbounded());
    };
    let tag = scope
        .column(table)
        .ok_or_else(|| Error::table_not_found(&database.name, &table.name).into_datafusion())?;
    let values = scope.values().iter().cloned().map(Some);
    Ok(ScanBounds::from_tag_values(tag.id, values))
}
