//! The pool of free segments, which keeps appends from waiting for a file to be zero-filled.
//!
//! A new file is written twice, first with zeros. Purged segments are therefore renamed to
//! `spare-<n>` and reused with a new random epoch once their last reader is done. If none is
//! available, the background thread preallocates one. The pool keeps up to [`MAX_POOLED_SEGMENTS`]
//! purged segments, preferring large ones, or only one when disk space is low.
//!
//! Sizes follow the log's working set, which is what it grows to between two purges. A new segment
//! has a quarter to a half of that size, and the pool holds at most twice the working set. A quiet
//! log therefore stays small, and a growing one zero-fills little more than it uses.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::io::Errno;

use super::record::MARK_BYTES;
use super::segment::{HEADER_BYTES, LogSegment};
use super::writer::{WalInner, WalTail};
use crate::fs::Segment;
use crate::{Error, Result};

/// Maximum number of pooled segments, which limits a WAL's unused disk space.
pub(super) const MAX_POOLED_SEGMENTS: usize = 4;

/// Time to wait for the `tail` lock. An append holds it for less than this.
const TAIL_LOCK_TIMEOUT: Duration = Duration::from_millis(1);

/// A file that can become the next segment.
#[derive(Debug)]
pub(super) struct FreeSegment {
    pub(super) file: Arc<dyn Segment>,
    pub(super) path: PathBuf,
    /// Whether it contains stale data from an earlier use.
    pub(super) recycled: bool,
}

/// The free segments of one WAL.
#[derive(Debug, Default)]
pub(super) struct SegmentPool {
    ready: Vec<FreeSegment>,
    /// Path and length of files that are not open for writing and have no readers.
    pub(super) unopened: Vec<(PathBuf, u64)>,
    /// Renamed segments that may still have readers.
    in_use: Vec<(Arc<LogSegment>, PathBuf)>,
    /// Segments removed from the index but not yet renamed, oldest first.
    pub(super) purged: Vec<Arc<LogSegment>>,
    /// The highest number used in the name of a pooled file.
    pub(super) last_file_number: u64,
    /// Segments up to this number are deleted instead of recycled (see `wipe`).
    pub(super) discard_through: u64,
    /// Former pooled files that a wipe has yet to delete.
    pub(super) discarded: Vec<PathBuf>,
}

impl SegmentPool {
    /// Makes segments whose last reader is done available for reuse.
    fn refresh(&mut self) {
        for (segment, path) in std::mem::take(&mut self.in_use) {
            match Arc::try_unwrap(segment) {
                Ok(segment) => {
                    let len = segment.len();
                    match segment.into_writable() {
                        Some(file) => self.ready.push(FreeSegment {
                            file,
                            path,
                            recycled: true,
                        }),
                        None => self.unopened.push((path, len)),
                    }
                }
                Err(segment) => self.in_use.push((segment, path)),
            }
        }
    }

    /// Takes the largest ready segment of at least `min_bytes`.
    fn take(&mut self, min_bytes: u64) -> Option<FreeSegment> {
        self.refresh();
        let best = (0..self.ready.len())
            .filter(|&i| self.ready[i].file.len() >= min_bytes)
            .max_by_key(|&i| self.ready[i].file.len())?;
        Some(self.ready.swap_remove(best))
    }

    fn has_segment(&mut self, min_bytes: u64) -> bool {
        self.refresh();
        self.ready
            .iter()
            .any(|free_segment| free_segment.file.len() >= min_bytes)
    }

    fn count(&self) -> usize {
        self.ready.len() + self.unopened.len() + self.in_use.len()
    }

    /// Takes the largest unopened file of at least `min_bytes`.
    fn take_unopened(&mut self, min_bytes: u64) -> Option<(PathBuf, u64)> {
        let best = (0..self.unopened.len())
            .filter(|&i| self.unopened[i].1 >= min_bytes)
            .max_by_key(|&i| self.unopened[i].1)?;
        Some(self.unopened.swap_remove(best))
    }

