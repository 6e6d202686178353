//! The memory pool shared by all queries of a node.
//!
//! As in DataFusion's `FairSpillPool`, memory that is not reserved by unspillable operators is
//! divided evenly among those that can spill. `FairSpillPool` divides all of it, so the scan below
//! a full sort is denied its next batch; and with many spilling operators a share is smaller than
//! one batch, which cannot be spilled. This pool keeps a quarter free for operators that cannot
//! spill, and grants small reservations while any memory is left.
//!
//! Memory is never revoked: an operator spills when its next request fails. A scan can neither
//! spill nor run with less memory, so it [waits](resize_when_free) for others to finish. Any other
//! operator fails its query, which then [waits](MemoryRetry) and starts again.
//!
//! The queries of one scoped token are subject to the same rules a second time, within
//! [half of the pool](MemoryShare). Its unread results get half of what those of others leave.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use datafusion::common::{Result, human_readable_size, resources_datafusion_err};
use datafusion::execution::memory_pool::{
    MemoryConsumer, MemoryLimit, MemoryPool, MemoryReservation,
};
use parking_lot::Mutex;
use sql::runtime::accounting::{MemoryAccount, total_used_bytes};
use sql::runtime::cancel::QueryCancellation;
use tokio::sync::{Notify, OwnedMutexGuard};
use tokio::time::{Instant, timeout, timeout_at};

/// The pool size divided by this number is withheld from operators that can spill.
const HEADROOM_DIVISOR: usize = 4;
/// A reservation up to the pool size divided by this number counts as small.
const SMALL_RESERVATION_DIVISOR: usize = 16;

/// The pool size divided by this number is the most that one scoped token may reserve.
pub(crate) const SHARE_DIVISOR: usize = 2;

/// Maximum time that a scan waits for one reservation. There is no queue, so a smaller request may
/// overtake it.
const MAX_WAIT: Duration = Duration::from_secs(20);
/// Maximum wait while no memory is released, because the holders may themselves be waiting for this
/// scan.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of restarts with enough free memory after which a query is considered too large for the
/// node. The first needs half of the pool to be free, and each further one halves the usage.
const MAX_IDLE_RESTARTS: u32 = 3;
/// Interval at which a query that waits to restart checks the usage.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// DataFusion's consumer name for the merge of a sort's spill files. The merge opens as many files
/// as it gets memory for, so it may not use the headroom once it holds that much.
const SORT_MERGE_CONSUMER: &str = "ExternalSorterMerge";

/// The consumer name for the rows that a client has not received yet.
pub(super) const RESULT_CONSUMER: &str = "the unread result";

/// A node's query memory pool.
#[derive(Debug)]
pub(crate) struct QueryMemoryPool {
    capacity: usize,
    state: Mutex<PoolState>,
    released: Notify,
    /// Held by the one query that may restart after running out of memory.
    restart_turn: Arc<tokio::sync::Mutex<()>>,
}

/// The reservations of one scoped token. With a limit for them, its idle cursors cannot leave other
/// customers without memory.
#[derive(Debug, Default)]
pub(crate) struct MemoryShare(Mutex<PoolUsage>);

#[derive(Debug, Default)]
struct PoolState {
    total: PoolUsage,
    /// The queries that have a share. A thread's memory account names the one that it works for.
    queries: Vec<(Weak<QueryCancellation>, Arc<MemoryShare>)>,
    /// The shares of their consumers, by id.
    consumers: HashMap<usize, Arc<MemoryShare>>,
}

impl PoolState {
    /// Applies `change` to the total, and to the share of `consumer` if it has one.
    fn update(&mut self, consumer: &MemoryConsumer, change: impl Fn(&mut PoolUsage)) {
        change(&mut self.total);
        if let Some(share) = self.consumers.get(&consumer.id()) {
            change(&mut share.0.lock());
        }
    }

