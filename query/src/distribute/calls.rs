//! Asking another node: to run a statement or a task, to read a shard, to tell its queries or the lines that it refused, to end a query.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cluster::peer::{Lane, whole};
use cluster::{Cluster, NodeInfo, NodeState};
use datafusion::arrow::datatypes::SchemaRef;
use futures::future::join_all;
use http::{HeaderName, Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use model::NodeId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::Result;
use crate::distribute::head::Head;
use crate::distribute::leaf::Leaf;
use crate::distribute::rows::{self, Arriving, Batches};
use crate::engine::{Parameter, numbers_of};
use crate::error::Error;
use crate::error::told::Told;
use crate::running::Seen;
use crate::scope::Scope;
use crate::sources::RefusedLine;

/// Runs a statement and answers its rows.
pub(crate) const RUN: &str = "/query/v1/run";
/// Runs a stage's task and answers its rows.
pub(crate) const TASK: &str = "/query/v1/task";
/// Answers nothing, where the program knows [`TASK`].
pub(crate) const RUNS_TASKS: &str = "/query/v1/runs-tasks";
/// Reads a shard and answers its rows.
pub(crate) const SCAN: &str = "/query/v1/scan";
/// Stands in the head of a scan's or a task's answer: how old its rows are, in milliseconds. Who has all rows it wants leaves before the end.
pub(crate) const LAG: HeaderName = HeaderName::from_static("alluvium-lag-ms");
/// The same for the rows that a task has scanned until then.
pub(crate) const SCANNED: HeaderName = HeaderName::from_static("alluvium-rows-scanned");
/// Keeps a query's read points while the answer, which has nothing in it, is not over.
pub(crate) const VISIT: &str = "/query/v1/visit";
/// Tells the queries of a node.
pub(crate) const QUERIES: &str = "/query/v1/queries";
/// Ends a query.
pub(crate) const KILL: &str = "/query/v1/kill";
/// Tells the newest lines that a node has refused, so many at most.
pub(crate) const REFUSED: &str = "/query/v1/refused";

/// What a node answers to a path that its program does not know.
pub(crate) const NOT_ASKED: &str = "queries are not asked that";

/// Refused lines that other nodes are asked for, all together.
const MAX_REFUSED_LINES: usize = 10_000;
/// How long a node may take to tell its queries or refused lines.
const TELL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a query waits to hear whether a node runs tasks: the engine's channels find out what is the matter with one that is silent.
const RUNS_TASKS_TIMEOUT: Duration = Duration::from_millis(500);
/// Bytes of an answer that is not rows.
const MAX_ANSWER_BYTES: usize = 16 << 20;

/// A statement for another node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Statement {
    pub sql: String,
    pub parameters: BTreeMap<String, Parameter>,
}

/// A node's name, for messages.
pub(crate) fn name_of(cluster: &Cluster, node: NodeId) -> String {
    cluster.node(node).map_or_else(|| format!("node {node}"), |n| format!("node {}", n.name))
}

/// An error that says which node was lost.
pub(crate) fn lost(cluster: &Cluster, node: NodeId, why: &dyn std::fmt::Display) -> Error {
    Error::Lost { node: Some(node), why: format!("{} was lost: {why}", name_of(cluster, node)) }
}

async fn send(scope: &Scope, node: NodeId, lane: Lane, path: &str, body: Bytes) -> Result<Response<Incoming>> {
    let peers = scope.cluster.peers().ok_or_else(|| lost(&scope.cluster, node, &"this node is alone"))?;
    let mut request = Request::post(path).body(whole(body)).expect("a path of ours is a path");
    *request.headers_mut() = Head::of(scope).headers();
    peers.send(node, lane, request).await.map_err(|e| lost(&scope.cluster, node, &e))
}

/// The same; an answer that refuses is an error.
async fn post(scope: &Scope, node: NodeId, lane: Lane, path: &str, body: Bytes) -> Result<Response<Incoming>> {
    let response = send(scope, node, lane, path, body).await?;
    if response.status() == StatusCode::OK {
        return Ok(response);
    }
    let status = response.status();
    let body = Limited::new(response.into_body(), MAX_ANSWER_BYTES).collect().await;
    let body = body.map_err(|e| lost(&scope.cluster, node, &e))?.to_bytes();
    match serde_json::from_slice::<Told>(&body) {
        Ok(told) => Err(match told.error() {
            Error::Lost { node: None, why } => lost(&scope.cluster, node, &why),
            other => other,
        }),
        Err(_) => Err(lost(&scope.cluster, node, &format!("it answered {status}"))),
    }
}

/// Keeps the read points of this query on a node until the answer is dropped.
pub(crate) async fn visit(scope: &Scope, node: NodeId) -> Result<Response<Incoming>> {
    post(scope, node, Lane::Plans, VISIT, Bytes::new()).await
}

/// The rows of one shard, read by another node.
pub(crate) async fn scan(scope: Arc<Scope>, node: NodeId, leaf: Leaf) -> Result<Batches> {
    scope.visit(node).await?;
    let leaf = serde_json::to_vec(&leaf).expect("writing to memory");
    let response = post(&scope, node, Lane::Plans, SCAN, leaf.into()).await?;
    let lag_ms = figure(&response, &LAG);
    let arriving = Arriving::new(node, name_of(&scope.cluster, node), response.into_body());
    match lag_ms {
        Some(_) => scope.aged(lag_ms),
        // An older program tells at the end only.
        None => scope.await_lag(),
    }
    let end = move |end: &rows::End| {
        if lag_ms.is_none() {
            scope.lag_told(end.lag_ms);
        }
    };
    Ok(rows::stream(arriving, Arc::new(end)))
}

