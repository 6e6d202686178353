//! Data that other crates provide for the system tables: settings, rejected lines, write activity
//! and nodes. The callbacks are passed to the engine when it is created and are called when a query
//! reads the table.

use model::Timestamp;
use serde::{Deserialize, Serialize};

/// Callbacks that supply the rows of some system tables.
pub struct SystemSources {
    /// Returns the rows of `system.settings`.
    pub settings: Box<dyn Fn() -> Vec<SettingRow> + Send + Sync>,
    /// Returns this node's rows of `system.rejected_lines`, oldest first.
    pub rejected_lines: Box<dyn Fn() -> Vec<RejectedLineRow> + Send + Sync>,
    /// Returns this node's rows of `system.ingest_history`, oldest first.
    pub ingest_history: Box<dyn Fn() -> Vec<IngestSampleRow> + Send + Sync>,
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

/// One row of `system.ingest_history`: the write activity of a node since its previous sample.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct IngestSampleRow {
    /// End of the period.
    pub time: Timestamp,
    /// Rate of received lines, including the rejected ones.
    pub lines_per_second: f64,
    /// Rate of lines that were rejected as invalid.
    pub rejected_lines_per_second: f64,
    /// Rate of requests that were rejected because of backpressure.
    pub overloaded_requests_per_second: f64,
    /// Estimated median duration of a write. `None` if there was no write.
    pub write_p50_ms: Option<f64>,
    /// Estimated 99th percentile of that duration.
    pub write_p99_ms: Option<f64>,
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
