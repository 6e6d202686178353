//! Helpers for blocking disk I/O that keep it from delaying Raft heartbeats on the same runtime.

use tokio::runtime::{Handle, RuntimeFlavor};

use crate::{Error, Result};

/// Runs `work` on the blocking thread pool instead of a Raft runtime thread.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .unwrap_or_else(|join_error| match join_error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            Err(_) => Err(Error::ShuttingDown),
        })
}

/// Runs `work` on the current thread. On a multi-threaded runtime, the thread's other tasks are
/// first moved to another worker.
pub(crate) fn run_blocking_in_place<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}
