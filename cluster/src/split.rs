//! One shard becomes two, while both are written and read.
//!
//! ```text
//! asked        the metadata group gives the new shard a number                         metadata/state
//! split        once the replicas are where they should be the shard's leader flushes, then proposes the split; from there
//!              on what was routed by the older range is refused and routed again, and nobody reads by it   storage::range
//! in files     the leader flushes what the split has closed
//! founded      every replica founds the new shard beside itself, from its own files
//! live         the new shard's leader has committed an entry: a majority keeps it. The map shows both
//! done         the split shard need not keep the other half any more: compactions leave it out
//! ```
//!
//! Each step is taken by whoever can, looks at what is there, and can be taken again; nothing is undone. Between *split*
//! and *live*, which is a small flush and an election, writes and queries of this shard wait and are sent again by the nodes that
//! took them. The new shard begins with the members that the shard has at *split*: these stay until it is *live*, or it could lack a
//! majority for ever. A replica that could not found it gets it from the others, as any new replica does.
//!
//! Where the metadata group has lost its majority for ever it may have forgotten splits with it. The shard's leader then has them taken
//! up again in their order, each with the number that the new shard has.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use model::{Epoch, NodeId, ShardId};
use storage::entry::{Entry, Outcome};
use storage::manifest::Manifest;
use storage::{HashRange, Split, SplitOff};
use tokio::time::Instant;

use crate::directory::blocking::blocking;
use crate::directory::identity::take_replica;
use crate::group::{self, GroupId, Member, Membership, log_id};
use crate::log_store::log_record::{decode_membership, encode_membership};
use crate::metadata::command::{Command, Decided};
use crate::metadata::{Placement, Splitting, State};
use crate::node::Cluster;
use crate::replica::Replica;
use crate::residents::Slot;
use crate::shard_map::ShardRange;
use crate::{Error, Result};

/// Looked at so often without news, while a split is on its way, and after a step has failed.
const LOOK_EVERY: Duration = Duration::from_secs(1);
const LOOK_SOON: Duration = Duration::from_millis(25);
const LOOK_AGAIN: Duration = Duration::from_millis(250);
/// Elections that the node which leads the other half asks for, and the time between two.
const ELECTIONS: u32 = 20;
const ELECTION_PAUSE: Duration = Duration::from_millis(100);
/// How long a step may take before the next look: a flush goes on meanwhile, and the node's other splits do too.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// Brings splits forward until the node is gone.
pub(crate) async fn keep(cluster: Weak<Cluster>) {
    let Some(mut news) = cluster.upgrade().map(|cluster| cluster.metadata.news()) else { return };
    loop {
        let pause = {
            let Some(cluster) = cluster.upgrade() else { return };
            cluster.bring_splits_forward().await
        };
        // Its own sender is gone only with the node.
        let _ = tokio::time::timeout(pause, news.changed()).await;
    }
}

/// Whether the members of a shard that is led here must stay as they are: each founds the shard that is split off, which the map does
/// not have yet. Whoever does not know yet whether an earlier leader has split it lets nobody go either.
pub(crate) fn must_stay(replica: &Replica, state: &State) -> bool {
    let store = replica.store();
    let in_map = state.shards.as_ref().and_then(|map| map.range_of_shard(replica.shard()));
    let is_live = in_map.is_some_and(|range| range.version >= store.range().version);
    group::term_led(replica.raft()).is_none() || (store.is_splitting() && !is_live)
}

/// Has a new shard led by the node that leads the other half, as soon as the others have founded it too: nobody waits for a
/// timeout. Where that does not come to be, a timeout elects.
async fn lead(replica: Arc<Replica>) {
    let raft = replica.raft();
    for _ in 0..ELECTIONS {
        if raft.trigger().elect(false).await.is_err() {
            return;
        }
        let led = raft.wait(Some(ELECTION_PAUSE)).metrics(|m| m.current_leader.is_some(), "the new shard is led").await;
        if led.is_ok() {
            return;
        }
    }
}

/// The shard that got the upper half when a range was first split, and that half's first hash. `keeps` is what the split shard has by now,
/// `parts` are the ranges of others, in any order. Each split gives both halves the next version: so a range of the whole's next version
/// is one half of it, one of the version after that a quarter, and the lower half ends where these make up one half.
fn first_split_off(whole: &ShardRange, keeps: HashRange, parts: &[(ShardId, HashRange)]) -> Option<(ShardId, u64)> {
    const HALF: u64 = 1 << 63;
    let share = |part: HashRange| HALF.checked_shr(u32::try_from(part.version.0.checked_sub(whole.version.0 + 1)?).ok()?);
    let after = |last: u64| parts.iter().copied().find(|(_, part)| last.checked_add(1) == Some(part.start));
    let (mut last, mut lower) = (keeps.last, share(keeps)?);
    while lower < HALF {
        let (_, part) = after(last)?;
        (last, lower) = (part.last, lower + share(part)?);
    }
    after(last).filter(|_| lower == HALF).map(|(shard, part)| (shard, part.start))
}

