//! Plans and starts one query, which is a statement of its own or a part of a command.
//!
//! | Module | Stage |
//! |---|---|
//! | `forward` | sends the statement to the node that holds all of its shards, if there is one |
//! | `attempt` | takes a query through the stages below |
//! | `side_effects` | records what a statement has changed, which ends its retries |
//! | `table_locks` | orders the statements that read rows and then change them |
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

mod attempt;
pub(crate) mod describe;
mod dispatch;
mod erasure_listener;
mod forward;
mod join_keys;
pub(crate) mod outcome;
pub(crate) mod output;
pub(crate) mod planner;
mod scalar_subqueries;
pub(crate) mod side_effects;
mod table_locks;
mod write_only;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use cluster::{AuditEvent, Cluster};
use model::Timestamp;
use parking_lot::Mutex;

pub(crate) use self::describe::PARAMETER_KEY;
use self::side_effects::SideEffects;
use self::table_locks::TableLocks;
use crate::catalog::system::SystemTables;
use crate::catalog::visibility::ScopedCatalogs;
use crate::distributed::DistributedRuntime;
use crate::distributed::route_cache::RouteCache;
use crate::error::Error;
use crate::options::{QueryOptions, RunOptions};
use crate::planning::device_view::DeviceViews;
use crate::planning::plan_cache::PlanCache;
use crate::planning::session::SessionCache;
use crate::runtime::context::QueryContext;
use crate::runtime::memory::spill::SpillFileFactory;
use crate::runtime::metrics::Metrics;
use crate::runtime::registry::QueryRegistry;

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
    pub scoped_catalogs: ScopedCatalogs,
    pub device_views: DeviceViews,
    pub spill_files: Arc<SpillFileFactory>,
    pub table_locks: TableLocks,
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
    has_refreshed: AtomicBool,
    pub side_effects: SideEffects,
    /// The event of the audit log, which all attempts of a command share.
    pub audit_event: Mutex<Option<AuditEvent>>,
}

/// The context and the error of a failed attempt.
pub(crate) type FailedAttempt = (Arc<QueryContext>, Error);

impl QueryExecution {
    pub(crate) fn new(executor: Arc<Executor>, request: QueryRequest<'_>) -> QueryExecution {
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
}
