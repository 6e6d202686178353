//! What peers ask of this node's queries, on the port of peers. Whoever owns that port has checked who asks.
//!
//! ```text
//! POST /query/v1/run       a statement                  -> its rows
//! POST /query/v1/task      a stage's task               -> its rows
//! POST /query/v1/runs-tasks                             -> nothing; an older program does not know the path
//! POST /query/v1/scan      one shard of a scan          -> its rows
//! POST /query/v1/visit                                  -> nothing, until the query is over
//! POST /query/v1/queries                                -> the queries that are under way here, and the last ones
//! POST /query/v1/kill      a query's number             -> `killed`, or nothing
//! POST /query/v1/refused   how many at most             -> the newest lines that were refused here
//! POST /worker.WorkerService/…                             stages of plans (gRPC)
//! ```
//!
//! All work is done on the query threads: heartbeats come in at the same port and never wait for it. What is asked about queries
//! is no work, and is asked when these threads are busy.

use std::convert::Infallible;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use bytes::Bytes;
use cluster::peer::{PeerBody, read_to_end, whole};
use datafusion::physical_plan::{ExecutionPlan, execute_stream};
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt};
use http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use hyper::body::{Frame, Incoming};
use serde::de::DeserializeOwned;
use tower::ServiceExt;
use tower::util::BoxCloneSyncService;
use tracing::Instrument;

use crate::Result;
use crate::answer::Task;
use crate::distribute::calls::{KILL, LAG, NOT_ASKED, QUERIES, REFUSED, RUN, RUNS_TASKS, SCAN, SCANNED, Statement, TASK, VISIT};
use crate::distribute::channels::CHANNEL;
use crate::distribute::head::Head;
use crate::distribute::leaf::{Codec, Leaf};
use crate::distribute::rows::{self, End};
use crate::distribute::stage;
use crate::engine::{Consistency, Engine, Inner, RunOptions, Verbs};
use crate::error::Error;
use crate::error::told::Told;
use crate::panics::{self, Until};
use crate::scope::Scope;
use crate::shard_scan::{ScanParts, ShardScanExec};
use crate::sweep::Wanted;

/// Stages of plans.
const STAGES: &str = "/worker.WorkerService/";
/// Bytes of a request that is read whole: a statement, or a task or a scan with a long list of tag values.
const MAX_BODY_BYTES: usize = 64 << 20;

type Stages = BoxCloneSyncService<Request<Incoming>, Response<tonic::body::Body>, Infallible>;

/// Answers what other nodes ask of this one's queries. Cheap to copy.
#[derive(Clone)]
pub struct PeerService {
    engine: Arc<Engine>,
    stages: Stages,
}

impl fmt::Debug for PeerService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerService").finish_non_exhaustive()
    }
}

impl PeerService {
    pub(crate) fn new(engine: Arc<Engine>) -> PeerService {
        let worker = engine.inner().worker.clone();
        PeerService { engine, stages: BoxCloneSyncService::new(worker.into_worker_server()) }
    }

    /// Whether a request for this path is for here.
    pub fn answers(path: &str) -> bool {
        path.starts_with("/query/v1/") || path.starts_with(STAGES)
    }

