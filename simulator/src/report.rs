//! Live progress and final report of a run.

use std::sync::atomic::AtomicU64;

use serde::Serialize;

use crate::error::SendError;
use crate::ledger::{Ledger, VerificationResult};

/// Counters that are updated during a run. They can be read from any thread.
#[derive(Debug, Default)]
pub struct Progress {
    /// Lines that received a definitive response.
    pub completed: AtomicU64,
    /// Lines acknowledged.
    pub acknowledged: AtomicU64,
    /// Lines rejected.
    pub rejected: AtomicU64,
    /// Uncompressed bytes sent, not counting retries.
    pub bytes: AtomicU64,
    /// Requests retried.
    pub retries: AtomicU64,
    /// Rows read back.
    pub verified: AtomicU64,
}

/// Summary of a run. Latencies are in microseconds.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Lines generated, including duplicates.
    pub points: u64,
    /// Lines acknowledged.
    pub acknowledged: u64,
    /// Lines rejected.
    #[serde(rename = "refused")]
    pub rejected: u64,
    /// Lines with an unknown outcome.
    pub unknown: u64,
    /// The server's response for the first rejection.
    #[serde(rename = "first_refusal")]
    pub first_rejection: Option<String>,
    /// Requests that received a definitive response.
    pub requests: u64,
    /// Requests retried.
    pub retries: u64,
    /// Uncompressed bytes sent, not counting retries.
    pub bytes: u64,
    /// Wall-clock duration in seconds.
    pub seconds: f64,
    /// Acknowledged lines per second.
    pub points_per_second: f64,
    /// Median request latency.
    pub p50_us: u64,
    /// 99th percentile of request latency.
    pub p99_us: u64,
    /// Maximum request latency.
    pub max_us: u64,
    /// Longest interval without a definitive response.
    pub longest_gap_us: u64,
    /// Rows in the fleet's tables before the run, if verification is enabled. Verification proves
    /// nothing about these rows.
    pub rows_before: Option<u64>,
    /// Verification result, if verification is enabled.
    pub verdict: Option<VerificationResult>,
}

/// Result of a finished run.
#[derive(Debug)]
pub struct RunOutcome {
    /// Summary of the run.
    pub report: Report,
    /// Every line and its write outcome, for [`verify`](crate::verify::verify).
    pub ledger: Ledger,
    /// The error that ended the run early, if any.
    pub failure: Option<SendError>,
}
