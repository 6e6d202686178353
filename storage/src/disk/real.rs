//! The disk of this machine, and the lock that keeps other processes out of a data directory.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rand::TryRngCore;
use rand::rngs::OsRng;
use rustix::fs::Advice;

use super::log_file::LogFile;
use super::{Disk, Folder, ReadAt, Segment, WriteFile};
use crate::{Error, Result};

/// The file system of this machine.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::create_dir_all(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let entries = match fs::read_dir(dir) {
            Ok(entries) => entries,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(e) => return Err(e),
        };
        let mut names = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
        names.sort();
        Ok(names)
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        fs::read(path)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn ReadAt>> {
        Ok(Arc::new(RealFile(File::open(path)?)))
    }

    fn forget_cached(&self, path: &Path) -> io::Result<()> {
        Ok(rustix::fs::fadvise(File::open(path)?, 0, None, Advice::DontNeed)?)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn WriteFile>> {
        Ok(Box::new(RealFile(OpenOptions::new().write(true).create_new(true).open(path)?)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::hard_link(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        fs::remove_dir(dir)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        match fs::remove_dir_all(dir) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            done => done,
        }
    }

    fn folder(&self, dir: &Path) -> io::Result<Box<dyn Folder>> {
        Ok(Box::new(RealFile(File::open(dir)?)))
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        let system = rustix::fs::statvfs(path)?;
        Ok(system.f_bavail.saturating_mul(system.f_frsize))
    }

    fn segment(&self, path: &Path, len: u64) -> io::Result<Arc<dyn Segment>> {
        let file = match OpenOptions::new().read(true).write(true).open(path) {
            Ok(file) => LogFile::new(reopened(file, len)?, len)?,
            Err(e) if e.kind() == io::ErrorKind::NotFound => created(self, path, len)?,
            Err(e) => return Err(e),
        };
        Ok(Arc::new(file))
    }

    fn nonce(&self) -> io::Result<u64> {
        OsRng.try_next_u64().map_err(io::Error::other)
    }
}

/// An existing segment, without what the page cache believes of it: after a failed sync the cache holds bytes that are
/// not on the disk and calls them clean.
fn reopened(file: File, len: u64) -> io::Result<File> {
    let found = file.metadata()?.len();
    if found != len {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("it has {found} bytes instead of {len}")));
    }
    rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?;
    Ok(file)
}

/// A new segment whose every byte was written and synced; on any error there is no file.
fn created(disk: &RealDisk, path: &Path, len: u64) -> io::Result<LogFile> {
    let file = OpenOptions::new().read(true).write(true).create_new(true).open(path)?;
    let written = LogFile::zeroed(file, len).and_then(|file| disk.sync_dir(path.parent().unwrap_or(Path::new("."))).map(|()| file));
    // The first error is the one to tell; a leftover is removed by the next open of the log.
    written.inspect_err(|_| drop(fs::remove_file(path)))
}

#[derive(Debug)]
struct RealFile(File);

impl ReadAt for RealFile {
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buf, offset)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }
}

impl Write for RealFile {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.0.write(buf)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Folder for RealFile {
    fn sync(&self) -> io::Result<()> {
        self.0.sync_all()
    }
}

impl WriteFile for RealFile {
    fn sync(&mut self) -> io::Result<()> {
        self.0.sync_all()
    }
}

/// A data directory of one's own: no second process gets it while this value lives.
#[derive(Debug)]
pub struct DirLock {
    _file: File,
    /// The directory itself, where it can be locked: people remove a file of that name.
    _dir: Option<File>,
}

impl DirLock {
    /// Takes the directory (made if absent), or says that another process has it.
    pub fn take(dir: &Path) -> Result<DirLock> {
        fs::create_dir_all(dir).map_err(|e| Error::io("create", dir, e))?;
        let path = dir.join("LOCK");
        let itself = DirLock::lock_itself(dir)?;
        // The lock belongs to the open file: the system releases it when the process ends, in whichever way.
        let file = OpenOptions::new().create(true).truncate(false).write(true).open(&path).map_err(|e| Error::io("open", &path, e))?;
        DirLock::lock(dir, file, itself)
    }

