//! How nodes find each other, and how a cluster comes into being (docs/rules.md#13).
//!
//! A node that is told to join asks the addresses it was given who they are; a name with several stands for all of them,
//! and is resolved again each time. If one belongs to a cluster, the node asks to be taken in and belongs to it from then
//! on. A node that is told to join never founds a cluster by itself: only when `--bootstrap-expect N` storage nodes have
//! found each other does the one with the smallest number found one with them: it keeps its decision on disk and asks the
//! others to promise themselves; each keeps its promise on disk and gives it to one founder at a time. Who sees that one of
//! the storage nodes has a cluster, or is promised to one, founds none beside it and waits to be taken in. With all promises
//! the cluster begins, which is never taken back. A founder that was killed in between takes up the same founding again;
//! one that is refused because another was quicker, or that does not reach all of them for a minute, gives the promises
//! back. Who did not hear of that sees it when the founder next says who it is.
//!
//! ```text
//! POST /peer/v1/hello   Hello  -> HelloAnswer    who are you?
//! POST /peer/v1/found   Promise -> {}            be of my cluster, once it begins
//! POST /peer/v1/begin   Promise -> {}            it has begun
//! POST /peer/v1/release Promise -> {}            it never will
//! POST /peer/v1/join   NodeInfo -> Taken         take me into yours
//! ```

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use model::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use storage::disk::Disk;

use crate::directory::identity::Identity;
use crate::metadata::Shown;
use crate::nodes::NodeInfo;
use crate::peer::failure::with_way_out;
use crate::peer::{Lane, Peers};
use crate::{Error, Result};

