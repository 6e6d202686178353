//! DataFusion's settings for our queries.
//!
//! Making a session registers some 300 functions and rules, so one is made per database and copied for each query.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use chrono::DateTime;
use datafusion::catalog::Session;
use datafusion::common::Result;
use datafusion::execution::config::SessionConfig;
use datafusion::execution::context::QueryPlanner;
use datafusion::execution::memory_pool::MemoryPool;
use datafusion::execution::runtime_env::RuntimeEnv;
use datafusion::execution::session_state::SessionState;
use datafusion::execution::{SessionStateBuilder, TaskContext};
use datafusion::logical_expr::LogicalPlan;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_planner::{DefaultPhysicalPlanner, PhysicalPlanner};
use model::Timestamp;
use parking_lot::Mutex;

use crate::catalog::{CATALOG, Catalogs};
use crate::corrections::aggregates::kept_texts::as_plain_texts;
use crate::corrections::conditions::may_fail::in_turn;
use crate::corrections::false_keys::FalseKeys;
use crate::corrections::table_functions::TableFunctions;
use crate::corrections::times::dates::DatesWithHours;
use crate::corrections::times::span_products::SpanProducts;
use crate::engine::{Inner, QueryOptions, Shortcuts};
use crate::functions::operators::{BoundOperators, matched};
use crate::latest::Latest;
use crate::memory::spill;
use crate::newest::NewestRows;
use crate::scope::Scope;
use crate::stop::{planning, stoppable, stoppable_frames};
use crate::stretches::GroupByStretches;
use crate::sweep::Sweeping;
use crate::wide_rows::calls::afforded;
use crate::{corrections, functions};

/// Sessions kept ready; a node with more databases makes them anew.
const KEPT: usize = 64;

/// Partitions that plans are made for at least, also on one core. For a single one DataFusion leaves out what brings the rows of several
/// together above a scan of one shard, and each node of a cluster would answer for itself; and it fails to put window functions above
/// a scan of several shards.
const MIN_PARTITIONS: usize = 2;

/// Ready made sessions by database.
pub(crate) struct Sessions {
    env: Arc<RuntimeEnv>,
    partitions: usize,
    memory_bytes: usize,
    bare: SessionConfig,
    /// A session of which only the functions are used.
    functions: OnceLock<SessionState>,
    made: Mutex<HashMap<(Arc<str>, Shortcuts), SessionState>>,
}

impl Sessions {
    pub(crate) fn new(env: Arc<RuntimeEnv>, options: &QueryOptions) -> Sessions {
        let (partitions, memory_bytes) = (options.threads.max(MIN_PARTITIONS), options.memory_bytes);
        let mut bare = SessionConfig::new().with_target_partitions(partitions);
        spill::configure(bare.options_mut(), memory_bytes);
        Sessions { env, partitions, memory_bytes, bare, functions: OnceLock::new(), made: Mutex::default() }
    }

    /// The memory of all queries.
    pub(crate) fn pool(&self) -> &dyn MemoryPool {
        self.env.memory_pool.as_ref()
    }

    /// The session of one query.
    pub(crate) fn session(&self, scope: &Arc<Scope>, engine: &Arc<Inner>, now: Timestamp) -> SessionState {
        let mut state = self.base(&scope.database, scope.shortcuts);
        scope.put_into(state.config_mut());
        state.register_catalog_list(Arc::new(Catalogs { scope: scope.clone(), engine: engine.clone() }));
        state.execution_props_mut().query_execution_start_time = Some(DateTime::from_timestamp_nanos(now.0));
        state
    }

    /// The session of a stage that another node has sent, with these settings.
    pub(crate) fn of_stage(&self, config: SessionConfig) -> SessionState {
        let mut state = self.base(&"".into(), Shortcuts::On);
        *state.config_mut() = config;
        spill::configure(state.config_mut().options_mut(), self.memory_bytes);
        state
    }

    /// What a task that another node has sent is read and run with.
    pub(crate) fn task_context(&self, scope: &Arc<Scope>) -> Arc<TaskContext> {
        let mut config = self.bare.clone();
        scope.put_into(&mut config);
        let functions = self.functions.get_or_init(|| self.make("", Shortcuts::On));
        Arc::new(TaskContext::from(functions).with_session_config(config))
    }

