//! Errors of the consumer.

use std::io;

use client::CertificateProblem;
use kafka_protocol::ResponseError;

/// A failure to read from Kafka.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A connection could not be opened, was lost, or delivered an invalid response.
    #[error("connection to {address} failed: {cause}")]
    Connection {
        /// The broker, as `HOST:PORT`.
        address: String,
        /// The underlying error.
        cause: io::Error,
    },
    /// The SASL exchange failed.
    #[error("SASL authentication failed: {0}")]
    Authentication(String),
    /// The broker returned an error code.
    #[error("the broker returned {0}{remedy}", remedy = remedy_for(*.0))]
    Broker(ResponseError),
    /// A partition has data whose offsets cannot be determined.
    #[error("unreadable data in partition {partition} at or after offset {offset}: {cause}")]
    Unreadable {
        /// The partition.
        partition: i32,
        /// The offset that was requested.
        offset: i64,
        /// The underlying error.
        cause: io::Error,
    },
    /// The broker or the topic cannot serve this consumer.
    #[error("{0}")]
    Unsupported(String),
}

impl Error {
    /// Returns whether the same request may succeed later.
    pub fn is_transient(&self) -> bool {
        match self {
            Error::Connection { cause, .. } => CertificateProblem::of(cause).is_none(),
            Error::Broker(code) => {
                code.is_retriable() || *code == ResponseError::UnknownServerError
            }
            Error::Authentication(_) | Error::Unreadable { .. } | Error::Unsupported(_) => false,
        }
    }
}

/// Converts the error code of a response.
pub(crate) fn check_code(code: i16) -> Result<(), Error> {
    ResponseError::try_from_code(code).map_or(Ok(()), |code| Err(Error::Broker(code)))
}

fn remedy_for(code: ResponseError) -> &'static str {
    match code {
        ResponseError::UnknownTopicOrPartition => ": create the topic, or correct its name",
        ResponseError::TopicAuthorizationFailed => ": allow the user to read the topic",
        ResponseError::UnsupportedVersion => ": use Kafka 2.1 or newer",
        _ => "",
    }
}
