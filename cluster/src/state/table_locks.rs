//! The queues of the statements that read rows of a table and then change them
//! (docs/design/reasons.md#deletes). `service::table_locks` has the protocol.

use std::sync::Arc;

use model::TableId;
use serde::{Deserialize, Serialize};

use super::ClusterState;
use super::command::CommandResult;

/// The access of a statement to a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockMode {
    /// For deletes, whose order does not matter.
    Shared,
    /// For statements that write values which depend on those that they have read.
    Exclusive,
}

/// A statement that holds the lock of a table, or waits for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LockRequest {
    pub(crate) id: u128,
    pub(crate) mode: LockMode,
    /// Number of times that the statement has renewed the request.
    pub(crate) renewals: u64,
}

impl ClusterState {
    /// Returns the requests for which the request `id` must wait, or `None` if it is not queued.
    pub(crate) fn blocking_requests(&self, table: TableId, id: u128) -> Option<Vec<LockRequest>> {
        let queue = self.table_locks.get(&table)?;
        let position = queue.iter().position(|request| request.id == id)?;
        let is_exclusive = |request: &LockRequest| request.mode == LockMode::Exclusive;

        let mut earlier = queue[..position].to_vec();
        earlier.retain(|other| is_exclusive(other) || is_exclusive(&queue[position]));
        Some(earlier)
    }

    /// Queues or renews `request`. A renewal fails if the request has been removed.
    pub(super) fn lock_table(&mut self, table: TableId, request: LockRequest) -> CommandResult {
        if request.renewals > 0 && self.blocking_requests(table, request.id).is_none() {
            return CommandResult::PreconditionFailed;
        }

        let locks = Arc::make_mut(&mut self.table_locks);
        let queue = locks.entry(table).or_default();
        match queue.iter_mut().find(|queued| queued.id == request.id) {
            Some(queued) => queued.renewals = queued.renewals.max(request.renewals),
            None => queue.push(request),
        }
        CommandResult::Done
    }

    /// Removes `request`, unless it has been renewed since.
    pub(super) fn unlock_table(&mut self, table: TableId, request: LockRequest) -> CommandResult {
        let locks = Arc::make_mut(&mut self.table_locks);
        if let Some(queue) = locks.get_mut(&table) {
            queue.retain(|queued| queued.id != request.id || queued.renewals > request.renewals);
        }
        locks.retain(|_, queue| !queue.is_empty());
        CommandResult::Done
    }
}

#[cfg(test)]
mod tests {
    use super::LockMode::{Exclusive, Shared};
    use super::*;

    const TABLE: TableId = TableId(1);

    fn request(id: u128, mode: LockMode, renewals: u64) -> LockRequest {
        LockRequest { id, mode, renewals }
    }

    #[test]
    fn requests_wait_in_order_and_deletes_share_the_lock() {
        let mut state = ClusterState::default();
        for (id, mode) in [(1, Shared), (2, Shared), (3, Exclusive), (4, Shared)] {
            state.lock_table(TABLE, request(id, mode, 0));
        }
        state.lock_table(TABLE, request(1, Shared, 0));

        let blocking = |id| state.blocking_requests(TABLE, id).map(|all| all.len());
        assert_eq!(
            [1, 2, 3, 4, 5].map(blocking),
            [Some(0), Some(0), Some(2), Some(1), None]
        );
    }

    #[test]
    fn only_a_request_without_a_later_renewal_is_removed() {
        let mut state = ClusterState::default();
        let own = |renewals| request(1, Exclusive, renewals);
        state.lock_table(TABLE, own(0));
        state.lock_table(TABLE, own(1));
        state.unlock_table(TABLE, own(0));
        assert_eq!(state.lock_table(TABLE, own(2)), CommandResult::Done);

        state.unlock_table(TABLE, own(2));
        let late = state.lock_table(TABLE, own(3));
        assert_eq!(late, CommandResult::PreconditionFailed);
        assert_eq!(state, ClusterState::default());
    }
}
