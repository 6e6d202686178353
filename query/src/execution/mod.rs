//! The query path, from the text of a statement to its result stream.
//!
//! [`Executor::run`] admits a statement and starts the task that drives it through the stages
//! below. Nothing is sent to the client until more than one batch of rows, or the end, is
//! available, because until then the query can be retried.
//!
//! | Module | Stage |
//! |---|---|
//! | `forward` | sends the statement to the node that holds all of its shards, if there is one |
//! | `retry` | runs attempts until one produces its first rows |
//! | `attempt` | one attempt: runs a command, or plans and starts a query |
//! | `insert` | stores the rows of a query in a table |
//! | `delete` | deletes or updates the rows that match a condition |
//! | `erase` | starts an erasure of devices |
//! | `preview` | reports what an irreversible statement would remove, if that is requested |
//! | `create_view`, `create_alert` | create a materialized view or an alert |
//! | `alert_columns` | finds the labels and the device among the columns of an alert |
//! | `side_effects` | records what a statement has changed, which ends its retries |
//! | `write_only` | restricts the queries of a token without `read` |
//! | `planner` | takes the plan from the cache, or parses, binds and plans the statement |
//! | `describe` | returns only the types of a statement, if that is requested |
//! | `scalar_subqueries` | uncorrelated scalar subqueries, which the planner evaluates first |
//! | `join_keys` | small inputs of joins, which the planner evaluates first to restrict scans |
//! | `dispatch` | starts the plan on this node or across the cluster |
//! | `output` | streams the result from the first rows on |
//!
//! Rarely needed futures are boxed throughout, because they would enlarge the task, which is moved
//! several times.

mod alert_columns;
mod attempt;
pub(crate) mod command;
mod create_alert;
mod create_view;
mod delete;
mod describe;
mod dispatch;
mod erase;
mod forward;
mod insert;
mod join_keys;
pub(crate) mod outcome;
mod output;
mod planner;
mod preview;
mod retry;
mod scalar_subqueries;
mod side_effects;
mod write_only;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use cluster::{AuditEvent, Cluster, trace};
use model::Timestamp;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tracing::Instrument;

pub(crate) use self::describe::PARAMETER_KEY;
use self::output::{ResultSenders, StartedQuery, log_failure};
use self::side_effects::SideEffects;
use crate::Result;
use crate::catalog::system::SystemTables;
use crate::commands::parser;
use crate::distributed::DistributedRuntime;
use crate::distributed::route_cache::RouteCache;
use crate::error::Error;
use crate::options::{QueryOptions, RunOptions};
use crate::planning::plan_cache::PlanCache;
use crate::planning::session::SessionCache;
use crate::runtime::context::QueryContext;
use crate::runtime::metrics::Metrics;
use crate::runtime::panic_guard::{self, PanicGuard};
use crate::runtime::registry::{AdmissionRequest, QueryPermit, QueryRegistry};
use crate::runtime::result_stream::{RESULT_CHANNEL_CAPACITY, ResultStream, wait_for_cancellation};
use sql::runtime::accounting::MemoryAccount;
use sql::runtime::cancel::{AbandonOnDrop, AbortOnDrop};

/// The nodes that may work on a statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExecutionScope {
    /// Every node that holds one of its shards.
    Cluster,
    /// Only this node, because the statement was forwarded to it.
    Local,
}

/// A request to run one statement.
pub(crate) struct QueryRequest<'a> {
    /// The database of unqualified table names.
    pub database: &'a str,
    pub sql: &'a str,
    pub options: RunOptions,
    /// Value of `now()`.
    pub now: Timestamp,
    pub scope: ExecutionScope,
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

impl Executor {
    /// Runs one statement on `runtime`, and returns once its first rows are available.
    pub(crate) async fn run(
        self: &Arc<Executor>,
        request: QueryRequest<'_>,
        runtime: &Handle,
    ) -> Result<ResultStream> {
        let started = Instant::now();
        let permit = self.admit(&request)?;
        let id = permit.id;
        let cancellation = permit.cancellation.clone();
        let mut killed = permit.killed.clone();
        let abandon_guard = AbandonOnDrop(cancellation.clone());

        let (sender, receiver) = mpsc::channel(RESULT_CHANNEL_CAPACITY);
        let (header_sender, header_receiver) = oneshot::channel();
        let execution = QueryExecution::new(self.clone(), request);
        let driver = execution
            .start(permit, (header_sender, sender), runtime)
            .await;

        let header = tokio::select! {
            biased;
            header = header_receiver => header,
            e = wait_for_cancellation(&cancellation, &mut killed) => return Err(e),
        };
        let header = header.map_err(|_| Error::Internal {
            message: "the query ended without a result".to_owned(),
        })??;
        Ok(ResultStream {
            id,
            schema: header.schema,
            is_small: header.is_small,
            receiver,
            query_ctx: header.query_ctx,
            killed,
            started,
            finished: false,
            _abandon_guard: abandon_guard,
            _driver: driver,
        })
    }

