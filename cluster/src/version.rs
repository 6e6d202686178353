//! The cluster version, which makes rolling upgrades possible (docs/design/reasons.md#upgrades).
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

use crate::{Error, Result};

/// The remedy for a node or a cluster below [`ClusterVersion::PREVIOUS`].
pub(crate) const EARLIER_UPGRADE: &str = "a rolling upgrade from an earlier version must go through \
     release 0.3, without --max-cluster-version; or stop all nodes, and start them on this release";

/// A version of the peer protocol, the log entries and the metadata commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClusterVersion(u32);

impl ClusterVersion {
    /// The oldest version whose stored data this binary opens. Lower numbers belong to unreleased
    /// builds.
    pub const OLDEST: ClusterVersion = ClusterVersion(11);
    /// The version of release 0.2. It adds device tags other than the routing tag, protects the
    /// tables of issuers, lets a scan look for the latest rows up to a time, and adds plain views,
    /// declared types, scopes and exports.
    pub const FLEETS: ClusterVersion = ClusterVersion(13);
    /// The version of release 0.3. It records the runs of exports, recoveries with loss, and the
    /// rows that erasures have counted. Last-value files have field masks, and scans can return the
    /// latest rows in order. Files pack floats, and log entries are compressed. Materialized views
    /// have more aggregates and can be replaced. Issuers list views, and attribute tables assign the
    /// devices of scopes. Databases are replicated to other clusters.
    pub const SERVERS: ClusterVersion = ClusterVersion(14);
    /// The version of release 0.4. The states of materialized views have a size limit.
    /// Those views store expressions and `time_in_state`.
    /// Tables record the origins of their times and the units of their fields.
    /// Tokens can have their own query timeout.
    /// The frozen states of views can be written as rows.
    /// Attribute tables have since columns, and scans hide the rows from before a resale.
    /// Shards get no retention cutoff for `alert_history`, whose rows the scheduler deletes.
    /// Single databases are restored into a running cluster.
    /// Leaders save the rows that arrive during a `DELETE`, and set single fields of attributes.
    /// Statements lock their table in the metadata.
    pub const DEFAULTS: ClusterVersion = ClusterVersion(15);
    /// The version of the previous release, and the oldest at which this binary serves. Peers must
    /// support it, and stored data of an earlier version is raised to it at the start.
    pub const PREVIOUS: ClusterVersion = ClusterVersion::SERVERS;
    /// The latest version that this binary supports.
    pub const LATEST: ClusterVersion = ClusterVersion::DEFAULTS;
    /// A later version that adds nothing and that no setting can select. A test passes it as a
    /// node's `max_cluster_version` to simulate a newer binary.
    pub const NEXT_FOR_TESTS: ClusterVersion = ClusterVersion(ClusterVersion::LATEST.0 + 1);

    /// Returns the version's number.
    pub fn get(self) -> u32 {
        self.0
    }

    /// Returns the first version in which every node can apply `entry`.
    pub(crate) fn required_by_entry(entry: &Entry) -> ClusterVersion {
        match entry {
            Entry::Write(_)
            | Entry::Chunk(_)
            | Entry::Seal
            | Entry::Manifest(_)
            | Entry::Retention(_)
            | Entry::SchemaFences(_)
            | Entry::Delete(_)
            | Entry::DropTables(_)
            | Entry::Split(_)
            | Entry::Range(_)
            | Entry::SplitDone { .. } => ClusterVersion::PREVIOUS,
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

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Parses a version that this binary supports.
impl FromStr for ClusterVersion {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<ClusterVersion, String> {
        let oldest = ClusterVersion::PREVIOUS;
        let latest = ClusterVersion::LATEST;
        text.parse()
            .ok()
            .map(ClusterVersion)
            .filter(|version| (oldest..=latest).contains(version))
            .ok_or_else(|| {
                format!("expected a cluster version from {oldest} to {latest}: {EARLIER_UPGRADE}")
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operation_of_a_later_version_waits_for_the_upgrade() {
        let next = ClusterVersion::NEXT_FOR_TESTS;
        let error = ClusterVersion::LATEST.ensure_at_least(next).unwrap_err();
        assert!(matches!(error, Error::UpgradeIncomplete { .. }), "{error}");

        next.ensure_at_least(next).unwrap();
        next.ensure_at_least(ClusterVersion::OLDEST).unwrap();
    }

    #[test]
    fn only_supported_versions_are_parsed() {
        let parse = |number: u32| number.to_string().parse::<ClusterVersion>();
        assert_eq!(parse(ClusterVersion::LATEST.0), Ok(ClusterVersion::LATEST));
        assert!(parse(ClusterVersion::PREVIOUS.0 - 1).is_err());
        assert!(parse(ClusterVersion::NEXT_FOR_TESTS.0).is_err());
    }
}
