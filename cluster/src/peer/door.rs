//! The door for peers: who may speak, and what is asked under `/peer/v1`.
//!
//! It answers from the moment the node starts, because nodes must find each other before any of them is ready; what
//! needs more than that is refused until it is there. The program owns the port and hands each request in.
//!
//! ```text
//! /peer/v1/hello, found, begin, release, join          bootstrap.rs
//! /peer/v1/alive                                       nothing: it answers; "rests": and wants to lead nothing (members.rs)
//! /peer/v1/metadata/{decide, read, voters, after/N, member, shown/N, recover}  metadata/
//! /peer/v1/raft/GROUP/{append, stream, vote, pre-vote, snapshot, transfer}    raft.rs, network.rs
//! /peer/v1/raft/GROUP/voted                            leadership.rs
//! /peer/v1/raft/GROUP/WHAT/REPLICA                     the same of this replica and no other
//! /peer/v1/shards/N/{write, propose, flush, compact, fetch, snapshot, file, leader, recover}   forward/, files.rs, recover/
//! /peer/v1/clock                                       what time it is there (cutoffs.rs)
//! /peer/v1/status                                      figures for the system tables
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

use super::switchboard::Switchboard;
use crate::group::GroupId;
use crate::metadata::news::Listener;
use crate::peer::{
    CLUSTER_HEADER, FORMAT_HEADER, NODE_HEADER, PEER_FORMAT, PeerBody, PeerSecurity, TO_HEADER, WRONG_SECRET, raft, refusal, whole,
};
use crate::placement::members::RESTS;
use crate::upkeep::Chore;
use crate::{Error, Result, trace};

/// Bodies that are read whole are at most so long: an entry and what surrounds it, or a snapshot's list of files.
const MAX_BODY_BYTES: usize = 256 << 20;
/// Between two words about those who are refused.
const TELL_AGAIN: Duration = Duration::from_secs(60);
/// A door that nobody comes to for so long cannot be reached.
const OUT_OF_REACH_AFTER: Duration = Duration::from_secs(5);

/// Who asks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Asker {
    /// Its node's number.
    pub node: NodeId,
}

/// Answers peers.
pub struct PeerDoor {
    security: PeerSecurity,
    switchboard: OnceLock<Arc<Switchboard>>,
    /// When the log was last told of somebody who is refused.
    told: Mutex<Option<Instant>>,
    /// How many connections lead here, and when the last one has ended.
    connections: Mutex<(usize, Instant)>,
}

/// A connection to a door, which counts until this is dropped.
pub(super) struct Connection(Arc<PeerDoor>);

impl Drop for Connection {
    fn drop(&mut self) {
        let mut connections = self.0.connections.lock();
        *connections = (connections.0 - 1, Instant::now());
    }
}

impl fmt::Debug for PeerDoor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerDoor").field("security", &self.security).finish_non_exhaustive()
    }
}

impl PeerDoor {
    /// A door that knows the secret but answers nothing yet.
    pub fn new(security: PeerSecurity) -> Arc<PeerDoor> {
        Arc::new(PeerDoor { security, switchboard: OnceLock::new(), told: Mutex::default(), connections: Mutex::new((0, Instant::now())) })
    }

    pub(super) fn note_connection(self: &Arc<PeerDoor>) -> Connection {
        self.connections.lock().0 += 1;
        Connection(self.clone())
    }

    /// Whether nobody has been connected for a while. Whoever follows this node keeps a connection (`group/dead_leaders.rs`), if he can.
    pub(crate) fn is_out_of_reach(&self) -> bool {
        let (connections, since) = *self.connections.lock();
        connections == 0 && since.elapsed() >= OUT_OF_REACH_AFTER
    }

    pub(crate) fn security(&self) -> &PeerSecurity {
        &self.security
    }

    pub(crate) fn open(&self, switchboard: Arc<Switchboard>) {
        assert!(self.switchboard.set(switchboard).is_ok(), "a door belongs to one node");
    }

