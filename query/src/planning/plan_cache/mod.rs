//! Cache of plans, because planning a small query costs more than executing it
//! (docs/design/reasons.md#planning). It holds the physical plan of a query of one table, and the
//! logical plan of any other.
//!
//! A statement is planned with [slots](crate::scan::slots) in place of the constants that its `WHERE`
//! clause compares columns with. No optimizer rule can read a slot, so the plan holds for all values,
//! provided that its scan reads as many shards and about as many rows. The other literals must be
//! equal. A statement that cannot have slots is cached with all its literals.
//!
//! Only deterministic plans are cached. They may not read the clock outside `WHERE`, use system
//! tables, or contain operators whose state cannot be reset. A cached plan holds no read view. It is
//! valid until the shard map or the schema of its table changes, or the catalog if it has several.
//!
//! | Module | Contents |
//! |---|---|
//! | `fingerprint` | the key of a statement |
//! | `inputs` | replaces literals in the syntax tree by parameters |
//! | `slot_formulas` | turns the expressions over those into slots, and computes their values |
//! | `cacheability` | checks whether a plan can be reused |
//! | `bind` | copies a plan for one execution |
//! | `logical` | the logical plans of joins, unions and subqueries |

mod bind;
mod cacheability;
mod fingerprint;
mod inputs;
mod logical;
mod slot_formulas;

use std::collections::{HashMap, VecDeque};
use std::mem::replace;
use std::sync::Arc;

use cluster::ClusterVersion;
use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::logical_expr::LogicalPlan;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::execution_plan::reset_plan_states;
use model::Epoch;
use parking_lot::Mutex;

use self::bind::bind_plan;
use self::cacheability::{TableVersion, has_small_constants, is_resettable, read_table};
pub(crate) use self::cacheability::{may_be_cached, may_be_cached_analyzed};
pub(crate) use self::fingerprint::{CacheKey, Fingerprint, Literal, MAX_CACHED_SQL_BYTES};
pub(crate) use self::inputs::InputRewrite;
pub(crate) use self::logical::AnalyzedPlan;
pub(crate) use self::slot_formulas::SlotFormulas;
use crate::runtime::context::QueryContext;
use crate::scan::resources::ScanResources;

/// Maximum number of fingerprints. A full cache is cleared, which costs one planning pass per plan.
const MAX_FINGERPRINTS: usize = 1_024;
/// Maximum number of plans for one fingerprint. The oldest one is replaced.
const MAX_PLANS_PER_FINGERPRINT: usize = 64;
/// Approximate memory per column of an operator, and per slot, in a cached plan.
const COLUMN_BYTES: usize = 320;
const SLOT_BYTES: usize = 1_024;
/// Maximum size of a logical plan in bytes.
const MAX_LOGICAL_PLAN_BYTES: usize = 1 << 20;
/// A statement whose slots have failed twice in a row gets them only once in this many plannings.
const SLOT_RETRY_INTERVAL: usize = 32;

/// A plan at the stage at which it is cached.
pub(crate) enum StagedPlan {
    Logical(Box<AnalyzedPlan>),
    Physical(Arc<dyn ExecutionPlan>),
}

/// Cached plans by fingerprint.
pub(crate) struct PlanCache {
    state: Mutex<CacheState>,
    options: ConfigOptions,
    max_bytes: usize,
    scan_resources: Arc<ScanResources>,
}

#[derive(Default)]
struct CacheState {
    entries: HashMap<Fingerprint, CacheEntry>,
    /// Approximate size of all plans.
    bytes: usize,
    /// The catalog version of the logical plans.
    catalog_version: u64,
}

impl CacheState {
    /// Removes the logical plans of other catalog versions, because each retains its databases.
    fn retain_logical_plans(&mut self, catalog_version: u64) {
        if replace(&mut self.catalog_version, catalog_version) == catalog_version {
            return;
        }
        for entry in self.entries.values_mut() {
            let plans = &mut entry.plans;
            plans.retain(|cached| matches!(cached.plan, StagedPlan::Physical(_)));
        }
        self.bytes = self.entries.values().map(CacheEntry::bytes).sum();
    }
}

/// The plans of one fingerprint.
#[derive(Default)]
struct CacheEntry {
    /// The newest plan is first.
    plans: VecDeque<Arc<CachedPlan>>,
    /// Number of plannings since the last one that resulted in a plan with slots.
    plannings_without_slots: usize,
}

impl PlanCache {
    /// Creates a cache of about `max_bytes`. Queries for which `scan_resources` has different
    /// numbers of tasks have different plans.
    pub(crate) fn new(max_bytes: usize, scan_resources: Arc<ScanResources>) -> PlanCache {
        PlanCache {
            state: Mutex::default(),
            options: ConfigOptions::default(),
            max_bytes,
            scan_resources,
        }
    }

    /// Returns a plan for one execution of the statement, if a valid one is cached.
    pub(crate) async fn get(
        &self,
        query_ctx: &QueryContext,
        key: &CacheKey,
    ) -> Result<Option<StagedPlan>> {
        let candidates: Vec<Arc<CachedPlan>> = {
            let state = self.state.lock();
            let entry = state.entries.get(&key.fingerprint);
            let plans = entry.into_iter().flat_map(|entry| &entry.plans);
            let matching = plans.filter(|cached| cached.matches(query_ctx, &key.literals));
            matching.cloned().collect()
        };

        for cached in candidates {
            if let Some(plan) = self.instantiate(query_ctx, key, &cached).await? {
                return Ok(Some(plan));
            }
        }
        Ok(None)
    }

