//! Proposing a delete to a shard's log, subject to the limits on pending tombstones.

use std::sync::Arc;

use storage::tombstone::{MAX_PENDING_TOMBSTONE_BYTES, MAX_PENDING_TOMBSTONES};
use storage::{ApplyOutcome, Delete, DeletePredicate, DeleteScope, Entry};

use super::Replica;
use super::assignments::tables_of_delete;
use super::late_rows::SavedPrefix;
use crate::{Error, Result};

impl Replica {
    /// Proposes a delete and waits until it is applied. Returns `false` if it had no effect because
    /// it was routed with another version of the shard's hash range. If the statement has `saved` its
    /// rows, those that have arrived since are saved first.
    ///
    /// # Errors
    ///
    /// [`Error::Busy`] or [`Error::Overloaded`] if the pending tombstones have reached a limit.
    /// Compaction starts to remove them at half of it.
    pub(crate) async fn delete(
        self: &Arc<Replica>,
        mut delete: Delete,
        saved: Option<SavedPrefix>,
    ) -> Result<bool> {
        if self.raft().is_leader() {
            let is_erasure = delete.predicates.iter().any(DeletePredicate::is_erasure);
            self.ensure_room_for_tombstone(is_erasure)?;
        }
        if delete.scope == DeleteScope::VisibleRows {
            // A new leader may not have applied the latest retention cutoffs yet.
            self.ensure_leadership().await?;
            for predicate in &mut delete.predicates {
                self.store().exclude_hidden_rows(predicate);
            }
        }

        let _stall = match saved {
            Some(saved) => Some(Box::pin(self.save_late_rows(&delete, saved)).await?),
            None => None,
        };
        // An update sets values, like a write.
        let is_update = delete.predicates.iter().any(|p| p.update.is_some());
        let _admission = if is_update && saved.is_none() {
            Some(self.write_gate.read().await)
        } else {
            None
        };

        delete.arrived_at = (self.parts.clock)();
        let tables = tables_of_delete(&delete);
        let is_statement = delete.scope == DeleteScope::VisibleRows;
        let outcome = if is_statement && self.has_since_columns(&tables).await? {
            self.change_assignments(tables, delete).await?
        } else {
            self.propose(Entry::Delete(delete)).await?
        };
        Ok(outcome == ApplyOutcome::Applied)
    }

    /// Erasures and other deletes have separate limits, so that a burst of one kind does not block
    /// the other.
    fn ensure_room_for_tombstone(&self, is_erasure: bool) -> Result<()> {
        let mut pending = self.store().pending_tombstones();
        pending.retain(|tombstone| tombstone.is_erasure() == is_erasure);
        let bytes: usize = pending.iter().map(|tombstone| tombstone.bytes()).sum();
        let resource = || {
            format!(
                "the list of deletes and updates awaiting compaction in {}",
                self.name()
            )
        };
        if pending.len() >= MAX_PENDING_TOMBSTONES {
            return Err(Error::Busy {
                resource: resource(),
                limit: MAX_PENDING_TOMBSTONES,
            });
        }
        if bytes >= MAX_PENDING_TOMBSTONE_BYTES {
            return Err(Error::Overloaded {
                resource: resource(),
                limit: MAX_PENDING_TOMBSTONE_BYTES as u64,
            });
        }
        Ok(())
    }
}