    /// Whether a request comes from a peer of this cluster; the refusal if not.
    // The answer is as large as answers are.
    #[expect(clippy::result_large_err)]
    pub fn admit(&self, headers: &HeaderMap) -> std::result::Result<Asker, Response<PeerBody>> {
        let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        if !self.is_trusted(headers) {
            self.tell_of_stranger(text(NODE_HEADER).and_then(|n| n.parse().ok()).map(NodeId));
            return Err(answer(StatusCode::UNAUTHORIZED, WRONG_SECRET));
        }
        match text(FORMAT_HEADER) {
            Some(PEER_FORMAT) => {}
            found => {
                let found = found.unwrap_or("none");
                let why =
                    format!("this node speaks format {PEER_FORMAT} to its peers, the request has format {found}: start a newer alluvium");
                return Err(answer(StatusCode::BAD_REQUEST, why));
            }
        }
        let Some(node) = text(NODE_HEADER).and_then(|n| n.parse().ok()).map(NodeId) else {
            return Err(answer(StatusCode::BAD_REQUEST, "the request does not say which node asks"));
        };
        let me = self.switchboard.get().map(|s| s.peers().me());
        if let (Some(me), Some(meant)) = (me, text(TO_HEADER).and_then(|n| n.parse().ok()).map(NodeId))
            && me != meant
        {
            // No answer of the node that was meant: who asked looks for it elsewhere.
            return Err(answer(StatusCode::MISDIRECTED_REQUEST, format!("this is node {me}, not node {meant}")));
        }
        let theirs = text(CLUSTER_HEADER).and_then(|c| u128::from_str_radix(c, 16).ok());
        let ours = self.switchboard.get().and_then(|s| s.introduction.cluster());
        match (ours, theirs) {
            (Some(ours), Some(theirs)) if ours != theirs => {
                let why = format!("node {node} is of cluster {theirs:032x}, this one of {ours:032x}");
                Err(refused(&Error::OtherCluster { why }))
            }
            _ => Ok(Asker { node }),
        }
    }

    /// Whether a request shows the cluster's secret, if there is one.
    pub(super) fn is_trusted(&self, headers: &HeaderMap) -> bool {
        let Some(secret) = &self.security.secret else { return true };
        let given = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
        // Not telling by the time it takes where the first difference is.
        given.is_some_and(|given| given.as_bytes().ct_eq(secret.as_bytes()).into())
    }

    /// Somebody who does not know the secret may be a node that was given another one.
    fn tell_of_stranger(&self, node: Option<NodeId>) {
        if !self.may_tell() {
            return;
        }
        let name = |node: NodeId| Some(self.switchboard.get()?.metadata().ok()?.state().nodes.get(&node)?.name.clone());
        let who = node.map_or_else(|| "somebody".to_owned(), |node| format!("node {}", name(node).unwrap_or_else(|| node.to_string())));
        tracing::warn!("{who} asks as a peer and is refused: {WRONG_SECRET}");
    }

    /// Whether the log may be told now of somebody who is refused; it is taken for told then.
    pub(super) fn may_tell(&self) -> bool {
        let mut told = self.told.lock();
        let is_time = told.is_none_or(|at| at.elapsed() >= TELL_AGAIN);
        if is_time {
            *told = Some(Instant::now());
        }
        is_time
    }

    /// Answers one request.
    pub fn answer(&self, request: Request<Incoming>) -> BoxFuture<'_, Response<PeerBody>> {
        // Boxed, so that it is compiled once: see `Cluster::start`.
        Box::pin(self.admit_and_route(request))
    }

    async fn admit_and_route(&self, request: Request<Incoming>) -> Response<PeerBody> {
        let asker = match self.admit(request.headers()) {
            Ok(asker) => asker,
            Err(refusal) => return refusal,
        };
        let Some(switchboard) = self.switchboard.get() else { return refused(&Error::ShuttingDown) };
        let (trace, path) = (request.headers().get(trace::TRACEPARENT).cloned(), request.uri().path().to_owned());
        match trace::continued(trace, &path, route(switchboard, asker, request)).await {
            Ok(response) => response,
            Err(error) => refused(&error),
        }
    }
}

pub(super) fn answer(status: StatusCode, why: impl Into<Bytes>) -> Response<PeerBody> {
    Response::builder().status(status).body(whole(why)).expect("a status and a body")
}

fn refused(error: &Error) -> Response<PeerBody> {
    answer(StatusCode::SERVICE_UNAVAILABLE, refusal::encode(error))
}

pub(super) fn done(body: impl Into<Bytes>) -> Result<Response<PeerBody>> {
    Ok(answer(StatusCode::OK, body))
}

/// A text that may be long, as it comes.
fn pieces(text: Vec<Bytes>) -> Result<Response<PeerBody>> {
    let frames = text.into_iter().map(|piece| Ok::<_, io::Error>(Frame::data(piece)));
    Ok(Response::new(StreamBody::new(stream::iter(frames)).boxed_unsync()))
}

fn json(value: &impl serde::Serialize) -> Result<Response<PeerBody>> {
    done(serde_json::to_vec(value).expect("writing to memory"))
}

