//! Server side of the query RPCs on the peer port. The peer listener has already authenticated the
//! caller.
//!
//! ```text
//! POST /query/v1/run             a statement          -> its rows
//! POST /query/v1/task            a task of a stage    -> its rows
//! POST /query/v1/scan            a scan of one shard  -> its rows
//! POST /query/v1/pin                                  -> empty; open until the query ends
//! POST /query/v1/queries                              -> running and recent queries
//! POST /query/v1/kill            a query id           -> whether it was running
//! POST /query/v1/rejected-lines  a maximum count      -> most recently rejected lines
//! POST /query/v1/ingest-history                       -> recent write activity
//! POST /worker.WorkerService/…                           plan stages (gRPC)
//! ```
//!
//! Query execution runs on the query runtime, so it never delays the heartbeats that share this
//! port. Administrative requests are cheap and are handled inline, because they are needed most
//! when the query threads are busy.

use std::convert::Infallible;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use bytes::Bytes;
use cluster::rpc::{PeerBody, full_body, read_to_end};
use datafusion::physical_plan::{ExecutionPlan, execute_stream};
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt};
use http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use hyper::body::{Frame, Incoming};
use model::Timestamp;
use serde::Serialize;
use serde::de::DeserializeOwned;
use sql::runtime::cancel::AbortOnDrop;
use tokio::runtime::Handle;
use tower::ServiceExt;
use tower::util::BoxCloneSyncService;
use tracing::Instrument;

use crate::Result;
use crate::distributed::channels::COORDINATOR_CHANNEL_PATH;
use crate::distributed::remote_contexts::RemoteContexts;
use crate::distributed::{DistributedRuntime, stage};
use crate::error::Error;
use crate::error::wire::WireError;
use crate::options::system_sources::SystemSources;
use crate::options::{Consistency, RunOptions};
use crate::rpc::batch_stream::{self, StreamStats};
use crate::rpc::client::{
    INGEST_HISTORY_PATH, KILL_PATH, LAG_HEADER, PIN_CONTEXT_PATH, QUERIES_PATH,
    REJECTED_LINES_PATH, ROWS_SCANNED_HEADER, RUN_PATH, RunRequest, SCAN_PATH, TASK_PATH,
    USAGE_PATH,
};
use crate::rpc::headers::QueryHeaders;
use crate::rpc::release::ensure_same_release;
use crate::runtime::context::QueryContext;
use crate::runtime::panic_guard::{self, PanicGuard};
use crate::runtime::registry::QueryRegistry;
use crate::runtime::result_stream::ResultStream;
use crate::scan::codec::{PlanCodec, ScanSpec};
use crate::scan::exec::{ScanConfig, ShardScanExec};

/// Path prefix of datafusion-distributed's gRPC service.
const WORKER_SERVICE_PREFIX: &str = "/worker.WorkerService/";
/// Maximum size of a buffered request body: a statement, or a task or scan with a long list of tag
/// values.
const MAX_BODY_BYTES: usize = 64 << 20;

type WorkerService =
    BoxCloneSyncService<Request<Incoming>, Response<tonic::body::Body>, Infallible>;

/// Runs whole statements for [`PeerService`]. The query path is a layer above this module.
pub(crate) trait StatementRunner: Send + Sync {
    /// Runs a statement that another node forwarded because all of its shards are on this node.
    fn run_forwarded<'a>(
        &'a self,
        database: &'a str,
        sql: &'a str,
        options: RunOptions,
        now: Timestamp,
    ) -> BoxFuture<'a, Result<ResultStream>>;
}

/// Handles query RPCs from other nodes. Cheap to clone.
#[derive(Clone)]
pub struct PeerService {
    /// Owns the runtime behind `runtime`, and so keeps it running.
    runner: Arc<dyn StatementRunner>,
    runtime: Handle,
    distributed: Arc<DistributedRuntime>,
    registry: Arc<QueryRegistry>,
    sources: Arc<SystemSources>,
    worker_service: WorkerService,
}

impl fmt::Debug for PeerService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerService").finish_non_exhaustive()
    }
}

