//! Tokio runtime for client connections, with one worker per core.

use std::io;

use storage::thread_priority::ThreadPriority;
use tokio::runtime::{Builder, Runtime};

/// Builds the runtime that serves clients. Fails if threads or file descriptors are exhausted.
pub fn build_runtime(cores: u32) -> io::Result<Runtime> {
    Builder::new_multi_thread()
        .worker_threads(cores as usize)
        .thread_name("alluvium")
        .on_thread_start(|| ThreadPriority::Normal.apply())
        .enable_all()
        .build()
}
