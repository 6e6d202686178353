//! A file system wrapper that detects stalled I/O. A hung disk returns no error, so the age of the
//! oldest in-flight call is tracked instead.
//!
//! Age is measured in ticks supplied by the caller, not by a clock, so a process pause does not
//! count as a stall. Only the calls on the write path of a WAL or data file are monitored: create,
//! write, sync and rename.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::{Directory, FileSystem, ReadAt, Segment, WriteFile};

/// Wraps a file system and tracks its in-flight calls.
#[derive(Debug)]
pub struct MonitoredFileSystem(MonitoredHandle<Arc<dyn FileSystem>>);

/// A file system, file or directory together with the tracker for its calls.
#[derive(Debug)]
struct MonitoredHandle<T> {
    inner: T,
    calls: Arc<CallTracker>,
}

#[derive(Debug, Default)]
struct CallTracker(Mutex<InFlightCalls>);

#[derive(Debug, Default)]
struct InFlightCalls {
    ticks: u64,
    /// Number of in-flight calls by the tick at which they started.
    by_start_tick: BTreeMap<u64, usize>,
}

impl CallTracker {
    fn track<T>(&self, call: impl FnOnce() -> T) -> T {
        let start_tick = {
            let mut in_flight = self.0.lock();
            let now = in_flight.ticks;
            *in_flight.by_start_tick.entry(now).or_default() += 1;
            now
        };
        let result = call();
        *self
            .0
            .lock()
            .by_start_tick
            .get_mut(&start_tick)
            .expect("entries with in-flight calls are never removed") -= 1;
        result
    }
}

impl MonitoredFileSystem {
    /// Wraps `fs`.
    pub fn new(fs: Arc<dyn FileSystem>) -> MonitoredFileSystem {
        MonitoredFileSystem(MonitoredHandle {
            inner: fs,
            calls: Arc::default(),
        })
    }

    /// Advances time by one tick. Returns the age of the oldest in-flight call in complete ticks.
    pub fn tick(&self) -> u64 {
        let mut in_flight = self.0.calls.0.lock();
        in_flight.by_start_tick.retain(|_, calls| *calls > 0);
        let age = in_flight
            .by_start_tick
            .first_key_value()
            .map_or(0, |(start_tick, _)| in_flight.ticks - start_tick);
        in_flight.ticks += 1;
        age
    }

    fn wrap<T>(&self, inner: T) -> MonitoredHandle<T> {
        MonitoredHandle {
            inner,
            calls: self.0.calls.clone(),
        }
    }
}

impl FileSystem for MonitoredFileSystem {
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

    fn drop_page_cache(&self, path: &Path) -> io::Result<()> {
        self.0.inner.drop_page_cache(path)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn WriteFile>> {
        Ok(Box::new(
            self.wrap(self.0.calls.track(|| self.0.inner.create(path))?),
        ))
    }

    fn append(&self, path: &Path, len: u64) -> io::Result<Box<dyn WriteFile>> {
        let file = self.0.calls.track(|| self.0.inner.append(path, len))?;
        Ok(Box::new(self.wrap(file)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.calls.track(|| self.0.inner.rename(from, to))
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.inner.hard_link(from, to)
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

    fn open_dir(&self, dir: &Path) -> io::Result<Box<dyn Directory>> {
        Ok(Box::new(self.wrap(self.0.inner.open_dir(dir)?)))
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.0.inner.free_bytes(path)
    }

    fn open_segment(&self, path: &Path, len: u64) -> io::Result<Arc<dyn Segment>> {
        Ok(Arc::new(
            self.wrap(
                self.0
                    .calls
                    .track(|| self.0.inner.open_segment(path, len))?,
            ),
        ))
    }

    fn nonce(&self) -> io::Result<u64> {
        self.0.inner.nonce()
    }
}

impl Directory for MonitoredHandle<Box<dyn Directory>> {
    fn sync(&self) -> io::Result<()> {
        self.calls.track(|| self.inner.sync())
    }
}

impl io::Write for MonitoredHandle<Box<dyn WriteFile>> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.calls.track(|| self.inner.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl WriteFile for MonitoredHandle<Box<dyn WriteFile>> {
    fn sync(&mut self) -> io::Result<()> {
        self.calls.track(|| self.inner.sync())
    }
}

impl Segment for MonitoredHandle<Arc<dyn Segment>> {
    fn len(&self) -> u64 {
        self.inner.len()
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.calls.track(|| self.inner.write_at(offset, bytes))
    }

    fn start_writeback(&self) -> io::Result<()> {
        self.calls.track(|| self.inner.start_writeback())
    }

    fn sync(&self, offset: u64, len: u64) -> io::Result<()> {
        self.calls.track(|| self.inner.sync(offset, len))
    }

    fn read(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.inner.read(offset, buf)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::FaultInjectionFileSystem;

    #[test]
    fn tick_returns_age_of_oldest_in_flight_call() {
        let fs = MonitoredFileSystem::new(Arc::new(FaultInjectionFileSystem::new(1)));
        let calls = &fs.0.calls;
        assert_eq!([fs.tick(), fs.tick()], [0, 0]);
        calls.track(|| {
            assert_eq!([fs.tick(), fs.tick()], [0, 1]);
            assert_eq!(
                calls.track(|| fs.tick()),
                2,
                "other calls do not reset the age"
            );
            assert_eq!(fs.tick(), 3);
        });
        assert_eq!(fs.tick(), 0);
    }
}
