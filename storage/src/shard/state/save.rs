//! Tracks the differences between the manifest in memory and the saved one.

use super::*;
use crate::manifest_log::ManifestUpdate;

impl ShardState {
    /// Marks the saved manifest as outdated, unless the replica is behind, in which case it must
    /// stay as it is.
    pub(super) fn mark_dirty(&mut self) {
        self.unsaved |= self.behind.is_none();
    }

    /// Records that `path` has entered or left the manifest's live or dropped files, so that the
    /// next save includes its entry.
    pub(super) fn record_path_change(&mut self, path: &str) {
        if let Some(paths) = &mut self.changed_paths {
            paths.insert(path.to_owned());
        }
    }

    /// Forces a save that replaces the entire manifest file.
    pub(in crate::shard) fn force_checkpoint(&mut self) {
        (self.unsaved, self.changed_paths) = (true, None);
    }

    pub(in crate::shard) fn saved_index(&self) -> Option<LogIndex> {
        self.saved_index
    }

    /// Returns the update to save if the saved manifest is outdated. It is a checkpoint unless
    /// `can_append` is set. [`end_save`](ShardState::end_save) must be called before the next save.
    pub(in crate::shard) fn begin_save(&mut self, can_append: bool) -> Option<ManifestUpdate> {
        self.saving = std::mem::take(&mut self.unsaved);
        if !self.saving {
            return None;
        }
        if let Some(behind) = &self.behind {
            return Some(ManifestUpdate::checkpoint(behind.local_manifest.clone()));
        }
        let paths = self.changed_paths.replace(BTreeSet::new());
        // A record would repeat all files of a split's child.
        let mut update = match paths.filter(|_| can_append && self.manifest.split.is_none()) {
            Some(paths) => ManifestUpdate::changes(&mut self.manifest, paths),
            None => ManifestUpdate::checkpoint(self.manifest.clone()),
        };
        update.manifest.as_of = self.manifest.as_of.max(self.applied);
        Some(update)
    }

    pub(in crate::shard) fn end_save(&mut self, update: &ManifestUpdate, saved: bool) {
        let was_outdated = std::mem::take(&mut self.saving);
        if !saved {
            self.unsaved |= was_outdated;
            self.changed_paths = None;
            return;
        }

        let manifest = &update.manifest;
        self.manifest.version = manifest.version;
        if let Some(behind) = &mut self.behind {
            behind.local_manifest.version = manifest.version;
        }
        self.saved_index = manifest.flushed.map(|(_, index)| index);

        match &update.paths {
            Some(paths) => {
                for path in paths {
                    self.saved_dropped.remove(path);
                }
            }
            None => self.saved_dropped.clear(),
        }
        self.saved_dropped
            .extend(manifest.dropped_files.iter().cloned());
    }
}
