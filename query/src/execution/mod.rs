//! The query path: place the shards, plan the statement, execute it next to its shards and return
//! the result.
//!
//! The main stages are [`QueryExecution::start_attempt`] and [`QueryExecution::execute`]. Nothing
//! is sent to the client until more than one batch of rows, or the end, is available, because until
//! then the query can be retried.
//!
//! | Module | Contents |
//! |---|---|
//! | `planner` | parses a statement, binds its parameters and plans it |
//! | `scalar_subqueries` | uncorrelated scalar subqueries, which are evaluated first |
//! | `retry` | restarts a query after a transient failure |
//! | `output` | streams the result from the first rows on |

pub(crate) mod output;
pub(crate) mod planner;
mod retry;
mod scalar_subqueries;

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cluster::rpc::ConnectionClass;
use cluster::{Cluster, Permission, trace};
use datafusion::arrow::array::{RecordBatch, StringArray};
use datafusion::arrow::datatypes::{DataType, Field, Schema};
use datafusion::common::DataFusionError;
use datafusion::execution::SendableRecordBatchStream;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::LogicalPlan;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{ExecutionPlan, execute_stream};
use datafusion::sql::sqlparser::tokenizer::TokenWithSpan;
use futures::{TryStreamExt, stream};
use model::{NodeId, ShardId, Timestamp};

use self::output::{
    CancellableRunner, ContextGuard, PlanOutput, ResultSenders, StartedQuery, log_failure,
};
use crate::catalog::system::SystemTables;
use crate::catalog::{is_catalog_query, is_readable};
use crate::context::placement::{Exclusions, ExecutionMode, Placement};
use crate::context::{ContextParams, QueryContext};
use crate::distributed::route_cache::RouteCache;
use crate::distributed::{
    DistributedRuntime, PlanPurpose, distribute_plan, explain_distributed, fail_on_plan_rejection,
};
use crate::error::Error;
use crate::options::{
    AccessMode, BATCH_ROWS, Consistency, DEFAULT_MAX_LAG, Optimizations, PartialResults,
    QueryOptions, RunOptions,
};
use crate::plan_cache::{Fingerprint, LiteralValues, MAX_CACHED_SQL_BYTES, PlanCache};
use crate::rpc::client;
use crate::runtime::memory::accounting::MemoryAccount;
use crate::runtime::metrics::Metrics;
use crate::runtime::panic_guard::{self, PanicGuard};
use crate::runtime::registry::{QueryPermit, QueryRegistry};
use crate::scan::plan_util::{reads_only_shards, scanned_shards};
use crate::session::SessionCache;
use crate::statement::execute::execute_command;
use crate::statement::parser::{self, Command};
use crate::{Result, batch_limits, limits};

/// Attempt number for forwarding a statement without planning it, which precedes all regular
/// attempts.
const FORWARD_ATTEMPT: u32 = u32::MAX;

/// The nodes that may work on a statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExecutionScope {
    /// Every node that holds one of its shards.
    Cluster,
    /// Only this node, because the statement was forwarded to it.
    Local,
}

/// Executes statements. It owns the state that the queries of this node share.
pub(crate) struct Executor {
    pub cluster: Arc<Cluster>,
    pub options: QueryOptions,
    pub metrics: Metrics,
    pub registry: Arc<QueryRegistry>,
    pub sessions: Arc<SessionCache>,
    pub system_tables: Arc<SystemTables>,
    pub distributed: Arc<DistributedRuntime>,
    pub plan_cache: PlanCache,
    pub route_cache: RouteCache,
}

/// One statement being executed.
pub(crate) struct QueryExecution {
    pub executor: Arc<Executor>,
    pub database: Arc<str>,
    pub sql: String,
    pub options: RunOptions,
    pub now: Timestamp,
    pub execution_scope: ExecutionScope,
    /// Whether this node has caught up with the metadata group since the statement arrived.
    pub has_refreshed: AtomicBool,
}

/// The context and the error of a failed attempt.
pub(crate) type FailedAttempt = (Arc<QueryContext>, Error);

