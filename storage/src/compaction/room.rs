//! The room that merges may take on one disk, all its shards together: rows stand twice while they are merged.

use std::sync::Arc;

use parking_lot::Mutex;

use super::Plan;

/// Shared by the shards of one disk. Merges that nobody asked for take half of what is free beyond a reserve; the other half is for
/// writes and flushes.
#[derive(Clone, Debug, Default)]
pub struct MergeRoom {
    reserve_bytes: u64,
    /// Bytes of the inputs of the merges that run.
    running: Arc<Mutex<u64>>,
}

/// One merge's share, given back when this is dropped.
pub(crate) struct Taken<'a> {
    room: &'a MergeRoom,
    bytes: u64,
}

impl MergeRoom {
    /// For a disk of which so many bytes are to stay free.
    pub fn new(reserve_bytes: u64) -> MergeRoom {
        MergeRoom { reserve_bytes, running: Arc::default() }
    }

    /// Has a plan chosen for the bytes that are left, of a disk with so many free, and takes those of its inputs.
    pub(crate) fn take(&self, free_bytes: u64, choose: impl FnOnce(u64) -> Option<Plan>) -> Option<(Plan, Taken<'_>)> {
        let mut running = self.running.lock();
        let plan = choose((free_bytes.saturating_sub(self.reserve_bytes) / 2).saturating_sub(*running))?;
        let bytes = plan.inputs.iter().map(|file| file.bytes).sum();
        *running += bytes;
        Some((plan, Taken { room: self, bytes }))
    }
}

impl Drop for Taken<'_> {
    fn drop(&mut self) {
        *self.room.running.lock() -= self.bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compaction::Step;
    use crate::manifest::{FileMeta, tests::file};

    #[test]
    fn a_merge_gets_what_those_of_other_shards_leave() {
        let room = MergeRoom::new(100);
        let of_300 = |left: u64| {
            let input = FileMeta { bytes: 300, ..file("a", 1, 0..=1) };
            (left >= 300).then(|| Plan { table: input.table, inputs: vec![input], step: Step::Merge(1) })
        };
        assert!(room.take(699, of_300).is_none());
        let first = room.take(700, of_300).unwrap();
        assert!(room.take(1_299, of_300).is_none() && room.take(1_300, of_300).is_some());
        drop(first);
        assert!(room.take(700, of_300).is_some());
    }
}
