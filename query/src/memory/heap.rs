//! What queries really hold, whether they tell the memory pool or not (docs/decisions/0015-the-allocator-counts-what-queries-hold.md).
//!
//! A query has an account where it was asked, and each of its tasks on another node. What a thread allocates while it works for it is booked there, and is taken off again by whoever frees it: the
//! program's allocator keeps a [`Tag`] with each allocation, from [`taken`] for [`given_back`]. Where all accounts together are far above the pool's
//! bound, those that grow fail at their next [`check`].
//!
//! It refuses no allocation and makes nothing spill: that is the pool's. Without such an allocator all accounts are empty.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicIsize, AtomicU32, AtomicUsize};
use std::sync::{Arc, OnceLock};

use datafusion::common::Result;
use datafusion::execution::SendableRecordBatchStream;
use datafusion::execution::memory_pool::{MemoryLimit, MemoryPool};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use futures::{StreamExt, future, stream};

use crate::error::Error;
use crate::stop::Stop;

/// Accounts that may be open at once.
const SLOTS: usize = 1 << 14;
/// What queries may hold beside the pool's bound at least; else it is as much again.
const MIN_BESIDE_BYTES: usize = 512 << 20;
/// What a thread adds up by itself before it books it.
const UNBOOKED_BYTES: usize = 256 << 10;
/// By how much an account has grown when all are looked at again.
const LOOK_BYTES: usize = 4 << 20;
/// One of so many parts of what all may hold is not for the largest.
const SOONER_PART: usize = 16;

/// Whose an allocation is: the number of an account, which is not given again before 2³² others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tag(u32);

const NOBODY: Tag = Tag(0);

/// Where the allocator finds an account without a lock, also one that is closed.
struct Slot {
    tag: AtomicU32,
    bytes: AtomicIsize,
}

static LEDGER: [Slot; SLOTS] = [const { Slot { tag: AtomicU32::new(NOBODY.0), bytes: AtomicIsize::new(0) } }; SLOTS];

thread_local! {
    /// For the allocator: these need no memory and no destructor.
    static WORKS_FOR: Cell<Tag> = const { Cell::new(NOBODY) };
    static UNBOOKED: Cell<isize> = const { Cell::new(0) };
    /// The account of `WORKS_FOR`, for all others.
    static ACCOUNT: RefCell<Option<Arc<Account>>> = const { RefCell::new(None) };
}

/// This thread has allocated so many bytes. Neither allocates nor panics.
#[inline]
pub fn taken(bytes: usize) -> Tag {
    let tag = WORKS_FOR.get();
    if tag != NOBODY {
        tag.change(bytes.cast_signed());
    }
    tag
}

/// This thread has freed so many bytes, which were [`taken`] with this tag. Neither allocates nor panics.
#[inline]
pub fn given_back(tag: Tag, bytes: usize) {
    if tag != NOBODY {
        tag.change(bytes.cast_signed().wrapping_neg());
    }
}

impl Tag {
    fn slot(self) -> &'static Slot {
        &LEDGER[self.0 as usize % SLOTS]
    }

    #[inline]
    fn change(self, bytes: isize) {
        if self != WORKS_FOR.get() {
            return self.book(bytes);
        }
        UNBOOKED.set(UNBOOKED.get().wrapping_add(bytes));
        if UNBOOKED.get().unsigned_abs() > UNBOOKED_BYTES {
            self.book(UNBOOKED.take());
        }
    }

    /// What outlives its account, in a cache, is nobody's.
    fn book(self, bytes: isize) {
        if self != NOBODY && self.slot().tag.load(Relaxed) == self.0 {
            self.slot().bytes.fetch_add(bytes, Relaxed);
        }
    }
}

impl Slot {
    /// Threads book in any order: one may have freed what another has not booked yet.
    fn held(&self) -> usize {
        self.bytes.load(Relaxed).max(0).cast_unsigned()
    }
}

