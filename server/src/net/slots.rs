//! The connection limit of a client port (decision 0048).
//!
//! Only authenticated connections count against the limit. The others use the slots that are free,
//! and a few spare ones. When all slots are taken, the connection that has been unauthenticated for
//! longest is evicted, so such connections can neither displace clients nor lock them out.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{AbortHandle, Abortable};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use crate::os::fd_limit;

/// Time for which a new connection cannot be evicted, so that a flood does not remove it before its
/// first bytes are read.
const EVICTION_GRACE: Duration = Duration::from_millis(100);

/// The slots of one port.
pub(crate) struct ConnectionSlots {
    /// Maximum number of authenticated connections.
    limit: u32,
    /// Maximum number of other connections, whose buffers no client can be charged for.
    max_unauthenticated: usize,
    /// One permit for each open socket, including the spare slots.
    sockets: Arc<Semaphore>,
    table: Mutex<SlotTable>,
    evictions: Counter,
}

#[derive(Default)]
struct SlotTable {
    authenticated: u32,
    next_position: u64,
    /// The connections that can be evicted, oldest first.
    unauthenticated: BTreeMap<u64, EvictionCandidate>,
}

struct EvictionCandidate {
    since: Instant,
    abort: AbortHandle,
}

impl SlotTable {
    /// Adds an unauthenticated connection and returns its position.
    fn push(&mut self, abort: AbortHandle) -> u64 {
        let since = Instant::now();
        self.next_position += 1;
        let candidate = EvictionCandidate { since, abort };
        self.unauthenticated.insert(self.next_position, candidate);
        self.next_position
    }
}

impl ConnectionSlots {
    /// Creates the slots for `limit` authenticated connections, of which `max_unauthenticated` can
    /// be lent to others. Evictions are counted in `evictions`.
    pub(crate) fn new(
        limit: u32,
        max_unauthenticated: u32,
        evictions: Counter,
    ) -> Arc<ConnectionSlots> {
        let sockets = limit as usize + fd_limit::spare_connections();
        Arc::new(ConnectionSlots {
            limit,
            max_unauthenticated: max_unauthenticated as usize,
            sockets: Arc::new(Semaphore::new(sockets)),
            table: Mutex::default(),
            evictions,
        })
    }

    /// Returns whether no further connection can authenticate.
    pub(crate) fn is_full(&self) -> bool {
        self.table.lock().authenticated >= self.limit
    }

    /// Waits for room for another socket, and evicts a connection if there is none.
    pub(super) async fn acquire(&self) -> OwnedSemaphorePermit {
        while self.table.lock().unauthenticated.len() >= self.max_unauthenticated {
            let retry_at = self.evict_oldest(Instant::now());
            if self.table.lock().unauthenticated.len() >= self.max_unauthenticated {
                tokio::time::sleep_until(retry_at).await;
            }
        }

        loop {
            if let Ok(permit) = self.sockets.clone().try_acquire_owned() {
                return permit;
            }
            let retry_at = self.evict_oldest(Instant::now());
            if let Ok(Ok(permit)) = timeout_at(retry_at, self.sockets.clone().acquire_owned()).await
            {
                return permit;
            }
        }
    }

    /// Evicts the oldest unauthenticated connection if its grace period has ended. Returns the time
    /// of the next attempt.
    fn evict_oldest(&self, now: Instant) -> Instant {
        let mut table = self.table.lock();
        if let Some(oldest) = table.unauthenticated.first_entry() {
            let grace_end = oldest.get().since + EVICTION_GRACE;
            if now < grace_end {
                return grace_end;
            }
            oldest.remove().abort.abort();
            self.evictions.inc();
        }
        now + EVICTION_GRACE
    }

    /// Spawns the task of a new connection. It runs `serve` until that ends or the connection is
    /// evicted, and then releases the slot.
    pub(super) fn spawn<F: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        tasks: &mut JoinSet<()>,
        permit: OwnedSemaphorePermit,
        serve: impl FnOnce(Arc<ConnectionSlot>) -> F,
    ) {
        let (abort, registration) = AbortHandle::new_pair();
        let position = self.table.lock().push(abort.clone());
        let slot = Arc::new(ConnectionSlot {
            slots: self.clone(),
            state: Mutex::new(SlotState::Unauthenticated { position }),
            is_authenticated: AtomicBool::new(false),
            abort,
        });

        let guard = SlotGuard {
            slot: slot.clone(),
            _permit: permit,
        };
        tasks.spawn(Abortable::new(serve(slot), registration).map(move |_| drop(guard)));
    }
}

