//! Moving a shard's old files to the object store.
//!
//! Compaction first gives the files of old days their final form (`compaction::picker::tier`). The
//! leader then uploads each one unchanged, reads it back, and proposes a compaction edit that
//! replaces the local entry with the tiered one. Every replica deletes its copy once it has saved
//! that edit.
//!
//! A lost object is reported until it is intact again, or until its rows are deleted or removed by
//! retention. Compaction then drops the entry without reading it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use model::{Catalog, DatabaseId, DatabaseSchema};

use super::{FileSender, Shard};
use crate::file_meta::{FileMeta, object_key};
use crate::manifest::ManifestEdit;
use crate::scan::ReadView;
use crate::tier::{ARCHIVED, Tier};
use crate::tombstone::{DeletePredicate, TimeSet, is_file_deleted};
use crate::{Error, Result};

/// A verified object that no manifest references yet. Sweeps spare it until this is dropped, which
/// must not happen before the edit is applied or will no longer be proposed.
#[derive(Debug)]
pub struct TierUpload {
    edit: ManifestEdit,
    key: String,
    tier: Arc<Tier>,
    /// Keeps the local file on disk, so that an erasure waits for the upload to end.
    source: FileSender,
}

impl TierUpload {
    /// Returns the edit that replaces the local file with the object.
    pub fn edit(&self) -> &ManifestEdit {
        &self.edit
    }
}

impl Drop for TierUpload {
    fn drop(&mut self) {
        self.tier.end_upload(&self.key);
    }
}

/// A tiered file whose object is missing, corrupt or archived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostFile {
    /// The manifest entry.
    pub file: FileMeta,
    /// The check that the object has failed.
    pub reason: String,
}

impl Shard {
    /// Returns the first day that stays local for each tiered database. Empty if this node has no
    /// object store.
    pub(super) fn first_local_days(&self, catalog: &Catalog) -> BTreeMap<DatabaseId, i32> {
        let first_local_day = |database: &Arc<DatabaseSchema>| {
            Some((database.id, self.parquet.tier()?.first_local_day(database)?))
        };
        let databases = catalog.stored_databases();
        databases.filter_map(first_local_day).collect()
    }

    /// Returns the paths of the tiered files of `view` that background work must not read now: the
    /// lost ones, or all of them during an outage.
    pub(super) fn unavailable_files(&self, view: &ReadView) -> Vec<String> {
        let tier = self.parquet.tier().filter(|tier| tier.is_available());
        if tier.is_some_and(|tier| !tier.has_lost_objects()) {
            return Vec::new();
        }
        view.files
            .values()
            .flatten()
            .filter(|file| file.is_tiered() && tier.is_none_or(|tier| tier.loss_of(file).is_some()))
            .map(|file| file.path.clone())
            .collect()
    }

    /// Returns whether a local file has rows that belong in the object store. Performs no I/O.
    pub fn has_files_to_tier(&self, catalog: &Catalog) -> bool {
        let first_local_days = self.first_local_days(catalog);
        if first_local_days.is_empty() {
            return false;
        }
        let view = self.capture_files(&self.state.lock());
        view.files.values().flatten().any(|file| {
            let first_local_day = first_local_days.get(&file.database);
            // A file of merged days moves as a whole.
            let due_day = if file.has_merged_days() {
                file.last_day()
            } else {
                file.first_day()
            };
            !file.is_tiered() && first_local_day.is_some_and(|&day| due_day < day)
        })
    }

    /// Returns the oldest local file that is ready to be uploaded: all its days are old enough, and
    /// it has been compacted. Returns `None` during a split, when no edit would apply.
    pub fn next_file_to_tier(&self, catalog: &Catalog) -> Option<FileMeta> {
        let first_local_days = self.first_local_days(catalog);
        let view = {
            let state = self.state.lock();
            if first_local_days.is_empty() || state.is_splitting() || state.edits_behind() > 0 {
                return None;
            }
            self.capture_files(&state)
        };
        let corrupt = self.parquet.corruption().paths();
        let is_ready = |file: &&Arc<FileMeta>| {
            let first_local_day = first_local_days.get(&file.database);
            !file.is_tiered()
                && first_local_day.is_some_and(|&day| file.last_day() < day)
                && file.level > 0
                // Both halves of a split would upload the same rows.
                && !view.range.is_narrower_than(file.range_version)
                && !corrupt.contains(&file.path)
        };
        let ready = view.files.values().flatten().filter(is_ready);
        let oldest = ready.min_by_key(|&file| (file.max_time, &file.path))?;
        Some(FileMeta::clone(oldest))
    }

