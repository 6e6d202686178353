//! Tokio runtime for client connections: one worker per core, pinned while parked under load.
//!
//! When a few cores are nearly saturated, Linux wakes a thread on the waker's core without looking
//! for an idle one. Two workers then share a core while another is idle. To prevent this, a worker
//! is pinned to its own core only while it is parked. A running worker can still be migrated, and
//! the threads that it spawns inherit no affinity. See decision 0018.

use std::cell::Cell;
use std::io;
use std::thread::{self, ThreadId};

use parking_lot::Mutex;
use storage::thread_priority::ThreadPriority;
use tokio::runtime::{Builder, Handle, Runtime};

use crate::os::sys::CpuSet;

/// Maximum core count for pinning. With more cores one is usually idle, which is better than a home
/// core that may be running a flush or query.
const MAX_CORES_FOR_PINNING: usize = 4;
/// Number of requests between two parks that indicates high load. A single client is served faster
/// by any free core.
const HIGH_LOAD_REQUESTS: u32 = 4;
/// Number of parks for which a worker is pinned after high load.
const PINNED_PARKS: u32 = 16;
/// Number of consecutive pinned parks after which the process affinity is read again, because an
/// operator may change it.
const PARKS_PER_AFFINITY_CHECK: u32 = 64;

static HOME_CORES: Mutex<HomeCores> = Mutex::new(HomeCores(Vec::new()));

thread_local! {
    /// Number of requests since this thread last parked.
    static REQUESTS: Cell<u32> = const { Cell::new(0) };
    static PINNED_PARKS_LEFT: Cell<u32> = const { Cell::new(0) };
    /// Set while this thread is pinned, and retained until its next park.
    static AFFINITY: Cell<Option<WorkerAffinity>> = const { Cell::new(None) };
}

/// The affinities between which a worker alternates under high load.
#[derive(Clone, Copy)]
struct WorkerAffinity {
    home: CpuSet,
    allowed: CpuSet,
    parks: u32,
}

/// Builds the runtime that serves clients. Fails if threads or file descriptors are exhausted.
pub fn build_runtime() -> io::Result<Runtime> {
    let mut builder = Builder::new_multi_thread();
    builder
        .thread_name("alluvium")
        .on_thread_start(|| ThreadPriority::Normal.apply())
        .enable_all();
    builder
        .on_thread_park(on_park)
        .on_thread_unpark(on_unpark)
        .build()
}

/// Records that the calling thread has received a request.
pub(crate) fn record_request() {
    REQUESTS.set(REQUESTS.get().saturating_add(1));
}

fn on_park() {
    let parks_left = if REQUESTS.take() >= HIGH_LOAD_REQUESTS {
        PINNED_PARKS
    } else {
        PINNED_PARKS_LEFT.get()
    };
    PINNED_PARKS_LEFT.set(parks_left.saturating_sub(1));
    let previous = AFFINITY.take();
    if parks_left > 0 {
        // If pinning fails, the thread wakes on any core, which affects only performance.
        AFFINITY.set(pin_to_home_core(previous).unwrap_or(None));
    }
}

fn on_unpark() {
    if let Some(pinning) = AFFINITY.get()
        && let Err(error) = pinning.allowed.apply_to_current_thread()
    {
        tracing::debug!(%error, "failed to restore thread CPU affinity");
    }
}

/// Pins the calling thread to its home core, if it has one. `previous` is the result of the
/// preceding park.
fn pin_to_home_core(previous: Option<WorkerAffinity>) -> io::Result<Option<WorkerAffinity>> {
    let pinning = match previous.filter(|previous| previous.parks < PARKS_PER_AFFINITY_CHECK) {
        Some(previous) => Some(WorkerAffinity {
            parks: previous.parks + 1,
            ..previous
        }),
        None => find_home_core()?,
    };
    if let Some(pinning) = &pinning {
        pinning.home.apply_to_current_thread()?;
    }
    Ok(pinning)
}

