//! Segments ready for use, so that an append does not wait for zeros to be written.
//!
//! A new file is written twice, with zeros first. So a purged segment is renamed to `spare-<n>`, and becomes
//! a segment again under a new random epoch once its last reader has let go. When there is no used one, the disk's chore
//! thread writes a new one ahead of need. Of purged ones [`MAX_SPARES`] are kept, long ones rather than short ones; one,
//! where the disk is short of room.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::io::Errno;

use super::log::{Log, Tail};
use super::record::MARK_BYTES;
use super::segment::{HEADER_BYTES, LogSegment};
use crate::disk::Segment;
use crate::{Error, Result};

/// Bounds the disk space that a log holds without using it: this many segments.
pub(super) const MAX_SPARES: usize = 4;

/// An append keeps the log's end for less.
const APPEND: Duration = Duration::from_millis(1);

/// A file that may become the next segment.
#[derive(Debug)]
pub(super) struct Spare {
    pub(super) file: Arc<dyn Segment>,
    pub(super) path: PathBuf,
    /// Whether it has bytes of an earlier life.
    pub(super) recycled: bool,
}

/// The spares of one log.
#[derive(Debug, Default)]
pub(super) struct Spares {
    ready: Vec<Spare>,
    /// Files that were not written by this process, and that nobody reads: path and length.
    pub(super) cold: Vec<(PathBuf, u64)>,
    /// Renamed, perhaps still read.
    read: Vec<(Arc<LogSegment>, PathBuf)>,
    /// Purged from the table, oldest first, not yet renamed.
    pub(super) purged: Vec<Arc<LogSegment>>,
    /// The number in the next spare's name.
    pub(super) next_name: u64,
}

impl Spares {
    /// Lets in those whose last reader has gone.
    fn refresh(&mut self) {
        for (segment, path) in std::mem::take(&mut self.read) {
            match Arc::try_unwrap(segment) {
                Ok(segment) => {
                    let len = segment.len();
                    match segment.into_writable() {
                        Some(file) => self.ready.push(Spare { file, path, recycled: true }),
                        None => self.cold.push((path, len)),
                    }
                }
                Err(segment) => self.read.push((segment, path)),
            }
        }
    }

    /// The largest that has at least `need` bytes.
    fn take(&mut self, need: u64) -> Option<Spare> {
        self.refresh();
        let best = (0..self.ready.len()).filter(|&i| self.ready[i].file.len() >= need).max_by_key(|&i| self.ready[i].file.len())?;
        Some(self.ready.swap_remove(best))
    }

    fn has(&mut self, need: u64) -> bool {
        self.refresh();
        self.ready.iter().any(|spare| spare.file.len() >= need)
    }

    fn count(&self) -> usize {
        self.ready.len() + self.cold.len() + self.read.len()
    }

    /// Takes one that no process has open and that has at least `need` bytes: the largest.
    fn take_cold(&mut self, need: u64) -> Option<(PathBuf, u64)> {
        let best = (0..self.cold.len()).filter(|&i| self.cold[i].1 >= need).max_by_key(|&i| self.cold[i].1)?;
        Some(self.cold.swap_remove(best))
    }

    /// Takes one that is shorter than `len`. Not the longest that is ready: somebody may count on it.
    fn displaced_by(&mut self, len: u64) -> Option<PathBuf> {
        self.refresh();
        if let Some(i) = (0..self.cold.len()).min_by_key(|&i| self.cold[i].1).filter(|&i| self.cold[i].1 < len) {
            return Some(self.cold.swap_remove(i).0);
        }
        let shortest = (0..self.ready.len()).min_by_key(|&i| self.ready[i].file.len())?;
        (self.ready.len() > 1 && self.ready[shortest].file.len() < len).then(|| self.ready.swap_remove(shortest).path)
    }

