//! Work that waits for the disk, apart from the heartbeats that share its thread.

use tokio::runtime::{Handle, RuntimeFlavor};

use crate::{Error, Result};

/// Does what waits for the disk on a thread made for it, not on those of the groups.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|ended| match ended.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(_) => Err(Error::ShuttingDown),
    })
}

/// Work that waits for the disk; its thread's other tasks go on where another thread can take them.
pub(crate) fn beside<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}
