//! How a starting node comes to know what its cluster has decided.
//!
//! It opens its member of the metadata group, if it is to have one, and says where it is now. A founder has the cluster come into
//! being; any other node waits until it hears that it has.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use model::NodeId;
use openraft::Raft;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use tokio::time::Instant;

use super::bootstrap::{self, Belongs};
use super::{Shared, is_empty, make_dir};
use crate::directory::blocking::blocking;
use crate::group::leadership::Leadership;
use crate::group::network::GroupNetwork;
use crate::group::{self, Founding, GroupId, GroupKind, METADATA, Types};
use crate::health::Health;
use crate::log_store::{LogStore, ToldOfFailures};
use crate::metadata::command::Command;
use crate::metadata::{self, Metadata, MetadataMachine, Published};
use crate::nodes::{NodeInfo, NodeState};
use crate::peer::failure::{is_answer, with_way_out};
use crate::peer::switchboard::{GroupHandle, Switchboard};
use crate::shard_map::ShardMap;
use crate::{Error, Result};

/// First and largest segment of the metadata group's log.
pub(crate) const METADATA_SEGMENT_BYTES: (u64, u64) = (1 << 20, 4 << 20);

/// Replicas that a shard should have where nobody says otherwise; fewer nodes hold fewer.
const REPLICATION: u32 = 3;
/// Where only nodes of another cluster answer, those of its own may take so long to start.
const STRANGERS_PATIENCE: Duration = Duration::from_secs(5);
/// Between two tries to have something decided while the cluster is coming into being.
const TRY_AGAIN: Duration = Duration::from_millis(100);
/// A node that hears nothing of the metadata any more looks for the others so often.
const HELLO_AGAIN: Duration = Duration::from_secs(5);
/// While a node waits to hear what was decided, it says so after this time, and then this often.
const TELL_FIRST: Duration = Duration::from_secs(5);
const TELL_EVERY: Duration = Duration::from_secs(30);
/// And why it does not reach so many of the others; of so many.
const TOLD_OF: usize = 5;
const ASKED: usize = 100;
/// What it says then.
const NOBODY_DECIDES: &str = "nobody says what the cluster has decided: a majority of the nodes that keep the metadata must be there";
/// And where none of them is there.
const GIVE_UP: &str = "; where they are gone for ever, 'alluvium cluster recover --help' says what to do";

impl Shared {
    /// Opens this node's part of the metadata and founds the cluster where it is new; returns when this node knows what was decided.
    pub(super) async fn open_metadata(self: &Arc<Shared>, belongs: Belongs, founders: &[NodeInfo]) -> Result<Arc<Metadata>> {
        let (member, published) = self.open_member(founders).await?.unzip();
        let published = published.unwrap_or_default();
        if let Belongs::Taken(shown) = &belongs {
            published.publish(Arc::new(shown.state.clone().taken_up()), shown.next);
        }
        let metadata = Metadata::new(member, self.peers().cloned(), self.runtime.clone(), published.clone());
        if let Some(switchboard) = &self.switchboard {
            switchboard.connect_metadata(metadata.clone());
            tokio::spawn(metadata::follow::follow(metadata.clone(), published, switchboard.peers().clone()));
            self.say_hello(&metadata).await?;
        }
        self.found(&metadata, founders).await?;
        Ok(metadata)
    }