    /// Takes all that nobody reads but the longest that is ready, on which somebody may count, or else the longest of the others.
    fn all_but_one(&mut self) -> Vec<PathBuf> {
        self.refresh();
        self.ready.sort_by_key(|spare| Reverse(spare.file.len()));
        self.cold.sort_by_key(|(_, len)| Reverse(*len));
        let (ready, cold) = if self.ready.is_empty() { (0, self.cold.len().min(1)) } else { (1, 0) };
        self.ready.drain(ready..).map(|spare| spare.path).chain(self.cold.drain(cold..).map(|(path, _)| path)).collect()
    }

    fn name(&mut self, dir: &Path) -> PathBuf {
        self.next_name += 1;
        dir.join(format!("spare-{}", self.next_name))
    }
}

/// The number in a spare's name, if it is one.
pub(super) fn number_of(path: &Path) -> Option<u64> {
    path.file_name()?.to_str()?.strip_prefix("spare-")?.parse().ok()
}

impl Log {
    /// A file for the next segment, from the spares or made now.
    pub(super) fn take_spare(&self, need: u64) -> Result<Spare> {
        if let Some(spare) = self.spares.lock().take(need) {
            if spare.recycled {
                self.metrics().segments_recycled.inc();
            }
            return Ok(spare);
        }
        // The small size: zeros are written while a caller waits.
        self.open_or_make_spare(need.max(self.first_segment_bytes))
    }

    /// Puts back what an append did not use.
    pub(super) fn give_back(&self, spares: Vec<Spare>) {
        self.spares.lock().ready.extend(spares);
    }

    /// Makes sure that a segment of at least `len` is at hand; called by the chore thread.
    pub(super) fn prepare(&self, len: u64) {
        let _preparing = self.preparing.lock();
        if self.check().is_err() || self.spares.lock().has(len) {
            return;
        }
        match self.open_or_make_spare(len) {
            Ok(spare) => self.spares.lock().ready.push(spare),
            // Not fatal: the append that needs it tries again and tells its caller.
            Err(e) => tracing::warn!(log = %self.dir.display(), error = %e, "could not prepare a spare segment"),
        }
    }

    /// Whether records of `bytes` in all, their heads included, find room without the file system being asked.
    fn has_room(&self, bytes: u64) -> bool {
        self.is_room_in(&self.tail.lock(), bytes)
    }

    /// The same for who must not wait: `false` too where the log is being cut, which takes several syncs.
    pub(super) fn has_room_now(&self, bytes: u64) -> bool {
        self.tail.try_lock_for(APPEND).is_some_and(|tail| self.is_room_in(&tail, bytes))
    }

    fn is_room_in(&self, tail: &Tail, bytes: u64) -> bool {
        let need = room_for(bytes);
        self.wanted.store(need, Ordering::Relaxed);
        // What does not fit the active segment goes to a spare that could take it all.
        tail.free_bytes() >= need || self.spares.lock().has(need)
    }

    /// Makes sure that they do.
    pub(super) fn reserve(&self, bytes: u64) -> Result<()> {
        if self.has_room(bytes) {
            return Ok(());
        }
        let _preparing = self.preparing.lock();
        self.check()?;
        if self.has_room(bytes) {
            return Ok(());
        }
        // Rare: the chore thread has been asked for a longer one (`ask_ahead`).
        let spare = self.open_or_make_spare(room_for(bytes).max(self.first_segment_bytes))?;
        self.spares.lock().ready.push(spare);
        Ok(())
    }