async fn route(switchboard: &Arc<Switchboard>, asker: Asker, request: Request<Incoming>) -> Result<Response<PeerBody>> {
    let (path, listener) = (request.uri().path().to_owned(), Listener::of(request.uri().query()));
    let Some(path) = path.strip_prefix("/peer/v1/") else {
        return Ok(answer(StatusCode::NOT_FOUND, "nothing is asked of peers here"));
    };
    let segments: Vec<&str> = path.splitn(4, '/').collect();
    let body = request.into_body();
    match segments.as_slice() {
        ["hello"] => json(&switchboard.hello(&read_json(asker, body).await?)?),
        ["alive"] => done(if switchboard.cluster().is_ok_and(|cluster| cluster.rests()) { RESTS } else { "" }),
        ["found"] => {
            switchboard.introduction.promise(&read_json(asker, body).await?)?;
            done("")
        }
        ["begin"] => {
            switchboard.introduction.begin(&read_json(asker, body).await?)?;
            done("")
        }
        ["release"] => {
            switchboard.introduction.release(&read_json(asker, body).await?)?;
            done("")
        }
        ["join"] => pieces(switchboard.take_in(read_json(asker, body).await?).await?),
        ["metadata", "decide"] => json(&switchboard.metadata()?.decide_for_peer(&read(asker, body).await?).await?),
        ["metadata", "read"] => done(switchboard.metadata()?.read_for_peer().await?.to_string()),
        ["metadata", "voters"] => json(&switchboard.metadata()?.voters_for_peer().await?),
        ["metadata", "after", next] => {
            let next = next.parse().map_err(|_| unreadable(asker, "no number of an entry"))?;
            pieces(switchboard.metadata()?.news_for_peer(next, listener).await?)
        }
        ["metadata", "member"] => json(&switchboard.metadata()?.leading()),
        ["metadata", "shown", next] => {
            let next = next.parse().map_err(|_| unreadable(asker, "no number of an entry"))?;
            done(switchboard.metadata()?.shown_after(next).await?.unwrap_or_else(|| Bytes::from_static(b"null")))
        }
        ["metadata", "recover"] => {
            let lost: Vec<NodeId> = read_json(asker, body).await?;
            json(&switchboard.metadata()?.go_on_alone(switchboard.introduction.me(), &lost).await?)
        }
        ["raft", group, what, only @ ..] => {
            let group: GroupId = group.parse().map_err(|_| unreadable(asker, "no group"))?;
            let only = only.first().map(|only| u128::from_str_radix(only, 16).map(ReplicaId)).transpose();
            let only = only.map_err(|_| unreadable(asker, "no number of a replica"))?;
            raft::route(switchboard, asker, group, only, what, body).await
        }
        ["shards", shard, what, rest @ ..] => {
            let shard = ShardId(shard.parse().map_err(|_| unreadable(asker, "no shard"))?);
            let cluster = switchboard.cluster()?;
            match (*what, rest) {
                ("write", []) => done(cluster.write_for_peer(shard, read(asker, body).await?).await?),
                ("propose", []) => done(cluster.propose_for_peer(shard, read(asker, body).await?).await?),
                ("flush", []) => done(cluster.upkeep_for_peer(shard, Chore::Flush, &read(asker, body).await?).await?),
                ("compact", []) => done(cluster.upkeep_for_peer(shard, Chore::Compact, &read(asker, body).await?).await?),
                ("fetch", []) => done(cluster.fetch_for_peer(shard, asker.node, &read(asker, body).await?).await?),
                ("snapshot", []) => done(cluster.snapshot_for_peer(shard).await?),
                ("recover", []) => {
                    // An older program says no term.
                    let newest = serde_json::from_slice(&read(asker, body).await?).unwrap_or_default();
                    done(cluster.recover_for_peer(shard, newest).await?)
                }
                ("leader", []) => json(&cluster.leading(shard).await?),
                ("file", []) => {
                    let path = read(asker, body).await?;
                    let path = std::str::from_utf8(&path).map_err(|e| unreadable(asker, e))?;
                    Ok(Response::new(cluster.file_for_peer(shard, path)?))
                }
                _ => Ok(answer(StatusCode::NOT_FOUND, "a shard is not asked that")),
            }
        }
        ["clock"] => done(switchboard.cluster()?.cutoffs.own_time().0.to_string()),
        ["status"] => json(&switchboard.cluster()?.status_for_peer(&read(asker, body).await?).await?),
        _ => Ok(answer(StatusCode::NOT_FOUND, "peers are not asked that")),
    }
}

pub(super) fn unreadable(asker: Asker, what: impl ToString) -> Error {
    Error::PeerFailed { node: format!("node {}", asker.node), why: format!("what it asks cannot be read: {}", what.to_string()) }
}

pub(super) async fn read(asker: Asker, body: Incoming) -> Result<Bytes> {
    super::read_to_end(body, MAX_BODY_BYTES).await.map_err(|e| unreadable(asker, e))
}

async fn read_json<T: serde::de::DeserializeOwned>(asker: Asker, body: Incoming) -> Result<T> {
    serde_json::from_slice(&read(asker, body).await?).map_err(|e| unreadable(asker, e))
}
