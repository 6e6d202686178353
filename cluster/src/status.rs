//! What a node tells of its shards, and what all of them tell together: `system.shards` and `system.files`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use model::{Epoch, LogIndex, NodeId, ShardId, Term};
use serde::{Deserialize, Serialize};
use storage::HashRange;
use storage::manifest::FileMeta;

use crate::directory::blocking::blocking;
use crate::metadata::State;
use crate::moves::MoveKind;
use crate::nodes::NodeState;
use crate::peer::Lane;
use crate::residents::{Served, Slot};
use crate::shard_map::{ShardMap, ShardRange};
use crate::{Cluster, Error, Result};

/// How long a node may take to tell its figures before the answer does without it.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// The same where it may have to count rows first: those of some billions. One that is gone is noticed much sooner.
const COUNT_TIMEOUT: Duration = Duration::from_secs(60);

/// One line of `system.shards`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ShardStatus {
    /// The shard.
    pub shard: ShardId,
    /// First routing hash.
    pub hash_start: u64,
    /// Last routing hash, inclusive.
    pub hash_last: u64,
    /// Node that leads it, if any.
    pub leader: Option<String>,
    /// Nodes that hold it: those that vote, wherever it should be.
    pub replicas: Vec<String>,
    /// The current term.
    pub term: Term,
    /// The last entry applied.
    pub applied: Option<LogIndex>,
    /// The last entry synced here.
    pub durable: Option<LogIndex>,
    /// Rows in memtables.
    pub rows_in_memory: u64,
    /// Bytes of log segments in use.
    pub wal_bytes: u64,
    /// Why it has stopped, if it has. Of a shard in several places: which of its replicas, each with its node; the others go on.
    pub stopped: Option<String>,
    /// The nodes whose replicas have no room for writes just now, each with why. Older programs do not say.
    #[serde(default)]
    pub stalled: BTreeMap<String, String>,
}

/// What a node tells of its shards.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct NodeFigures {
    shards: Vec<ShardStatus>,
    files: Vec<(ShardId, FileMeta)>,
    /// That of the shard map which it had then; older programs do not say.
    #[serde(default)]
    epoch: Epoch,
}

/// What all nodes tell together.
type Figures = (Vec<ShardStatus>, Vec<(ShardId, FileMeta)>);

impl Cluster {
    /// For `system.shards`: all shards, with the figures of this node's replicas.
    pub fn shard_status(&self) -> Vec<ShardStatus> {
        let state = self.metadata.state().clone();
        let name = |node: NodeId| state.name_of(node);
        // One that should be elsewhere by now is missed by nobody.
        let is_placed = |shard: ShardId| state.placements.get(&shard).is_some_and(|placement| placement.replicas.contains(&self.node_id()));
        let status = |range: &ShardRange| {
            let mut status = ShardStatus {
                shard: range.shard,
                hash_start: range.start,
                hash_last: range.last,
                leader: self.leader(range.shard).map(name),
                replicas: self.held_by(&state, range.shard).into_iter().map(name).collect(),
                term: Term(0),
                applied: None,
                durable: None,
                rows_in_memory: 0,
                wal_bytes: 0,
                stopped: None,
                stalled: BTreeMap::new(),
            };
            match self.residents.get(range.shard).as_ref().map(|slot| &slot.served) {
                None => {}
                Some(Err(why)) => {
                    status.stopped = Some(why.clone()).filter(|_| is_placed(range.shard));
                    status.leader = None;
                }
                Some(Ok(Served { replica, .. })) => {
                    let stats = replica.store().stats();
                    status.stopped = replica.stopped();
                    if status.stopped.is_some() || replica.is_cut_off() {
                        status.leader = None;
                    }
                    status.stalled.extend(replica.stalled().map(|why| (self.shared.me.name.clone(), why)));
                    status.term = replica.term();
                    status.applied = stats.applied;
                    status.durable = replica.log().durable();
                    status.rows_in_memory = stats.memtable_rows;
                    status.wal_bytes = replica.log().bytes();
                }
            }
            status
        };
        self.shard_map().ranges.iter().map(status).collect()
    }

    /// The nodes whose replicas of a shard vote, as far as this one knows: those that should have it may have nothing yet.
    fn held_by(&self, state: &State, shard: ShardId) -> Vec<NodeId> {
        let placed = state.placements.get(&shard).map(|placement| placement.replicas.clone()).unwrap_or_default();
        let slot = self.residents.get(shard);
        let voters = slot.and_then(|slot| Some(slot.replica().ok()?.raft().voter_ids().map(NodeId).collect()));
        let mut voters: Vec<NodeId> = voters.unwrap_or_default();
        if voters.is_empty() {
            return state.moves.running(MoveKind::Move, shard).map_or(placed, |line| line.from.clone());
        }
        voters.sort_by_key(|node| placed.iter().position(|placed| placed == node).unwrap_or(placed.len()));
        voters
    }

    /// For `system.shards` of the whole cluster: each shard as its leader sees it, or, where nobody leads it, as whoever has most of it
    /// does; with the replicas of it that have stopped or stalled, which no leader knows of. A node that does not answer in time is left out.
    /// A file that a split has left to two shards is told of each with all its rows.
    pub async fn figures(&self) -> Figures {
        let told = self.gather(self.own_figures(), Bytes::new(), STATUS_TIMEOUT).await;
        (told.shards, told.files)
    }