impl Cluster {
    /// Decides that a shard is split, in the middle of its range or where `at` says; gives the new shard's number. It then
    /// happens by itself: [`Cluster::moves`] tells how far it is.
    pub async fn split(&self, shard: ShardId, at: Option<u64>) -> Result<ShardId> {
        let map = self.shard_map();
        let outdated = |what: String| Error::Outdated { what };
        let range = map.range_of_shard(shard).ok_or(Error::NoShard { shard })?;
        let at = at.unwrap_or(range.start + (range.last - range.start) / 2 + 1);
        if at <= range.start || at > range.last {
            return Err(Error::OutOfRange { shard, at, first: range.start, last: range.last });
        }
        let asked = (self.shared.options.clock)();
        match self.metadata.decide(Command::Split { shard, at, version: range.version, asked }).await? {
            Decided::SplitOff { child } => Ok(child),
            _ => Err(outdated(format!("shard {shard} is being split already, or was a moment ago"))),
        }
    }

    /// Returns when this node's map has none of these ranges any more, or when that takes too long: whether it is so.
    pub async fn wait_for_other_ranges(&self, ranges: &[ShardRange], patience: Duration) -> bool {
        let mut news = self.metadata.news();
        let same = |range: &ShardRange| self.shard_map().range_of_shard(range.shard).is_some_and(|now| now.version == range.version);
        let deadline = Instant::now() + patience;
        while ranges.iter().any(same) {
            if tokio::time::timeout_at(deadline, news.changed()).await.is_err() {
                return false;
            }
        }
        true
    }

    /// Takes the steps that this node can take. How long to wait before the next look.
    async fn bring_splits_forward(&self) -> Duration {
        let state = self.metadata.state().clone();
        let running = self.residents.running();
        let splitting: Vec<&Arc<Replica>> = running.iter().filter(|replica| replica.store().is_splitting()).collect();
        self.remind_of_splits(&running, &state).await;
        let map = self.shard_map();
        let lacks = |r: &Arc<Replica>| map.range_of_shard(r.shard()).is_some_and(|range| range.version > r.store().range().version);
        if state.splits.is_empty() && splitting.is_empty() && !running.iter().any(|r| r.raft().is_leader() && lacks(r)) {
            return LOOK_EVERY;
        }
        let mut failed = false;
        for replica in &splitting {
            if let Some(split) = replica.store().split_off().filter(|split| self.residents.get(split.child).is_none())
                && let Err(error) = self.found(replica, &split).await
            {
                tracing::warn!(shard = %split.child, %error, "a shard that was split off could not be founded; it is tried again");
                failed = true;
            }
        }
        let steps = running.iter().filter(|replica| replica.raft().is_leader()).map(|replica| {
            let state = &state;
            async move {
                let shard = replica.shard();
                let step = tokio::time::timeout(STEP_TIMEOUT, self.step_of_split(replica, state)).await;
                match &step {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => tracing::info!(%shard, %error, "a split is not further yet; it is tried again"),
                    Err(_) => tracing::warn!(%shard, "a step of a split takes long; it is tried again"),
                }
                !matches!(step, Ok(Ok(())))
            }
        });
        failed |= futures::future::join_all(steps).await.contains(&true);
        if failed { LOOK_AGAIN } else { LOOK_SOON }
    }

    /// Has splits taken up again that have taken place and that the metadata group does not know.
    async fn remind_of_splits(&self, running: &[Arc<Replica>], state: &State) {
        let map = self.shard_map();
        for replica in running.iter().filter(|r| r.raft().is_leader() && !state.splits.contains_key(&r.shard())) {
            let shard = replica.shard();
            let Some(range) = map.range_of_shard(shard).filter(|range| range.version < replica.store().range().version) else { continue };
            if let Ok(Err(error)) = tokio::time::timeout(STEP_TIMEOUT, self.remind_of_split(replica, range)).await {
                tracing::info!(%shard, %error, "a split that was forgotten is not taken up yet; it is tried again");
            }
        }
    }

    async fn remind_of_split(&self, replica: &Replica, range: &ShardRange) -> Result<()> {
        self.flush_split(replica).await?;
        let Some((child, at)) = self.other_half(replica, range) else { return Ok(()) };
        let (shard, version, asked) = (range.shard, range.version, (self.shared.options.clock)());
        if let Decided::SplitOff { .. } = self.metadata.decide(Command::SplitAgain { shard, child, at, version, asked }).await? {
            tracing::warn!(%shard, %child, "the metadata had lost the split of this shard, which is taken up again");
        }
        Ok(())
    }

