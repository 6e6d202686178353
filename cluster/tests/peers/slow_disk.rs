//! A file system wrapper that lets a test block the opening of replicas and the syncing of files, or
//! cause a panic in a WAL append. It also records which threads access it.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::ThreadId;

use storage::fs::{Directory, FaultInjectionFileSystem, FileSystem, ReadAt, Segment, WriteFile};

/// The last thread that listed each directory.
pub(super) type ListingThreads = Arc<Mutex<HashMap<PathBuf, ThreadId>>>;

#[derive(Debug)]
pub(super) struct SlowDisk {
    pub(super) disk: FaultInjectionFileSystem,
    pub(super) open_gate: Arc<Gate>,
    /// Blocks syncs of Parquet files.
    pub(super) sync_gate: Arc<Gate>,
    pub(super) listing_threads: ListingThreads,
    /// Makes the next append of a row to a WAL panic.
    pub(super) should_panic: Arc<AtomicBool>,
}

/// Blocks threads for as long as a test keeps it closed.
#[derive(Debug, Default)]
pub(super) struct Gate {
    is_closed: Mutex<bool>,
    opened: Condvar,
}

/// Opens its gate when dropped. Otherwise a blocked node, and with it a failed test, would never
/// terminate.
pub(super) struct GateGuard(Arc<Gate>);

impl Gate {
    pub(super) fn close(self: &Arc<Gate>) -> GateGuard {
        *self.is_closed.lock().unwrap() = true;
        GateGuard(self.clone())
    }

    fn wait_until_open(&self) {
        drop(
            self.opened
                .wait_while(self.is_closed.lock().unwrap(), |is_closed| *is_closed)
                .unwrap(),
        );
    }
}

impl Drop for GateGuard {
    fn drop(&mut self) {
        *self.0.is_closed.lock().unwrap() = false;
        self.0.opened.notify_all();
    }
}

#[derive(Debug)]
struct SlowFile {
    file: Box<dyn WriteFile>,
    sync_gate: Arc<Gate>,
}

impl io::Write for SlowFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl WriteFile for SlowFile {
    fn sync(&mut self) -> io::Result<()> {
        self.sync_gate.wait_until_open();
        self.file.sync()
    }
}

#[derive(Debug)]
struct PanickingSegment {
    segment: Arc<dyn Segment>,
    should_panic: Arc<AtomicBool>,
}

impl Segment for PanickingSegment {
    fn len(&self) -> u64 {
        self.segment.len()
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if self.should_panic.load(Ordering::Relaxed)
            && bytes.windows(6).any(|text| text == b"phone-")
        {
            self.should_panic.store(false, Ordering::Relaxed);
            panic!("injected panic");
        }
        self.segment.write_at(offset, bytes)
    }

    fn sync(&self, offset: u64, len: u64) -> io::Result<()> {
        self.segment.sync(offset, len)
    }

    fn read(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.segment.read(offset, buf)
    }
}

impl FileSystem for SlowDisk {
    /// Blocks on the replica id file while `open_gate` is closed. A node reads that file first when
    /// it opens a replica, on a thread that may block.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        if path.ends_with("replica") {
            self.open_gate.wait_until_open();
        }
        self.disk.read(path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.disk.create_dir_all(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.listing_threads
            .lock()
            .unwrap()
            .insert(dir.to_owned(), std::thread::current().id());
        self.disk.list(dir)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn ReadAt>> {
        self.disk.open(path)
    }

    fn drop_page_cache(&self, path: &Path) -> io::Result<()> {
        self.disk.drop_page_cache(path)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn WriteFile>> {
        let file = self.disk.create(path)?;
        let is_parquet = path.to_string_lossy().contains("parquet");
        Ok(if is_parquet {
            Box::new(SlowFile {
                file,
                sync_gate: self.sync_gate.clone(),
            })
        } else {
            file
        })
    }

    fn append(&self, path: &Path, len: u64) -> io::Result<Box<dyn WriteFile>> {
        self.disk.append(path, len)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.hard_link(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.disk.remove(path)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk.remove_dir(dir)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.disk.remove_dir_all(dir)
    }

    fn open_dir(&self, dir: &Path) -> io::Result<Box<dyn Directory>> {
        self.disk.open_dir(dir)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.disk.free_bytes(path)
    }

    fn open_segment(&self, path: &Path, len: u64) -> io::Result<Arc<dyn Segment>> {
        Ok(Arc::new(PanickingSegment {
            segment: self.disk.open_segment(path, len)?,
            should_panic: self.should_panic.clone(),
        }))
    }

    fn nonce(&self) -> io::Result<u64> {
        self.disk.nonce()
    }
}
