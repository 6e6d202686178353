//! Authentication and routing of peer requests under `/peer/v1`.
//!
//! The server responds as soon as the node starts, because nodes must discover each other before
//! any of them is ready. Requests that need a component are rejected until it has started. The
//! binary owns the port and passes each request in.
//!
//! ```text
//! hello, join                                      discovery
//! bootstrap/{promise, commit, release}             discovery
//! alive                                            liveness; the body "rests" means cordoned
//! metadata/{propose, read, voters, after/N}        metadata
//! metadata/{member, snapshot/N, recover}           recovery::metadata
//! raft/GROUP/{append, stream, vote, pre-vote}      rpc_server::raft, raft::network
//! raft/GROUP/{snapshot, transfer}                  rpc_server::raft, raft::network
//! raft/GROUP/current-vote                          raft::read_index
//! raft/GROUP/METHOD/REPLICA                        the same, for one specific replica
//! shards/N/{write, propose, leader}                routing
//! shards/N/{flush, compact}                        maintenance
//! shards/N/{fetch, snapshot, file}                 replica::file_transfer
//! shards/N/recover                                 recovery::shard
//! clock                                            the node's time (controller::retention)
//! status                                           statistics for the system tables
//! ```

use std::fmt;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream;
use http::{HeaderMap, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use model::{NodeId, ReplicaId, ShardId};
use parking_lot::Mutex;
use subtle::ConstantTimeEq;

use super::handlers::PeerHandlers;
use crate::controller::membership::CORDONED_RESPONSE;
use crate::maintenance::MaintenanceJob;

use crate::raft::group::GroupId;
use crate::rpc::{
    CLUSTER_HEADER, FORMAT_HEADER, NODE_HEADER, PEER_FORMAT, PeerBody, PeerSecurity, TO_HEADER,
    WRONG_SECRET, error_codec, full_body,
};
use crate::rpc_server::raft;
use crate::{Error, Result, trace};

/// Maximum size of a request body that is read into memory: an entry with its framing, or a
/// snapshot's file list.
const MAX_BODY_BYTES: usize = 256 << 20;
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

/// Authenticates and serves requests from peers.
pub struct PeerServer {
    security: PeerSecurity,
    handlers: OnceLock<Arc<PeerHandlers>>,
    /// The time of the last log message about a rejected peer.
    last_rejection_log: Mutex<Option<Instant>>,
    /// The number of open connections, and the time at which the last one closed.
    connections: Mutex<(usize, Instant)>,
}

/// Counts an inbound connection until dropped.
pub(crate) struct ConnectionGuard(Arc<PeerServer>);

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let mut connections = self.0.connections.lock();
        *connections = (connections.0 - 1, Instant::now());
    }
}

impl fmt::Debug for PeerServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerDoor")
            .field("security", &self.security)
            .finish_non_exhaustive()
    }
}

impl PeerServer {
    /// Creates a server that can authenticate requests but has no handlers yet.
    pub fn new(security: PeerSecurity) -> Arc<PeerServer> {
        Arc::new(PeerServer {
            security,
            handlers: OnceLock::new(),
            last_rejection_log: Mutex::default(),
            connections: Mutex::new((0, Instant::now())),
        })
    }

    pub(crate) fn track_connection(self: &Arc<PeerServer>) -> ConnectionGuard {
        self.connections.lock().0 += 1;
        ConnectionGuard(self.clone())
    }

    /// Returns whether there has been no inbound connection for a while. Every follower of this
    /// node maintains one if it can (`controller::failure_detector`).
    pub(crate) fn is_unreachable(&self) -> bool {
        let (connections, since) = *self.connections.lock();
        connections == 0 && since.elapsed() >= UNREACHABLE_AFTER
    }

    pub(crate) fn security(&self) -> &PeerSecurity {
        &self.security
    }

    pub(crate) fn set_handlers(&self, handlers: Arc<PeerHandlers>) {
        assert!(
            self.handlers.set(handlers).is_ok(),
            "a peer server belongs to a single node"
        );
    }

