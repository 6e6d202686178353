//! What the leader of the metadata group decides about nodes and places: who is gone, which nodes vote in its own group, and, few
//! shards at a time, what should move. The choice itself is pure (`mod.rs`); each group's leader carries it out (`members.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::time::Duration;

use futures::future::join_all;
use model::{NodeId, ShardId};
use tokio::time::Instant;

use super::members::{ASK_TIMEOUT, RESTS, STEP_TIMEOUT};
use super::moving::{Moving, Way};
use super::turns::{ASKED_AT_ONCE, Turns};
use crate::forward::Has;
use crate::group::GroupId;
use crate::metadata::State;
use crate::metadata::command::Command;
use crate::moves::MoveKind;
use crate::node::Cluster;
use crate::nodes::NodeState;
use crate::options::GONE_AFTER;
use crate::placement;
use crate::{Error, Result};

/// How often it looks.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Shards on their way at once. More than one, so that one that cannot get on does not keep all others where they are.
const MAX_MOVING: usize = 2;
/// A shard on its way that gets no further for as long as a node may be out of reach, and for so long at least, stays where it is.
const MOVE_PATIENCE: Duration = Duration::from_secs(10);
/// A node that was in reach within so long is only late.
const LATE_FOR: Duration = Duration::from_secs(10);
/// Of the time between two calls of the roll, so much at most counts as a node's silence: this one may have stood still.
const SILENCE_A_ROLL: Duration = Duration::from_secs(10);
/// Where a shard could not get on, no other is placed for so long.
const AVOIDED_FOR: Duration = Duration::from_secs(3_600);

/// Looks at nodes and places while this node leads the metadata group, until it is gone.
pub(crate) async fn keep(cluster: Weak<Cluster>) {
    let mut looks = tokio::time::interval(LOOK_EVERY);
    looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut seen = Seen::default();
    loop {
        looks.tick().await;
        let Some(cluster) = cluster.upgrade() else { return };
        if !cluster.metadata.leads() {
            // What it saw when it led last may be long ago.
            seen.reached.clear();
            seen.silent.clear();
            seen.moving.clear();
        } else if let Err(error) = cluster.look_after_metadata(&mut seen).await {
            tracing::debug!(%error, "the placement of shards is looked at again");
        }
    }
}

/// What earlier looks saw.
#[derive(Default)]
struct Seen {
    /// When the roll was called last.
    called: Option<Instant>,
    /// When a node was last in reach; of one that never was, when it was asked first. Later by the time in which nobody listened.
    reached: BTreeMap<NodeId, Instant>,
    /// The nodes that did not answer when they were asked last.
    silent: BTreeSet<NodeId>,
    /// Those that said then that their disk is nearly full or hangs, or that they are about to stop.
    resting: BTreeSet<NodeId>,
    /// The shards on their way.
    moving: BTreeMap<ShardId, Moving>,
    /// When a shard could not get on with a replica on a node.
    avoided: BTreeMap<NodeId, Instant>,
    /// Whom they asked.
    turns: Turns,
}

impl Seen {
    /// Takes note that the roll was called.
    fn note_called(&mut self, at: Instant) {
        let unheard = self.called.replace(at).map_or(Duration::ZERO, |before| (at - before).saturating_sub(SILENCE_A_ROLL));
        self.reached.values_mut().for_each(|reached| *reached += unheard);
    }

    /// Those of some nodes that should get no replicas, the most promising first: each has its turn, and who rests comes last.
    fn avoided_of(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        let failed = |node: &NodeId| self.avoided.get(node).filter(|at| at.elapsed() < AVOIDED_FOR);
        let mut avoided: Vec<NodeId> = nodes.iter().copied().filter(|node| self.resting.contains(node) || failed(node).is_some()).collect();
        avoided.sort_by_key(|node| (self.resting.contains(node), failed(node)));
        avoided
    }
}

/// Who was there at one look at the metadata, or when it was asked last.
struct Roll {
    at: Instant,
    /// The nodes but for those that did not answer: some may have yet to be asked.
    reached: BTreeSet<NodeId>,
    /// The storage nodes that answered and may get replicas.
    may_hold: Vec<NodeId>,
}

/// Few shards are on their way at a time: the next move begins when earlier ones' members are where they should be.
#[derive(Default)]
struct UnderWay {
    /// Shards that may get other places now.
    may_move: BTreeSet<ShardId>,
    /// Shards on their way,
    moving: usize,
    /// and those of them that get a replica in the place of a lost one.
    repairs: usize,
}

/// What the leader of a shard says.
struct Led {
    shard: ShardId,
    leader: NodeId,
    voters: Vec<NodeId>,
    /// What it has itself.
    has: Has,
}

impl Cluster {
    fn gone_after(&self) -> Duration {
        self.shared.options.peers.as_ref().map_or(GONE_AFTER, |with| with.gone_after)
    }

