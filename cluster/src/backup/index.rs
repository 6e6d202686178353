//! The index of a backup: the cluster metadata and the manifest of every shard.
//!
//! ```text
//! index = JSON {"started_at": ns, "erasure_memory_ns": ns,
//!               "metadata": {"version": cluster version, …},
//!               "shards": [{"shard": id, "node": id, "manifest": …}, …]}
//! ```
//!
//! The cluster version is also the version of this format, because it determines the fields that
//! the metadata and the manifests may have. Before version 13, all paths in the manifests are local.

use std::collections::BTreeMap;
use std::path::Path;

use model::{NodeId, ShardId, Timestamp};
use serde::{Deserialize, Serialize};
use storage::file_meta::{FileMeta, object_key};
use storage::manifest::Manifest;

use crate::state::ClusterState;
use crate::{ClusterVersion, Error, Result};

/// The contents of a backup, apart from its data files.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BackupIndex {
    /// The backup contains every write that was acknowledged before this time.
    pub started_at: Timestamp,
    /// The setting `erasure_memory` in nanoseconds. Release 0.1 did not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) erasure_memory_ns: Option<i64>,
    pub(super) metadata: ClusterState,
    /// One entry per range of the shard map, in the same order. A partial index lacks some.
    pub(super) shards: Vec<ShardBackup>,
    /// The error of a shard that a partial index lacks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) failure: Option<String>,
}

/// The state of one shard in a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ShardBackup {
    pub(super) shard: ShardId,
    /// The node that serves the files while the backup runs.
    pub(super) node: NodeId,
    /// See [`storage::Snapshot::to_portable`].
    pub(super) manifest: Manifest,
}

/// A data file of a backup. Its checksum and size identify its contents, so a file that is moved to
/// the object store or shared by the halves of a split is stored only once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupFile {
    /// A shard that has the file.
    pub shard: ShardId,
    /// The node that serves the file while the backup runs.
    pub node: NodeId,
    /// xxh3-64 of the entire file.
    pub checksum: u64,
    /// File size in bytes.
    pub bytes: u64,
}

impl BackupFile {
    /// Returns a file name that depends only on the contents.
    pub fn name(&self) -> String {
        BackupFile::name_of(self.checksum, self.bytes)
    }

    /// Returns the [name](Self::name) of the file with this checksum and size.
    pub fn name_of(checksum: u64, bytes: u64) -> String {
        format!("{checksum:016x}-{bytes}.parquet")
    }
}

impl ShardBackup {
    pub(super) fn file(&self, meta: &FileMeta) -> BackupFile {
        BackupFile {
            shard: self.shard,
            node: self.node,
            checksum: meta.checksum,
            bytes: meta.bytes,
        }
    }
}