    /// Takes a file shorter than `len` for deletion. Never takes the largest ready one, which may
    /// back a reservation.
    fn take_shorter_than(&mut self, len: u64) -> Option<PathBuf> {
        self.refresh();
        if let Some(i) = (0..self.unopened.len())
            .min_by_key(|&i| self.unopened[i].1)
            .filter(|&i| self.unopened[i].1 < len)
        {
            return Some(self.unopened.swap_remove(i).0);
        }
        let shortest = (0..self.ready.len()).min_by_key(|&i| self.ready[i].file.len())?;
        (self.ready.len() > 1 && self.ready[shortest].file.len() < len)
            .then(|| self.ready.swap_remove(shortest).path)
    }

    /// Takes all files without readers for deletion, except one: the largest ready one, which may
    /// back a reservation, or else the largest unopened one.
    fn take_all_but_one(&mut self) -> Vec<PathBuf> {
        self.refresh();
        self.ready
            .sort_by_key(|free_segment| Reverse(free_segment.file.len()));
        self.unopened.sort_by_key(|(_, len)| Reverse(*len));
        let (ready, unopened) = if self.ready.is_empty() {
            (0, self.unopened.len().min(1))
        } else {
            (1, 0)
        };
        self.ready
            .drain(ready..)
            .map(|free_segment| free_segment.path)
            .chain(self.unopened.drain(unopened..).map(|(path, _)| path))
            .collect()
    }

    /// Takes for deletion the files without readers that are longer than `max_len`, and then the
    /// shortest ones until the rest fit in `max_total` bytes. Keeps the shortest ready file that
    /// can back a reservation of `reserved` bytes.
    fn take_excess(&mut self, max_len: u64, max_total: u64, reserved: Option<u64>) -> Vec<PathBuf> {
        self.refresh();
        let ready = self
            .ready
            .iter()
            .map(|free| (free.file.len(), free.path.clone()));
        let mut files: Vec<(u64, PathBuf)> = ready.collect();
        let backing = files
            .iter()
            .filter(|(len, _)| reserved.is_some_and(|reserved| *len >= reserved))
            .min()
            .cloned();
        files.extend(self.unopened.iter().map(|(path, len)| (*len, path.clone())));
        files.sort_unstable_by(|a, b| b.cmp(a));

        let mut total = 0;
        let mut excess = Vec::new();
        for file in files {
            if backing.as_ref() == Some(&file) || (file.0 <= max_len && total + file.0 <= max_total)
            {
                total += file.0;
            } else {
                excess.push(file.1);
            }
        }

        self.ready.retain(|free| !excess.contains(&free.path));
        self.unopened.retain(|(path, _)| !excess.contains(path));
        excess
    }

    /// Moves all pooled files to `discarded`, and pools `replacement` instead.
    pub(super) fn discard_all(&mut self, replacement: FreeSegment) {
        let ready = std::mem::replace(&mut self.ready, vec![replacement]);
        self.discarded
            .extend(ready.into_iter().map(|free_segment| free_segment.path));
        self.discarded
            .extend(self.unopened.drain(..).map(|(path, _)| path));
        self.discarded
            .extend(self.in_use.drain(..).map(|(_, path)| path));
    }

    fn next_path(&mut self, dir: &Path) -> PathBuf {
        self.last_file_number += 1;
        dir.join(format!("spare-{}", self.last_file_number))
    }
}

/// Parses the number from a pooled file's path. Returns `None` for other files.
pub(super) fn parse_pool_file_number(path: &Path) -> Option<u64> {
    path.file_name()?
        .to_str()?
        .strip_prefix("spare-")?
        .parse()
        .ok()
}

