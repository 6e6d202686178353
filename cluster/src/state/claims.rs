//! The claims that this history of the cluster has made on its object store (`claimed_store`).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// Number of claims that are remembered with their ids.
const MAX_RECENT_CLAIMS: usize = 64;

/// One claim. Two copies of a cluster may use the same sequence number, but never the same id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Claim {
    /// Greater than that of every claim that its author knew. The first is 1.
    pub(crate) sequence: u64,
    /// A random number.
    pub(crate) id: u64,
}

/// The claims of this history. Each is recorded here before it is written to the store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claims {
    recent: BTreeSet<Claim>,
    /// All claims up to this sequence number count as this history's: they are too old to be
    /// remembered, or have been taken over.
    accepted_through: u64,
    /// Whether unsafe recovery may have lost the latest claims.
    pub(crate) may_be_incomplete: bool,
}

impl Claims {
    /// Returns whether the store may hold objects of this history.
    pub(crate) fn has_used_store(&self) -> bool {
        self.last_sequence() > 0
    }

    /// Returns whether the store is known to exist. A second claim follows only a written one.
    pub(crate) fn has_written_claim(&self) -> bool {
        self.last_sequence() > 1 || self.accepted_through > 0
    }

    /// Returns the latest claim that this history has made.
    pub(crate) fn latest(&self) -> Option<Claim> {
        self.recent.last().copied()
    }

    /// Returns the highest sequence number, or 0 if there is no claim.
    pub(crate) fn last_sequence(&self) -> u64 {
        let latest = self.latest().map_or(0, |claim| claim.sequence);
        latest.max(self.accepted_through)
    }

    /// Returns whether `claim` belongs to this history.
    pub(crate) fn contains(&self, claim: Claim) -> bool {
        claim.sequence <= self.accepted_through || self.recent.contains(&claim)
    }

    pub(super) fn record(&mut self, claim: Claim) {
        self.recent.insert(claim);
        if self.recent.len() > MAX_RECENT_CLAIMS
            && let Some(oldest) = self.recent.pop_first()
        {
            self.accepted_through = self.accepted_through.max(oldest.sequence);
        }
        self.may_be_incomplete = false;
    }

    pub(super) fn accept_through(&mut self, sequence: u64) {
        self.accepted_through = self.accepted_through.max(sequence);
        self.may_be_incomplete = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn extend(claims: &mut Claims, id: u64, count: usize) -> Claim {
        for _ in 0..count {
            let sequence = claims.last_sequence() + 1;
            claims.record(Claim { sequence, id });
        }
        claims.latest().unwrap()
    }

    #[test]
    fn claim_after_a_copy_was_taken_is_foreign_to_the_copy() {
        for shared in [0, 1, 3 * MAX_RECENT_CLAIMS] {
            let mut original = Claims::default();
            for _ in 0..shared {
                extend(&mut original, 1, 1);
            }
            let mut copy = original.clone();

            let ahead = extend(&mut original, 1, 1);
            let forked = extend(&mut copy, 2, 5);
            assert!(!copy.contains(ahead));
            assert!(!original.contains(forked));
        }
    }

    #[test]
    fn forgotten_claims_stay_part_of_the_history() {
        let mut claims = Claims::default();
        let first = extend(&mut claims, 1, 1);
        extend(&mut claims, 1, 2 * MAX_RECENT_CLAIMS);
        assert!(claims.contains(first));
        assert_eq!(claims.recent.len(), MAX_RECENT_CLAIMS);
    }

    #[test]
    fn takeover_accepts_earlier_claims_and_is_foreign_to_their_author() {
        let mut original = Claims::default();
        let mut copy = original.clone();
        let ahead = extend(&mut original, 1, 200);

        copy.accept_through(ahead.sequence);
        assert!(copy.contains(ahead));
        assert!(!copy.contains(extend(&mut original.clone(), 1, 1)));
        assert!(!original.contains(extend(&mut copy, 2, 1)));
    }
}
