//! Lets a scan omit the older rows of each series where they cannot change the result.
//!
//! A *consumer* is a node whose result depends only on the latest rows of each series:
//!
//! | Consumer | Examples | Module |
//! |---|---|---|
//! | Aggregate | `last(v, time)`, `max(time)`, `DISTINCT ON (device_id)`, `DISTINCT` over tags | this one |
//! | Sort with a limit | `ORDER BY time DESC LIMIT 1` | this one |
//! | Filter on a window | `row_number() OVER (PARTITION BY device_id ORDER BY time DESC) <= 3` | `windows` |
//! | Join on the time | with `SELECT device_id, max(time) … GROUP BY device_id` | `max_time_join` |
//!
//! `lineage` follows the consumer's input down to its scans, which then look for those rows
//! ([`storage::ReadView::scan_latest`]). The plan is correct whether or not a scan omits others.
//! Anything unrecognized causes a full scan.

mod lineage;
mod max_time_join;
mod windows;

use std::collections::BTreeSet;
use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::tree_node::Transformed;
use datafusion::datasource::provider_as_source;
use datafusion::logical_expr::{Aggregate, Expr, LogicalPlan, Sort};
use sql::walk::WalkTree;
use storage::scan::{LatestRows, RequiredFields};

use self::lineage::{Call, ExprKind, Lineage, trace};
use crate::runtime::context::QueryContext;
use crate::scan::table_provider::ScanKind;

/// Maximum number of rows per series that a scan looks for.
const MAX_ROWS_PER_SERIES: u64 = 10_000;

/// The rows that a consumer needs from one scan.
struct Demand {
    /// The scan, as seen from the consumer's input number `input`.
    lineage: Lineage,
    input: usize,
    count: u64,
    conditions: Vec<RequiredFields>,
    /// See [`LatestRows::until`].
    until: Option<i64>,
    /// Filters that the scan may apply in addition to its own.
    filters: Vec<Expr>,
}

impl Demand {
    /// Creates the demand for the last `count` rows of each series that reach the only input of a
    /// consumer.
    fn last_rows(lineage: Lineage, count: u64) -> Demand {
        Demand {
            conditions: vec![lineage.required.clone()],
            lineage,
            input: 0,
            count,
            until: None,
            filters: Vec::new(),
        }
    }

    /// Changes the scan below `consumer`, unless a lower consumer has done so.
    fn apply(self, consumer: LogicalPlan) -> Result<LogicalPlan> {
        let Lineage {
            path,
            provider,
            inner_conditions,
            ..
        } = self.lineage;
        if provider.parts().2 != ScanKind::All || self.count > MAX_ROWS_PER_SERIES {
            return Ok(consumer);
        }

        let mut conditions = [self.conditions, inner_conditions].concat();
        conditions.sort_unstable();
        conditions.dedup();
        let wanted = LatestRows {
            count: self.count.max(1) as u32,
            conditions,
            until: self.until,
        };
        let source = provider_as_source(Arc::new(provider.with_latest_rows(wanted)));
        path.below_input(self.input).edit_scan(consumer, &|scan| {
            scan.source = source.clone();
            scan.filters.extend_from_slice(&self.filters);
        })
    }
}

/// Applies the rewrite to a plan that is otherwise optimized. No rule may move a filter or a limit
/// afterwards.
pub(crate) fn use_latest_rows(plan: LogicalPlan, query_ctx: &QueryContext) -> Result<LogicalPlan> {
    if !query_ctx.optimizations.enables("latest_rows") {
        return Ok(plan);
    }

    let plan = plan.transform_up_dyn(|node| {
        let demands = match &node {
            LogicalPlan::Aggregate(aggregate) => aggregate_demands(aggregate),
            LogicalPlan::Sort(sort) => sort_demands(sort),
            LogicalPlan::Filter(filter) => windows::filter_demands(filter),
            LogicalPlan::Join(join) => max_time_join::join_demands(join),
            _ => Vec::new(),
        };
        let is_changed = !demands.is_empty();
        let node = demands
            .into_iter()
            .try_fold(node, |node, demand| demand.apply(node))?;
        Ok(Transformed::new_transformed(node, is_changed))
    })?;
    Ok(plan.data)
}

fn aggregate_demands(aggregate: &Aggregate) -> Vec<Demand> {
    let demand = |lineage: Lineage| {
        if !lineage.keeps_latest || !lineage.are_series_constant(&aggregate.group_expr) {
            return None;
        }
        let mut conditions = Vec::new();
        let mut ends = BTreeSet::new();
        let mut needs_more_than_latest = false;
        for call in &aggregate.aggr_expr {
            let mut call = Call::of_aggregate(call)?;
            let end = call.filter.and_then(|filter| lineage.time_limit(filter));
            call.filter = call.filter.filter(|_| end.is_none());
            let required = lineage.selected_rows(&call)?;
            needs_more_than_latest |= end.is_none() && !required.is_empty();
            ends.extend(end);
            conditions.push(required);
        }

        // A scan looks for rows up to one time. Beyond that, it only returns the latest one.
        let until = ends.pop_first();
        let suffices = ends.is_empty()
            && !needs_more_than_latest
            && lineage.required.is_empty()
            && lineage.inner_conditions.is_empty()
            && lineage.is_open_ended;
        if until.is_some() && !suffices {
            return None;
        }

        // A group exists even if none of its rows has the fields of a call.
        let mut demand = Demand::last_rows(lineage, 1);
        demand.conditions.extend(conditions);
        demand.until = until;
        Some(demand)
    };
    trace(&aggregate.input)
        .into_iter()
        .filter_map(demand)
        .collect()
}

fn sort_demands(sort: &Sort) -> Vec<Demand> {
    let Some(count) = sort.fetch else {
        return Vec::new();
    };
    // With another first key, the limit probably ends within a few series.
    let is_useful = |lineage: &Lineage| {
        lineage.keeps_latest
            && lineage.is_ordered_by_time(&sort.expr, true)
            && (count == 1 || lineage.classify(&sort.expr[0].expr) == ExprKind::Time)
    };
    let lineages = trace(&sort.input).into_iter().filter(is_useful);
    lineages
        .map(|lineage| Demand::last_rows(lineage, count as u64))
        .collect()
}