impl WalInner {
    /// Returns the size for a new segment: enough for a full pool to hold the working set, and for
    /// two space requests like the last, within the configured limits.
    pub(super) fn next_segment_bytes(&self) -> u64 {
        let requested = self.requested_bytes.load(Ordering::Relaxed);
        let share = self.index.read().working_set_bytes() / MAX_POOLED_SEGMENTS as u64;
        share
            .max(2 * requested)
            .next_power_of_two()
            .clamp(self.first_segment_bytes, self.max_segment_bytes)
    }

    /// Returns the size of the smallest segment that satisfies the most recent space request.
    pub(super) fn smallest_segment_bytes(&self) -> u64 {
        let requested = self.requested_bytes.load(Ordering::Relaxed);
        requested.max(self.first_segment_bytes)
    }

    /// Starts a segment of the smallest size if the active one has more than twice that.
    pub(super) fn leave_large_segment(&self) -> Result<()> {
        let len = self.smallest_segment_bytes();
        let next_if_large = |tail: &WalTail| {
            let is_large = tail
                .active
                .as_ref()
                .is_some_and(|active| active.len() > 2 * len);
            tail.next.filter(|_| is_large && tail.end > HEADER_BYTES)
        };
        if next_if_large(&self.tail.lock()).is_none() {
            return Ok(());
        }

        let segment = {
            let _prepare_guard = self.prepare_lock.lock();
            self.ensure_running()?;
            self.create_free_segment(len)?
        };

        // The lock excludes truncations, which require that every segment is synced.
        let _sync_guard = self.sync_lock.lock();
        self.ensure_running()?;
        let mut tail = self.tail.lock();
        // The active segment may back a larger reservation by now.
        let Some(next) = next_if_large(&tail).filter(|_| self.smallest_segment_bytes() <= len)
        else {
            self.return_to_pool(vec![segment]);
            return Ok(());
        };
        self.roll(&mut tail, segment, next)
            .map_err(|e| self.stop(e))?;
        drop(tail);
        self.sync_locked().map_err(|e| self.stopped_error(&e))
    }

    /// Deletes the pooled segments that are too large or too many for the working set.
    pub(super) fn trim_pool(&self) {
        let requested = self.requested_bytes.load(Ordering::Relaxed);
        let reserved = (self.tail.lock().free_bytes() < requested).then_some(requested);
        let max_len = 2 * self.next_segment_bytes().max(requested);
        let max_total = max_len.max(2 * self.index.read().working_set_bytes());
        let recycle_guard = self.recycle_lock.lock();
        if self.ensure_running().is_err() {
            return;
        }
        let excess = self.pool.lock().take_excess(max_len, max_total, reserved);
        excess.iter().for_each(|path| self.remove_pool_file(path));
        drop(recycle_guard);
        if !excess.is_empty() {
            // One of them may have been meant as the next segment.
            self.tail.lock().preallocation_requested = false;
        }
    }

    /// Returns a file for the next segment, from the pool or newly created.
    pub(super) fn take_free_segment(&self, min_bytes: u64) -> Result<FreeSegment> {
        if let Some(free_segment) = self.pool.lock().take(min_bytes) {
            if free_segment.recycled {
                self.metrics().segments_recycled.inc();
            }
            return Ok(free_segment);
        }
        // Use the smallest size, because the caller waits while it is zero-filled.
        self.open_or_create_free_segment(min_bytes.max(self.first_segment_bytes))
    }

    /// Returns segments that an append did not use to the pool.
    pub(super) fn return_to_pool(&self, segments: Vec<FreeSegment>) {
        self.pool.lock().ready.extend(segments);
    }

    /// Ensures that a segment of at least `len` bytes is ready. Runs on the background thread.
    pub(super) fn preallocate(&self, len: u64) {
        let _prepare_guard = self.prepare_lock.lock();
        if self.ensure_running().is_err() || self.pool.lock().has_segment(len) {
            return;
        }
        match self.open_or_create_free_segment(len) {
            Ok(free_segment) => self.pool.lock().ready.push(free_segment),
            // Not fatal: the append that needs the segment retries and reports the error.
            Err(e) => {
                tracing::warn!(
                    log = %self.dir.display(),
                    error = %e,
                    "failed to preallocate WAL segment"
                )
            }
        }
    }

