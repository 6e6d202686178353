//! Files on their way between the replicas of a shard (rules 4, 5 and 7 of docs/rules.md).
//!
//! Before a manifest edit is proposed the other replicas fetch the files that it will name, verify and sync them; it is
//! proposed once a majority has them. A replica that misses some when the edit is applied keeps its memtable or the old
//! files, and fetches what it lacks afterwards. A snapshot's files are fetched before it is installed.
//!
//! ```text
//! POST /peer/v1/shards/N/fetch      JSON array of FileMeta -> {}      the receiver fetches them from the sender
//! POST /peer/v1/shards/N/file       path -> the file's bytes
//! POST /peer/v1/shards/N/snapshot   -> the snapshot's bytes
//! ```

use std::collections::HashSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, FuturesUnordered};
use http::Request;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use model::{NodeId, ShardId};
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use storage::manifest::FileMeta;
use storage::{Adopted, Snapshot};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::directory::blocking::blocking;
use crate::node::Cluster;
use crate::peer::{Lane, PeerBody, Peers, whole};
use crate::placement::members::near;
use crate::replica::Replica;
use crate::{Error, Result};

/// Once a majority has the files, the others are waited for so long: a replica that misses them has to catch up.
const STRAGGLERS: Duration = Duration::from_secs(2);
/// How long a majority is waited for; then it is asked again, and large files are on their way meanwhile.
const MAJORITY: Duration = Duration::from_secs(120);
/// A node that sends nothing more of a file for so long is given up.
const SILENCE: Duration = Duration::from_secs(30);
/// Bytes of a file that are read and sent at once.
const CHUNK_BYTES: usize = 1 << 20;

/// Returns when a majority of `voters`, those of the shard, this one included, has the files. Those that are about to vote get them
/// too.
pub(crate) async fn spread(replica: &Replica, peers: Option<&Arc<Peers>>, voters: &[NodeId], files: &[FileMeta]) -> Result<()> {
    let metrics = replica.raft().metrics().borrow_watched().clone();
    let about_to_vote = |node: &NodeId| !voters.contains(node) && near(&metrics, node.0);
    let members: Vec<NodeId> = voters.iter().copied().chain(replica.members().into_iter().filter(about_to_vote)).collect();
    let Some(peers) = peers.filter(|_| members.len() > 1 && !files.is_empty()) else { return Ok(()) };
    let body = Bytes::from(serde_json::to_vec(files).expect("writing to memory"));
    let path = format!("/peer/v1/shards/{}/fetch", replica.shard());
    let others = members.iter().filter(|node| **node != peers.me());
    let mut fetching: FuturesUnordered<_> = others
        .map(|&node| {
            let (body, path) = (body.clone(), &path);
            async move { (node, peers.call(node, Lane::Files, path, body).await) }
        })
        .collect();
    let majority = voters.len() / 2 + 1;
    let mut have = 1;
    let mut deadline = Instant::now() + if have == majority { STRAGGLERS } else { MAJORITY };
    let mut failed = "some are still fetching them".to_owned();
    loop {
        match tokio::time::timeout_at(deadline, fetching.next()).await {
            Ok(Some((node, Ok(_)))) => {
                have += usize::from(voters.contains(&node));
                if have == majority {
                    deadline = deadline.min(Instant::now() + STRAGGLERS);
                }
            }
            Ok(Some((node, Err(error)))) => failed = format!("node {node}: {error}"),
            Ok(None) | Err(_) => break,
        }
    }
    match have >= majority {
        true => Ok(()),
        false => Err(Error::NoMajority { shard: replica.shard(), what: "has fetched the new files".to_owned(), why: failed }),
    }
}

/// What a replica that missed files still lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lacks {
    Nothing,
    /// Its files are here, and reach beyond what it has applied.
    Entries,
    Files,
}