/// Reads the process affinity and returns the calling thread's home core in it, if it has one.
fn find_home_core() -> io::Result<Option<WorkerAffinity>> {
    let threads = Handle::current().metrics().num_workers();
    if !(2..=MAX_CORES_FOR_PINNING).contains(&threads) {
        return Ok(None);
    }
    let allowed = CpuSet::for_process()?;
    let home = HOME_CORES.lock().core_for(thread::current().id(), threads);
    // A container with a CPU quota spread over many cores has no dedicated cores.
    if let Some(home) = allowed.nth(home).filter(|_| allowed.count() == threads) {
        return Ok(Some(WorkerAffinity {
            home,
            allowed,
            parks: 1,
        }));
    }
    // A thread that has set its affinity does not inherit cores added to its container later.
    if CpuSet::for_current_thread()? != allowed {
        allowed.apply_to_current_thread()?;
    }
    Ok(None)
}

/// Assignment of threads to home cores, least recently used first.
struct HomeCores(Vec<(ThreadId, usize)>);

impl HomeCores {
    /// Returns the home core of `thread`, an index below `cores`. A worker that blocks is replaced
    /// by a new thread, which takes over the least recently used core.
    fn core_for(&mut self, thread: ThreadId, cores: usize) -> usize {
        let home = match self.0.iter().position(|(existing, _)| *existing == thread) {
            None if self.0.len() < cores => self.0.len(),
            existing => self.0.remove(existing.unwrap_or(0)).1,
        };
        self.0.push((thread, home));
        home
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn home_cores_stay_distinct_when_a_thread_is_replaced() {
        let [first, second, new] = [(); 3].map(|()| thread::spawn(|| ()).thread().id());
        for survivor in [first, second] {
            let mut homes = HomeCores(Vec::new());
            assert_eq!(
                [first, second, second, first].map(|thread| homes.core_for(thread, 2)),
                [0, 1, 1, 0]
            );
            let [a, b, c, d] =
                [new, survivor, new, survivor].map(|thread| homes.core_for(thread, 2));
            assert_eq!((a + b, c, d), (1, a, b));
        }
    }

    #[test]
    fn thread_is_pinned_only_while_parked_after_high_load_with_a_dedicated_core() {
        let cores = || CpuSet::for_current_thread().unwrap();
        let all = CpuSet::for_process().unwrap();
        for threads in [all.count(), all.count() + 1] {
            let affinity_when_parked = move |requests| {
                (0..requests).for_each(|_| record_request());
                on_park();
                let parked = cores();
                on_unpark();
                assert_eq!(cores(), all);
                parked
            };
            HOME_CORES.lock().0.clear();
            let runtime = Builder::new_multi_thread()
                .worker_threads(threads)
                .build()
                .unwrap();
            let on_a_worker = runtime.spawn(async move {
                let has_home_core = threads == all.count() && threads <= MAX_CORES_FOR_PINNING;
                let expected = if has_home_core {
                    all.nth(0).unwrap()
                } else {
                    all
                };
                assert_eq!(
                    [
                        affinity_when_parked(HIGH_LOAD_REQUESTS - 1),
                        affinity_when_parked(HIGH_LOAD_REQUESTS - 1),
                        affinity_when_parked(HIGH_LOAD_REQUESTS)
                    ],
                    [all, all, expected]
                );
                assert!((1..PINNED_PARKS).all(|_| affinity_when_parked(1) == expected));
                assert_eq!(affinity_when_parked(1), all);
                if threads <= MAX_CORES_FOR_PINNING {
                    all.nth(0).unwrap().apply_to_current_thread().unwrap();
                    assert_eq!(
                        affinity_when_parked(HIGH_LOAD_REQUESTS),
                        expected,
                        "a thread with fewer cores than the process regains them"
                    );
                }
            });
            runtime.block_on(on_a_worker).unwrap();
        }
    }
}