    /// Returns whether records totalling `bytes`, including headers, fit without allocating disk
    /// space.
    fn has_space(&self, bytes: u64) -> bool {
        self.has_space_locked(&self.tail.lock(), bytes)
    }

    /// Like `has_space`, but does not block. Returns `false` during a truncation, which takes
    /// several syncs.
    pub(super) fn has_space_nonblocking(&self, bytes: u64) -> bool {
        self.tail
            .try_lock_for(TAIL_LOCK_TIMEOUT)
            .is_some_and(|tail| self.has_space_locked(&tail, bytes))
    }

    fn has_space_locked(&self, tail: &WalTail, bytes: u64) -> bool {
        let min_bytes = min_segment_bytes(bytes);
        self.requested_bytes.store(min_bytes, Ordering::Relaxed);
        // Records that do not fit in the active segment go to a pooled segment large enough for all
        // of them.
        tail.free_bytes() >= min_bytes || self.pool.lock().has_segment(min_bytes)
    }

    /// Ensures that records totalling `bytes` fit without allocating disk space.
    pub(super) fn reserve(&self, bytes: u64) -> Result<()> {
        if self.has_space(bytes) {
            return Ok(());
        }
        let _prepare_guard = self.prepare_lock.lock();
        self.ensure_running()?;
        if self.has_space(bytes) {
            return Ok(());
        }
        // Rare, except while the log outgrows its first segments. The caller waits while the segment
        // is zero-filled, so leave room for only one more request.
        let min_bytes = min_segment_bytes(bytes);
        let len = (2 * min_bytes).clamp(self.first_segment_bytes, self.max_segment_bytes);
        let free_segment = match self.open_or_create_free_segment(len.max(min_bytes)) {
            Err(Error::DiskFull { .. }) if len > min_bytes => {
                self.open_or_create_free_segment(min_bytes.max(self.first_segment_bytes))?
            }
            result => result?,
        };
        self.pool.lock().ready.push(free_segment);
        Ok(())
    }

    /// Opens a large enough pooled file left by an earlier process, or creates a new one.
    fn open_or_create_free_segment(&self, len: u64) -> Result<FreeSegment> {
        let unopened = self.pool.lock().take_unopened(len);
        let Some((path, len)) = unopened else {
            return self.create_free_segment(len);
        };

        match self.fs.open_segment(&path, len) {
            Ok(file) => Ok(FreeSegment {
                file,
                path,
                recycled: true,
            }),
            // File descriptor exhaustion is transient, so keep the file.
            Err(e)
                if [Errno::MFILE, Errno::NFILE]
                    .iter()
                    .any(|full| e.raw_os_error() == Some(full.raw_os_error())) =>
            {
                self.pool.lock().unopened.push((path.clone(), len));
                Err(Error::io("open", path, e))
            }
            Err(error) => {
                tracing::warn!(
                    path = %path.display(),
                    %error,
                    "pooled WAL segment is unusable; creating a new one"
                );
                // If the removal fails, the next start finds the file.
                let _ = self.fs.remove(&path);
                self.create_free_segment(len)
            }
        }
    }

    pub(super) fn create_free_segment(&self, len: u64) -> Result<FreeSegment> {
        let path = self.pool.lock().next_path(&self.dir);
        let temp_path = path.with_extension("new");
        // Use a temporary name until the file is complete. The next open removes a partial file
        // left by a crash.
        let file = self
            .fs
            .open_segment(&temp_path, len)
            .map_err(|e| Error::io("create", &temp_path, e))?;
        self.fs
            .rename(&temp_path, &path)
            .map_err(|e| Error::io("rename", &temp_path, e))?;
        self.metrics().segments_created.inc();
        Ok(FreeSegment {
            file,
            path,
            recycled: false,
        })
    }