    /// What a plan that is made already needs to run: the scope and the bounds, but no functions.
    pub(crate) fn bare_context(&self, scope: &Arc<Scope>) -> Arc<TaskContext> {
        let config = self.bare.clone().with_extension(scope.clone());
        let (scalar, higher, aggregate, window) = Default::default();
        Arc::new(TaskContext::new(None, String::new(), config, scalar, higher, aggregate, window, self.env.clone()))
    }

    fn base(&self, database: &Arc<str>, shortcuts: Shortcuts) -> SessionState {
        let key = (database.clone(), shortcuts);
        if let Some(made) = self.made.lock().get(&key) {
            return made.clone();
        }
        let state = self.make(database, shortcuts);
        let mut made = self.made.lock();
        if made.len() >= KEPT {
            made.clear();
        }
        made.insert(key, state.clone());
        state
    }

    fn make(&self, database: &str, shortcuts: Shortcuts) -> SessionState {
        let mut config = SessionConfig::new()
            .with_create_default_catalog_and_schema(false)
            .with_default_catalog_and_schema(CATALOG, database)
            .with_information_schema(true)
            .with_target_partitions(self.partitions);
        let options = config.options_mut();
        options.sql_parser.enable_ident_normalization = false;
        options.sql_parser.collect_spans = true;
        // Whoever takes the first rows of a derived table means its order.
        options.sql_parser.enable_subquery_sort_elimination = false;
        // None is left when a plan is made (`subqueries`), and a step beside the plan could not be cut into stages.
        options.optimizer.enable_physical_uncorrelated_scalar_subquery = false;
        // `x IS TRUE` is never NULL to its planner and may be to its steps, which it takes for a mistake of its own.
        options.execution.skip_physical_aggregate_schema_check = true;
        // Of two windows, one above the other, it takes the rows that one of them needs.
        options.optimizer.enable_window_limits = false;
        // No scan has use for it, and once it is filled it cannot be read on another node.
        options.optimizer.enable_join_dynamic_filter_pushdown = false;
        spill::configure(options, self.memory_bytes);
        if shortcuts == Shortcuts::Off {
            options.optimizer.enable_dynamic_filter_pushdown = false;
            options.optimizer.enable_sort_pushdown = false;
            options.optimizer.enable_topk_aggregation = false;
            options.optimizer.repartition_aggregations = false;
        }
        let mut state = SessionStateBuilder::new()
            .with_config(config)
            .with_runtime_env(self.env.clone())
            .with_expr_planners(vec![Arc::new(DatesWithHours), Arc::new(SpanProducts), Arc::new(BoundOperators)])
            .with_relation_planners(vec![Arc::new(FalseKeys), Arc::new(TableFunctions)])
            .with_default_features()
            .with_query_planner(Arc::new(Planner))
            .with_analyzer_rules(planning::analyzer_rules(corrections::analyzer_rules()))
            .with_optimizer_rules(planning::optimizer_rules(corrections::optimizer_rules()))
            .with_physical_optimizer_rules(planning::physical_rules(rules(shortcuts)))
            .build();
        functions::register(&mut state);
        state.register_udtf("latest", Arc::new(Latest));
        state
    }
}

/// DataFusion's rules for plans, and ours among them.
fn rules(shortcuts: Shortcuts) -> Vec<Arc<dyn PhysicalOptimizerRule + Send + Sync>> {
    let mut rules = corrections::physical_rules();
    if shortcuts == Shortcuts::On {
        let place = rules.iter().position(|r| r.name() == "PushdownSort").expect("DataFusion has this rule");
        rules.insert(place + 1, Arc::new(Sweeping));
        rules.insert(place + 2, Arc::new(GroupByStretches));
        // The first one stays the first; the others put steps between aggregates and scans.
        rules.insert(1, Arc::new(NewestRows));
    }
    rules
}

/// DataFusion's planner, and what our plans have besides.
#[derive(Debug)]
struct Planner;

#[async_trait]
impl QueryPlanner for Planner {
    async fn create_physical_plan(&self, logical: &LogicalPlan, session: &dyn Session) -> Result<Arc<dyn ExecutionPlan>> {
        let stop = &Scope::of(session.config())?.stop;
        let logical = stoppable_frames(as_plain_texts(afforded(matched(in_turn(logical)?)?)?)?, stop)?;
        let plan = DefaultPhysicalPlanner::default().create_physical_plan(&logical, session).await?;
        stoppable(plan, stop)
    }
}