    /// Answers one request of a peer that was admitted.
    pub fn answer(&self, request: Request<Incoming>) -> BoxFuture<'_, Response<PeerBody>> {
        // Boxed, so that it is compiled once: see `Engine::run`.
        Box::pin(self.route(request))
    }

    async fn route(&self, request: Request<Incoming>) -> Response<PeerBody> {
        match request.uri().path() {
            QUERIES => return Response::new(whole(serde_json::to_vec(&self.inner().running.seen()).expect("writing to memory"))),
            RUNS_TASKS => return Response::new(whole("")),
            KILL => return self.kill(request.into_body()).await.unwrap_or_else(|e| refused(&e)),
            REFUSED => return self.refused_lines(request.into_body()).await.unwrap_or_else(|e| refused(&e)),
            _ => {}
        }
        let this = self.clone();
        let answering = async move {
            match request.uri().path().starts_with(STAGES) {
                true => this.stage(request).await,
                false => this.ask(request).await.unwrap_or_else(|e| refused(&e)),
            }
        };
        // What it spawns is spawned where it runs, and it ends with the peer that asked.
        let mut answering = Task(self.engine.handle().spawn(answering.in_current_span()));
        (&mut answering.0).await.unwrap_or_else(|_| refused(&Error::ShuttingDown))
    }

    fn inner(&self) -> &Arc<Inner> {
        self.engine.inner()
    }

    async fn stage(&self, request: Request<Incoming>) -> Response<PeerBody> {
        // A task's channel is open for as long as its query goes on.
        let guest = match request.uri().path() {
            CHANNEL => self.enter(request.headers()).await.map(Some),
            _ => Ok(None),
        };
        let guest = match guest {
            Ok(guest) => guest,
            Err(e) => {
                return tonic::Status::internal(Told::of(&e).text())
                    .into_http()
                    .map(|body: tonic::body::Body| peer_body(body, None, Until::now(None)));
            }
        };
        let run = Head::read(request.headers()).ok().map(|head| head.run);
        let panics = Until::now(run.clone());
        let answering = self.stages.clone().oneshot(request);
        let Ok(response) = match run {
            Some(run) => panics::noted(run, answering).await,
            None => answering.await,
        };
        response.map(|body| peer_body(body, guest, panics))
    }

    async fn enter(&self, headers: &HeaderMap) -> Result<Guest> {
        let scope = self.inner().visits.enter(self.inner(), Head::read(headers)?).await?;
        scope.come();
        Ok(Guest { engine: self.inner().clone(), scope })
    }

    async fn ask(&self, request: Request<Incoming>) -> Result<Response<PeerBody>> {
        let (head, body) = request.into_parts();
        match head.uri.path() {
            RUN => self.run(Head::read(&head.headers)?, read(body).await?).await,
            TASK => {
                let guest = self.enter(&head.headers).await?;
                panics::noted(guest.scope.run.clone(), self.task(guest, read_bytes(body).await?)).await
            }
            SCAN => self.scan(self.enter(&head.headers).await?, read(body).await?).await,
            VISIT => {
                let guest = self.enter(&head.headers).await?;
                let silence = futures::stream::poll_fn(move |_| {
                    let _here = &guest;
                    Poll::<Option<io::Result<Frame<Bytes>>>>::Pending
                });
                Ok(Response::new(StreamBody::new(silence).boxed_unsync()))
            }
            _ => Ok(Response::builder().status(StatusCode::NOT_FOUND).body(whole(NOT_ASKED)).expect("a status and a body")),
        }
    }

    async fn kill(&self, id: Incoming) -> Result<Response<PeerBody>> {
        let id: u64 = read(id).await?;
        Ok(Response::new(whole(if self.inner().running.kill(id).is_ok() { "killed" } else { "" })))
    }

    async fn refused_lines(&self, most: Incoming) -> Result<Response<PeerBody>> {
        let most: usize = read(most).await?;
        let lines = (self.inner().sources.refused_lines)();
        Ok(Response::new(whole(serde_json::to_vec(&lines[lines.len().saturating_sub(most)..]).expect("writing to memory"))))
    }

    async fn run(&self, head: Head, statement: Statement) -> Result<Response<PeerBody>> {
        head.wait_for_catalog(&self.inner().cluster).await?;
        let options = RunOptions {
            timeout: Some(head.left),
            parameters: statement.parameters,
            shortcuts: head.shortcuts,
            consistency: head.consistency,
            max_lag: Some(head.max_lag),
            verbs: Verbs::Ask,
            ..RunOptions::default()
        };
        let answer = self.engine.run_here(&head.database, &statement.sql, options, head.now).await?;
        let schema = answer.schema().clone();
        let scope = answer.scope().clone();
        let batches = futures::stream::unfold(answer, async |mut answer| answer.next().await.map(|batch| (batch, answer)));
        rows::answer(self.engine.handle(), &schema, Box::pin(batches), 1, move || figures(&scope)).await.map(Response::new)
    }

    async fn task(&self, guest: Guest, task: Bytes) -> Result<Response<PeerBody>> {
        let scope = guest.scope.clone();
        let panics = Until::now(Some(scope.run.clone()));
        let context = self.inner().sessions.task_context(&scope);
        let task = Codec { scope: scope.clone() }.decode(&task, &context)?;
        if scope.consistency == Consistency::Stale {
            for parts in stage::scans(&task) {
                take_read_points(&scope, &parts).await?;
            }
        }
        let task = stage::ready(task, &scope, context.memory_pool())?;
        // Subqueries of the same run may have scanned here before.
        let before = figures(&scope).rows_scanned;
        let own_figures = move |scope: &Scope| {
            let all = figures(scope);
            End { rows_scanned: all.rows_scanned - before, ..all }
        };
        let unless_panicked = futures::stream::poll_fn(move |_| Poll::Ready(panics.none_since().err().map(Err)));
        let rows = Box::pin(execute_stream(task.clone(), context)?.map_err(Error::from).chain(unless_panicked));
        let end = move || own_figures(&guest.scope);
        let mut response = Response::new(rows::answer(self.engine.handle(), &task.schema(), rows, stage::partitions(&task), end).await?);
        let so_far = own_figures(&scope);
        response.headers_mut().insert(SCANNED, so_far.rows_scanned.into());
        response.headers_mut().extend(so_far.lag_ms.map(|lag_ms| (LAG, lag_ms.into())));
        Ok(response)
    }

    async fn scan(&self, guest: Guest, leaf: Leaf) -> Result<Response<PeerBody>> {
        let parts = leaf.parts(&guest.scope, Wanted::default())?;
        let me = self.inner().cluster.node_id();
        if let Some((shard, node)) = parts.nodes.iter().find(|(_, node)| **node != me) {
            return Err(Error::Elsewhere { shard: *shard, why: format!("shard {shard} was asked of another node than {node}") });
        }
        if guest.scope.consistency == Consistency::Stale {
            take_read_points(&guest.scope, &parts).await?;
        }
        let lag_ms = guest.scope.lag_ms();
        let scan = ShardScanExec::of(parts, self.inner().cluster.clone());
        let schema = scan.parts().schema.clone();
        let rows = scan.execute(0, self.inner().sessions.bare_context(&guest.scope))?;
        let end = move || figures(&guest.scope);
        let mut response = Response::new(rows::body(self.engine.handle(), &schema, Box::pin(rows.map_err(Error::from)), end)?);
        if let Some(lag_ms) = lag_ms {
            response.headers_mut().insert(LAG, lag_ms.into());
        }
        Ok(response)
    }
}