#[derive(Clone, Copy)]
enum SlotState {
    /// The connection has been evicted if the table no longer contains `position`.
    Unauthenticated {
        position: u64,
    },
    Authenticated,
    Closed,
}

/// The slot of one connection.
pub(crate) struct ConnectionSlot {
    slots: Arc<ConnectionSlots>,
    /// Locked before the table.
    state: Mutex<SlotState>,
    /// A copy of the state that each read of a socket can check without a lock.
    is_authenticated: AtomicBool,
    abort: AbortHandle,
}

impl ConnectionSlot {
    /// Returns the slots of the port.
    pub(crate) fn slots(&self) -> &ConnectionSlots {
        &self.slots
    }

    /// Returns whether the connection counts against the limit.
    pub(crate) fn is_authenticated(&self) -> bool {
        self.is_authenticated.load(Relaxed)
    }

    /// Counts the connection as authenticated, which protects it from eviction.
    pub(crate) fn promote(&self) -> Result<(), PortFullError> {
        let mut state = self.state.lock();
        let limit = self.slots.limit;
        let position = match *state {
            SlotState::Unauthenticated { position } => position,
            SlotState::Authenticated => return Ok(()),
            SlotState::Closed => return Err(PortFullError { limit }),
        };

        let mut table = self.slots.table.lock();
        if table.authenticated >= limit || table.unauthenticated.remove(&position).is_none() {
            return Err(PortFullError { limit });
        }
        table.authenticated += 1;
        *state = SlotState::Authenticated;
        self.is_authenticated.store(true, Relaxed);
        Ok(())
    }

    /// Reverses [`promote`](Self::promote), for a connection whose credential has been revoked.
    pub(crate) fn demote(&self) {
        let mut state = self.state.lock();
        if matches!(*state, SlotState::Authenticated) {
            let mut table = self.slots.table.lock();
            table.authenticated -= 1;
            let position = table.push(self.abort.clone());
            *state = SlotState::Unauthenticated { position };
            self.is_authenticated.store(false, Relaxed);
        }
    }
}

/// The error for a connection that cannot authenticate because the limit is reached.
#[derive(Debug)]
pub(crate) struct PortFullError {
    /// Maximum number of authenticated connections.
    pub(crate) limit: u32,
}

/// Releases a slot on drop. HTTP/2 streams may hold the [`ConnectionSlot`] itself for longer.
struct SlotGuard {
    slot: Arc<ConnectionSlot>,
    _permit: OwnedSemaphorePermit,
}

impl Drop for SlotGuard {
    fn drop(&mut self) {
        let mut state = self.slot.state.lock();
        let mut table = self.slot.slots.table.lock();
        match std::mem::replace(&mut *state, SlotState::Closed) {
            SlotState::Unauthenticated { position } => _ = table.unauthenticated.remove(&position),
            SlotState::Authenticated => table.authenticated -= 1,
            SlotState::Closed => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opens a connection that stays open until it is evicted.
    async fn connect(slots: &Arc<ConnectionSlots>) -> Arc<ConnectionSlot> {
        let mut opened = None;
        let mut tasks = JoinSet::new();
        slots.spawn(&mut tasks, slots.acquire().await, |slot| {
            opened = Some(slot);
            std::future::pending()
        });
        tasks.detach_all();
        opened.unwrap()
    }

    #[tokio::test]
    async fn only_the_oldest_unauthenticated_connection_is_evicted() {
        let slots = ConnectionSlots::new(2, u32::MAX, Counter::default());
        let client = connect(&slots).await;
        client.promote().unwrap();
        let mut silent = Vec::new();
        for _ in 0..fd_limit::spare_connections() + 2 {
            silent.push(connect(&slots).await);
        }

        assert_eq!(slots.evictions.get(), 1);
        assert!(silent[0].promote().is_err());
        silent[1].promote().unwrap();
        assert!(slots.is_full() && silent[2].promote().is_err());

        client.demote();
        silent[2].promote().unwrap();
    }
}
