//! Node records in the cluster metadata: roles, addresses and state.

use std::fmt;
use std::str::FromStr;

use model::{NodeId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::ClusterVersion;

/// The roles of a node (`--roles`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Roles {
    /// Accepts writes.
    pub ingest: bool,
    /// Stores shard replicas.
    pub storage: bool,
    /// Serves SQL queries.
    pub query: bool,
}

impl Roles {
    /// All roles in one process.
    pub const ALL: Roles = Roles {
        ingest: true,
        storage: true,
        query: true,
    };
}

impl fmt::Display for Roles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = [
            (self.ingest, "ingest"),
            (self.storage, "storage"),
            (self.query, "query"),
        ];
        let enabled: Vec<&str> = names
            .iter()
            .filter(|(has, _)| *has)
            .map(|(_, name)| *name)
            .collect();
        f.write_str(&enabled.join(","))
    }
}

impl FromStr for Roles {
    type Err = String;

    fn from_str(text: &str) -> Result<Roles, String> {
        let mut roles = Roles {
            ingest: false,
            storage: false,
            query: false,
        };
        for name in text.split(',').map(str::trim) {
            match name {
                "ingest" => roles.ingest = true,
                "storage" => roles.storage = true,
                "query" => roles.query = true,
                other => {
                    return Err(format!(
                        "unknown role \"{other}\": use a comma-separated list of ingest, storage \
                         and query"
                    ));
                }
            }
        }
        Ok(roles)
    }
}

impl From<Roles> for String {
    fn from(roles: Roles) -> String {
        roles.to_string()
    }
}

impl TryFrom<String> for Roles {
    type Error = String;

    fn try_from(text: String) -> Result<Roles, String> {
        text.parse()
    }
}

/// The state of a node, which determines whether shards may be placed on it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// The node is in service.
    #[default]
    Active,
    /// The node's replicas are being moved away, and it receives no new ones (`cluster drain`).
    Draining,
    /// The node was unreachable for too long and its replicas are being rebuilt elsewhere, or it
    /// was removed.
    Gone,
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            NodeState::Active => "active",
            NodeState::Draining => "draining",
            NodeState::Gone => "gone",
        })
    }
}

/// A node's record in the cluster metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    /// The node id, generated when its disk was empty. The same name on a different disk is a
    /// different node (docs/design/guarantees.md#13).
    pub id: NodeId,
    /// The node name (`--node-id`).
    pub name: String,
    /// The node's roles.
    pub roles: Roles,
    /// The advertised HTTP address.
    pub http: String,
    /// The advertised peer RPC address; empty for a standalone node.
    pub rpc: String,
    /// The number of times the node has started.
    pub incarnation: u64,
    /// The time of the last start, by the node's own clock.
    pub started: Option<Timestamp>,
    /// The [release](NodeInfo::RELEASE) of the node's binary.
    pub version: String,
    /// The latest cluster version that the node supports.
    pub max_cluster_version: ClusterVersion,
    /// The node's failure domain (`--zone`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// Whether shards may be placed on the node.
    pub state: NodeState,
    /// Whether an operator has permanently removed the node. All groups reject its messages.
    pub is_removed: bool,
}

impl NodeInfo {
    /// The release of this binary: its package version and its latest cluster version, in which
    /// builds between two releases differ from the earlier one. Only nodes of the same release
    /// exchange query plans.
    pub const RELEASE: &str = concat!(env!("CARGO_PKG_VERSION"), "+15");

    /// Returns the version of the node's binary as users know it, such as `0.3.0`.
    pub fn package_version(&self) -> &str {
        self.version.split('+').next().unwrap_or_default()
    }
}

#[cfg(test)]
impl NodeInfo {
    /// Creates an active node with all roles, named after its id.
    pub(crate) fn for_test(id: u64) -> NodeInfo {
        NodeInfo {
            id: NodeId(id),
            name: format!("n{id}"),
            roles: Roles::ALL,
            http: String::new(),
            rpc: String::new(),
            incarnation: 1,
            started: None,
            version: String::new(),
            max_cluster_version: ClusterVersion::LATEST,
            zone: None,
            state: NodeState::Active,
            is_removed: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_names_the_latest_cluster_version() {
        assert!(NodeInfo::RELEASE.ends_with(&format!("+{}", ClusterVersion::LATEST)));
    }

    #[test]
    fn roles_round_trip_through_strings() {
        for text in ["ingest,storage,query", "storage", "ingest,query"] {
            assert_eq!(text.parse::<Roles>().unwrap().to_string(), text);
        }
        assert!(
            "storage,clerk"
                .parse::<Roles>()
                .unwrap_err()
                .contains("clerk")
        );
    }
}