impl BackupIndex {
    /// Encodes the index in the layout given in the module documentation.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("serializing to memory cannot fail")
    }

    /// Decodes and validates an index.
    ///
    /// # Errors
    ///
    /// Fails if the index is malformed, or if this binary does not support its cluster version.
    pub fn decode(bytes: &[u8]) -> Result<BackupIndex> {
        let index = BackupIndex::decode_partial(bytes)?;
        index.ensure_covers_shard_map()?;
        Ok(index)
    }

    /// Like [`decode`](Self::decode), for an index that may lack shards.
    pub(super) fn decode_partial(bytes: &[u8]) -> Result<BackupIndex> {
        #[derive(Deserialize)]
        struct Header {
            metadata: MetadataHeader,
        }
        #[derive(Deserialize)]
        struct MetadataHeader {
            version: ClusterVersion,
        }

        let invalid = |error: serde_json::Error| {
            Error::InvalidRequest(format!("invalid backup index: {error}"))
        };
        let header: Header = serde_json::from_slice(bytes).map_err(invalid)?;
        if header.metadata.version > ClusterVersion::LATEST {
            return Err(Error::InvalidRequest(format!(
                "unsupported backup: it has cluster version {}, and this binary supports up to {}; \
                 upgrade alluvium",
                header.metadata.version,
                ClusterVersion::LATEST
            )));
        }
        if header.metadata.version < ClusterVersion::OLDEST {
            return Err(Error::InvalidRequest(format!(
                "unsupported backup: it has cluster version {}, and this binary requires at least \
                 {}; restore it with the version of alluvium that wrote it, and export the data",
                header.metadata.version,
                ClusterVersion::OLDEST
            )));
        }

        let index: BackupIndex = serde_json::from_slice(bytes).map_err(invalid)?;
        for shard in &index.shards {
            // Decoding rejects paths outside the shard directory.
            Manifest::decode(Path::new("the backup index"), &shard.manifest.encode())?;
        }
        Ok(index)
    }

    /// Fails unless every range of the shard map has a manifest of the same range. Otherwise a
    /// shard was split between two steps of the backup, and some rows may be in no manifest.
    pub(super) fn ensure_covers_shard_map(&self) -> Result<()> {
        let Some(map) = &self.metadata.shards else {
            return Err(Error::InvalidRequest(
                "invalid backup index: it has no shard map".to_owned(),
            ));
        };
        let mut shards = self.shards.iter();
        for range in &map.ranges {
            let found = shards.next().map(|s| (s.shard, s.manifest.range.version));
            if found != Some((range.shard, range.version)) {
                return Err(Error::RangeChanged { shard: range.shard });
            }
        }
        Ok(())
    }

    /// Returns the id of the cluster that was backed up.
    pub fn cluster_id(&self) -> u128 {
        self.metadata.cluster.unwrap_or_default()
    }

    /// Returns the distinct data files by [name](BackupFile::name).
    pub fn files(&self) -> BTreeMap<String, BackupFile> {
        let files = self.entries().map(|(_, file)| (file.name(), file));
        files.collect()
    }

    /// Returns those of the [`files`](Self::files) that belong on the local disk.
    pub fn local_files(&self) -> BTreeMap<String, BackupFile> {
        let local = self.entries().filter(|(meta, _)| !meta.is_tiered());
        local.map(|(_, file)| (file.name(), file)).collect()
    }

    /// Returns the files that belong in the object store, by the key of their object.
    pub fn tiered_files(&self) -> BTreeMap<String, BackupFile> {
        self.entries()
            .filter_map(|(meta, file)| Some((object_key(&meta.path)?.to_owned(), file)))
            .collect()
    }

    /// Assigns every file to the local disk.
    pub fn make_files_local(&mut self) {
        for shard in &mut self.shards {
            shard.manifest.relocate_files(|_| false);
        }
    }

    /// Finds the tiered files of a backup that does not record them: the compacted files whose days
    /// were due under `tier_after`.
    pub fn derive_tiered_files(&mut self) {
        if self.metadata.version >= ClusterVersion::FLEETS {
            return;
        }

        let mut first_local_days = BTreeMap::new();
        for database in self.metadata.catalog.stored_databases() {
            if let Some(age) = database.options.tier_after_ns {
                let day = Timestamp(self.started_at.0.saturating_sub(age)).day();
                first_local_days.insert(database.id, day);
            }
        }

        for shard in &mut self.shards {
            shard.manifest.relocate_files(|file| {
                let first_local_day = first_local_days.get(&file.database);
                let last_day = Timestamp(file.max_time).day();
                file.level > 0 && first_local_day.is_some_and(|&day| last_day < day)
            });
        }
    }

    /// Returns the manifest entries of all shards, each with its file.
    pub(super) fn entries(&self) -> impl Iterator<Item = (&FileMeta, BackupFile)> {
        self.shards.iter().flat_map(|shard| {
            let entries = shard.manifest.files.values();
            entries.map(move |meta| (meta, shard.file(meta)))
        })
    }

    /// Makes the metadata consistent with snapshots that were taken at any time since the state was
    /// `earlier`. Removes the snapshots for which that is impossible, and sorts the others.
    pub(super) fn reconcile(&mut self, earlier: &ClusterState) -> Result<()> {
        let mut snapshots: BTreeMap<ShardId, ShardBackup> = std::mem::take(&mut self.shards)
            .into_iter()
            .map(|snapshot| (snapshot.shard, snapshot))
            .collect();
        for range in self.metadata.shards.iter().flat_map(|map| &map.ranges) {
            let snapshot = snapshots.remove(&range.shard);
            self.shards
                .extend(snapshot.filter(|s| s.manifest.range.version == range.version));
        }

        self.metadata.rewind_tasks(&earlier.tasks);
        self.reconcile_erasures(earlier)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_of_an_unsupported_version_is_rejected_with_a_remedy() {
        for (version, remedy) in [
            (ClusterVersion::OLDEST.get() - 1, "export the data"),
            (ClusterVersion::NEXT_FOR_TESTS.get(), "upgrade alluvium"),
        ] {
            let index = serde_json::json!({"metadata": {"version": version}}).to_string();
            let error = BackupIndex::decode(index.as_bytes())
                .unwrap_err()
                .to_string();
            assert!(error.contains(&format!("version {version}")), "{error}");
            assert!(error.contains(remedy), "{error}");
        }
    }
}