/// Whether a node's program knows [`task`]; `None`: it does not say, or not soon.
pub(super) async fn runs_tasks(scope: &Scope, node: NodeId) -> Option<bool> {
    let asked = async {
        let response = send(scope, node, Lane::Plans, RUNS_TASKS, Bytes::new()).await.ok()?;
        if response.status() == StatusCode::OK {
            return Some(true);
        }
        // A node that starts has nothing at this path either, and says so in other words.
        let said = Limited::new(response.into_body(), MAX_ANSWER_BYTES).collect().await.ok()?.to_bytes();
        (said == NOT_ASKED).then_some(false)
    };
    tokio::time::timeout(RUNS_TASKS_TIMEOUT, asked).await.ok()?
}

/// The rows of a task, run by another node.
pub(super) async fn task(scope: Arc<Scope>, node: NodeId, task: Bytes) -> Result<Batches> {
    let response = post(&scope, node, Lane::Plans, TASK, task).await?;
    let at_first = figure(&response, &SCANNED).unwrap_or(0);
    scope.figures.scanned(at_first as usize);
    scope.aged(figure(&response, &LAG));
    let arriving = Arriving::new(node, name_of(&scope.cluster, node), response.into_body());
    let end = move |end: &rows::End| scope.figures.scanned(end.rows_scanned.saturating_sub(at_first) as usize);
    Ok(rows::stream(arriving, Arc::new(end)))
}

fn figure(response: &Response<Incoming>, name: &HeaderName) -> Option<u64> {
    response.headers().get(name)?.to_str().ok()?.parse().ok()
}

/// The answer of a statement, run whole by another node.
pub(crate) async fn run(scope: Arc<Scope>, node: NodeId, lane: Lane, statement: &Statement) -> Result<(SchemaRef, Batches)> {
    let statement = serde_json::to_vec(statement).expect("writing to memory");
    let response = post(&scope, node, lane, RUN, statement.into()).await?;
    let mut arriving = Arriving::new(node, name_of(&scope.cluster, node), response.into_body());
    let schema = arriving.schema().await?;
    scope.await_lag();
    let end = move |end: &rows::End| {
        scope.lag_told(end.lag_ms);
        scope.figures.scanned(end.rows_scanned as usize);
        end.shards.iter().for_each(|shard| scope.touch(*shard));
    };
    Ok((schema, rows::stream(arriving, Arc::new(end))))
}

/// What each other node that is meant answers; `None` where it does not in time.
async fn ask_others(cluster: &Cluster, is_meant: impl Fn(&NodeInfo) -> bool, path: &str, body: &str) -> Vec<(String, Option<Bytes>)> {
    let Some(peers) = cluster.peers() else { return Vec::new() };
    let others = cluster.nodes().into_iter().filter(|n| n.id != peers.me() && n.state != NodeState::Gone && is_meant(n));
    let asked = others.map(|node| async move {
        let call = peers.call(node.id, Lane::Asks, path, body.to_owned());
        let answer = tokio::time::timeout(TELL_TIMEOUT, call).await;
        (node.name, answer.ok().and_then(|answer| answer.ok()))
    });
    join_all(asked).await
}

/// The other nodes' queries, by node; those of a node that does not answer are left out.
pub(crate) async fn queries(cluster: &Cluster) -> Vec<(String, Vec<Seen>)> {
    told("queries", ask_others(cluster, |_| true, QUERIES, "").await)
}

/// The newest lines that other nodes have refused; those of a node that does not answer are left out.
pub(crate) async fn refused_lines(cluster: &Cluster) -> Vec<RefusedLine> {
    let takes_lines = |node: &NodeInfo| node.roles.ingest && node.state != NodeState::Gone;
    let of_each = MAX_REFUSED_LINES.div_ceil(cluster.nodes().iter().filter(|node| takes_lines(node)).count().max(1));
    let answers = ask_others(cluster, takes_lines, REFUSED, &of_each.to_string()).await;
    told("refused lines", answers).into_iter().flat_map(|(_, lines)| lines).collect()
}

/// The lists that nodes have answered with; `what` they are of, for the log.
fn told<T: DeserializeOwned>(what: &str, answers: Vec<(String, Option<Bytes>)>) -> Vec<(String, Vec<T>)> {
    let mut lists = Vec::new();
    for (node, answer) in answers {
        match answer.and_then(|answer| serde_json::from_slice(&answer).ok()) {
            Some(list) => lists.push((node, list)),
            None => tracing::info!(node, "the {what} of a node are not shown: it does not answer"),
        }
    }
    lists
}

/// Ends a query of another node.
pub(crate) async fn kill(cluster: &Cluster, id: u64) -> Result<()> {
    let mut silent = None;
    for (node, answer) in ask_others(cluster, |node| numbers_of(node.id).contains(&id), KILL, &id.to_string()).await {
        match answer {
            Some(answer) if answer == "killed" => return Ok(()),
            Some(_) => {}
            None => silent = Some(node),
        }
    }
    Err(match silent {
        None => Error::NoQuery { id },
        Some(node) => Error::Later { why: format!("query {id} may run on node {node}, which does not answer: try again") },
    })
}
