//! Tracks files that were found corrupt and have not been replaced yet.
//!
//! A read that hits corruption fails and records the file here, so that it can be verified in full
//! and replaced. The entry is cleared when the file is replaced or removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::Error;

/// Maximum number of tracked files. Further files are recorded by a later read, once there is
/// space.
const MAX_FILES: usize = 1_000;

/// The corrupt files of one shard.
#[derive(Debug, Default)]
pub(crate) struct CorruptionTracker {
    /// Maps a path, relative to the shard directory, to whether a full verification has confirmed
    /// the corruption.
    files: Mutex<BTreeMap<String, bool>>,
    /// Whether corrupt files are expected to be replaced with intact copies.
    repairs_expected: AtomicBool,
}

impl CorruptionTracker {
    /// Records the file if `error` is a corruption error. Returns the error to report to the
    /// reader.
    pub(crate) fn record_error(&self, path: &str, error: Error) -> Error {
        let Error::Corrupt {
            path: full_path,
            offset,
            reason,
        } = error
        else {
            return error;
        };

        let mut files = self.files.lock();
        if files.len() < MAX_FILES && !files.contains_key(path) {
            files.insert(path.to_owned(), false);
        }

        if self.repairs_expected.load(Ordering::Relaxed) {
            Error::Repairing {
                path: full_path,
                offset,
                reason,
            }
        } else {
            Error::Corrupt {
                path: full_path,
                offset,
                reason,
            }
        }
    }

    /// Marks the corruption as confirmed by a full verification.
    pub(crate) fn confirm(&self, path: &str) {
        if let Some(confirmed) = self.files.lock().get_mut(path) {
            *confirmed = true;
        }
    }

    pub(crate) fn remove(&self, path: &str) {
        self.files.lock().remove(path);
    }

    pub(crate) fn set_repairs_expected(&self, expected: bool) {
        self.repairs_expected.store(expected, Ordering::Relaxed);
    }

    /// Returns the tracked files and whether each is confirmed.
    pub(crate) fn files(&self) -> BTreeMap<String, bool> {
        self.files.lock().clone()
    }

    /// Returns whether the file is confirmed to be corrupt, and no intact copy is expected.
    pub(crate) fn is_beyond_repair(&self, path: &str) -> bool {
        self.files.lock().get(path) == Some(&true) && !self.repairs_expected.load(Ordering::Relaxed)
    }

    pub(crate) fn contains(&self, path: &str) -> bool {
        self.files.lock().contains_key(path)
    }

    pub(crate) fn paths(&self) -> BTreeSet<String> {
        self.files.lock().keys().cloned().collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.files.lock().len()
    }
}
