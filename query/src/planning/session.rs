//! DataFusion session configuration.
//!
//! Building a session registers about 300 functions and rules, so one is built per database and
//! time zone, and cloned for each query.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use chrono::DateTime;
use datafusion::catalog::Session;
use datafusion::common::Result;
use datafusion::execution::config::SessionConfig;
use datafusion::execution::context::QueryPlanner;
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryPool, MemoryReservation};
use datafusion::execution::runtime_env::RuntimeEnv;
use datafusion::execution::session_state::SessionState;
use datafusion::execution::{SessionStateBuilder, TaskContext};
use datafusion::logical_expr::LogicalPlan;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_planner::{DefaultPhysicalPlanner, PhysicalPlanner};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use sql::cancellation::{make_cancellable, planner_rules};
use sql::conformance::{self, ConformancePlanner};
use sql::functions::operators::LimitOperators;
use sql::operator_planner::OperatorPlanner;
use sql::session_zone::{self, ApplyTimeZone, TimeZone, WallClockTypes};
use sql::workarounds::disabled_rules;
use sql::workarounds::functional_deps::RemoveInvalidKeys;
use sql::workarounds::name_resolution::join_order::JoinOrderPlanner;
use sql::workarounds::table_functions::TableFunctionPlanner;
use sql::workarounds::temporal::dates::DateArithmeticPlanner;
use sql::workarounds::temporal::interval_arithmetic::IntervalArithmeticPlanner;
use sql::{asof_join, functions, gap_fill, workarounds};

use super::plan_paths::only_scan;
use super::rules;
use crate::catalog::QueryCatalog;
use crate::catalog::device_state::DeviceStateFunction;
use crate::catalog::postgres::pg_catalog::PgCatalog;
use crate::names::CATALOG;
use crate::options::{Dialect, Optimizations, QueryOptions};
use crate::runtime::context::QueryContext;
use crate::runtime::memory::spill;
use crate::scan::inputs::ScanInputs;
use crate::scan::latest::LatestFunction;
use crate::scan::resources::ScanResources;
use crate::scan::slots::{SlotValues, with_slot_calls};
use crate::scan::template::ScanTemplate;

/// Maximum number of cached sessions. A node with more databases rebuilds them.
const MAX_CACHED_SESSIONS: usize = 64;

/// Minimum target partition count, even on one core, unless a query is small and local.
///
/// With a single partition, DataFusion omits the operators that combine partitions above a scan of
/// one shard, so each node of a cluster would compute a separate result. It also fails to plan
/// window functions above a scan of several shards.
const MIN_PARTITIONS: usize = 2;

/// The properties in which prebuilt sessions differ.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct SessionKey {
    database: Arc<str>,
    optimizations: Optimizations,
    time_zone: Option<TimeZone>,
    joins_summaries: bool,
}

/// Prebuilt sessions.
pub(crate) struct SessionCache {
    env: Arc<RuntimeEnv>,
    partitions: usize,
    memory_bytes: usize,
    max_gap_fill_buckets: usize,
    scan_resources: Arc<ScanResources>,
    base_config: SessionConfig,
    /// The session for the plans of other nodes.
    functions: OnceLock<SessionState>,
    cache: Mutex<HashMap<SessionKey, SessionState>>,
}

impl SessionCache {
    pub(crate) fn new(
        env: Arc<RuntimeEnv>,
        options: &QueryOptions,
        scan_resources: Arc<ScanResources>,
    ) -> SessionCache {
        let partitions = options.threads.max(MIN_PARTITIONS);
        let memory_bytes = options.memory_bytes;
        let mut base_config = SessionConfig::new()
            .with_target_partitions(partitions)
            .with_batch_size(options.batch_rows)
            .with_extension(scan_resources.clone());
        spill::configure(base_config.options_mut(), memory_bytes);
        SessionCache {
            env,
            partitions,
            memory_bytes,
            max_gap_fill_buckets: options.max_gap_fill_buckets,
            scan_resources,
            base_config,
            functions: OnceLock::new(),
            cache: Mutex::default(),
        }
    }

    /// Returns an empty reservation in the memory pool, for work outside a query.
    pub(crate) fn reserve(&self, name: &str) -> MemoryReservation {
        MemoryConsumer::new(name).register(&self.env.memory_pool)
    }

    /// Returns the memory pool shared by all queries.
    pub(crate) fn pool(&self) -> &Arc<dyn MemoryPool> {
        &self.env.memory_pool
    }

    /// Removes all pages from the page cache.
    pub(crate) fn clear_page_cache(&self) {
        if let Some(cache) = &self.scan_resources.page_cache {
            cache.clear();
        }
    }