    /// Notes that the statement is being planned, and returns whether to try slots.
    pub(crate) fn should_try_slots(&self, key: &CacheKey) -> bool {
        if !key.fingerprint.has_condition() {
            return false;
        }
        let mut state = self.state.lock();
        self.make_room(&mut state);
        let entry = state.entries.entry(key.fingerprint.clone()).or_default();
        let earlier = entry.plannings_without_slots;
        entry.plannings_without_slots += 1;
        earlier < 2 || earlier.is_multiple_of(SLOT_RETRY_INTERVAL)
    }

    /// Caches a plan that has not run, if it is reusable, and then returns its copy for this
    /// execution. `logical` is its source, which [may be cached](may_be_cached) at that stage.
    pub(crate) async fn insert(
        &self,
        query_ctx: &QueryContext,
        key: &CacheKey,
        slots: SlotFormulas,
        logical: &LogicalPlan,
        mut plan: StagedPlan,
    ) -> Result<Option<StagedPlan>> {
        let (bytes, table) = match &mut plan {
            StagedPlan::Logical(analyzed) => match analyzed.bytes()? {
                bytes @ ..=MAX_LOGICAL_PLAN_BYTES => (bytes, None),
                _ => return Ok(None),
            },
            StagedPlan::Physical(physical) => {
                if !is_resettable(physical) || !has_small_constants(physical) {
                    return Ok(None);
                }
                *physical = reset_plan_states(physical.clone())?;
                (count_columns(physical) * COLUMN_BYTES, read_table(logical))
            }
        };
        let literals = key.literals.iter().enumerate();
        let literals = literals.filter(|(index, _)| !slots.replaces(*index));
        let validity = *query_ctx.plan_validity.lock();
        let cached = Arc::new(CachedPlan {
            plan,
            bytes: bytes + slots.count() * SLOT_BYTES,
            literals: literals
                .map(|(index, text)| (index, text.clone()))
                .collect(),
            slots,
            catalog_version: query_ctx.catalog.version,
            table: table.filter(|_| !validity.has_plain_view),
            shard_map_epoch: query_ctx.shard_map.epoch,
            cluster_version: query_ctx.cluster.metadata().version(),
            expires_at: validity.expires_at.unwrap_or(i64::MAX),
        });
        let Some(plan) = self.instantiate(query_ctx, key, &cached).await? else {
            return Ok(None);
        };

        let mut state = self.state.lock();
        let added = cached.bytes;
        self.make_room(&mut state);
        if let StagedPlan::Logical(_) = plan {
            state.retain_logical_plans(cached.catalog_version);
        }
        let entry = state.entries.entry(key.fingerprint.clone()).or_default();
        let before = entry.bytes();
        if cached.slots.count() > 0 {
            entry.plannings_without_slots = 0;
        }
        entry.plans.retain(|other| other.is_valid_for(query_ctx));
        entry.plans.truncate(MAX_PLANS_PER_FINGERPRINT - 1);
        let removed = before - entry.bytes();
        entry.plans.push_front(cached);
        state.bytes = state.bytes - removed + added;
        Ok(Some(plan))
    }

    /// Removes all plans, and with them their literals.
    pub(crate) fn clear(&self) {
        *self.state.lock() = CacheState::default();
    }

    /// Makes room for a further plan.
    fn make_room(&self, state: &mut CacheState) {
        if state.entries.len() >= MAX_FINGERPRINTS || state.bytes >= self.max_bytes {
            *state = CacheState::default();
        }
    }

    async fn instantiate(
        &self,
        query_ctx: &QueryContext,
        key: &CacheKey,
        cached: &CachedPlan,
    ) -> Result<Option<StagedPlan>> {
        let Some(values) = cached.slots.evaluate(&key.literals, query_ctx.now) else {
            return Ok(None);
        };
        Ok(match &cached.plan {
            StagedPlan::Logical(plan) => Some(StagedPlan::Logical(Box::new(plan.bind(&values)?))),
            StagedPlan::Physical(plan) => {
                let bound = bind_plan(plan, query_ctx, &values, self).await?;
                bound.map(StagedPlan::Physical)
            }
        })
    }
}

impl CacheEntry {
    fn bytes(&self) -> usize {
        self.plans.iter().map(|cached| cached.bytes).sum()
    }
}

/// A cached plan, with the literals and the metadata that it was planned with.
struct CachedPlan {
    /// The plan with its slots, which never runs itself.
    plan: StagedPlan,
    bytes: usize,
    slots: SlotFormulas,
    /// The literals that are part of the plan, with their numbers.
    literals: Vec<(usize, Literal)>,
    catalog_version: u64,
    /// The table, if the plan depends on nothing else in the catalog.
    table: Option<TableVersion>,
    shard_map_epoch: Epoch,
    cluster_version: ClusterVersion,
    /// The time from which it must not be reused, in nanoseconds.
    expires_at: i64,
}

impl CachedPlan {
    fn is_valid_for(&self, query_ctx: &QueryContext) -> bool {
        let catalog = &query_ctx.catalog;
        let is_current = |table: &TableVersion| table.is_current(catalog);
        (self.catalog_version == catalog.version || self.table.as_ref().is_some_and(is_current))
            && self.shard_map_epoch == query_ctx.shard_map.epoch
            && self.cluster_version == query_ctx.cluster.metadata().version()
            && query_ctx.now.0 < self.expires_at
    }

    fn matches(&self, query_ctx: &QueryContext, literals: &[Literal]) -> bool {
        let mut own = self.literals.iter();
        own.all(|(index, literal)| literals[*index] == *literal) && self.is_valid_for(query_ctx)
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
