//! An LRU cache of open files, shared by all shards of the process.
//!
//! Each entry uses a file descriptor and memory for its footer and indexes. Both are limited
//! regardless of the number of shards, and a busy shard can use the capacity that others do not. An
//! evicted file that is still being read is shared with new readers.
//!
//! Evicted files are returned to the caller, which drops them after releasing the cache lock.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};

/// The owner id and the file's path relative to the shard directory.
pub(super) type FileCacheKey = (u64, Arc<str>);

/// An LRU cache of open files.
pub(super) struct FileCache<T> {
    entries: HashMap<FileCacheKey, CacheEntry<T>>,
    /// Keys of the cached files by the tick of their last use.
    lru: BTreeMap<u64, FileCacheKey>,
    /// Evicted files that may still have readers.
    in_use: HashMap<FileCacheKey, Weak<T>>,
    tick: u64,
    bytes: usize,
    max_files: usize,
    max_bytes: usize,
}

struct CacheEntry<T> {
    file: Arc<T>,
    bytes: usize,
    last_used: u64,
}

impl<T> FileCache<T> {
    /// Creates a cache with the given limits. The most recent file is retained even if it exceeds
    /// them.
    pub(super) fn new(max_files: usize, max_bytes: usize) -> FileCache<T> {
        FileCache {
            entries: HashMap::new(),
            lru: BTreeMap::new(),
            in_use: HashMap::new(),
            tick: 0,
            bytes: 0,
            max_files,
            max_bytes,
        }
    }

    /// Changes the memory limit, with effect from the next insertion.
    pub(super) fn set_max_bytes(&mut self, max_bytes: usize) {
        self.max_bytes = max_bytes;
    }

    /// Returns an open file and marks it as recently used.
    pub(super) fn get(&mut self, key: &FileCacheKey) -> Option<Arc<T>> {
        let Some(entry) = self.entries.get_mut(key) else {
            return self.in_use.get(key)?.upgrade();
        };
        let key = self
            .lru
            .remove(&entry.last_used)
            .expect("every cached file is in the LRU order");
        self.tick += 1;
        entry.last_used = self.tick;
        self.lru.insert(self.tick, key);
        Some(entry.file.clone())
    }

    /// Inserts a file that uses `bytes` of memory, replacing any entry with the same key. Returns
    /// the evicted files.
    pub(super) fn insert(&mut self, key: FileCacheKey, file: Arc<T>, bytes: usize) -> Vec<Arc<T>> {
        let mut evicted = Vec::from_iter(self.remove(&key));
        self.tick += 1;
        self.bytes += bytes;
        self.lru.insert(self.tick, key.clone());
        self.entries.insert(
            key,
            CacheEntry {
                file,
                bytes,
                last_used: self.tick,
            },
        );

        while self.entries.len() > 1
            && (self.entries.len() > self.max_files || self.bytes > self.max_bytes)
        {
            let oldest = self
                .lru
                .values()
                .next()
                .expect("every cached file is in the LRU order")
                .clone();
            let file = self.remove(&oldest).expect("the oldest file is cached");
            self.in_use.retain(|_, file| file.strong_count() > 0);
            if Arc::strong_count(&file) > 1 {
                self.in_use.insert(oldest, Arc::downgrade(&file));
            }
            evicted.push(file);
        }

        evicted
    }

    /// Removes a file, so that the next reader reopens it.
    pub(super) fn remove(&mut self, key: &FileCacheKey) -> Option<Arc<T>> {
        self.in_use.remove(key);
        let entry = self.entries.remove(key)?;
        self.lru.remove(&entry.last_used);
        self.bytes -= entry.bytes;
        Some(entry.file)
    }

    /// Removes all files of one owner.
    pub(super) fn remove_owner(&mut self, owner: u64) -> Vec<Arc<T>> {
        self.in_use.retain(|key, _| key.0 != owner);
        let keys: Vec<FileCacheKey> = self
            .entries
            .keys()
            .filter(|key| key.0 == owner)
            .cloned()
            .collect();
        keys.iter().filter_map(|key| self.remove(key)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(owner: u64, path: &str) -> FileCacheKey {
        (owner, path.into())
    }

    #[test]
    fn limits_are_shared_and_least_recently_used_file_is_evicted() {
        let mut cache = FileCache::new(3, 100);
        for (owner, path) in [(1, "a"), (2, "a"), (1, "b")] {
            assert!(
                cache
                    .insert(key(owner, path), Arc::new((owner, path)), 10)
                    .is_empty()
            );
        }
        assert_eq!(cache.get(&key(1, "a")).as_deref(), Some(&(1, "a")));

        let evicted = cache.insert(key(2, "b"), Arc::new((2, "b")), 10);
        assert_eq!(
            evicted,
            [Arc::new((2, "a"))],
            "a fourth file exceeds the file limit"
        );

        let evicted = cache.insert(key(3, "a"), Arc::new((3, "a")), 85);
        assert_eq!(
            evicted,
            [Arc::new((1, "b")), Arc::new((1, "a"))],
            "evicts until the byte limit is met"
        );

        let evicted = cache.insert(key(3, "b"), Arc::new((3, "b")), 1_000);
        assert_eq!(
            evicted,
            [Arc::new((2, "b")), Arc::new((3, "a"))],
            "the newest file is retained regardless of size"
        );

        assert_eq!(cache.remove_owner(3), [Arc::new((3, "b"))]);
        assert_eq!(
            (cache.bytes, cache.entries.len(), cache.lru.len()),
            (0, 0, 0)
        );
    }

    #[test]
    fn evicted_file_with_readers_is_shared() {
        let mut cache = FileCache::new(1, 100);
        let in_use = Arc::new("a");
        cache.insert(key(1, "a"), in_use.clone(), 10);
        cache.insert(key(1, "b"), Arc::new("b"), 10);
        assert!(
            cache
                .get(&key(1, "a"))
                .is_some_and(|file| Arc::ptr_eq(&file, &in_use))
        );
        drop(in_use);
        assert_eq!(cache.get(&key(1, "a")), None);
    }
}
