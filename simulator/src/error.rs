//! Errors that abort a simulation run or its verification, and failures of individual requests.

use client::{CertificateProblem, root_cause};
use http::Uri;
use thiserror::Error;

/// An error that aborts a simulation run or its verification.
#[derive(Debug, Error)]
pub enum SendError {
    /// The server URL is invalid.
    #[error(
        "invalid URL '{url}': expected a URL like http://127.0.0.1:2558 or mqtt://127.0.0.1:1883"
    )]
    InvalidUrl {
        /// The URL as given.
        url: String,
    },
    /// No connection to the server could be established.
    #[error("could not connect to {url}: {reason}{}", format_retry_duration(*seconds))]
    Unreachable {
        /// The server URL.
        url: String,
        /// Time spent retrying, in seconds.
        seconds: u64,
        /// The last failure.
        reason: String,
    },
    /// The server's certificate was rejected.
    #[error("could not verify the certificate of {url}: {reason}")]
    Untrusted {
        /// The server URL.
        url: String,
        /// The certificate error.
        reason: String,
        /// Classification of the error.
        problem: CertificateProblem,
    },
    /// The server is reachable but accepted no write.
    #[error("{url} accepted no writes for {seconds} s: {reason}")]
    NoProgress {
        /// The server URL.
        url: String,
        /// Time spent retrying, in seconds.
        seconds: u64,
        /// The last response or failure.
        reason: String,
    },
    /// The simulated time would overflow the timestamp range.
    #[error(
        "simulated time overflows before all points are generated: use an earlier start time, \
         fewer points or a shorter interval"
    )]
    TimeOverflow,
    /// A verification query failed or returned an invalid result.
    #[error("read-back failed: {0}")]
    ReadBack(String),
}

/// Formats the retry duration for an error message. Returns an empty string if there were no
/// retries.
fn format_retry_duration(seconds: u64) -> String {
    if seconds == 0 {
        String::new()
    } else {
        format!(" (tried for {seconds} s)")
    }
}

/// Failure of a request that received no definitive response.
pub(crate) struct RequestFailure {
    pub(crate) reason: String,
    pub(crate) stage: FailureStage,
}

/// The stage at which a request failed.
pub(crate) enum FailureStage {
    /// No connection could be established.
    Connection,
    /// The server's certificate was rejected.
    Certificate(CertificateProblem),
    /// The request failed after the connection was established.
    Response,
}

impl RequestFailure {
    pub(crate) fn from_client_error(error: &hyper_util::client::legacy::Error) -> RequestFailure {
        let stage = match CertificateProblem::of(error) {
            Some(problem) => FailureStage::Certificate(problem),
            None if error.is_connect() => FailureStage::Connection,
            None => FailureStage::Response,
        };
        RequestFailure {
            reason: root_cause(error),
            stage,
        }
    }

    /// Returns `true` if a connection to the server was established.
    pub(crate) fn was_connected(&self) -> bool {
        matches!(self.stage, FailureStage::Response)
    }

    /// Converts the failure into a fatal error after the retry timeout has expired.
    pub(crate) fn into_fatal(self, uri: &Uri, seconds: u64) -> SendError {
        let RequestFailure { reason, stage } = self;
        let url = format!(
            "{}://{}",
            uri.scheme_str().unwrap_or("http"),
            uri.authority().map_or("", |a| a.as_str())
        );
        match stage {
            FailureStage::Connection => SendError::Unreachable {
                url,
                seconds,
                reason,
            },
            FailureStage::Certificate(problem) => SendError::Untrusted {
                url,
                reason,
                problem,
            },
            FailureStage::Response => SendError::NoProgress {
                url,
                seconds,
                reason,
            },
        }
    }
}
