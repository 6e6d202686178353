//! The index of a backup: the cluster metadata and the manifest of every shard.
//!
//! ```text
//! index = JSON {"started_at": ns, "metadata": {"version": cluster version, …},
//!               "shards": [{"shard": id, "node": id, "manifest": …}, …]}
//! ```
//!
//! The cluster version is also the version of this format, because it determines the fields that
//! the metadata and the manifests may have.

use std::collections::BTreeMap;
use std::path::Path;

use model::{NodeId, ShardId, Timestamp};
use serde::{Deserialize, Serialize};
use storage::file_meta::FileMeta;
use storage::manifest::Manifest;

use crate::state::ClusterState;
use crate::{ClusterVersion, Error, Result};

/// The contents of a backup, apart from its data files.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BackupIndex {
    /// The backup contains every write that was acknowledged before this time.
    pub started_at: Timestamp,
    pub(super) metadata: ClusterState,
    /// One entry per range of the shard map, in the same order.
    pub(super) shards: Vec<ShardBackup>,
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
        format!("{:016x}-{}.parquet", self.checksum, self.bytes)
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
        index.ensure_covers_shard_map()?;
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
        let mut files = BTreeMap::new();
        for shard in &self.shards {
            for meta in shard.manifest.files.values() {
                let file = shard.file(meta);
                files.insert(file.name(), file);
            }
        }
        files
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