impl PeerService {
    /// Creates the service. Queries execute on `runtime`.
    pub(crate) fn new(
        runner: Arc<dyn StatementRunner>,
        runtime: Handle,
        distributed: Arc<DistributedRuntime>,
        registry: Arc<QueryRegistry>,
        sources: Arc<SystemSources>,
    ) -> PeerService {
        let worker = distributed.worker.clone();
        PeerService {
            runner,
            runtime,
            distributed,
            registry,
            sources,
            worker_service: BoxCloneSyncService::new(worker.into_worker_server()),
        }
    }

    /// Returns whether this service handles `path`.
    pub fn handles_path(path: &str) -> bool {
        path.starts_with("/query/v1/") || path.starts_with(WORKER_SERVICE_PREFIX)
    }

    /// Handles one request from an authenticated peer.
    pub fn handle(&self, request: Request<Incoming>) -> BoxFuture<'_, Response<PeerBody>> {
        // Boxed so that the future is compiled only once; see `Engine::run`.
        Box::pin(self.route(request))
    }

    async fn route(&self, request: Request<Incoming>) -> Response<PeerBody> {
        match request.uri().path() {
            QUERIES_PATH => return json_response(&self.registry.list()),
            INGEST_HISTORY_PATH => return json_response(&(self.sources.ingest_history)()),
            USAGE_PATH => return json_response(&self.distributed.cluster.token_service().usage()),
            KILL_PATH => {
                return self
                    .handle_kill(request.into_body())
                    .await
                    .unwrap_or_else(|e| error_response(&e));
            }
            REJECTED_LINES_PATH => {
                return self
                    .handle_rejected_lines(request.into_body())
                    .await
                    .unwrap_or_else(|e| error_response(&e));
            }
            _ => {}
        }

        let this = self.clone();
        let handler = async move {
            if request.uri().path().starts_with(WORKER_SERVICE_PREFIX) {
                this.handle_stage(request).await
            } else {
                this.dispatch(request)
                    .await
                    .unwrap_or_else(|e| error_response(&e))
            }
        };

        // Run the handler on the query runtime, so that the tasks it spawns run there too. It is
        // aborted if the peer disconnects.
        let mut handler = AbortOnDrop(self.runtime.spawn(handler.in_current_span()));
        (&mut handler.0)
            .await
            .unwrap_or_else(|_| error_response(&Error::ShuttingDown))
    }

    async fn handle_stage(&self, request: Request<Incoming>) -> Response<PeerBody> {
        // A task's coordinator channel stays open for as long as its query runs.
        let guard = match request.uri().path() {
            COORDINATOR_CHANNEL_PATH => self.attach_plan(request.headers()).await.map(Some),
            _ => Ok(None),
        };
        let guard = match guard {
            Ok(guard) => guard,
            Err(e) => {
                return tonic::Status::internal(WireError::from_error(&e).encode())
                    .into_http()
                    .map(|body: tonic::body::Body| {
                        guard_response_body(body, None, PanicGuard::new(None))
                    });
            }
        };

        let attempt_id = QueryHeaders::from_headers(request.headers())
            .ok()
            .map(|query_headers| query_headers.attempt_id);
        let panic_guard = PanicGuard::new(attempt_id.clone());
        let handler = self.worker_service.clone().oneshot(request);
        let Ok(response) = match attempt_id {
            Some(attempt_id) => panic_guard::with_query_key(attempt_id, handler).await,
            None => handler.await,
        };
        response.map(|body| guard_response_body(body, guard, panic_guard))
    }

    /// Attaches the context of a request that carries a plan.
    async fn attach_plan(&self, headers: &HeaderMap) -> Result<RemoteContextGuard> {
        ensure_same_release(headers)?;
        self.attach_context(headers).await
    }

    async fn attach_context(&self, headers: &HeaderMap) -> Result<RemoteContextGuard> {
        let contexts = self.distributed.remote_contexts.clone();
        let query_ctx = contexts
            .get_or_create(QueryHeaders::from_headers(headers)?)
            .await?;
        query_ctx.add_user();
        Ok(RemoteContextGuard {
            contexts,
            query_ctx,
        })
    }

    async fn dispatch(&self, request: Request<Incoming>) -> Result<Response<PeerBody>> {
        let (request_parts, body) = request.into_parts();
        match request_parts.uri.path() {
            RUN_PATH => {
                self.handle_run(
                    QueryHeaders::from_headers(&request_parts.headers)?,
                    read_json(body).await?,
                )
                .await
            }
            TASK_PATH => {
                let guard = self.attach_plan(&request_parts.headers).await?;
                panic_guard::with_query_key(
                    guard.query_ctx.attempt_id.clone(),
                    self.handle_task(guard, read_bytes(body).await?),
                )
                .await
            }
            SCAN_PATH => {
                self.handle_scan(
                    self.attach_context(&request_parts.headers).await?,
                    read_json(body).await?,
                )
                .await
            }
            PIN_CONTEXT_PATH => {
                let guard = self.attach_context(&request_parts.headers).await?;
                let open_body = futures::stream::poll_fn(move |_| {
                    let _guard = &guard;
                    Poll::<Option<io::Result<Frame<Bytes>>>>::Pending
                });
                Ok(Response::new(StreamBody::new(open_body).boxed_unsync()))
            }
            _ => Ok(Response::builder()
                .status(StatusCode::NOT_FOUND)
                .body(full_body("unknown query RPC"))
                .expect("status and body are valid")),
        }
    }

    async fn handle_kill(&self, id: Incoming) -> Result<Response<PeerBody>> {
        let id: u64 = read_json(id).await?;
        Ok(json_response(&self.registry.kill(id).is_ok()))
    }

    async fn handle_rejected_lines(&self, limit: Incoming) -> Result<Response<PeerBody>> {
        let limit: usize = read_json(limit).await?;
        let lines = (self.sources.rejected_lines)();
        Ok(json_response(&lines[lines.len().saturating_sub(limit)..]))
    }

    async fn handle_run(
        &self,
        query_headers: QueryHeaders,
        statement: RunRequest,
    ) -> Result<Response<PeerBody>> {
        query_headers
            .wait_for_catalog(&self.distributed.cluster)
            .await?;

        let time_zone = statement.time_zone.map(|name| {
            let unknown =
                || Error::sql(format!("time zone '{name}' is unknown: upgrade all nodes"));
            crate::TimeZone::from_name(&name).ok_or_else(unknown)
        });
        let options = RunOptions {
            parameters: statement.parameters,
            time_zone: time_zone.transpose()?,
            ..query_headers.run_options()
        };
        let results = self
            .runner
            .run_forwarded(
                &query_headers.database,
                &statement.sql,
                options,
                query_headers.now,
            )
            .await?;

        let schema = results.schema().clone();
        let query_ctx = results.query_ctx().clone();
        let batches = futures::stream::unfold(results, async |mut results| {
            results.next().await.map(|batch| (batch, results))
        });
        batch_stream::response_body(&self.runtime, &schema, Box::pin(batches), 1, move || {
            stream_stats(&query_ctx)
        })
        .await
        .map(Response::new)
    }

    async fn handle_task(
        &self,
        guard: RemoteContextGuard,
        task: Bytes,
    ) -> Result<Response<PeerBody>> {
        let query_ctx = guard.query_ctx.clone();
        let panic_guard = PanicGuard::new(Some(query_ctx.attempt_id.clone()));
        let context = self.distributed.sessions.task_context(&query_ctx);
        let task = PlanCodec {
            query_ctx: query_ctx.clone(),
        }
        .decode(&task, &context)?;

        if query_ctx.consistency == Consistency::Stale {
            for scan_config in stage::scan_configs(&task) {
                acquire_read_views(&query_ctx, &scan_config).await?;
            }
        }
        let task = stage::prepare(task, &query_ctx)?;

        // Subqueries of the same attempt may already have scanned rows on this node.
        let rows_scanned_before = stream_stats(&query_ctx).rows_scanned;
        let task_stats = move |query_ctx: &QueryContext| {
            let total = stream_stats(query_ctx);
            StreamStats {
                rows_scanned: total.rows_scanned - rows_scanned_before,
                ..total
            }
        };

        let panic_check =
            futures::stream::poll_fn(move |_| Poll::Ready(panic_guard.check().err().map(Err)));
        let rows = Box::pin(
            execute_stream(task.clone(), context)?
                .map_err(Error::from)
                .chain(panic_check),
        );
        let final_stats = move || task_stats(&guard.query_ctx);
        let mut response = Response::new(
            batch_stream::response_body(
                &self.runtime,
                &task.schema(),
                rows,
                stage::input_partition_count(&task),
                final_stats,
            )
            .await?,
        );

        let initial_stats = task_stats(&query_ctx);
        response
            .headers_mut()
            .insert(ROWS_SCANNED_HEADER, initial_stats.rows_scanned.into());
        response.headers_mut().extend(
            initial_stats
                .lag_ms
                .map(|lag_ms| (LAG_HEADER, lag_ms.into())),
        );
        Ok(response)
    }

    async fn handle_scan(
        &self,
        guard: RemoteContextGuard,
        spec: ScanSpec,
    ) -> Result<Response<PeerBody>> {
        let context = self.distributed.sessions.task_context(&guard.query_ctx);
        let scan_config = spec.resolve(&guard.query_ctx, &context)?;
        let local_node = self.distributed.cluster.node_id();
        if let Some((shard, node)) = scan_config
            .nodes
            .iter()
            .find(|(_, node)| **node != local_node)
        {
            return Err(Error::ShardMoved {
                shard: *shard,
                reason: format!("scan of shard {shard} was sent to a node other than {node}"),
            });
        }

        if guard.query_ctx.consistency == Consistency::Stale {
            acquire_read_views(&guard.query_ctx, &scan_config).await?;
        }

        let lag_ms = guard.query_ctx.lag_ms();
        let scan = ShardScanExec::new(scan_config, self.distributed.cluster.clone());
        let schema = scan.config().schema.clone();
        let rows = scan.execute(0, context)?;

        let final_stats = move || stream_stats(&guard.query_ctx);
        let mut response = Response::new(batch_stream::streaming_body(
            &self.runtime,
            &schema,
            Box::pin(rows.map_err(Error::from)),
            final_stats,
        )?);
        if let Some(lag_ms) = lag_ms {
            response.headers_mut().insert(LAG_HEADER, lag_ms.into());
        }
        Ok(response)
    }
}

