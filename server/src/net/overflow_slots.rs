//! Slots for the few connections accepted beyond the connection limit.
//!
//! An idle connection never blocks a new one: if all slots are in use, the oldest idle connection
//! is evicted.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::AbortHandle;

use super::connection_state::ConnectionState;

/// Overflow slots and the connections that occupy them.
pub(crate) struct OverflowSlots {
    slots: Arc<Semaphore>,
    /// Occupying connections, oldest first.
    connections: VecDeque<(Arc<ConnectionState>, AbortHandle)>,
}

impl OverflowSlots {
    pub(crate) fn new(capacity: u32) -> OverflowSlots {
        OverflowSlots {
            slots: Arc::new(Semaphore::new(capacity as usize)),
            connections: VecDeque::new(),
        }
    }

    /// Acquires a slot, evicting an idle connection if necessary. Call
    /// [`register`](OverflowSlots::register) with the connection that receives it.
    pub(crate) async fn acquire(&mut self) -> OwnedSemaphorePermit {
        self.connections
            .retain(|(_, connection)| !connection.is_finished());
        if self.slots.available_permits() == 0
            && let Some(idle_index) = self
                .connections
                .iter()
                .position(|(state, _)| state.is_idle())
            && let Some((_, connection)) = self.connections.remove(idle_index)
        {
            connection.abort();
        }
        self.slots
            .clone()
            .acquire_owned()
            .await
            .expect("the semaphore is never closed")
    }

    pub(crate) fn register(&mut self, state: Arc<ConnectionState>, connection: AbortHandle) {
        self.connections.push_back((state, connection));
    }
}