/// Starts the query and sends its result to the client. `previous_failure` is an attempt that has
/// already failed.
pub(crate) async fn drive(
    execution: QueryExecution,
    previous_failure: Option<FailedAttempt>,
    permit: QueryPermit,
    senders: ResultSenders,
) {
    let query_key = panic_guard::next_query_key();
    panic_guard::with_query_key(
        query_key.clone(),
        drive_inner(
            execution,
            previous_failure,
            permit,
            senders,
            PanicGuard::new(Some(query_key)),
        ),
    )
    .await;
}

async fn drive_inner(
    execution: QueryExecution,
    previous_failure: Option<FailedAttempt>,
    mut permit: QueryPermit,
    senders: ResultSenders,
    panic_guard: PanicGuard,
) {
    // Planning folds constants, which may be large, so it is charged too.
    let started = match MemoryAccount::current_or_new(
        execution.executor.sessions.pool(),
        &permit.cancellation,
    ) {
        Ok(account) => {
            account
                .charge_future(pin!(
                    execution.start_with_retries(previous_failure, &mut permit)
                ))
                .await
        }
        Err(e) => Err(e),
    };
    match started {
        Ok(started_query) => {
            started_query
                .send_results(permit, senders, panic_guard)
                .await
        }
        Err(e) => {
            log_failure(&e);
            permit.finish(Err(&e));
            let _ = senders.0.send(Err(e)); // The client may have disconnected.
        }
    }
}

impl QueryExecution {
    /// Forwards the statement if the route cache predicts that one other node holds all of its
    /// shards. This needs neither local planning nor a query thread.
    ///
    /// Returns `None` if the cache has no such prediction.
    pub(crate) async fn try_forward(
        &self,
        permit: &mut QueryPermit,
    ) -> Option<Result<StartedQuery, FailedAttempt>> {
        let options = &self.options;
        let has_default_options = options.optimizations == Optimizations::On
            && options.partial == PartialResults::Reject
            && options.parameters.is_empty();
        if self.execution_scope != ExecutionScope::Cluster
            || self.sql.len() > MAX_CACHED_SQL_BYTES
            || !has_default_options
            || self.executor.route_cache.is_empty()
        {
            return None;
        }
        let tokens = limits::tokenize(&self.sql, self.executor.options.max_sql_bytes).ok()?;
        let access = &self.options.access;
        let (fingerprint, values) = Fingerprint::from_statement(
            &self.database,
            access.only_database(),
            &tokens,
            &self.sql,
            self.now,
        )?;
        if !self.executor.route_cache.contains(&fingerprint)
            || access
                .check(Permission::Read, Some(&self.database))
                .is_err()
        {
            return None;
        }
        let query_ctx =
            Arc::new(self.new_context(permit, FORWARD_ATTEMPT, &Exclusions::default(), BATCH_ROWS));
        let (guard, runner) = (
            ContextGuard(query_ctx.clone()),
            CancellableRunner(permit.cancellation.clone()),
        );
        let forwarded = async {
            let Some(node) = self.predict_node(&guard, &fingerprint, &values).await? else {
                return Ok(None);
            };
            let rows = self
                .forward_statement(&guard, node, ConnectionClass::Statements, &self.sql)
                .await?;
            StartedQuery::buffer_first_rows(guard, rows).await.map(Some)
        };
        let forwarded = runner
            .run(permit, forwarded)
            .await
            .and_then(|forwarded| forwarded);
        forwarded.map_err(|e| (query_ctx, e)).transpose()
    }

    /// Creates the context for one attempt.
    fn new_context(
        &self,
        permit: &QueryPermit,
        attempt: u32,
        exclusions: &Exclusions,
        batch_rows: usize,
    ) -> QueryContext {
        let cluster = &self.executor.cluster;
        let max_lag = match self.execution_scope {
            ExecutionScope::Cluster => self.options.max_lag.unwrap_or(DEFAULT_MAX_LAG),
            // The coordinator chose this node. If its replica is too stale, the read reports that.
            ExecutionScope::Local => Duration::MAX,
        };
        let params = ContextParams {
            database: self.database.clone(),
            attempt_id: format!(
                "{}-{}-{}-{attempt}",
                cluster.node_id(),
                cluster.this_node().incarnation,
                permit.id
            )
            .into(),
            now: self.now,
            placement: Placement::from_cluster(
                cluster,
                self.options.consistency,
                max_lag,
                exclusions,
            ),
            shard_map: cluster.shard_map(),
            batch_rows,
            stats: permit.stats.clone(),
            cancellation: permit.cancellation.clone(),
            trace: trace::current(),
        };
        QueryContext::new(cluster.clone(), params, &self.options)
    }

