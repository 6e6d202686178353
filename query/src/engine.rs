//! The crate's entry point. [`Engine`] owns the query runtime and wires the parts together. The
//! query path is in `crate::execution`.
//!
//! Queries run on a dedicated runtime, so that Raft and heartbeats never queue behind them. Its
//! threads have large stacks, because planning recurses over the statement. A query stops within
//! about one batch of its deadline, a `KILL QUERY` or a client disconnect (see
//! `sql::cancellation`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::{Access, Cluster};
use datafusion::execution::memory_pool::MemoryPool;
use datafusion::execution::object_store::ObjectStoreUrl;
use datafusion::execution::runtime_env::RuntimeEnvBuilder;
use futures::future::BoxFuture;
use model::Timestamp;
use sql::runtime::cancel::AbortOnDrop;
use tokio::runtime::{Handle, Runtime};

use crate::Result;
use crate::catalog::system::SystemTables;
use crate::catalog::visibility::ScopedCatalogs;
use crate::distributed::route_cache::RouteCache;
use crate::distributed::{DistributedRuntime, PeerService, StatementRunner};
use crate::error::Error;
use crate::execution::{ExecutionScope, Executor, QueryRequest};
use crate::options::system_sources::SystemSources;
use crate::options::{QueryOptions, RunOptions};
use crate::planning::device_view::{DeviceView, DeviceViews};
use crate::planning::plan_cache::PlanCache;
use crate::planning::session::SessionCache;
use crate::runtime::memory::pool::QueryMemoryPool;
use crate::runtime::memory::spill::{self, SpillFileFactory};
use crate::runtime::metrics::Metrics;
use crate::runtime::panic_guard;
use crate::runtime::registry::{QueryRegistry, query_id_range};
use crate::runtime::result_stream::ResultStream;
use crate::scan::resources::ScanResources;

/// Stack size of query threads. Planning recurses over the statement; anything that `limits`
/// accepts fits comfortably.
const STACK_BYTES: usize = 32 << 20;
/// Maximum number of threads for blocking disk reads. Scans queue for them and never hold one while
/// their consumer is slow.
const BLOCKING_THREADS: usize = 64;
/// Maximum size of an input that is processed on the thread that received it. For short inputs,
/// switching threads takes longer than the work.
const MAX_INLINE_INPUT_BYTES: usize = 4 << 10;
/// Duration of such work after which its task yields.
const MAX_INLINE_DURATION: Duration = Duration::from_micros(200);

/// The SQL engine. Each node has one.
pub struct Engine {
    executor: Arc<Executor>,
    /// `None` only while the engine is dropped.
    runtime: Option<Runtime>,
}

