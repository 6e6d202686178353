//! A disk on which a node takes as long to open its replicas and to sync a file as a test wants, and that tells which threads wait for it.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::ThreadId;

use storage::disk::{Disk, FaultyDisk, Folder, ReadAt, Segment, WriteFile};

/// The last thread that looked into each folder.
pub(super) type Lookers = Arc<Mutex<HashMap<PathBuf, ThreadId>>>;

#[derive(Debug)]
pub(super) struct SlowDisk {
    pub(super) disk: FaultyDisk,
    pub(super) opening: Arc<Gate>,
    /// Before syncs of Parquet files.
    pub(super) syncing: Arc<Gate>,
    pub(super) lookers: Lookers,
}

/// Where threads wait for as long as a test wants.
#[derive(Debug, Default)]
pub(super) struct Gate {
    is_shut: Mutex<bool>,
    opened: Condvar,
}

/// Opens its gate when it is dropped: a node does not end while it waits, and neither would a test that has failed.
pub(super) struct Shut(Arc<Gate>);

impl Gate {
    pub(super) fn shut(self: &Arc<Gate>) -> Shut {
        *self.is_shut.lock().unwrap() = true;
        Shut(self.clone())
    }

    fn pass(&self) {
        drop(self.opened.wait_while(self.is_shut.lock().unwrap(), |is_shut| *is_shut).unwrap());
    }
}

impl Drop for Shut {
    fn drop(&mut self) {
        *self.0.is_shut.lock().unwrap() = false;
        self.0.opened.notify_all();
    }
}

#[derive(Debug)]
struct SlowFile {
    file: Box<dyn WriteFile>,
    syncing: Arc<Gate>,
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
        self.syncing.pass();
        self.file.sync()
    }
}

impl Disk for SlowDisk {
    /// A replica's number is what a node reads first of it, on a thread that may wait.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        if path.ends_with("replica") {
            self.opening.pass();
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
        Ok(if is_parquet { Box::new(SlowFile { file, syncing: self.syncing.clone() }) } else { file })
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
