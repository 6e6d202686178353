//! Transport for datafusion-distributed: resolves worker URLs to nodes and sends its gRPC calls
//! over the peer connections.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use cluster::rpc::ConnectionClass;
use datafusion::common::{DataFusionError, Result};
use datafusion::execution::SendableRecordBatchStream;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion_distributed::{ChannelResolver, WorkerChannel, WorkerResolver, grpc};
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use model::NodeId;
use sql::boxed_future::ready;
use tonic::body::Body;
use tower::Service;
use url::Url;

use crate::error::wire::WireError;
use crate::rpc::client::node_lost_error;
use crate::runtime::context::QueryContext;

/// gRPC path of the call that delivers a task's plan. The task lives for as long as this call is
/// open.
pub(crate) const COORDINATOR_CHANNEL_PATH: &str = "/worker.WorkerService/CoordinatorChannel";

/// Wraps the output of a distributed plan so that it fails as soon as a node rejects its stage.
///
/// datafusion-distributed only checks for that after the output has ended, and a node that has
/// restarted in the meantime waits ten seconds for the plan whose rows are requested.
pub(crate) fn fail_on_plan_rejection(
    rows: SendableRecordBatchStream,
    query_ctx: Arc<QueryContext>,
) -> SendableRecordBatchStream {
    let schema = rows.schema();
    let watched_ctx = query_ctx.clone();
    let rows = rows.take_until(async move { _ = watched_ctx.plan_rejection.wait().await });
    let rejection = stream::once(async move {
        query_ctx
            .plan_rejection
            .get()
            .map(|wire_error| Err(wire_error.clone().into_error().into_datafusion()))
    });
    Box::pin(RecordBatchStreamAdapter::new(
        schema,
        rows.chain(rejection.filter_map(std::future::ready)),
    ))
}

/// Returns the worker URL of `node`.
pub(crate) fn worker_url(node: NodeId) -> Url {
    Url::parse(&format!("http://node-{node}/")).expect("a node id forms a valid host name")
}

fn node_from_url(url: &Url) -> Option<NodeId> {
    url.host_str()?
        .strip_prefix("node-")?
        .parse()
        .ok()
        .map(NodeId)
}

/// Resolves the nodes that stages can be sent to.
pub(crate) struct NodeUrlResolver(pub(crate) Arc<[NodeId]>);

impl WorkerResolver for NodeUrlResolver {
    fn get_urls(&self) -> Result<Vec<Url>> {
        Ok(self.0.iter().map(|node| worker_url(*node)).collect())
    }
}

/// Creates the gRPC clients for the nodes that work on a query.
pub(crate) struct PeerChannelResolver {
    pub(crate) query_ctx: Arc<QueryContext>,
}

impl PeerChannelResolver {
    fn channel(&self, url: &Url) -> Result<Box<dyn WorkerChannel>> {
        let node = node_from_url(url).ok_or_else(|| {
            DataFusionError::Internal(format!("{url} is not a node of this cluster"))
        })?;
        Ok(grpc::create_worker_client(grpc::BoxCloneSyncChannel::new(
            PeerChannel {
                node,
                query_ctx: self.query_ctx.clone(),
            },
        )))
    }
}

impl ChannelResolver for PeerChannelResolver {
    fn get_worker_client_for_url<'a, 'b, 'f>(
        &'a self,
        url: &'b Url,
    ) -> BoxFuture<'f, Result<Box<dyn WorkerChannel>>>
    where
        'a: 'f,
        'b: 'f,
        Self: 'f,
    {
        ready(self.channel(url))
    }
}

/// A gRPC channel to one node. It never returns a transport error: a failure becomes a gRPC status
/// that names the node.
#[derive(Clone)]
struct PeerChannel {
    node: NodeId,
    query_ctx: Arc<QueryContext>,
}

impl PeerChannel {
    fn node_lost_status(&self, reason: &dyn std::fmt::Display) -> tonic::Status {
        tonic::Status::unavailable(
            WireError::from_error(&node_lost_error(&self.query_ctx.cluster, self.node, reason))
                .encode(),
        )
    }

    async fn send(self, request: Request<Body>) -> Response<Body> {
        let Some(peers) = self.query_ctx.cluster.peers() else {
            return self
                .node_lost_status(&"this node is standalone")
                .into_http();
        };
        let request = request.map(|body| body.map_err(std::io::Error::other).boxed_unsync());
        match peers.send(self.node, ConnectionClass::Plans, request).await {
            // gRPC responses have status 200 even for errors. Any other status means that the node
            // is starting or shutting down.
            Ok(response) if response.status() != StatusCode::OK => self
                .node_lost_status(&format!("it responded with status {}", response.status()))
                .into_http(),
            Ok(response) => response.map(|body| {
                let this = self.clone();
                Body::new(body.map_err(move |e| this.node_lost_status(&e)))
            }),
            Err(e) => self.node_lost_status(&e).into_http(),
        }
    }
}

impl Service<Request<Body>> for PeerChannel {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = Pin<
        Box<
            dyn Future<Output = std::result::Result<Response<Body>, tonic::transport::Error>>
                + Send,
        >,
    >;

    fn poll_ready(
        &mut self,
        _context: &mut Context<'_>,
    ) -> Poll<std::result::Result<(), tonic::transport::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let this = self.clone();
        Box::pin(async move {
            let query_ctx = this.query_ctx.clone();
            let carries_plan = request.uri().path() == COORDINATOR_CHANNEL_PATH;
            let response = this.send(request).await;
            if carries_plan
                && let Some(wire_error) = tonic::Status::from_header_map(response.headers())
                    .and_then(|status| WireError::find(status.message()))
            {
                let _ = query_ctx.plan_rejection.set(wire_error); // Keep the first error.
            }
            Ok(response)
        })
    }
}
