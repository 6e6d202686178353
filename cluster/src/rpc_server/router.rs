//! Routing of authenticated peer requests under `/peer/v1`.
//!
//! Requests that need a component are rejected until it has started. The type of each call
//! (`rpc::call`) has its path. Those under `raft/` go to `rpc_server::raft`.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::request::Parts;
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use model::{NodeId, ShardId};

use super::handlers::PeerHandlers;
use crate::ClusterVersion;
use crate::backup::service::{BackupSnapshot, GetBackupFile};
use crate::controller::erasure::replica::EditBarrier;
use crate::controller::retention::ReadClock;
use crate::discovery::{CommitBootstrap, Hello, Join, ReleasePromise, RequestPromise};
use crate::disk_history::ExchangeHistories;
use crate::export::GetShardDays;
use crate::maintenance::MaintenanceJob;
use crate::metadata::watch::{GetMetadata, WatchMetadata};
use crate::metadata::{GetReadIndex, GetVoters, ProposeCommands};
use crate::recovery::metadata::{
    GetMemberStatus, RecoverMetadata, local_member_status, recover_local_member,
};
use crate::recovery::shard::RecoverShard;
use crate::replica::file_transfer::{
    self, FetchFiles, GetFile, GetSnapshot, GetThrottledFile, Pace,
};
use crate::replica_manager::load::GetLoad;
use crate::replication::ReadCursors;
use crate::routing::ProposeEntry;
use crate::routing::delete::{ForwardDelete, ForwardSavedDelete, GetWritePosition};
use crate::routing::probe::{CheckReplaceable, GetReplicaStatus};
use crate::routing::write_batcher::ForwardWrites;
use crate::rpc::PeerBody;
use crate::rpc::alive::Alive;
use crate::rpc::call::{Codec, PATH_PREFIX, PeerCall, ResponseOf, split_route};
use crate::rpc::client::is_gated;
use crate::rpc::server::{PeerIdentity, RequestHandler, status_response};
use crate::rpc_server::link;
use crate::rpc_server::raft::{self, Recipient};
use crate::service::Services;
use crate::service::erased_rows::LocateDevices;
use crate::service::field_writes::{WriteFields, handle_fields};
use crate::service::live::remote::OpenTap;
use crate::service::load::{FindStates, LoadWindow};
use crate::service::maintenance::{CompactShard, FlushShard};
use crate::service::rows::FreezeView;
use crate::service::scopes::ReadAssignments;
use crate::service::status::{GetReplicaStats, GetStats};
use crate::tier::sweeper::{FilterNodeKeys, FilterShardKeys};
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

fn respond<C: PeerCall>(response: Result<ResponseOf<C>>) -> Result<Response<PeerBody>> {
    ok_response(C::Response::encode(&response?))
}

fn not_found() -> Result<Response<PeerBody>> {
    Ok(status_response(
        StatusCode::NOT_FOUND,
        "unknown peer endpoint",
    ))
}

async fn route(
    handlers: &Arc<PeerHandlers>,
    peer: PeerIdentity,
    request: Request<Incoming>,
) -> Result<Response<PeerBody>> {
    let (Parts { uri, .. }, body) = request.into_parts();
    if is_gated(uri.path()) {
        handlers.histories.admit(peer.node)?;
    }
    let Some(path) = uri
        .path_and_query()
        .and_then(|path| path.as_str().strip_prefix(PATH_PREFIX))
    else {
        return not_found();
    };

    let segments: Vec<&str> = path.splitn(4, '/').collect();
    match segments.as_slice() {
        ["raft", group, method, replica @ ..] => {
            let recipient = Recipient::find(handlers, peer, group, replica.first().copied())?;
            raft::route(handlers, peer, recipient, method.parse()?, body).await
        }
        ["link"] => Ok(Response::new(link::serve(handlers.clone(), peer, body))),
        ["shards", ..] => route_shard(handlers, peer, path, read_body(peer, body).await?).await,
        ["metadata", ..] => route_metadata(handlers, path, read_body(peer, body).await?).await,
        _ => route_node(handlers, peer, path, read_body(peer, body).await?).await,
    }
}

