//! Whether a shard on its way gets further, as the leader of the metadata group sees it from look to look. Pure.
//!
//! Each new replica is watched by itself: one that follows a shard that is written gets further for ever, beside one that has no room.

use std::collections::BTreeMap;
use std::time::Duration;

use model::NodeId;
use tokio::time::Instant;

use crate::forward::Has;

/// From where to where a shard goes. Another way begins with new patience.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Way {
    pub(crate) voters: Vec<NodeId>,
    /// The nodes that are to have it and do not vote yet.
    pub(crate) new: Vec<NodeId>,
    /// How often those were started, together.
    pub(crate) starts: u64,
}

/// How far a shard is on its way.
pub(crate) struct Moving {
    way: Way,
    /// The most that each new replica has had, and when it last got more or lacked nothing.
    replicas: BTreeMap<NodeId, (Has, Instant)>,
    /// When any of them last got more.
    since: Instant,
}

impl Moving {
    pub(crate) fn new(way: Way, now: Instant) -> Moving {
        Moving { replicas: way.new.iter().map(|&node| (node, (Has::default(), now))).collect(), way, since: now }
    }

    pub(crate) fn is_on(&self, way: &Way) -> bool {
        self.way == *way
    }

    /// Takes note of what a new replica has, and what its leader had a moment before.
    pub(crate) fn note(&mut self, node: NodeId, has: Has, leader: Has, now: Instant) {
        let Some((had, since)) = self.replicas.get_mut(&node) else { return };
        if had.most(has) != *had {
            (*had, *since, self.since) = (had.most(has), now, now);
        } else if leader.whole.is_some() && has.whole >= leader.whole {
            *since = now;
        }
    }

    /// The new replicas that lack something and have got nothing for so long; all of them where nothing has happened at all. `None`:
    /// the shard gets on.
    pub(crate) fn held_up_by(&self, patience: Duration, now: Instant) -> Option<Vec<NodeId>> {
        let stuck: Vec<NodeId> = self.replicas.iter().filter(|(_, (_, since))| now - *since >= patience).map(|(node, _)| *node).collect();
        match stuck.is_empty() {
            true => (now - self.since >= patience).then(|| self.way.new.clone()),
            false => Some(stuck),
        }
    }
}

#[cfg(test)]
mod tests {
    use model::LogIndex;

    use super::*;

    /// Who holds up a shard after a minute in which its leader and two new replicas have, at each second, what is said.
    fn after_a_minute(has: impl Fn(u64) -> [Has; 3]) -> Option<Vec<u64>> {
        let (new, begun) = ([NodeId(1), NodeId(2)], Instant::now());
        let at = |second| begun + Duration::from_secs(second);
        let mut moving = Moving::new(Way { voters: vec![NodeId(9)], new: new.to_vec(), starts: 2 }, begun);
        for second in 0..=60 {
            let [leader, first, other] = has(second);
            moving.note(new[0], first, leader, at(second));
            moving.note(new[1], other, leader, at(second));
        }
        moving.held_up_by(Duration::from_secs(10), at(60)).map(|stuck| stuck.iter().map(|node| node.0).collect())
    }

    #[test]
    fn a_shard_is_held_up_by_the_new_replica_that_lacks_something_and_gets_nothing() {
        let whole = |index| Has { whole: Some(LogIndex(index)), received: 0 };
        let (nothing, receiving) = (Has::default(), |received| Has { whole: None, received });
        assert_eq!(after_a_minute(|second| [whole(second + 5), whole(second), nothing]), Some(vec![2]), "it is written");
        assert_eq!(after_a_minute(|_| [whole(5), whole(5), nothing]), Some(vec![2]), "it is not");
        assert_eq!(after_a_minute(|second| [whole(5), whole(5), receiving(second)]), None);
        assert_eq!(after_a_minute(|second| [whole(5), whole(5), receiving(second % 7)]), Some(vec![2]), "a file begins again and again");
        assert_eq!(after_a_minute(|_| [whole(5); 3]), Some(vec![1, 2]), "all is there, and nobody comes to vote");
    }
}
