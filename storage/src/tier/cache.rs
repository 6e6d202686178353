//! An LRU cache of byte ranges of objects on the local disk, one file per range.
//!
//! The index is in memory only, so nothing is synced and a new process starts empty. Readers verify
//! what they get, and any failure of the cache is a miss.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;

use crate::fs::FileSystem;

/// Minimum size charged for a range, which limits the number of files and the size of the index.
const MIN_CHARGE_BYTES: u64 = 16 << 10;
/// Maximum size of a range that is read ahead.
const MAX_RANGE_BYTES: u64 = 4 << 20;
/// Number of such ranges that must fit, because a scan reads many columns and files at once.
const MIN_RANGES: u64 = 256;
/// Free disk space below which nothing is added, so that the cache never blocks writes.
const MIN_FREE_BYTES: u64 = 256 << 20;

/// The id of the replica's file set, and the object's key.
pub(super) type CachedObject = (u64, Arc<str>);
/// An object and the offset at which a range starts.
type RangeKey = (CachedObject, u64);

/// A cache of byte ranges.
pub(super) struct RangeCache {
    fs: Arc<dyn FileSystem>,
    dir: PathBuf,
    capacity: u64,
    index: Mutex<RangeIndex>,
}

struct RangeIndex {
    /// Each range with the tick of its last use.
    ranges: BTreeMap<RangeKey, (Arc<RangeFile>, u64)>,
    lru: BTreeMap<u64, RangeKey>,
    tick: u64,
    bytes: u64,
    gauge: Gauge,
}

/// The file of one range, which is deleted when this is dropped. Drop it outside the index lock.
struct RangeFile {
    fs: Arc<dyn FileSystem>,
    path: PathBuf,
    len: u64,
}

impl Drop for RangeFile {
    fn drop(&mut self) {
        if let Err(error) = self.fs.remove(&self.path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %self.path.display(), %error, "failed to remove cached range");
        }
    }
}

impl RangeIndex {
    fn insert(&mut self, key: RangeKey, file: Arc<RangeFile>) {
        self.tick += 1;
        self.bytes += file.len.max(MIN_CHARGE_BYTES);
        self.gauge.set(self.bytes as i64);
        self.lru.insert(self.tick, key.clone());
        self.ranges.insert(key, (file, self.tick));
    }

    fn remove(&mut self, key: &RangeKey) -> Option<Arc<RangeFile>> {
        let (file, last_used) = self.ranges.remove(key)?;
        self.lru.remove(&last_used);
        self.bytes -= file.len.max(MIN_CHARGE_BYTES);
        self.gauge.set(self.bytes as i64);
        Some(file)
    }

    /// Returns a range that contains `range`, and marks it as recently used.
    fn find(
        &mut self,
        object: &CachedObject,
        range: &Range<u64>,
    ) -> Option<(RangeKey, Arc<RangeFile>)> {
        let earlier = (object.clone(), 0)..=(object.clone(), range.start);
        let (key, (file, _)) = self.ranges.range(earlier).next_back()?;
        if key.1 + file.len < range.end {
            return None;
        }
        let key = key.clone();
        let file = self.remove(&key)?;
        self.insert(key.clone(), file.clone());
        Some((key, file))
    }
}

impl RangeCache {
    /// Creates an empty cache of at most `capacity` bytes, whose size `gauge` reports.
    pub(super) fn new(
        fs: Arc<dyn FileSystem>,
        dir: PathBuf,
        capacity: u64,
        gauge: Gauge,
    ) -> RangeCache {
        RangeCache {
            fs,
            dir,
            capacity,
            index: Mutex::new(RangeIndex {
                ranges: BTreeMap::new(),
                lru: BTreeMap::new(),
                tick: 0,
                bytes: 0,
                gauge,
            }),
        }
    }

    /// Returns the number of bytes that are worth reading ahead, or 0 if nothing may be added.
    pub(super) fn max_range_bytes(&self) -> u64 {
        if self.capacity == 0 {
            return 0;
        }
        let free_bytes = self
            .fs
            .create_dir_all(&self.dir)
            .and_then(|()| self.fs.free_bytes(&self.dir))
            .unwrap_or(0);
        if free_bytes >= MIN_FREE_BYTES {
            MAX_RANGE_BYTES.min(self.capacity / MIN_RANGES)
        } else {
            0
        }
    }