    /// Retires the segments that `purge` removed from the index. Runs on the background thread.
    pub(super) fn recycle_purged(&self) {
        let _recycle_guard = self.recycle_lock.lock();
        while self.ensure_running().is_ok() {
            let Some(oldest) = self.pool.lock().purged.first().cloned() else {
                return;
            };
            if self.retire(oldest.clone()).is_err() {
                return;
            }
            self.pool.lock().purged.retain(|s| !Arc::ptr_eq(s, &oldest));
        }
    }

    /// Durably moves a segment to the pool, or deletes it if the pool is full and has no shorter
    /// file to evict. This must finish before the next segment is retired, because a gap in the
    /// numbering would look like a lost file.
    pub(super) fn retire(&self, segment: Arc<LogSegment>) -> Result<()> {
        let is_discarded = segment.number <= self.pool.lock().discard_through;
        let (pool_path, evicted) = if is_discarded {
            (None, None)
        } else {
            let mut pool = self.pool.lock();
            let is_full = pool.count() >= MAX_POOLED_SEGMENTS;
            let evicted = if is_full {
                pool.take_shorter_than(segment.len())
            } else {
                None
            };
            (
                (!is_full || evicted.is_some()).then(|| pool.next_path(&self.dir)),
                evicted,
            )
        };

        let path = &segment.path;
        match &pool_path {
            Some(pool_path) => self
                .fs
                .rename(path, pool_path)
                .map_err(|e| self.stop(Error::io("rename", path, e)))?,
            None => self
                .fs
                .remove(path)
                .map_err(|e| self.stop(Error::io("remove", path, e)))?,
        }
        if let Some(shorter) = evicted {
            self.remove_pool_file(&shorter);
        }

        self.dir_handle.sync().map_err(|e| {
            self.stop(Error::SyncFailed {
                path: self.dir.clone(),
                source: e,
            })
        })?;

        if let Some(pool_path) = pool_path {
            self.pool.lock().in_use.push((segment, pool_path));
        }
        Ok(())
    }

    /// Deletes all pooled segments but one to free disk space.
    pub(super) fn shrink_pool(&self) {
        let _recycle_guard = self.recycle_lock.lock();
        if self.ensure_running().is_ok() {
            let evicted = self.pool.lock().take_all_but_one();
            evicted.iter().for_each(|path| self.remove_pool_file(path));
        }
    }

    fn remove_pool_file(&self, path: &Path) {
        if let Err(error) = self.fs.remove(path) {
            tracing::warn!(
                path = %path.display(),
                %error,
                "failed to remove pooled WAL segment; will retry at next start"
            );
        }
    }
}

/// Returns the minimum segment size for records totalling `bytes`.
fn min_segment_bytes(bytes: u64) -> u64 {
    HEADER_BYTES + bytes + MARK_BYTES as u64
}

#[cfg(test)]
mod tests {
    use model::{LogIndex, Term};

    use crate::fs::{FaultInjectionFileSystem, FileSystem};
    use crate::wal::{NewRecord, Syncer, Wal, WalOptions};

    use super::*;

    const SEGMENT_BYTES: u64 = 8 * 1024;

    fn open(fs: &FaultInjectionFileSystem) -> Wal {
        open_with(fs, SEGMENT_BYTES)
    }

    fn open_with(fs: &FaultInjectionFileSystem, max_segment_bytes: u64) -> Wal {
        let options = WalOptions {
            fs: Arc::new(fs.clone()),
            syncer: Syncer::inline(),
            dir: PathBuf::from("log"),
            first_segment_bytes: SEGMENT_BYTES,
            max_segment_bytes,
        };
        Wal::open(options).unwrap().0
    }

    fn append(wal: &mut Wal, indexes: std::ops::Range<u64>, byte: u8) {
        for index in indexes {
            wal.append(&[NewRecord {
                kind: 1,
                term: Term(1),
                index: LogIndex(index),
                payload: &[byte; 1000],
            }])
            .unwrap();
        }
        wal.sync().unwrap();
    }