    /// The same for `system.files`: each file with the rows that belong to the shard, which are counted the first time after a split.
    pub async fn figures_of_files(&self) -> Result<Figures> {
        loop {
            // All go by one map, so that each row is told of one shard while a range becomes two.
            let map = self.shard_map();
            let asked = serde_json::to_vec(&*map).expect("writing to memory");
            let own = self.own_figures_by(&map).await?;
            let told = self.gather(own, asked.into(), COUNT_TIMEOUT).await;
            // Whoever knows a newer one may have left out already what is another shard's by that. Where metadata was recovered, somebody
            // may know one that nobody will hear of.
            if told.epoch <= map.epoch || self.refresh().await.is_err() || self.shard_map().epoch <= map.epoch {
                return Ok((told.shards, told.files));
            }
        }
    }

    /// What all nodes tell, as one; the others are asked with this body.
    async fn gather(&self, own: NodeFigures, asked: Bytes, patience: Duration) -> NodeFigures {
        let Some(peers) = &self.peers else { return own };
        let keepers = self.metadata.state().keepers();
        let others =
            self.nodes().into_iter().filter(|node| keepers.contains(&node.id) && node.id != peers.me() && node.state != NodeState::Gone);
        let asked = others.map(|node| {
            let asked = asked.clone();
            async move {
                let call = peers.call(node.id, Lane::Asks, "/peer/v1/status", asked);
                let answer = tokio::time::timeout(patience, call).await.ok()?.ok()?;
                Some((node.name, serde_json::from_slice::<NodeFigures>(&answer).ok()?))
            }
        });
        let mut figures = vec![(self.shared.me.name.clone(), own)];
        figures.extend(join_all(asked).await.into_iter().flatten());
        let mut shards = self.shard_status();
        let mut files = Vec::new();
        for status in &mut shards {
            let of = |figures: &NodeFigures| figures.shards.iter().find(|s| s.shard == status.shard).cloned();
            let leads = |(name, figures): &&(String, NodeFigures)| of(figures).is_some_and(|s| s.leader.as_ref() == Some(name));
            let applied = |(_, figures): &&(String, NodeFigures)| of(figures).and_then(|s| s.applied);
            let has_most = || figures.iter().filter(|told| applied(told).is_some()).max_by_key(applied);
            let stopped = figures.iter().filter_map(|(name, figures)| Some(format!("{name}: {}", of(figures)?.stopped?)));
            let stopped: Vec<String> = stopped.collect();
            let stalled = figures.iter().filter_map(|(_, figures)| of(figures)).flat_map(|status| status.stalled).collect();
            if let Some((_, best)) = figures.iter().find(leads).or_else(has_most) {
                files.extend(best.files.iter().filter(|(shard, _)| *shard == status.shard).cloned());
                // By this node's map all ranges together are whole; the leader may have another one for a moment.
                let (hash_start, hash_last) = (status.hash_start, status.hash_last);
                *status = ShardStatus { hash_start, hash_last, ..of(best).expect("it was found by it") };
            }
            status.stopped = (!stopped.is_empty()).then(|| stopped.join("; "));
            status.stalled = stalled;
        }
        let epoch = figures.iter().map(|(_, figures)| figures.epoch).fold(self.shard_map().epoch, Epoch::max);
        NodeFigures { shards, files, epoch }
    }

    /// What this node tells another of its shards: with its files' rows by the shard map that it is asked with, if there is one.
    pub(crate) async fn status_for_peer(&self, map: &[u8]) -> Result<NodeFigures> {
        if map.is_empty() {
            return Ok(self.own_figures());
        }
        let unreadable = |e: serde_json::Error| Error::PeerFailed { node: "a peer".to_owned(), why: e.to_string() };
        self.own_figures_by(&serde_json::from_slice(map).map_err(unreadable)?).await
    }

    fn own_figures(&self) -> NodeFigures {
        NodeFigures { shards: self.shard_status(), files: self.files(), epoch: self.shard_map().epoch }
    }

    /// The same with as many rows of each file as are the shard's by this map.
    async fn own_figures_by(&self, map: &ShardMap) -> Result<NodeFigures> {
        // In this order: whoever leads a shard has all its files a moment later, and knows a map before it leaves anything out by that.
        let shards = self.shard_status();
        let store_of = |slot: &Arc<Slot>| {
            let (range, served) = (map.range_of_shard(slot.shard)?, slot.served.as_ref().ok()?);
            let range = HashRange { start: range.start, last: range.last, version: range.version };
            Some((slot.shard, range, served.replica.store().clone(), served.upkeep.stopped().clone()))
        };
        let stores: Vec<_> = self.residents.all().iter().filter_map(store_of).collect();
        let catalog = self.catalog();
        let files = blocking(move || {
            let mut files = Vec::new();
            for (shard, range, store, stopped) in stores {
                files.extend(store.files_within(range, &catalog, &stopped)?.into_iter().map(|file| (shard, file)));
            }
            Ok(files)
        })
        .await?;
        Ok(NodeFigures { shards, files, epoch: self.shard_map().epoch })
    }

    /// For `system.files`: those of this node's replicas.
    pub fn files(&self) -> Vec<(ShardId, FileMeta)> {
        let slots = self.residents.all();
        let served = slots.iter().filter_map(|slot| slot.served.as_ref().ok());
        served.flat_map(|s| s.replica.store().files().into_iter().map(|file| (s.replica.shard(), file))).collect()
    }
}
