//! The local file system, and the lock that gives one process exclusive use of a data directory.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rand::TryRng;
use rand::rngs::SysRng;

use super::segment_file::MappedSegment;
use super::{Directory, FileSystem, ReadAt, Segment, WriteFile, os};
use crate::{Error, Result};

/// The local file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct LocalFileSystem;

impl FileSystem for LocalFileSystem {
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::create_dir_all(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let entries = match fs::read_dir(dir) {
            Ok(entries) => entries,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(e) => return Err(e),
        };
        let mut names = entries
            .map(|entry| Ok(entry?.path()))
            .collect::<io::Result<Vec<_>>>()?;
        names.sort();
        Ok(names)
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        fs::read(path)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn ReadAt>> {
        Ok(Arc::new(LocalFile(File::open(path)?)))
    }

    fn drop_page_cache(&self, path: &Path) -> io::Result<()> {
        os::drop_page_cache(&File::open(path)?)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn WriteFile>> {
        Ok(Box::new(LocalFile(
            OpenOptions::new().write(true).create_new(true).open(path)?,
        )))
    }

    fn append(&self, path: &Path, len: u64) -> io::Result<Box<dyn WriteFile>> {
        let file = OpenOptions::new().append(true).open(path)?;
        match file.metadata()?.len() {
            actual_len if actual_len == len => Ok(Box::new(LocalFile(file))),
            actual_len => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("file has {actual_len} bytes, expected {len}"),
            )),
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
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
            result => result,
        }
    }

    fn open_dir(&self, dir: &Path) -> io::Result<Box<dyn Directory>> {
        Ok(Box::new(LocalFile(File::open(dir)?)))
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        let stats = rustix::fs::statvfs(path)?;
        Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
    }

    fn open_segment(&self, path: &Path, len: u64) -> io::Result<Arc<dyn Segment>> {
        let file = match OpenOptions::new().read(true).write(true).open(path) {
            Ok(file) => MappedSegment::open(prepare_existing_segment(file, len)?, len)?,
            Err(e) if e.kind() == io::ErrorKind::NotFound => create_segment(self, path, len)?,
            Err(e) => return Err(e),
        };
        Ok(Arc::new(file))
    }

    fn nonce(&self) -> io::Result<u64> {
        SysRng.try_next_u64().map_err(io::Error::other)
    }
}

/// Checks the length of an existing segment and drops it from the page cache. After a failed sync,
/// the cache can hold pages that are marked clean but never reached the disk.
fn prepare_existing_segment(file: File, len: u64) -> io::Result<File> {
    let actual_len = file.metadata()?.len();
    if actual_len != len {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("file has {actual_len} bytes, expected {len}"),
        ));
    }
    // A killed process leaves its unsynced stores as dirty pages.
    os::sync_and_drop_page_cache(&file)?;
    Ok(file)
}

/// Creates a zero-filled, synced segment. Removes the file on error.
fn create_segment(disk: &LocalFileSystem, path: &Path, len: u64) -> io::Result<MappedSegment> {
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create_new(true)
        .open(path)?;
    let written = MappedSegment::create(file, len).and_then(|file| {
        disk.sync_dir(path.parent().unwrap_or(Path::new(".")))
            .map(|()| file)
    });
    // Report the original error. If the removal fails too, the next WAL open removes the file.
    written.inspect_err(|_| drop(fs::remove_file(path)))
}

#[derive(Debug)]
struct LocalFile(File);

impl ReadAt for LocalFile {
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buf, offset)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }
}

impl Write for LocalFile {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.0.write(buf)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Directory for LocalFile {
    fn sync(&self) -> io::Result<()> {
        self.0.sync_all()
    }
}

impl WriteFile for LocalFile {
    fn sync(&mut self) -> io::Result<()> {
        self.0.sync_all()
    }
}

/// An exclusive lock on a data directory, held until this value is dropped.
#[derive(Debug)]
pub struct DirLock {
    _file: File,
    /// A lock on the directory itself, where supported, in case an operator deletes the `LOCK`
    /// file.
    _dir: Option<File>,
}

impl DirLock {
    /// Locks the directory, creating it if needed.
    ///
    /// # Errors
    ///
    /// [`Error::InUse`] if another process holds the lock.
    pub fn acquire(dir: &Path) -> Result<DirLock> {
        fs::create_dir_all(dir).map_err(|e| Error::io("create", dir, e))?;
        let path = dir.join("LOCK");
        let dir_handle = DirLock::lock_directory(dir)?;
        // The lock is tied to the open file, so the OS releases it however the process exits.
        let file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)
            .map_err(|e| Error::io("open", &path, e))?;
        DirLock::lock(dir, file, dir_handle)
    }

