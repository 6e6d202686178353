//! Authentication of peer requests.
//!
//! The server responds as soon as the node starts, because nodes must discover each other before
//! any of them is ready. The binary owns the port and passes each request in, and the node
//! registers a [`RequestHandler`] (`rpc_server`).

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use model::NodeId;
use parking_lot::Mutex;
use subtle::ConstantTimeEq;
use tokio::time::Instant;

use crate::ClusterVersion;
use crate::rpc::{
    CLUSTER_HEADER, FORMAT_HEADER, MAX_FORMAT_HEADER, NODE_HEADER, PeerBody, PeerSecurity,
    TO_HEADER, Timeouts, WRONG_SECRET, error_codec, full_body,
};
use crate::version::EARLIER_UPGRADE;
use crate::{Error, Result, trace};

/// Minimum interval between log messages about rejected peers.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// A server without any connection for this long is considered unreachable.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(5);

/// The authenticated sender of a peer request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerIdentity {
    /// The sender's node id.
    pub node: NodeId,
}

/// The node behind a [`PeerServer`]. The server is created first, because it owns the port.
pub(crate) trait RequestHandler: Send + Sync {
    /// Returns this node's id.
    fn node_id(&self) -> NodeId;

    /// Returns the id of this node's cluster, if it has one yet.
    fn cluster_id(&self) -> Option<u128>;

    /// Returns the latest cluster version that this node supports.
    fn max_cluster_version(&self) -> ClusterVersion;

    /// Returns this node's timeouts.
    fn timeouts(&self) -> Arc<Timeouts>;

    /// Returns the name of a node, if it is known.
    fn node_name(&self, node: NodeId) -> Option<String>;

    /// Serves an authenticated request.
    fn handle(
        self: Arc<Self>,
        peer: PeerIdentity,
        request: Request<Incoming>,
    ) -> BoxFuture<'static, Result<Response<PeerBody>>>;
}

/// Authenticates and serves requests from peers.
pub struct PeerServer {
    security: PeerSecurity,
    handler: OnceLock<Arc<dyn RequestHandler>>,
    /// The time of the last log message about a rejected peer.
    last_rejection_log: Mutex<Option<Instant>>,
    connections: Mutex<InboundConnections>,
}

/// The number of open connections, and the time at which the last one closed.
struct InboundConnections {
    open: usize,
    last_closed_at: Instant,
}

/// Counts an inbound connection until dropped.
pub(crate) struct ConnectionGuard(Arc<PeerServer>);

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let mut connections = self.0.connections.lock();
        connections.open -= 1;
        connections.last_closed_at = Instant::now();
    }
}

impl fmt::Debug for PeerServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerServer")
            .field("security", &self.security)
            .finish_non_exhaustive()
    }
}

impl PeerServer {
    /// Creates a server that can authenticate requests but has no handler yet.
    pub fn new(security: PeerSecurity) -> Arc<PeerServer> {
        Arc::new(PeerServer {
            security,
            handler: OnceLock::new(),
            last_rejection_log: Mutex::default(),
            connections: Mutex::new(InboundConnections {
                open: 0,
                last_closed_at: Instant::now(),
            }),
        })
    }

    /// Returns the node's timeouts, or the defaults until it has a handler.
    pub(crate) fn timeouts(&self) -> Arc<Timeouts> {
        self.handler
            .get()
            .map_or_else(Arc::default, |handler| handler.timeouts())
    }

    pub(crate) fn track_connection(self: &Arc<PeerServer>) -> ConnectionGuard {
        self.connections.lock().open += 1;
        ConnectionGuard(self.clone())
    }

    /// Returns whether there has been no inbound connection for a while. Every follower of this
    /// node maintains one if it can (`controller::failure_detector`).
    pub(crate) fn is_unreachable(&self) -> bool {
        let connections = self.connections.lock();
        connections.open == 0 && connections.last_closed_at.elapsed() >= UNREACHABLE_AFTER
    }

    pub(crate) fn security(&self) -> &PeerSecurity {
        &self.security
    }

    pub(crate) fn set_handler(&self, handler: Arc<dyn RequestHandler>) {
        assert!(
            self.handler.set(handler).is_ok(),
            "a peer server belongs to a single node"
        );
    }