/// Before the rows are asked for, so that their age is known first.
async fn take_read_points(scope: &Scope, parts: &ScanParts) -> Result<()> {
    for &shard in &parts.shards {
        scope.read_point(shard, parts.versions.get(&shard).copied()).await?;
    }
    Ok(())
}

fn figures(scope: &Scope) -> End {
    End { rows_scanned: scope.figures.rows_scanned.load(Ordering::Relaxed), shards: scope.touched(), lag_ms: scope.lag_ms() }
}

/// Somebody for whom a query works here. When the last one leaves, the query is over here.
struct Guest {
    engine: Arc<Inner>,
    scope: Arc<Scope>,
}

impl Drop for Guest {
    fn drop(&mut self) {
        if self.scope.leave() {
            self.engine.visits.over(&self.scope);
        }
    }
}

/// Passes an answer on, but for its end where one of the steps behind it may have ended before its rows did.
fn peer_body(body: tonic::body::Body, guest: Option<Guest>, panics: Until) -> PeerBody {
    let frames = BodyStream::new(body.map_err(io::Error::other)).map(move |frame| {
        let _here = &guest;
        match frame {
            // Only trailers say that an answer is whole.
            Ok(frame) if frame.is_trailers() => panics.none_since().map(|()| frame).map_err(io::Error::other),
            other => other,
        }
    });
    StreamBody::new(frames).boxed_unsync()
}

async fn read<T: DeserializeOwned>(body: Incoming) -> Result<T> {
    serde_json::from_slice(&read_bytes(body).await?).map_err(|e| unreadable(&e))
}

async fn read_bytes(body: Incoming) -> Result<Bytes> {
    read_to_end(body, MAX_BODY_BYTES).await.map_err(|e| unreadable(&e))
}

fn unreadable(why: &dyn fmt::Display) -> Error {
    Error::Engine { message: format!("a peer's request cannot be read: {why}") }
}

fn refused(e: &Error) -> Response<PeerBody> {
    let told = serde_json::to_vec(&Told::of(e)).expect("writing to memory");
    Response::builder().status(StatusCode::SERVICE_UNAVAILABLE).body(whole(told)).expect("a status and a body")
}
