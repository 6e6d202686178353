//! Exponential backoff for leadership transfers to a shard's preferred leader. Performs no I/O.
//!
//! A shard accepts no writes during a transfer, so failed transfers must not be repeated at a high
//! rate. For example, a member with a slow disk can have the complete log and still never win the
//! election.

use std::collections::BTreeMap;
use std::time::Duration;

use model::{NodeId, ShardId};

/// Minimum time that a node leads a shard before it transfers leadership.
const BASE_DELAY: Duration = Duration::from_secs(3);
/// Maximum number of times the delay is doubled.
const MAX_DOUBLINGS: u32 = 7;

/// Tracks unsuccessful leadership transfers. Maps each shard to the target node and the number of
/// consecutive transfers after which that node was not observed as the leader.
#[derive(Default)]
pub(crate) struct TransferBackoff(BTreeMap<ShardId, (NodeId, u32)>);

impl TransferBackoff {
    /// Returns the time for which this node must have led `shard` before transferring it to `to`.
    pub(crate) fn delay(&self, shard: ShardId, to: NodeId) -> Duration {
        BASE_DELAY * (1 << self.failed_attempts(shard, to).min(MAX_DOUBLINGS))
    }

    pub(crate) fn record_transfer(&mut self, shard: ShardId, to: NodeId) {
        self.0.insert(
            shard,
            (to, self.failed_attempts(shard, to).saturating_add(1)),
        );
    }

    pub(crate) fn record_leader(&mut self, shard: ShardId, leader: Option<NodeId>) {
        if leader.is_some_and(|leader| self.failed_attempts(shard, leader) > 0) {
            self.0.remove(&shard);
        }
    }

    fn failed_attempts(&self, shard: ShardId, to: NodeId) -> u32 {
        self.0
            .get(&shard)
            .filter(|(node, _)| *node == to)
            .map_or(0, |(_, attempts)| *attempts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_transfers_back_off_exponentially() {
        let mut backoff = TransferBackoff::default();
        let shard = ShardId(1);
        let slow = NodeId(1);
        let other = NodeId(2);
        let delays = [(); 9].map(|()| {
            backoff.record_transfer(shard, slow);
            backoff.record_leader(shard, Some(other));
            backoff.delay(shard, slow).as_secs()
        });
        assert_eq!(delays, [6, 12, 24, 48, 96, 192, 384, 384, 384]);
        assert_eq!(
            [backoff.delay(shard, other), backoff.delay(ShardId(2), slow)],
            [BASE_DELAY; 2]
        );
        backoff.record_leader(shard, Some(slow));
        assert_eq!(backoff.delay(shard, slow), BASE_DELAY);
    }
}
