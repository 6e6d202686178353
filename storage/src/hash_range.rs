//! A shard's range of routing hashes, and range splits.
//!
//! A split is one entry in the shard's log. From then on, the shard owns the lower half, rejects
//! writes routed with the old range version, and hides the rows of the upper half that remain in
//! older memtables and files. Those rows belong to the child shard. Once they are flushed,
//! [`SplitChild`](crate::SplitChild) holds the child's complete initial state.

use model::{Epoch, ShardId};
use serde::{Deserialize, Serialize};

/// A range of routing hashes ([`model::routing_hash`]) and its version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HashRange {
    /// First hash.
    pub start: u64,
    /// Last hash, inclusive.
    pub last: u64,
    /// Incremented by each split. Writes routed with another version are rejected.
    pub version: Epoch,
}

/// The version of a range that was never split. Its bounds are irrelevant, because every row in the
/// shard was routed to it.
pub(crate) const FIRST_VERSION: Epoch = Epoch(1);

impl Default for HashRange {
    fn default() -> HashRange {
        HashRange {
            start: 0,
            last: u64::MAX,
            version: FIRST_VERSION,
        }
    }
}

impl HashRange {
    /// Returns whether the range contains `hash`.
    #[inline]
    pub fn contains(&self, hash: u64) -> bool {
        (self.start..=self.last).contains(&hash)
    }

    pub(crate) fn was_never_split(&self) -> bool {
        self.version == FIRST_VERSION
    }

    /// Returns whether data written under range version `version` may contain rows of other shards.
    pub(crate) fn is_narrower_than(&self, version: Epoch) -> bool {
        version < self.version
    }
}

/// A range split: the parent keeps `start..at` and the child gets `at..=last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Split {
    /// The child shard.
    pub child: ShardId,
    /// First hash of the range.
    pub start: u64,
    /// First hash of the child shard.
    pub at: u64,
    /// Last hash of the range, inclusive.
    pub last: u64,
    /// The version of the range being split. Both halves get the next version.
    pub version: Epoch,
}

impl Split {
    /// Returns whether this is a valid split of `range`.
    pub(crate) fn applies_to(&self, range: &HashRange) -> bool {
        let same_bounds =
            range.was_never_split() || (range.start, range.last) == (self.start, self.last);
        self.version == range.version && same_bounds && self.start < self.at && self.at <= self.last
    }

    /// Returns the parent's new range.
    pub fn lower(&self) -> HashRange {
        HashRange {
            start: self.start,
            last: self.at - 1,
            version: Epoch(self.version.0 + 1),
        }
    }

    /// Returns the child's range.
    pub fn upper(&self) -> HashRange {
        HashRange {
            start: self.at,
            last: self.last,
            version: Epoch(self.version.0 + 1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn halves_are_adjacent_and_have_the_next_version() {
        let split = Split {
            child: ShardId(3),
            start: 10,
            at: 15,
            last: 20,
            version: Epoch(4),
        };
        assert_eq!(
            split.lower(),
            HashRange {
                start: 10,
                last: 14,
                version: Epoch(5)
            }
        );
        assert_eq!(
            split.upper(),
            HashRange {
                start: 15,
                last: 20,
                version: Epoch(5)
            }
        );

        let range = HashRange {
            start: 10,
            last: 20,
            version: Epoch(4),
        };
        assert!(split.applies_to(&range));
        for invalid in [
            Split { at: 10, ..split },
            Split { at: 21, ..split },
            Split { start: 9, ..split },
            Split { last: 21, ..split },
            Split {
                version: Epoch(3),
                ..split
            },
        ] {
            assert!(!invalid.applies_to(&range), "{invalid:?}");
        }

        assert!(
            Split {
                version: Epoch(1),
                ..split
            }
            .applies_to(&HashRange::default()),
            "a shard that was never split accepts any bounds"
        );
    }
}