    #[test]
    fn recovered_segment_is_not_reused_while_being_read() {
        let fs = FaultInjectionFileSystem::new(1);
        append(&mut open(&fs), 0..20, 1);
        let mut wal = open(&fs);
        let run = wal
            .log
            .index
            .read()
            .find_run(LogIndex(0), LogIndex(20), usize::MAX)
            .unwrap();
        let read = || {
            let mut bytes = vec![0; (run.bytes.end - run.bytes.start) as usize];
            run.segment.read(run.bytes.start, &mut bytes).unwrap();
            bytes
        };
        let before = read();
        wal.purge(LogIndex(20)).unwrap();
        append(&mut wal, 20..60, 2);
        assert!(read() == before, "the segment was reused while being read");
        drop(run);
        let recycled = wal.log.metrics().segments_recycled.get();
        append(&mut wal, 60..100, 3);
        assert!(
            wal.log.metrics().segments_recycled.get() > recycled,
            "the segment must be reused once it has no readers"
        );
    }

    #[test]
    fn reserved_space_survives_shrinking_the_pool() {
        let fs = FaultInjectionFileSystem::new(1);
        let pooled_count = || {
            fs.list(Path::new("log"))
                .unwrap()
                .iter()
                .filter(|path| parse_pool_file_number(path).is_some())
                .count()
        };
        for reopens in [false, true] {
            let mut wal = open(&fs);
            let first = u64::from(reopens) * 1_000;
            wal.purge(LogIndex(first)).unwrap();
            append(&mut wal, first..first + 60, 1);
            wal.purge(LogIndex(first + 60)).unwrap();
            if reopens {
                drop(wal);
                wal = open(&fs);
            }
            assert_eq!(pooled_count(), MAX_POOLED_SEGMENTS);
            wal.space().shrink_pool();
            assert_eq!(pooled_count(), 1);
            fs.set_capacity(0);
            wal.space().reserve(3_500).unwrap();
            append(&mut wal, first + 60..first + 63, 2);
            fs.set_capacity(u64::MAX);
        }
    }

    #[test]
    fn pool_keeps_the_largest_purged_segments() {
        let fs = FaultInjectionFileSystem::new(1);
        let mut wal = open_with(&fs, 16 * SEGMENT_BYTES);
        append(&mut wal, 0..1_400, 1);
        wal.purge(LogIndex(1_400)).unwrap();
        let pooled_paths = fs
            .list(Path::new("log"))
            .unwrap()
            .into_iter()
            .filter(|path| parse_pool_file_number(path).is_some());
        let lengths: Vec<u64> = pooled_paths
            .map(|path| fs.open(&path).unwrap().len().unwrap())
            .collect();
        assert_eq!(lengths, [16 * SEGMENT_BYTES; MAX_POOLED_SEGMENTS]);
    }

    fn disk_bytes(fs: &FaultInjectionFileSystem) -> u64 {
        fs.files().iter().map(|(_, bytes)| bytes).sum()
    }

    /// Appends `per_purge` records of 1 kB and purges them, `rounds` times. Returns the next index.
    fn append_and_purge(wal: &mut Wal, first: u64, rounds: u64, per_purge: u64) -> u64 {
        (0..rounds).fold(first, |start, _| {
            append(wal, start..start + per_purge, 1);
            wal.purge(LogIndex(start + per_purge)).unwrap();
            start + per_purge
        })
    }

    #[test]
    fn disk_use_follows_the_bytes_between_purges() {
        let fs = FaultInjectionFileSystem::new(1);
        let mut wal = open_with(&fs, 64 << 20);
        let next = append_and_purge(&mut wal, 0, 100, 25);
        assert!(disk_bytes(&fs) < 128 << 10, "{:?}", fs.files());

        let next = append_and_purge(&mut wal, next, 4, 400);
        assert_eq!(
            wal.log.tail.lock().active.as_ref().unwrap().len(),
            128 << 10
        );

        append_and_purge(&mut wal, next, 60, 25);
        assert!(disk_bytes(&fs) < 256 << 10, "{:?}", fs.files());
    }