    /// Checks that a request comes from a peer of this cluster and is addressed to this node. On
    /// failure, returns the response to send.
    pub fn authenticate(
        &self,
        headers: &HeaderMap,
    ) -> std::result::Result<PeerIdentity, Response<PeerBody>> {
        let header_str = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        if !self.has_valid_secret(headers) {
            self.log_invalid_secret(
                header_str(NODE_HEADER)
                    .and_then(|n| n.parse().ok())
                    .map(NodeId),
            );
            return Err(status_response(StatusCode::UNAUTHORIZED, WRONG_SECRET));
        }

        let number = |name| header_str(name).and_then(|number| number.parse::<u32>().ok());
        let peer_oldest = number(FORMAT_HEADER).unwrap_or(0);
        let peer_latest = number(MAX_FORMAT_HEADER).unwrap_or(0);
        let oldest = ClusterVersion::PREVIOUS;
        let latest = self
            .handler
            .get()
            .map_or(ClusterVersion::LATEST, |handler| {
                handler.max_cluster_version()
            });
        if peer_latest < oldest.get() {
            let message = format!(
                "incompatible cluster version: the sender supports only up to {peer_latest}, and \
                 this node needs {oldest}; {EARLIER_UPGRADE}"
            );
            if self.should_log_rejection() {
                tracing::warn!("rejected peer request: {message}");
            }
            return Err(status_response(StatusCode::BAD_REQUEST, message));
        }
        if peer_oldest > latest.get() {
            let message = format!(
                "incompatible cluster version: the sender needs {peer_oldest} to {peer_latest}, \
                 and this node supports {oldest} to {latest}; upgrade the older of the two nodes"
            );
            return Err(status_response(StatusCode::BAD_REQUEST, message));
        }

        let Some(node) = header_str(NODE_HEADER)
            .and_then(|n| n.parse().ok())
            .map(NodeId)
        else {
            return Err(status_response(
                StatusCode::BAD_REQUEST,
                "missing or invalid sender node id",
            ));
        };

        let me = self.handler.get().map(|handler| handler.node_id());
        if let (Some(me), Some(target)) = (
            me,
            header_str(TO_HEADER)
                .and_then(|n| n.parse().ok())
                .map(NodeId),
        ) && me != target
        {
            // The request is for a different node, which the sender must look for elsewhere.
            return Err(status_response(
                StatusCode::MISDIRECTED_REQUEST,
                format!("this is node {me}, not node {target}"),
            ));
        }

        let peer_cluster =
            header_str(CLUSTER_HEADER).and_then(|c| u128::from_str_radix(c, 16).ok());
        let own_cluster = self.handler.get().and_then(|handler| handler.cluster_id());
        match (own_cluster, peer_cluster) {
            (Some(own_cluster), Some(peer_cluster)) if own_cluster != peer_cluster => {
                let message = format!(
                    "cluster mismatch: node {node} belongs to cluster {peer_cluster:032x}, this \
                     node to cluster {own_cluster:032x}"
                );
                let error = Error::ClusterMismatch { reason: message };
                Err(status_response(
                    StatusCode::MISDIRECTED_REQUEST,
                    error_codec::encode(&error),
                ))
            }
            _ => Ok(PeerIdentity { node }),
        }
    }

    /// Returns whether a request carries the cluster secret, or no secret is configured.
    pub(crate) fn has_valid_secret(&self, headers: &HeaderMap) -> bool {
        let Some(secret) = &self.security.secret else {
            return true;
        };
        let presented = headers
            .get(header::AUTHORIZATION)
            .and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
        // Compare in constant time.
        presented.is_some_and(|presented| presented.as_bytes().ct_eq(secret.as_bytes()).into())
    }

    /// Logs a request with a wrong secret, since it may come from a misconfigured node.
    fn log_invalid_secret(&self, node: Option<NodeId>) {
        if !self.should_log_rejection() {
            return;
        }
        let name = |node: NodeId| self.handler.get()?.node_name(node);
        let sender = node.map_or_else(
            || "an unknown client".to_owned(),
            |node| format!("node {}", name(node).unwrap_or_else(|| node.to_string())),
        );
        tracing::warn!("rejected peer request from {sender}: {WRONG_SECRET}");
    }

    /// Returns whether a rejection may be logged now, and if so, restarts the rate-limit interval.
    pub(crate) fn should_log_rejection(&self) -> bool {
        let mut last_rejection_log = self.last_rejection_log.lock();
        let is_due = last_rejection_log.is_none_or(|at| at.elapsed() >= REJECTION_LOG_INTERVAL);
        if is_due {
            *last_rejection_log = Some(Instant::now());
        }
        is_due
    }

    /// Serves one request.
    pub fn handle(&self, request: Request<Incoming>) -> BoxFuture<'_, Response<PeerBody>> {
        // Boxed so that it is compiled only once; see `Cluster::start`.
        Box::pin(self.authenticate_and_route(request))
    }

    async fn authenticate_and_route(&self, request: Request<Incoming>) -> Response<PeerBody> {
        let peer = match self.authenticate(request.headers()) {
            Ok(peer) => peer,
            Err(rejection) => return rejection,
        };
        let Some(handler) = self.handler.get() else {
            return error_response(&Error::ShuttingDown);
        };
        let trace = request.headers().get(trace::TRACEPARENT).cloned();
        let path = request.uri().path().to_owned();
        match trace::trace_peer_request(trace, &path, handler.clone().handle(peer, request)).await {
            Ok(response) => response,
            Err(error) => error_response(&error),
        }
    }
}

pub(crate) fn status_response(status: StatusCode, body: impl Into<Bytes>) -> Response<PeerBody> {
    Response::builder()
        .status(status)
        .body(full_body(body))
        .expect("a status and a body form a valid response")
}

fn error_response(error: &Error) -> Response<PeerBody> {
    status_response(StatusCode::SERVICE_UNAVAILABLE, error_codec::encode(error))
}
