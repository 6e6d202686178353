//! Has the metadata group go on with one member where its majority is gone for ever, on an operator's word.
//!
//! Shards are recovered by what this group decides (`recover/mod.rs`), so it is the first to go on. It goes on from the newest state that
//! anybody in reach shows, with what the log of the one that goes on has beyond: nodes that are no members know what was decided too.
//! What was decided after that is lost, and who learned of it may be anywhere: entries of shards name tables that are not known any more.
//! So the numbers that may have been given out are skipped, and the group's log goes on far above its end: whoever has heard
//! of lost entries takes what is decided from now on for newer, as it is.
//!
//! The members that are lost are given up in the same step. They must never come back. One that does all the same, with its old disk,
//! is told by whoever has heard of this, and stops (`follow.rs`, `start/metadata.rs`).
//!
//! ```text
//! POST /peer/v1/metadata/member                  -> JSON Leading: what this node's member says of the group
//! POST /peer/v1/metadata/shown/N                 -> JSON Shown or null: what this node shows, if it is newer than entry N
//! POST /peer/v1/metadata/recover   [node, …]     -> JSON u64: goes on without these, from what was decided up to this entry
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use model::{LogIndex, NodeId, Term};
use openraft::EntryPayload;
use openraft::async_runtime::WatchReceiver;
use openraft::storage::RaftLogReader;
use serde::{Deserialize, Serialize};
use storage::disk::Disk;
use storage::wal::{Syncer, WalOptions};

use super::{Member, Metadata, MetadataMachine, Shown, State};
use crate::directory::identity::Identity;
use crate::directory::state_file::{self, StateFile};
use crate::forward::Leading;
use crate::group::{
    self, Content, GroupId, GroupKind, METADATA, Membership, NOBODY, Snapshot, SnapshotMeta, StoredMembership, Vote, log_id,
};
use crate::health::Health;
use crate::log_store::{LogStore, ToldOfFailures};
use crate::node::Cluster;
use crate::nodes::NodeInfo;
use crate::peer::{Lane, Peers};
use crate::recover::pauses::{PAUSE, unless_paused};
use crate::recover::{choose, go_on_alone};
use crate::start::{METADATA_SEGMENT_BYTES, founding_replica};
use crate::{Error, Result};

/// How long a node may take to say what it has: it is done once, and who does not answer is given up.
const ASK_TIMEOUT: Duration = Duration::from_secs(5);
/// Entries that are left out of the log: more than were ever decided and not heard of by those that are left.
const SKIPPED_ENTRIES: u64 = 1 << 20;

/// What giving up the lost members of the metadata group has cost, as far as anybody can still know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveredMetadata {
    /// The members that were given up.
    pub lost: Vec<String>,
    /// The node that the group goes on with.
    pub node: String,
    /// The last entry of its log that anybody had; what was decided after it is lost.
    pub entry: u64,
    /// The shards that have lost their majority as well: each is to be recovered next.
    pub shards: Vec<u32>,
}

impl Cluster {
    /// Gives up the members of the metadata group that are out of reach, where so few are left that they can decide nothing.
    pub async fn recover_metadata(&self) -> Result<RecoveredMetadata> {
        let what = || "the metadata".to_owned();
        let Some(peers) = &self.peers else { return Err(Error::NotLost { what: what(), left: 1, of: 1 }) };
        let state = self.metadata.state().clone();
        let known = peers.known().into_iter().filter(|node| !state.has_given_up(*node));
        let answers: BTreeMap<NodeId, Leading> = join_all(known.map(|node| async move {
            let answer = tokio::time::timeout(ASK_TIMEOUT, ask::<Leading>(peers, node, "member", Bytes::new())).await;
            Some((node, answer.ok()?.ok()?))
        }))
        .await
        .into_iter()
        .flatten()
        .chain([(peers.me(), self.metadata.leading())])
        .collect();
        let choice = choose(&answers, &[]);
        if choice.can_decide {
            return Err(Error::NotLost { what: what(), left: choice.left.len(), of: choice.voters.len() });
        }
        let node = choice.goes_on.ok_or_else(|| Error::NoMetadataLeader { why: "no node in reach is a member of it".to_owned() })?;
        let lost: Vec<NodeId> = choice.voters.difference(&choice.left).copied().collect();
        let are_silent = async {
            for &node in &lost {
                if self.is_surely_there(node).await {
                    let why = "it is there and does not say what it has of the metadata: it is not given up".to_owned();
                    return Err(Error::PeerFailed { node: node.to_string(), why });
                }
            }
            Ok(())
        };
        unless_paused(PAUSE, are_silent).await?;
        let (names, name) = (names(&state, &lost), names(&state, &[node]).concat());
        tracing::warn!(lost = ?names, node = name, "the lost members of the metadata group are given up");
        let entry = match node == peers.me() {
            true => self.metadata.go_on_alone(&self.shared.me, &lost).await?,
            false => ask(peers, node, "recover", serde_json::to_vec(&lost).expect("writing to memory")).await?,
        };
        self.metadata.led_by(node);
        self.refresh().await?;
        Ok(RecoveredMetadata { lost: names, node: name, entry, shards: self.shards_without_majority().await })
    }

