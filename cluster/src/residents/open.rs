//! How a node opens its replica of a shard: what is on the disk of it, or a new one, and its part in the shard's group.

use std::sync::Arc;
use std::time::Duration;

use model::{LogIndex, ReplicaId, ShardId};
use storage::{Shard, ShardOptions};

use super::{Served, departed};
use crate::Result;
use crate::directory::blocking::blocking;
use crate::directory::identity::take_replica;
use crate::group::leadership::Leadership;
use crate::group::network::GroupNetwork;
use crate::group::{self, Founding, GroupId, GroupKind};
use crate::health::GroupHealth;
use crate::log_store::{LogStore, ToldOfFailures};
use crate::metadata::{Metadata, Placement};
use crate::peer::switchboard::GroupHandle;
use crate::replica::{Replica, ReplicaParts};
use crate::start::{Shared, is_empty, make_dir};
use crate::state_machine::{Progress, ShardMachine};
use crate::upkeep::Upkeep;

/// First and largest segment of a shard's log.
const SHARD_SEGMENT_BYTES: (u64, u64) = (4 << 20, 64 << 20);
/// No segment is longer than this part of what a flush lets go of: the one that is written stays whole.
const SEGMENTS_PER_FLUSH: u64 = 2;
/// Bytes of the entries that a group begins with, at most.
const FOUNDING_BYTES: usize = 64 << 10;
/// A founder that is not the first waits so long for the first to found a shard's group before it does so itself.
const FOUND_ANYWAY: Duration = Duration::from_secs(3);

impl Shared {
    /// Whether this node has a replica of a shard on its disk that was not let go.
    pub(crate) fn has_replica_of(&self, shard: ShardId) -> bool {
        let (disk, dir) = (&self.options.disk, self.shard_dir(shard));
        disk.list(&dir).is_ok_and(|names| names.contains(&dir.join("replica")))
            && departed::is_marked(&**disk, &dir).is_ok_and(|marked| !marked)
    }

    /// Whether the shard's replica was opened here before and its folder has gone since, without having left.
    pub(crate) fn is_gone(&self, shard: ShardId) -> Result<bool> {
        let dir = self.shard_dir(shard);
        let unreadable = |e| storage::Error::io("list", dir.clone(), e);
        let names = self.options.disk.list(&dir).map_err(unreadable)?;
        if departed::is_marked(&*self.options.disk, &dir).map_err(unreadable)? {
            // It was about to leave.
            self.known.forget(shard)?;
        }
        Ok(self.known.get(shard).is_some() && !names.contains(&dir.join("replica")))
    }

    pub(crate) async fn open_shard(self: Arc<Shared>, shard: ShardId, placement: Placement, metadata: Arc<Metadata>) -> Result<Served> {
        let group = GroupId::Shard(shard);
        let name = group.name();
        let node = self.me.id;
        let is_founder = placement.founders.contains(&node);
        let is_gone = self.is_gone(shard)?;
        if is_gone && self.options.peers.is_none() {
            let what = "the folder of this shard is gone, and it was here: put it back; its rows are in no other place".to_owned();
            return Err(storage::Error::Corrupt { path: self.shard_dir(shard), at: 0, what }.into());
        }
        if is_gone {
            tracing::error!(%shard, dir = %self.shard_dir(shard).display(), "the folder of a replica is gone: a new one begins with nothing");
        }
        let is_founded = is_gone
            || placement.has_moved
            || placement.split_from.is_some()
            // A state from before moves were noted tells by its places.
            || !placement.replicas.iter().all(|replica| placement.founders.contains(replica));
        let new = match is_founder && !is_gone {
            true => self.founding_replica(group, node),
            false => ReplicaId(self.chance.lock().number()),
        };
        let health = Arc::new(GroupHealth::default());
        let (shared, group_health) = (self.clone(), health.clone());
        let (log, store, replica) = blocking(move || shared.open_dir(shard, new, group_health)).await?;
        let progress = Arc::new(Progress::new(self.memtables.share(), self.metrics.applied_rows.clone()));
        let machine = ShardMachine::open(name.clone(), store.clone(), progress.clone(), health.clone())?;
        let log_of_group = log.log();
        let state = metadata.state().clone();
        let known = placement.founders.iter().filter_map(|id| state.nodes.get(id).cloned());
        let founders = self.founders(group, known);
        // One that came in the place of a lost one founds nothing, now and after each start.
        let is_founder = is_founder && replica == self.founding_replica(group, node);
        let is_founded = is_founded || !is_founder;
        let founding = match placement.founders.first() == Some(&node) && !is_founded {
            true => Founding::With(founders.clone()),
            false => Founding::Wait,
        };
        if matches!(founding, Founding::With(_)) && log_of_group.last().is_none() {
            // A full disk is a reason to open it later; for openraft it would be the end of the group.
            log_of_group.reserve(FOUNDING_BYTES)?;
        }
        let network = GroupNetwork { group, peers: self.peers().cloned(), own: Arc::default() };
        let raft = group::start(&name, node.0, founding, log, machine, network).await?;
        if log_of_group.sole_voter() && store.stats().applied >= log_of_group.last().map(|last| LogIndex(last.index)) {
            // What a merge has left that was killed may be the room that writes need.
            store.note_replayed();
        }
        if let Some(switchboard) = &self.switchboard {
            switchboard.connect_group(group, GroupHandle::Shard(raft.clone()), log_of_group.clone());
        }
        if is_founder && !is_founded {
            self.runtime.spawn(group::found_anyway(raft.clone(), log_of_group.clone(), founders, FOUND_ANYWAY));
        }
        let replica = Replica::new(ReplicaParts {
            shard,
            name,
            store,
            raft,
            log: log_of_group,
            leadership: Leadership::new(group, self.peers().cloned()),
            progress: progress.clone(),
            health,
            node_health: self.health.clone(),
            room: self.room.clone(),
            runtime: self.runtime.clone(),
            metrics: self.metrics.clone(),
            clock: self.options.clock.clone(),
            max_waiting_bytes: self.options.max_waiting_bytes,
        });
        let upkeep =
            Upkeep::start(replica.clone(), metadata, self.runtime.clone(), self.peers().cloned(), self.permits.clone(), &self.options);
        progress.upkeep.set(upkeep.flush_asks()).expect("set once");
        Ok(Served { replica, upkeep })
    }

