//! The invariants between a shard's memtables, its manifest and a split.
//!
//! They are checked at each seal, edit and snapshot, so that a test or a simulation fails at the
//! entry that breaks one. A release build skips them, because they visit every file.

use model::LogIndex;

use super::ShardState;

impl ShardState {
    /// In a build with debug assertions, panics if an invariant does not hold.
    pub(super) fn debug_assert_invariants(&self) {
        if cfg!(debug_assertions) {
            self.assert_memtables();
            self.assert_files();
            self.assert_split();
        }
    }

    /// Each applied entry is in the files or in exactly one memtable (docs/design/guarantees.md#3).
    fn assert_memtables(&self) {
        let flushed = self.local_manifest().flushed;
        let mut next = flushed.map_or(LogIndex(0), |(_, index)| index.next());
        for sealed in &self.sealed {
            assert_eq!(
                sealed.start, next,
                "gap or overlap before a sealed memtable"
            );
            next = sealed.end.1.next();
        }
        assert_eq!(
            self.active_start, next,
            "gap or overlap before the active memtable"
        );
        self.active.assert_counts();
    }

    /// Reads use exactly the files of the manifest, unless some of those are missing
    /// (docs/design/guarantees.md#4).
    fn assert_files(&self) {
        let files = &self.manifest.files;
        let flushed = self.manifest.flushed.map(|(_, index)| index);
        assert!(flushed <= self.applied, "unapplied entries were flushed");

        if self.behind.is_none() {
            let bytes: u64 = files.values().map(|file| file.bytes).sum();
            let live_bytes: u64 = self.live_by_path.values().map(|file| file.bytes).sum();
            assert_eq!(
                (self.live_by_path.len(), live_bytes),
                (files.len(), bytes),
                "the live files differ from the manifest"
            );
        }
    }

    /// The halves of a split meet, and the child starts from flushed rows
    /// (docs/design/guarantees.md#7).
    fn assert_split(&self) {
        let parent = self.manifest.range;
        assert!(parent.version <= self.range.version, "the range went back");

        let Some(split) = &self.manifest.split else {
            return;
        };
        let flushed = self.manifest.flushed.map(|(_, index)| index);
        assert!(
            Some(split.index()) <= flushed,
            "the child lacks unflushed rows"
        );
        if split.range().version == parent.version {
            assert_eq!(
                parent.last + 1,
                split.range().start,
                "the halves do not meet"
            );
        }
    }
}
