//! The connection limit of a client port (decision 0048).
//!
//! Only authenticated connections count against the limit. The others use the slots that are free,
//! and a few spare ones. When all slots are taken, the connection that has been unauthenticated for
//! longest is evicted, so such connections can neither displace clients nor lock them out.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use crate::os::fd_limit;

/// Time for which a new connection cannot be evicted, so that a flood does not remove it before its
/// first bytes arrive.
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
    eviction: Arc<Notify>,
}

impl SlotTable {
    /// Adds an unauthenticated connection and returns its position.
    fn push(&mut self, eviction: Arc<Notify>) -> u64 {
        let since = Instant::now();
        self.next_position += 1;
        let candidate = EvictionCandidate { since, eviction };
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
            oldest.remove().eviction.notify_one();
            self.evictions.inc();
        }
        now + EVICTION_GRACE
    }

    /// Spawns the task of a new connection. It runs `serve` until that ends or the connection is
    /// evicted, and then releases the slot.
    ///
    /// An evicted task is polled once more, and stays if it authenticates. On a busy node, a request
    /// may have waited in its socket for the whole grace period.
    pub(super) fn spawn<F: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        tasks: &mut JoinSet<()>,
        permit: OwnedSemaphorePermit,
        serve: impl FnOnce(Arc<ConnectionSlot>) -> F,
    ) {
        let eviction = Arc::new(Notify::new());
        let position = self.table.lock().push(eviction.clone());
        let slot = Arc::new(ConnectionSlot {
            slots: self.clone(),
            state: Mutex::new(SlotState::Unauthenticated { position }),
            is_authenticated: AtomicBool::new(false),
            eviction,
        });

        let guard = SlotGuard {
            slot: slot.clone(),
            _permit: permit,
        };
        // On the heap, because the task would otherwise hold the large future twice.
        let mut serving = Box::pin(serve(slot));
        tasks.spawn(async move {
            let guard = guard;
            loop {
                tokio::select! {
                    biased;
                    () = &mut serving => break,
                    () = guard.slot.eviction.notified() => {}
                }
                if !guard.slot.is_authenticated() {
                    break;
                }
            }
            // The socket must be closed before its permit is released.
            drop(serving);
        });
    }
}

#[derive(Clone, Copy)]
enum SlotState {
    /// The connection is being evicted if the table no longer contains `position`.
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
    eviction: Arc<Notify>,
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
        if table.authenticated >= limit {
            return Err(PortFullError { limit });
        }
        table.unauthenticated.remove(&position);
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
            let position = table.push(self.eviction.clone());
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
        assert!(silent[0].promote().is_err(), "its task has ended");
        silent[1].promote().unwrap();
        assert!(slots.is_full() && silent[2].promote().is_err());

        client.demote();
        silent[2].promote().unwrap();
    }

    #[tokio::test]
    async fn evicted_connection_stays_if_its_request_has_arrived() {
        let slots = ConnectionSlots::new(2, u32::MAX, Counter::default());
        let (reply, replied) = tokio::sync::oneshot::channel();
        let mut tasks = JoinSet::new();
        slots.spawn(&mut tasks, slots.acquire().await, |slot| async move {
            slot.promote().unwrap();
            tokio::task::yield_now().await;
            reply.send(()).unwrap();
        });

        // The task has not run yet.
        slots.evict_oldest(Instant::now() + EVICTION_GRACE);
        assert_eq!(slots.evictions.get(), 1);
        replied.await.unwrap();
    }
}