    /// One that an earlier process has left, if it is long enough, or a new one.
    fn open_or_make_spare(&self, len: u64) -> Result<Spare> {
        let cold = self.spares.lock().take_cold(len);
        let Some((path, len)) = cold else { return self.make_spare(len) };
        match self.disk.segment(&path, len) {
            Ok(file) => Ok(Spare { file, path, recycled: true }),
            // The process has too many files open; the next time it may have fewer.
            Err(e) if [Errno::MFILE, Errno::NFILE].iter().any(|full| e.raw_os_error() == Some(full.raw_os_error())) => {
                self.spares.lock().cold.push((path.clone(), len));
                Err(Error::io("open", path, e))
            }
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "a spare segment cannot be used; a new one is made");
                // If it stays, the next start finds it.
                let _ = self.disk.remove(&path);
                self.make_spare(len)
            }
        }
    }

    fn make_spare(&self, len: u64) -> Result<Spare> {
        let path = self.spares.lock().name(&self.dir);
        let new = path.with_extension("new");
        // Under another name until it is whole: what a crash leaves of it is removed by the next open.
        let file = self.disk.segment(&new, len).map_err(|e| Error::io("create", &new, e))?;
        self.disk.rename(&new, &path).map_err(|e| Error::io("rename", &new, e))?;
        self.metrics().segments_created.inc();
        Ok(Spare { file, path, recycled: false })
    }

    /// Renames what `purge` took from the table; called by the chore thread.
    pub(super) fn tidy(&self) {
        let _tidying = self.tidying.lock();
        while self.check().is_ok() {
            let Some(oldest) = self.spares.lock().purged.first().cloned() else { return };
            if self.retire(oldest.clone()).is_err() {
                return;
            }
            self.spares.lock().purged.retain(|s| !Arc::ptr_eq(s, &oldest));
        }
    }

    /// Takes a segment's name away, durably, and keeps the file as a spare if there are not too many, or a shorter one can go. The
    /// next segment may be retired only after that: a gap in the numbers would look like a lost file.
    pub(super) fn retire(&self, segment: Arc<LogSegment>) -> Result<()> {
        let (spare, displaced) = {
            let mut spares = self.spares.lock();
            let is_full = spares.count() >= MAX_SPARES;
            let displaced = if is_full { spares.displaced_by(segment.len()) } else { None };
            ((!is_full || displaced.is_some()).then(|| spares.name(&self.dir)), displaced)
        };
        let path = &segment.path;
        match &spare {
            Some(spare) => self.disk.rename(path, spare).map_err(|e| self.stop(Error::io("rename", path, e)))?,
            None => self.disk.remove(path).map_err(|e| self.stop(Error::io("remove", path, e)))?,
        }
        if let Some(shorter) = displaced {
            self.remove_spare(&shorter);
        }
        self.folder.sync().map_err(|e| self.stop(Error::SyncFailed { path: self.dir.clone(), source: e }))?;
        if let Some(spare) = spare {
            self.spares.lock().read.push((segment, spare));
        }
        Ok(())
    }

    /// Gives the room of all spares but one back to the file system.
    pub(super) fn give_up_spares(&self) {
        let _tidying = self.tidying.lock();
        if self.check().is_ok() {
            let given_up = self.spares.lock().all_but_one();
            given_up.iter().for_each(|path| self.remove_spare(path));
        }
    }

    fn remove_spare(&self, path: &Path) {
        if let Err(error) = self.disk.remove(path) {
            tracing::warn!(path = %path.display(), %error, "could not remove a spare segment; the next start tries again");
        }
    }
}

/// Bytes that a segment needs at least to take records of `bytes` in all.
fn room_for(bytes: u64) -> u64 {
    HEADER_BYTES + bytes + MARK_BYTES as u64
}

#[cfg(test)]
mod tests {
    use model::{LogIndex, Term};

    use crate::disk::{Disk, FaultyDisk};
    use crate::wal::{NewRecord, Syncer, Wal, WalOptions};

    use super::*;

    const SEGMENT: u64 = 8 * 1024;

    fn open(disk: &FaultyDisk) -> Wal {
        open_with(disk, SEGMENT)
    }

    fn open_with(disk: &FaultyDisk, max_segment_bytes: u64) -> Wal {
        let options = WalOptions {
            disk: Arc::new(disk.clone()),
            syncer: Syncer::inline(),
            dir: PathBuf::from("log"),
            first_segment_bytes: SEGMENT,
            max_segment_bytes,
        };
        Wal::open(options).unwrap().0
    }

