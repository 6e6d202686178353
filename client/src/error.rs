//! Errors of the client, and the classification of transport failures by their causes.

use std::error::Error as StdError;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use rustls::CertificateError;

/// Error returned by [`Client`](crate::Client).
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The server URL is invalid.
    #[error("invalid server URL '{url}': {reason}; expected a URL such as http://127.0.0.1:2558")]
    InvalidUrl {
        /// The URL as given.
        url: String,
        /// Reason that the URL is invalid.
        reason: String,
    },
    /// The file with the trusted CA certificates could not be loaded.
    #[error("could not read certificates from {}: {reason}", path.display())]
    InvalidCaFile {
        /// Path of the file.
        path: PathBuf,
        /// Description of the problem.
        reason: String,
    },
    /// No CA file was specified, and no system CA bundle was found.
    #[error("no system CA certificates found")]
    NoSystemCa,
    /// No connection could be established.
    #[error("could not connect to {url}: {reason}")]
    Unreachable {
        /// Server URL.
        url: String,
        /// Underlying connection error.
        reason: String,
    },
    /// The server's certificate failed verification.
    #[error("could not verify the certificate of {url}: {reason}")]
    UntrustedCertificate {
        /// Server URL.
        url: String,
        /// Underlying verification error.
        reason: String,
        /// Classification of the error.
        problem: CertificateProblem,
    },
    /// The connection was lost before a response arrived. The outcome of the request is unknown.
    #[error("connection to {url} lost: {reason}")]
    ConnectionLost {
        /// Server URL.
        url: String,
        /// Underlying connection error.
        reason: String,
    },
    /// The response did not come from an alluvium node, for example a proxy's login page.
    #[error(
        "unexpected response from {url}: got {status}, but alluvium acknowledges writes with 204"
    )]
    UnexpectedResponse {
        /// Server URL.
        url: String,
        /// Status code received.
        status: StatusCode,
    },
    /// The response body ended prematurely.
    #[error("response truncated: {0}")]
    TruncatedResponse(String),
    /// The server returned an error status.
    #[error(transparent)]
    Rejected(ErrorResponse),
}

/// Error response returned by the server.
#[derive(Debug, thiserror::Error)]
#[error("{message}{}", format_status(*status))]
pub struct ErrorResponse {
    /// HTTP status code.
    pub status: StatusCode,
    /// Value of the `Retry-After` header, if present.
    pub retry_after: Option<Duration>,
    /// The server's error message.
    pub message: String,
    /// Database that the client had selected.
    pub db: String,
    /// Raw response body.
    pub body: Bytes,
}

/// Returns whether a response reports that a query has timed out in the server, as it would again.
/// A proxy's 504 lacks the server's error body.
pub fn is_query_timeout(status: StatusCode, body: &[u8]) -> bool {
    status == StatusCode::GATEWAY_TIMEOUT
        && serde_json::from_slice::<serde_json::Value>(body)
            .is_ok_and(|error| error["code"] == "timeout" && error["errorId"].is_string())
}

/// Formats the status code that follows the server's error message.
fn format_status(status: StatusCode) -> String {
    match status {
        StatusCode::BAD_REQUEST => String::new(),
        other => format!(" (HTTP {})", other.as_u16()),
    }
}

impl Error {
    /// Classifies the failure of a request to `url` that received no response.
    pub(crate) fn from_transport(url: &str, error: &reqwest::Error) -> Error {
        let url = url.to_owned();
        let reason = root_cause(error);
        // A TLS server responds to plain HTTP with an alert, which is not a valid status line.
        let is_not_http = find_cause::<hyper::Error>(error).is_some_and(hyper::Error::is_parse);
        match CertificateProblem::of(error) {
            Some(problem) => Error::UntrustedCertificate {
                url,
                reason,
                problem,
            },
            None if error.is_builder() => Error::InvalidUrl { url, reason },
            None if error.is_connect() => Error::Unreachable { url, reason },
            None if is_not_http && url.starts_with("http:") => Error::ConnectionLost {
                url,
                reason: format!("{reason}; if the server uses TLS, use an https:// URL"),
            },
            None => Error::ConnectionLost { url, reason },
        }
    }
}

/// Reason that a server's certificate was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateProblem {
    /// The server presents a CA certificate as its own.
    CaUsedAsEndEntity,
    /// No trusted CA has signed the certificate.
    UnknownIssuer,
    /// The certificate does not cover the host name.
    WrongName,
    /// The validity period has ended.
    Expired,
    /// The validity period has not started.
    NotYetValid,
    /// The certificate has version 1 of X.509, which `openssl` produces without extensions.
    Version1,
    /// Any other reason.
    Other,
}

impl CertificateProblem {
    /// The remedy for [`Version1`](Self::Version1).
    pub const VERSION_1_HINT: &str = "X.509 version 1 is not supported; create a version 3 \
        certificate, for example with openssl req -x509 -addext subjectAltName=DNS:NAME …";

    /// Returns the problem if `error` was caused by a rejected certificate.
    pub fn of(error: &(dyn StdError + 'static)) -> Option<CertificateProblem> {
        let rustls::Error::InvalidCertificate(error) = find_cause::<rustls::Error>(error)? else {
            return None;
        };
        Some(match error {
            CertificateError::Other(other) => match other.0.downcast_ref::<webpki::Error>() {
                Some(webpki::Error::CaUsedAsEndEntity) => Self::CaUsedAsEndEntity,
                Some(webpki::Error::UnsupportedCertVersion) => Self::Version1,
                _ => Self::Other,
            },
            CertificateError::UnknownIssuer => Self::UnknownIssuer,
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                Self::WrongName
            }
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => Self::Expired,
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                Self::NotYetValid
            }
            _ => Self::Other,
        })
    }
}

/// Returns the message of the innermost cause of `error`. The outer errors add no useful
/// information.
pub fn root_cause(error: &(dyn StdError + 'static)) -> String {
    causes(error).last().unwrap_or(error).to_string()
}

fn find_cause<'a, E: StdError + 'static>(error: &'a (dyn StdError + 'static)) -> Option<&'a E> {
    causes(error).find_map(|cause| cause.downcast_ref())
}

fn causes<'a>(
    error: &'a (dyn StdError + 'static),
) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    // `io::Error::source` skips the error that it wraps.
    std::iter::successors(Some(error), |&error| {
        match error.downcast_ref::<io::Error>() {
            Some(io) => io.get_ref().map(|inner| inner as &(dyn StdError + 'static)),
            None => error.source(),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_error_is_found_inside_nested_io_errors() {
        let tls = rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer);
        let error = io::Error::other(io::Error::other(tls.clone()));
        assert_eq!(
            CertificateProblem::of(&error),
            Some(CertificateProblem::UnknownIssuer)
        );
        assert_eq!(root_cause(&error), tls.to_string());
        assert_eq!(CertificateProblem::of(&io::Error::other("refused")), None);
    }
}
