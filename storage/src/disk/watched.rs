//! A disk that tells for how long it has owed an answer: one that hangs gives no error.
//!
//! It keeps no time of its own. Whoever watches it counts the ticks, so a process that was paused has not waited meanwhile. What is
//! watched is what a log or a file needs to be written: making it, writing to it, syncing and renaming it.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::{Disk, Folder, ReadAt, Segment, WriteFile};

/// Another disk, that is watched.
#[derive(Debug)]
pub struct WatchedDisk(Watched<Arc<dyn Disk>>);

/// Something of a disk, and where calls of it are noted.
#[derive(Debug)]
struct Watched<T> {
    inner: T,
    calls: Arc<Calls>,
}

#[derive(Debug, Default)]
struct Calls(Mutex<UnderWay>);

#[derive(Debug, Default)]
struct UnderWay {
    ticks: u64,
    /// How many began after each tick.
    since: BTreeMap<u64, usize>,
}

impl Calls {
    fn watch<T>(&self, call: impl FnOnce() -> T) -> T {
        let begun = {
            let mut under_way = self.0.lock();
            let now = under_way.ticks;
            *under_way.since.entry(now).or_default() += 1;
            now
        };
        let answer = call();
        *self.0.lock().since.get_mut(&begun).expect("only what has ended is forgotten") -= 1;
        answer
    }
}

impl WatchedDisk {
    /// Nothing is under way yet.
    pub fn new(disk: Arc<dyn Disk>) -> WatchedDisk {
        WatchedDisk(Watched { inner: disk, calls: Arc::default() })
    }

    /// One more tick has passed; gives how many whole ones the oldest call that is under way has taken.
    pub fn tick(&self) -> u64 {
        let mut under_way = self.0.calls.0.lock();
        under_way.since.retain(|_, calls| *calls > 0);
        let waited = under_way.since.first_key_value().map_or(0, |(begun, _)| under_way.ticks - begun);
        under_way.ticks += 1;
        waited
    }

    fn watched<T>(&self, inner: T) -> Watched<T> {
        Watched { inner, calls: self.0.calls.clone() }
    }
}

impl Disk for WatchedDisk {
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.0.inner.create_dir_all(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.0.inner.list(dir)
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.0.inner.read(path)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn ReadAt>> {
        self.0.inner.open(path)
    }

    fn forget_cached(&self, path: &Path) -> io::Result<()> {
        self.0.inner.forget_cached(path)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn WriteFile>> {
        Ok(Box::new(self.watched(self.0.calls.watch(|| self.0.inner.create(path))?)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.calls.watch(|| self.0.inner.rename(from, to))
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.inner.link(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.inner.remove(path)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.inner.remove_dir(dir)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.0.inner.remove_dir_all(dir)
    }

    fn folder(&self, dir: &Path) -> io::Result<Box<dyn Folder>> {
        Ok(Box::new(self.watched(self.0.inner.folder(dir)?)))
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.0.inner.free_bytes(path)
    }

    fn segment(&self, path: &Path, len: u64) -> io::Result<Arc<dyn Segment>> {
        Ok(Arc::new(self.watched(self.0.calls.watch(|| self.0.inner.segment(path, len))?)))
    }

    fn nonce(&self) -> io::Result<u64> {
        self.0.inner.nonce()
    }
}

impl Folder for Watched<Box<dyn Folder>> {
    fn sync(&self) -> io::Result<()> {
        self.calls.watch(|| self.inner.sync())
    }
}

impl io::Write for Watched<Box<dyn WriteFile>> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.calls.watch(|| self.inner.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl WriteFile for Watched<Box<dyn WriteFile>> {
    fn sync(&mut self) -> io::Result<()> {
        self.calls.watch(|| self.inner.sync())
    }
}

impl Segment for Watched<Arc<dyn Segment>> {
    fn len(&self) -> u64 {
        self.inner.len()
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.calls.watch(|| self.inner.write_at(offset, bytes))
    }

    fn sync(&self, offset: u64, len: u64) -> io::Result<()> {
        self.calls.watch(|| self.inner.sync(offset, len))
    }

    fn read(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.inner.read(offset, buf)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::FaultyDisk;

    #[test]
    fn the_oldest_call_that_is_under_way_tells_how_long_the_disk_has_hung() {
        let disk = WatchedDisk::new(Arc::new(FaultyDisk::new(1)));
        let calls = &disk.0.calls;
        assert_eq!([disk.tick(), disk.tick()], [0, 0]);
        calls.watch(|| {
            assert_eq!([disk.tick(), disk.tick()], [0, 1]);
            assert_eq!(calls.watch(|| disk.tick()), 2, "others come and go");
            assert_eq!(disk.tick(), 3);
        });
        assert_eq!(disk.tick(), 0);
    }
}
