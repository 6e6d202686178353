//! How long a leader waits before it hands a shard to the member that should lead it: longer each time that this has come to nothing. Pure.
//!
//! Nothing is written while a shard is handed over. A member with a slow disk has the whole log and never gets elected.

use std::collections::BTreeMap;
use std::time::Duration;

use model::{NodeId, ShardId};

/// A shard stays with the leader that it has for so long,
const SETTLED: Duration = Duration::from_secs(3);
/// doubled at most so often.
const DOUBLINGS: u32 = 7;

/// The shards that were handed to a member which was not seen to lead them since: to whom, and how often in a row.
#[derive(Default)]
pub(crate) struct Handed(BTreeMap<ShardId, (NodeId, u32)>);

impl Handed {
    /// For how long a shard must have been led here before it is handed to a node.
    pub(crate) fn settled(&self, shard: ShardId, to: NodeId) -> Duration {
        SETTLED * (1 << self.in_vain(shard, to).min(DOUBLINGS))
    }

    pub(crate) fn note_handed(&mut self, shard: ShardId, to: NodeId) {
        self.0.insert(shard, (to, self.in_vain(shard, to).saturating_add(1)));
    }

    pub(crate) fn note_leader(&mut self, shard: ShardId, leader: Option<NodeId>) {
        if leader.is_some_and(|leader| self.in_vain(shard, leader) > 0) {
            self.0.remove(&shard);
        }
    }

    fn in_vain(&self, shard: ShardId, to: NodeId) -> u32 {
        self.0.get(&shard).filter(|(node, _)| *node == to).map_or(0, |(_, times)| *times)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_does_not_come_to_lead_is_handed_its_shard_ever_less_often() {
        let (mut handed, shard, slow, other) = (Handed::default(), ShardId(1), NodeId(1), NodeId(2));
        let waits = [(); 9].map(|()| {
            handed.note_handed(shard, slow);
            handed.note_leader(shard, Some(other));
            handed.settled(shard, slow).as_secs()
        });
        assert_eq!(waits, [6, 12, 24, 48, 96, 192, 384, 384, 384]);
        assert_eq!([handed.settled(shard, other), handed.settled(ShardId(2), slow)], [SETTLED; 2]);
        handed.note_leader(shard, Some(slow));
        assert_eq!(handed.settled(shard, slow), SETTLED);
    }
}