/// Between two rounds of questions.
const ASK_AGAIN: Duration = Duration::from_millis(100);
/// After so many rounds without a cluster, what is missing is said in the log; then at twice as many, and so on.
const TELL_AFTER: u32 = 50;
/// A founder waits so long for the others' promises before it gives its founding up.
const PROMISES_TIMEOUT: Duration = Duration::from_secs(60);
/// How long one question may take.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) node: NodeInfo,
    pub(crate) cluster: Option<u128>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HelloAnswer {
    pub(crate) node: NodeInfo,
    /// The cluster that it belongs or is promised to.
    pub(crate) cluster: Option<u128>,
    /// Whether that cluster has begun, as far as it knows.
    pub(crate) begun: bool,
    /// Whether it has come into being: whether others can be taken in.
    pub(crate) founded: bool,
    /// The nodes that it knows, itself included.
    pub(crate) nodes: Vec<NodeInfo>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Promise {
    pub(crate) cluster: u128,
    pub(crate) nodes: Vec<NodeInfo>,
}

#[derive(Deserialize)]
pub(crate) struct Taken {
    pub(crate) cluster: u128,
    pub(crate) shown: Shown,
}

/// Finds all addresses of a `HOST:PORT`.
type Resolve = Arc<dyn Fn(String) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> + Send + Sync>;

/// Who this node is, and to which cluster it belongs or is promised.
pub(crate) struct Introduction {
    me: NodeInfo,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    peers: Arc<Peers>,
    resolve: Resolve,
    identity: Mutex<Identity>,
    /// Its cluster has begun.
    begun: tokio::sync::Notify,
}

/// What a node has learned by asking around.
pub(crate) enum Belongs {
    /// It belongs to a cluster already, or is promised to one: its groups are opened, and others call it.
    Already,
    /// It founds the metadata group with these.
    Founder(Vec<NodeInfo>),
    /// It was taken into a cluster that decided this so far.
    Taken(Box<Shown>),
}

impl Introduction {
    pub(crate) fn new(me: NodeInfo, identity: Identity, disk: Arc<dyn Disk>, dir: PathBuf, peers: Arc<Peers>) -> Introduction {
        if let Some(cluster) = identity.cluster.filter(|_| identity.begun) {
            peers.belong_to(cluster);
        }
        let resolve: Resolve = Arc::new(|name| Box::pin(async move { Ok(tokio::net::lookup_host(name).await?.collect()) }));
        Introduction { me, disk, dir, peers, resolve, identity: Mutex::new(identity), begun: tokio::sync::Notify::new() }
    }

    /// This node.
    pub(crate) fn me(&self) -> &NodeInfo {
        &self.me
    }

    /// The cluster that it belongs to; not one that it is only promised to.
    pub(crate) fn cluster(&self) -> Option<u128> {
        let identity = self.identity.lock();
        identity.cluster.filter(|_| identity.begun)
    }

    /// With whom this node founds its cluster, if it is the one who does.
    pub(crate) fn founders(&self) -> Vec<NodeInfo> {
        self.identity.lock().founders.clone()
    }

    /// Whether this node had a log of the metadata group when it was started last.
    pub(crate) fn has_metadata(&self) -> bool {
        self.identity.lock().has_metadata
    }

    /// Takes note, durably, that it has one.
    pub(crate) fn note_metadata(&self) -> Result<()> {
        self.change(|identity| {
            identity.has_metadata = true;
            Ok(())
        })
    }

    /// Whether this node was started under another name than the one that its cluster took last.
    pub(crate) fn is_renamed(&self) -> bool {
        self.identity.lock().name != self.me.name
    }

    /// Takes note, durably, that its cluster has taken its name.
    pub(crate) fn note_name(&self) -> Result<()> {
        self.change(|identity| {
            tracing::info!(was = identity.name, is = self.me.name, "the node has a new name");
            identity.name.clone_from(&self.me.name);
            Ok(())
        })
    }

    /// Takes note, durably, that the cluster which it founds has come into being: from its next start on it waits for the others like
    /// any member.
    pub(crate) fn note_founded(&self) -> Result<()> {
        self.change(|identity| {
            identity.founders.clear();
            Ok(())
        })
    }

    /// Refuses to be a node that runs already, where it was reached before or where these `others` know it: this data directory is then a copy of
    /// its own. The others would take the two for one, and count on what only one of them has. So nobody is told of this address yet.
    ///
    /// That is asked at every start: a node was moved by a copy and its old machine boots, or a copy began while the node was stopped.
    pub(crate) async fn refuse_to_be_two(&self, others: &[String]) -> Result<()> {
        let before = self.identity.lock().rpc.clone();
        let asked: BTreeSet<String> = before.into_iter().chain(others.iter().cloned()).collect();
        if self.cluster().is_some() {
            let nowhere = NodeInfo { rpc: String::new(), ..self.me.clone() };
            let hello = serde_json::to_vec(&Hello { node: nowhere, cluster: self.cluster() }).expect("writing to memory");
            // This process may be reached there, too.
            let is_twin = |node: &NodeInfo| node.id == self.me.id && node.rpc != self.me.rpc && !node.rpc.is_empty();
            let mut answers = self.ask_each(asked.iter(), &hello).await;
            let known = answers.iter().flat_map(|answer| &answer.nodes).filter(|node| is_twin(node));
            let elsewhere: BTreeSet<String> = known.map(|node| node.rpc.clone()).filter(|rpc| !asked.contains(rpc)).collect();
            answers.extend(self.ask_each(elsewhere.iter(), &hello).await);
            if let Some(twin) = answers.iter().map(|answer| &answer.node).find(|node| is_twin(node)) {
                let way_out = "start a new node with an empty --data-dir, or stop that one first and never start both; a copy of a whole \
                               cluster needs a cluster secret of its own";
                let why = format!("the node whose data directory this is runs already, at {}, and one is a copy: {way_out}", twin.rpc);
                return Err(Error::OtherCluster { why });
            }
        }
        self.change(|identity| {
            identity.rpc = Some(self.me.rpc.clone());
            Ok(())
        })
    }

    /// Who answers at these addresses.
    async fn ask_each(&self, names: impl Iterator<Item = &String>, hello: &[u8]) -> Vec<HelloAnswer> {
        let asked = names.filter(|name| **name != self.me.rpc).map(|name| self.ask(name, hello));
        join_all(asked).await.into_iter().flatten().flatten().collect()
    }

    /// Answers a hello, and takes note of where the other is.
    pub(crate) fn hello(&self, hello: &Hello, nodes: Vec<NodeInfo>, founded: bool) -> Result<HelloAnswer> {
        refuse_other(self.cluster(), hello.cluster, &hello.node)?;
        self.peers.found_at(hello.node.id, &hello.node.rpc);
        let nodes = if nodes.is_empty() { vec![self.me.clone()] } else { nodes };
        let identity = self.identity.lock();
        Ok(HelloAnswer { node: self.me.clone(), cluster: identity.cluster, begun: identity.begun, founded, nodes })
    }

    /// Promises this node to a cluster: to one at a time.
    pub(crate) fn promise(&self, promise: &Promise) -> Result<()> {
        promise.nodes.iter().for_each(|node| self.peers.found_at(node.id, &node.rpc));
        self.change(|identity| match identity.cluster {
            Some(cluster) if cluster == promise.cluster => Ok(()),
            Some(cluster) => {
                let why = format!("node {} is of cluster {cluster:032x} or promised to it, not to {:032x}", self.me.name, promise.cluster);
                Err(Error::OtherCluster { why })
            }
            None => {
                identity.cluster = Some(promise.cluster);
                identity.promised_to = promise.nodes.first().map(|founder| founder.id);
                Ok(())
            }
        })
    }

    /// The cluster that it is promised to has begun, or it was taken into one that has.
    pub(crate) fn begin(&self, promise: &Promise) -> Result<()> {
        self.promise(promise)?;
        self.change(|identity| {
            identity.begun = true;
            identity.promised_to = None;
            Ok(())
        })?;
        self.peers.belong_to(promise.cluster);
        self.begun.notify_waiters();
        Ok(())
    }

    /// The founder takes its founding back: the promise to it is void.
    pub(crate) fn release(&self, promise: &Promise) -> Result<()> {
        self.change(|identity| {
            if identity.cluster == Some(promise.cluster) && !identity.begun {
                identity.cluster = None;
                identity.founders.clear();
                identity.promised_to = None;
            }
            Ok(())
        })
    }

    /// The cluster that it belongs or is promised to, and the founder that has the promise.
    fn promised(&self) -> Option<(u128, Option<NodeId>)> {
        let identity = self.identity.lock();
        identity.cluster.map(|cluster| (cluster, identity.promised_to))
    }

    /// Changes the identity, durably or not at all.
    fn change(&self, change: impl FnOnce(&mut Identity) -> Result<()>) -> Result<()> {
        let mut identity = self.identity.lock();
        let mut changed = identity.clone();
        change(&mut changed)?;
        if changed != *identity {
            changed.save(&*self.disk, &self.dir)?;
            *identity = changed;
        }
        Ok(())
    }

    /// Asks around until this node belongs to a cluster.
    pub(crate) async fn find(&self, join: &[String], expect: Option<u32>, new_cluster: u128) -> Result<Belongs> {
        let mut rounds = 0_u32;
        let mut tell_after = TELL_AFTER;
        loop {
            let begun = self.begun.notified();
            let founders = self.founders();
            if self.cluster().is_some() {
                return Ok(if founders.is_empty() { Belongs::Already } else { Belongs::Founder(founders) });
            }
            if !founders.is_empty() && self.collect_promises(&founders).await? {
                return Ok(Belongs::Founder(founders));
            }
            let promised_before = self.promised();
            let (answers, failures) = self.ask_all(join).await;
            if let Some((cluster, Some(founder))) = promised_before
                && promised_before == self.promised()
                && answers.iter().any(|answer| answer.node.id == founder && answer.cluster != Some(cluster))
            {
                tracing::info!(cluster = format!("{cluster:032x}"), "the founder of a cluster has given it up: the promise to it is void");
                self.release(&Promise { cluster, nodes: Vec::new() })?;
            }
            let promised_to = self.promised().map(|(cluster, _)| cluster);
            let mut refused = None;
            for answer in &answers {
                if let Some(cluster) = answer.cluster.filter(|cluster| answer.begun && promised_to == Some(*cluster)) {
                    self.begin(&Promise { cluster, nodes: Vec::new() })?;
                    return Ok(Belongs::Already);
                }
                if let (Some(cluster), true, None) = (answer.cluster, answer.founded, promised_to) {
                    match self.join_by(answer, cluster).await {
                        Ok(taken) => return Ok(Belongs::Taken(Box::new(taken))),
                        Err(error @ Error::OtherCluster { .. }) => return Err(error),
                        Err(error) => {
                            refused = Some(format!("node {} has a cluster and cannot take this one in yet: {error}", answer.node.name))
                        }
                    }
                }
            }
            if let Some(founders) = self.founders_among(&answers, expect) {
                self.found(&founders, new_cluster)?;
                continue;
            }
            rounds += 1;
            if rounds >= tell_after {
                tell_after *= 2;
                let why = why_no_cluster(promised_to, refused, expect, &answers, &failures);
                let failures: Vec<String> = failures.iter().map(with_way_out).collect();
                tracing::warn!(join = join.join(","), unreachable = failures.join("; "), "no cluster found yet: {why}");
            }
            tokio::select! {
                () = begun => {}
                () = tokio::time::sleep(ASK_AGAIN) => {}
            }
        }
    }

    /// Tells those addresses where this node is now, and learns where they are; returns who answered.
    pub(crate) async fn ask_all(&self, join: &[String]) -> (Vec<HelloAnswer>, Vec<Error>) {
        let hello = serde_json::to_vec(&Hello { node: self.me.clone(), cluster: self.cluster() }).expect("writing to memory");
        let asked = join.iter().filter(|name| **name != self.me.rpc).map(|name| self.ask(name, &hello));
        let (mut answers, mut failures) = (Vec::new(), Vec::new());
        for answer in join_all(asked).await.into_iter().flatten() {
            match answer {
                // A name of many addresses, or this node's own under another name.
                Ok(answer) if answer.node.id == self.me.id => {}
                Ok(answer) if answers.iter().any(|known: &HelloAnswer| known.node.id == answer.node.id) => {}
                Ok(answer) => answers.push(answer),
                Err(why) => failures.push(why),
            }
        }
        // What a node says of itself is newer than what others remember of it.
        let remembered = answers.iter().flat_map(|answer| &answer.nodes);
        for node in remembered.chain(answers.iter().map(|answer| &answer.node)) {
            self.peers.found_at(node.id, &node.rpc);
        }
        (answers, failures)
    }

    /// Asks everybody whom a name stands for.
    async fn ask(&self, name: &str, hello: &[u8]) -> Vec<Result<HelloAnswer>> {
        let found = tokio::time::timeout(ASK_TIMEOUT, (self.resolve)(name.to_owned())).await;
        let addresses = match found {
            Ok(Ok(addresses)) if addresses.len() > 1 => addresses.into_iter().map(Some).collect(),
            // One node, reached as everything else reaches it; or none, and the connection says why.
            _ => vec![None],
        };
        join_all(addresses.into_iter().map(|address| async move {
            let (lane, path, hello) = (Lane::Votes, "/peer/v1/hello", hello.to_vec());
            let call = async {
                match address {
                    Some(address) => self.peers.call_one_of(name, address, lane, path, hello).await,
                    None => self.peers.call_at(name, lane, path, hello).await,
                }
            };
            let failed = |why: String| {
                let node = address.map_or_else(|| name.to_owned(), |address| format!("{name} ({address})"));
                Error::PeerFailed { node, why }
            };
            let answer = tokio::time::timeout(ASK_TIMEOUT, call).await.map_err(|_| failed("no answer".to_owned()))??;
            serde_json::from_slice(&answer).map_err(|e| failed(e.to_string()))
        }))
        .await
    }

    async fn join_by(&self, answer: &HelloAnswer, cluster: u128) -> Result<Shown> {
        let me = serde_json::to_vec(&self.me).expect("writing to memory");
        let taken = self.peers.call_at(&answer.node.rpc, Lane::Asks, "/peer/v1/join", me).await?;
        let taken: Taken = serde_json::from_slice(&taken)
            .map_err(|e| Error::PeerFailed { node: answer.node.name.clone(), why: format!("its answer is none: {e}") })?;
        if taken.cluster != cluster {
            return Err(Error::OtherCluster { why: format!("node {} changed its cluster", answer.node.name) });
        }
        self.begin(&Promise { cluster, nodes: Vec::new() })?;
        Ok(taken.shown)
    }

    /// The founders, if there are as many as expected, nobody in reach has a cluster that this node could join, and this node is to
    /// lead the founding.
    fn founders_among(&self, answers: &[HelloAnswer], expect: Option<u32>) -> Option<Vec<NodeInfo>> {
        let expect = expect? as usize;
        if !self.me.roles.storage || self.identity.lock().cluster.is_some() || answers.iter().any(has_cluster) {
            return None;
        }
        let others = answers.iter().filter(|answer| answer.node.roles.storage).map(|answer| answer.node.clone());
        let mut founders: Vec<NodeInfo> = others.chain([self.me.clone()]).collect();
        founders.sort_by_key(|node| node.id);
        (founders.len() >= expect && founders[0].id == self.me.id).then(|| founders[..expect.max(1)].to_vec())
    }

    /// Decides, durably, that this node founds a cluster with these.
    fn found(&self, founders: &[NodeInfo], cluster: u128) -> Result<()> {
        self.change(|identity| {
            identity.cluster = Some(cluster);
            identity.founders = founders.to_vec();
            Ok(())
        })
    }

    /// Returns `true` when every founder has promised itself and the cluster has begun, `false` when another was quicker.
    async fn collect_promises(&self, founders: &[NodeInfo]) -> Result<bool> {
        let cluster = self.identity.lock().cluster.expect("a founder has its cluster");
        let promise = Promise { cluster, nodes: founders.to_vec() };
        let others: Vec<&NodeInfo> = founders.iter().filter(|node| node.id != self.me.id).collect();
        let deadline = tokio::time::Instant::now() + PROMISES_TIMEOUT;
        let mut rounds = 0_u32;
        let mut waiting = others.clone();
        while !waiting.is_empty() {
            let mut left = Vec::new();
            for node in waiting {
                match self.tell(node, "found", &promise).await {
                    Ok(()) => {}
                    Err(Error::OtherCluster { why }) => {
                        tracing::info!(why, "another node was quicker: this one does not found a cluster");
                        return self.give_back(&promise).await;
                    }
                    Err(error) if tokio::time::Instant::now() >= deadline => {
                        tracing::warn!(node = node.name, %error, "a node has not promised itself to the cluster: it is founded with others");
                        return self.give_back(&promise).await;
                    }
                    Err(error) => {
                        if rounds.is_multiple_of(TELL_AFTER) {
                            tracing::warn!(node = node.name, %error, "a node has not promised itself to the cluster; it is asked again");
                        }
                        left.push(node);
                    }
                }
            }
            waiting = left;
            if !waiting.is_empty() {
                rounds += 1;
                tokio::time::sleep(ASK_AGAIN).await;
            }
        }
        self.begin(&promise)?;
        tracing::info!(nodes = founders.len(), cluster = format!("{cluster:032x}"), "the cluster begins");
        for node in others {
            // Who does not hear of it now hears of it when it asks around.
            let _ = self.tell(node, "begin", &promise).await;
        }
        Ok(true)
    }

    /// Takes the founding back.
    async fn give_back(&self, promise: &Promise) -> Result<bool> {
        // Here first: who is not reached asks this node who it is, and finds that it founds nothing.
        self.release(promise)?;
        for node in promise.nodes.iter().filter(|node| node.id != self.me.id) {
            let _ = self.tell(node, "release", promise).await;
        }
        Ok(false)
    }

    async fn tell(&self, node: &NodeInfo, what: &str, promise: &Promise) -> Result<()> {
        let body = serde_json::to_vec(promise).expect("writing to memory");
        let path = format!("/peer/v1/{what}");
        let call = self.peers.call_at(&node.rpc, Lane::Votes, &path, body);
        match tokio::time::timeout(ASK_TIMEOUT, call).await {
            Ok(answer) => answer.map(|_| ()),
            Err(_) => Err(Error::PeerFailed { node: node.name.clone(), why: "no answer".to_owned() }),
        }
    }
}

/// What a node without a cluster waits for. `refused`: why one that it could join does not take it in.
fn why_no_cluster(
    promised_to: Option<u128>,
    refused: Option<String>,
    expect: Option<u32>,
    answers: &[HelloAnswer],
    failures: &[Error],
) -> String {
    match (promised_to, refused, expect) {
        (Some(cluster), ..) => format!(
            "this node has promised itself to the cluster {cluster:032x}, which has not begun: whoever founds it does not answer. If that \
             node is gone for ever, start this one with an empty --data-dir: it holds nothing yet"
        ),
        (None, Some(refused), _) => refused,
        (None, None, Some(expect)) => match answers.iter().find(|answer| has_cluster(answer)) {
            Some(other) => format!(
                "node {} has a cluster, or is promised to one, that takes nobody in yet: this node waits for it. Start the other nodes of \
                 that cluster; the log of {0} says more",
                other.node.name
            ),
            None => {
                let found = 1 + answers.iter().filter(|answer| answer.node.roles.storage).count();
                format!("waiting for {expect} storage nodes, {found} found")
            }
        },
        (None, None, None) if answers.is_empty() && !failures.is_empty() => "none of them could be asked; each says why".to_owned(),
        (None, None, None) => {
            "none of them belongs to a cluster; one of them must be started alone first, or with --bootstrap-expect".to_owned()
        }
    }
}

/// Whether a storage node has a cluster or is promised to one, though nobody may be taken in there yet.
fn has_cluster(answer: &HelloAnswer) -> bool {
    answer.node.roles.storage && answer.cluster.is_some()
}

fn refuse_other(ours: Option<u128>, theirs: Option<u128>, node: &NodeInfo) -> Result<()> {
    match (ours, theirs) {
        (Some(ours), Some(theirs)) if ours != theirs => Err(Error::OtherCluster {
            why: format!(
                "node {} belongs to cluster {theirs:032x}, this one to {ours:032x}: start it with an empty --data-dir to take it in",
                node.name
            ),
        }),
        _ => Ok(()),
    }
}

/// Where the others were, beside the addresses that are given.
pub(crate) fn addresses(join: &[String], nodes: impl Iterator<Item = NodeInfo>, me: NodeId) -> Vec<String> {
    let mut all: Vec<String> = nodes.filter(|node| node.id != me && !node.rpc.is_empty()).map(|node| node.rpc).collect();
    all.retain(|rpc| !join.contains(rpc));
    all.sort_unstable();
    all.dedup();
    all
}

#[cfg(test)]
mod tests {
    use storage::disk::FaultyDisk;
    use tokio::net::TcpListener;
    use tokio::sync::watch;

    use super::*;
    use crate::directory::room::Room;
    use crate::peer::client::Runtimes;
    use crate::peer::switchboard::Switchboard;
    use crate::peer::{PeerDoor, PeerSecurity, serve};

    /// Nodes behind a headless service: one name, and an address for each of them, the asker's among them. They answer until
    /// the sender is gone.
    async fn behind_one_name(count: usize) -> (Vec<Arc<Switchboard>>, watch::Sender<bool>) {
        let mut listeners = Vec::new();
        for _ in 0..count {
            listeners.push(TcpListener::bind("127.0.0.1:0").await.unwrap());
        }
        let addresses: Vec<SocketAddr> = listeners.iter().map(|listener| listener.local_addr().unwrap()).collect();
        let (closing, closed) = watch::channel(false);
        let mut nodes = Vec::new();
        for (listener, id) in listeners.into_iter().zip(1..) {
            let me = NodeInfo { rpc: listener.local_addr().unwrap().to_string(), ..NodeInfo::numbered(id) };
            let identity = Identity {
                cluster: None,
                node: me.id,
                name: me.name.clone(),
                incarnation: 1,
                begun: false,
                founders: Vec::new(),
                promised_to: None,
                has_metadata: false,
                rpc: None,
            };
            let peers = Peers::new(me.id, PeerSecurity::default(), Runtimes::here());
            let (disk, dir) = (Arc::new(FaultyDisk::new(id)), PathBuf::from("/data"));
            let room = Arc::new(Room::new(disk.clone(), dir.clone(), 0));
            let mut introduction = Introduction::new(me, identity, disk, dir, peers.clone());
            let all = addresses.clone();
            introduction.resolve = Arc::new(move |name| {
                assert_eq!(name, "storage:2559");
                Box::pin(std::future::ready(Ok(all.clone())))
            });
            let (switchboard, door) = (Switchboard::new(introduction, peers, room), PeerDoor::new(PeerSecurity::default()));
            door.open(switchboard.clone());
            let answering = door.clone();
            let answer = move |request| {
                let door = answering.clone();
                async move { door.answer(request).await }
            };
            tokio::spawn(serve::serve(listener, None, door, 10, answer, closed.clone()));
            nodes.push(switchboard);
        }
        (nodes, closing)
    }

    /// How many each of these founds a cluster with; the n-th would give it the number 7 + n.
    async fn founders(nodes: &[Arc<Switchboard>]) -> Vec<usize> {
        let join = ["storage:2559".to_owned()];
        let finding = nodes.iter().zip(7..).map(|(node, new_cluster)| node.introduction.find(&join, Some(3), new_cluster));
        let found = tokio::time::timeout(Duration::from_secs(60), join_all(finding)).await.expect("they find each other");
        let founders = found.into_iter().map(|belongs| match belongs.unwrap() {
            Belongs::Founder(founders) => founders.len(),
            Belongs::Already => 0,
            Belongs::Taken(_) => panic!("nobody is there to be taken in by"),
        });
        founders.collect()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn three_nodes_behind_one_name_found_a_cluster() {
        let (nodes, _closing) = behind_one_name(3).await;
        assert_eq!(founders(&nodes).await, [3, 0, 0]);
        assert!(nodes.iter().all(|node| node.introduction.cluster() == Some(7)));
    }

    /// The cluster of the first three has begun and nothing is decided in it yet: nobody can be taken in.
    #[tokio::test(flavor = "multi_thread")]
    async fn three_more_nodes_found_no_second_cluster() {
        let (nodes, _closing) = behind_one_name(6).await;
        assert_eq!(founders(&nodes[..3]).await, [3, 0, 0]);
        for node in &nodes[3..] {
            let (answers, failures) = node.introduction.ask_all(&["storage:2559".to_owned()]).await;
            assert!(answers.len() == 5 && failures.is_empty(), "{} answers, {failures:?}", answers.len());
            assert!(node.introduction.founders_among(&answers, Some(3)).is_none());
        }
        let clusters: Vec<u128> = nodes.iter().filter_map(|node| node.introduction.cluster()).collect();
        assert_eq!(clusters, [7, 7, 7]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_peer_of_another_cluster_is_refused() {
        let (nodes, _closing) = behind_one_name(3).await;
        assert_eq!(founders(&nodes).await, [3, 0, 0]);
        let node = nodes[0].introduction.me();
        let asker = Peers::new(NodeId(9), PeerSecurity::default(), Runtimes::here());
        asker.found_at(node.id, &node.rpc);
        asker.belong_to(7);
        asker.call(node.id, Lane::Votes, "/peer/v1/alive", "").await.expect("it is of this cluster");
        asker.belong_to(8);
        let error = asker.call(node.id, Lane::Votes, "/peer/v1/alive", "").await.unwrap_err();
        assert!(matches!(error, Error::OtherCluster { .. }), "{error}");
    }
}