    /// Opens this node's member of the metadata group, and what that shows; `None`: it is to have none.
    async fn open_member(self: &Arc<Shared>, founders: &[NodeInfo]) -> Result<Option<(metadata::Member, Arc<Published>)>> {
        let dir = self.options.data_dir.join("meta");
        let has_log = !is_empty(&*self.options.disk, &dir.join("wal"))?;
        // One that has lost the role votes until its group has let it go: several may have lost it at once, and nothing is decided without
        // them.
        if !self.me.roles.storage && !has_log {
            return Ok(None);
        }
        // A node that is alone has shards from its first start on.
        let was_here = self.known.any() || self.switchboard.as_ref().is_some_and(|switchboard| switchboard.introduction.has_metadata());
        if was_here && !has_log {
            let what = "the metadata (databases, schemas, where shards are) is gone, and with it what this node has agreed to: put \
                        the folder back, or take an empty --data-dir and a new node"
                .to_owned();
            return Err(storage::Error::Corrupt { path: dir, at: 0, what }.into());
        }
        make_dir(&*self.options.disk, &dir, &self.options.data_dir)?;
        let shared = self.clone();
        let (log, (machine, shown)) = blocking(move || {
            let wal = shared.wal(dir.join("wal"), METADATA_SEGMENT_BYTES);
            let told = ToldOfFailures { group: Arc::default(), node: shared.health.clone() };
            let log = LogStore::open(
                GroupKind::Metadata,
                METADATA,
                wal,
                (shared.me.id.0, shared.founding_replica(GroupId::Metadata, shared.me.id)),
                told,
            )?;
            let (machine, shown) = MetadataMachine::open(shared.options.disk.clone(), dir.join("snapshot"))?;
            machine.refuse_gap(log.log().purged())?;
            Ok((log, (machine, shown)))
        })
        .await?;
        // Once there is a log and before it holds a vote: a crash in between leaves one that nobody counts on.
        if let Some(switchboard) = &self.switchboard {
            let switchboard = switchboard.clone();
            blocking(move || switchboard.introduction.note_metadata()).await?;
        }
        let founding = match founders.is_empty() {
            true => Founding::Wait,
            false => Founding::With(self.founders(GroupId::Metadata, founders.iter().cloned())),
        };
        let log_of_group = log.log();
        let network = GroupNetwork { group: GroupId::Metadata, peers: self.peers().cloned(), own: Arc::default() };
        let raft = group::start(METADATA, self.me.id.0, founding, log, machine, network).await?;
        if let Some(switchboard) = &self.switchboard {
            switchboard.connect_group(GroupId::Metadata, GroupHandle::Metadata(raft.clone()), log_of_group.clone());
        }
        self.runtime.spawn(stop_with(raft.clone(), self.health.clone()));
        let leadership = Leadership::new(GroupId::Metadata, self.peers().cloned());
        Ok(Some((metadata::Member { raft, log: log_of_group, leadership }, shown)))
    }