/// Serves a call that concerns the node as a whole.
async fn route_node(
    handlers: &PeerHandlers,
    peer: PeerIdentity,
    path: &str,
    body: Bytes,
) -> Result<Response<PeerBody>> {
    let discovery = &handlers.discovery;
    match path {
        Hello::ROUTE => respond::<Hello>(handlers.handle_hello(&Hello::decode(body)?)),
        Join::ROUTE => chunked_response(handlers.handle_join(Join::decode(body)?).await?),
        RequestPromise::ROUTE => {
            respond::<RequestPromise>(discovery.grant_promise(&RequestPromise::decode(body)?))
        }
        CommitBootstrap::ROUTE => {
            respond::<CommitBootstrap>(discovery.commit_bootstrap(&CommitBootstrap::decode(body)?))
        }
        ReleasePromise::ROUTE => {
            respond::<ReleasePromise>(discovery.release_promise(&ReleasePromise::decode(body)?))
        }
        ExchangeHistories::ROUTE => {
            // The sender may belong to any cluster until this node has one.
            discovery.cluster().ok_or(Error::ShuttingDown)?;
            let theirs = ExchangeHistories::decode(body)?;
            let ours = handlers.histories.handle_exchange(peer.node, theirs).await;
            respond::<ExchangeHistories>(Ok(ours))
        }
        CheckReplaceable::ROUTE => {
            let probe = &handlers.services()?.probe;
            respond::<CheckReplaceable>(probe.ensure_replaceable(peer.node).await)
        }
        FilterNodeKeys::ROUTE => {
            let keys = FilterNodeKeys::decode(body)?;
            let sweeper = handlers.services()?.sweeper.clone();
            respond::<FilterNodeKeys>(sweeper.unreferenced_locally(keys).await)
        }
        GetStats::ROUTE => {
            let map = GetStats::decode(body)?;
            respond::<GetStats>(handlers.services()?.status.handle_status(map).await)
        }
        GetReplicaStats::ROUTE => {
            respond::<GetReplicaStats>(Ok(handlers.services()?.status.local_stats()))
        }
        LocateDevices::ROUTE => {
            let search = LocateDevices::decode(body)?;
            respond::<LocateDevices>(handlers.services()?.erasures.locate_here(search).await)
        }
        Alive::ROUTE => respond::<Alive>(handlers.handle_alive()),
        GetLoad::ROUTE => respond::<GetLoad>(handlers.services()?.replicas.measure_load().await),
        ReadClock::ROUTE => respond::<ReadClock>(Ok(handlers.services()?.retention.local_time())),
        _ => not_found(),
    }
}

/// Serves a call to the metadata group.
async fn route_metadata(
    handlers: &PeerHandlers,
    path: &str,
    body: Bytes,
) -> Result<Response<PeerBody>> {
    let (route, index) = split_route(path);
    let metadata = handlers.metadata()?;
    match &*route {
        ProposeCommands::ROUTE => respond::<ProposeCommands>(metadata.handle_propose(&body).await),
        GetReadIndex::ROUTE => respond::<GetReadIndex>(metadata.handle_read_index().await),
        GetVoters::ROUTE => respond::<GetVoters>(metadata.handle_voters().await),
        GetMemberStatus::ROUTE => respond::<GetMemberStatus>(Ok(local_member_status(metadata))),
        WatchMetadata::ROUTE => chunked_response(metadata.handle_watch(index).await?),
        GetMetadata::ROUTE => {
            let snapshot = metadata.encoded_snapshot_after(index).await?;
            ok_response(snapshot.unwrap_or(Bytes::from_static(b"null")))
        }
        RecoverMetadata::ROUTE => {
            let lost = RecoverMetadata::decode(body)?;
            let me = handlers.discovery.local_node();
            respond::<RecoverMetadata>(recover_local_member(metadata, me, &lost).await)
        }
        _ => not_found(),
    }
}