/// Open for as long as a stream or a task works for it.
struct Account {
    tag: Tag,
    /// Bytes that all accounts may hold.
    most: usize,
    /// The least that it has held since all were last looked at for it.
    looked_at: AtomicUsize,
    /// Why it may not go on. That stays so: the planner reads over a constant that has failed.
    over: OnceLock<String>,
    /// Of its query.
    stop: Arc<Stop>,
}

impl Account {
    fn open(most: usize, stop: Arc<Stop>) -> std::result::Result<Arc<Account>, Error> {
        static NEXT: AtomicU32 = AtomicU32::new(1);
        let is_free = |tag: &Tag| *tag != NOBODY && tag.slot().tag.compare_exchange(NOBODY.0, tag.0, Relaxed, Relaxed).is_ok();
        let tag = (0..SLOTS).map(|_| Tag(NEXT.fetch_add(1, Relaxed))).find(is_free).ok_or(Error::TooMany { limit: SLOTS })?;
        tag.slot().bytes.store(0, Relaxed);
        Ok(Arc::new(Account { tag, most, looked_at: AtomicUsize::new(0), over: OnceLock::new(), stop }))
    }

    /// Whoever grows fails, as those that have grown before may be waiting for their readers; the largest a little sooner, as it is mostly the cause.
    fn check(&self) -> std::result::Result<(), String> {
        if let Some(why) = self.over.get() {
            return Err(why.clone());
        }
        let own = self.tag.slot().held();
        let looked_at = self.looked_at.load(Relaxed);
        if own < looked_at {
            self.looked_at.store(own, Relaxed);
        }
        if own < looked_at + LOOK_BYTES {
            return Ok(());
        }
        let (largest, all) = open().fold((0, 0), |(largest, all), held| (held.max(largest), all + held));
        if all <= self.most - if own >= largest { self.most / SOONER_PART } else { 0 } {
            self.looked_at.store(own, Relaxed);
            return Ok(());
        }
        let [own, all, most] = [own, all, self.most].map(|bytes| bytes >> 20);
        let held = format!("a part of it holds {own} MiB, all queries of the node {all} MiB, of {most} MiB at most");
        Err(self.over.get_or_init(|| format!("{held}: ask for fewer rows or groups, or raise query_memory_bytes")).clone())
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.tag.slot().tag.store(NOBODY.0, Relaxed);
    }
}

/// What each open account holds.
fn open() -> impl Iterator<Item = usize> {
    LEDGER.iter().filter(|slot| slot.tag.load(Relaxed) != NOBODY.0).map(Slot::held)
}

/// Bytes that all plans of this process hold that are running.
pub(crate) fn held() -> usize {
    open().sum()
}

/// Whether the plan that this thread works for may go on; else who holds how much.
pub(crate) fn check() -> std::result::Result<(), String> {
    ACCOUNT.with_borrow(|account| account.as_ref().map_or(Ok(()), |account| account.check()))
}

/// Whom some work is done for, if anybody.
#[derive(Clone)]
pub(crate) struct Payer(Option<Arc<Account>>);

impl Payer {
    /// The one that this thread works for now.
    pub(crate) fn current() -> Payer {
        Payer(ACCOUNT.with_borrow(Clone::clone))
    }

    /// The same, else a new one for the query of `stop`, with the bound of this pool.
    pub(crate) fn current_or_new(pool: &dyn MemoryPool, stop: &Arc<Stop>) -> std::result::Result<Payer, Error> {
        match (Payer::current(), pool.memory_limit()) {
            (Payer(None), MemoryLimit::Finite(bound)) => {
                Ok(Payer(Some(Account::open(bound.saturating_add(bound.max(MIN_BESIDE_BYTES)), stop.clone())?)))
            }
            (current, _) => Ok(current),
        }
    }

    /// Until when its query may run.
    pub(crate) fn stop(&self) -> Option<&Stop> {
        self.0.as_ref().map(|account| &*account.stop)
    }

