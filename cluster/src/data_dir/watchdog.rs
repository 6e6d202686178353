//! Disk stall detection. Nothing else would notice a stalled disk, because the node keeps sending
//! Raft heartbeats and responding to liveness probes.
//!
//! On a stall, the node first transfers leadership away, and resumes if the disk recovers. If the
//! stall persists, the node stops so that its replicas are rebuilt elsewhere, unless the other
//! nodes need it for a quorum. A standalone node has no watchdog.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use storage::fs::MonitoredFileSystem;

use crate::health::Health;

/// Interval between checks. Stall durations are counted in ticks.
const TICK: Duration = Duration::from_secs(1);
/// The disk is considered stalled once a write or sync has taken this many ticks.
const STALL_THRESHOLD_TICKS: u64 = 10;
/// The node stops once a stall has lasted this many ticks.
const STOP_THRESHOLD_TICKS: u64 = 60;

/// Detects stalls of the node's disk.
pub(crate) struct DiskWatchdog {
    dir: PathBuf,
    health: Arc<Health>,
    /// Age of the oldest in-flight write or sync, in seconds.
    stall_seconds: Gauge,
    is_dispensable: AtomicBool,
}

impl DiskWatchdog {
    pub(crate) fn new(
        dir: PathBuf,
        health: Arc<Health>,
        stall_seconds: Gauge,
    ) -> Arc<DiskWatchdog> {
        Arc::new(DiskWatchdog {
            dir,
            health,
            stall_seconds,
            is_dispensable: AtomicBool::new(false),
        })
    }

    /// Records whether all Raft groups have a quorum without this node.
    pub(crate) fn set_dispensable(&self, is_dispensable: bool) {
        self.is_dispensable.store(is_dispensable, Ordering::Relaxed);
    }

    /// Starts monitoring `disk` until the watchdog is dropped. Uses a dedicated thread, because any
    /// other thread may be blocked on the disk.
    pub(crate) fn spawn(
        self: &Arc<DiskWatchdog>,
        disk: Arc<MonitoredFileSystem>,
    ) -> std::io::Result<()> {
        let watchdog = Arc::downgrade(self);
        let poll_loop = move || {
            while Weak::upgrade(&watchdog)
                .map(|watchdog| watchdog.record_stall(disk.tick()))
                .is_some()
            {
                std::thread::sleep(TICK);
            }
        };
        std::thread::Builder::new()
            .name("watchdog".to_owned())
            .spawn(poll_loop)
            .map(drop)
    }

    /// Returns `true` if the disk is currently stalled.
    pub(crate) fn is_stalled(&self) -> bool {
        self.stall_seconds.get() >= STALL_THRESHOLD_TICKS as i64
    }

    fn record_stall(&self, stall_seconds: u64) {
        let dir = self.dir.display();
        let was_stalled = self.is_stalled();
        self.stall_seconds.set(stall_seconds as i64);
        match (was_stalled, self.is_stalled()) {
            (false, true) => {
                tracing::warn!(
                    %dir,
                    seconds = stall_seconds,
                    "disk is stalled; transferring leadership away"
                )
            }
            (true, false) => tracing::info!(%dir, "disk recovered from stall"),
            _ => {}
        }
        if stall_seconds >= STOP_THRESHOLD_TICKS && self.is_dispensable.load(Ordering::Relaxed) {
            self.health.stop(format!(
                "disk of {dir} has been stalled for {stall_seconds} s; check the disk, then \
                     restart the node"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_survives_a_short_stall_and_stops_on_a_persistent_one() {
        let health = Arc::new(Health::new());
        let watchdog = DiskWatchdog::new(PathBuf::from("/data"), health.clone(), Gauge::default());
        let after = |stall_seconds| {
            watchdog.record_stall(stall_seconds);
            (watchdog.is_stalled(), health.stop_reason().is_some())
        };
        assert_eq!(after(60), (true, false), "the node is needed for a quorum");
        watchdog.set_dispensable(true);
        assert_eq!(
            [9, 10, 59, 0, 60].map(after),
            [
                (false, false),
                (true, false),
                (true, false),
                (false, false),
                (true, true)
            ]
        );
    }
}