    /// Tells those who may not know where this node is now, and learns where they are; again while the node knows of
    /// nothing decided, or has no member and hears nothing. Refused where one of them knows that this node was given up: with others that were it could go on as if
    /// nothing had been; and where nobody of its own cluster is there and others are of another one.
    async fn say_hello(&self, metadata: &Arc<Metadata>) -> Result<()> {
        let (Some(switchboard), Some(with)) = (&self.switchboard, &self.options.peers) else { return Ok(()) };
        // An address that was decided counts when it changes: until then what a node says of itself is newer.
        let mut decided: HashMap<NodeId, String> = HashMap::new();
        for node in metadata.state().nodes.values() {
            switchboard.peers().found_at(node.id, &node.rpc);
            decided.insert(node.id, node.rpc.clone());
        }
        // Those of `join` were asked before anything was opened.
        switchboard.introduction.refuse_to_be_two(&self.remembered_storage(metadata, &with.join)).await?;
        // Who is at an address that this node remembers may be anybody by now; those that it was told to join count.
        let ask = move |switchboard: Arc<Switchboard>, metadata: Arc<Metadata>, join: Vec<String>, me: NodeId| async move {
            let remembered = bootstrap::addresses(&join, metadata.state().nodes.values().cloned(), me);
            let introduction = &switchboard.introduction;
            let ((mut answers, failures), (more, _)) = tokio::join!(introduction.ask_all(&join), introduction.ask_all(&remembered));
            answers.extend(more);
            (answers, failures)
        };
        let (switchboard, metadata, join, me) = (switchboard.clone(), metadata.clone(), with.join.clone(), self.me.id);
        let patience = Instant::now() + STRANGERS_PATIENCE;
        let answers = loop {
            let (answers, failures) = ask(switchboard.clone(), metadata.clone(), join.clone(), me).await;
            let stranger = failures.into_iter().find_map(|error| if let Error::OtherCluster { why } = error { Some(why) } else { None });
            match stranger.filter(|_| answers.is_empty()) {
                None => break answers,
                Some(why) if Instant::now() > patience => {
                    let way_out = "--join names nodes of another cluster than the one that --data-dir belongs to: choose an empty --data-dir to \
                                   join them, or leave them out";
                    return Err(Error::OtherCluster { why: format!("{why}; {way_out}") });
                }
                // Others of its own cluster may be starting as well.
                Some(_) => tokio::time::sleep(TRY_AGAIN).await,
            }
        };
        if answers.iter().flat_map(|answer| &answer.nodes).any(|node| node.id == me && node.given_up) {
            return Err(Error::OtherCluster { why: metadata::given_up(&self.me.name) });
        }
        tokio::spawn(async move {
            let (mut news, mut was_lost) = (metadata.news(), false);
            loop {
                for node in metadata.state().nodes.values() {
                    if decided.insert(node.id, node.rpc.clone()).as_ref() != Some(&node.rpc) {
                        switchboard.peers().found_at(node.id, &node.rpc);
                    }
                }
                if metadata.state().cluster.is_none() {
                    ask(switchboard.clone(), metadata.clone(), join.clone(), me).await;
                    let _ = tokio::time::timeout(TRY_AGAIN * 5, news.changed()).await;
                    continue;
                }
                let _ = tokio::time::timeout(HELLO_AGAIN, news.changed()).await;
                // All storage nodes may have other addresses by now, and none of them remembers this one before they have a leader.
                let is_lost = metadata.own().is_none() && !metadata.has_fresh_news();
                if is_lost {
                    switchboard.introduction.ask_all(&join).await;
                } else if was_lost {
                    // What others remembered meanwhile may be older than what was decided.
                    decided.clear();
                }
                was_lost = is_lost;
            }
        });
        Ok(())
    }

    /// Where other storage nodes were, beside `join`. Until the metadata group has a leader, its members may be all that this node knows of.
    fn remembered_storage(&self, metadata: &Metadata, join: &[String]) -> Vec<String> {
        let mut at: HashMap<NodeId, String> = HashMap::new();
        if let Some(member) = metadata.own() {
            at.extend(group::membership(&member.raft).nodes().map(|(id, node)| (NodeId(*id), node.rpc.clone())));
        }
        for node in metadata.state().nodes.values().filter(|node| node.roles.storage && node.state != NodeState::Gone) {
            at.insert(node.id, node.rpc.clone());
        }
        at.remove(&self.me.id);
        at.into_values().filter(|rpc| !rpc.is_empty() && !join.contains(rpc)).collect()
    }

    /// Has the cluster come into being, if that is this node's to do; returns when it has.
    async fn found(&self, metadata: &Arc<Metadata>, founders: &[NodeInfo]) -> Result<()> {
        let mut news = metadata.news();
        let mut patience = TELL_FIRST;
        while metadata.state().cluster.is_none() {
            if founders.is_empty() {
                if tokio::time::timeout(patience, news.changed()).await.is_err() {
                    self.tell_that_nobody_decides("this node has heard of no decision yet").await;
                    patience = TELL_EVERY;
                }
                continue;
            }
            let shards = ShardMap::even(self.options.shards);
            let replication = self.options.peers.as_ref().and_then(|with| with.replicas).unwrap_or(REPLICATION);
            let command = Command::Found { cluster: self.cluster, shards, replication, nodes: founders.to_vec() };
            match metadata.decide(command).await {
                Ok(_) => {}
                Err(error) if self.switchboard.is_none() => return Err(error),
                Err(error) => {
                    tracing::warn!(%error, "the cluster is not founded yet; it is tried again");
                    tokio::time::sleep(TRY_AGAIN).await;
                }
            }
        }
        if let Some(switchboard) = self.switchboard.as_ref().filter(|_| !founders.is_empty()) {
            let switchboard = switchboard.clone();
            blocking(move || switchboard.introduction.note_founded()).await?;
        }
        Ok(())
    }