/// Serves a call to a shard.
async fn route_shard(
    handlers: &PeerHandlers,
    peer: PeerIdentity,
    path: &str,
    body: Bytes,
) -> Result<Response<PeerBody>> {
    let (route, number) = split_route(path);
    let shard = ShardId(number.try_into().map_err(|e| malformed_request(peer, e))?);
    let services = handlers.services()?;
    let Services {
        backups,
        exports,
        live,
        maintenance,
        recovery,
        replicas,
        replications,
        router,
        rows,
        scopes,
        sweeper,
        ..
    } = &*services;

    let replica = || replicas.require(shard)?.replica().cloned();
    let run_job = |job, table| maintenance.run_job_locally(shard, job, table);
    let get_file = |path: &[u8], pace| {
        let path = std::str::from_utf8(path).map_err(|e| malformed_request(peer, e))?;
        file_transfer::handle_get_file(&*replica()?, path, pace).map(Response::new)
    };

    match &*route {
        ForwardWrites::ROUTE => respond::<ForwardWrites>(router.handle_write(shard, body).await),
        ForwardDelete::ROUTE => respond::<ForwardDelete>(router.handle_delete(shard, body).await),
        ForwardSavedDelete::ROUTE => {
            let (delete, saved) = ForwardSavedDelete::decode(body)?;
            respond::<ForwardSavedDelete>(replica()?.delete(delete, Some(saved)).await)
        }
        WriteFields::ROUTE => respond::<WriteFields>(handle_fields(replica()?, body).await),
        GetWritePosition::ROUTE => {
            let table = GetWritePosition::decode(body)?;
            respond::<GetWritePosition>(Ok(replica()?.view().write_position(table)))
        }
        ProposeEntry::ROUTE => respond::<ProposeEntry>(router.handle_propose(shard, body).await),
        EditBarrier::ROUTE => respond::<EditBarrier>(replica()?.edit_barrier().await),
        GetReplicaStatus::ROUTE => {
            respond::<GetReplicaStatus>(replicas.local_replica_status(shard).await)
        }
        FlushShard::ROUTE => {
            respond::<FlushShard>(run_job(MaintenanceJob::Flush, FlushShard::decode(body)?).await)
        }
        CompactShard::ROUTE => {
            let table = CompactShard::decode(body)?;
            respond::<CompactShard>(run_job(MaintenanceJob::Compact, table).await)
        }
        FreezeView::ROUTE => {
            let (view, last) = FreezeView::decode(body)?;
            respond::<FreezeView>(rows.freeze_here(shard, view, last).await)
        }
        LoadWindow::ROUTE => {
            let step = LoadWindow::decode(body)?;
            // Box this cold path to keep the future of every other call small.
            respond::<LoadWindow>(Box::pin(rows.load_here(shard, &step)).await)
        }
        FindStates::ROUTE => respond::<FindStates>(rows.find_states_here(shard, &body).await),
        OpenTap::ROUTE => live
            .handle_tap(shard, OpenTap::decode(body)?)
            .await
            .map(Response::new),
        ReadAssignments::ROUTE => {
            let request = ReadAssignments::decode(body)?;
            respond::<ReadAssignments>(scopes.read_here(shard, &request).await)
        }
        FilterShardKeys::ROUTE => {
            let (version, keys) = FilterShardKeys::decode(body)?;
            respond::<FilterShardKeys>(sweeper.unreferenced_by_leader(shard, version, keys).await)
        }
        FetchFiles::ROUTE => {
            let files = FetchFiles::decode(body)?;
            let peers = handlers.peers();
            respond::<FetchFiles>(
                file_transfer::handle_fetch_files(&*replica()?, peers, peer.node, files).await,
            )
        }
        GetFile::ROUTE => get_file(&body, Pace::Unthrottled),
        GetThrottledFile::ROUTE => get_file(&body, Pace::Throttled),
        GetSnapshot::ROUTE => chunked_response(vec![
            file_transfer::handle_get_snapshot(&*replica()?).await?,
        ]),
        BackupSnapshot::ROUTE => {
            chunked_response(vec![backups.handle_snapshot(shard, &body).await?])
        }
        GetBackupFile::ROUTE => {
            let (id, checksum) = GetBackupFile::decode(body)?;
            let file = backups.read_local_file(&id, shard, checksum).await?;
            Ok(Response::new(file))
        }
        GetShardDays::ROUTE => {
            let tables = GetShardDays::decode(body)?;
            respond::<GetShardDays>(exports.local_days(shard, tables).await)
        }
        ReadCursors::ROUTE => {
            let should_save = ReadCursors::decode(body)?;
            respond::<ReadCursors>(replications.local_cursors(shard, should_save).await)
        }
        RecoverShard::ROUTE => {
            let max_term = RecoverShard::decode(body)?;
            respond::<RecoverShard>(recovery.recover_local_replica(shard, max_term).await)
        }
        _ => not_found(),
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