    /// Returns `range` of an object if it is cached. A range that is unreadable or fails
    /// `is_intact` is evicted.
    pub(super) fn read(
        &self,
        object: &CachedObject,
        range: Range<u64>,
        is_intact: impl Fn(&[u8]) -> bool,
    ) -> Option<Bytes> {
        let (key, file) = self.index.lock().find(object, &range)?;
        let mut bytes = vec![0; (range.end - range.start) as usize];
        let read = self
            .fs
            .open(&file.path)
            .and_then(|handle| handle.read_exact_at(&mut bytes, range.start - key.1));
        if read.is_ok() && is_intact(&bytes) {
            return Some(bytes.into());
        }
        self.remove(&key);
        None
    }

    /// Adds the bytes at `offset` of an object, after evicting the least recently used ranges.
    pub(super) fn insert(&self, object: &CachedObject, offset: u64, bytes: &[u8]) {
        let key = (object.clone(), offset);
        let len = bytes.len() as u64;
        let Some(max_other_bytes) = self.capacity.checked_sub(len.max(MIN_CHARGE_BYTES)) else {
            return;
        };

        let (file, evicted) = {
            let mut index = self.index.lock();
            let mut evicted = Vec::from_iter(index.remove(&key));
            while index.bytes > max_other_bytes
                && let Some((_, oldest)) = index.lru.pop_first()
            {
                evicted.extend(index.remove(&oldest));
            }
            let file = Arc::new(RangeFile {
                fs: self.fs.clone(),
                path: self.dir.join(index.tick.to_string()),
                len,
            });
            index.insert(key.clone(), file.clone());
            (file, evicted)
        };
        drop(evicted);

        let written = self.fs.create(&file.path).and_then(|mut handle| {
            handle.write_all(bytes)?;
            handle.flush()
        });
        if let Err(error) = written {
            tracing::debug!(path = %file.path.display(), %error, "failed to cache range");
            self.remove(&key);
        }
    }

    fn remove(&self, key: &RangeKey) {
        let removed = self.index.lock().remove(key);
        drop(removed);
    }

    /// Evicts the ranges of `owner`: those of the object `key`, or all of them.
    pub(super) fn evict(&self, owner: u64, key: Option<&str>) {
        let mut index = self.index.lock();
        let first: RangeKey = ((owner, key.unwrap_or_default().into()), 0);
        let keys: Vec<RangeKey> = index
            .ranges
            .range(first..)
            .map(|(range, _)| range.clone())
            .take_while(|((id, name), _)| *id == owner && key.is_none_or(|key| key == &**name))
            .collect();
        let evicted: Vec<_> = keys.iter().filter_map(|key| index.remove(key)).collect();
        drop(index);
        drop(evicted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::LocalFileSystem;

    const RANGE_BYTES: usize = MIN_CHARGE_BYTES as usize;

    fn cache_of(ranges: u64, dir: &tempfile::TempDir) -> RangeCache {
        let fs = Arc::new(LocalFileSystem);
        let capacity = ranges * MIN_CHARGE_BYTES;
        RangeCache::new(fs, dir.path().to_owned(), capacity, Gauge::default())
    }

    fn count_files(dir: &tempfile::TempDir) -> usize {
        LocalFileSystem.list(dir.path()).unwrap().len()
    }

    #[test]
    fn least_recently_used_range_leaves_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        let cache = cache_of(2, &dir);
        let object: CachedObject = (1, "a".into());
        let byte_at = |offset: u64| {
            let bytes = cache.read(&object, offset..offset + 1, |_| true);
            bytes.map(|bytes| bytes[0])
        };
        cache.insert(&object, 0, &[1; RANGE_BYTES]);
        cache.insert(&object, 100_000, &[2; RANGE_BYTES]);
        assert_eq!(byte_at(MIN_CHARGE_BYTES - 1), Some(1));
        assert_eq!(byte_at(MIN_CHARGE_BYTES), None);
        cache.insert(&object, 200_000, &[3, 4]);
        cache.insert(&object, 300_000, &[5; 3 * RANGE_BYTES]);
        assert_eq!(
            [0, 100_000, 200_001, 300_000].map(byte_at),
            [Some(1), None, Some(4), None]
        );
        assert_eq!(count_files(&dir), 2);
    }

    #[test]
    fn corrupt_ranges_and_those_of_released_objects_leave_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        let cache = cache_of(10, &dir);
        let objects: [CachedObject; 4] =
            [(1, "a"), (1, "ab"), (2, "a"), (3, "a")].map(|(owner, key)| (owner, key.into()));
        for object in &objects {
            cache.insert(object, 4, b"page");
        }
        cache.evict(1, Some("a"));
        cache.evict(2, None);
        assert_eq!(count_files(&dir), 2);
        assert!(cache.read(&objects[1], 4..8, |_| true).is_some());
        assert!(cache.read(&objects[3], 4..8, |_| false).is_none());
        assert_eq!(count_files(&dir), 1);
    }
}
