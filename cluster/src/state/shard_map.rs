//! The shard map: assigns ranges of the routing hash to shards, versioned by epoch.

use model::{Epoch, ShardId};
use serde::{Deserialize, Serialize};

/// One shard's range of routing hashes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardRange {
    /// The shard.
    pub shard: ShardId,
    /// First hash.
    pub start: u64,
    /// Last hash, inclusive. The final range ends at `u64::MAX`.
    pub last: u64,
    /// Incremented when the range changes, and checked when a write is applied.
    pub version: Epoch,
}

impl ShardRange {
    /// Returns the first hash of the upper half, which is a valid split point unless the range has
    /// only one hash.
    pub(crate) fn midpoint(&self) -> u64 {
        (self.start + (self.last - self.start) / 2).saturating_add(1)
    }
}

/// The ranges of all shards: sorted, without gaps or overlaps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardMap {
    /// Incremented on every change.
    pub epoch: Epoch,
    /// The ranges, sorted by start.
    pub ranges: Vec<ShardRange>,
}

impl ShardMap {
    /// Creates a map of `n` equal ranges.
    pub fn even(n: u32) -> ShardMap {
        assert!(n > 0, "a shard map needs at least one shard");
        let width = (u128::from(u64::MAX) + 1) / u128::from(n);
        let ranges = (0..n)
            .map(|i| ShardRange {
                shard: ShardId(i),
                start: (width * u128::from(i)) as u64,
                last: if i + 1 == n {
                    u64::MAX
                } else {
                    (width * u128::from(i + 1) - 1) as u64
                },
                version: Epoch(1),
            })
            .collect();
        ShardMap {
            epoch: Epoch(1),
            ranges,
        }
    }

    /// Returns a shard's range.
    pub fn range_of_shard(&self, shard: ShardId) -> Option<&ShardRange> {
        self.ranges.iter().find(|range| range.shard == shard)
    }

    /// Moves the upper part of a shard's range, starting at `at`, to `child`. Both halves get the
    /// next version.
    pub(crate) fn split(&mut self, shard: ShardId, child: ShardId, at: u64) {
        debug_assert_eq!(self.range_of_shard(child), None, "a shard id was reused");
        let index = self
            .ranges
            .iter()
            .position(|range| range.shard == shard)
            .expect("the parent shard is in the shard map");
        let lower = &mut self.ranges[index];
        assert!(
            lower.start < at && at <= lower.last,
            "the split point must be inside the range"
        );
        let upper = ShardRange {
            shard: child,
            start: at,
            last: lower.last,
            version: Epoch(lower.version.0 + 1),
        };
        lower.last = at - 1;
        lower.version = upper.version;
        self.ranges.insert(index + 1, upper);
        self.epoch = Epoch(self.epoch.0 + 1);
    }

    /// Returns the range that contains a routing hash ([`model::routing_hash`]).
    #[inline]
    pub fn range_of(&self, hash: u64) -> &ShardRange {
        &self.ranges[self.position(hash)]
    }

    /// Returns the index of the range that contains a routing hash.
    #[inline]
    pub fn position(&self, hash: u64) -> usize {
        self.ranges.partition_point(|r| r.start <= hash) - 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_leaves_neither_gap_nor_overlap() {
        let mut map = ShardMap::even(2);
        let at = map.ranges[1].start + 5;
        map.split(ShardId(1), ShardId(2), at);
        map.split(ShardId(0), ShardId(3), 7);
        assert_eq!(
            map.ranges
                .iter()
                .map(|r| (r.shard.0, r.version.0))
                .collect::<Vec<_>>(),
            [(0, 2), (3, 2), (1, 2), (2, 2)]
        );
        assert!(
            map.ranges
                .windows(2)
                .all(|pair| pair[0].last + 1 == pair[1].start)
        );
        assert_eq!(
            (
                map.range_of(at).shard,
                map.range_of(at - 1).shard,
                map.epoch
            ),
            (ShardId(2), ShardId(1), Epoch(3))
        );
    }

    #[test]
    fn every_hash_has_one_shard() {
        for n in [1, 2, 3, 7, 64] {
            let map = ShardMap::even(n);
            assert_eq!(map.ranges[0].start, 0);
            assert_eq!(map.ranges.last().unwrap().last, u64::MAX);
            for pair in map.ranges.windows(2) {
                assert_eq!(pair[0].last + 1, pair[1].start);
            }
            for hash in [0, 1, u64::MAX / 2, u64::MAX / 2 + 1, u64::MAX] {
                let range = map.range_of(hash);
                assert!(range.start <= hash && hash <= range.last);
            }
        }
    }
}