/// Fetches what a replica lacks because it missed files when an edit was applied. What it lacks then; an error where it cannot get
/// the files that the other has now.
pub(crate) async fn heal(replica: &Replica, peers: &Arc<Peers>, from: NodeId) -> Result<Lacks> {
    let path = format!("/peer/v1/shards/{}/snapshot", replica.shard());
    let silent = |_| Error::PeerFailed { node: from.to_string(), why: "it does not say which files it has".to_owned() };
    let snapshot =
        Snapshot::decode(&tokio::time::timeout(SILENCE, peers.call(from, Lane::Files, &path, Bytes::new())).await.map_err(silent)??)?;
    fetch(replica, peers, from, snapshot.files()).await?;
    if snapshot.flushed().map(|(_, index)| index) > replica.store().stats().applied {
        return Ok(Lacks::Entries);
    }
    let mut asked: Vec<FileMeta> = Vec::new();
    loop {
        let (store, adopted) = (replica.store().clone(), snapshot.clone());
        match blocking(move || Ok(store.adopt(adopted)?)).await? {
            Adopted::Whole => return Ok(Lacks::Nothing),
            // Later edits brought more; what was asked for once and is still not here is gone there, too.
            Adopted::Lacks(files) if files == asked => return Ok(Lacks::Files),
            Adopted::Lacks(files) => {
                // They may have been merged there, by an entry that this replica has yet to take.
                if let Err(error) = fetch(replica, peers, from, &files).await {
                    tracing::debug!(shard = %replica.shard(), node = %from, %error, "a file that this replica lacks is not to be had there");
                    return Ok(Lacks::Files);
                }
                asked = files;
            }
        }
    }
}

/// Files on their way to a replica, by path. Who asks for one of them waits for it: a large one takes longer than whoever
/// asked first has patience, and would be received again and again, side by side.
#[derive(Default)]
pub(crate) struct Arriving {
    paths: Mutex<HashSet<String>>,
    ended: Notify,
    /// Bytes of them and of those that have come; what came of a file that was given up does not count.
    received: AtomicU64,
}

impl Arriving {
    /// Returns when nobody else receives the file; nobody does until what is given back is dropped.
    async fn begin(self: &Arc<Arriving>, path: &str) -> Receiving {
        loop {
            let ended = self.ended.notified();
            if self.paths.lock().insert(path.to_owned()) {
                return Receiving { of: self.clone(), path: path.to_owned(), bytes: 0 };
            }
            ended.await;
        }
    }

    pub(crate) fn received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }
}

/// The right to receive a file.
struct Receiving {
    of: Arc<Arriving>,
    path: String,
    /// What came of it, until it is whole.
    bytes: u64,
}

