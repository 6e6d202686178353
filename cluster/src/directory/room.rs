//! Whether the disk has room for more log: asked before a write is proposed, because a raft group takes a log that
//! cannot grow as its end.
//!
//! Below the reserve no write is let in, and what the reserve holds is for flushes: they make room by letting go of the
//! log. It is looked at again before each group of writes, so writes go on by themselves.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use storage::disk::Disk;

use crate::{Error, Result};

/// How long one look at the disk is believed.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// How long a disk is not trusted that has refused something though it says that it has room.
const DISTRUST_FOR: Duration = Duration::from_secs(60);

/// What else is written beside something that is asked for: the vote, the end of a log.
const SLACK_BYTES: u64 = 1 << 20;

/// The room on the data directory's disk.
#[derive(Debug)]
pub(crate) struct Room {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    reserve_bytes: u64,
    started: Instant,
    looked_ms: AtomicU64,
    /// Bytes that were free then.
    free: AtomicU64,
    /// When it last refused something though it had room.
    refused: Mutex<Option<Instant>>,
}

impl Room {
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: PathBuf, reserve_bytes: u64) -> Room {
        Room {
            disk,
            dir,
            reserve_bytes,
            started: Instant::now(),
            looked_ms: AtomicU64::new(u64::MAX),
            free: AtomicU64::new(u64::MAX),
            refused: Mutex::default(),
        }
    }

    /// An error where the log may not grow.
    pub(crate) fn check(&self) -> Result<()> {
        match self.free() >= self.reserve_bytes {
            true => Ok(()),
            false => Err(self.full()),
        }
    }

    /// Whether the log may grow for a while: a node whose disk is nearly full would have to give up soon what it is given to lead.
    pub(crate) fn is_ample(&self) -> bool {
        self.free() >= 2 * self.reserve_bytes
    }

    /// Takes note that the disk has refused a file as too much. Free bytes do not tell of inodes or a quota.
    pub(crate) fn note_refusal(&self) {
        if self.disk.free_bytes(&self.dir).is_ok_and(|free| free >= 2 * self.reserve_bytes) {
            self.distrust();
        }
    }

    /// Takes note that the disk has not taken a file that readers need, whatever is free.
    pub(crate) fn distrust(&self) {
        *self.refused.lock() = Some(Instant::now());
    }

    /// Whether the disk has lately refused something that its free bytes do not tell of.
    pub(crate) fn refuses(&self) -> bool {
        self.refused.lock().is_some_and(|at| at.elapsed() < DISTRUST_FOR)
    }

    /// Bytes that are free, or were a moment ago.
    fn free(&self) -> u64 {
        let now = self.started.elapsed().as_millis() as u64;
        let looked = self.looked_ms.load(Ordering::Relaxed);
        if looked == u64::MAX || now.saturating_sub(looked) >= LOOK_EVERY.as_millis() as u64 {
            self.looked_ms.store(now, Ordering::Relaxed);
            // A file system that cannot say is taken to have room; the log finds out.
            let free = self.disk.free_bytes(&self.dir).unwrap_or(u64::MAX);
            let enough = free >= self.reserve_bytes;
            if (self.free.swap(free, Ordering::Relaxed) >= self.reserve_bytes) != enough {
                match enough {
                    true => tracing::info!(free, "there is room on the disk again; writes go on"),
                    false => tracing::warn!(free, reserve = self.reserve_bytes, "the disk is full; writes are refused, reads go on"),
                }
            }
        }
        self.free.load(Ordering::Relaxed)
    }

    /// An error where so many bytes and a little more do not fit, whatever the reserve.
    pub(crate) fn check_for(&self, bytes: u64) -> Result<()> {
        match self.disk.free_bytes(&self.dir).is_ok_and(|free| free < bytes + SLACK_BYTES) {
            true => Err(self.full()),
            false => Ok(()),
        }
    }

    /// What whoever finds no room is told.
    pub(crate) fn full(&self) -> Error {
        Error::DiskFull(storage::Error::DiskFull { path: self.dir.clone() }.to_string())
    }
}

#[cfg(test)]
mod tests {
    use storage::disk::FaultyDisk;

    use super::*;

    #[test]
    fn a_disk_that_is_nearly_full_takes_writes_and_no_more_to_lead() {
        let disk = FaultyDisk::new(1);
        let room = |free| {
            disk.set_capacity(free);
            let room = Room::new(Arc::new(disk.clone()), PathBuf::new(), 100);
            (room.check().is_ok(), room.is_ample())
        };
        assert_eq!([99, 100, 199, 200].map(room), [(false, false), (true, false), (true, false), (true, true)]);
    }

    #[test]
    fn a_refusal_is_remembered_where_free_bytes_do_not_explain_it() {
        let refuses = |free| {
            let disk = FaultyDisk::new(1);
            disk.set_capacity(free);
            let room = Room::new(Arc::new(disk), PathBuf::new(), 100);
            assert!(!room.refuses());
            room.note_refusal();
            room.refuses()
        };
        assert_eq!([199, 200].map(refuses), [false, true]);
    }

    #[test]
    fn what_does_not_fit_is_an_error_whatever_the_reserve() {
        let disk = FaultyDisk::new(1);
        disk.set_capacity(SLACK_BYTES + 100);
        let room = Room::new(Arc::new(disk.clone()), PathBuf::new(), 0);
        assert!(room.check_for(100).is_ok());
        assert!(matches!(room.check_for(101), Err(Error::DiskFull(_))));
        disk.set_capacity(u64::MAX);
        assert!(room.check_for(u64::MAX / 4).is_ok());
    }
}
