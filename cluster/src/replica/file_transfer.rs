//! File transfer between the replicas of a shard (guarantees 4, 5 and 7 of
//! docs/design/guarantees.md).
//!
//! Before a manifest edit is proposed, the other replicas fetch, verify and sync the files that it
//! references. The edit is proposed once a quorum has them. A replica that is missing files when
//! the edit is applied retains its memtable or the old files, and fetches the missing ones later. A
//! snapshot's files are fetched before the snapshot is installed.
//!
//! The files that a replica copies before it becomes a voter are throttled on both nodes
//! (`replica::throttle`). The files of an edit that is about to be proposed never are.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, FuturesUnordered};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use model::{NodeId, ShardId};
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use storage::file_meta::FileMeta;
use storage::{CatchUpResult, Snapshot};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::data_dir::blocking::run_blocking;
use crate::raft::status::is_caught_up;
use crate::replica::Replica;
use crate::rpc::call::{Json, peer_calls};
use crate::rpc::{PeerBody, PeerClient, streamed};
use crate::{Error, Result};

peer_calls! {
    /// Makes the node fetch these files from the sender.
    FetchFiles(ShardId): "shards/N/fetch" on Files, Json<Vec<FileMeta>> => ();
    /// Returns the file with this path.
    GetFile(ShardId): "shards/N/file" on Files, Bytes => Bytes;
    GetThrottledFile(ShardId): "shards/N/file?throttled" on Moves, Bytes => Bytes;
    GetSnapshot(ShardId): "shards/N/snapshot" on Files, () => Bytes;
}

/// Time to wait for the remaining replicas once a quorum has the files. A replica that misses them
/// has to catch up later.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time to wait for a quorum. The caller then retries, while transfers of large files continue.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(120);
/// A transfer is aborted if the sender is idle for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of bytes read and sent at a time.
const CHUNK_BYTES: usize = 1 << 20;

/// The speed of a file transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    Unthrottled,
    /// Within the move bandwidth of the sender and the receiver.
    Throttled,
}

impl Pace {
    /// Returns the pace at which `replica` fetches the files of edits that are already committed.
    fn for_catch_up(replica: &Replica) -> Pace {
        if replica.is_voter() {
            Pace::Unthrottled
        } else {
            Pace::Throttled
        }
    }
}

/// Replicates `files` and returns once a quorum of `voters`, including this node, has them.
/// Learners that are about to be promoted also receive the files.
pub(crate) async fn replicate_files(
    replica: &Replica,
    peers: Option<&Arc<PeerClient>>,
    voters: &[NodeId],
    files: &[FileMeta],
) -> Result<()> {
    let metrics = replica.raft().metrics().borrow_watched().clone();
    let is_promotion_pending =
        |node: &NodeId| !voters.contains(node) && is_caught_up(&metrics, node.0);
    let members: Vec<NodeId> = voters
        .iter()
        .copied()
        .chain(replica.members().into_iter().filter(is_promotion_pending))
        .collect();
    let Some(peers) = peers.filter(|_| members.len() > 1 && !files.is_empty()) else {
        return Ok(());
    };

    let request = &files.to_vec();
    let others = members.iter().filter(|node| **node != peers.me());
    let mut fetching: FuturesUnordered<_> = others
        .map(|&node| async move {
            let call = FetchFiles(replica.shard());
            (node, peers.request(node, call, request).await)
        })
        .collect();

    let quorum = voters.len() / 2 + 1;
    let mut acks = 1;
    let mut deadline = Instant::now()
        + if acks == quorum {
            STRAGGLER_TIMEOUT
        } else {
            QUORUM_TIMEOUT
        };
    let mut last_failure = "some replicas are still fetching them".to_owned();

    loop {
        match tokio::time::timeout_at(deadline, fetching.next()).await {
            Ok(Some((node, Ok(_)))) => {
                acks += usize::from(voters.contains(&node));
                if acks == quorum {
                    deadline = deadline.min(Instant::now() + STRAGGLER_TIMEOUT);
                }
            }
            Ok(Some((node, Err(error)))) => last_failure = format!("node {node}: {error}"),
            Ok(None) | Err(_) => break,
        }
    }

    if acks >= quorum {
        Ok(())
    } else {
        Err(Error::NoQuorum {
            shard: replica.shard(),
            condition: "has fetched the new files".to_owned(),
            reason: last_failure,
        })
    }
}

/// The data that a replica is still missing after an attempt to catch up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MissingData {
    Nothing,
    /// The files are present, but they cover log entries that the replica has not applied yet.
    Entries,
    Files,
}