    /// What this shard has lost by the first split that the map does not show: the shard that has it, and its first hash. A part has a folder
    /// of its own, or is still in the manifest of the shard that it was split from.
    pub(crate) fn other_half(&self, replica: &Replica, range: &ShardRange) -> Option<(ShardId, u64)> {
        let (disk, map) = (&self.shared.options.disk, self.shard_map());
        let is_unknown = |shard: &ShardId| map.range_of_shard(*shard).is_none();
        let mut parts: Vec<(ShardId, HashRange)> = replica.store().split_off().map(|off| (off.child, off.range())).into_iter().collect();
        for shard in self.shared.known_shards().into_iter().filter(is_unknown) {
            if let Ok(Some(manifest)) = Manifest::load(&**disk, &self.shared.shard_dir(shard).join("data")) {
                parts.push((shard, manifest.range));
                parts.extend(manifest.split.map(|off| (off.child, off.range())));
            }
        }
        parts.retain(|(shard, _)| is_unknown(shard));
        first_split_off(range, replica.store().range(), &parts)
    }

    /// What the leader of a shard does about a split of it, or about its own coming into being.
    async fn step_of_split(&self, replica: &Arc<Replica>, state: &State) -> Result<()> {
        let (shard, store) = (replica.shard(), replica.store());
        let map = self.shard_map();
        // First, for the next split of this shard begins only after it.
        if let Some(split) = store.split_off()
            && map.range_of_shard(split.child).is_some()
        {
            replica.propose(Entry::SplitDone { child: split.child }).await?;
        }
        if let Some(range) = map.range_of_shard(shard)
            && range.version > store.range().version
        {
            // The split entry may be in the log and not applied yet.
            replica.read().await?;
            if range.version > store.range().version {
                // A replica that never had it was made the only one (`recover/mod.rs`), and ended before it was told its range.
                replica.propose(Entry::Range(HashRange { start: range.start, last: range.last, version: range.version })).await?;
                tracing::warn!(%shard, "a split that this shard has lost has still taken place");
            }
        }
        if let Some(going) = state.splits.get(&shard) {
            return self.split_and_flush(replica, going, state).await;
        }
        if map.range_of_shard(shard).is_none() {
            let Some((&parent, _)) = state.splits.iter().find(|(_, going)| going.child == shard) else { return Ok(()) };
            // An entry of this leader's own was committed: a majority has what the shard began with.
            replica.read().await?;
            let at = (self.shared.options.clock)();
            self.metadata.decide(Command::SplitLive { shard: parent, child: shard, at }).await?;
            tracing::info!(shard = %parent, child = %shard, "the shard is split");
        }
        Ok(())
    }

    async fn split_and_flush(&self, replica: &Arc<Replica>, going: &Splitting, state: &State) -> Result<()> {
        let (shard, store) = (replica.shard(), replica.store());
        if store.range().version == going.version {
            let should: BTreeSet<NodeId> = state.placements.get(&shard).into_iter().flat_map(|p| p.replicas.iter().copied()).collect();
            let are_in_place = move |replica: &Replica| replica.agreed_voters().into_iter().collect::<BTreeSet<_>>() == should;
            if !are_in_place(replica) {
                return Ok(());
            }
            let Ok(only_one) = replica.splitting().clone().try_lock_owned() else { return Ok(()) };
            let upkeep = self.residents.served(shard)?.running()?.upkeep.clone();
            let Splitting { child, start, at, last, version } = *going;
            let split = Split { child, start, at, last, version };
            let proposed = replica.clone();
            // A task of its own: this step may be given up, and the next would flush the rows that have come since, and never get further.
            let outcome = self.spawn(async move {
                let _only_one = only_one;
                // What is flushed now need not be while everybody waits.
                upkeep.flush(None).await?;
                match proposed.changing().try_lock() {
                    Ok(_alone) if are_in_place(&proposed) => proposed.propose(Entry::Split(split)).await.map(Some),
                    _ => Ok(None),
                }
            });
            let Some(outcome) = outcome.await.unwrap_or(Err(Error::ShuttingDown))? else { return Ok(()) };
            tracing::info!(%shard, %child, at, ?outcome, "the range is split");
            if outcome != Outcome::Done {
                return Ok(());
            }
        }
        self.flush_split(replica).await
    }

    /// Has what a split has closed in files.
    async fn flush_split(&self, replica: &Replica) -> Result<()> {
        if replica.store().is_splitting() && replica.store().split_off().is_none() {
            self.residents.served(replica.shard())?.running()?.upkeep.clone().flush(None).await?;
        }
        Ok(())
    }