    async fn shards_without_majority(&self) -> Vec<u32> {
        let state = self.metadata.state().clone();
        let keepers = state.keepers().into_iter().filter(|node| !state.has_given_up(*node));
        let reached: BTreeMap<NodeId, bool> =
            join_all(keepers.map(|node| async move { (node, self.in_reach(node).await) })).await.into_iter().collect();
        without_majority(&state, |node| reached.get(node).copied().unwrap_or(false))
    }
}

/// The names of nodes, in order.
fn names(state: &State, nodes: &[NodeId]) -> Vec<String> {
    let name = |id: &NodeId| state.nodes.get(id).map_or_else(|| id.to_string(), |node| node.name.clone());
    let mut names: Vec<String> = nodes.iter().map(name).collect();
    names.sort();
    names
}

/// The shards of which so few replicas are there that they can decide nothing.
fn without_majority(state: &State, is_there: impl Fn(&NodeId) -> bool) -> Vec<u32> {
    let is_lost = |replicas: &[NodeId]| replicas.iter().filter(|node| is_there(node)).count() * 2 <= replicas.len();
    state.placements.iter().filter(|(_, placement)| is_lost(&placement.replicas)).map(|(shard, _)| shard.0).collect()
}

/// What a node shows, if that is newer.
pub(super) async fn shown_by(peers: &Peers, node: NodeId, after: u64) -> Option<Shown> {
    let path = format!("shown/{after}");
    tokio::time::timeout(ASK_TIMEOUT, ask(peers, node, &path, Bytes::new())).await.ok()?.ok()?
}

async fn ask<T: serde::de::DeserializeOwned>(peers: &Peers, node: NodeId, what: &str, body: impl Into<Bytes>) -> Result<T> {
    let answer = peers.call(node, Lane::Asks, &format!("/peer/v1/metadata/{what}"), body).await?;
    serde_json::from_slice(&answer).map_err(|e| Error::PeerFailed { node: node.to_string(), why: format!("its answer is none: {e}") })
}

impl Metadata {
    /// What this node's member says of the group, if it has one.
    pub(crate) fn leading(&self) -> Leading {
        let Some(Member { raft, log, .. }) = &self.member else { return Leading::default() };
        let now = raft.metrics().borrow_watched().clone();
        Leading {
            leader: now.current_leader.map(NodeId),
            term: Term(now.current_term),
            replica: Some(log.replica()),
            voters: raft.voter_ids().map(NodeId).collect(),
            voter_sets: group::voter_sets(&group::membership(raft)),
            is_named: log.is_named(&group::membership(raft)),
            last: log.last().map(|last| (last.leader_id.term, last.index)),
            ..Leading::default()
        }
    }

    /// Makes this node's member the group's only voter; gives the last entry of which anybody in reach knew.
    pub(crate) async fn go_on_alone(&self, me: &NodeInfo, lost: &[NodeId]) -> Result<u64> {
        let Member { raft, log, .. } = self.member()?;
        let failed = |why: String| Error::Stopped { what: log.name().to_owned(), why };
        let (mut state, next) = self.newest_in_reach().await;
        let end = log.last().map_or(0, |last| last.index + 1);
        for entry in log.read_all(next, end).map_err(|e| failed(e.to_string()))? {
            if let EntryPayload::Normal(proposal) = &entry.payload
                && let Content::Metadata(commands) = proposal.content()
            {
                commands.iter().for_each(|command| drop(state.apply(command)));
            }
        }
        if state.cluster.is_none() {
            return Err(failed("nothing that was decided is known here".to_owned()));
        }
        let next = next.max(end);
        let member = group::Member { name: me.name.clone(), replica: log.replica(), rpc: me.rpc.clone() };
        let tell = |vote: Vote, alone| async move {
            let answer = raft.install_full_snapshot(vote, anew(state, next, lost, vote, alone)).await.map_err(|e| failed(e.to_string()))?;
            match answer.vote == vote {
                true => Ok(()),
                false => Err(failed(format!("its group still goes on: {}", answer.vote))),
            }
        };
        go_on_alone(raft, log, member, Term::default(), tell).await?;
        Ok(next.saturating_sub(1))
    }