/// Acquires the read views before execution starts, so that their staleness can be sent in the
/// response headers.
async fn acquire_read_views(query_ctx: &QueryContext, scan_config: &ScanConfig) -> Result<()> {
    let database = scan_config.request.table.database;
    for &shard in &scan_config.shards {
        query_ctx
            .shard_read(shard, database, scan_config.versions.get(&shard).copied())
            .await?;
    }
    Ok(())
}

fn stream_stats(query_ctx: &QueryContext) -> StreamStats {
    StreamStats {
        rows_scanned: query_ctx.stats.rows_scanned.load(Ordering::Relaxed),
        shards: query_ctx.shards_read(),
        lag_ms: query_ctx.lag_ms(),
    }
}

/// Keeps a query's context on this node alive for one peer request. Dropping the last guard ends
/// the query here.
struct RemoteContextGuard {
    contexts: Arc<RemoteContexts>,
    query_ctx: Arc<QueryContext>,
}

impl Drop for RemoteContextGuard {
    fn drop(&mut self) {
        if self.query_ctx.remove_user() {
            self.contexts.finish(&self.query_ctx);
        }
    }
}

/// Forwards a gRPC response body, but replaces its trailers with an error if a panic may have
/// truncated the rows.
fn guard_response_body(
    body: tonic::body::Body,
    guard: Option<RemoteContextGuard>,
    panic_guard: PanicGuard,
) -> PeerBody {
    let frames = BodyStream::new(body.map_err(io::Error::other)).map(move |frame| {
        let _guard = &guard;
        match frame {
            // Only the trailers mark a response as complete.
            Ok(frame) if frame.is_trailers() => panic_guard
                .check()
                .map(|()| frame)
                .map_err(io::Error::other),
            other => other,
        }
    });
    StreamBody::new(frames).boxed_unsync()
}

async fn read_json<T: DeserializeOwned>(body: Incoming) -> Result<T> {
    serde_json::from_slice(&read_bytes(body).await?).map_err(|e| invalid_request(&e))
}

async fn read_bytes(body: Incoming) -> Result<Bytes> {
    read_to_end(body, MAX_BODY_BYTES)
        .await
        .map_err(|e| invalid_request(&e))
}

fn invalid_request(reason: &dyn fmt::Display) -> Error {
    Error::Internal {
        message: format!("invalid request from peer: {reason}"),
    }
}

fn json_response(value: &(impl Serialize + ?Sized)) -> Response<PeerBody> {
    Response::new(full_body(
        serde_json::to_vec(value).expect("writing to memory"),
    ))
}

fn error_response(e: &Error) -> Response<PeerBody> {
    let mut response = json_response(&WireError::from_error(e));
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    response
}
