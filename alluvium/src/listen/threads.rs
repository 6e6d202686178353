//! The threads of the connections: one a core, and under a crowd of requests each wakes up on its own.
//!
//! Where few cores are nearly full, Linux wakes a thread beside the one that woke it and does not look for an idle core: two of these take
//! turns on one core while the other has nothing to do. So a thread is bound to its core while it sleeps, and only then: at work the
//! system may move it, and the threads that it starts inherit no bond. See `docs/decisions/0018`.

use std::cell::Cell;
use std::io;
use std::thread::{self, ThreadId};

use parking_lot::Mutex;
use storage::urgency::Urgency;
use tokio::runtime::{Builder, Handle, Runtime};

use crate::system::Cores;

/// Among more cores an idle one is the rule, and better than a thread's own on which a flush or a query may run.
const FEW_CORES: usize = 4;
/// Requests between two sleeps of a thread that make a crowd. A single client is served sooner by whichever core is free.
const CROWD: u32 = 4;
/// Sleeps after a crowd in which a thread is bound.
const BOUND_SLEEPS: u32 = 16;

static HOMES: Mutex<Homes> = Mutex::new(Homes(Vec::new()));

thread_local! {
    /// Since this thread slept.
    static REQUESTS: Cell<u32> = const { Cell::new(0) };
    static BOUND_SLEEPS_LEFT: Cell<u32> = const { Cell::new(0) };
    static IS_BOUND: Cell<bool> = const { Cell::new(false) };
}

/// The runtime that a node's clients are answered on. An error: the system has no thread or file to give.
pub(crate) fn runtime() -> io::Result<Runtime> {
    let mut builder = Builder::new_multi_thread();
    builder.thread_name("alluvium").on_thread_start(|| Urgency::OneAtATime.take()).enable_all();
    builder.on_thread_park(before_sleep).on_thread_unpark(after_sleep).build()
}

/// Notes that the calling thread has taken a request.
pub(super) fn note_request() {
    REQUESTS.set(REQUESTS.get().saturating_add(1));
}

fn before_sleep() {
    let left = if REQUESTS.take() >= CROWD { BOUND_SLEEPS } else { BOUND_SLEEPS_LEFT.get() };
    BOUND_SLEEPS_LEFT.set(left.saturating_sub(1));
    // Where the system does not let it, the thread wakes wherever it is put: slower, never wrong.
    IS_BOUND.set(left > 0 && bind().unwrap_or(false));
}

fn after_sleep() {
    if IS_BOUND.take()
        && let Err(error) = Cores::of_the_process().and_then(|cores| cores.take())
    {
        tracing::debug!(%error, "a thread could not be given its cores back");
    }
}

/// Binds the calling thread to its core; whether it has one. The process's cores are asked for each time: an operator may change them.
fn bind() -> io::Result<bool> {
    let threads = Handle::current().metrics().num_workers();
    if !(2..=FEW_CORES).contains(&threads) {
        return Ok(false);
    }
    let (allowed, home) = (Cores::of_the_process()?, HOMES.lock().of(thread::current().id(), threads));
    // A container with a share of many cores has none of its own.
    if let Some(home) = allowed.nth(home).filter(|_| allowed.count() == threads) {
        return home.take().map(|()| true);
    }
    // A thread that has once named its cores does not get those that its container was given since.
    if Cores::of_this_thread()? != allowed {
        allowed.take()?;
    }
    Ok(false)
}

/// Which thread has which core; the one that asked last, last.
struct Homes(Vec<(ThreadId, usize)>);

impl Homes {
    /// A thread's among so many cores. One that blocks hands its work to a new thread: that gets the core not asked for the longest.
    fn of(&mut self, thread: ThreadId, cores: usize) -> usize {
        let home = match self.0.iter().position(|(known, _)| *known == thread) {
            None if self.0.len() < cores => self.0.len(),
            known => self.0.remove(known.unwrap_or(0)).1,
        };
        self.0.push((thread, home));
        home
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_have_different_cores_whichever_of_them_was_replaced() {
        let [first, second, new] = [(); 3].map(|()| thread::spawn(|| ()).thread().id());
        for stays in [first, second] {
            let mut homes = Homes(Vec::new());
            assert_eq!([first, second, second, first].map(|thread| homes.of(thread, 2)), [0, 1, 1, 0]);
            let [a, b, c, d] = [new, stays, new, stays].map(|thread| homes.of(thread, 2));
            assert_eq!((a + b, c, d), (1, a, b));
        }
    }

    #[test]
    fn a_thread_is_bound_only_while_it_sleeps_after_a_crowd_and_has_a_core_of_its_own() {
        let cores = || Cores::of_this_thread().unwrap();
        let all = Cores::of_the_process().unwrap();
        for threads in [all.count(), all.count() + 1] {
            let asleep_after = move |requests| {
                (0..requests).for_each(|_| note_request());
                before_sleep();
                let asleep = cores();
                after_sleep();
                assert_eq!(cores(), all);
                asleep
            };
            HOMES.lock().0.clear();
            let runtime = Builder::new_multi_thread().worker_threads(threads).build().unwrap();
            let on_a_worker = runtime.spawn(async move {
                let has_one = threads == all.count() && threads <= FEW_CORES;
                let own = if has_one { all.nth(0).unwrap() } else { all };
                assert_eq!([asleep_after(CROWD - 1), asleep_after(CROWD - 1), asleep_after(CROWD)], [all, all, own]);
                assert!((1..BOUND_SLEEPS).all(|_| asleep_after(1) == own));
                assert_eq!(asleep_after(1), all);
                if threads <= FEW_CORES {
                    all.nth(0).unwrap().take().unwrap();
                    assert_eq!(asleep_after(CROWD), own, "it had fewer cores than the process, and gets them");
                }
            });
            runtime.block_on(on_a_worker).unwrap();
        }
    }
}