    /// Creates the DataFusion session for one attempt.
    fn new_session(&self, query_ctx: &Arc<QueryContext>) -> SessionState {
        self.executor
            .sessions
            .session(query_ctx, &self.executor.system_tables)
    }

    /// Runs one attempt: checks the limits, then executes a command or plans and starts a query.
    ///
    /// A command sets `has_side_effects`, which prevents a retry, because it may have been partly
    /// applied.
    async fn start_attempt(
        &self,
        query_ctx: &Arc<QueryContext>,
        has_side_effects: &AtomicBool,
    ) -> Result<PlanOutput> {
        let tokens = limits::tokenize(&self.sql, self.executor.options.max_sql_bytes)
            .inspect_err(|_| self.count_rejection())?;
        self.dispatch_statement(query_ctx, &tokens, has_side_effects)
            .await
            .map_err(|e| e.with_hint(&tokens, &query_ctx.catalog))
    }

    fn count_rejection(&self) {
        self.executor.metrics.rejected.inc();
    }

    async fn dispatch_statement(
        &self,
        query_ctx: &Arc<QueryContext>,
        tokens: &[TokenWithSpan],
        has_side_effects: &AtomicBool,
    ) -> Result<PlanOutput> {
        let access = &self.options.access;
        match parser::parse(tokens, &self.database).inspect_err(|_| self.count_rejection())? {
            None => {
                access.check(Permission::Read, Some(&self.database))?;
                self.execute(query_ctx, &self.sql, tokens).await
            }
            Some(Command::Show { sql, target }) => {
                access.check(Permission::Read, Some(&self.database))?;
                if let Some(target) = target {
                    Box::pin(self.ensure_fresh_catalog(query_ctx)).await?;
                    target.ensure_exists(&query_ctx.catalog)?;
                }
                let tokens = limits::tokenize(&sql, self.executor.options.max_sql_bytes)?;
                self.execute(query_ctx, &sql, &tokens).await
            }
            Some(command) if self.options.access_mode == AccessMode::ReadOnly => {
                Err(Error::ReadOnly {
                    statement: command.name().to_owned(),
                })
            }
            Some(command) => {
                let (permission, database) = command.required_permission(
                    &self.database,
                    access.only_database().map(|only_database| &**only_database),
                );
                access.check(permission, database)?;
                has_side_effects.store(true, Ordering::Relaxed);
                command_result(
                    Box::pin(execute_command(
                        command,
                        &self.database,
                        access.only_database(),
                        &self.executor.cluster,
                        &self.executor.registry,
                    ))
                    .await?,
                )
                .map(PlanOutput::from)
            }
        }
    }

