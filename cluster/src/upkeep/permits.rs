//! How many shards of a node flush, and how many merge, at a time.
//!
//! Each holds tens of megabytes meanwhile, and more of them than there are cores only end later, all of them. Shards are written alike, so
//! they all want to at the same moment. Whoever came first is next; a flush never waits for a merge.

use tokio::sync::{Semaphore, SemaphorePermit};

use super::Chore;

/// While one waits for the disk, another can work.
const LEAST_AT_ONCE: usize = 2;

/// Shared by the shards of a node.
#[derive(Debug)]
pub(crate) struct Permits {
    flushes: Semaphore,
    merges: Semaphore,
}

impl Permits {
    /// For a machine with so many cores.
    pub(crate) fn new(cores: usize) -> Permits {
        let at_once = cores.max(LEAST_AT_ONCE);
        Permits { flushes: Semaphore::new(at_once), merges: Semaphore::new(at_once) }
    }

    /// Waits for one. It is held while files are written, not while other nodes are waited for.
    pub(super) async fn take(&self, chore: Chore) -> SemaphorePermit<'_> {
        let permits = match chore {
            Chore::Flush => &self.flushes,
            Chore::Compact => &self.merges,
        };
        permits.acquire().await.expect("nobody closes them")
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_merge_waits_for_other_merges_and_a_flush_does_not() {
        let permits = Permits::new(1);
        let take = |chore| permits.take(chore).now_or_never();
        let (first, _second) = (take(Chore::Compact).unwrap(), take(Chore::Compact).unwrap());
        assert!(take(Chore::Compact).is_none() && take(Chore::Flush).is_some());
        drop(first);
        assert!(take(Chore::Compact).is_some());
    }
}