    #[test]
    fn idle_wal_gives_up_its_large_pooled_segments() {
        let fs = FaultInjectionFileSystem::new(1);
        let mut wal = open_with(&fs, 16 * SEGMENT_BYTES);
        let next = append_and_purge(&mut wal, 0, 1, 1_400);
        assert!(disk_bytes(&fs) > 5 * 16 * SEGMENT_BYTES);
        wal.space().trim_idle();
        assert!(disk_bytes(&fs) < 2 * 16 * SEGMENT_BYTES, "{:?}", fs.files());
        append(&mut wal, next..next + 200, 2);
    }

    #[test]
    fn wal_shrinks_to_small_segments_after_a_load() {
        let fs = FaultInjectionFileSystem::new(1);
        let mut wal = open_with(&fs, 16 * SEGMENT_BYTES);
        append(&mut wal, 0..1_400, 1);
        wal.space().leave_large_segment().unwrap();
        append_and_purge(&mut wal, 1_400, 1, 1);
        wal.space().trim();
        assert!(disk_bytes(&fs) <= 4 * SEGMENT_BYTES, "{:?}", fs.files());
    }

    #[test]
    fn no_record_is_lost_around_a_segment_that_stays_empty() {
        let fs = FaultInjectionFileSystem::new(1);
        let mut wal = open_with(&fs, 16 * SEGMENT_BYTES);
        append(&mut wal, 0..600, 1);
        let assert_recovers = |count: u64| {
            let reader = open(&fs.power_loss(count)).reader();
            let mut next = 0;
            while next < count {
                let records = reader.read(LogIndex(next), LogIndex(count), usize::MAX);
                next = records.unwrap().last().unwrap().index.0 + 1;
            }
        };

        wal.space().leave_large_segment().unwrap();
        assert_eq!(wal.log.tail.lock().end, HEADER_BYTES);
        assert_recovers(600);

        let oversized = NewRecord {
            kind: 1,
            term: Term(1),
            index: LogIndex(600),
            payload: &[2; 2 * SEGMENT_BYTES as usize],
        };
        wal.append(&[oversized]).unwrap();
        wal.sync().unwrap();
        assert_recovers(601);

        wal.truncate(LogIndex(599)).unwrap();
        append(&mut wal, 599..610, 3);
        assert_recovers(610);
    }

    #[test]
    fn busy_wal_grows_to_max_segment_size_then_only_recycles() {
        let fs = FaultInjectionFileSystem::new(1);
        let mut wal = open_with(&fs, 8 * SEGMENT_BYTES);
        let created = |wal: &Wal| wal.log.metrics().segments_created.get();
        let mut created_after_warmup = 0;
        for round in 0..40 {
            for index in round * 20..(round + 1) * 20 {
                // Reserve most of a small segment before each append, as a caller that cannot fail
                // later does.
                wal.space().reserve(SEGMENT_BYTES * 3 / 4).unwrap();
                append(&mut wal, index..index + 1, 1);
            }
            wal.purge(LogIndex((round * 20).saturating_sub(100)))
                .unwrap();
            if round == 20 {
                created_after_warmup = created(&wal);
            }
        }
        assert_eq!(
            wal.log.tail.lock().active.as_ref().unwrap().len(),
            8 * SEGMENT_BYTES
        );
        assert_eq!(created(&wal), created_after_warmup);
        drop(wal);
        let files = fs
            .list(Path::new("log"))
            .unwrap()
            .into_iter()
            .filter(|path| parse_pool_file_number(path).is_some())
            .count();
        assert!(files <= MAX_POOLED_SEGMENTS, "{files}");
    }
}
