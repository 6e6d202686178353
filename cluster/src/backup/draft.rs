//! The index of a running backup, which the client assembles from partial ones.
//!
//! A shard keeps its snapshot until a file of it cannot be copied or the shard is split. The
//! metadata is always that of the latest partial index, so it has the schema of every row.

use std::collections::{BTreeMap, BTreeSet};

use model::{Epoch, LogIndex, ShardId};

use super::index::{BackupFile, BackupIndex};
use crate::{Error, Result};

/// A shard and the version of its hash range.
pub type ShardVersion = (ShardId, Epoch);

/// The snapshots that a running backup has collected.
#[derive(Default)]
pub struct BackupDraft {
    index: Option<BackupIndex>,
    /// The last log index in the first snapshot of each shard.
    first_snapshots: BTreeMap<ShardId, LogIndex>,
}

impl BackupDraft {
    /// Returns the shards that have a snapshot.
    pub fn kept_shards(&self) -> Vec<ShardVersion> {
        let snapshots = self.index.iter().flat_map(|index| &index.shards);
        snapshots
            .map(|snapshot| (snapshot.shard, snapshot.manifest.range.version))
            .collect()
    }

    /// Adds the encoded result of [`snapshot`](super::BackupService::snapshot). Returns whether it
    /// has the first snapshot of a shard.
    ///
    /// # Errors
    ///
    /// Fails like [`BackupIndex::decode`].
    pub fn merge(&mut self, encoded: &[u8]) -> Result<bool> {
        let mut index = BackupIndex::decode_partial(encoded)?;
        if let Some(mut earlier) = self.index.take() {
            // The later of two snapshots of a shard is used.
            earlier.shards.append(&mut index.shards);
            index.shards = earlier.shards;
            index.reconcile(&earlier.metadata)?;
        }

        let known = self.first_snapshots.len();
        for snapshot in &index.shards {
            let (_, last) = snapshot.manifest.flushed.unwrap_or_default();
            self.first_snapshots.entry(snapshot.shard).or_insert(last);
        }
        self.index = Some(index);
        Ok(self.first_snapshots.len() > known)
    }

    /// Removes the snapshots of `shards`.
    pub fn discard(&mut self, shards: &BTreeSet<ShardId>) {
        if let Some(index) = &mut self.index {
            index
                .shards
                .retain(|snapshot| !shards.contains(&snapshot.shard));
        }
    }

    /// Returns the distinct files of the snapshots by [name](BackupFile::name).
    pub fn files(&self) -> BTreeMap<String, BackupFile> {
        let files = self.index.as_ref().map(BackupIndex::files);
        files.unwrap_or_default()
    }

    /// Returns the names of the files that have no rows from after the first snapshot of their shard.
    /// Only copying these is progress, because under load every further snapshot has new files.
    pub fn files_with_initial_rows(&self) -> BTreeSet<String> {
        let entries = self.index.iter().flat_map(BackupIndex::entries);
        entries
            .filter(|(meta, file)| Some(&meta.to) <= self.first_snapshots.get(&file.shard))
            .map(|(_, file)| file.name())
            .collect()
    }

    /// Returns the index, and leaves the draft empty.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Unavailable`] with the cause if a shard has no snapshot. The draft then
    /// keeps the other snapshots.
    pub fn finish(&mut self) -> Result<BackupIndex> {
        let mut cause = "the backup has no snapshot".to_owned();
        if let Some(mut index) = self.index.take() {
            let failure = index.failure.take();
            cause = match index.ensure_covers_shard_map() {
                Ok(()) => return Ok(index),
                Err(Error::RangeChanged { shard }) => failure.unwrap_or_else(|| {
                    format!("a split or an erasure has outdated the snapshot of shard {shard}")
                }),
                Err(error) => error.to_string(),
            };
            self.index = Some(index);
        }
        Err(Error::Unavailable(cause))
    }
}