impl Receiving {
    fn note(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
        self.of.received.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// It is whole.
    fn keep(mut self) {
        self.bytes = 0;
    }
}

impl Drop for Receiving {
    fn drop(&mut self) {
        self.of.received.fetch_sub(self.bytes, Ordering::Relaxed);
        self.of.paths.lock().remove(&self.path);
        self.of.ended.notify_waiters();
    }
}

/// Fetches those of the files that are not here.
async fn fetch(replica: &Replica, peers: &Arc<Peers>, from: NodeId, files: &[FileMeta]) -> Result<()> {
    let missing = |files: Vec<FileMeta>| {
        let store = replica.store().clone();
        blocking(move || Ok(store.missing_files(&files)))
    };
    for file in missing(files.to_vec()).await? {
        let receiving = replica.arriving().begin(&file.path).await;
        // It may have come while this waited.
        if !missing(vec![file.clone()]).await?.is_empty() {
            receive(replica, peers, from, file, receiving).await?;
        }
    }
    Ok(())
}

/// Fetches a file that is here and damaged.
pub(crate) async fn fetch_anew(replica: &Replica, peers: &Arc<Peers>, from: NodeId, file: FileMeta) -> Result<()> {
    let receiving = replica.arriving().begin(&file.path).await;
    receive(replica, peers, from, file, receiving).await
}

async fn receive(replica: &Replica, peers: &Arc<Peers>, from: NodeId, file: FileMeta, mut receiving: Receiving) -> Result<()> {
    let silent = move |_| Error::PeerFailed { node: from.to_string(), why: "it has stopped sending a file".to_owned() };
    let path = format!("/peer/v1/shards/{}/file", replica.shard());
    let request = Request::post(path).body(whole(file.path.clone())).expect("a path of ours is a path");
    let response = tokio::time::timeout(SILENCE, peers.send(from, Lane::Files, request)).await.map_err(silent)??;
    if !response.status().is_success() {
        crate::peer::client::read_whole(&from.to_string(), response).await?;
        return Err(Error::PeerFailed { node: from.to_string(), why: format!("it did not give the file {}", file.path) });
    }
    let (store, handle, mut body) = (replica.store().clone(), tokio::runtime::Handle::current(), response.into_body());
    // Writing blocks, and so may waiting here, on a thread made for it. It goes on when whoever asked is gone: the next one
    // who asks has the less to wait for.
    blocking(move || {
        let mut receiver = store.receive_file(&file)?;
        let mut next = || handle.block_on(async { tokio::time::timeout(SILENCE, body.frame()).await }).map_err(silent);
        while let Some(frame) = next()? {
            let frame = frame.map_err(|e| Error::PeerFailed { node: from.to_string(), why: e.to_string() })?;
            if let Ok(data) = frame.into_data() {
                receiver.write(&data)?;
                receiving.note(data.len());
            }
        }
        receiver.finish()?;
        receiving.keep();
        Ok(())
    })
    .await
}

impl Cluster {
    /// Fetches files of an edit that the sender is about to propose.
    pub(crate) async fn fetch_for_peer(&self, shard: ShardId, from: NodeId, body: &[u8]) -> Result<Bytes> {
        let files: Vec<FileMeta> = serde_json::from_slice(body)
            .map_err(|e| Error::PeerFailed { node: from.to_string(), why: format!("its list of files cannot be read: {e}") })?;
        let (slot, peers) = (self.residents.served(shard)?, self.peers.as_ref().ok_or(Error::ShuttingDown)?);
        fetch(slot.replica()?, peers, from, &files).await?;
        Ok(Bytes::new())
    }

    /// Fetches the files of a snapshot that raft is about to install.
    pub(crate) async fn fetch_snapshot_files(&self, shard: ShardId, from: NodeId, snapshot: Bytes) -> Result<()> {
        let (slot, peers) = (self.residents.served(shard)?, self.peers.as_ref().ok_or(Error::ShuttingDown)?);
        let (replica, bytes) = (slot.replica()?, snapshot.len() as u64);
        let snapshot = Snapshot::decode(&snapshot)?;
        fetch(replica, peers, from, snapshot.files()).await?;
        // A manifest that does not fit would be the end of this member; now its leader tries again.
        replica.room().check_for(2 * bytes)
    }

    /// The shard's state at its flushed index.
    pub(crate) async fn snapshot_for_peer(&self, shard: ShardId) -> Result<Bytes> {
        let store = self.residents.served(shard)?.replica()?.store().clone();
        blocking(move || Ok(store.snapshot()?.encode().into())).await
    }

    /// A file's bytes as they are read.
    pub(crate) fn file_for_peer(&self, shard: ShardId, path: &str) -> Result<PeerBody> {
        let slot = self.residents.served(shard)?;
        let file = Arc::new(slot.replica()?.store().open_file(path)?);
        let chunks = stream::try_unfold((file, 0_u64), |(file, offset)| async move {
            let of = file.clone();
            let read = tokio::task::spawn_blocking(move || of.read(offset, CHUNK_BYTES)).await.map_err(io::Error::other)?;
            let chunk = read.map_err(io::Error::other)?;
            let next = offset + chunk.len() as u64;
            Ok::<_, io::Error>((!chunk.is_empty()).then(|| (Frame::data(chunk), (file, next))))
        });
        Ok(StreamBody::new(chunks).boxed_unsync())
    }
}