impl Engine {
    /// Creates an engine with its own runtime, and removes the spill directory of an earlier
    /// process.
    ///
    /// # Errors
    ///
    /// Fails if the spill directory cannot be removed or the runtime cannot be started.
    pub fn new(
        cluster: Arc<Cluster>,
        options: QueryOptions,
        sources: SystemSources,
    ) -> Result<Arc<Engine>> {
        let startup_error = |action: &str, e: &dyn std::fmt::Display| Error::Internal {
            message: format!("failed to {action}: {e}"),
        };

        match std::fs::remove_dir_all(&options.spill_dir) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                return Err(startup_error(
                    &format!("clear the spill directory {}", options.spill_dir.display()),
                    &e,
                ));
            }
            _ => {}
        }

        let spill_files = SpillFileFactory::new(Arc::new(storage::fs::LocalFileSystem), &options);
        let env = RuntimeEnvBuilder::new()
            .with_memory_pool(Arc::new(QueryMemoryPool::new(options.memory_bytes)))
            .with_disk_manager_builder(spill::disk_manager(spill_files.clone()))
            .build_arc()?;
        // DataFusion registers the local file system by default. Queries must not reach the
        // server's files.
        env.deregister_object_store(ObjectStoreUrl::local_filesystem().as_ref())?;

        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(options.threads)
            .max_blocking_threads(BLOCKING_THREADS)
            .thread_stack_size(STACK_BYTES)
            .thread_name(panic_guard::QUERY_THREAD_NAME)
            .on_thread_start(|| storage::thread_priority::ThreadPriority::Normal.apply())
            .enable_time()
            .build()
            .map_err(|e| startup_error("start the query threads", &e))?;
        panic_guard::install_hook();
        // A query's timeout wakes another thread if it is the runtime's earliest timer.
        runtime.spawn(async {
            loop {
                tokio::time::sleep(Duration::from_secs(5)).await;
            }
        });

        let metrics = Metrics::default();
        let last_id = cluster
            .peers()
            .map_or(0, |_| query_id_range(cluster.node_id()).start);
        let registry = QueryRegistry::new(
            last_id,
            options.max_concurrent,
            options.max_concurrent_per_token,
            options.slow_query,
            metrics.clone(),
        );

        let system_tables = SystemTables {
            cluster: cluster.clone(),
            registry: registry.clone(),
            sources: Arc::new(sources),
        };
        let scan_resources = Arc::new(ScanResources::new(&options, metrics.page_cache.clone()));
        let plan_cache = PlanCache::new(options.plan_cache_bytes, scan_resources.clone());
        let sessions = Arc::new(SessionCache::new(env.clone(), &options, scan_resources));
        let distributed = DistributedRuntime::new(cluster.clone(), sessions.clone(), env);

        let executor = Executor {
            cluster,
            options,
            metrics,
            registry,
            sessions,
            system_tables: Arc::new(system_tables),
            distributed: Arc::new(distributed),
            plan_cache,
            spill_files,
            route_cache: RouteCache::default(),
            scoped_catalogs: ScopedCatalogs::default(),
            device_views: DeviceViews::default(),
            table_locks: Default::default(),
        };
        let executor = Arc::new(executor);

        let listener = Arc::downgrade(&executor);
        executor.cluster.erasure_service().add_listener(listener);
        Ok(Arc::new(Engine {
            executor,
            runtime: Some(runtime),
        }))
    }

    /// Returns the metrics of all queries.
    pub fn metrics(&self) -> &Metrics {
        &self.executor.metrics
    }

    /// Returns the state that the queries of this node share.
    pub(crate) fn executor(&self) -> &Arc<Executor> {
        &self.executor
    }

    /// Returns the cluster whose shards the engine queries.
    pub fn cluster(&self) -> &Arc<Cluster> {
        &self.executor.cluster
    }

    /// Returns the limits and the clock of the engine.
    pub fn options(&self) -> &QueryOptions {
        &self.executor.options
    }

    /// Returns the memory pool that all queries share.
    pub fn memory_pool(&self) -> &dyn MemoryPool {
        &**self.executor.sessions.pool()
    }

    /// Returns the handle of the query runtime.
    pub fn handle(&self) -> &Handle {
        self.runtime
            .as_ref()
            .expect("the runtime lives as long as the engine")
            .handle()
    }

    /// Returns the maximum statement length in bytes, so that protocol handlers can limit what they
    /// read.
    pub fn max_sql_bytes(&self) -> usize {
        self.executor.options.max_sql_bytes
    }

    /// Runs `work`, which decodes, splits or parses `input_bytes` bytes of a request. Unless the
    /// input is short, it runs on the query runtime, so that it delays no write and no probe.
    ///
    /// # Errors
    ///
    /// Fails if `work` panics on the query runtime, or if that runtime is shut down.
    pub async fn process_input<T: Send + 'static>(
        &self,
        input_bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        if input_bytes > MAX_INLINE_INPUT_BYTES {
            let mut task = AbortOnDrop(self.handle().spawn(async move { work() }));
            return (&mut task.0).await.map_err(|error| Error::Internal {
                message: format!("failed to process the request: {error}"),
            });
        }

        // A client can pipeline many short inputs.
        let started = Instant::now();
        let output = work();
        if started.elapsed() > MAX_INLINE_DURATION {
            tokio::task::yield_now().await;
        }
        Ok(output)
    }

    /// Runs one statement, on this node and on any others that it needs. Returns once the first
    /// rows are available.
    ///
    /// # Errors
    ///
    /// Fails if the statement is invalid or not permitted, if a limit is exceeded, or if execution
    /// fails before the first rows. Later errors are returned by [`ResultStream::next`].
    pub fn run<'a>(
        &'a self,
        database: &'a str,
        sql: &'a str,
        options: RunOptions,
    ) -> BoxFuture<'a, Result<ResultStream>> {
        let mut now = (self.executor.options.clock)();
        if options.is_postgres_session() {
            // A PostgreSQL client reads microseconds, by which it must find a row stored at `now()`.
            now.0 -= now.0.rem_euclid(1_000);
        }

        let request = QueryRequest {
            database,
            sql,
            options,
            now,
            scope: ExecutionScope::Cluster,
        };
        // Boxed rather than an `async fn`, which every crate that awaits it would compile again,
        // together with the whole planner.
        Box::pin(self.executor.run(request, self.handle()))
    }

    /// Returns the columns of the view `name`, as this node's catalog defines it for `access`. The
    /// caller has checked that `access` may read `database`.
    ///
    /// # Errors
    ///
    /// Fails if the view is missing or hidden, lacks the device tag or a timestamp named `time`, or
    /// reads a table whose rows cannot be limited to one device.
    pub async fn describe_device_view(
        &self,
        database: &str,
        name: &str,
        access: &Access,
    ) -> Result<Arc<DeviceView>> {
        let executor = &self.executor;
        let shape = access.scope().map(|scope| scope.shape());
        let key = (database.to_owned(), name.to_owned(), shape);
        let version = executor.cluster.catalog().version;
        if let Some(view) = executor.device_views.get(&key, version) {
            return Ok(view);
        }

        let executor = executor.clone();
        let planning = executor.plan_device_view(key.0.clone(), key.1.clone(), access.clone());
        let mut task = AbortOnDrop(self.handle().spawn(planning));
        let view = (&mut task.0).await.map_err(|error| Error::Internal {
            message: format!("failed to plan view '{name}': {error}"),
        })?;
        let view = Arc::new(view?);
        self.executor
            .device_views
            .insert(key, version, view.clone());
        Ok(view)
    }

    /// Returns the service that handles query RPCs from other nodes.
    pub fn peer_service(self: &Arc<Engine>) -> PeerService {
        PeerService::new(
            self.clone(),
            self.handle().clone(),
            self.executor.distributed.clone(),
            self.executor.registry.clone(),
            self.executor.system_tables.sources.clone(),
        )
    }
}

impl StatementRunner for Engine {
    fn run_forwarded<'a>(
        &'a self,
        database: &'a str,
        sql: &'a str,
        options: RunOptions,
        now: Timestamp,
    ) -> BoxFuture<'a, Result<ResultStream>> {
        let request = QueryRequest {
            database,
            sql,
            options,
            now,
            scope: ExecutionScope::Local,
        };
        Box::pin(self.executor.run(request, self.handle()))
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        // Waiting for the threads would block the caller. Running queries are simply aborted.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
