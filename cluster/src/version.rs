//! The cluster version, which makes rolling upgrades possible (decision 0021).
//!
//! A binary supports a range of versions. The metadata records the version that the cluster uses,
//! and raises it once every node supports a later one (`controller::upgrade`). Until then, no node
//! proposes anything that an older node could not decode or would apply differently.
//!
//! To add a log entry kind or a metadata command, add a version here and return it from
//! [`ClusterVersion::required_by_entry`] or `Command::required_version`.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use storage::Entry;
use storage::manifest::ManifestEdit;

use crate::{Error, Result};

/// A version of the peer protocol, the log entries and the metadata commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClusterVersion(u32);

impl ClusterVersion {
    /// The oldest version that this binary supports.
    pub const OLDEST: ClusterVersion = ClusterVersion(5);
    /// Adds zones, and lets a replaced node return with its old disk.
    pub(crate) const V6: ClusterVersion = ClusterVersion(6);
    /// Adds the widening of integer columns, database options and a configurable column limit.
    pub(crate) const V7: ClusterVersion = ClusterVersion(7);
    /// Adds deletes, erasure, `ALTER TABLE`, backups, materialized views and the object-store tier.
    pub(crate) const V8: ClusterVersion = ClusterVersion(8);
    /// Adds overlap records, tiled files, summary scans and latest rows within a time range.
    pub const V9: ClusterVersion = ClusterVersion(9);
    /// Adds last-value files, the manifest log, packed log entries, links and heartbeats per pair
    /// of nodes, and automatic splits.
    pub(crate) const V10: ClusterVersion = ClusterVersion(10);
    /// The latest version that this binary supports.
    pub const LATEST: ClusterVersion = ClusterVersion::V10;

    /// Returns the version's number.
    pub fn get(self) -> u32 {
        self.0
    }

    /// Returns the first version in which every node can apply `entry`.
    pub(crate) fn required_by_entry(entry: &Entry) -> ClusterVersion {
        match entry {
            Entry::Manifest(ManifestEdit::LastValues { .. }) => ClusterVersion::V10,
            Entry::Manifest(ManifestEdit::AddView(_) | ManifestEdit::Refresh(_)) => {
                ClusterVersion::V8
            }
            Entry::Manifest(edit) if edit.files().iter().any(|file| file.is_tiered()) => {
                ClusterVersion::V8
            }
            Entry::Write(_)
            | Entry::Chunk(_)
            | Entry::Seal
            | Entry::Manifest(_)
            | Entry::Retention { .. }
            | Entry::DropTables(_)
            | Entry::Split(_)
            | Entry::Range(_)
            | Entry::SplitDone { .. } => ClusterVersion::OLDEST,
            Entry::Delete(_) | Entry::TableRetention(_) | Entry::SchemaFence { .. } => {
                ClusterVersion::V8
            }
        }
    }

    /// Fails with [`Error::UpgradeIncomplete`] if this version is older than `required`.
    pub(crate) fn ensure_at_least(self, required: ClusterVersion) -> Result<()> {
        if self >= required {
            Ok(())
        } else {
            Err(Error::UpgradeIncomplete {
                current: self.0,
                required: required.0,
            })
        }
    }
}

/// Records and messages without a version come from version 5, which did not write one.
impl Default for ClusterVersion {
    fn default() -> ClusterVersion {
        ClusterVersion(5)
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Parses a version that this binary supports.
impl FromStr for ClusterVersion {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<ClusterVersion, String> {
        let oldest = ClusterVersion::OLDEST;
        let latest = ClusterVersion::LATEST;
        text.parse()
            .ok()
            .map(ClusterVersion)
            .filter(|version| (oldest..=latest).contains(version))
            .ok_or_else(|| format!("expected a cluster version from {oldest} to {latest}"))
    }
}
