//! Error classification shared by all crates, and the decoding error.

use thiserror::Error;

/// Classifies an error by what the caller can do about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The request is invalid and will never succeed unchanged (4xx).
    InvalidRequest,
    /// The failure is transient; the same request may succeed later (503 with `Retry-After`).
    Unavailable,
    /// An internal failure, such as a corrupt shard that is out of service until it is repaired
    /// (500).
    Internal,
}

/// Error returned for truncated, corrupt or unrecognized input.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("malformed {element} at byte {offset}")]
pub struct DecodeError {
    /// The element of the encoding that is invalid.
    pub element: &'static str,
    /// Byte offset in the input at which decoding failed.
    pub offset: usize,
}
