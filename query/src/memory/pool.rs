//! Who gets how much of the memory of all queries.
//!
//! Steps that can spill share evenly what the others leave, as in DataFusion's `FairSpillPool`. There they share all of it, so the scan below a
//! full sort is refused its next batch; and among many of them a share is less than one batch, which nobody can spill. Here a quarter stays free for
//! steps that cannot spill, and whoever holds little gets it while there is any. Nobody is made to give back: it spills when it next asks.
//! A scan can neither spill nor do with less: it [waits](resize_when_free) for others to end.

use std::fmt;
use std::time::Duration;

use datafusion::common::{Result, human_readable_size, resources_datafusion_err};
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryLimit, MemoryPool, MemoryReservation};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// One of so many parts of the pool is not shared among steps that can spill.
const FREE_PART: usize = 4;
/// One of so many parts is little.
const LITTLE_PART: usize = 16;

/// How long a scan waits at a time. There is no queue: whoever asks for less may come first.
const PATIENCE: Duration = Duration::from_secs(20);
/// The same while nobody gives anything back: those who hold it may be waiting for this scan.
const STANDSTILL: Duration = Duration::from_secs(2);

/// What DataFusion calls the merge of a sort's files. It takes as many at once as it gets room for, so it leaves the free part once it has as much.
const MERGE: &str = "ExternalSorterMerge";

/// The pool of a node.
#[derive(Debug)]
pub(crate) struct Pool {
    bytes: usize,
    taken: Mutex<Taken>,
    given_back: Notify,
}

#[derive(Debug, Default)]
struct Taken {
    /// Steps that can spill.
    spillers: usize,
    /// Their bytes.
    spillable: usize,
    /// Those of all others.
    unspillable: usize,
}

impl Taken {
    fn like(&mut self, reservation: &MemoryReservation) -> &mut usize {
        if reservation.consumer().can_spill() { &mut self.spillable } else { &mut self.unspillable }
    }
}

impl Pool {
    pub(crate) fn new(bytes: usize) -> Pool {
        Pool { bytes, taken: Mutex::default(), given_back: Notify::new() }
    }

    /// By how much it may grow.
    fn room(&self, taken: &Taken, reservation: &MemoryReservation) -> usize {
        let free = self.bytes.saturating_sub(taken.spillable + taken.unspillable);
        if reservation.consumer().name().starts_with(MERGE) {
            let part = self.bytes / FREE_PART;
            return free.saturating_sub(part).max(part.saturating_sub(reservation.size()).min(free));
        }
        if !reservation.consumer().can_spill() {
            return free;
        }
        let shared = self.bytes.saturating_sub(taken.unspillable);
        let share = (shared - shared / FREE_PART) / taken.spillers.max(1);
        let beyond = match reservation.size() {
            0 => free,
            held => (self.bytes / LITTLE_PART).saturating_sub(held).min(free.saturating_sub(shared / FREE_PART)),
        };
        share.saturating_sub(reservation.size()).max(beyond)
    }
}

/// Has a reservation of this pool hold so many bytes, once others have given them back. Fails at once where they are more than there is, else when
/// [`PATIENCE`] or the time that is `left` would be over.
pub(crate) async fn resize_when_free(pool: &dyn MemoryPool, reservation: &MemoryReservation, bytes: usize, left: Duration) -> Result<()> {
    let Some(pool) = pool.downcast_ref::<Pool>().filter(|pool| bytes <= pool.bytes) else { return reservation.try_resize(bytes) };
    // The asker is to hear what was lacking, not that time is over.
    let end = Instant::now() + PATIENCE.min(left - left / 8);
    loop {
        let given_back = pool.given_back.notified();
        let Err(refused) = reservation.try_resize(bytes) else { return Ok(()) };
        let now = Instant::now();
        if now >= end || timeout_at(end.min(now + STANDSTILL), given_back).await.is_err() {
            return Err(refused);
        }
    }
}

impl MemoryPool for Pool {
    fn name(&self) -> &str {
        "query_memory_bytes"
    }

    fn register(&self, consumer: &MemoryConsumer) {
        self.taken.lock().spillers += usize::from(consumer.can_spill());
    }

    fn unregister(&self, consumer: &MemoryConsumer) {
        self.taken.lock().spillers -= usize::from(consumer.can_spill());
    }

    fn grow(&self, reservation: &MemoryReservation, bytes: usize) {
        *self.taken.lock().like(reservation) += bytes;
    }

    fn shrink(&self, reservation: &MemoryReservation, bytes: usize) {
        *self.taken.lock().like(reservation) -= bytes;
        self.given_back.notify_waiters();
    }

    fn try_grow(&self, reservation: &MemoryReservation, bytes: usize) -> Result<()> {
        let mut taken = self.taken.lock();
        let room = self.room(&taken, reservation);
        if bytes <= room {
            *taken.like(reservation) += bytes;
            return Ok(());
        }
        let [held, wanted, room] = [reservation.size(), bytes, room].map(human_readable_size);
        let step = reservation.consumer().name();
        Err(resources_datafusion_err!(
            "{step} holds {held} and wants {wanted} more, but gets {room} of {self}: ask for less, or raise that"
        ))
    }

    fn reserved(&self) -> usize {
        let taken = self.taken.lock();
        taken.spillable + taken.unspillable
    }

    fn memory_limit(&self) -> MemoryLimit {
        MemoryLimit::Finite(self.bytes)
    }
}

impl fmt::Display for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name(), human_readable_size(self.bytes))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::FutureExt;

    use super::*;

    fn steps<const N: usize>(pool: &Arc<dyn MemoryPool>, can_spill: bool) -> [MemoryReservation; N] {
        [(); N].map(|()| MemoryConsumer::new("step").with_can_spill(can_spill).register(pool))
    }

    #[test]
    fn sorts_that_are_full_leave_room_for_their_scan() {
        let pool: Arc<dyn MemoryPool> = Arc::new(Pool::new(1_600));
        let (sorts, [scan]) = (steps::<2>(&pool, true), steps(&pool, false));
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
    async fn a_scan_waits_for_others_to_end_but_not_for_those_who_stand_still() {
        let pool: Arc<dyn MemoryPool> = Arc::new(Pool::new(1_000));
        let [first, second, third] = steps(&pool, false);
        let left = 10 * PATIENCE;
        first.grow(900);
        assert!(matches!(resize_when_free(&*pool, &second, 1_001, left).now_or_never(), Some(Err(_))));
        let mut waiting = Box::pin(resize_when_free(&*pool, &second, 600, left));
        for _ in 0..4 {
            assert!(futures::poll!(&mut waiting).is_pending());
            first.shrink(125);
        }
        assert!(waiting.await.is_ok());
        assert!(resize_when_free(&*pool, &third, 1, left).await.is_err());
        assert_eq!(pool.reserved(), 1_000);
    }

    #[test]
    fn one_of_many_gets_a_batch_that_is_more_than_its_share() {
        let pool: Arc<dyn MemoryPool> = Arc::new(Pool::new(1_600));
        let sorts = steps::<100>(&pool, true);
        while sorts[0].try_grow(20).is_ok() {}
        assert_eq!(sorts[0].size(), 100);
        assert!(sorts[1].try_grow(1_400).is_ok());
        assert!(sorts[2].try_grow(101).is_err());
    }
}