    /// The newest state that a node in reach shows, and one above the last entry that it covers.
    async fn newest_in_reach(&self) -> (State, u64) {
        let own = self.shown();
        let Some(peers) = &self.peers else { return (own.state, own.next) };
        let known = peers.known().into_iter().filter(|node| !own.state.has_given_up(*node));
        let shown = join_all(known.map(|node| shown_by(peers, node, own.next))).await;
        let newest = shown.into_iter().flatten().chain([own]).max_by_key(|shown| shown.next).expect("its own");
        (newest.state.taken_up(), newest.next)
    }
}

/// What the group begins anew with: a state that covers all entries before `next`, without the nodes that are lost.
fn anew(mut state: State, next: u64, lost: &[NodeId], vote: Vote, alone: Membership) -> Snapshot {
    state.go_on_without(lost);
    let id = Some(log_id(Term(vote.leader_id.term), LogIndex(next + SKIPPED_ENTRIES)));
    let meta = SnapshotMeta { last_log_id: id, last_membership: StoredMembership::new(id, alone) };
    Snapshot { snapshot: MetadataMachine::encode(state, &meta).into(), meta }
}

/// The same for a node that is stopped, because it does not start without the others: its next start leads the group alone. Nobody else
/// is asked, neither what they know nor whether they are there: all other members are given up.
pub async fn recover_stopped(disk: Arc<dyn Disk>, data_dir: &Path) -> Result<RecoveredMetadata> {
    let dir = data_dir.join("meta");
    let identity = Identity::read(&*disk, data_dir)?;
    let left = MetadataMachine::left_behind(&disk, &dir)?;
    let (Some(identity), Some(cluster)) = (identity, left.state.cluster) else {
        let what = "no metadata of a cluster is here".to_owned();
        return Err(storage::Error::Corrupt { path: dir, at: 0, what }.into());
    };
    let me = identity.node;
    let lost: Vec<NodeId> = left.membership.voter_ids().map(NodeId).filter(|node| *node != me).collect();
    if lost.is_empty() {
        return Err(Error::NotLost { what: "the metadata".to_owned(), left: 1, of: 1 });
    }
    let shards = without_majority(&left.state, |node| !lost.contains(node));
    let (lost_names, entry) = (names(&left.state, &lost), left.next.saturating_sub(1));
    let recovered = RecoveredMetadata { lost: lost_names, node: identity.name.clone(), entry, shards };

    let replica = founding_replica(cluster, GroupId::Metadata, me);
    let (first_segment_bytes, max_segment_bytes) = METADATA_SEGMENT_BYTES;
    let wal = WalOptions { disk: disk.clone(), syncer: Syncer::start(), dir: dir.join("wal"), first_segment_bytes, max_segment_bytes };
    let told = ToldOfFailures { group: Arc::default(), node: Arc::new(Health::new()) };
    let mut log = LogStore::open(GroupKind::Metadata, METADATA, wal, (me.0, replica), told)?;
    let failed = |why: String| Error::Stopped { what: METADATA.to_owned(), why };
    // Opening it has finished what a crash had interrupted.
    if let Some(last) = log.log().last().filter(|last| last.index >= left.next) {
        let why = format!("its log reaches entry {} and could be read before {} only: run the command again", last.index, left.next);
        return Err(failed(why));
    }
    let voted = log.read_vote().await.map_err(|e| failed(e.to_string()))?.map_or(0, |vote| vote.leader_id.term);
    let last = log.log().last().map_or(0, |last| last.leader_id.term);
    let vote = Vote::new_committed(voted.max(last) + 1, NOBODY);
    let rpc = left.state.nodes.get(&me).map(|node| node.rpc.clone()).unwrap_or_default();
    let member = group::Member { name: identity.name, replica, rpc };
    let alone = Membership::new(vec![BTreeSet::from([me.0])], BTreeMap::from([(me.0, member)])).map_err(|e| failed(e.to_string()))?;
    // No state is of a later term than the vote: after a crash between the two this is done again.
    log.log().save_vote(&vote).map_err(|e| failed(e.to_string()))?;
    let snapshot = anew(left.state, left.next, &lost, vote, alone);
    state_file::save(&*disk, &dir.join("snapshot"), StateFile::Metadata, &snapshot.snapshot)?;
    Ok(recovered)
}