    /// Returns the share of the query that the current thread works for.
    fn current_share(&self) -> Option<Arc<MemoryShare>> {
        let account = MemoryAccount::current();
        let current = account.cancellation()?;
        let mut queries = self.queries.iter();
        let (_, share) = queries.find(|(query, _)| std::ptr::eq(query.as_ptr(), current))?;
        Some(share.clone())
    }
}

#[derive(Debug, Default)]
struct PoolUsage {
    /// Number of registered consumers that can spill.
    spillable_consumers: usize,
    /// Bytes reserved by consumers that can spill.
    spillable: usize,
    /// Bytes reserved by the other operators.
    unspillable: usize,
    /// Bytes of unread results, which their clients may keep for any time.
    results: usize,
}

impl PoolUsage {
    fn counter_for(&mut self, reservation: &MemoryReservation) -> &mut usize {
        if reservation.consumer().can_spill() {
            &mut self.spillable
        } else if reservation.consumer().name() == RESULT_CONSUMER {
            &mut self.results
        } else {
            &mut self.unspillable
        }
    }

    fn reserved(&self) -> usize {
        self.spillable + self.unspillable + self.results
    }

    /// Returns the number of bytes by which `reservation` may grow within `capacity`.
    fn available_for(&self, reservation: &MemoryReservation, capacity: usize) -> usize {
        let free = capacity.saturating_sub(self.reserved());

        if reservation
            .consumer()
            .name()
            .starts_with(SORT_MERGE_CONSUMER)
        {
            let headroom = capacity / HEADROOM_DIVISOR;
            return free
                .saturating_sub(headroom)
                .max(headroom.saturating_sub(reservation.size()).min(free));
        }
        if !reservation.consumer().can_spill() {
            return free;
        }

        let shared = capacity.saturating_sub(self.unspillable + self.results);
        let share = (shared - shared / HEADROOM_DIVISOR) / self.spillable_consumers.max(1);
        let small_allowance = match reservation.size() {
            0 => free,
            held => (capacity / SMALL_RESERVATION_DIVISOR)
                .saturating_sub(held)
                .min(free.saturating_sub(shared / HEADROOM_DIVISOR)),
        };
        share
            .saturating_sub(reservation.size())
            .max(small_allowance)
    }
}

impl QueryMemoryPool {
    pub(crate) fn new(capacity: usize) -> QueryMemoryPool {
        QueryMemoryPool {
            capacity,
            state: Mutex::default(),
            released: Notify::new(),
            restart_turn: Arc::default(),
        }
    }

    /// Waits until all queries together reserve and use at most `bytes`.
    async fn wait_for_usage(&self, bytes: usize) {
        while self.reserved() > bytes || total_used_bytes() > bytes {
            tokio::time::sleep(IDLE_POLL_INTERVAL).await;
        }
    }

    /// Charges the reservations of the query of `cancellation` to `share`.
    pub(crate) fn attach(&self, cancellation: &Arc<QueryCancellation>, share: Arc<MemoryShare>) {
        let queries = &mut self.state.lock().queries;
        queries.retain(|(query, _)| query.strong_count() > 0);
        queries.push((Arc::downgrade(cancellation), share));
    }
}

/// Resizes `reservation` to `bytes`, waiting for other consumers to release memory if necessary.
///
/// Fails immediately if `bytes` exceeds the pool size. Otherwise fails after [`MAX_WAIT`], after
/// [`STALL_TIMEOUT`] without progress, or shortly before `time_remaining` runs out.
pub(crate) async fn resize_when_free(
    pool: &dyn MemoryPool,
    reservation: &MemoryReservation,
    bytes: usize,
    time_remaining: Duration,
) -> Result<()> {
    let Some(pool) = pool
        .downcast_ref::<QueryMemoryPool>()
        .filter(|pool| bytes <= pool.capacity)
    else {
        return reservation.try_resize(bytes);
    };

    // Stop before the deadline, so that the client gets a memory error rather than a timeout.
    let deadline = Instant::now() + MAX_WAIT.min(time_remaining - time_remaining / 8);
    loop {
        let released = pool.released.notified();
        let Err(error) = reservation.try_resize(bytes) else {
            return Ok(());
        };
        let now = Instant::now();
        if now >= deadline
            || timeout_at(deadline.min(now + STALL_TIMEOUT), released)
                .await
                .is_err()
        {
            return Err(error);
        }
    }
}

