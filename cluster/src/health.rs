//! Fatal-error state of the node and of each Raft group. Only the first reason is recorded.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::watch;

/// The node's fatal-error state. Once set, it is never cleared.
#[derive(Debug)]
pub(crate) struct Health {
    reason: watch::Sender<Option<String>>,
}

impl Health {
    pub(crate) fn new() -> Health {
        Health {
            reason: watch::Sender::new(None),
        }
    }

    /// Records that the process must stop, for example because a log sync failed and the on-disk
    /// state is unknown.
    pub(crate) fn stop(&self, reason: String) {
        self.reason.send_if_modified(|current| {
            let is_first = current.is_none();
            if is_first {
                tracing::error!(reason, "fatal error; the node must stop");
                *current = Some(reason);
            }
            is_first
        });
    }

    /// Returns the reason why the node must stop, if any.
    pub(crate) fn stop_reason(&self) -> Option<String> {
        self.reason.borrow().clone()
    }

    /// Waits until the node must stop, and returns the reason.
    pub(crate) async fn wait_stopped(&self) -> String {
        let mut receiver = self.reason.subscribe();
        let current = receiver
            .wait_for(Option::is_some)
            .await
            .expect("the sender is owned by self");
        current.clone().expect("the reason is set")
    }
}

/// The fatal-error state of one group. Other groups keep running when it stops.
#[derive(Debug, Default)]
pub(crate) struct GroupHealth {
    reason: OnceLock<String>,
    is_corrupt: AtomicBool,
}

impl GroupHealth {
    pub(crate) fn stop(&self, group_name: &str, reason: String) {
        if self.reason.set(reason).is_ok() {
            tracing::error!(
                group = group_name,
                reason = self.reason.get(),
                "group stopped; other groups keep running"
            );
        }
    }

    /// Records that the group's log is corrupt, so that a restart would not help.
    pub(crate) fn mark_corrupt(&self) {
        self.is_corrupt.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_corrupt(&self) -> bool {
        self.is_corrupt.load(Ordering::Relaxed)
    }

    pub(crate) fn stop_reason(&self) -> Option<&str> {
        self.reason.get().map(String::as_str)
    }
}