    /// Checks that a request comes from a peer of this cluster and is addressed to this node. On
    /// failure, returns the response to send.
    // The error is a complete HTTP response.
    #[expect(clippy::result_large_err)]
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
        match header_str(FORMAT_HEADER) {
            Some(PEER_FORMAT) => {}
            version => {
                let version = version.unwrap_or("none");
                let message = format!(
                    "unsupported peer protocol version {version} (this node uses {PEER_FORMAT}): \
                     upgrade alluvium"
                );
                return Err(status_response(StatusCode::BAD_REQUEST, message));
            }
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
        let me = self.handlers.get().map(|s| s.peers().me());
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
        let own_cluster = self.handlers.get().and_then(|s| s.discovery.cluster());
        match (own_cluster, peer_cluster) {
            (Some(own_cluster), Some(peer_cluster)) if own_cluster != peer_cluster => {
                let message = format!(
                    "cluster mismatch: node {node} belongs to cluster {peer_cluster:032x}, this \
                     node to cluster {own_cluster:032x}"
                );
                Err(error_response(&Error::ClusterMismatch { reason: message }))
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
        let name = |node: NodeId| {
            Some(
                self.handlers
                    .get()?
                    .metadata()
                    .ok()?
                    .state()
                    .nodes
                    .get(&node)?
                    .name
                    .clone(),
            )
        };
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
        let Some(handlers) = self.handlers.get() else {
            return error_response(&Error::ShuttingDown);
        };
        let (trace, path) = (
            request.headers().get(trace::TRACEPARENT).cloned(),
            request.uri().path().to_owned(),
        );
        match trace::trace_peer_request(trace, &path, route(handlers, peer, request)).await {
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

pub(crate) fn ok_response(body: impl Into<Bytes>) -> Result<Response<PeerBody>> {
    Ok(status_response(StatusCode::OK, body))
}

/// Returns a response that streams a potentially large body in chunks.
fn chunked_response(chunks: Vec<Bytes>) -> Result<Response<PeerBody>> {
    let frames = chunks
        .into_iter()
        .map(|chunk| Ok::<_, io::Error>(Frame::data(chunk)));
    Ok(Response::new(
        StreamBody::new(stream::iter(frames)).boxed_unsync(),
    ))
}

fn json_response(value: &impl serde::Serialize) -> Result<Response<PeerBody>> {
    ok_response(serde_json::to_vec(value).expect("serializing to memory cannot fail"))
}

async fn route(
    handlers: &Arc<PeerHandlers>,
    peer: PeerIdentity,
    request: Request<Incoming>,
) -> Result<Response<PeerBody>> {
    let path = request.uri().path().to_owned();
    let Some(path) = path.strip_prefix("/peer/v1/") else {
        return Ok(status_response(
            StatusCode::NOT_FOUND,
            "unknown peer endpoint",
        ));
    };
    let segments: Vec<&str> = path.splitn(4, '/').collect();
    let body = request.into_body();
    match segments.as_slice() {
        ["hello"] => json_response(&handlers.handle_hello(&read_json(peer, body).await?)?),
        ["alive"] => ok_response(
            if handlers
                .cluster()
                .is_ok_and(|cluster| cluster.is_cordoned())
            {
                CORDONED_RESPONSE
            } else {
                ""
            },
        ),
        ["bootstrap", "promise"] => {
            handlers
                .discovery
                .grant_promise(&read_json(peer, body).await?)?;
            ok_response("")
        }
        ["bootstrap", "commit"] => {
            handlers
                .discovery
                .commit_bootstrap(&read_json(peer, body).await?)?;
            ok_response("")
        }
        ["bootstrap", "release"] => {
            handlers
                .discovery
                .release_promise(&read_json(peer, body).await?)?;
            ok_response("")
        }
        ["join"] => chunked_response(handlers.handle_join(read_json(peer, body).await?).await?),
        ["metadata", "propose"] => json_response(
            &handlers
                .metadata()?
                .handle_propose(&read_body(peer, body).await?)
                .await?,
        ),
        ["metadata", "read"] => {
            ok_response(handlers.metadata()?.handle_read_index().await?.to_string())
        }
        ["metadata", "voters"] => json_response(&handlers.metadata()?.handle_voters().await?),
        ["metadata", "after", index] => {
            let index = index
                .parse()
                .map_err(|_| malformed_request(peer, "invalid log index"))?;
            chunked_response(handlers.metadata()?.handle_watch(index).await?)
        }
        ["metadata", "member"] => json_response(&handlers.metadata()?.local_replica_status()),
        ["metadata", "snapshot", index] => {
            let index = index
                .parse()
                .map_err(|_| malformed_request(peer, "invalid log index"))?;
            ok_response(
                handlers
                    .metadata()?
                    .encoded_snapshot_after(index)
                    .await?
                    .unwrap_or_else(|| Bytes::from_static(b"null")),
            )
        }
        ["metadata", "recover"] => {
            let lost: Vec<NodeId> = read_json(peer, body).await?;
            json_response(
                &handlers
                    .metadata()?
                    .force_single_voter(handlers.discovery.local_node(), &lost)
                    .await?,
            )
        }
        ["raft", group, method, replica @ ..] => {
            let group: GroupId = group
                .parse()
                .map_err(|_| malformed_request(peer, "invalid group id"))?;
            let replica = replica
                .first()
                .map(|replica| u128::from_str_radix(replica, 16).map(ReplicaId))
                .transpose();
            let replica = replica.map_err(|_| malformed_request(peer, "invalid replica id"))?;
            raft::route(handlers, peer, group, replica, method, body).await
        }
        ["shards", shard, method, rest @ ..] => {
            let shard = ShardId(
                shard
                    .parse()
                    .map_err(|_| malformed_request(peer, "invalid shard id"))?,
            );
            let cluster = handlers.cluster()?;
            match (*method, rest) {
                ("write", []) => ok_response(
                    cluster
                        .handle_write(shard, read_body(peer, body).await?)
                        .await?,
                ),
                ("propose", []) => ok_response(
                    cluster
                        .handle_propose(shard, read_body(peer, body).await?)
                        .await?,
                ),
                ("flush", []) => ok_response(
                    cluster
                        .handle_job(shard, MaintenanceJob::Flush, &read_body(peer, body).await?)
                        .await?,
                ),
                ("compact", []) => ok_response(
                    cluster
                        .handle_job(
                            shard,
                            MaintenanceJob::Compact,
                            &read_body(peer, body).await?,
                        )
                        .await?,
                ),
                ("fetch", []) => ok_response(
                    cluster
                        .handle_fetch_files(shard, peer.node, &read_body(peer, body).await?)
                        .await?,
                ),
                ("snapshot", []) => ok_response(cluster.handle_get_snapshot(shard).await?),
                ("recover", []) => {
                    let latest_term = read_json(peer, body).await?;
                    ok_response(cluster.recover_local_replica(shard, latest_term).await?)
                }
                ("leader", []) => json_response(&cluster.local_replica_status(shard).await?),
                ("file", []) => {
                    let path = read_body(peer, body).await?;
                    let path =
                        std::str::from_utf8(&path).map_err(|e| malformed_request(peer, e))?;
                    Ok(Response::new(cluster.handle_get_file(shard, path)?))
                }
                _ => Ok(status_response(
                    StatusCode::NOT_FOUND,
                    "unknown shard endpoint",
                )),
            }
        }
        ["clock"] => ok_response(handlers.cluster()?.retention.local_time().0.to_string()),
        ["status"] => json_response(
            &handlers
                .cluster()?
                .handle_status(&read_body(peer, body).await?)
                .await?,
        ),
        _ => Ok(status_response(
            StatusCode::NOT_FOUND,
            "unknown peer endpoint",
        )),
    }
}

pub(crate) fn malformed_request(peer: PeerIdentity, detail: impl ToString) -> Error {
    Error::peer_failed(
        format!("node {}", peer.node),
        format!("malformed request: {}", detail.to_string()),
    )
}

pub(crate) async fn read_body(peer: PeerIdentity, body: Incoming) -> Result<Bytes> {
    crate::rpc::read_to_end(body, MAX_BODY_BYTES)
        .await
        .map_err(|e| malformed_request(peer, e))
}

async fn read_json<T: serde::de::DeserializeOwned>(
    peer: PeerIdentity,
    body: Incoming,
) -> Result<T> {
    serde_json::from_slice(&read_body(peer, body).await?).map_err(|e| malformed_request(peer, e))
}
