//! Cache of physical plans for single-device queries, for which planning costs more than execution.
//!
//! The key is the statement's fingerprint: its tokens without the literals that tags and the time
//! are compared with (`device_id = '…'`, `time >= '…'`). A cached plan is reused for another device
//! or day after the new literals are bound into its filter and its scan's pruning bounds.
//!
//! Binding is only used once it has been verified. When a fingerprint first arrives with different
//! literals, it is planned again, and the result must equal the rebound plan. Two samples prove
//! nothing if planning depends on the value, as for `device_id = '…' AND device_id != 'p3'`.
//! Therefore the statement may not use the compared tag anywhere else, the filter may not use the
//! time anywhere else, and the time range must span several timestamps.
//!
//! Only deterministic plans are cached. They may not call a function that reads the clock (except
//! in `time >= now() - INTERVAL '…'`, which is treated as a literal), use parameters or system
//! tables, or contain operators whose state cannot be reset. A cached plan holds no read view;
//! these are acquired when it runs. It is valid for one catalog version and one shard map, which is
//! all that its pruned time range and shards depend on.
//!
//! | Module | Contents |
//! |---|---|
//! | `fingerprint` | the fingerprint and the literals of a statement |
//! | `cacheability` | checks whether a plan can be reused, and with which literals |
//! | `bind` | substitutes new literals into a plan |

mod bind;
mod cacheability;
mod fingerprint;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::logical_expr::LogicalPlan;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_optimizer::filter_pushdown::FilterPushdown;
use datafusion::physical_plan::execution_plan::reset_plan_states;
use datafusion::physical_plan::{ExecutionPlan, displayable};
use model::Epoch;
use parking_lot::Mutex;

use self::bind::{are_distinguishable, bind_literals};
use self::cacheability::{are_compared_once, has_small_constants, is_deterministic, is_resettable};
pub(crate) use self::fingerprint::{
    Fingerprint, LiteralValue, LiteralValues, MAX_CACHED_SQL_BYTES,
};
use crate::runtime::context::QueryContext;

/// Maximum number of cached plans. A full cache is cleared, which costs one planning pass per
/// fingerprint.
const MAX_PLANS: usize = 1_024;
/// Approximate memory per column of an operator in a cached plan.
const COLUMN_BYTES: usize = 320;

/// Cached plans by fingerprint.
pub(crate) struct PlanCache {
    plans: Mutex<HashMap<Fingerprint, CachedPlan>>,
    options: ConfigOptions,
    /// Maximum number of columns over all operators of all cached plans.
    max_columns: usize,
}

impl PlanCache {
    /// Creates a cache of about `bytes`.
    pub(crate) fn new(bytes: usize) -> PlanCache {
        PlanCache {
            plans: Mutex::default(),
            options: ConfigOptions::default(),
            max_columns: bytes / COLUMN_BYTES,
        }
    }

    /// Returns a plan for one execution with `values` bound, if a valid one is cached.
    pub(crate) fn get(
        &self,
        query_ctx: &QueryContext,
        fingerprint: &Fingerprint,
        values: &LiteralValues,
    ) -> Option<Arc<dyn ExecutionPlan>> {
        let (plan, cached_values) = {
            let plans = self.plans.lock();
            let cached = plans
                .get(fingerprint)
                .filter(|cached| cached.is_valid_for(query_ctx))?;
            if cached
                .values
                .iter()
                .zip(values)
                .zip(&cached.verified)
                .any(|((from, to), verified)| from != to && !verified)
            {
                return None;
            }
            (cached.plan.clone(), cached.values.clone())
        };

        let plan = if cached_values == *values {
            plan
        } else {
            bind_literals(query_ctx, plan, &cached_values, values)?
        };
        self.reset_for_execution(plan).ok()
    }

    /// Removes all plans, and with them their literals.
    pub(crate) fn clear(&self) {
        self.plans.lock().clear();
    }

    /// Resets a plan for one execution.
    ///
    /// A sort with a limit passes a dynamic filter to the scans below it. A filter left over from
    /// one execution would drop rows in the next, so each execution gets its own sorts, with the
    /// scans linked to them.
    fn reset_for_execution(&self, plan: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
        FilterPushdown::new_post_optimization().optimize(reset_plan_states(plan)?, &self.options)
    }

