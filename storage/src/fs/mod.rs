//! File system abstraction: [`LocalFileSystem`] in production, [`FaultInjectionFileSystem`] in
//! tests.
//!
//! No other module of this crate opens, writes, syncs, renames or removes files directly.

mod fault_injection;
mod local;
mod monitored;
mod os;
mod segment_file;

use std::fmt::Debug;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use fault_injection::FaultInjectionFileSystem;
pub use local::{DirLock, LocalFileSystem};
pub use monitored::MonitoredFileSystem;

/// Block size of a [`Segment`] in bytes. It is the same for every size of memory pages.
pub const BLOCK_BYTES: usize = 4096;

/// The file system operations used by the storage engine.
pub trait FileSystem: Debug + Send + Sync {
    /// Creates a directory and its parents.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Returns the sorted paths in a directory, or none if the directory does not exist.
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>>;
    /// Reads an entire file.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;
    /// Opens a file for positional reads.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn ReadAt>>;
    /// Evicts a file's clean pages from the page cache, so that the next read goes to the device.
    /// The file is not modified.
    fn drop_page_cache(&self, path: &Path) -> io::Result<()>;
    /// Creates a file for sequential writing. Fails if the file exists.
    fn create(&self, path: &Path) -> io::Result<Box<dyn WriteFile>>;
    /// Opens a file for writing at its end. Fails unless it has exactly `len` bytes.
    fn append(&self, path: &Path, len: u64) -> io::Result<Box<dyn WriteFile>>;

    /// Renames a file within one file system. The rename is durable after
    /// [`sync_dir`](FileSystem::sync_dir).
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Creates a hard link; `to` must not exist. The link is durable after
    /// [`sync_dir`](FileSystem::sync_dir) of its directory.
    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Removes an empty directory. Fails if it is not empty.
    fn remove_dir(&self, dir: &Path) -> io::Result<()>;
    /// Removes a directory recursively; a missing directory is not an error. Not atomic: a crash
    /// may leave some of the contents.
    fn remove_dir_all(&self, dir: &Path) -> io::Result<()>;
    /// Opens a directory handle, for callers that sync it repeatedly and must not fail when the
    /// process runs out of file descriptors.
    fn open_dir(&self, dir: &Path) -> io::Result<Box<dyn Directory>>;
    /// Makes creations, renames and removals in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.open_dir(dir)?.sync()
    }
    /// Returns the free space in bytes.
    fn free_bytes(&self, path: &Path) -> io::Result<u64>;
    /// Opens a WAL segment of exactly `len` bytes, or creates it zero-filled and syncs the file and
    /// its directory. Subsequent reads return the device's contents, never stale pages left by a
    /// failed sync.
    fn open_segment(&self, path: &Path, len: u64) -> io::Result<Arc<dyn Segment>>;
    /// Returns a random number for use as a unique id, from the OS or from a test's seed.
    fn nonce(&self) -> io::Result<u64>;
}

/// A file opened for positional reads.
pub trait ReadAt: Debug + Send + Sync {
    /// Reads exactly `buf.len()` bytes at `offset`.
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()>;
    /// Returns the file length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Returns whether the file is empty.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
}

/// An open directory.
pub trait Directory: Debug + Send + Sync {
    /// Makes creations, renames and removals in the directory durable.
    fn sync(&self) -> io::Result<()>;
}

/// A file opened for sequential writing.
pub trait WriteFile: io::Write + Send + Debug {
    /// Makes all written data durable.
    fn sync(&mut self) -> io::Result<()>;
}

/// A fixed-size, fully allocated WAL file.
pub trait Segment: Debug + Send + Sync {
    /// Returns the length in bytes, which never changes.
    fn len(&self) -> u64;
    /// Returns whether the length is zero.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }
    /// Writes `bytes` at `offset`. Only one thread may write at a time.
    ///
    /// The data is visible to `read` immediately, but is durable only after `sync`.
    ///
    /// May block on the disk if the pages are not cached, or if the kernel throttles the writer
    /// because much data is unsynced. An empty write only starts loading the pages at `offset`.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Starts writing the unsynced data to the disk without waiting for it, so that the writes of
    /// several segments overlap. Makes nothing durable. An error is fatal, as in `sync`.
    fn start_writeback(&self) -> io::Result<()> {
        Ok(())
    }
    /// Makes `offset..offset+len` durable. An error is fatal: the contents on disk are then
    /// unknown.
    fn sync(&self, offset: u64, len: u64) -> io::Result<()>;
    /// Reads `buf.len()` bytes at `offset`. A bad sector is reported as an error.
    fn read(&self, offset: u64, buf: &mut [u8]) -> io::Result<()>;
}