    /// Takes the directory for whoever only reads it, also where nothing can be written; `None` where no process ever took it.
    pub fn take_to_read(dir: &Path) -> Result<Option<DirLock>> {
        let path = dir.join("LOCK");
        let itself = DirLock::lock_itself(dir)?;
        match File::open(&path) {
            Ok(file) => DirLock::lock(dir, file, itself).map(Some),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(Error::io("open", path, e)),
        }
    }

    /// Some file systems lock files only.
    fn lock_itself(dir: &Path) -> Result<Option<File>> {
        let Ok(itself) = File::open(dir) else { return Ok(None) };
        match itself.try_lock() {
            Ok(()) => Ok(Some(itself)),
            Err(TryLockError::WouldBlock) => Err(Error::InUse { path: dir.to_owned() }),
            Err(TryLockError::Error(_)) => Ok(None),
        }
    }

    fn lock(dir: &Path, file: File, itself: Option<File>) -> Result<DirLock> {
        match file.try_lock() {
            Ok(()) => Ok(DirLock { _file: file, _dir: itself }),
            Err(TryLockError::WouldBlock) => Err(Error::InUse { path: dir.to_owned() }),
            Err(TryLockError::Error(e)) => Err(Error::io("lock", dir.join("LOCK"), e)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_lock_on_a_data_directory_is_refused_until_the_first_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let first = DirLock::take(dir.path()).unwrap();
        assert!(matches!(DirLock::take(dir.path()), Err(Error::InUse { .. })));
        fs::remove_file(dir.path().join("LOCK")).unwrap();
        assert!(matches!(DirLock::take(dir.path()), Err(Error::InUse { .. })), "the file is not what counts");
        drop(first);
        DirLock::take(dir.path()).unwrap();
    }

    #[test]
    fn who_only_reads_a_data_directory_writes_nothing_and_keeps_others_out() {
        let dir = tempfile::tempdir().unwrap();
        assert!(DirLock::take_to_read(dir.path()).unwrap().is_none());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        let serving = DirLock::take(dir.path()).unwrap();
        assert!(matches!(DirLock::take_to_read(dir.path()), Err(Error::InUse { .. })));
        drop(serving);
        let _reading = DirLock::take_to_read(dir.path()).unwrap().unwrap();
        assert!(matches!(DirLock::take(dir.path()), Err(Error::InUse { .. })));
    }

    #[test]
    fn a_segment_is_zeros_then_what_was_stored_and_survives_being_reopened() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("segment");
        let segment = RealDisk.segment(&path, 64 * 1024).unwrap();
        assert_eq!(fs::read(&path).unwrap(), vec![0; 64 * 1024]);
        segment.write_at(5000, b"stored into its blocks").unwrap();
        let mut read = [0; 22];
        segment.read(5000, &mut read).unwrap();
        assert_eq!(&read, b"stored into its blocks");
        segment.sync(5000, 22).unwrap();
        drop(segment);
        let again = RealDisk.segment(&path, 64 * 1024).unwrap();
        again.read(5000, &mut read).unwrap();
        assert_eq!(&read, b"stored into its blocks");
        assert!(RealDisk.segment(&path, 32 * 1024).is_err(), "another length than the file's is refused");
    }

    #[test]
    fn nothing_is_stored_synced_or_read_outside_a_segment() {
        let dir = tempfile::tempdir().unwrap();
        let segment = RealDisk.segment(&dir.path().join("segment"), 8192).unwrap();
        assert!(segment.write_at(8190, b"four").is_err());
        assert!(segment.write_at(u64::MAX, b"four").is_err());
        assert!(segment.sync(8192, 1).is_err());
        assert!(segment.read(8190, &mut [0; 4]).is_err());
    }
}
