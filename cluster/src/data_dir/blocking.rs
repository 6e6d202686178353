//! Helpers for blocking disk I/O that keep it from delaying Raft heartbeats on the same runtime.
//!
//! On a single-threaded runtime, which only simulations use, all work runs on the calling thread.
//! That keeps the order of events deterministic.

use storage::thread_priority::ThreadPriority;
use tokio::runtime::{Handle, RuntimeFlavor};

use crate::{Error, Result};

fn is_multi_threaded() -> bool {
    Handle::try_current()
        .is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// Runs `work` on the blocking thread pool instead of a Raft runtime thread.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    if !is_multi_threaded() {
        return work();
    }
    tokio::task::spawn_blocking(work)
        .await
        .unwrap_or_else(|join_error| match join_error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            Err(_) => Err(Error::ShuttingDown),
        })
}

/// Like [`run_blocking`], for CPU-heavy `work` at a lower scheduling priority.
///
/// The work gets a new thread called `name`, because a pooled thread could not raise its priority
/// again afterwards.
pub(crate) async fn run_with_priority<T: Send + 'static>(
    name: String,
    priority: ThreadPriority,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    if !is_multi_threaded() {
        return work();
    }
    run_blocking(move || {
        let thread = std::thread::Builder::new().name(name).spawn(move || {
            priority.apply();
            work()
        });
        thread
            .map_err(|error| Error::Unavailable(format!("failed to start a thread: {error}")))?
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
    .await
}

/// Runs `work` on the current thread, after moving the thread's other tasks to another worker.
pub(crate) fn run_blocking_in_place<T>(work: impl FnOnce() -> T) -> T {
    if is_multi_threaded() {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}
