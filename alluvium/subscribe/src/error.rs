//! The failures of a broker that end a subscriber.

use client::CertificateProblem;

/// A failure that reconnecting does not cure. The caller adds the names of the options that help.
#[derive(Debug, thiserror::Error)]
pub enum BrokerError {
    /// The broker's certificate failed verification.
    #[error("{0}")]
    Certificate(String, CertificateProblem),
    /// The broker refused the user, the password or the client id.
    #[error("{0}")]
    Authentication(String),
}