    /// Says that nobody decides, and why some of the other nodes cannot be asked: that may be what keeps the cluster from it. How to
    /// give nodes up is told only where none that may decide is there.
    async fn tell_that_nobody_decides(&self, why: &str) {
        let (Some(switchboard), Some(with)) = (&self.switchboard, &self.options.peers) else { return };
        let peers = switchboard.peers();
        let mut asked = with.join.clone();
        asked.extend(peers.known().into_iter().filter_map(|node| peers.address(node)).filter(|address| !with.join.contains(address)));
        asked.truncate(ASKED);
        let (answers, failures) = switchboard.introduction.ask_all(&asked).await;
        let is_there = answers.iter().any(|answer| answer.node.roles.storage) || failures.iter().any(is_answer);
        let way_out = if is_there { "" } else { GIVE_UP };
        let unreachable = failures.iter().map(with_way_out).take(TOLD_OF).collect::<Vec<_>>().join("; ");
        tracing::warn!(why, unreachable, "{NOBODY_DECIDES}{way_out}");
    }

    /// Tells the cluster that this node is there. Where others are still starting too it waits until the metadata is led.
    pub(super) async fn register(&self, metadata: &Arc<Metadata>) -> Result<()> {
        let mut tell_at = tokio::time::Instant::now();
        loop {
            match self.try_to_register(metadata).await {
                Err(Error::NoMetadataLeader { why }) if self.switchboard.is_some() => {
                    if tokio::time::Instant::now() >= tell_at {
                        self.tell_that_nobody_decides(&why).await;
                        tell_at = tokio::time::Instant::now() + TELL_EVERY;
                    }
                    tokio::time::sleep(TRY_AGAIN).await;
                }
                told => return told,
            }
        }
    }

    async fn try_to_register(&self, metadata: &Arc<Metadata>) -> Result<()> {
        let Some(switchboard) = self.switchboard.clone().filter(|switchboard| switchboard.introduction.is_renamed()) else {
            return metadata.register(self.me.clone(), self.peers()).await;
        };
        // Only an empty directory takes the place of the node that had its name: this one may have been given the name by mistake.
        metadata.refresh().await?;
        let state = metadata.state().clone();
        let is_needed =
            |node: &NodeInfo| node.state == NodeState::Active || state.placements.values().any(|at| at.replicas.contains(&node.id));
        let has_name = |node: &&NodeInfo| {
            node.name == self.me.name && node.id != self.me.id && node.roles.storage && !node.given_up && is_needed(node)
        };
        if let (Some(own), Some(other)) = (state.nodes.get(&self.me.id), state.nodes.values().find(has_name)) {
            let why = format!(
                "{} is the data directory of node {}, and {} is another node, which would be given up: start it with --node-id {1}, or with a \
                 name that no node has",
                self.options.data_dir.display(),
                own.name,
                other.name
            );
            return Err(Error::OtherCluster { why });
        }
        metadata.register(self.me.clone(), self.peers()).await?;
        blocking(move || switchboard.introduction.note_name()).await
    }

    pub(super) fn refuse_another_cluster(&self, metadata: &Metadata) -> Result<()> {
        if metadata.state().cluster == Some(self.cluster) {
            return Ok(());
        }
        let path = self.options.data_dir.join("meta");
        let what = "it belongs to another cluster than the directory it is in".to_owned();
        Err(Error::Storage(storage::Error::Corrupt { path, at: 0, what }))
    }
}

/// Ends the node with its member of the metadata group: without it nothing new can be decided here, and the next start may mend it.
async fn stop_with(member: Raft<Types, MetadataMachine>, health: Arc<Health>) {
    let mut metrics = member.metrics();
    loop {
        match &metrics.borrow_watched().running_state {
            Ok(()) => {}
            Err(Fatal::Stopped) => return,
            Err(ended) => return health.stop(format!("its member of the metadata group has ended: {ended}")),
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}
