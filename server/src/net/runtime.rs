//! Tokio runtime for client connections, with one worker per core.

use std::io;

use storage::thread_priority::ThreadPriority;
use tokio::runtime::{Builder, Runtime};

/// Builds the runtime that serves clients. Fails if threads or file descriptors are exhausted.
pub fn build_runtime() -> io::Result<Runtime> {
    Builder::new_multi_thread()
        .thread_name("alluvium")
        .on_thread_start(|| ThreadPriority::Normal.apply())
        .enable_all()
        .build()
}