/// Fetches the files that a replica missed when an edit was applied, and returns what is still
/// missing. Fails if the current files of `from` cannot be fetched.
pub(crate) async fn fetch_missing_files(
    replica: &Replica,
    peers: &Arc<PeerClient>,
    from: NodeId,
) -> Result<MissingData> {
    let timed_out = |_| Error::peer_failed(from, "timed out fetching its file list");
    let request = peers.request_stream(from, GetSnapshot(replica.shard()), &());
    let response = tokio::time::timeout(IDLE_TIMEOUT, request)
        .await
        .map_err(timed_out)??;
    let snapshot = decode_snapshot(streamed::receive(from, response).await?).await?;

    let pace = Pace::for_catch_up(replica);
    fetch(replica, peers, from, snapshot.files(), pace).await?;
    if snapshot.flushed().map(|(_, index)| index) > replica.store().stats().applied {
        return Ok(MissingData::Entries);
    }

    let mut requested: Vec<FileMeta> = Vec::new();
    loop {
        let store = replica.store().clone();
        let to_install = snapshot.clone();
        match run_blocking(move || Ok(store.catch_up_from_snapshot(to_install)?)).await? {
            CatchUpResult::Complete => return Ok(MissingData::Nothing),
            // Later edits may have added files. If files are still missing after one request, the
            // peer does not have them either.
            CatchUpResult::MissingFiles(files) if files == requested => {
                return Ok(MissingData::Files);
            }
            CatchUpResult::MissingFiles(files) => {
                // The peer may have compacted them in an entry that this replica has not applied
                // yet.
                if let Err(error) = fetch(replica, peers, from, &files, pace).await {
                    tracing::debug!(
                        shard = %replica.shard(),
                        node = %from,
                        %error,
                        "missing file is not available from peer"
                    );
                    return Ok(MissingData::Files);
                }
                requested = files;
            }
        }
    }
}

/// The files that a replica is currently receiving, by path.
///
/// A second request for the same file waits for the first. A large transfer can outlast the first
/// requester's timeout and would otherwise run several times concurrently.
#[derive(Default)]
pub(crate) struct IncomingTransfers {
    paths: Mutex<HashSet<String>>,
    transfer_ended: Notify,
    /// Bytes received by running and completed transfers. Aborted transfers are not counted.
    received_bytes: AtomicU64,
}

impl IncomingTransfers {
    /// Waits until no other task is receiving `path`, then holds it exclusively until the returned
    /// guard is dropped.
    async fn acquire(self: &Arc<IncomingTransfers>, path: &str) -> TransferGuard {
        loop {
            let transfer_ended = self.transfer_ended.notified();
            if self.paths.lock().insert(path.to_owned()) {
                return TransferGuard {
                    transfers: self.clone(),
                    path: path.to_owned(),
                    bytes: 0,
                };
            }
            transfer_ended.await;
        }
    }

    pub(crate) fn received_bytes(&self) -> u64 {
        self.received_bytes.load(Ordering::Relaxed)
    }
}

/// The exclusive right to receive one file.
struct TransferGuard {
    transfers: Arc<IncomingTransfers>,
    path: String,
    /// Bytes received so far; reset when the transfer completes.
    bytes: u64,
}

