//! Routing of authenticated peer requests under `/peer/v1`.
//!
//! Requests that need a component are rejected until it has started.
//!
//! ```text
//! hello, join                                      discovery
//! bootstrap/{promise, commit, release}             discovery
//! alive                                            routing::probe
//! history                                          disk_history
//! replaceable                                      startup::rejoin
//! metadata/{propose, read, voters, after/N}        metadata
//! metadata/{member, snapshot/N, recover}           recovery::metadata
//! raft/GROUP/{append, stream, vote, pre-vote}      rpc_server::raft, raft::network
//! raft/GROUP/{snapshot, transfer}                  rpc_server::raft, raft::network
//! raft/GROUP/current-vote                          raft::read_index
//! raft/GROUP/METHOD/REPLICA                        the same, for one specific replica
//! link                                             rpc_server::link
//! shards/N/{write, delete, propose, leader}        routing
//! shards/N/{flush, compact}                        service::maintenance
//! shards/N/{fetch, snapshot, file}                 replica::file_transfer
//! shards/N/{backup-snapshot, backup-file}          backup::service
//! shards/N/tap                                     service::live
//! shards/N/barrier                                 controller::erasure
//! shards/N/recover                                 recovery::shard
//! objects, shards/N/objects                        tier::sweeper
//! load                                             replica_manager::load
//! clock                                            the node's time (controller::retention)
//! status                                           statistics for the system tables
//! ```

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use model::{NodeId, ShardId};

use super::handlers::PeerHandlers;
use crate::ClusterVersion;
use crate::maintenance::MaintenanceJob;
use crate::recovery::metadata::{local_member_status, recover_local_member};
use crate::replica::file_transfer::{self, Pace};
use crate::rpc::client::is_gated;

use crate::rpc::PeerBody;
use crate::rpc::server::{PeerIdentity, RequestHandler, status_response};
use crate::rpc_server::link;
use crate::rpc_server::raft::{self, Recipient};
use crate::{Error, Result};

/// Maximum size of a request body that is read into memory: an entry with its framing, or a
/// snapshot's file list.
const MAX_BODY_BYTES: usize = 256 << 20;

impl RequestHandler for PeerHandlers {
    fn node_id(&self) -> NodeId {
        self.peers().me()
    }

    fn timeouts(&self) -> Arc<crate::rpc::Timeouts> {
        self.peers().timeouts().clone()
    }

    fn cluster_id(&self) -> Option<u128> {
        self.discovery.cluster()
    }

    fn max_cluster_version(&self) -> ClusterVersion {
        self.discovery.local_node().max_cluster_version
    }

    fn node_name(&self, node: NodeId) -> Option<String> {
        Some(self.metadata().ok()?.node(node)?.name)
    }

    fn handle(
        self: Arc<Self>,
        peer: PeerIdentity,
        request: Request<Incoming>,
    ) -> BoxFuture<'static, Result<Response<PeerBody>>> {
        Box::pin(async move { route(&self, peer, request).await })
    }
}

pub(crate) fn ok_response(body: impl Into<Bytes>) -> Result<Response<PeerBody>> {
    Ok(status_response(StatusCode::OK, body))
}