    /// Copies a file from [`next_file_to_tier`](Shard::next_file_to_tier) to the object store and
    /// verifies the copy. Blocks until then.
    ///
    /// # Errors
    ///
    /// [`Error::ObjectStore`] if the store fails, [`Error::Corrupt`] if the local file or the copy
    /// is corrupt, and [`Error::Closed`] if the shard is closing.
    pub fn upload_to_tier(&self, file: &FileMeta) -> Result<TierUpload> {
        let tier = self.parquet.tier().expect("the file was selected for it");
        let source = self.open_for_sending(&file.path)?;
        let tiered = self.parquet.tiered_entry(file);
        let key = object_key(&tiered.path).expect("the entry is tiered");

        tier.begin_upload(key);
        let upload = TierUpload {
            edit: ManifestEdit::Compact {
                inputs: vec![file.path.clone()],
                outputs: vec![tiered.clone()],
                replica: self.options.replica,
            },
            key: key.to_owned(),
            tier: tier.clone(),
            source,
        };

        let read = |offset: u64, max: usize| {
            let bytes = if self.closing().load(Ordering::Relaxed) {
                Err(Error::Closed {
                    resource: format!("the upload of {}", file.path),
                })
            } else {
                upload.source.read(offset, max)
            };
            bytes.map_err(io::Error::other)
        };
        tier.upload(&tiered, &read)?;
        Ok(upload)
    }

    /// Checks that this node can read the tiered ones among `files`. Blocks on the object store.
    pub fn check_tiered_files(&self, files: &[FileMeta]) -> Result<()> {
        let mut tiered = files.iter().filter(|file| file.is_tiered());
        tiered.try_for_each(|file| self.parquet.check_tail(file))
    }

    /// Returns the live files that are in the object store.
    pub fn tiered_files(&self) -> Vec<FileMeta> {
        let view = self.capture_files(&self.state.lock());
        let tiered = view
            .files
            .values()
            .flatten()
            .filter(|file| file.is_tiered());
        tiered.map(|file| FileMeta::clone(file)).collect()
    }

    /// Checks the object of the tiered file at `path`, and records the result. Reads only its tail,
    /// unless it is recorded as missing or corrupt. Succeeds for a local file and for one that has
    /// been removed.
    ///
    /// # Errors
    ///
    /// [`Error::ObjectLost`] if the object is lost, and [`Error::ObjectStore`] if the store fails.
    pub fn check_object(&self, path: &str) -> Result<()> {
        // The pin keeps a sweep from deleting the object, which would look like a loss.
        let pinned = self.state.lock().pin(path).filter(|file| file.is_tiered());
        let (Some(file), Some(tier)) = (pinned, self.parquet.tier()) else {
            return Ok(());
        };

        let clear_loss = |()| tier.clear_loss(&file);
        let checked = match tier.loss_of(&file).as_deref() {
            None => self.parquet.check_tail(&file),
            Some(ARCHIVED) => self.parquet.check_tail(&file).map(clear_loss),
            Some(_) => tier.verify(&file).map(clear_loss),
        };
        checked.map_err(|error| self.parquet.record_error(&file, error))
    }

    /// Returns the live files whose object is lost, except those whose rows are all deleted.
    /// Performs no I/O.
    pub fn lost_files(&self) -> Vec<LostFile> {
        let Some(tier) = self.parquet.tier().filter(|tier| tier.has_lost_objects()) else {
            return Vec::new();
        };

        let view = self.capture_files(&self.state.lock());
        let lost_file = |file: &Arc<FileMeta>| {
            let reason = tier.loss_of(file)?;
            let cutoff = view.cutoffs.of(file.database, file.table);
            (!is_file_deleted(&view.tombstones, file, cutoff)).then(|| LostFile {
                file: FileMeta::clone(file),
                reason,
            })
        };
        view.files
            .values()
            .flatten()
            .filter_map(lost_file)
            .collect()
    }

    /// Returns the times of the lost files of which `predicate` deletes every row.
    pub(super) fn lost_times_deleted_by(&self, predicate: &DeletePredicate) -> TimeSet {
        let deleted = predicate
            .condition
            .times_in_all_series()
            .unwrap_or_default();
        self.lost_files()
            .into_iter()
            .filter(|_| predicate.update.is_none())
            .filter(|lost| predicate.targets(lost.file.database, lost.file.table))
            .map(|lost| lost.file.time_ranges())
            .filter(|ranges| ranges.iter().all(|times| deleted.covers(times)))
            .flatten()
            .collect()
    }

    /// Fails with [`Error::ObjectLost`] if compaction cannot remove the rows of the delete `id`,
    /// because a lost object may have some of them.
    pub fn ensure_delete_is_not_blocked(&self, id: u128) -> Result<()> {
        let Some(tier) = self.parquet.tier() else {
            return Ok(());
        };

        let mut tombstones = self.pending_tombstones();
        tombstones.retain(|tombstone| tombstone.id == id);
        let mut lost = self.lost_files().into_iter();
        match lost.find(|lost| tombstones.iter().any(|t| t.applies_to(&lost.file))) {
            Some(LostFile { file, reason }) => Err(tier.loss_error(&file, reason)),
            None => Ok(()),
        }
    }

    /// Removes from `keys` the objects that this replica may still read: now, in a running query,
    /// or after a restart.
    pub fn remove_referenced_objects(&self, keys: &mut BTreeSet<String>) {
        let state = self.state.lock();
        for key in state.referenced_paths().filter_map(object_key) {
            keys.remove(key);
        }
    }
}