    /// Opens what this node has on disk of a shard, or begins it as the replica `new`; refuses a folder that lacks what was
    /// acknowledged.
    fn open_dir(&self, shard: ShardId, new: ReplicaId, health: Arc<GroupHealth>) -> Result<(LogStore, Arc<Shard>, ReplicaId)> {
        let group = GroupId::Shard(shard);
        let (options, dir) = (&self.options, self.shard_dir(shard));
        if departed::is_marked(&*options.disk, &dir).map_err(|e| storage::Error::io("list", dir.clone(), e))? {
            departed::remove(&*options.disk, &dir).map_err(|e| storage::Error::io("remove", dir.clone(), e))?;
        }
        make_dir(&*options.disk, &dir, &options.data_dir)?;
        let replica = take_replica(&*options.disk, &dir, shard, new)?;
        if self.known.is(shard, replica) && is_empty(&*options.disk, &dir.join("wal"))? {
            let what = format!(
                "the log of this shard is gone, and with it rows that were acknowledged: put it back; where other nodes have \
                 replicas, remove {} and this one begins anew from theirs",
                dir.display()
            );
            return Err(storage::Error::Corrupt { path: dir.join("wal"), at: 0, what }.into());
        }
        let (first, most) = SHARD_SEGMENT_BYTES;
        let longest = (options.flush_bytes as u64 / SEGMENTS_PER_FLUSH).clamp(first, most);
        let wal = self.wal(dir.join("wal"), (first, longest.next_multiple_of(storage::disk::BLOCK_BYTES as u64)));
        let store = Shard::open(ShardOptions {
            disk: options.disk.clone(),
            dir: dir.join("data"),
            shard,
            replica,
            last_rows_bytes: options.last_rows_bytes,
            merge_room: self.merge_room.clone(),
        })?;
        let told = ToldOfFailures { group: health, node: self.health.clone() };
        let log = LogStore::open(GroupKind::Shard, &group.name(), wal, (self.me.id.0, replica), told)?;
        if let Some(last) = log.log().last() {
            store.log_ends(LogIndex(last.index));
        }
        let flushed = store.flushed().0.map(|(_, index)| index.0);
        if let Some(purged) = log.log().purged()
            && flushed.is_none_or(|flushed| flushed < purged)
        {
            let what = format!(
                "the manifest names files up to entry {}, and the log begins after entry {purged}: rows between are nowhere here",
                flushed.map_or_else(|| "none".to_owned(), |flushed| flushed.to_string())
            );
            return Err(storage::Error::Corrupt { path: dir.join("data"), at: 0, what }.into());
        }
        self.known.note(shard, replica)?;
        Ok((log, Arc::new(store), replica))
    }
}