    /// Registers the statement with its timeout. Fails if a concurrency limit is reached.
    fn admit(&self, request: &QueryRequest<'_>) -> Result<QueryPermit> {
        let timeout = match request.options.timeout {
            Some(requested) => requested.min(self.options.max_timeout),
            None if parser::is_maintenance(request.sql) => self.options.max_timeout,
            None => self.options.default_timeout,
        };
        let request = AdmissionRequest {
            database: request.database,
            sql: request.sql,
            access: &request.options.access,
            process_id: request.options.process_id,
            application: request
                .options
                .settings
                .get("application_name")
                .map_or("", String::as_str),
            started: request.now,
            timeout,
            is_query_management: parser::is_query_management(request.sql),
        };
        self.registry.admit(request).inspect_err(|_| {
            self.metrics.rejected.inc();
        })
    }
}

/// One statement being executed.
pub(crate) struct QueryExecution {
    pub executor: Arc<Executor>,
    database: Arc<str>,
    sql: String,
    options: RunOptions,
    now: Timestamp,
    execution_scope: ExecutionScope,
    /// Whether this node has caught up with the metadata group since the statement arrived.
    has_refreshed: AtomicBool,
    side_effects: SideEffects,
    /// The event of the audit log, which all attempts of a command share.
    audit_event: Mutex<Option<AuditEvent>>,
}

/// The context and the error of a failed attempt.
type FailedAttempt = (Arc<QueryContext>, Error);

impl QueryExecution {
    fn new(executor: Arc<Executor>, request: QueryRequest<'_>) -> QueryExecution {
        QueryExecution {
            executor,
            database: request.database.into(),
            sql: request.sql.to_owned(),
            options: request.options,
            now: request.now,
            execution_scope: request.scope,
            has_refreshed: AtomicBool::new(false),
            side_effects: SideEffects::default(),
            audit_event: Mutex::default(),
        }
    }

    /// Starts the statement and returns the task that drives it. There is none if a forwarded
    /// statement has a small result, which is sent from the caller's thread.
    async fn start(
        self,
        mut permit: QueryPermit,
        senders: ResultSenders,
        runtime: &Handle,
    ) -> Option<AbortOnDrop<()>> {
        let span = tracing::info_span!("query", id = permit.id, database = &*self.database);
        let forwarded = Box::pin(self.try_forward(&mut permit).instrument(span.clone())).await;
        let driver = match forwarded {
            Some(Ok(query)) if query.is_small() => {
                let sending = query.send_results(permit, senders, PanicGuard::new(None));
                Box::pin(sending.instrument(span)).await;
                return None;
            }
            Some(Ok(query)) => {
                let query_key = panic_guard::next_query_key();
                let guard = PanicGuard::new(Some(query_key.clone()));
                let sending = query.send_results(permit, senders, guard).instrument(span);
                runtime.spawn(panic_guard::with_query_key(query_key, sending))
            }
            not_forwarded => {
                let failure = not_forwarded.and_then(Result::err);
                let driving = self.drive(failure, permit, senders).instrument(span);
                runtime.spawn(trace::with_trace(trace::current(), driving))
            }
        };
        Some(AbortOnDrop(driver))
    }

    /// Runs the statement and sends its result to the client. `previous_failure` is an attempt that
    /// has already failed.
    async fn drive(
        self,
        previous_failure: Option<FailedAttempt>,
        mut permit: QueryPermit,
        senders: ResultSenders,
    ) {
        let query_key = panic_guard::next_query_key();
        let guard = PanicGuard::new(Some(query_key.clone()));
        let work = async move {
            match self.first_rows(previous_failure, &mut permit).await {
                Ok(query) => query.send_results(permit, senders, guard).await,
                Err(e) => {
                    log_failure(&e);
                    permit.finish(Err(&e));
                    let _ = senders.0.send(Err(e)); // The client may have disconnected.
                }
            }
        };
        panic_guard::with_query_key(query_key, work).await;
    }

    /// Runs the statement up to its first rows, charged to its memory account. That includes
    /// planning, which folds constants that may be large.
    async fn first_rows(
        &self,
        previous_failure: Option<FailedAttempt>,
        permit: &mut QueryPermit,
    ) -> Result<StartedQuery> {
        let pool = self.executor.sessions.pool();
        let account = MemoryAccount::current_or_new(pool, &permit.cancellation)?;
        let started = account
            .charge_future(pin!(self.start_with_retries(previous_failure, permit)))
            .await
            .map_err(|e| self.side_effects.annotate(e));

        match self.audit_event.lock().take() {
            Some(event) => event.finish(started),
            None => started,
        }
    }
}