    /// Locks the directory without writing to it, which also works on read-only file systems.
    /// Returns `None` if the directory has no `LOCK` file.
    pub fn acquire_read_only(dir: &Path) -> Result<Option<DirLock>> {
        let path = dir.join("LOCK");
        let dir_handle = DirLock::lock_directory(dir)?;
        match File::open(&path) {
            Ok(file) => DirLock::lock(dir, file, dir_handle).map(Some),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(Error::io("open", path, e)),
        }
    }

    /// Locks the directory itself. Returns `None` on file systems that can only lock files.
    fn lock_directory(dir: &Path) -> Result<Option<File>> {
        let Ok(dir_handle) = File::open(dir) else {
            return Ok(None);
        };
        match dir_handle.try_lock() {
            Ok(()) => Ok(Some(dir_handle)),
            Err(TryLockError::WouldBlock) => Err(Error::InUse {
                path: dir.to_owned(),
            }),
            Err(TryLockError::Error(_)) => Ok(None),
        }
    }

    fn lock(dir: &Path, file: File, dir_handle: Option<File>) -> Result<DirLock> {
        match file.try_lock() {
            Ok(()) => Ok(DirLock {
                _file: file,
                _dir: dir_handle,
            }),
            Err(TryLockError::WouldBlock) => Err(Error::InUse {
                path: dir.to_owned(),
            }),
            Err(TryLockError::Error(e)) => Err(Error::io("lock", dir.join("LOCK"), e)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_lock_fails_until_first_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let first = DirLock::acquire(dir.path()).unwrap();
        assert!(matches!(
            DirLock::acquire(dir.path()),
            Err(Error::InUse { .. })
        ));
        fs::remove_file(dir.path().join("LOCK")).unwrap();
        assert!(
            matches!(DirLock::acquire(dir.path()), Err(Error::InUse { .. })),
            "the lock must survive removal of the LOCK file"
        );
        drop(first);
        DirLock::acquire(dir.path()).unwrap();
    }

    #[test]
    fn read_only_lock_writes_nothing_and_is_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        assert!(DirLock::acquire_read_only(dir.path()).unwrap().is_none());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        let serving = DirLock::acquire(dir.path()).unwrap();
        assert!(matches!(
            DirLock::acquire_read_only(dir.path()),
            Err(Error::InUse { .. })
        ));
        drop(serving);
        let _reading = DirLock::acquire_read_only(dir.path()).unwrap().unwrap();
        assert!(matches!(
            DirLock::acquire(dir.path()),
            Err(Error::InUse { .. })
        ));
    }

    #[test]
    fn segment_is_zero_filled_and_keeps_writes_across_reopen() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("segment");
        let segment = LocalFileSystem.open_segment(&path, 64 * 1024).unwrap();
        assert_eq!(fs::read(&path).unwrap(), vec![0; 64 * 1024]);
        segment.write_at(5000, b"stored into its blocks").unwrap();
        let mut read = [0; 22];
        segment.read(5000, &mut read).unwrap();
        assert_eq!(&read, b"stored into its blocks");
        segment.sync(5000, 22).unwrap();
        drop(segment);
        let reopened = LocalFileSystem.open_segment(&path, 64 * 1024).unwrap();
        reopened.read(5000, &mut read).unwrap();
        assert_eq!(&read, b"stored into its blocks");
        assert!(
            LocalFileSystem.open_segment(&path, 32 * 1024).is_err(),
            "a length mismatch must be rejected"
        );
    }

    #[test]
    fn out_of_bounds_segment_access_fails() {
        let dir = tempfile::tempdir().unwrap();
        let segment = LocalFileSystem
            .open_segment(&dir.path().join("segment"), 8192)
            .unwrap();
        assert!(segment.write_at(8190, b"four").is_err());
        assert!(segment.write_at(u64::MAX, b"four").is_err());
        assert!(segment.sync(8192, 1).is_err());
        assert!(segment.read(8190, &mut [0; 4]).is_err());
    }
}
