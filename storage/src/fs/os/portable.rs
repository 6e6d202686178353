//! File operations with POSIX calls only, for macOS.
//!
//! Durability takes two steps here. POSIX does not require a file sync to cover stores through a
//! map, so `msync` writes them first. On macOS, `msync` and `fsync` leave the data in the drive's
//! volatile cache, so [`File::sync_all`] follows, which is `F_FULLFSYNC` there.

use std::fs::File;
use std::io;
use std::ops::Range;

use memmap2::{MmapOptions, MmapRaw};
use parking_lot::Mutex;
use rustix::mm::{MsyncFlags, msync};

/// Does nothing, because macOS has no `posix_fallocate`.
pub(crate) fn preallocate(_file: &File, _len: u64) -> io::Result<()> {
    Ok(())
}

/// Writes the dirty pages of `file`, and requests the eviction of all its pages. Linux ignores the
/// request.
pub(crate) fn drop_page_cache(file: &File) -> io::Result<()> {
    // An empty range cannot be mapped.
    if file.metadata()?.len() == 0 {
        return Ok(());
    }

    let map = MmapOptions::new().map_raw_read_only(file)?;
    let flags = MsyncFlags::SYNC | MsyncFlags::INVALIDATE;
    // SAFETY: The range is exactly `map`, whose contents are never accessed.
    Ok(unsafe { msync(map.as_mut_ptr().cast(), map.len(), flags) }?)
}

/// Makes `file` durable, including stores through maps that no longer exist, and evicts its pages.
pub(crate) fn sync_and_drop_page_cache(file: &File) -> io::Result<()> {
    // The full sync must follow the `msync`.
    drop_page_cache(file)?;
    file.sync_all()
}

/// A shared, writable map of a segment. Each method takes the file that was mapped.
#[derive(Debug)]
pub(crate) struct SegmentMap {
    map: MmapRaw,
    /// Serializes stores. A sync does not take it, so appends continue while one is in progress.
    store_lock: Mutex<()>,
}

impl SegmentMap {
    /// Maps the first `len` bytes of `file`.
    pub(crate) fn open(file: &File, len: usize) -> io::Result<SegmentMap> {
        Ok(SegmentMap {
            map: MmapOptions::new().len(len).map_raw(file)?,
            store_lock: Mutex::new(()),
        })
    }

    /// Copies `bytes` to `range`, which must have their length and lie inside the map.
    pub(crate) fn store(&self, _file: &File, range: Range<usize>, bytes: &[u8]) -> io::Result<()> {
        let _store_guard = self.store_lock.lock();
        // SAFETY: The pointer and the length are those of the map. The lock excludes other stores,
        // and this process never reads through the map.
        let map = unsafe { std::slice::from_raw_parts_mut(self.map.as_mut_ptr(), self.map.len()) };
        map[range].copy_from_slice(bytes);
        Ok(())
    }

    /// Does nothing. An error of an asynchronous `msync` might never be reported.
    pub(crate) fn start_writeback(&self, _file: &File) -> io::Result<()> {
        Ok(())
    }

    /// Makes every store so far durable.
    pub(crate) fn sync(&self, file: &File) -> io::Result<()> {
        // The kernel writes only the dirty pages, so no range has to be tracked.
        self.map.flush()?;
        file.sync_all()
    }
}
