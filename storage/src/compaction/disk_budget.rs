//! Disk space budget for compactions, shared by all shards on one disk. A compaction temporarily
//! stores its rows twice.

use std::sync::Arc;

use parking_lot::Mutex;

use super::CompactionPlan;

/// Limits the disk space used by the automatic compactions of all shards on one disk. They may use
/// half of the free space above a reserve; the other half is left for writes and flushes.
#[derive(Clone, Debug, Default)]
pub struct CompactionBudget {
    reserve_bytes: u64,
    /// Total input bytes of the running compactions.
    in_use: Arc<Mutex<u64>>,
}

/// The space reserved for one compaction. Released on drop.
pub(crate) struct CompactionReservation<'a> {
    budget: &'a CompactionBudget,
    bytes: u64,
}

impl CompactionBudget {
    /// Creates a budget for a disk on which `reserve_bytes` must stay free.
    pub fn new(reserve_bytes: u64) -> CompactionBudget {
        CompactionBudget {
            reserve_bytes,
            in_use: Arc::default(),
        }
    }

    /// Calls `pick` with the remaining budget, given `free_bytes` on the disk, and reserves the
    /// input size of the plan that it returns.
    pub(crate) fn reserve(
        &self,
        free_bytes: u64,
        pick: impl FnOnce(u64) -> Option<CompactionPlan>,
    ) -> Option<(CompactionPlan, CompactionReservation<'_>)> {
        let mut in_use = self.in_use.lock();
        let plan =
            pick((free_bytes.saturating_sub(self.reserve_bytes) / 2).saturating_sub(*in_use))?;
        let bytes = plan.inputs.iter().map(|file| file.bytes).sum();
        *in_use += bytes;
        Some((
            plan,
            CompactionReservation {
                budget: self,
                bytes,
            },
        ))
    }
}

impl Drop for CompactionReservation<'_> {
    fn drop(&mut self) {
        *self.budget.in_use.lock() -= self.bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compaction::CompactionAction;
    use crate::file_meta::FileMeta;
    use crate::manifest::tests::file;

    #[test]
    fn budget_is_shared_with_running_compactions() {
        let budget = CompactionBudget::new(100);
        let pick_300_bytes = |available: u64| {
            let input = FileMeta {
                bytes: 300,
                ..file("a", 1, 0..=1)
            };
            (available >= 300).then(|| CompactionPlan {
                table: input.table,
                inputs: vec![input],
                action: CompactionAction::Merge(1),
            })
        };
        assert!(budget.reserve(699, pick_300_bytes).is_none());
        let first = budget.reserve(700, pick_300_bytes).unwrap();
        assert!(
            budget.reserve(1_299, pick_300_bytes).is_none()
                && budget.reserve(1_300, pick_300_bytes).is_some()
        );
        drop(first);
        assert!(budget.reserve(700, pick_300_bytes).is_some());
    }
}