    /// Returns the session for one query, whose names are those of `catalog`.
    pub(crate) fn session(&self, catalog: QueryCatalog) -> SessionState {
        let query_ctx = &catalog.query_ctx;
        let mut state = self.base_session(SessionKey {
            database: query_ctx.database.clone(),
            optimizations: query_ctx.optimizations,
            time_zone: catalog.time_zone(),
            joins_summaries: catalog.joins_summaries,
        });
        query_ctx.attach_to(state.config_mut());
        if let Some((database, _)) = catalog.enclosing.last() {
            state.config_mut().options_mut().catalog.default_schema = database.name.to_string();
        }
        if query_ctx.dialect == Dialect::Postgres {
            PgCatalog::new(&catalog).register_functions(&mut state);
        }
        state.execution_props_mut().query_execution_start_time =
            Some(DateTime::from_timestamp_nanos(query_ctx.now.0));
        state.register_catalog_list(Arc::new(catalog));
        state
    }

    /// Returns the session for a stage from another node, with the given configuration.
    pub(crate) fn stage_session(&self, config: SessionConfig) -> SessionState {
        let mut state = self.peer_session().clone();
        *state.config_mut() = config.with_extension(self.scan_resources.clone());
        spill::configure(state.config_mut().options_mut(), self.memory_bytes);
        state
    }

    /// Returns the context for decoding and running a task from another node.
    pub(crate) fn task_context(&self, query_ctx: &Arc<QueryContext>) -> Arc<TaskContext> {
        let mut config = self.base_config.clone();
        query_ctx.attach_to(&mut config);
        Arc::new(TaskContext::from(self.peer_session()).with_session_config(config))
    }

    /// Returns the session whose functions the plans of other nodes call.
    fn peer_session(&self) -> &SessionState {
        let build = || self.build_session(&SessionKey::default());
        self.functions.get_or_init(build)
    }

    /// Returns the context for running an existing plan. It has the query context and the limits,
    /// but no function registry.
    pub(crate) fn execution_context(&self, query_ctx: &Arc<QueryContext>) -> Arc<TaskContext> {
        let config = self.base_config.clone().with_extension(query_ctx.clone());
        let (scalar, higher, aggregate, window) = Default::default();
        Arc::new(TaskContext::new(
            None,
            String::new(),
            config,
            scalar,
            higher,
            aggregate,
            window,
            self.env.clone(),
        ))
    }

    fn base_session(&self, key: SessionKey) -> SessionState {
        if let Some(cached) = self.cache.lock().get(&key) {
            return cached.clone();
        }
        let state = self.build_session(&key);
        let mut cache = self.cache.lock();
        if cache.len() >= MAX_CACHED_SESSIONS {
            cache.clear();
        }
        cache.insert(key, state.clone());
        state
    }

    fn build_session(&self, key: &SessionKey) -> SessionState {
        let optimizations = key.optimizations;
        let mut config = SessionConfig::new()
            .with_create_default_catalog_and_schema(false)
            .with_default_catalog_and_schema(CATALOG, &*key.database)
            .with_information_schema(true)
            .with_extension(self.scan_resources.clone())
            .with_target_partitions(self.partitions);

        let options = config.options_mut();
        options.sql_parser.enable_ident_normalization = false;
        options.sql_parser.collect_spans = true;
        // A query that takes the first rows of a derived table relies on that table's order.
        options.sql_parser.enable_subquery_sort_elimination = false;
        // These are inlined before physical planning (`scalar_subqueries`), and a side plan could
        // not be split into stages.
        options
            .optimizer
            .enable_physical_uncorrelated_scalar_subquery = false;
        // `x IS TRUE` is non-nullable in the logical plan but nullable in the physical one, which
        // DataFusion reports as an internal error.
        options.execution.skip_physical_aggregate_schema_check = true;
        // No scan uses this filter, and once populated it cannot be decoded on another node.
        options.optimizer.enable_join_dynamic_filter_pushdown = false;
        // Top-k aggregation mishandles NaN, withholds groups from window functions, matches columns
        // by name and allocates ten times the limit. `RunAggregation` applies instead.
        options.optimizer.enable_topk_aggregation = false;
        // `SELECT DISTINCT … LIMIT 2` fails if a later rule finds that its input is ordered.
        options.optimizer.enable_distinct_aggregation_soft_limit = false;

        spill::configure(options, self.memory_bytes);
        if optimizations == Optimizations::Off {
            options.optimizer.enable_dynamic_filter_pushdown = false;
            options.optimizer.enable_sort_pushdown = false;
            options.optimizer.repartition_aggregations = false;
        }

        let time_zone = key.time_zone.as_ref();
        let mut state = builder_with_planners(time_zone)
            .with_config(config)
            .with_runtime_env(self.env.clone())
            .with_relation_planners(vec![
                Arc::new(RemoveInvalidKeys),
                Arc::new(TableFunctionPlanner {
                    time_zone: time_zone.cloned().map(ApplyTimeZone),
                    rewrite_argument: conformance::rewrite_argument,
                }),
                Arc::new(JoinOrderPlanner),
            ])
            .with_default_features()
            .with_query_planner(Arc::new(AlluviumQueryPlanner {
                max_gap_fill_buckets: self.max_gap_fill_buckets,
            }))
            .with_analyzer_rules(planner_rules::analyzer_rules(rules::analyzer(time_zone)))
            .with_optimizer_rules(planner_rules::optimizer_rules(rules::logical(
                optimizations,
                key.joins_summaries,
            )))
            .with_physical_optimizer_rules(planner_rules::physical_rules(rules::physical(
                optimizations,
            )))
            .build();

        register_functions(&mut state, time_zone);
        state.register_udtf("latest", Arc::new(LatestFunction));
        state.register_udtf("device_state", Arc::new(DeviceStateFunction));
        state
    }
}

