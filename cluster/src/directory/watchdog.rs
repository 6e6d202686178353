//! Notices that this node's disk hangs. Nothing else would: its groups go on with their heartbeats, and it answers who asks whether it is there.
//!
//! First the node gives what it leads to others, and goes on if the disk does. Then it stops, so that its replicas are made anew elsewhere;
//! but not where the others cannot go on without it. A node that is alone has no watchdog.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use storage::disk::WatchedDisk;

use crate::health::Health;

/// Between two looks, by which it counts.
const TICK: Duration = Duration::from_secs(1);
/// A disk hangs once a write or a sync has taken so many.
const HANGS_AFTER: u64 = 10;
/// The node stops after so many.
const STOPS_AFTER: u64 = 60;

/// What watches a node's disk.
pub(crate) struct Watchdog {
    dir: PathBuf,
    health: Arc<Health>,
    /// Seconds that the oldest of them under way has taken.
    waited: Gauge,
    is_dispensable: AtomicBool,
}

impl Watchdog {
    pub(crate) fn new(dir: PathBuf, health: Arc<Health>, waited: Gauge) -> Arc<Watchdog> {
        Arc::new(Watchdog { dir, health, waited, is_dispensable: AtomicBool::new(false) })
    }

    /// Takes note whether all groups have a majority without this node.
    pub(crate) fn note_dispensable(&self, is_dispensable: bool) {
        self.is_dispensable.store(is_dispensable, Ordering::Relaxed);
    }

    /// Watches until it is gone, on a thread of its own: any other may wait for the disk.
    pub(crate) fn watch(self: &Arc<Watchdog>, disk: Arc<WatchedDisk>) -> std::io::Result<()> {
        let watchdog = Arc::downgrade(self);
        let looks = move || {
            while Weak::upgrade(&watchdog).map(|watchdog| watchdog.note(disk.tick())).is_some() {
                std::thread::sleep(TICK);
            }
        };
        std::thread::Builder::new().name("watchdog".to_owned()).spawn(looks).map(drop)
    }

    /// Whether the disk hangs now.
    pub(crate) fn hangs(&self) -> bool {
        self.waited.get() >= HANGS_AFTER as i64
    }

    fn note(&self, waited: u64) {
        let (dir, hung) = (self.dir.display(), self.hangs());
        self.waited.set(waited as i64);
        match (hung, self.hangs()) {
            (false, true) => tracing::warn!(%dir, seconds = waited, "the disk does not answer: what this node leads is given to others"),
            (true, false) => tracing::info!(%dir, "the disk answers again"),
            _ => {}
        }
        if waited >= STOPS_AFTER && self.is_dispensable.load(Ordering::Relaxed) {
            self.health.stop(format!("the disk of {dir} has not answered for {waited} s: look at it, then start the node again"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_goes_on_with_a_disk_that_has_hung_and_stops_with_one_that_stays_so() {
        let health = Arc::new(Health::new());
        let watchdog = Watchdog::new(PathBuf::from("/data"), health.clone(), Gauge::default());
        let after = |waited| {
            watchdog.note(waited);
            (watchdog.hangs(), health.stopped().is_some())
        };
        assert_eq!(after(60), (true, false), "nobody could take its place");
        watchdog.note_dispensable(true);
        assert_eq!([9, 10, 59, 0, 60].map(after), [(false, false), (true, false), (true, false), (false, false), (true, true)]);
    }
}