    /// Plans a query, chooses where to run it and starts it. Rarely needed futures are boxed,
    /// because they would enlarge the task, which is moved several times.
    async fn execute(
        &self,
        query_ctx: &Arc<QueryContext>,
        sql: &str,
        tokens: &[TokenWithSpan],
    ) -> Result<PlanOutput> {
        if is_catalog_query(tokens, &self.database) {
            Box::pin(self.ensure_fresh_catalog(query_ctx)).await?;
        }
        if !is_readable(&query_ctx.catalog, &self.database) {
            return Err(Error::DatabaseNotFound {
                name: self.database.to_string(),
            });
        }
        let has_default_options =
            query_ctx.optimizations == Optimizations::On && query_ctx.batch_rows == BATCH_ROWS;
        let is_cacheable = has_default_options && self.options.parameters.is_empty();
        let fingerprint = is_cacheable
            .then(|| {
                Fingerprint::from_statement(
                    &query_ctx.database,
                    query_ctx.only_database.as_ref(),
                    tokens,
                    sql,
                    self.now,
                )
            })
            .flatten();
        let route_key = fingerprint.clone();
        let mut has_inlined_subqueries = false;
        let mut logical_plan = None;
        let cached = fingerprint.as_ref().and_then(|(fingerprint, values)| {
            self.executor.plan_cache.get(query_ctx, fingerprint, values)
        });
        let (plan, session) = match cached {
            Some(plan) => {
                self.executor.metrics.plan_cache_hits.inc();
                (plan, None)
            }
            None => {
                let session = self.new_session(query_ctx);
                let (logical, plan, inlined) =
                    Box::pin(self.plan(query_ctx, &session, sql)).await?;
                // A plan with inlined subquery results is only valid for this attempt.
                has_inlined_subqueries = inlined;
                if let Some((fingerprint, values)) = fingerprint.filter(|_| !has_inlined_subqueries)
                {
                    self.executor.plan_cache.insert(
                        query_ctx,
                        fingerprint,
                        values,
                        &logical,
                        &plan,
                    );
                }
                let plan = match &logical {
                    LogicalPlan::Explain(explain) if !query_ctx.placement().is_standalone() => {
                        Box::pin(explain_distributed(
                            &self.executor.distributed,
                            query_ctx,
                            &session,
                            explain,
                            plan,
                        ))
                        .await?
                    }
                    _ => plan,
                };
                logical_plan = Some(logical);
                (plan, Some(session))
            }
        };
        let shards = scanned_shards(&plan);
        let mode = self.execution_mode(query_ctx, &shards).await?;
        // A node that receives a forwarded statement does not know that shards may be skipped.
        let needs_all_shards = query_ctx.partial == PartialResults::Reject;
        let should_forward = needs_all_shards
            && !has_inlined_subqueries
            && matches!(mode, ExecutionMode::Forward(_))
            && query_ctx.only_database.is_none()
            && reads_only_shards(&plan);
        if let (ExecutionScope::Cluster, true, Some((fingerprint, values))) =
            (self.execution_scope, needs_all_shards, route_key)
        {
            let single_shard = shards
                .first()
                .copied()
                .filter(|_| should_forward && shards.len() == 1);
            self.executor
                .route_cache
                .record(query_ctx, fingerprint, &values, single_shard);
        }
        match mode {
            ExecutionMode::Forward(node) if should_forward => {
                self.forward_statement(query_ctx, node, ConnectionClass::Plans, sql)
                    .await
            }
            mode => {
                self.run_plan(
                    query_ctx,
                    session,
                    plan,
                    logical_plan.as_ref(),
                    &shards,
                    mode,
                )
                .await
            }
        }
    }

    /// Fails with a retryable error if the attempt's catalog is missing changes that were committed
    /// before the statement arrived.
    async fn ensure_fresh_catalog(&self, query_ctx: &QueryContext) -> Result<()> {
        if query_ctx.consistency == Consistency::Stale || self.has_refreshed.load(Ordering::Relaxed)
        {
            return Ok(());
        }
        let unavailable = |e| Error::Unavailable {
            reason: format!("{e}; use consistency=stale to list this node's cached catalog"),
        };
        query_ctx.cluster.refresh().await.map_err(unavailable)?;
        self.has_refreshed.store(true, Ordering::Relaxed);
        match query_ctx.cluster.catalog().version > query_ctx.catalog.version {
            true => Err(Error::StaleSchema {
                message:
                    "the catalog has newer tables or columns than the statement was planned with"
                        .to_owned(),
            }),
            false => Ok(()),
        }
    }