    /// Founds a shard that was split off from this node's replica, and opens it.
    async fn found(&self, parent: &Arc<Replica>, split: &SplitOff) -> Result<()> {
        let _one_at_a_time = self.residents.opening.lock().await;
        let still = parent.store().split_off().is_some_and(|now| now.child == split.child);
        // One whose folder is gone is no longer the replica that its members know: it is opened as a new one.
        if !still || self.residents.get(split.child).is_some() || self.shared.is_gone(split.child)? {
            return Ok(());
        }
        let (shared, child, store, off) = (self.shared.clone(), split.child, parent.store().clone(), split.clone());
        let membership = self.founding_membership(split)?;
        let founded = blocking(move || {
            let (disk, dir, shards) = (&shared.options.disk, shared.shard_dir(child), shared.options.data_dir.join("shards"));
            let replica = shared.founding_replica(GroupId::Shard(child), shared.me.id);
            store.found_split_off(&off, &dir.join("data"), replica, membership)?;
            for folder in [&dir, &shards] {
                disk.sync_dir(folder).map_err(|e| storage::Error::io("sync", folder, e))?;
            }
            // Last: a folder with a replica's number is not founded again.
            take_replica(&**disk, &dir, child, replica).map(|_| ())
        });
        founded.await?;
        let opened = self.shared.clone().open_shard(child, Placement::default(), self.metadata.clone()).await?;
        if parent.raft().is_leader() {
            self.spawn(lead(opened.replica.clone()));
        }
        tracing::info!(shard = %parent.shard(), %child, "the shard that was split off is founded here");
        self.residents.insert(Slot { shard: child, served: Ok(opened) });
        Ok(())
    }

    /// The members of the shard that was split from, each with a replica of the new shard: the same on all of them.
    fn founding_membership(&self, split: &SplitOff) -> Result<Vec<u8>> {
        let unreadable = |e: std::io::Error| Error::Stopped { what: GroupId::Shard(split.child).name(), why: e.to_string() };
        let before = decode_membership(split.membership()).map_err(unreadable)?;
        let voters = before.membership().get_joint_config().last().cloned().unwrap_or_default();
        let group = GroupId::Shard(split.child);
        let nodes: BTreeMap<u64, Member> = (before.membership().nodes())
            .filter(|(id, _)| voters.contains(id))
            .map(|(id, member)| (*id, Member { replica: self.shared.founding_replica(group, NodeId(*id)), ..member.clone() }))
            .collect();
        let membership = Membership::new(vec![voters], nodes).map_err(|e| unreadable(std::io::Error::other(e)))?;
        Ok(encode_membership(Some(&log_id(model::Term(0), split.index())), &membership))
    }

    /// Whether a shard that was split off may be opened empty, to be filled by the others: not while this node's replica of
    /// the other half can still found it.
    pub(crate) fn may_open_empty(&self, (parent, version): (ShardId, Epoch), state: &State) -> bool {
        match self.residents.get(parent).as_ref().map(|slot| slot.running()) {
            // It is damaged or has stopped, and founds nothing.
            Some(Err(_)) => true,
            Some(Ok(served)) if served.replica.stopped().is_some() => true,
            Some(Ok(served)) => served.replica.store().range().version >= version && !served.replica.store().is_splitting(),
            None => !state.placements.get(&parent).is_some_and(|placement| placement.replicas.contains(&self.node_id())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Shard 0 had all of 0..=99. First 1 got its upper half; of that 2 got a part, and of the lower half 3 and then 4.
    #[test]
    fn forgotten_splits_are_found_in_the_order_in_which_they_were_made() {
        let whole = |shard, start, last, version| ShardRange { shard: ShardId(shard), start, last, version: Epoch(version) };
        let part = |shard, start, last, version| (ShardId(shard), HashRange { start, last, version: Epoch(version) });
        let keeps = part(0, 0, 9, 10).1;
        let parts = [part(1, 50, 69, 9), part(2, 70, 99, 9), part(3, 30, 49, 9), part(4, 10, 29, 10)];
        assert_eq!(first_split_off(&whole(0, 0, 99, 7), keeps, &parts), Some((ShardId(1), 50)));
        assert_eq!(first_split_off(&whole(0, 0, 49, 8), keeps, &parts), Some((ShardId(3), 30)));
        assert_eq!(first_split_off(&whole(0, 0, 29, 9), keeps, &parts), Some((ShardId(4), 10)));
        assert_eq!(first_split_off(&whole(1, 50, 99, 8), parts[0].1, &parts), Some((ShardId(2), 70)));
        // Manifests may be from before their shards were split: those of 1, and of 3, from which 5 came.
        let older = [part(1, 50, 99, 8), part(3, 30, 49, 9), parts[3], parts[1], part(5, 40, 49, 10)];
        assert_eq!(first_split_off(&whole(0, 0, 99, 7), keeps, &older), Some((ShardId(1), 50)));
        // One of them is on other nodes.
        for here in [&parts[1..], &parts[..3]] {
            assert_eq!(first_split_off(&whole(0, 0, 99, 7), keeps, here), None);
        }
    }
}
