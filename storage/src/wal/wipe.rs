//! Removal of old records from the disk, for erasures.
//!
//! A purge alone leaves them there: it never releases the active segment, and a recycled segment
//! keeps its records until they are overwritten. A wipe therefore *discards* all files that exist
//! when it starts. Pooled ones are deleted at once, the log continues in a zero-filled segment, and
//! the others are deleted instead of recycled when they are purged. A wipe has no durable state. It
//! is started again after a restart.

use std::io::ErrorKind;

use super::WalSpace;
use super::segment::parse_segment_number;
use super::writer::WalInner;
use crate::{Error, Result};

impl WalSpace {
    /// Starts removing every record that the WAL holds or has held from the disk. Blocks.
    ///
    /// # Errors
    ///
    /// [`Error::DiskFull`] if there is no space for a new segment. The WAL is then unchanged.
    pub fn start_wipe(&self) -> Result<()> {
        let log = &self.log;
        let _prepare_guard = log.prepare_lock.lock();
        log.ensure_running()?;
        // The discarded files may back a reservation, which this one takes over.
        let replacement = log.create_free_segment(log.smallest_segment_bytes())?;
        let tail = log.tail.lock();
        let _recycle_guard = log.recycle_lock.lock();
        let mut pool = log.pool.lock();
        pool.discard_all(replacement);
        pool.discard_through = tail.segment_number;
        Ok(())
    }

    /// Advances the wipe, and returns whether the old records have durably left the disk. For that,
    /// the owner must append a record after the first call and [purge](super::Wal::purge) those
    /// before it. Blocks.
    pub fn continue_wipe(&self) -> Result<bool> {
        let log = &self.log;
        // The lock excludes truncations, which require that every segment is synced.
        let _sync_guard = log.sync_lock.lock();
        log.ensure_running()?;
        log.leave_discarded_segment()?;
        log.sync_locked().map_err(|e| log.stopped_error(&e))?;
        log.remove_discarded_files()?;
        log.recycle_purged();
        log.ensure_running()?;
        let discard_through = log.pool.lock().discard_through;
        let paths = log
            .fs
            .list(&log.dir)
            .map_err(|e| Error::io("list", &log.dir, e))?;
        let mut numbers = paths.iter().filter_map(|path| parse_segment_number(path));
        if numbers.any(|number| number <= discard_through) {
            return Ok(false);
        }
        log.dir_handle.sync().map_err(|source| {
            let path = log.dir.clone();
            log.stop(Error::SyncFailed { path, source })
        })?;
        Ok(true)
    }

    /// Returns whether a wipe is waiting for a purge.
    pub fn is_wiping(&self) -> bool {
        let discard_through = self.log.pool.lock().discard_through;
        let index = self.log.index.read();
        let oldest = index.segments.front();
        oldest.is_some_and(|indexed| indexed.segment.number <= discard_through)
    }
}

impl WalInner {
    /// Starts a new segment if the active one is discarded. A truncation can make it so again.
    fn leave_discarded_segment(&self) -> Result<()> {
        let mut tail = self.tail.lock();
        let is_discarded = tail.segment_number <= self.pool.lock().discard_through;
        let Some(next) = tail.next.filter(|_| is_discarded) else {
            return Ok(());
        };
        let segment = self.take_free_segment(self.smallest_segment_bytes())?;
        self.pool.lock().discard_through = tail.segment_number;
        self.roll(&mut tail, segment, next)
            .map_err(|e| self.stop(e))
    }

    fn remove_discarded_files(&self) -> Result<()> {
        let paths = self.pool.lock().discarded.clone();
        for path in paths {
            match self.fs.remove(&path) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(Error::io("remove", path, error));
                }
                _ => self.pool.lock().discarded.retain(|other| *other != path),
            }
        }
        Ok(())
    }
}