    /// Executes a plan that this node coordinates.
    async fn run_plan(
        &self,
        query_ctx: &Arc<QueryContext>,
        session: Option<SessionState>,
        plan: Arc<dyn ExecutionPlan>,
        logical_plan: Option<&LogicalPlan>,
        shards: &BTreeSet<ShardId>,
        mode: ExecutionMode,
    ) -> Result<PlanOutput> {
        match mode {
            ExecutionMode::Distributed => {
                let session = session.unwrap_or_else(|| self.new_session(query_ctx));
                let (plan, session) = Box::pin(distribute_plan(
                    &self.executor.distributed,
                    query_ctx,
                    session,
                    plan,
                    logical_plan,
                    PlanPurpose::Execute,
                ))
                .await?;
                let context = session.task_ctx();
                let plan = batch_limits::apply_batch_limits(
                    plan,
                    query_ctx.batch_rows,
                    context.memory_pool(),
                )?;
                query_ctx.expect_remote_lag();
                shards
                    .iter()
                    .for_each(|shard| query_ctx.record_shard_read(*shard));
                Ok(PlanOutput {
                    stream: fail_on_plan_rejection(
                        execute_stream(plan.clone(), context)?,
                        query_ctx.clone(),
                    ),
                    distributed_plan: Some(plan),
                })
            }
            // Remote shards are scanned over RPC.
            ExecutionMode::Local | ExecutionMode::Forward(_) => {
                // A cached plan already contains its functions.
                let context = session.map_or_else(
                    || self.executor.sessions.execution_context(query_ctx),
                    |session| session.task_ctx(),
                );
                let plan = batch_limits::apply_batch_limits(
                    plan,
                    query_ctx.batch_rows,
                    context.memory_pool(),
                )?;
                Ok(execute_stream(plan, context)?.into())
            }
        }
    }

    /// Returns the remote node that the route cache predicts for a statement. Clients restricted to
    /// one database have their own fingerprints, which are never forwarded.
    async fn predict_node(
        &self,
        query_ctx: &QueryContext,
        fingerprint: &Fingerprint,
        values: &LiteralValues,
    ) -> Result<Option<NodeId>> {
        let Some(shard) = self
            .executor
            .route_cache
            .predict_shard(query_ctx, fingerprint, values)
        else {
            return Ok(None);
        };
        match self
            .execution_mode(query_ctx, &BTreeSet::from([shard]))
            .await?
        {
            ExecutionMode::Forward(node) => Ok(Some(node)),
            _ => Ok(None),
        }
    }

    /// Chooses the execution mode for a plan that reads `shards`.
    async fn execution_mode(
        &self,
        query_ctx: &QueryContext,
        shards: &BTreeSet<ShardId>,
    ) -> Result<ExecutionMode> {
        query_ctx.resolve_placement(shards).await;
        let placement = query_ctx.placement();
        for &shard in shards
            .iter()
            .filter(|shard| placement.node_of(**shard).is_none())
        {
            match query_ctx.partial {
                PartialResults::Allow => query_ctx.skip_shard(shard)?,
                PartialResults::Reject => return Err(cluster::Error::NoLeader { shard }.into()),
            }
        }
        let mode = placement.execution_mode(shards);
        match (self.execution_scope, mode) {
            (ExecutionScope::Cluster, _) | (_, ExecutionMode::Local) => Ok(mode),
            (ExecutionScope::Local, _) => {
                let shard = shards
                    .iter()
                    .find(|shard| placement.node_of(**shard) != Some(placement.local_node()))
                    .copied()
                    .unwrap_or(ShardId(0));
                Err(Error::ShardMoved {
                    shard,
                    reason: format!(
                        "shard {shard} is not led by the node that the query was forwarded to"
                    ),
                })
            }
        }
    }

    async fn forward_statement(
        &self,
        query_ctx: &Arc<QueryContext>,
        node: NodeId,
        class: ConnectionClass,
        sql: &str,
    ) -> Result<PlanOutput> {
        let request = client::RunRequest {
            sql: sql.to_owned(),
            parameters: self.options.parameters.clone(),
        };
        let (schema, rows) =
            client::run_statement(query_ctx.clone(), node, class, &request).await?;
        let stream: SendableRecordBatchStream = Box::pin(RecordBatchStreamAdapter::new(
            schema,
            rows.map_err(Error::into_datafusion),
        ));
        Ok(stream.into())
    }
}

/// Returns the result of a command: one row with its status message.
fn command_result(message: String) -> Result<SendableRecordBatchStream> {
    let schema = Arc::new(Schema::new(vec![Field::new(
        "result",
        DataType::Utf8,
        false,
    )]));
    let row = RecordBatch::try_new(
        schema.clone(),
        vec![Arc::new(StringArray::from(vec![message]))],
    )
    .map_err(DataFusionError::from)?;
    Ok(Box::pin(RecordBatchStreamAdapter::new(
        schema,
        stream::iter([Ok(row)]),
    )))
}
