//! State shared by all scans of one query: one read view per shard and database, one catalog and
//! one set of statistics (docs/design/guarantees.md#9).
//!
//! A shard's read view is acquired by the first scan that needs it and reused by all others, so two
//! scans of a table in one query agree. The same holds on each remote node that reads shards for
//! the query. An unreadable shard is an error and is never treated as empty, unless the client
//! specified `partial=allow`; then the result reports it as missing.

pub(crate) mod placement;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use cluster::{Access, Cluster, LinearizableRead, ShardMap};
use datafusion::common::DataFusionError;
use datafusion::execution::config::SessionConfig;
use http::{HeaderValue, Response};
use hyper::body::Incoming;
use model::{Catalog, DatabaseId, Epoch, NodeId, ShardId, Timestamp};
use parking_lot::Mutex;
use sql::runtime::cancel::QueryCancellation;
use sql::session_zone::TimeZone;
use tokio::sync::{OnceCell, SetOnce};

use crate::error::Error;
use crate::error::wire::{PortableError, WireError};
use crate::options::{
    Consistency, DEFAULT_MAX_LAG, Dialect, Optimizations, PartialResults, RunOptions,
};
use crate::runtime::context::placement::Placement;
use crate::runtime::registry::QueryStats;

/// Per-attempt parameters of a [`QueryContext`].
pub(crate) struct ContextParams {
    pub database: Arc<str>,
    /// Identifies the attempt across the cluster.
    pub attempt_id: Arc<str>,
    /// Value of `now()`.
    pub now: Timestamp,
    pub placement: Placement,
    /// The shard map at the start of the attempt.
    pub shard_map: Arc<ShardMap>,
    /// The part of the catalog that the client may see.
    pub catalog: Arc<Catalog>,
    /// Batch size in rows.
    pub batch_rows: usize,
    pub stats: Arc<QueryStats>,
    pub cancellation: Arc<QueryCancellation>,
    /// The query's `traceparent`.
    pub trace: Option<HeaderValue>,
}

/// A read that the first scan acquires.
type SharedRead = Arc<OnceCell<LinearizableRead>>;

/// The context of one attempt of a query.
pub(crate) struct QueryContext {
    pub cluster: Arc<Cluster>,
    /// The catalog that the query is planned against. It contains only what the client may see.
    pub catalog: Arc<Catalog>,
    /// The shard map that the query is planned with.
    pub shard_map: Arc<ShardMap>,
    /// The only database that the client may see, if its token is restricted.
    pub only_database: Option<Arc<str>>,
    /// The client's permissions.
    pub access: Access,
    /// The database of unqualified table names.
    pub database: Arc<str>,
    pub dialect: Dialect,
    /// The settings of the client's session.
    pub settings: Arc<BTreeMap<String, String>>,
    /// The time zone of a PostgreSQL session.
    pub time_zone: Option<TimeZone>,
    /// The number by which PostgreSQL clients refer to the session.
    pub process_id: Option<i32>,
    pub optimizations: Optimizations,
    pub partial: PartialResults,
    pub consistency: Consistency,
    /// Maximum staleness of a stale read.
    pub max_lag: Duration,
    pub stats: Arc<QueryStats>,
    /// Deadline and cancellation state.
    pub cancellation: Arc<QueryCancellation>,
    pub attempt_id: Arc<str>,
    /// The query's `traceparent`. It is stored here because DataFusion's tasks, which send the
    /// RPCs, do not inherit it.
    pub trace: Option<HeaderValue>,
    pub now: Timestamp,
    /// Batch size in rows.
    pub batch_rows: usize,
    /// The limits on reusing the plan, which planning collects for the plan cache.
    pub plan_validity: Mutex<PlanValidity>,
    /// Whether all nodes share final aggregates and joins. Otherwise the coordinator gathers their input.
    pub shuffles: bool,
    /// Whether views may answer counters, integrals and precise percentiles, because the attempt can
    /// be restarted if their series overlap in time or a state is incomplete.
    pub joins_summaries: bool,
    /// Set when the coordinator has gathered so much that a shuffle would be better.
    pub gather_overflow: SetOnce<()>,
    /// The error with which a node rejected its stage of the plan.
    pub plan_rejection: SetOnce<WireError>,
    /// The node that reads each shard.
    placement: ArcSwap<Placement>,
    /// Whether another node coordinates the query.
    is_remote: bool,
    /// Number of users of this context: the local query itself, or the peer requests in progress.
    users: AtomicUsize,
    shard_reads: Mutex<BTreeMap<(ShardId, DatabaseId), SharedRead>>,
    remote_pins: Mutex<BTreeMap<NodeId, Arc<OnceCell<Response<Incoming>>>>>,
    shards_read: Mutex<BTreeSet<ShardId>>,
    missing: Mutex<MissingShards>,
    /// Maximum staleness of the data read, in milliseconds, plus one. 0 means that no stale read
    /// has happened.
    lag: AtomicU64,
    /// Number of remote reads that have not reported their staleness yet.
    pending_lag_reports: AtomicUsize,
}