    /// Does the work for it.
    pub(crate) fn pays<T>(&self, work: impl FnOnce() -> T) -> T {
        let _back = Back(work_for(self.0.clone()));
        work()
    }

    /// The same for all that a task does.
    pub(crate) async fn pays_task<F: Future>(self, task: F) -> F::Output {
        let mut task = pin!(task);
        future::poll_fn(|context| self.pays(|| task.as_mut().poll(context))).await
    }

    /// The same for the rows of a plan, from their beginning.
    pub(crate) fn pays_rows(self, begin: impl FnOnce() -> Result<SendableRecordBatchStream>) -> Result<SendableRecordBatchStream> {
        let mut rows = self.pays(begin)?;
        let schema = rows.schema();
        Ok(Box::pin(RecordBatchStreamAdapter::new(schema, stream::poll_fn(move |context| self.pays(|| rows.poll_next_unpin(context))))))
    }
}

/// Has this thread work for another account; gives the one before.
fn work_for(account: Option<Arc<Account>>) -> Option<Arc<Account>> {
    WORKS_FOR.replace(account.as_ref().map_or(NOBODY, |account| account.tag)).book(UNBOOKED.take());
    ACCOUNT.replace(account)
}

/// Goes back to an account, also after a panic.
struct Back(Option<Arc<Account>>);

impl Drop for Back {
    fn drop(&mut self) {
        work_for(self.0.take());
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    const MIB: usize = 1 << 20;

    /// All accounts of the process are added up.
    static ALONE: Mutex<()> = Mutex::new(());

    fn payer(most: usize) -> Payer {
        Payer(Some(Account::open(most, Stop::after(1, std::time::Duration::ZERO)).unwrap()))
    }

    fn grown(payer: &Payer, bytes: usize) -> std::result::Result<(), String> {
        payer.pays(|| (taken(bytes), check()).1)
    }

    #[test]
    fn bytes_are_of_whom_they_were_taken_for_whoever_gives_them_back() {
        let _alone = ALONE.lock();
        let (first, second) = (payer(MIB), payer(MIB));
        let (outer, inner) = first.pays(|| (taken(100), second.pays(|| taken(30))));
        assert_eq!((outer.slot().held(), inner.slot().held(), taken(5)), (100, 30, NOBODY));
        second.pays(|| given_back(outer, 40));
        std::thread::spawn(move || given_back(inner, 30)).join().unwrap();
        assert_eq!((outer.slot().held(), inner.slot().held(), held()), (60, 0, 60));
    }

    #[test]
    fn what_outlives_its_account_is_not_taken_from_the_next_in_that_place() {
        let _alone = ALONE.lock();
        let cached = payer(MIB).pays(|| taken(100));
        assert_eq!(held(), 0);
        let place = |payer: &Payer| payer.0.as_ref().unwrap().tag.0 as usize % SLOTS;
        let next = std::iter::repeat_with(|| payer(MIB)).find(|next| place(next) == cached.0 as usize % SLOTS).unwrap();
        next.pays(|| taken(500));
        given_back(cached, 100);
        assert_eq!(held(), 500);
    }

    #[test]
    fn near_the_bound_the_large_one_fails_and_the_small_one_goes_on() {
        let _alone = ALONE.lock();
        let (large, small) = (payer(100 * MIB), payer(100 * MIB));
        assert!(grown(&large, 80 * MIB).is_ok());
        assert!(grown(&small, 15 * MIB).is_ok());
        assert!(grown(&large, 4 * MIB).is_err());
        drop(large);
        assert!(grown(&small, 70 * MIB).is_ok());
    }

    #[test]
    fn beside_a_large_one_that_waits_nobody_grows_beyond_the_bound() {
        let _alone = ALONE.lock();
        let [waiting, next, tiny] = [(); 3].map(|()| payer(100 * MIB));
        assert!(grown(&waiting, 90 * MIB).is_ok());
        assert!(grown(&next, 11 * MIB).is_err());
        assert!(grown(&tiny, MIB).is_ok());
    }
}