    fn append(wal: &mut Wal, indexes: std::ops::Range<u64>, byte: u8) {
        for index in indexes {
            wal.append(&[NewRecord { kind: 1, term: Term(1), index: LogIndex(index), payload: &[byte; 1000] }]).unwrap();
        }
        wal.sync().unwrap();
    }

    #[test]
    fn a_segment_of_an_earlier_process_is_not_written_while_somebody_reads_it() {
        let disk = FaultyDisk::new(1);
        append(&mut open(&disk), 0..20, 1);
        let mut wal = open(&disk);
        let run = wal.log.index.read().run(LogIndex(0), LogIndex(20), usize::MAX).unwrap();
        let read = || {
            let mut bytes = vec![0; (run.bytes.end - run.bytes.start) as usize];
            run.segment.read(run.bytes.start, &mut bytes).unwrap();
            bytes
        };
        let before = read();
        wal.purge(LogIndex(20)).unwrap();
        append(&mut wal, 20..60, 2);
        assert!(read() == before, "it was used again");
        drop(run);
        let recycled = wal.log.metrics().segments_recycled.get();
        append(&mut wal, 60..100, 3);
        assert!(wal.log.metrics().segments_recycled.get() > recycled, "nobody reads it any more");
    }

    #[test]
    fn room_that_was_made_sure_of_stays_when_spares_are_given_up() {
        let disk = FaultyDisk::new(1);
        let spares = || disk.list(Path::new("log")).unwrap().iter().filter(|path| number_of(path).is_some()).count();
        for reopens in [false, true] {
            let mut wal = open(&disk);
            let first = u64::from(reopens) * 1_000;
            wal.purge(LogIndex(first)).unwrap();
            append(&mut wal, first..first + 60, 1);
            wal.purge(LogIndex(first + 60)).unwrap();
            if reopens {
                drop(wal);
                wal = open(&disk);
            }
            assert_eq!(spares(), MAX_SPARES);
            wal.room().give_up_spares();
            assert_eq!(spares(), 1);
            disk.set_capacity(0);
            wal.room().reserve(3_500).unwrap();
            append(&mut wal, first + 60..first + 63, 2);
            disk.set_capacity(u64::MAX);
        }
    }

    #[test]
    fn of_segments_that_are_purged_together_the_longest_are_kept() {
        let disk = FaultyDisk::new(1);
        let mut wal = open_with(&disk, 16 * SEGMENT);
        append(&mut wal, 0..700, 1);
        wal.purge(LogIndex(700)).unwrap();
        let spares = disk.list(Path::new("log")).unwrap().into_iter().filter(|path| number_of(path).is_some());
        let lengths: Vec<u64> = spares.map(|path| disk.open(&path).unwrap().len().unwrap()).collect();
        assert_eq!(lengths, [16 * SEGMENT; MAX_SPARES]);
    }

    #[test]
    fn a_busy_log_grows_to_long_segments_and_then_needs_no_new_files() {
        let disk = FaultyDisk::new(1);
        let mut wal = open_with(&disk, 8 * SEGMENT);
        let created = |wal: &Wal| wal.log.metrics().segments_created.get();
        let mut created_by_then = 0;
        for round in 0..40 {
            for index in round * 20..(round + 1) * 20 {
                // Whoever cannot say no later asks for most of a short segment each time.
                wal.room().reserve(SEGMENT * 3 / 4).unwrap();
                append(&mut wal, index..index + 1, 1);
            }
            wal.purge(LogIndex((round * 20).saturating_sub(100))).unwrap();
            if round == 20 {
                created_by_then = created(&wal);
            }
        }
        assert_eq!(wal.log.tail.lock().active.as_ref().unwrap().len(), 8 * SEGMENT);
        assert_eq!(created(&wal), created_by_then);
        drop(wal);
        let files = disk.list(Path::new("log")).unwrap().into_iter().filter(|path| number_of(path).is_some()).count();
        assert!(files <= MAX_SPARES, "{files}");
    }
}