impl TransferGuard {
    fn record_bytes(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
        self.transfers
            .received_bytes
            .fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Marks the transfer as complete, so that its bytes stay counted.
    fn complete(mut self) {
        self.bytes = 0;
    }
}

impl Drop for TransferGuard {
    fn drop(&mut self) {
        self.transfers
            .received_bytes
            .fetch_sub(self.bytes, Ordering::Relaxed);
        self.transfers.paths.lock().remove(&self.path);
        self.transfers.transfer_ended.notify_waiters();
    }
}

/// Fetches those of `files` that are missing locally.
async fn fetch(
    replica: &Replica,
    peers: &Arc<PeerClient>,
    from: NodeId,
    files: &[FileMeta],
    pace: Pace,
) -> Result<()> {
    let missing = |files: Vec<FileMeta>| {
        let store = replica.store().clone();
        run_blocking(move || Ok(store.missing_files(&files)))
    };
    for file in missing(files.to_vec()).await? {
        let transfer = replica.incoming_transfers().acquire(&file.path).await;
        // Another task may have fetched the file while this one waited.
        if !missing(vec![file.clone()]).await?.is_empty() {
            receive(replica, peers, from, file, transfer, pace).await?;
        }
    }
    Ok(())
}

/// Fetches a new copy of a file that is corrupt locally.
pub(crate) async fn refetch_file(
    replica: &Replica,
    peers: &Arc<PeerClient>,
    from: NodeId,
    file: FileMeta,
) -> Result<()> {
    let transfer = replica.incoming_transfers().acquire(&file.path).await;
    receive(replica, peers, from, file, transfer, Pace::Unthrottled).await
}

async fn receive(
    replica: &Replica,
    peers: &Arc<PeerClient>,
    from: NodeId,
    file: FileMeta,
    mut transfer: TransferGuard,
    pace: Pace,
) -> Result<()> {
    let timed_out = move |_| Error::peer_failed(from, "file transfer stalled");
    let shard = replica.shard();
    let path = Bytes::from(file.path.clone());
    let request = async {
        match pace {
            Pace::Unthrottled => peers.request_stream(from, GetFile(shard), &path).await,
            Pace::Throttled => {
                peers
                    .request_stream(from, GetThrottledFile(shard), &path)
                    .await
            }
        }
    };
    let mut body = tokio::time::timeout(IDLE_TIMEOUT, request)
        .await
        .map_err(timed_out)??;

    let store = replica.store().clone();
    let bandwidth = replica.parts.move_bandwidth.clone();
    let moved_bytes = replica.metrics().move_received_bytes.clone();
    // The transfer continues if the requester is cancelled, which shortens the wait for the next
    // request.
    let download = tokio::spawn(async move {
        let mut receiver = run_blocking(move || Ok(store.receive_file(&file)?)).await?;
        while let Some(frame) = tokio::time::timeout(IDLE_TIMEOUT, body.frame())
            .await
            .map_err(timed_out)?
        {
            if let Ok(data) = frame.map_err(|e| Error::peer_failed(from, e))?.into_data() {
                if pace == Pace::Throttled {
                    bandwidth.receive.acquire(data.len()).await;
                    moved_bytes.inc_by(data.len() as u64);
                }
                transfer.record_bytes(data.len());
                receiver =
                    run_blocking(move || Ok(receiver.write(&data).map(|()| receiver)?)).await?;
            }
        }

        run_blocking(move || Ok(receiver.finish()?)).await?;
        transfer.complete();
        Ok(())
    });

    download.await.unwrap_or(Err(Error::ShuttingDown))
}

/// Fetches the files of an edit that the sender is about to propose.
pub(crate) async fn handle_fetch_files(
    replica: &Replica,
    peers: &Arc<PeerClient>,
    from: NodeId,
    files: Vec<FileMeta>,
) -> Result<()> {
    fetch(replica, peers, from, &files, Pace::Unthrottled).await?;
    // A replica that is configured with another object store must not count towards the quorum.
    let store = replica.store().clone();
    run_blocking(move || Ok(store.check_tiered_files(&files)?)).await
}

/// Fetches the files of a snapshot that Raft is about to install.
pub(crate) async fn fetch_snapshot_files(
    replica: &Replica,
    peers: &Arc<PeerClient>,
    from: NodeId,
    snapshot: Bytes,
) -> Result<()> {
    let bytes = snapshot.len() as u64;
    let snapshot = decode_snapshot(snapshot).await?;
    let pace = Pace::for_catch_up(replica);
    fetch(replica, peers, from, snapshot.files(), pace).await?;
    // Running out of space for the manifest would stop this replica. Failing here makes the
    // leader retry instead.
    replica.disk_space().ensure_space_for(2 * bytes)
}

/// Decodes a snapshot off the Raft runtime, since a large one takes seconds.
async fn decode_snapshot(bytes: Bytes) -> Result<Snapshot> {
    run_blocking(move || Ok(Snapshot::decode(&bytes)?)).await
}

/// Returns the encoded state of the shard at its flushed index.
pub(crate) async fn handle_get_snapshot(replica: &Replica) -> Result<Bytes> {
    let store = replica.store().clone();
    run_blocking(move || Ok(store.snapshot()?.encode().into())).await
}

/// Returns a body that streams the contents of a file.
pub(crate) fn handle_get_file(replica: &Replica, path: &str, pace: Pace) -> Result<PeerBody> {
    let file = Arc::new(replica.store().open_for_sending(path)?);
    let bandwidth = replica.parts.move_bandwidth.clone();
    let chunk_bytes = match pace {
        Pace::Unthrottled => CHUNK_BYTES,
        Pace::Throttled => bandwidth.send.chunk_bytes(CHUNK_BYTES),
    };

    let chunks = stream::try_unfold(
        (file, bandwidth, 0_u64),
        move |(file, bandwidth, offset)| async move {
            let reader = file.clone();
            let chunk = run_blocking(move || Ok(reader.read(offset, chunk_bytes)?))
                .await
                .map_err(io::Error::other)?;
            if pace == Pace::Throttled {
                bandwidth.send.acquire(chunk.len()).await;
            }
            let next = offset + chunk.len() as u64;
            Ok::<_, io::Error>(
                (!chunk.is_empty()).then(|| (Frame::data(chunk), (file, bandwidth, next))),
            )
        },
    );

    Ok(StreamBody::new(chunks).boxed_unsync())
}