/// The restarts of one query that ran out of memory while others were running.
///
/// Such queries restart one at a time, in the order of their failures, so that they do not take the
/// memory from each other again. The turn ends when this value is dropped.
#[derive(Default)]
pub(crate) struct MemoryRetry {
    turn: Option<OwnedMutexGuard<()>>,
    idle_restarts: u32,
}

impl MemoryRetry {
    /// Waits for the query's turn, and then for free memory, but at most [`MAX_WAIT`] for the
    /// latter. Returns `false` if the query should fail instead, at the latest at `deadline`.
    pub(crate) async fn wait(&mut self, pool: &dyn MemoryPool, deadline: Instant) -> bool {
        let Some(pool) = pool.downcast_ref::<QueryMemoryPool>() else {
            return false;
        };
        if self.idle_restarts == MAX_IDLE_RESTARTS || Instant::now() >= deadline {
            return false;
        }

        let wait = async {
            if self.turn.is_none() {
                self.turn = Some(pool.restart_turn.clone().lock_owned().await);
            }
            let max_usage = pool.capacity >> (1 + self.idle_restarts);
            let is_idle = timeout(MAX_WAIT, pool.wait_for_usage(max_usage))
                .await
                .is_ok();
            self.idle_restarts += u32::from(is_idle);
        };
        timeout_at(deadline, wait).await.is_ok()
    }
}

impl MemoryPool for QueryMemoryPool {
    fn name(&self) -> &str {
        "query_memory_bytes"
    }

    fn register(&self, consumer: &MemoryConsumer) {
        let mut state = self.state.lock();
        if let Some(share) = state.current_share() {
            state.consumers.insert(consumer.id(), share);
        }
        let spillable = usize::from(consumer.can_spill());
        state.update(consumer, |usage| usage.spillable_consumers += spillable);
    }

    fn unregister(&self, consumer: &MemoryConsumer) {
        let mut state = self.state.lock();
        let spillable = usize::from(consumer.can_spill());
        state.update(consumer, |usage| usage.spillable_consumers -= spillable);
        state.consumers.remove(&consumer.id());
    }

    fn grow(&self, reservation: &MemoryReservation, bytes: usize) {
        let add = |usage: &mut PoolUsage| *usage.counter_for(reservation) += bytes;
        self.state.lock().update(reservation.consumer(), add);
    }

    fn shrink(&self, reservation: &MemoryReservation, bytes: usize) {
        let subtract = |usage: &mut PoolUsage| *usage.counter_for(reservation) -= bytes;
        self.state.lock().update(reservation.consumer(), subtract);
        self.released.notify_waiters();
    }

    fn try_grow(&self, reservation: &MemoryReservation, bytes: usize) -> Result<()> {
        let consumer = reservation.consumer();
        let mut state = self.state.lock();
        let in_pool = state.total.available_for(reservation, self.capacity);
        let in_share = state
            .consumers
            .get(&consumer.id())
            .map_or(in_pool, |share| {
                let usage = share.0.lock();
                let in_share = usage.available_for(reservation, self.capacity / SHARE_DIVISOR);
                if consumer.name() != RESULT_CONSUMER {
                    return in_share;
                }
                let left = self
                    .capacity
                    .saturating_sub(state.total.results - usage.results);
                in_share.min((left / SHARE_DIVISOR).saturating_sub(usage.results))
            });
        let available = in_pool.min(in_share);
        if bytes <= available {
            state.update(consumer, |usage| *usage.counter_for(reservation) += bytes);
            return Ok(());
        }

        let [held, requested, available] =
            [reservation.size(), bytes, available].map(human_readable_size);
        let consumer = consumer.name();
        let recipient = if in_share < in_pool {
            " to a token with a scope, which may use half"
        } else {
            ""
        };
        let results = match state.total.results {
            bytes if bytes < self.capacity / SMALL_RESERVATION_DIVISOR => String::new(),
            bytes => format!(
                " (idle cursors and other unread results hold {})",
                human_readable_size(bytes)
            ),
        };
        Err(resources_datafusion_err!(
            "{consumer} holds {held} and requested {requested} more, but only {available} of \
             {self} is available{recipient}{results}: narrow the query, or raise that setting"
        ))
    }