    /// Those of a shard's `new` replicas that keep it from getting further, if it has not for too long.
    async fn who_holds_up(&self, seen: &mut Seen, roll: &Roll, led: &Led, new: &[NodeId]) -> Option<Vec<NodeId>> {
        let asked = new.iter().filter(|node| roll.reached.contains(node));
        let asked = join_all(asked.map(|&node| async move { Some((node, self.leading_at(led.shard, node).await?.has?)) })).await;
        let starts = new.iter().filter_map(|node| self.node(*node)).map(|node| node.incarnation).sum();
        let (way, now) = (Way { voters: led.voters.clone(), new: new.to_vec(), starts }, Instant::now());
        let before = seen.moving.remove(&led.shard).filter(|before| before.is_on(&way));
        let moving = seen.moving.entry(led.shard).or_insert(before.unwrap_or_else(|| Moving::new(way, now)));
        for (node, has) in asked.into_iter().flatten() {
            moving.note(node, has, led.has, now);
        }
        moving.held_up_by(self.gone_after().max(MOVE_PATIENCE), now)
    }

    /// What the leader of the metadata group decides about nodes and places.
    async fn look_after_metadata(&self, seen: &mut Seen) -> Result<()> {
        let state = self.metadata.state().clone();
        if let Some(own) = self.metadata.own().filter(|_| self.gives_way()) {
            let stay: Vec<NodeId> = own.raft.voter_ids().map(NodeId).filter(|node| !placement::leaves(&state.nodes, node)).collect();
            if self.hand_to(&own.raft, GroupId::Metadata, &stay).await?.is_some() {
                return Ok(());
            }
        }
        let Some(roll) = self.call_the_roll(&state, seen).await? else { return Ok(()) };
        if let Some(own) = self.metadata.own() {
            let voters: BTreeSet<NodeId> = own.raft.voter_ids().map(NodeId).collect();
            let mut may_hold = roll.may_hold.clone();
            may_hold.sort_by_key(|node| seen.resting.contains(node));
            let should = placement::metadata_voters(&state.nodes, &voters, &may_hold);
            let step = tokio::time::timeout(STEP_TIMEOUT, self.step(&own.raft, GroupId::Metadata, &should, None, &state));
            step.await.unwrap_or_else(|_| Err(Error::NoMetadataLeader { why: "a change of its members takes long".to_owned() }))?;
        }
        let Some(under_way) = self.look_at_moves(&state, seen, &roll).await? else { return Ok(()) };
        self.begin_next_move(&state, seen, &roll, under_way).await
    }

    /// Whether a node rests; `None`: it does not answer.
    async fn rests_at(&self, node: NodeId) -> Option<bool> {
        match node == self.node_id() {
            true => Some(self.rests()),
            false => self.sign_of_life(node, ASK_TIMEOUT).await.map(|sign| sign == RESTS),
        }
    }

    /// Asks the nodes whether they are there. `None`: other states of nodes were decided, and the next look goes by them.
    async fn call_the_roll(&self, state: &State, seen: &mut Seen) -> Result<Option<Roll>> {
        let asked = seen.turns.nodes(state);
        let answers = join_all(asked.into_iter().map(|node| async move { (node, self.rests_at(node).await) })).await;
        let at = Instant::now();
        seen.note_called(at);
        for &(node, rests) in &answers {
            match rests {
                Some(true) => seen.resting.insert(node),
                _ => seen.resting.remove(&node),
            };
            if rests.is_some() {
                seen.silent.remove(&node);
                seen.reached.insert(node, at);
            } else {
                seen.silent.insert(node);
                seen.reached.entry(node).or_insert(at);
            }
        }
        let mut are_decided = false;
        // All at once: in a large cluster it is long until they have their next turn.
        for (node, rests) in answers {
            let (info, reached) = (&state.nodes[&node], rests.is_some());
            let state = if reached && info.state == NodeState::Gone && !info.given_up {
                tracing::info!(node = info.name, "a node that was taken to be gone is back");
                NodeState::Active
            } else if !reached && info.state != NodeState::Gone && at - seen.reached[&node] >= self.gone_after() {
                tracing::warn!(node = info.name, roles = %info.roles, "a node is taken to be gone: it was out of reach for too long");
                NodeState::Gone
            } else {
                continue;
            };
            self.metadata.decide(Command::SetNodeState { node, state, beside: None }).await?;
            are_decided = true;
        }
        if are_decided {
            return Ok(None);
        }
        let reached: BTreeSet<NodeId> = state.nodes.keys().copied().filter(|node| !seen.silent.contains(node)).collect();
        let may_hold = state.nodes.values().filter(|info| info.roles.storage && info.state == NodeState::Active).map(|info| info.id);
        let may_hold = may_hold.filter(|node| reached.contains(node) && seen.reached.contains_key(node)).collect();
        Ok(Some(Roll { at, reached, may_hold }))
    }

    /// What the leaders of these shards say. Those of silent nodes hold up no other.
    async fn ask_leaders(&self, shards: &[ShardId], roll: &Roll) -> Vec<Led> {
        let mut led = Vec::with_capacity(shards.len());
        for some in shards.chunks(ASKED_AT_ONCE) {
            led.extend(join_all(some.iter().map(|shard| self.ask_leader(*shard, roll))).await.into_iter().flatten());
        }
        led
    }

