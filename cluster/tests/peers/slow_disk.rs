//! A disk on which a node takes as long to open its replicas and to sync a file as a test wants, and that tells which threads wait for it.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread::ThreadId;
use std::time::Duration;

use storage::disk::{Disk, FaultyDisk, Folder, ReadAt, Segment, WriteFile};

/// The last thread that looked into each folder.
pub(super) type Lookers = Arc<Mutex<HashMap<PathBuf, ThreadId>>>;

#[derive(Debug)]
pub(super) struct SlowDisk {
    pub(super) disk: FaultyDisk,
    pub(super) opening_held: Arc<AtomicBool>,
    /// Whether syncs of Parquet files hang.
    pub(super) hangs: Arc<AtomicBool>,
    pub(super) lookers: Lookers,
}

/// Returns when a test lets go.
fn wait_while(held: &AtomicBool) {
    while held.load(Relaxed) {
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[derive(Debug)]
struct SlowFile {
    file: Box<dyn WriteFile>,
    hangs: Arc<AtomicBool>,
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
        wait_while(&self.hangs);
        self.file.sync()
    }
}

impl Disk for SlowDisk {
    /// A replica's number is what a node reads first of it, on a thread that may wait.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        if path.ends_with("replica") {
            wait_while(&self.opening_held);
        }
        self.disk.read(path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.disk.create_dir_all(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.lookers.lock().unwrap().insert(dir.to_owned(), std::thread::current().id());
        self.disk.list(dir)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn ReadAt>> {
        self.disk.open(path)
    }

    fn forget_cached(&self, path: &Path) -> io::Result<()> {
        self.disk.forget_cached(path)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn WriteFile>> {
        let file = self.disk.create(path)?;
        let is_parquet = path.to_string_lossy().contains("parquet");
        Ok(if is_parquet { Box::new(SlowFile { file, hangs: self.hangs.clone() }) } else { file })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.link(from, to)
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

    fn folder(&self, dir: &Path) -> io::Result<Box<dyn Folder>> {
        self.disk.folder(dir)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.disk.free_bytes(path)
    }

    fn segment(&self, path: &Path, len: u64) -> io::Result<Arc<dyn Segment>> {
        self.disk.segment(path, len)
    }

    fn nonce(&self) -> io::Result<u64> {
        self.disk.nonce()
    }
}