    fn reserved(&self) -> usize {
        self.state.lock().total.reserved()
    }

    fn memory_limit(&self) -> MemoryLimit {
        MemoryLimit::Finite(self.capacity)
    }
}

impl fmt::Display for QueryMemoryPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} ({})",
            self.name(),
            human_readable_size(self.capacity)
        )
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn reservations<const N: usize>(
        pool: &Arc<dyn MemoryPool>,
        can_spill: bool,
    ) -> [MemoryReservation; N] {
        [(); N].map(|()| {
            MemoryConsumer::new("operator")
                .with_can_spill(can_spill)
                .register(pool)
        })
    }

    #[test]
    fn full_sorts_leave_memory_for_their_scan() {
        let pool: Arc<dyn MemoryPool> = Arc::new(QueryMemoryPool::new(1_600));
        let sorts = reservations::<2>(&pool, true);
        let [scan] = reservations(&pool, false);
        for sort in &sorts {
            while sort.try_grow(10).is_ok() {}
            assert_eq!(sort.size(), 600);
        }
        assert!(scan.try_grow(400).is_ok());
        assert!(scan.try_grow(1).is_err());
        drop(sorts);
        assert_eq!(pool.reserved(), 400);
    }

    #[tokio::test]
    async fn scan_waits_only_while_memory_is_being_released() {
        let pool: Arc<dyn MemoryPool> = Arc::new(QueryMemoryPool::new(1_000));
        let [first, second, third] = reservations(&pool, false);
        let time_remaining = 10 * MAX_WAIT;
        first.grow(900);
        assert!(matches!(
            resize_when_free(&*pool, &second, 1_001, time_remaining).now_or_never(),
            Some(Err(_))
        ));
        let mut waiting = Box::pin(resize_when_free(&*pool, &second, 600, time_remaining));
        for _ in 0..4 {
            assert!(futures::poll!(&mut waiting).is_pending());
            first.shrink(125);
        }
        assert!(waiting.await.is_ok());
        assert!(
            resize_when_free(&*pool, &third, 1, time_remaining)
                .await
                .is_err()
        );
        assert_eq!(pool.reserved(), 1_000);
    }

    #[tokio::test]
    async fn queries_restart_one_at_a_time_once_the_pool_is_idle() {
        let pool: Arc<dyn MemoryPool> = Arc::new(QueryMemoryPool::new(1_000));
        let [other] = reservations(&pool, false);
        let deadline = Instant::now() + 10 * MAX_WAIT;
        let mut first = MemoryRetry::default();
        let mut second = MemoryRetry::default();

        other.grow(900);
        assert_eq!(first.wait(&*pool, deadline).now_or_never(), None);
        other.free();
        assert_eq!(second.wait(&*pool, deadline).now_or_never(), None);
        for _ in 0..MAX_IDLE_RESTARTS {
            assert!(first.wait(&*pool, deadline).await);
        }
        assert!(!first.wait(&*pool, deadline).await);

        drop(first);
        assert!(second.wait(&*pool, deadline).await);
    }

    #[test]
    fn first_batch_may_exceed_the_fair_share() {
        let pool: Arc<dyn MemoryPool> = Arc::new(QueryMemoryPool::new(1_600));
        let sorts = reservations::<100>(&pool, true);
        while sorts[0].try_grow(20).is_ok() {}
        assert_eq!(sorts[0].size(), 100);
        assert!(sorts[1].try_grow(1_400).is_ok());
        assert!(sorts[2].try_grow(101).is_err());
    }
}