/// Returns the session for the expressions of materialized views. It has no catalog, and its optimizer
/// only simplifies.
pub(super) fn expression_session(time_zone: Option<&TimeZone>) -> SessionState {
    let mut config = SessionConfig::new().with_create_default_catalog_and_schema(false);
    config.options_mut().sql_parser.enable_ident_normalization = false;
    let mut simplifier = disabled_rules::optimizer_rules();
    simplifier.retain(|rule| rule.name() == "simplify_expressions");

    let mut state = builder_with_planners(time_zone)
        .with_config(config)
        .with_default_features()
        .with_analyzer_rules(rules::analyzer(time_zone))
        .with_optimizer_rules(simplifier)
        .build();
    register_functions(&mut state, time_zone);
    state
}

/// Returns a builder with the planners of types and operators. Only a PostgreSQL session has a zone.
fn builder_with_planners(time_zone: Option<&TimeZone>) -> SessionStateBuilder {
    let mut builder = SessionStateBuilder::new();
    let mut timestamp = session_zone::INSTANT;
    if time_zone.is_some() {
        builder = builder.with_type_planner(Arc::new(WallClockTypes));
        timestamp = session_zone::wall_clock_type();
    }
    builder.with_expr_planners(vec![
        Arc::new(DateArithmeticPlanner { timestamp }),
        Arc::new(IntervalArithmeticPlanner),
        Arc::new(ConformancePlanner),
        Arc::new(LimitOperators),
    ])
}

fn register_functions(state: &mut SessionState, time_zone: Option<&TimeZone>) {
    functions::register(state);
    gap_fill::register(state);
    asof_join::register(state);
    session_zone::register(state, time_zone.is_some());
    conformance::register(state);
    workarounds::register(state);
    functions::apply_limits(state);
}

/// DataFusion's default planner, with alluvium's rewrites before and after it.
#[derive(Debug)]
struct AlluviumQueryPlanner {
    max_gap_fill_buckets: usize,
}

impl AlluviumQueryPlanner {
    fn plan<'a>(
        &'a self,
        logical: &'a LogicalPlan,
        session: &'a dyn Session,
    ) -> BoxFuture<'a, Result<Arc<dyn ExecutionPlan>>> {
        Box::pin(async move {
            let query_ctx = QueryContext::from_config(session.config())?;
            let mut logical = rules::after_optimizer(logical, &query_ctx)?;

            let fewer_tasks = session_for_few_rows(&logical, &query_ctx, session).await?;
            let session = fewer_tasks
                .as_deref()
                .map_or(session, |state| state as &dyn Session);
            if session.config().get_extension::<SlotValues>().is_some() {
                logical = with_slot_calls(logical)?;
            }

            let max_buckets = self.max_gap_fill_buckets;
            let operators = Arc::new(OperatorPlanner { max_buckets });
            let planner = DefaultPhysicalPlanner::with_extension_planners(vec![operators]);
            let plan = planner.create_physical_plan(&logical, session).await?;
            make_cancellable(plan, &query_ctx.cancellation)
        })
    }
}

/// Returns `session` with fewer partitions than threads, if `plan` reads few rows of one table on this node.
async fn session_for_few_rows(
    plan: &LogicalPlan,
    query_ctx: &QueryContext,
    session: &dyn Session,
) -> Result<Option<Box<SessionState>>> {
    let config = session.config();
    let is_enabled = query_ctx.optimizations == Optimizations::On;
    let Some((scan, table)) = only_scan(plan).filter(|_| is_enabled) else {
        return Ok(None);
    };

    let values = config.get_extension::<SlotValues>().unwrap_or_default();
    let template = ScanTemplate::new(query_ctx, &table, scan.projection.as_deref(), &scan.filters);
    let target = template.resolve(query_ctx, &values)?;
    let rows = template.expected_rows(query_ctx, &target).await?;

    let resources = config.get_extension::<ScanResources>().unwrap_or_default();
    let tasks = rows.map_or(usize::MAX, |rows| resources.tasks_for(rows));
    let state = session.as_any().downcast_ref::<SessionState>();
    let state = state.filter(|_| tasks < usize::MAX);
    let mut inputs = Arc::unwrap_or_clone(config.get_extension::<ScanInputs>().unwrap_or_default());
    inputs.tasks = Some(tasks);
    Ok(state.map(|state| Box::new(inputs.attach_to(state.clone()))))
}

impl QueryPlanner for AlluviumQueryPlanner {
    fn create_physical_plan<'a, 'b, 'c, 'f>(
        &'a self,
        logical: &'b LogicalPlan,
        session: &'c dyn Session,
    ) -> BoxFuture<'f, Result<Arc<dyn ExecutionPlan>>>
    where
        'a: 'f,
        'b: 'f,
        'c: 'f,
        Self: 'f,
    {
        self.plan(logical, session)
    }
}
