//! Data that other crates provide for the system tables: settings, rejected lines and nodes. The
//! callbacks are passed to the engine when it is created and are called when a query reads the
//! table.

use model::Timestamp;
use serde::{Deserialize, Serialize};

/// Callbacks that supply the rows of some system tables.
pub struct SystemSources {
    /// Returns the rows of `system.settings`.
    pub settings: Box<dyn Fn() -> Vec<SettingRow> + Send + Sync>,
    /// Returns this node's rows of `system.rejected_lines`, oldest first.
    pub rejected_lines: Box<dyn Fn() -> Vec<RejectedLineRow> + Send + Sync>,
    /// Returns this node's row of `system.nodes`.
    pub nodes: Box<dyn Fn() -> Vec<NodeRow> + Send + Sync>,
}

/// One row of `system.settings`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingRow {
    /// The key in `alluvium.toml`.
    pub name: String,
    /// The value. The provider must mask secrets.
    pub value: String,
    /// The source of the value: `flag`, `environment`, `file` or `default`.
    pub origin: String,
}

/// One row of `system.rejected_lines`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectedLineRow {
    /// Time of the rejection.
    pub time: Timestamp,
    /// Target database of the write.
    pub database: String,
    /// Line number in the request body.
    pub line_number: u64,
    /// The line, truncated.
    pub original_line: String,
    /// Reason for the rejection.
    pub error_message: String,
    /// `X-Request-Id` of the response.
    pub request_id: String,
}

/// One row of `system.nodes`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeRow {
    /// The node's name.
    pub node_id: String,
    /// The node's roles, comma-separated.
    pub roles: String,
    /// Address of the HTTP port.
    pub http: String,
    /// Address of the peer port, if the node has one.
    pub rpc: Option<String>,
    /// Version of the binary.
    pub version: String,
    /// `ready`, `draining` or `down`.
    pub state: String,
    /// Start time, if known.
    pub started: Option<Timestamp>,
}