    async fn ask_leader(&self, shard: ShardId, roll: &Roll) -> Option<Led> {
        let leader = self.find_leader(shard).await?;
        let leading = if roll.reached.contains(&leader) { self.leading_at(shard, leader).await } else { None };
        let Some(leading) = leading.filter(|leading| leading.leader == Some(leader)) else {
            // Whom this node takes for the leader leads no more, and no write through this node has told it so.
            self.led_by(shard, None);
            return None;
        };
        Some(Led { shard, leader, voters: leading.voters, has: leading.has.unwrap_or_default() })
    }

    /// Looks how far the shards on their way are. `None`: one that got no further was put back where it was.
    async fn look_at_moves(&self, state: &State, seen: &mut Seen, roll: &Roll) -> Result<Option<UnderWay>> {
        let mut under_way = UnderWay::default();
        let asked = seen.turns.shards(state, seen.moving.keys().copied());
        for led in self.ask_leaders(&asked, roll).await {
            let (shard, voters) = (led.shard, &led.voters);
            let placement = &state.placements[&shard];
            // One whose majority is out of reach cannot move, and holds up no other.
            if !voters.is_empty() && voters.iter().filter(|node| roll.reached.contains(node)).count() <= voters.len() / 2 {
                continue;
            }
            if voters.iter().collect::<BTreeSet<_>>() == placement.replicas.iter().collect() {
                seen.moving.remove(&shard);
                under_way.may_move.insert(shard);
                if state.moves.running(MoveKind::Move, shard).is_some() {
                    let (replicas, at) = (placement.replicas.clone(), (self.shared.options.clock)());
                    self.metadata.decide(Command::Placed { shard, replicas, at }).await?;
                }
                continue;
            }
            if placement.replicas.iter().any(|node| placement::leaves(&state.nodes, node)) {
                // Where it was to go, somebody has left meanwhile.
                under_way.may_move.insert(shard);
                continue;
            }
            let new: Vec<NodeId> = placement.replicas.iter().copied().filter(|node| !voters.contains(node)).collect();
            let Some(stuck) = self.who_holds_up(seen, roll, &led, &new).await else {
                under_way.moving += 1;
                under_way.repairs += usize::from(placement::is_repair(voters, &placement.replicas, &state.nodes));
                continue;
            };
            // It is asked again: the last step may have been done since.
            if !voters.is_empty() && !stuck.is_empty() && self.ask_leader(shard, roll).await.is_some_and(|now| now.voters == *voters) {
                tracing::warn!(%shard, ?stuck, "a shard's new replicas get no further: it stays where it is, and they get no others for a while");
                seen.moving.remove(&shard);
                seen.avoided.extend(stuck.into_iter().map(|node| (node, roll.at)));
                let mut replicas = voters.clone();
                replicas.sort_by_key(|node| *node != led.leader);
                self.place(shard, placement.replicas.clone(), replicas).await?;
                return Ok(None);
            }
        }
        Ok(Some(under_way))
    }

    /// Gives one shard's replicas other places, where that is better and few others are on their way.
    async fn begin_next_move(&self, state: &State, seen: &Seen, roll: &Roll, under_way: UnderWay) -> Result<()> {
        let is_repair = |(shard, to): &(ShardId, Vec<NodeId>)| placement::is_repair(&state.placements[shard].replicas, to, &state.nodes);
        let next = |may_hold: &[NodeId]| {
            placement::next(&state.placements, &under_way.may_move, &state.nodes, may_hold, state.replication, &state.moves)
        };
        // A node that has missed a roll call is a better place than one that is avoided, where a try takes minutes.
        let is_late =
            |node: &NodeId| !placement::leaves(&state.nodes, node) && seen.reached.get(node).is_some_and(|at| at.elapsed() < LATE_FOR);
        let may_be_back = seen.silent.iter().any(is_late);
        let is_urgent = |change: &(ShardId, Vec<NodeId>)| is_repair(change) && !may_be_back;
        let Some(next) = placement::avoiding(&roll.may_hold, &seen.avoided_of(&roll.may_hold), next, is_urgent) else { return Ok(()) };
        // What is missing does not wait until the load is spread.
        if (if is_repair(&next) { under_way.repairs } else { under_way.moving }) < MAX_MOVING {
            let (shard, replicas) = next;
            tracing::info!(%shard, ?replicas, "a shard's replicas get other places");
            let were = state.placements[&shard].replicas.clone();
            let asked = Some((self.shared.options.clock)());
            self.metadata.decide(Command::Place { shard, were, replicas, asked }).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_hour_in_which_this_node_stood_still_is_no_silence_of_others() {
        let (node, began) = (NodeId(1), Instant::now());
        let mut seen = Seen { called: Some(began), reached: BTreeMap::from([(node, began)]), ..Seen::default() };
        let mut silence_at = |seconds| {
            let at = began + Duration::from_secs(seconds);
            seen.note_called(at);
            (at - seen.reached[&node]).as_secs()
        };
        assert_eq!([1, 2, 3_602, 3_603].map(&mut silence_at), [1, 2, 12, 13]);
    }
}
