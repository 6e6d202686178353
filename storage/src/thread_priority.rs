//! Thread scheduling priorities for when the CPU is saturated.
//!
//! Every write waits for the WAL sync and Raft threads. They wake thousands of times per second to
//! do a little work for many requests, so any scheduling delay affects all writes. Threads that
//! serve a single request or do background work therefore run at a higher nice value. They still
//! get a share of the CPU and do not starve.

/// Whether each thread has its own nice value. POSIX has one for the whole process.
const HAS_THREAD_NICE: bool = cfg!(all(target_os = "linux", not(feature = "portable")));

/// The priority of a thread relative to the WAL sync and Raft threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThreadPriority {
    /// For requests, queries and work that frees memory: a third of the CPU share of a sync or Raft
    /// thread.
    Normal,
    /// For work that no caller waits for: a tenth of that share.
    Background,
}

impl ThreadPriority {
    /// Sets the priority of the calling thread. If the OS does not allow it, all threads keep equal
    /// priority, which affects only performance.
    pub fn apply(self) {
        if !HAS_THREAD_NICE {
            return;
        }

        let nice = match self {
            ThreadPriority::Normal => 5,
            ThreadPriority::Background => 10,
        };
        // A process of root could otherwise gain priority over the one that it was started with.
        let nice = rustix::process::getpriority_process(None).map_or(nice, |own| own.max(nice));
        if let Err(error) = rustix::process::setpriority_process(None, nice) {
            tracing::debug!(%error, ?self, "failed to lower thread priority");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn priority_applies_only_to_the_calling_thread() {
        let nice = || rustix::process::getpriority_process(None).unwrap();
        let before = nice();
        let worker = std::thread::spawn(move || {
            ThreadPriority::Normal.apply();
            nice()
        });
        let lowered = if HAS_THREAD_NICE {
            before.max(5)
        } else {
            before
        };
        assert_eq!((worker.join().unwrap(), nice()), (lowered, before));
    }
}