/// Returns a response that streams a potentially large body in chunks.
fn chunked_response(chunks: Vec<Bytes>) -> Result<Response<PeerBody>> {
    Ok(Response::new(crate::rpc::streamed::body(chunks)))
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
    if is_gated(&path) {
        handlers.histories.admit(peer.node)?;
    }
    let Some(path) = path.strip_prefix("/peer/v1/") else {
        return Ok(status_response(
            StatusCode::NOT_FOUND,
            "unknown peer endpoint",
        ));
    };

    let segments: Vec<&str> = path.splitn(4, '/').collect();
    let pace = Pace::from_query(request.uri().query());
    let body = request.into_body();
    match segments.as_slice() {
        ["hello"] => json_response(&handlers.handle_hello(&read_json(peer, body).await?)?),
        ["alive"] => json_response(&handlers.handle_alive()?),
        ["history"] => {
            // The sender may belong to any cluster until this node has one.
            handlers.discovery.cluster().ok_or(Error::ShuttingDown)?;
            json_response(
                &handlers
                    .histories
                    .handle_exchange(peer.node, read_json(peer, body).await?)
                    .await,
            )
        }
        ["replaceable"] => json_response(
            &handlers
                .services()?
                .probe
                .ensure_replaceable(peer.node)
                .await?,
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
        ["metadata", "member"] => json_response(&local_member_status(handlers.metadata()?)),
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
            let metadata = handlers.metadata()?;
            let me = handlers.discovery.local_node();
            json_response(&recover_local_member(metadata, me, &lost).await?)
        }
        ["raft", group, method, replica @ ..] => {
            let recipient = Recipient::find(handlers, peer, group, replica.first().copied())?;
            raft::route(handlers, peer, recipient, method, body).await
        }
        ["link"] => Ok(Response::new(link::serve(handlers.clone(), peer, body))),
        ["shards", shard, method] => {
            let shard = shard
                .parse()
                .map_err(|_| malformed_request(peer, "invalid shard id"))?;
            route_shard(handlers, peer, ShardId(shard), method, pace, body).await
        }
        ["objects"] => {
            let sweeper = handlers.services()?.sweeper.clone();
            let keys = read_json(peer, body);
            json_response(&sweeper.unreferenced_locally(keys.await?).await?)
        }
        ["load"] => json_response(&handlers.services()?.replicas.measure_load().await?),
        ["clock"] => ok_response(handlers.services()?.retention.local_time().0.to_string()),
        ["status"] => json_response(
            &handlers
                .services()?
                .status
                .handle_status(&read_body(peer, body).await?)
                .await?,
        ),
        _ => Ok(status_response(
            StatusCode::NOT_FOUND,
            "unknown peer endpoint",
        )),
    }
}

/// Serves a request under `/peer/v1/shards/N`.
async fn route_shard(
    handlers: &PeerHandlers,
    peer: PeerIdentity,
    shard: ShardId,
    method: &str,
    pace: Pace,
    body: Incoming,
) -> Result<Response<PeerBody>> {
    let services = handlers.services()?;
    let body = read_body(peer, body).await?;
    let replica = || services.replicas.require(shard)?.replica().cloned();
    let run_job = |job| services.maintenance.handle_job(shard, job, &body);

    match method {
        "write" => ok_response(services.router.handle_write(shard, body).await?),
        "delete" => json_response(&services.router.handle_delete(shard, body).await?),
        "propose" => ok_response(services.router.handle_propose(shard, body).await?),
        "leader" => json_response(&services.replicas.local_replica_status(shard).await?),
        "flush" => ok_response(run_job(MaintenanceJob::Flush).await?),
        "compact" => ok_response(run_job(MaintenanceJob::Compact).await?),
        "tap" => Ok(Response::new(services.live.handle_tap(shard, &body).await?)),
        "barrier" => json_response(&replica()?.edit_barrier().await?),
        "objects" => {
            let (version, keys) =
                serde_json::from_slice(&body).map_err(|e| malformed_request(peer, e))?;
            let unreferenced = services
                .sweeper
                .unreferenced_by_leader(shard, version, keys);
            json_response(&unreferenced.await?)
        }
        "fetch" => {
            let replica = replica()?;
            let peers = handlers.peers();
            ok_response(file_transfer::handle_fetch_files(&replica, peers, peer.node, &body).await?)
        }
        "snapshot" => chunked_response(vec![
            file_transfer::handle_get_snapshot(&*replica()?).await?,
        ]),
        "file" => {
            let path = std::str::from_utf8(&body).map_err(|e| malformed_request(peer, e))?;
            file_transfer::handle_get_file(&*replica()?, path, pace).map(Response::new)
        }
        "backup-snapshot" => {
            chunked_response(vec![services.backups.handle_snapshot(shard, &body).await?])
        }
        "backup-file" => {
            let (id, checksum): (String, u64) =
                serde_json::from_slice(&body).map_err(|e| malformed_request(peer, e))?;
            let file = services.backups.read_local_file(&id, shard, checksum);
            Ok(Response::new(file.await?))
        }
        "recover" => {
            let max_term = serde_json::from_slice(&body).map_err(|e| malformed_request(peer, e))?;
            ok_response(
                services
                    .recovery
                    .recover_local_replica(shard, max_term)
                    .await?,
            )
        }
        _ => Ok(status_response(
            StatusCode::NOT_FOUND,
            "unknown shard endpoint",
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
