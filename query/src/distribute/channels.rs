//! The way of stages to other nodes, as datafusion-distributed asks for it.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use async_trait::async_trait;
use cluster::peer::Lane;
use datafusion::common::{DataFusionError, Result};
use datafusion::execution::SendableRecordBatchStream;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion_distributed::{ChannelResolver, WorkerChannel, WorkerResolver, grpc};
use futures::{StreamExt, stream};
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use model::NodeId;
use tonic::body::Body;
use tower::Service;
use url::Url;

use crate::distribute::calls::lost;
use crate::error::told::Told;
use crate::scope::Scope;

/// The request that brings a stage's task its plan, and that the task lives as long as.
pub(super) const CHANNEL: &str = "/worker.WorkerService/CoordinatorChannel";

/// The rows of a plan in stages, which fail as soon as a node has not taken its part. The engine looks at that when the rows have ended, and a
/// node that has started meanwhile waits ten seconds for the plan whose rows it is asked for.
pub(crate) fn unless_refused(rows: SendableRecordBatchStream, scope: Arc<Scope>) -> SendableRecordBatchStream {
    let (schema, waiting) = (rows.schema(), scope.clone());
    let rows = rows.take_until(async move { _ = waiting.plan_refused.wait().await });
    let why = stream::once(async move { scope.plan_refused.get().map(|told| Err(told.clone().error().inside())) });
    Box::pin(RecordBatchStreamAdapter::new(schema, rows.chain(why.filter_map(std::future::ready))))
}

/// A node's name among stages.
pub(super) fn url(node: NodeId) -> Url {
    Url::parse(&format!("http://node-{node}/")).expect("a number is a host name")
}

fn node_of(url: &Url) -> Option<NodeId> {
    url.host_str()?.strip_prefix("node-")?.parse().ok().map(NodeId)
}

/// The nodes that stages can be sent to.
pub(super) struct Urls(pub(super) Arc<[NodeId]>);

impl WorkerResolver for Urls {
    fn get_urls(&self) -> Result<Vec<Url>> {
        Ok(self.0.iter().map(|node| url(*node)).collect())
    }
}

/// The way to the nodes that work on a query.
pub(super) struct Channels {
    pub(super) scope: Arc<Scope>,
}

#[async_trait]
impl ChannelResolver for Channels {
    async fn get_worker_client_for_url(&self, url: &Url) -> Result<Box<dyn WorkerChannel>> {
        let node = node_of(url).ok_or_else(|| DataFusionError::Internal(format!("{url} is no node of this cluster")))?;
        Ok(grpc::create_worker_client(grpc::BoxCloneSyncChannel::new(Channel { node, scope: self.scope.clone() })))
    }
}

/// Requests of stages to one node. It never fails: what fails is an answer that says so and names the node.
#[derive(Clone)]
struct Channel {
    node: NodeId,
    scope: Arc<Scope>,
}

impl Channel {
    fn lost(&self, why: &dyn std::fmt::Display) -> tonic::Status {
        tonic::Status::unavailable(Told::of(&lost(&self.scope.cluster, self.node, why)).text())
    }

    async fn send(self, request: Request<Body>) -> Response<Body> {
        let Some(peers) = self.scope.cluster.peers() else { return self.lost(&"this node is alone").into_http() };
        let request = request.map(|body| body.map_err(std::io::Error::other).boxed_unsync());
        match peers.send(self.node, Lane::Plans, request).await {
            // Answers of stages say 200 whatever they say. Anything else is no answer of a stage: the node starts or stops.
            Ok(response) if response.status() != StatusCode::OK => self.lost(&format!("it answered {}", response.status())).into_http(),
            Ok(response) => response.map(|body| {
                let this = self.clone();
                Body::new(body.map_err(move |e| this.lost(&e)))
            }),
            Err(e) => self.lost(&e).into_http(),
        }
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = Pin<Box<dyn Future<Output = std::result::Result<Response<Body>, tonic::transport::Error>> + Send>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<std::result::Result<(), tonic::transport::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let this = self.clone();
        Box::pin(async move {
            let (scope, brings_plan) = (this.scope.clone(), request.uri().path() == CHANNEL);
            let response = this.send(request).await;
            if brings_plan
                && let Some(told) = tonic::Status::from_header_map(response.headers()).and_then(|status| Told::find(status.message()))
            {
                let _ = scope.plan_refused.set(told); // The first reason stays.
            }
            Ok(response)
        })
    }
}