/// What a plan depends on besides its table and the shard map.
#[derive(Clone, Copy, Default)]
pub(crate) struct PlanValidity {
    /// The time from which it must not be reused, in nanoseconds.
    pub expires_at: Option<i64>,
    /// Whether it reads a plain view, and so depends on the whole catalog.
    pub has_plain_view: bool,
}

impl PlanValidity {
    /// Makes the plan expire at `time`, or earlier.
    pub(crate) fn expire_at(&mut self, time: i64) {
        self.expires_at = Some(self.expires_at.map_or(time, |earlier| earlier.min(time)));
    }
}

/// The shards that are missing from a result.
#[derive(Default)]
struct MissingShards {
    shards: BTreeSet<ShardId>,
    /// Whether the list has been sent to the client, after which it cannot grow.
    reported: bool,
}

/// The staleness of a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lag {
    /// The age of the oldest data that was read.
    Known(Duration),
    /// A remote node has not reported its staleness yet.
    Unknown,
}

impl QueryContext {
    /// Creates the context of a query that this node coordinates.
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        params: ContextParams,
        options: &RunOptions,
    ) -> QueryContext {
        QueryContext {
            cluster,
            catalog: params.catalog,
            shard_map: params.shard_map,
            only_database: options.access.only_database().cloned(),
            access: options.access.clone(),
            database: params.database,
            dialect: options.dialect,
            settings: options.settings.clone(),
            time_zone: options.time_zone.clone(),
            process_id: options.process_id,
            optimizations: options.optimizations,
            partial: options.partial,
            consistency: options.consistency,
            max_lag: options.max_lag.unwrap_or(DEFAULT_MAX_LAG),
            stats: params.stats,
            cancellation: params.cancellation,
            attempt_id: params.attempt_id,
            trace: params.trace,
            now: params.now,
            batch_rows: params.batch_rows,
            placement: ArcSwap::from_pointee(params.placement),
            is_remote: false,
            users: AtomicUsize::new(1),
            plan_validity: Mutex::default(),
            shuffles: false,
            joins_summaries: false,
            gather_overflow: SetOnce::new(),
            plan_rejection: SetOnce::new(),
            shard_reads: Mutex::default(),
            remote_pins: Mutex::default(),
            shards_read: Mutex::default(),
            missing: Mutex::default(),
            lag: AtomicU64::new(0),
            pending_lag_reports: AtomicUsize::new(0),
        }
    }

    /// Creates the context of a query that another node coordinates. Its plans name the shards to
    /// read here.
    pub(crate) fn new_remote(
        cluster: Arc<Cluster>,
        params: ContextParams,
        options: &RunOptions,
    ) -> QueryContext {
        QueryContext {
            is_remote: true,
            users: AtomicUsize::new(0),
            ..QueryContext::new(cluster, params, options)
        }
    }

    /// Returns the current placement of shards on nodes.
    pub(crate) fn placement(&self) -> Arc<Placement> {
        self.placement.load_full()
    }

    /// Looks up the leaders of those `shards` whose node is unknown.
    pub(crate) async fn resolve_placement(&self, shards: &BTreeSet<ShardId>) {
        if let Some(placement) = self
            .placement()
            .resolve_missing(&self.cluster, shards)
            .await
        {
            self.placement.store(Arc::new(placement));
        }
    }

    /// Returns whether the client may see `database`.
    pub(crate) fn can_see(&self, database: &str) -> bool {
        self.only_database
            .as_deref()
            .is_none_or(|only_database| model::policy::covers(only_database, database))
    }

    /// Attaches this context to a session configuration.
    pub(crate) fn attach_to(self: &Arc<QueryContext>, config: &mut SessionConfig) {
        config.set_extension(self.clone());
        if self.batch_rows != config.batch_size() {
            *config = config.clone().with_batch_size(self.batch_rows);
        }
    }

    /// Returns the context attached to a session configuration.
    pub(crate) fn from_config(
        config: &SessionConfig,
    ) -> Result<Arc<QueryContext>, DataFusionError> {
        config
            .get_extension::<QueryContext>()
            .ok_or_else(|| DataFusionError::Internal("the session has no query context".to_owned()))
    }

    /// Wraps an error so that it survives DataFusion and, on a remote node, the trip to the
    /// coordinator.
    pub(crate) fn wrap_error(&self, e: Error) -> DataFusionError {
        if self.is_remote {
            DataFusionError::Execution(WireError::from_error(&e).encode())
        } else {
            DataFusionError::External(Box::new(PortableError(e)))
        }
    }

    /// Returns the range versions of `shards` that the query is planned with.
    pub(crate) fn range_versions(&self, shards: &[ShardId]) -> BTreeMap<ShardId, Epoch> {
        shards
            .iter()
            .filter_map(|&shard| Some((shard, self.shard_map.range_of_shard(shard)?.version)))
            .collect()
    }

    /// Returns the query's read view of `database` in a local shard, or `None` if the shard is
    /// unreadable and partial results are allowed. The view pins no files of other databases, whose
    /// erasures would wait for them.
    ///
    /// Fails if the shard's range version differs from the planned `version`, because it would then
    /// hold different rows. No data from the view may be returned before it is
    /// [confirmed](QueryContext::confirm).
    pub(crate) async fn shard_read(
        &self,
        shard: ShardId,
        database: DatabaseId,
        version: Option<Epoch>,
    ) -> Result<Option<LinearizableRead>, Error> {
        let key = (shard, database);
        let cell = self.shard_reads.lock().entry(key).or_default().clone();
        let read = cell
            .get_or_try_init(|| self.acquire_read(shard, database))
            .await;
        let read = match read {
            Ok(read) if version.is_some_and(|version| read.view.range_version() != version) => {
                // The range version is also read from the view and needs confirmation: it may
                // predate a leader change.
                let confirmed = read.confirm().await.map_err(Error::from);
                confirmed.and(Err(cluster::Error::RangeChanged { shard }.into()))
            }
            read => read,
        };
        self.or_skip_shard(shard, read.cloned())
    }

    /// Waits until `read` is confirmed to include every write acknowledged before the query
    /// arrived. Returns `false` if the shard is skipped instead.
    pub(crate) async fn confirm(
        &self,
        shard: ShardId,
        read: &LinearizableRead,
    ) -> Result<bool, Error> {
        self.or_skip_shard(shard, read.confirm().await.map_err(Error::from))
            .map(|confirmed| confirmed.is_some())
    }

    /// Applies the partial-results policy to the outcome of a shard read. Returns `None` if the
    /// shard is skipped.
    fn or_skip_shard<T>(&self, shard: ShardId, read: Result<T, Error>) -> Result<Option<T>, Error> {
        match (read, self.partial) {
            (Err(e @ Error::Cluster(cluster::Error::RangeChanged { .. })), _) => Err(e),
            (Ok(read), _) => Ok(Some(read)),
            (Err(e), PartialResults::Reject) => Err(e),
            (Err(e), PartialResults::Allow) => {
                tracing::warn!(%shard, error = %e, "skipping unreadable shard (partial=allow)");
                self.skip_shard(shard)?;
                Ok(None)
            }
        }
    }

    async fn acquire_read(
        &self,
        shard: ShardId,
        database: DatabaseId,
    ) -> Result<LinearizableRead, Error> {
        let mut read = match self.consistency {
            Consistency::Linearizable => self.cluster.router().linearizable_read(shard).await?,
            Consistency::Stale => {
                let (view, age) = self.cluster.router().read_stale(shard)?;
                let age = age.ok_or(cluster::Error::NoLeader { shard })?;
                if age > self.max_lag {
                    return Err(Error::replica_too_stale(shard, age, self.max_lag));
                }
                self.record_lag(Some(age.as_millis() as u64));
                LinearizableRead::from_confirmed(view)
            }
        };
        Arc::make_mut(&mut read.view).limit_to_database(database);
        self.record_shard_read(shard);
        Ok(read)
    }

    /// Returns the slot for the open response that pins this attempt's read views on `node`.
    pub(crate) fn remote_pin(&self, node: NodeId) -> Arc<OnceCell<Response<Incoming>>> {
        self.remote_pins.lock().entry(node).or_default().clone()
    }

    /// Returns the nodes that are [pinned](QueryContext::remote_pin).
    pub(crate) fn pinned_nodes(&self) -> Vec<NodeId> {
        self.remote_pins
            .lock()
            .iter()
            .filter(|(_, pin)| pin.initialized())
            .map(|(node, _)| *node)
            .collect()
    }

    /// Releases the read views, both local and remote, so that a context that outlives its attempt
    /// retains little.
    pub(crate) fn release(&self) {
        self.shard_reads.lock().clear();
        self.remote_pins.lock().clear();
    }

    /// Records that `shard` is read.
    pub(crate) fn record_shard_read(&self, shard: ShardId) {
        let mut shards_read = self.shards_read.lock();
        shards_read.insert(shard);
        self.stats
            .shards
            .store(shards_read.len() as u64, Ordering::Relaxed);
    }

    /// Returns the shards that were read.
    pub(crate) fn shards_read(&self) -> Vec<ShardId> {
        self.shards_read.lock().iter().copied().collect()
    }

    /// Records that `shard` is missing from the result. Fails if the response headers were already
    /// sent without it.
    pub(crate) fn skip_shard(&self, shard: ShardId) -> Result<(), Error> {
        let mut missing = self.missing.lock();
        if missing.reported && !missing.shards.contains(&shard) {
            return Err(cluster::Error::NoLeader { shard }.into());
        }
        missing.shards.insert(shard);
        Ok(())
    }

    /// Returns the shards that were skipped.
    pub(crate) fn missing_shards(&self) -> Vec<ShardId> {
        self.missing.lock().shards.iter().copied().collect()
    }

    /// Returns the skipped shards for the response headers. No further shard can be skipped
    /// afterwards.
    pub(crate) fn finalize_missing_shards(&self) -> Vec<ShardId> {
        self.missing.lock().reported = true;
        self.missing_shards()
    }

    /// Records the staleness of a read, in milliseconds.
    pub(crate) fn record_lag(&self, lag_ms: Option<u64>) {
        if let Some(lag_ms) = lag_ms {
            self.lag
                .fetch_max(lag_ms.saturating_add(1), Ordering::Relaxed);
        }
    }

    /// Returns the maximum staleness so far in milliseconds, or `None` unless the query uses stale
    /// reads.
    pub(crate) fn lag_ms(&self) -> Option<u64> {
        (self.consistency == Consistency::Stale)
            .then(|| self.lag.load(Ordering::Relaxed).saturating_sub(1))
    }

    /// Returns the staleness as it is reported to the client.
    pub(crate) fn lag(&self) -> Option<Lag> {
        let lag = self.lag_ms()?;
        Some(match self.pending_lag_reports.load(Ordering::Relaxed) {
            0 => Lag::Known(Duration::from_millis(lag)),
            _ => Lag::Unknown,
        })
    }

    /// Registers a remote read that reports its staleness when it ends.
    pub(crate) fn expect_remote_lag(&self) {
        self.pending_lag_reports.fetch_add(1, Ordering::Relaxed);
    }

    /// Records the staleness of a read that was registered with
    /// [`QueryContext::expect_remote_lag`].
    pub(crate) fn record_remote_lag(&self, lag_ms: Option<u64>) {
        self.record_lag(lag_ms);
        self.pending_lag_reports.fetch_sub(1, Ordering::Relaxed);
    }

    /// Registers a peer request that uses this context.
    pub(crate) fn add_user(&self) {
        self.users.fetch_add(1, Ordering::Relaxed);
    }

    /// Unregisters a peer request, and returns whether it was the last user.
    pub(crate) fn remove_user(&self) -> bool {
        self.users.fetch_sub(1, Ordering::Relaxed) == 1
    }
}

impl fmt::Debug for QueryContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QueryContext")
            .field("attempt_id", &self.attempt_id)
            .field("database", &self.database)
            .field("catalog", &self.catalog.version)
            .finish_non_exhaustive()
    }
}