    /// Caches a plan that has not run yet, if it is reusable.
    pub(crate) fn insert(
        &self,
        query_ctx: &QueryContext,
        fingerprint: Fingerprint,
        values: LiteralValues,
        logical: &LogicalPlan,
        plan: &Arc<dyn ExecutionPlan>,
    ) {
        if !is_deterministic(logical, &values) || !is_resettable(plan) || !has_small_constants(plan)
        {
            return;
        }
        let Ok(plan) = reset_plan_states(plan.clone()) else {
            return;
        };

        let columns = count_columns(&plan);
        let mut plans = self.plans.lock();
        if plans.len() >= MAX_PLANS
            || plans.values().map(|cached| cached.columns).sum::<usize>() >= self.max_columns
        {
            plans.clear();
        }

        let verified = match plans
            .get(&fingerprint)
            .filter(|cached| cached.is_valid_for(query_ctx))
        {
            // Either it was planned concurrently, or its literals are unsuitable for binding.
            Some(cached) if cached.values == values || !are_distinguishable(&values) => return,
            Some(cached) => cached.verify_binding(query_ctx, &values, logical, &plan),
            None => vec![false; values.len()],
        };

        plans.insert(
            fingerprint,
            CachedPlan {
                plan,
                columns,
                values,
                verified,
                catalog_version: query_ctx.catalog.version,
                shard_map_epoch: query_ctx.shard_map.epoch,
                expires_at: query_ctx.plan_expires_at.load(Ordering::Relaxed),
            },
        );
    }
}

/// A cached plan, with the literals and the metadata versions that it was planned with.
struct CachedPlan {
    /// The plan in its state before execution.
    plan: Arc<dyn ExecutionPlan>,
    /// Total number of columns over all operators.
    columns: usize,
    values: LiteralValues,
    /// For each literal, whether binding another value was verified to give the same plan as
    /// planning.
    verified: Vec<bool>,
    catalog_version: u64,
    shard_map_epoch: Epoch,
    /// See [`QueryContext::plan_expires_at`].
    expires_at: i64,
}

impl CachedPlan {
    fn is_valid_for(&self, query_ctx: &QueryContext) -> bool {
        self.catalog_version == query_ctx.catalog.version
            && self.shard_map_epoch == query_ctx.shard_map.epoch
            && query_ctx.now.0 < self.expires_at
    }

    /// Compares this entry with `plan`, which was freshly planned with `values`, and returns for
    /// each literal whether it may now be rebound.
    fn verify_binding(
        &self,
        query_ctx: &QueryContext,
        values: &LiteralValues,
        logical: &LogicalPlan,
        plan: &Arc<dyn ExecutionPlan>,
    ) -> Vec<bool> {
        let changed: Vec<bool> = self
            .values
            .iter()
            .zip(values)
            .map(|(from, to)| from != to)
            .collect();
        let has_changed_times = values
            .iter()
            .zip(&changed)
            .any(|(value, is_changed)| *is_changed && value.is_time());

        let compared = values
            .iter()
            .zip(&changed)
            .filter(|(value, is_changed)| **is_changed || (has_changed_times && value.is_time()));
        let is_same = are_compared_once(
            logical,
            &compared.map(|(value, _)| value).collect::<Vec<_>>(),
        ) && bind_literals(query_ctx, self.plan.clone(), &self.values, values)
            .is_some_and(|rebound| display_plan(&rebound) == display_plan(plan));

        if is_same {
            changed
                .iter()
                .zip(&self.verified)
                .map(|(is_changed, verified)| *is_changed || *verified)
                .collect()
        } else {
            vec![false; values.len()]
        }
    }
}

fn count_columns(plan: &Arc<dyn ExecutionPlan>) -> usize {
    plan.schema().fields().len()
        + plan
            .children()
            .into_iter()
            .map(count_columns)
            .sum::<usize>()
}

/// Displays a plan for comparison. DataFusion numbers common subexpressions with a counter that
/// continues across statements, so those numbers are left out.
fn display_plan(plan: &Arc<dyn ExecutionPlan>) -> String {
    const PREFIX: &str = "__common_expr_";
    let text = displayable(plan.as_ref()).indent(true).to_string();
    let parts: Vec<&str> = text
        .split(PREFIX)
        .map(|part| part.trim_start_matches(|c: char| c.is_ascii_digit()))
        .collect();
    parts.join(PREFIX)
}
